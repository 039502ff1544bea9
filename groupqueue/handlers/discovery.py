"""Import the modules that may declare handlers: the URLconf and each app's `tasks` module.

Unlike `handlers` modules, these aren't imported during `django.setup()`, and their errors aren't
fatal. They may need all apps to be ready, or belong to a task queue that isn't installed.
"""

from __future__ import annotations

import contextlib
import importlib.util
import logging
import sys
import traceback
from collections.abc import Iterator, MutableMapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from django.apps import apps
from django.urls import get_resolver
from django.utils.module_loading import module_has_submodule

from groupqueue.core.text_formatting import format_error

log = logging.getLogger("groupqueue")


@dataclass(frozen=True, slots=True)
class ImportFailure:
    """A module that may declare handlers, but could not be imported."""

    module: str
    error: str
    files: frozenset[str]
    """The source files in the error's traceback."""


_failures: dict[tuple[Any, ...], Sequence[ImportFailure]] = {}
"""The result for each URLconf and list of apps, which tests can override."""


def import_modules(registry: MutableMapping[str, Any]) -> Sequence[ImportFailure]:
    """Import the modules once, and return the failures. Do nothing until Django is set up.

    The handlers of a module that fails halfway are removed from `registry`.
    """
    if not apps.ready:
        return ()
    urlconf = _get_urlconf()
    key = (urlconf, *apps.app_configs)
    if key not in _failures:
        # The URLconf comes first, as in a web process, in case of circular imports.
        names = filter(None, (urlconf, *_find_task_modules()))
        _failures[key] = [failure for name in names if (failure := _import(name, registry))]
    return _failures[key]


def may_declare(topic: str) -> bool:
    """Return whether a `tasks` module that hasn't been imported mentions a topic."""
    pending = (name for name in _find_task_modules() if name not in sys.modules)
    return any(_mentions(name, f'"{topic}"', f"'{topic}'") for name in pending)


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


def _import(name: str, registry: MutableMapping[str, Any]) -> ImportFailure | None:
    known = set(registry)
    try:
        importlib.import_module(name)
    except (Exception, SystemExit) as error:
        if isinstance(error, SystemExit) and type(error) is not SystemExit:
            raise  # From the worker's signal handler.
        for topic in set(registry) - known:
            if registry[topic].__module__ not in sys.modules:
                del registry[topic]
        is_unrelated = (
            isinstance(error, ImportError)
            and name != _get_urlconf()
            and not _mentions(name, "groupqueue", "@handler")
        )
        log.log(
            logging.DEBUG if is_unrelated else logging.WARNING,
            "Could not import %s; any handlers that it declares will not run",
            name,
            exc_info=True,
            extra={"action": "discovery_failed"},
        )
        if not is_unrelated:
            files = {frame.filename for frame in traceback.extract_tb(error.__traceback__)}
            if isinstance(error, SyntaxError) and error.filename:
                files.add(error.filename)
            return ImportFailure(name, format_error(error), frozenset(files))
    return None


def _mentions(name: str, *words: str) -> bool:
    """Return whether the source of a module or package contains any of the words."""
    with contextlib.suppress(ImportError, OSError, ValueError):
        if spec := importlib.util.find_spec(name):
            folders = spec.submodule_search_locations or ()
            paths = [path for folder in folders for path in Path(folder).rglob("*.py")]
            sources = (path.read_bytes() for path in paths or [Path(spec.origin or "")])
            return any(word.encode() in source for source in sources for word in words)
    return False
