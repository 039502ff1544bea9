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
from typing import Any

from django.core.cache import caches

from groupqueue.common.service_threads import ServiceThread
from groupqueue.common.thread_state import ThreadState, activate_startup_state

_MUTABLE_TYPES = (decimal.Context, dict)
_startup_context: Context | None = None


def fresh_context(origin: Context | None = None) -> Context:
    """Return a new context for one delivery, copied from `origin` or from the current context."""
    context = copy_context() if origin is None else origin.copy()
    # The copy is shallow, so a value that is changed in place would leak to other deliveries.
    for variable, value in context.items():
        if not isinstance(value, _MUTABLE_TYPES):
            continue
        # Until 3.9.1, asgiref stored Django's language, time zone and caches in a shared dict.
        if variable.name == "asgiref.local" or isinstance(value, decimal.Context):
            context.run(variable.set, value.copy())
    return context


def capture_startup_context() -> None:
    """Save the current context and state as those that new threads start with."""
    global _startup_context  # noqa: PLW0603 - set while the process starts
    ThreadState.startup = ThreadState()
    ServiceThread.initializer = activate_startup_state
    _startup_context = copy_context()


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
