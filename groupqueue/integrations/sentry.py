"""Report permanently failed messages to Sentry, and propagate Sentry traces.

Enabled automatically when the Sentry SDK is initialised.
"""

from __future__ import annotations

import contextlib
import sys
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import sentry_sdk
from sentry_sdk import Scope, tracing_utils
from sentry_sdk.scope import global_event_processors
from sentry_sdk.utils import event_from_exception, get_lines_from_file

from groupqueue.core.text_formatting import format_error
from groupqueue.exceptions import HandlerTimeout

if TYPE_CHECKING:
    from traceback import FrameSummary

    from groupqueue.core.delivery import Delivery
    from groupqueue.core.messages import Envelope, Outgoing
    from groupqueue.handlers.call import Call

# A larger batch gets one span per topic, because a transaction only holds 1,000 spans.
MAX_PUBLISH_SPANS = 100

_ORIGIN = "auto.queue.groupqueue"
_REPORTED_ACTIONS = (
    "group_halted",
    "message_dead",
    "handler_overdue",
    "process_given_up",
    "process_killed",
    "process_not_replaced",
    "process_replaced",
    "retiring_process_died",
)
_TASK_LOGGERS = ("django.tasks", "django_tasks")
# Lazy parsing relies on SDK internals. Versions that don't have them use `continue_trace()`.
_CAN_PARSE_LAZILY = hasattr(Scope, "_propagation_context") and hasattr(
    getattr(tracing_utils, "PropagationContext", None), "from_incoming_data"
)


class SentryMiddleware:
    """Run each handler call in its own scope and trace, and report permanent failures."""

    def __init__(self) -> None:
        # If Sentry's deduplication saw a log event, it would drop our event for the same exception.
        global_event_processors.insert(0, _drop_duplicate_log_events)

    def publishing(self, message: Outgoing, queue: str) -> Mapping[str, str]:  # noqa: ARG002
        """Propagate the publisher's trace.

        Args:
            message: The message being published.
            queue: Name of the queue.

        Returns:
            The trace headers.
        """
        headers = dict(Scope.get_current_scope().iter_trace_propagation_headers())
        baggage = (message.headers or {}).get("baggage")
        if isinstance(baggage, str):
            # Keep third-party baggage, but drop stale Sentry items left in reused headers.
            others = [item for item in baggage.split(",") if not item.strip().startswith("sentry-")]
            headers["baggage"] = ",".join(filter(None, [*others, headers.get("baggage")]))
        return headers

    @contextlib.contextmanager
    def trace_send(self, envelopes: Sequence[Envelope], queue: str) -> Iterator[None]:  # noqa: ARG002
        """Record a `queue.publish` span for each message, if the caller is in a sampled span."""
        scope = Scope.get_current_scope()
        parent = getattr(scope, "streamed_span", None) or scope.span
        with contextlib.ExitStack() as spans:
            if parent is not None and parent.sampled:
                for name, attributes in _describe_published(envelopes):
                    spans.enter_context(_publish_span(parent, name, attributes))
            yield

    @contextlib.contextmanager
    def handling(self, call: Call) -> Iterator[None]:
        """Wrap a handler call in an isolation scope that continues the publisher's trace.

        Args:
            call: The handler call.
        """
        first = call.deliveries[0]
        with sentry_sdk.isolation_scope() as scope:
            scope.clear_breadcrumbs()
            _tag_delivery(scope, first)
            if tracing_utils.has_tracing_enabled(Scope.get_client().options):
                span = _start_process_span(call)
                span.__enter__()
            else:
                span = None
                _continue_trace(scope, first)
            yield
            error = call.error if call.outcome in ("retried", "exhausted") else None
            if error is not None and call.outcome == "exhausted" and _should_report(call):
                _tag_delivery(scope, call.delivery)
                _capture(error)
            if span is not None:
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
        """Report a message that failed permanently without an exception from its handler.

        Takes the arguments of the `message_dead` signal.
        """
        with sentry_sdk.isolation_scope() as scope:
            scope.clear_breadcrumbs()
            if delivery is not None:
                _tag_delivery(scope, delivery)
            else:
                _set_tags(scope, {"message_id": message_id, "group": group, "queue": queue})
            if exception is not None:
                _capture(exception)
            else:
                sentry_sdk.capture_message(f"Message exhausted ({reason}): {error}", level="error")

    def report_timeout(
        self, error: BaseException, frames: Sequence[FrameSummary], fields: Mapping[str, str | int]
    ) -> None:
        """Report a timeout, with the stack where the handler hung as the event's stack trace.

        Takes the arguments of `groupqueue.integrations.report_timeout()`.
        """
        options = sentry_sdk.get_client().options
        event, hint = event_from_exception((type(error), error, None))
        if frames:
            stack = [_serialize_frame(frame, options) for frame in frames]
            event["exception"]["values"][-1]["stacktrace"] = {"frames": stack}
        if name := fields.get("name") or fields.get("topic"):
            event["transaction"] = str(name)
        with sentry_sdk.isolation_scope() as scope:
            scope.clear_breadcrumbs()
            _set_tags(scope, dict(fields))
            sentry_sdk.capture_event(event, hint)

    def report_process_death(
        self, message: str, args: Sequence[object], fields: Mapping[str, Any]
    ) -> None:
        """Report the death of a worker process.

        Takes the arguments of `groupqueue.integrations.report_process_death()`.
        """
        entry = {"message": message, "params": list(args), "formatted": message % tuple(args)}
        with sentry_sdk.isolation_scope() as scope:
            _set_tags(scope, dict(fields))
            sentry_sdk.capture_event(
                {"level": "error", "logger": "groupqueue.worker", "logentry": entry}
            )


def _capture(error: BaseException) -> None:
    """Send an exception in as much detail as the SDK can serialize."""
    with contextlib.suppress(BaseException):
        sentry_sdk.capture_exception(error)
        return
    with contextlib.suppress(BaseException):
        # Early 2.x versions can't copy the local variables of Python 3.13's frames.
        options: Any = {**sentry_sdk.get_client().options, "include_local_variables": False}
        sentry_sdk.capture_event(*event_from_exception(error, options))
        return
    sentry_sdk.capture_message(format_error(error), level="error")


def _should_report(call: Call) -> bool:
    # If the lease was lost, another worker determines the message's outcome. A timeout can exhaust
    # a message outside any call, so the signal receiver reports all of those.
    return not call.delivery.lease_lost and not isinstance(call.error, HandlerTimeout)


def _serialize_frame(frame: FrameSummary, options: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a frame to Sentry's format. The SDK can only convert live frames."""
    path = Path(frame.filename)
    result: dict[str, Any] = {
        "abs_path": frame.filename,
        "filename": frame.filename,
        "function": frame.name,
        "lineno": frame.lineno,
    }
    # Sentry uses the module to group events and to apply `in_app_include` and `in_app_exclude`.
    roots = {Path(entry).absolute() for entry in sys.path}
    if root := next((parent for parent in path.parents if parent in roots), None):
        relative = path.relative_to(root)
        result["filename"] = str(relative)
        result["module"] = ".".join(relative.with_suffix("").parts).removesuffix(".__init__")
    if frame.lineno and _includes_source(options):
        before, line, after = get_lines_from_file(frame.filename, frame.lineno - 1)
        result |= {"pre_context": before, "context_line": line or frame.line, "post_context": after}
    return result


def _includes_source(options: Mapping[str, Any]) -> bool:
    data_collection = options.get("data_collection") or {}  # Version 3 has only this option.
    return bool(
        data_collection.get("frame_context_lines", True)
        and options.get("include_source_context", True)
    )


def _tag_delivery(scope: Scope, delivery: Delivery) -> None:
    topic, name = delivery.topic, delivery.name
    tags: dict[str, str | int] = {
        "message_id": delivery.id,
        "topic": topic,
        "group": delivery.group,
        "queue": delivery.queue,
        "attempt": delivery.attempt,
    }
    if name != topic:
        tags["name"] = name
    _set_tags(scope, tags)


def _set_tags(scope: Scope, tags: dict[str, str | int]) -> None:
    scope.set_context("groupqueue", tags)
    for name, value in tags.items():
        scope.set_tag(f"groupqueue.{name}", value)


class _LazyPropagationContext:
    """A proxy for the SDK's `PropagationContext` that parses the trace headers on first use.

    Parsing costs more than the rest of a handler call, and most calls send nothing to Sentry.
    """

    def __init__(self, headers: Mapping[str, Any]) -> None:
        vars(self)["_headers"] = dict(headers)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._resolve(), name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._resolve(), name, value)

    def _resolve(self) -> Any:
        state = vars(self)
        if "_context" not in state:
            cls: Any = tracing_utils.PropagationContext  # Older versions may return None.
            context = cls.from_incoming_data(_text_headers(state["_headers"])) or cls()
            state.setdefault("_context", context)  # The handler's threads must share one context.
        return state["_context"]


def _continue_trace(isolation_scope: Scope, delivery: Delivery) -> None:
    """Put a call's events and outgoing requests in the publisher's trace, without a span."""
    scope = Scope.get_current_scope()
    scope.span = None  # Under run_until_empty(), the caller may have one.
    scope.set_transaction_name(delivery.name, "task")
    if _CAN_PARSE_LAZILY:
        scope._propagation_context = None  # It would take precedence over the isolation scope's.
        isolation_scope._propagation_context = _LazyPropagationContext(delivery.headers)  # type: ignore[assignment]
    else:
        isolation_scope.set_new_propagation_context()
        sentry_sdk.continue_trace(_text_headers(delivery.headers))


def _text_headers(headers: Mapping[str, Any]) -> dict[str, str]:
    return {name: value for name, value in headers.items() if isinstance(value, str)}


def _is_streaming() -> bool:
    """Return whether the SDK sends spans individually instead of in transactions."""
    if not hasattr(sentry_sdk, "start_transaction"):  # Version 3 always does.
        return True
    is_enabled = getattr(tracing_utils, "has_span_streaming_enabled", None)
    return is_enabled is not None and is_enabled(sentry_sdk.get_client().options)


def _start_process_span(call: Call) -> Any:
    """Start a span for a handler call in the publisher's trace."""
    sdk: Any = sentry_sdk  # The API depends on the installed version.
    delivery = call.deliveries[0]
    headers, lease = _text_headers(delivery.headers), delivery.lease
    attributes = _message_attributes(delivery.topic, lease.id, lease.payload)
    attributes["messaging.message.retry.count"] = lease.failures
    # The publish time comes from the server's clock, which may be ahead.
    latency_ms = max(0, time.time_ns() // 1_000_000 - lease.published_ms)
    attributes["messaging.message.receive.latency"] = latency_ms
    if call.handler.batch is not None:
        attributes["messaging.batch.message_count"] = len(call.deliveries)
    if _is_streaming():
        sdk.traces.continue_trace(headers)
        attributes |= {
            "sentry.op": "queue.process",
            "sentry.origin": _ORIGIN,
            "sentry.segment.name.source": "task",
        }
        return sdk.traces.start_span(delivery.name, attributes, parent_span=None)
    transaction = sdk.continue_trace(headers, op="queue.process", name=delivery.name, source="task")
    _set_span_data(transaction, attributes)
    return sdk.start_transaction(transaction)


@contextlib.contextmanager
def _publish_span(parent: Any, name: str, attributes: dict[str, Any]) -> Iterator[None]:
    """Time the block in a span that isn't made current, since other tasks may share the scope."""
    if _is_streaming():
        attributes |= {"sentry.op": "queue.publish", "sentry.origin": _ORIGIN}
        with sentry_sdk.traces.start_span(name, attributes, parent_span=parent, active=False):
            yield
        return
    span = parent.start_child(op="queue.publish")
    span.description = name
    _set_span_data(span, attributes)
    try:
        yield
    except BaseException:
        span.set_status("internal_error")
        raise
    finally:
        span.finish()


def _describe_published(envelopes: Sequence[Envelope]) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the name and attributes of each `queue.publish` span."""
    if len(envelopes) <= MAX_PUBLISH_SPANS:
        for envelope in envelopes:
            yield envelope.name, _message_attributes(envelope.topic, envelope.id, envelope.body)
        return
    for topic, count in Counter(envelope.topic for envelope in envelopes).items():
        yield topic, _message_attributes(topic) | {"messaging.batch.message_count": count}


def _message_attributes(topic: str, message_id: str = "", body: bytes = b"") -> dict[str, Any]:
    attributes: dict[str, Any] = {
        "messaging.system": "groupqueue",
        "messaging.destination.name": topic,
    }
    if message_id:
        attributes["messaging.message.id"] = message_id
        attributes["messaging.message.body.size"] = len(body)
    return attributes


def _set_span_data(span: Any, attributes: Mapping[str, Any]) -> None:
    """Describe a span of the transaction API."""
    if hasattr(span, "origin"):  # The first 2.x versions don't have it.
        span.origin = _ORIGIN
    span.set_status("ok")  # The status is otherwise unknown, unless the span ends with an error.
    for name, value in attributes.items():
        span.set_data(name, value)


def _drop_duplicate_log_events(event: Any, hint: Any) -> Any:
    """Drop the log events about failures that are reported separately."""
    record: Any = (hint or {}).get("log_record")
    if record is None:
        return event
    if record.name == "groupqueue.worker" and getattr(record, "action", "") in _REPORTED_ACTIONS:
        return None
    if record.name in _TASK_LOGGERS and record.exc_info:
        # Django may log a failed task before the log thread has reported its timeout.
        _type, error, _traceback = record.exc_info
        if isinstance(error, HandlerTimeout):
            return None
    return event
