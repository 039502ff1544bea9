"""How do traces of OpenTelemetry lead from publishers to handlers?

Spans follow the conventions for messaging: one for the creation of each message, whose context
travels in the message's headers, and one for each call of a handler.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING

from opentelemetry import context, propagate, trace
from opentelemetry.trace import Link, SpanKind, Status, StatusCode, TracerProvider

from groupqueue import __version__

if TYPE_CHECKING:
    from groupqueue.core.delivery import Delivery
    from groupqueue.core.messages import Outgoing
    from groupqueue.handler_call import Call

Attributes = dict[str, str | int]


class OpenTelemetryMiddleware:
    """Makes spans with the given provider of tracers, else with the global one."""

    def __init__(self, tracer_provider: TracerProvider | None = None) -> None:
        self._tracer = trace.get_tracer("groupqueue", __version__, tracer_provider)

    def publishing(self, message: Outgoing, queue: str) -> Mapping[str, str]:
        """Make a span for the creation of a message; return its context as headers."""
        attributes = _attributes("create", message.topic, queue)
        if message.group is not None:
            attributes["groupqueue.message.group"] = message.group
        headers: dict[str, str] = {}
        with self._tracer.start_as_current_span(
            f"create {message.topic}", kind=SpanKind.PRODUCER, attributes=attributes
        ):
            propagate.inject(headers)
        return headers

    @contextlib.contextmanager
    def handling(self, call: Call) -> Iterator[None]:
        """Make a span for a call, linked to the creation of each of its messages.

        With one message it is a child of the creation as well; a batch has a trace of its own.
        """
        first = call.deliveries[0]
        attributes = _attributes("process", first.topic, first.queue)
        attributes["groupqueue.message.group"] = first.group
        if call.handler.batch is None:
            attributes |= _attributes_of(first)
        else:
            attributes["messaging.batch.message_count"] = len(call.deliveries)
        origins = [_origin(delivery) for delivery in call.deliveries]
        parent = origins[0] if len(origins) == 1 else context.Context()
        token = context.attach(parent)  # so that a handler finds the publisher's baggage, too
        try:
            with self._tracer.start_as_current_span(
                f"process {first.topic}",
                kind=SpanKind.CONSUMER,
                attributes=attributes,
                links=[
                    Link(span_context, _attributes_of(delivery))
                    for delivery, origin in zip(call.deliveries, origins, strict=True)
                    if (span_context := trace.get_current_span(origin).get_span_context()).is_valid
                ],
            ) as span:
                yield
                _note_end(span, call)
        finally:
            context.detach(token)


def _note_end(span: trace.Span, call: Call) -> None:
    if call.outcome is not None:
        span.set_attribute("groupqueue.outcome", call.outcome)
    if call.error is None or call.outcome == "snoozed":
        return
    span.record_exception(call.error)
    if call.outcome != "handled":
        span.set_attribute("error.type", type(call.error).__qualname__)
        span.set_status(Status(StatusCode.ERROR, call.reason or None))


def _attributes(operation: str, topic: str, queue: str) -> Attributes:
    return {
        "messaging.system": "groupqueue",  # what most programs that show traces still read
        "messaging.system.name": "groupqueue",
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
        "messaging.destination.name": topic,
        "groupqueue.queue": queue,
    }


def _attributes_of(delivery: Delivery) -> Attributes:
    return {
        "messaging.message.id": delivery.id,
        "groupqueue.message.attempt": delivery.attempt,
    }


def _origin(delivery: Delivery) -> context.Context:
    """Return the context in which a message was published, as far as its headers tell."""
    headers = {name: value for name, value in delivery.headers.items() if isinstance(value, str)}
    return propagate.extract(headers, context.Context())
