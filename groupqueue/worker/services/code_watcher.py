"""For --reload, watch a worker process's modules. The supervisor only knows its own imports."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path

from django.utils import autoreload

from groupqueue.worker.background_threads import PeriodicThread

POLL_SECONDS = 1.0


class CodeWatcher(PeriodicThread):
    """Calls `on_change` when the file of an imported module changes.

    Unlike Django's watcher, it also notices a change between the import and the next check.
    """

    def __init__(self, on_change: Callable[[], None]) -> None:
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
        if any(map(self._has_changed, paths)):
            self._on_change()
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
