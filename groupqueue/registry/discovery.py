"""Import the modules that may declare handlers: the URLconf and each app's `tasks` module.

Unlike `handlers` modules, these aren't imported during `django.setup()`, and their errors aren't
fatal. They may need all apps to be ready, or belong to a task queue that isn't installed.
"""

from __future__ import annotations

import contextlib
import importlib.util
import logging
import re
import sys
import traceback
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from django.apps import apps
from django.urls import get_resolver
from django.utils.module_loading import module_has_submodule

from groupqueue import conf
from groupqueue.core.exception_chains import get_source_files
from groupqueue.core.text_formatting import format_error

log = logging.getLogger("groupqueue")

_PACKAGE = Path(__file__).parents[1]
_USES_GROUPQUEUE = r"^[ \t]*(@handler\b|(from|import) [^#\n]*\bgroupqueue\b)"
_USES_DJANGO_TASKS = r"^[ \t]*(from|import) django(\.|_| import )tasks\b"


@dataclass(frozen=True, slots=True)
class ImportFailure:
    """A module that may declare handlers, but could not be imported."""

    module: str
    exception: BaseException
    files: frozenset[str]
    """The source files in the error's traceback."""
    level: int
    """ERROR if it uses groupqueue, DEBUG if it is for an uninstalled task queue, else WARNING."""

    @property
    def error(self) -> str:
        """The exception's class and message."""
        return format_error(self.exception)


_failures: dict[tuple[Any, ...], Sequence[ImportFailure]] = {}
"""The result for each URLconf and list of apps, which tests can override."""


def import_modules(load: Callable[[str], None], *, quiet: bool = False) -> Sequence[ImportFailure]:
    """Import the modules once with `load`, if `may_import()`, and return the failures.

    The call that imports them also logs the failures, unless it's `quiet`.
    """
    if not may_import():
        return ()
    if (key := _get_key()) not in _failures:
        # The URLconf comes first, as in a web process, in case of circular imports.
        names = filter(None, (_get_urlconf(), *_find_task_modules()))
        _failures[key] = [failure for name in names if (failure := _import(name, load))]
        if not quiet:
            for failure in _failures[key]:
                _log_failure(failure)
    return _failures[key]


def may_import() -> bool:
    """Return False during setup, and in the system checks of commands such as `migrate`."""
    if not apps.ready or _get_key() in _failures:
        return apps.ready
    # Django doesn't tell a check which command is running it.
    stack = traceback.walk_stack(sys._getframe())  # With None, some versions skip callers.
    callers = {frame.f_globals.get("__name__") for frame, _ in stack}
    is_checking = "django.core.checks.registry" in callers
    return not is_checking or "django.core.management.commands.check" in callers


def is_startup_import() -> bool:
    """Return whether the caller runs during an import that every worker also performs."""
    names = {_get_urlconf(), *(f"{app.name}.tasks" for app in apps.app_configs.values())}
    return not apps.ready or any(
        frame.f_code.co_name == "<module>" and frame.f_globals.get("__name__") in names
        for frame, _ in traceback.walk_stack(sys._getframe())
    )


def may_declare(topic: str) -> bool:
    """Return whether a `tasks` module that hasn't been imported mentions a topic."""
    pending = (name for name in _find_task_modules() if name not in sys.modules)
    return any(_contains(_find_files(name), f"[\"']{re.escape(topic)}[\"']") for name in pending)


def _get_key() -> tuple[Any, ...]:
    return _get_urlconf(), *apps.app_configs


def _get_urlconf() -> str:
    try:
        name = get_resolver().urlconf_name
    except AttributeError:  # ROOT_URLCONF is optional.
        return ""
    return name if isinstance(name, str) else ""


def _find_task_modules() -> Iterator[str]:
    for app in apps.get_app_configs():
        if app.module and module_has_submodule(app.module, "tasks"):
            yield f"{app.name}.tasks"


def _import(name: str, load: Callable[[str], None]) -> ImportFailure | None:
    try:
        load(name)
    except (Exception, SystemExit) as error:
        if isinstance(error, SystemExit) and type(error) is not SystemExit:
            raise  # From the worker's signal handler.
        files = frozenset(get_source_files(error))
        sources = [Path(file) for file in files if not Path(file).is_relative_to(_PACKAGE)]
        has_tasks = conf.task_backends(include_subclasses=True)
        pattern = _USES_GROUPQUEUE + (f"|{_USES_DJANGO_TASKS}" if has_tasks else "")
        level = logging.WARNING
        if _contains([*sources, *_find_files(name)], pattern):
            level = logging.ERROR
        elif isinstance(error, ImportError) and name != _get_urlconf():
            level = logging.DEBUG
        return ImportFailure(name, error, files, level)
    return None


def _log_failure(failure: ImportFailure) -> None:
    log.log(
        failure.level,
        "Could not import %s; any tasks and handlers that it declares will not run",
        failure.module,
        exc_info=failure.exception,
        extra={"action": "discovery_failed"},
    )


def _find_files(name: str) -> list[Path]:
    """Return the source files of a module or package."""
    with contextlib.suppress(Exception):  # This imports the parent package.
        if spec := importlib.util.find_spec(name):
            folders = spec.submodule_search_locations or ()
            paths = [path for folder in folders for path in Path(folder).rglob("*.py")]
            return paths or [Path(spec.origin or "")]
    return []


def _contains(paths: Iterable[Path], pattern: str) -> bool:
    for path in paths:
        with contextlib.suppress(OSError, ValueError):
            if re.search(pattern, path.read_text("utf-8-sig", "replace"), re.MULTILINE):
                return True
    return False
