"""What does a delivery find in its context? What was set up for all, and nothing of another.

Language, time zone, the precision of decimals, and what tracing and logging note for later are all
kept in context variables. So each call of a handler gets a copy of its thread's context, and each
thread begins with that of the worker process as it was set up.
"""

from __future__ import annotations

import contextlib
import decimal
from collections.abc import Callable
from contextvars import Context, copy_context
from typing import Any, ClassVar

from django.core.cache import caches
from django.utils import timezone, translation


def fresh_context(origin: Context | None = None) -> Context:
    """Return a copy of a context, else of the current one, for one delivery."""
    context = copy_context() if origin is None else origin.copy()
    context.run(_own_what_changes_in_place, context)
    return context


def note_set_up() -> None:
    """Let the threads that handle messages begin with the context of this thread as it is now."""
    _SetUp.latest = _SetUp()


def run_as_set_up(function: Callable[..., Any], *arguments: Any) -> None:
    """Call a function that handles messages for as long as this thread lives."""
    set_up = _SetUp.latest or _SetUp()
    fresh_context(set_up.context).run(set_up.begin, function, *arguments)


class _SetUp:
    """What was set up, in the thread that makes this, for all messages."""

    latest: ClassVar[_SetUp | None] = None

    def __init__(self) -> None:
        self.context = copy_context()
        self._language = translation.get_language()
        self._zone = timezone.get_current_timezone()

    def begin(self, function: Callable[..., Any], *arguments: Any) -> None:
        """Call a function with all of it; in a copy of the context, and in any thread."""
        # asgiref, which keeps these for Django, shows them to the thread alone that has set them.
        if translation.get_language() != self._language:
            if self._language is None:
                translation.deactivate_all()
            else:
                translation.activate(self._language)
        if timezone.get_current_timezone() != self._zone:
            timezone.activate(self._zone)
        _keep_cache_clients()
        function(*arguments)


def _keep_cache_clients() -> None:
    """Give this thread a client of each cache, which all of its deliveries find.

    Django keeps them in context variables: each delivery would make, and connect, its own. They
    connect when they are first used.
    """
    # A handler that uses a cache which cannot be made meets the same error.
    with contextlib.suppress(Exception):
        for alias in caches:
            with contextlib.suppress(Exception):
                caches[alias] = caches.create_connection(alias)


def _own_what_changes_in_place(context: Context) -> None:
    """Copy the values of a context that are changed without being set anew."""
    for variable, value in context.items():
        if isinstance(value, decimal.Context) or (
            # So asgiref kept Django's language, time zone and caches until 3.9.1.
            type(value) is dict and variable.name == "asgiref.local"
        ):
            variable.set(value.copy())
