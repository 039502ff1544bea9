"""For --reload, watch a worker process's modules. The supervisor only knows its own imports."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from importlib.machinery import NamespaceLoader, PathFinder
from pathlib import Path

from django.apps import apps
from django.utils import autoreload

from groupqueue.registry import discover
from groupqueue.worker.background_threads import PeriodicThread

POLL_SECONDS = 1.0


class CodeWatcher(PeriodicThread):
    """Calls `on_change` with an imported file that changes, or a new `tasks` or `handlers` module.

    Unlike Django's watcher, it also notices a change between the import and the next check.
    """

    def __init__(self, on_change: Callable[[Path], None]) -> None:
        super().__init__("code-watcher", self.check, POLL_SECONDS)
        self._on_change = on_change
        self._modified_at: dict[Path, float] = {}
        self._checked_at = time.time()

    def check(self) -> None:
        """Compare the files with the previous check."""
        started_at = time.time()
        try:
            paths = autoreload.iter_all_python_module_files()
        except KeyError:  # Another thread's import has just failed.
            return
        changed = [*filter(self._has_changed, paths), *_find_new_modules()]
        if changed:
            self._on_change(changed[0])
            self.stop()
        self._checked_at = started_at

    def _has_changed(self, path: Path) -> bool:
        try:
            modified_at = path.stat().st_mtime
        except OSError:  # An editor may be replacing the file.
            return False
        if path in self._modified_at:
            return modified_at != self._modified_at[path]
        self._modified_at[path] = modified_at
        # The module was imported after the last check, and its file may have changed since. Ignore
        # a timestamp in the future, which would restart the worker repeatedly.
        return self._checked_at < modified_at <= time.time()


def _find_new_modules() -> Iterator[Path]:
    """Yield the files that a new process would import at its start, but this one hasn't tried."""
    failed = {failure.module for failure in discover()}
    for app in apps.get_app_configs():
        if app.name.startswith("django."):  # Their `handlers` modules are never imported.
            continue
        for name in (f"{app.name}.tasks", f"{app.name}.handlers"):
            if name in failed or _is_imported(name):
                continue
            spec = PathFinder.find_spec(name, getattr(app.module, "__path__", []))
            if spec and spec.origin:
                yield Path(spec.origin)


def _is_imported(name: str) -> bool:
    """Return whether a module has run. A folder that had no `__init__.py` yet doesn't count."""
    loader = getattr(sys.modules.get(name), "__loader__", None)
    return name in sys.modules and not isinstance(loader, NamespaceLoader)
