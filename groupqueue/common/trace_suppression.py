"""Keep the polling of background threads out of Sentry's, OpenTelemetry's and ddtrace's traces.

Without a parent span, each instrumented query or Redis command would start a trace of its own. An
SDK is only used if the project has imported it.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from typing import Any

_is_suppressed = ContextVar("groupqueue_tracing_is_suppressed", default=False)


@contextmanager
def suppress_tracing() -> Iterator[None]:
    """Create no spans in a block or a decorated function. Errors and logs are still reported."""
    with _set_suppressed(is_suppressed=True):
        yield


def resume_tracing() -> AbstractContextManager[None]:
    """Undo `suppress_tracing()` for a block that runs the project's code."""
    return _set_suppressed(is_suppressed=False) if _is_suppressed.get() else nullcontext()


@contextmanager
def _set_suppressed(*, is_suppressed: bool) -> Iterator[None]:
    with ExitStack() as stack:
        stack.callback(_is_suppressed.reset, _is_suppressed.set(is_suppressed))
        # An SDK may be absent, partly imported or of an unknown version.
        with suppress(Exception):
            context: Any = sys.modules["opentelemetry.context"]
            updated = context.set_value(context._SUPPRESS_INSTRUMENTATION_KEY, is_suppressed)
            stack.callback(context.detach, context.attach(updated))
        with suppress(Exception):
            # Versions without `sentry_sdk.traces` only send spans that are in a transaction.
            traces: Any = sys.modules["sentry_sdk.traces"]
            scope = stack.enter_context(sys.modules["sentry_sdk"].new_scope())
            # Unlike an unsampled trace, this span can't be overruled by a `traces_sampler`.
            if hasattr(traces, "NoOpSpan"):
                scope.span = traces.NoOpSpan() if is_suppressed else None
            else:  # Version 2.
                scope.streamed_span = traces.NoOpStreamedSpan() if is_suppressed else None
        with suppress(Exception):
            # `tracer.configure()` would replace the project's processors.
            processors = sys.modules["ddtrace.trace"].tracer._span_aggregator.dd_processors
            if _DatadogFilter not in processors:
                processors.insert(0, _DatadogFilter)
        yield


class _DatadogFilter:
    """Drops the traces that end in a suppressed block, since ddtrace can't be paused per thread."""

    @staticmethod
    def process_trace(spans: list[Any]) -> list[Any] | None:
        has_ended = sys.modules["ddtrace.trace"].tracer.current_span() is None
        return None if has_ended and _is_suppressed.get() else spans
