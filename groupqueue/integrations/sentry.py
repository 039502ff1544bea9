"""What does Sentry learn of messages? Each that is given up, and the way of its trace.

Used by itself where the SDK is initialised; see `groupqueue.integrations`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

import sentry_sdk
from sentry_sdk.scope import add_global_event_processor

if TYPE_CHECKING:
    from groupqueue.core.delivery import Delivery
    from groupqueue.core.messages import Outgoing
    from groupqueue.handler_call import Call


class SentryMiddleware:
    """Gives each call of a handler a scope and a span, and sends an event for what is given up."""

    def __init__(self) -> None:
        add_global_event_processor(_without_records_of_the_same)

    def publishing(self, message: Outgoing, queue: str) -> Mapping[str, str]:  # noqa: ARG002
        """Return the publisher's trace as headers."""
        headers = dict(sentry_sdk.get_current_scope().iter_trace_propagation_headers())
        others = (message.headers or {}).get("baggage")
        if isinstance(others, str):
            # OpenTelemetry's, say; Sentry's own are those of a message whose headers were reused.
            kept = [item for item in others.split(",") if not item.strip().startswith("sentry-")]
            headers["baggage"] = ",".join(filter(None, [*kept, headers.get("baggage")]))
        return headers

    @contextlib.contextmanager
    def handling(self, call: Call) -> Iterator[None]:
        """Surround a call with a scope of its own, which continues the publisher's trace."""
        first = call.deliveries[0]
        with sentry_sdk.isolation_scope() as scope:
            scope.clear_breadcrumbs()
            _describe(scope, first)
            span = _span(first)
            span.__enter__()
            yield
            error = call.error if call.outcome in ("retried", "exhausted") else None
            # With a lost lease another worker has the message, and its result counts.
            if call.outcome == "exhausted" and not call.delivery.lease_lost:
                _describe(scope, call.delivery)
                sentry_sdk.capture_exception(error)
            span.__exit__(None if error is None else type(error), error, None)

    def note_uncalled(
        self,
        *,
        delivery: Delivery | None,
        message_id: str,
        group: str,
        queue: str,
        reason: str,
        error: str,
        exception: BaseException | None,
        **_: Any,
    ) -> None:
        """Send an event for a message that was given up without a call of its handler."""
        with sentry_sdk.isolation_scope() as scope:
            scope.clear_breadcrumbs()
            if delivery is not None:
                _describe(scope, delivery)
            else:
                _set_facts(scope, {"message_id": message_id, "group": group, "queue": queue})
            if exception is not None:
                sentry_sdk.capture_exception(exception)
            else:
                sentry_sdk.capture_message(f"message given up, {reason}: {error}", level="error")


def _describe(scope: sentry_sdk.Scope, delivery: Delivery) -> None:
    """Say on all events of a scope to which message they belong."""
    _set_facts(
        scope,
        {
            "message_id": delivery.id,
            "topic": delivery.topic,
            "group": delivery.group,
            "queue": delivery.queue,
            "attempt": delivery.attempt,
        },
    )


def _set_facts(scope: sentry_sdk.Scope, facts: dict[str, str | int]) -> None:
    scope.set_context("groupqueue", facts)
    for name, value in facts.items():
        scope.set_tag(f"groupqueue.{name}", value)


def _span(delivery: Delivery) -> Any:
    """Return the span of a call, in the publisher's trace."""
    sdk: Any = sentry_sdk  # of which version is known only when this runs
    headers = {name: value for name, value in delivery.headers.items() if isinstance(value, str)}
    operation, origin = "queue.process", "auto.queue.groupqueue"
    attributes = {
        "messaging.destination.name": delivery.topic,
        "messaging.message.id": delivery.id,
        "messaging.message.retry.count": delivery.attempt - 1,
    }
    if hasattr(sdk, "start_transaction"):  # before version 3
        transaction = sdk.continue_trace(
            headers, op=operation, name=delivery.topic, source="task", origin=origin
        )
        for name, value in attributes.items():
            transaction.set_data(name, value)
        return sdk.start_transaction(transaction)
    sdk.continue_trace(headers)
    attributes |= {
        "sentry.op": operation,
        "sentry.origin": origin,
        "sentry.segment.name.source": "task",
    }
    return sdk.start_span(name=delivery.topic, attributes=attributes, parent_span=None)


def _without_records_of_the_same(event: Any, hint: Any) -> Any:
    """Drop what Sentry's logging integration makes of the records that tell of given-up messages:
    each has an event of its own."""
    record: Any = (hint or {}).get("log_record")
    is_told = getattr(record, "action", "") in ("group_halted", "message_dead")
    return None if is_told and record.name == "groupqueue.worker" else event
