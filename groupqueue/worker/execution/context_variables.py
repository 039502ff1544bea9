"""Isolate context variables between handler calls.

The active language, time zone, decimal precision, and tracing and logging state are all stored in
context variables. Each handler call gets a copy of its thread's context, and each thread starts
with the context that the worker process had after startup.
"""

from __future__ import annotations

import contextlib
import decimal
from collections.abc import Callable
from contextvars import Context, copy_context
from typing import Any, ClassVar, TypeVar

from django import urls
from django.core.cache import caches
from django.utils import timezone, translation

from groupqueue.common import service_threads

_startup_context: Context | None = None
T = TypeVar("T")


class ThreadState:
    """A snapshot of the script prefix, URLconf, language, time zone and decimal context.

    Copying the context variables isn't enough, because Django stores its state in asgiref locals,
    which only the thread that set them can see.
    """

    startup: ClassVar[ThreadState | None] = None
    """The state of the main thread, in a worker process."""

    def __init__(self) -> None:
        self._prefix = urls.get_script_prefix()
        self._urlconf = urls.get_urlconf()
        self._language = translation.get_language()
        self._zone = timezone.get_current_timezone()
        self._decimal_context = decimal.getcontext().copy()

    def activate(self) -> None:
        """Apply the state to the current thread and context."""
        urls.set_script_prefix(self._prefix)
        urls.set_urlconf(self._urlconf)
        if translation.get_language() != self._language:
            if self._language is None:
                translation.deactivate_all()
            else:
                translation.activate(self._language)
        if timezone.get_current_timezone() != self._zone:
            timezone.activate(self._zone)
        decimal.setcontext(self._decimal_context.copy())

    def run(self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
        """Activate the state, then call a function."""
        self.activate()
        return function(*args, **kwargs)


def activate_startup_state() -> None:
    """Give a new thread the state of the main thread. Do nothing outside a worker process."""
    if ThreadState.startup:
        ThreadState.startup.activate()


def fresh_context(origin: Context | None = None) -> Context:
    """Return a new context for one delivery, copied from `origin` or from the current context."""
    context = copy_context() if origin is None else origin.copy()
    for variable, value in context.items():
        if isinstance(value, decimal.Context) or (
            # Until 3.9.1, asgiref stored Django's language, time zone and caches in a shared dict.
            type(value) is dict and variable.name == "asgiref.local"
        ):
            context.run(variable.set, value.copy())
    return context


def capture_startup_context() -> None:
    """Save the current context and state as those that new threads start with."""
    global _startup_context  # noqa: PLW0603 - set while the process starts
    ThreadState.startup = ThreadState()
    _startup_context = copy_context()
    service_threads.initializers.add(activate_startup_state)


def run_in_startup_context(function: Callable[..., Any], *arguments: Any) -> None:
    """Run a handler thread's main function in a copy of the startup context."""
    context = fresh_context(_startup_context)
    context.run(activate_startup_state)
    context.run(_create_cache_clients)
    context.run(function, *arguments)


def _create_cache_clients() -> None:
    """Create cache clients for all deliveries in this thread to share.

    Django stores them in context variables, so each delivery would otherwise open its own
    connections. The clients connect on first use.
    """
    # A misconfigured cache raises the same error when a handler uses it.
    with contextlib.suppress(Exception):
        for alias in caches:
            with contextlib.suppress(Exception):
                caches[alias] = caches.create_connection(alias)
