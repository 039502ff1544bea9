"""Propagate OpenTelemetry traces from publishers to handlers.

Spans follow the semantic conventions for messaging: a "create" span for each message, whose context
is passed in the message headers, a "send" span for sending messages to Redis, and a "process" span
for each handler call.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from opentelemetry import context, propagate, trace
from opentelemetry.trace import Link, SpanKind, Status, StatusCode, TracerProvider

from groupqueue import __version__
from groupqueue.core.display_names import get_name
from groupqueue.core.exception_chains import get_message
from groupqueue.core.text_formatting import format_traceback
from groupqueue.exceptions import InvalidMessage

if TYPE_CHECKING:
    from groupqueue.core.delivery import Delivery
    from groupqueue.core.messages import Envelope, Outgoing
    from groupqueue.handlers.call import Call

Attributes = dict[str, str | int]

# The SDK's default limit. Parsing the headers of further messages would be wasted.
MAX_SEND_LINKS = 128

custom_providers: list[TracerProvider] = []
"""The providers passed to middleware, which a worker flushes along with the global ones."""


class OpenTelemetryMiddleware:
    """Create spans for published messages and handler calls.

    Args:
        tracer_provider: Defaults to the global tracer provider.
    """

    def __init__(self, tracer_provider: TracerProvider | None = None) -> None:
        self._tracer = trace.get_tracer("groupqueue", __version__, tracer_provider)
        if tracer_provider is not None and tracer_provider not in custom_providers:
            custom_providers.append(tracer_provider)

    def publishing(self, message: Outgoing, queue: str) -> Mapping[str, str]:
        """Record a "create" span, unless the message's headers already carry a span context.

        Args:
            message: The message being published.
            queue: Name of the queue.

        Returns:
            Headers that carry the span's context.
        """
        if message.headers and _get_span_context(_extract_context(message.headers)):
            return {}
        name = get_name(message.topic, message.payload)
        attributes = _operation_attributes("create", message.topic, name, queue)
        if message.group is not None:
            attributes["groupqueue.message.group"] = message.group
        headers: dict[str, str] = {}
        with self._tracer.start_as_current_span(
            f"create {name}", kind=SpanKind.PRODUCER, attributes=attributes
        ):
            propagate.inject(headers)
        return headers

    @contextlib.contextmanager
    def trace_send(self, envelopes: Sequence[Envelope], queue: str) -> Iterator[None]:
        """Wrap the block in a "send" span, linked to each message's "create" span."""
        first = envelopes[0]
        topic = first.topic if all(other.topic == first.topic for other in envelopes) else ""
        name = first.name if all(other.name == first.name for other in envelopes) else topic
        attributes = _operation_attributes("send", topic, name, queue)
        if len(envelopes) == 1:
            attributes |= _envelope_attributes(first)
        else:
            attributes["messaging.batch.message_count"] = len(envelopes)
        origins = [_extract_context(other.headers or {}) for other in envelopes[:MAX_SEND_LINKS]]
        # Outside a trace, join the message's trace rather than start a second one.
        is_root = _get_span_context(context.get_current()) is None
        with self._tracer.start_as_current_span(
            f"send {name}" if name else "send",
            context=origins[0] if is_root and len(origins) == 1 else None,
            kind=SpanKind.CLIENT,
            attributes=attributes,
            links=[
                Link(span_context, _envelope_attributes(envelope))
                for envelope, origin in zip(envelopes, origins, strict=False)
                if (span_context := _get_span_context(origin))
            ],
            record_exception=False,
            set_status_on_exception=False,
        ) as span:
            try:
                yield
            except Exception as error:
                span.set_attribute("error.type", type(error).__qualname__)
                span.set_status(Status(StatusCode.ERROR, type(error).__qualname__))
                if not isinstance(error, InvalidMessage):  # Its text may quote the payload.
                    span.record_exception(error)
                raise

    @contextlib.contextmanager
    def handling(self, call: Call) -> Iterator[None]:
        """Wrap a handler call in a "process" span, linked to each message's "create" span.

        A single message continues the publisher's trace. A batch starts a new trace.

        Args:
            call: The handler call.
        """
        first = call.deliveries[0]
        attributes = _operation_attributes("process", first.topic, first.name, first.queue)
        attributes["groupqueue.message.group"] = first.group
        if call.handler.batch is None:
            attributes |= _message_attributes(first)
        else:
            attributes["messaging.batch.message_count"] = len(call.deliveries)
        origins = [_extract_context(delivery.headers) for delivery in call.deliveries]
        parent = origins[0] if len(origins) == 1 else context.Context()
        token = context.attach(parent)  # Also exposes the publisher's baggage to the handler.
        try:
            with self._tracer.start_as_current_span(
                f"process {first.name}",
                kind=SpanKind.CONSUMER,
                attributes=attributes,
                links=[
                    Link(span_context, _message_attributes(delivery))
                    for delivery, origin in zip(call.deliveries, origins, strict=True)
                    if (span_context := _get_span_context(origin))
                ],
            ) as span:
                yield
                _record_outcome(span, call)
        finally:
            context.detach(token)


def _record_outcome(span: trace.Span, call: Call) -> None:
    if call.outcome is not None:
        span.set_attribute("groupqueue.outcome", call.outcome)
    if call.error is None or call.outcome in ("snoozed", "cancelled", "declined"):
        return
    try:
        span.record_exception(call.error)
    except BaseException:  # The SDK can't format every exception.
        attributes = {
            "exception.type": type(call.error).__qualname__,
            "exception.message": get_message(call.error),
            "exception.stacktrace": format_traceback(call.error),
        }
        span.add_event("exception", attributes)
    if call.outcome != "handled":
        span.set_attribute("error.type", type(call.error).__qualname__)
        span.set_status(Status(StatusCode.ERROR, call.reason or None))


def _operation_attributes(operation: str, topic: str, name: str, queue: str) -> Attributes:
    return {
        "messaging.system": "groupqueue",  # Most tracing backends still use the older name.
        "messaging.system.name": "groupqueue",
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
        **({"messaging.destination.name": topic} if topic else {}),
        "groupqueue.queue": queue,
        **({} if name == topic else {"groupqueue.message.name": name}),
    }


def _message_attributes(delivery: Delivery) -> Attributes:
    return {
        "messaging.message.id": delivery.id,
        "groupqueue.message.attempt": delivery.attempt,
    }


def _envelope_attributes(envelope: Envelope) -> Attributes:
    return {"messaging.message.id": envelope.id} if envelope.id else {}


def _extract_context(headers: Mapping[str, Any]) -> context.Context:
    """Extract the publisher's context from the message headers."""
    carrier = {name: value for name, value in headers.items() if isinstance(value, str)}
    return propagate.extract(carrier, context.Context())


def _get_span_context(origin: context.Context) -> trace.SpanContext | None:
    span_context = trace.get_current_span(origin).get_span_context()
    return span_context if span_context.is_valid else None
