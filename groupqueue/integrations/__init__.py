"""Integrations with third-party packages. The Sentry integration is enabled automatically.

Each module requires the package it is named after, and is only imported on demand.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextvars import copy_context
from typing import TYPE_CHECKING, Any

from groupqueue import signals
from groupqueue.exceptions import HandlerTimeout
from groupqueue.registry.middleware import get_automatic_middleware

if TYPE_CHECKING:
    from traceback import FrameSummary

    from groupqueue.core.delivery import Delivery
    from groupqueue.integrations.sentry import SentryMiddleware

log = logging.getLogger("groupqueue")

# OpenTelemetry's API modules, and the functions that return their global providers.
_PROVIDER_GETTERS = {
    "opentelemetry.trace": "get_tracer_provider",
    "opentelemetry.metrics": "get_meter_provider",
    "opentelemetry.logs": "get_logger_provider",
    "opentelemetry._logs": "get_logger_provider",  # The name in earlier versions.
}


def report_timeout(
    error: BaseException, frames: Sequence[FrameSummary], fields: Mapping[str, str | int]
) -> None:
    """Send an error event for a handler that timed out, if Sentry is initialised. Never raises.

    Args:
        error: The exception to report. It doesn't need a traceback.
        frames: The stack where the handler hung, outermost first.
        fields: The event's tags: `message_id`, `topic`, `group`, `queue` and, for tasks, `name`.
    """
    _report(lambda sentry: sentry.report_timeout(error, frames, fields))


def report_process_death(message: str, args: Sequence[object], fields: Mapping[str, Any]) -> None:
    """Send an error event for a worker process that died, if Sentry is initialised. Never raises.

    Args:
        message: The format string of the log message.
        args: The arguments for the format string.
        fields: The event's tags.
    """
    _report(lambda sentry: sentry.report_process_death(message, args, fields))


def flush(seconds: float) -> None:
    """Flush Sentry and OpenTelemetry, if they are in use, before a forced exit. Never raises.

    Args:
        seconds: The maximum time to wait for all exporters together.
    """
    deadline = time.monotonic() + seconds
    # Exporters may ignore their timeouts, so each is flushed in a thread that can be abandoned.
    waits: list[Callable[[float], object]] = []
    with contextlib.suppress(Exception):
        for function in _iter_flush_functions(max(0.0, seconds)):
            try:
                thread = threading.Thread(
                    target=copy_context().run,
                    args=(_call_ignoring_errors, function),
                    name="groupqueue-flush",
                    daemon=True,
                )
                thread.start()
            except (RuntimeError, MemoryError):
                waits.append(time.sleep)  # The SDK's own thread may still send its backlog.
            else:
                waits.append(thread.join)
    for wait in waits:
        wait(max(0.0, deadline - time.monotonic()))


def _report(send: Callable[[SentryMiddleware], None]) -> None:
    try:
        if sentry := get_automatic_middleware():
            send(sentry)
    except Exception:
        log.warning(
            "Could not report an error to Sentry",
            exc_info=True,
            extra={"action": "integration_failed"},
        )


def _iter_flush_functions(seconds: float) -> Iterator[Callable[[], object]]:
    """Yield a function for each provider that is in use, without importing any SDK."""
    sdk: Any = sys.modules.get("sentry_sdk")
    if getattr(sdk, "is_initialized", bool)():
        yield functools.partial(sdk.flush, timeout=seconds)
    providers = []
    for module, getter in _PROVIDER_GETTERS.items():
        with contextlib.suppress(Exception):
            providers.append(getattr(sys.modules[module], getter)())
    providers += getattr(sys.modules.get(f"{__name__}.opentelemetry"), "custom_providers", ())
    for provider in {id(provider): provider for provider in providers}.values():
        # The API's placeholder providers don't have this method.
        if force_flush := getattr(provider, "force_flush", None):
            yield functools.partial(force_flush, int(seconds * 1000))


def _call_ignoring_errors(function: Callable[[], object]) -> None:
    with contextlib.suppress(Exception):
        function()


def _report_exhausted_without_call(
    delivery: Delivery | None, exception: BaseException | None, reason: str, **kwargs: Any
) -> None:
    """Report to Sentry a message that failed permanently, unless the middleware reports it."""
    if isinstance(exception, HandlerTimeout):
        exception = None  # It has no traceback. report_timeout() has sent the handler's stack.
    was_called = delivery is not None and exception is not None
    # Send one event for a dead-lettered group rather than one per message.
    if was_called or reason == "group" or not (sentry := get_automatic_middleware()):
        return
    sentry.note_uncalled(delivery=delivery, exception=exception, reason=reason, **kwargs)


def _load_before_logging(record: logging.LogRecord) -> bool:
    """Load the integration in time to drop a duplicate event. Sentry may be initialised late."""
    if getattr(record, "action", "") == "handler_overdue":
        get_automatic_middleware()
    return True


logging.getLogger("groupqueue.worker").addFilter(_load_before_logging)
signals.connect_first(signals.group_halted, _report_exhausted_without_call)
signals.connect_first(signals.message_dead, _report_exhausted_without_call)
