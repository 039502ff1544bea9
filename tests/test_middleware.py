"""Tests for middleware and the OpenTelemetry and structlog integrations."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import subprocess
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextvars import copy_context
from typing import TYPE_CHECKING, Any
from unittest import mock

import pytest
import redis
from asgiref.sync import async_to_sync
from django.db import transaction
from opentelemetry import baggage, context, trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind, StatusCode
from structlog.contextvars import get_contextvars

from groupqueue import (
    Delivery,
    Outgoing,
    Reject,
    Retry,
    Snooze,
    apublish,
    apublish_many,
    handler,
    publish,
    publish_many,
    registry,
)
from groupqueue.conf.handler_options import parse_options
from groupqueue.exceptions import GroupFull, InvalidMessage, PayloadTooLarge
from groupqueue.integrations.opentelemetry import OpenTelemetryMiddleware
from groupqueue.middleware import Call
from groupqueue.testing import capture_published, run_until_empty
from tests.markdown import DOCS, ROOT, blocks

if TYPE_CHECKING:
    from pytest_django import Settings

events: list[Any] = []


@pytest.fixture(autouse=True)
def reset_state(default_client: redis.Redis, monkeypatch: pytest.MonkeyPatch) -> None:
    events.clear()
    # A batch handler increases the lease size, so keep it out of the global registry.
    monkeypatch.setattr(registry, "_handlers", dict(registry._handlers))
    handler("middleware.batch", batch=5)(handle_batch)


def install(settings: Settings, *middleware: object) -> None:
    """Set the default queue's middleware."""
    queue = settings.GROUPQUEUE["default"] | {"MIDDLEWARE": middleware, "MAX_ATTEMPTS": 2}
    queue["BACKOFF"] = (3600, 3600)  # No retry may become due during a test.
    settings.GROUPQUEUE = settings.GROUPQUEUE | {"default": queue}


class TracingMiddleware:
    """Middleware that records an event before and after each handler call."""

    def __init__(self, name: str = "witness") -> None:
        self.name = name

    def publishing(self, message: Outgoing, queue: str) -> Mapping[str, str]:
        """Add two headers: this middleware's name and a summary of the message."""
        return {"last": self.name, self.name: f"{queue} {message.topic} {message.headers}"}

    @contextlib.contextmanager
    def handling(self, call: Call) -> Iterator[None]:
        events.append(("enter", self.name, call.outcome))
        yield
        events.append(("leave", self.name, call.outcome))


class OutcomeRecorder:
    """Middleware that records the outcome of each handler call."""

    @contextlib.contextmanager
    def handling(self, call: Call) -> Iterator[None]:
        yield
        error = type(call.error).__name__ if call.error else None
        wait = None if call.retry_seconds is None else call.retry_seconds > 0
        events.append((call.delivery.payload, call.outcome, call.done, error, wait, call.reason))


ERRORS = {"fail": KeyError, "reject": Reject, "retry": Retry}


@handler("middleware.do")
def handle(delivery: Delivery) -> None:
    """Succeed, snooze or fail, depending on the payload."""
    events.append("handled")
    if delivery.payload == "snooze" and delivery.deliveries == 1:
        raise Snooze(60)
    if delivery.payload in ERRORS:
        raise ERRORS[delivery.payload]


@handler("middleware.ado")
async def handle_async(delivery: Delivery) -> None:
    handle.function(delivery)


def handle_batch(deliveries: list[Delivery]) -> None:
    """Acknowledge the first delivery, then fail."""
    deliveries[0].acknowledge()
    raise KeyError


@handler("middleware.look")
def record_context(delivery: Delivery) -> None:
    """Record the headers, the OpenTelemetry baggage and the structlog fields."""
    events.append((dict(delivery.headers), baggage.get_baggage("tenant"), get_contextvars()))


@pytest.mark.parametrize("topic", ["middleware.do", "middleware.ado"])
def test_first_middleware_is_outermost(settings: Settings, topic: str) -> None:
    install(settings, TracingMiddleware("outer"), TracingMiddleware("inner"))
    publish(topic, "succeed", group="g")

    run_until_empty()

    assert events == [
        ("enter", "outer", None),
        ("enter", "inner", None),
        "handled",
        ("leave", "inner", "handled"),
        ("leave", "outer", "handled"),
    ]


def test_middleware_receives_the_outcome_of_each_handler_call(settings: Settings) -> None:
    install(settings, OutcomeRecorder)
    for topic in ("middleware.do", "middleware.ado"):
        for action in ("succeed", "snooze", "retry", "fail", "reject"):
            publish(topic, action, group=f"{topic}-{action}")
    publish_many([Outgoing("middleware.batch", n, group="batch") for n in range(3)])

    run_until_empty(raise_errors=False)

    single = [
        ("succeed", "handled", 1, None, None, ""),
        ("snooze", "snoozed", 0, "Snooze", True, ""),
        ("retry", "retried", 0, "Retry", True, ""),
        ("fail", "retried", 0, "KeyError", True, ""),
        ("reject", "exhausted", 0, "Reject", None, "rejected"),
    ]
    batch = (1, "retried", 1, "KeyError", True, "")
    assert [event for event in events if event != "handled"] == [*single, *single, batch]


def test_all_publish_functions_add_headers(settings: Settings) -> None:
    install(settings, TracingMiddleware("outer"), TracingMiddleware("inner"))
    message = Outgoing("middleware.do", None, group="g", headers={"last": "own"})
    options: dict[str, Any] = {"group": "g", "headers": message.headers}

    with capture_published() as published:
        publish("middleware.do", None, **options)
        publish_many([message])
        async_to_sync(apublish)("middleware.do", None, **options)
        async_to_sync(apublish_many)([message])

    inner = "default middleware.do {'last': 'own'}"
    outer = f"default middleware.do { {'last': 'inner', 'inner': inner} }"
    headers = {"last": "outer", "inner": inner, "outer": outer}
    assert [captured.headers for captured in published] == [headers] * 4
    assert message.headers == {"last": "own"}


class Broken:
    """Middleware that fails at the given stage."""

    def __init__(self, stage: str, error: BaseException | None = None) -> None:
        self.stage = stage
        self.error = error or ValueError("broken")

    def publishing(self, message: Outgoing, queue: str) -> Any:
        """Raise the error or return invalid headers."""
        if self.stage == "publishing":
            raise self.error
        return {"invalid": 17} if self.stage == "headers" else None

    @contextlib.contextmanager
    def handling(self, call: Call) -> Iterator[None]:
        """Raise the error before or after the call."""
        if self.stage == "before":
            raise self.error
        yield
        if self.stage == "after":
            raise self.error


def test_middleware_errors_are_logged_and_ignored(
    settings: Settings, caplog: pytest.LogCaptureFixture
) -> None:
    broken = [Broken(stage) for stage in ("publishing", "headers", "before", "after")]
    install(settings, *broken, Broken("after", SystemExit()), OutcomeRecorder)
    publish("middleware.do", "succeed", group="a", headers={"own": 1})
    publish("middleware.do", "fail", group="b")

    result = run_until_empty(raise_errors=False)

    assert result.processed == 1
    assert [type(failure.error) for failure in result.failures] == [KeyError]
    assert [event[:2] for event in events if event != "handled"] == [
        ("succeed", "handled"),
        ("fail", "retried"),
    ]
    assert [vars(record)["middleware"] for record in caplog.records] == ["Broken"] * 10
    assert all("required = True" in message for message in caplog.messages)


def test_documented_middleware_passes_request_id_to_the_worker(
    settings: Settings, caplog: pytest.LogCaptureFixture
) -> None:
    example, *_ = blocks((DOCS / "how-to/middleware.md").read_text(), "python")
    shop: dict[str, Any] = {"__name__": "shop.middleware"}
    exec(example.text, shop)
    install(settings, shop["RequestIdMiddleware"])
    caplog.set_level(logging.INFO, "shop.middleware")
    request = copy_context()
    request.run(shop["request_id"].set, "acme")
    request.run(publish, "middleware.do", "succeed", group="g")

    run_until_empty()

    assert caplog.messages == ["middleware.do for acme: handled"]
    assert shop["request_id"].get() == "none"


# OpenTelemetry ------------------------------------------------------------------------------------


@pytest.fixture
def spans(settings: Settings) -> InMemorySpanExporter:
    """Install the OpenTelemetry middleware and collect its spans."""
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    install(settings, OpenTelemetryMiddleware(provider))
    return exporter


def test_each_attempt_continues_the_publisher_trace(spans: InMemorySpanExporter) -> None:
    publish("middleware.do", "fail", group="g")

    run_until_empty(raise_errors=False, advance_parked=True)

    created, _, *attempts = spans.get_finished_spans()
    assert (created.name, created.kind) == ("create middleware.do", SpanKind.PRODUCER)
    assert (created.attributes or {})["groupqueue.message.group"] == "g"
    assert len(attempts) == 2
    for number, attempt in enumerate(attempts, 1):
        attributes = attempt.attributes or {}
        assert (attempt.name, attempt.kind) == ("process middleware.do", SpanKind.CONSUMER)
        assert attempt.parent
        assert [attempt.parent.span_id] == ids([created]) == ids(attempt.links)
        assert attributes["groupqueue.message.attempt"] == number
        assert attributes["error.type"] == "KeyError"
        assert attempt.status.status_code is StatusCode.ERROR
        assert [event.name for event in attempt.events] == ["exception"]


def test_expected_error_is_no_error_of_its_span(
    spans: InMemorySpanExporter, monkeypatch: pytest.MonkeyPatch
) -> None:
    declared: Any = registry.get_handler("middleware.do")
    options = parse_options({"on_error": {KeyError: "fail"}}, str)
    monkeypatch.setattr(declared, "options", options)
    publish("middleware.do", "fail", group="g")

    run_until_empty()

    span = spans.get_finished_spans()[-1]
    assert (span.attributes or {})["groupqueue.outcome"] == "declined"
    assert (span.status.is_unset, len(span.events)) == (True, 0)


def ids(spans: Iterable[Any]) -> list[int]:
    """Return the span id of each span or span link."""
    return [span.context.span_id for span in spans]


def test_baggage_reaches_the_handler(spans: InMemorySpanExporter) -> None:
    token = context.attach(baggage.set_baggage("tenant", "acme"))
    publish("middleware.look", None, group="g")
    context.detach(token)

    run_until_empty()

    [(headers, tenant, _)] = events
    assert set(headers) == {"traceparent", "baggage"}
    assert tenant == "acme"
    assert spans.get_finished_spans()[-1].status.is_unset


def test_batch_starts_a_new_trace_linked_to_publisher_spans(
    spans: InMemorySpanExporter,
) -> None:
    publish_many([Outgoing("middleware.batch", n, group="g") for n in range(3)])

    run_until_empty(raise_errors=False)

    *created, _, batch = spans.get_finished_spans()
    assert batch.parent is None
    assert ids(batch.links) == ids(created)
    assert (batch.attributes or {})["messaging.batch.message_count"] == 3


@pytest.mark.parametrize("send", [publish, async_to_sync(apublish)])
def test_send_span_links_to_the_create_span(spans: InMemorySpanExporter, send: Any) -> None:
    message_id = send("middleware.do", None, group="g")

    created, sent = spans.get_finished_spans()
    assert (sent.name, sent.kind) == ("send middleware.do", SpanKind.CLIENT)
    assert ids(sent.links) == ids([created]) == [sent.parent.span_id]
    assert sent.status.is_unset
    assert sent.attributes["messaging.operation.type"] == "send"
    assert sent.attributes["messaging.destination.name"] == "middleware.do"
    assert sent.attributes["messaging.message.id"] == message_id


@pytest.mark.django_db(transaction=True)
def test_commit_has_one_send_span(spans: InMemorySpanExporter) -> None:
    with TracerProvider().get_tracer("view").start_as_current_span("view") as view:
        with transaction.atomic():
            publish("middleware.do", None, group="g")
            publish("middleware.ado", None, group="g")
            created = spans.get_finished_spans()
        publish_many([])

    [sent] = spans.get_finished_spans()[2:]
    assert (sent.name, sent.parent) == ("send", view.get_span_context())
    assert ids(sent.links) == ids(created)
    assert sent.attributes["messaging.batch.message_count"] == 2
    assert "messaging.destination.name" not in sent.attributes


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(("size", "error"), [(1, GroupFull), (2000, PayloadTooLarge)])
def test_failed_publish_is_marked_as_an_error(
    spans: InMemorySpanExporter, settings: Settings, size: int, error: Any, *, is_async: bool
) -> None:
    limits = {"MAX_GROUP_DEPTH": 1, "MAX_PAYLOAD_BYTES": 1024}
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | limits}
    publish("middleware.do", None, group="g")

    with pytest.raises(error):  # noqa: PT012 - only one branch runs
        if is_async:
            asyncio.run(apublish("middleware.do", "x" * size, group="g"))
        else:
            publish("middleware.do", "x" * size, group="g")

    *_, created, sent = spans.get_finished_spans()
    assert ids(sent.links) == ids([created])
    assert sent.status.status_code is StatusCode.ERROR
    assert sent.attributes["error.type"] == error.__name__
    assert len(sent.events) == (error is GroupFull)
    assert not trace.get_current_span().is_recording()


def test_send_span_does_not_quote_a_rejected_payload(spans: InMemorySpanExporter) -> None:
    payload = {"token": b"hunter2"}
    with pytest.raises(InvalidMessage, match="hunter2"):
        publish("middleware.do", payload, group="g")

    _, sent = spans.get_finished_spans()
    assert sent.status.status_code is StatusCode.ERROR
    assert sent.attributes["error.type"] == "InvalidMessage"
    assert "hunter2" not in sent.to_json()


@pytest.mark.parametrize("hook", ["on_start", "on_end"])
def test_broken_span_processor_does_not_affect_publishing(settings: Settings, hook: str) -> None:
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(mock.Mock(**{f"{hook}.side_effect": RuntimeError}))
    install(settings, OpenTelemetryMiddleware(provider))

    publish("middleware.do", None, group="g")

    run_until_empty()
    assert events == ["handled"]


def test_trace_context_from_the_caller_is_kept(spans: InMemorySpanExporter) -> None:
    given = {"traceparent": f"00-{1:032x}-{2:016x}-01", "tracestate": "shop=1"}
    publish("middleware.look", None, group="g", headers=given)

    run_until_empty()

    [(headers, _, _)] = events
    sent, processed = spans.get_finished_spans()
    assert headers == given
    assert ids(sent.links) == ids(processed.links) == [2]


@pytest.mark.parametrize("invalid", ["00-invalid", 7])
def test_invalid_traceparent_is_replaced(spans: InMemorySpanExporter, invalid: object) -> None:
    publish("middleware.do", None, group="g", headers={"traceparent": invalid})

    run_until_empty()

    created, _, processed = spans.get_finished_spans()
    assert ids(processed.links) == ids([created])


# structlog ----------------------------------------------------------------------------------------


def test_structlog_fields_are_bound_during_the_call(settings: Settings) -> None:
    install(settings, "groupqueue.integrations.structlog.StructlogMiddleware")
    message_id = publish("middleware.look", None, group="g")

    run_until_empty()

    [(_, _, fields)] = events
    assert fields == {
        "message_id": message_id,
        "group": "g",
        "topic": "middleware.look",
        "queue": "default",
        "attempt": 1,
    }
    assert get_contextvars() == {}


# Lazy imports ------------------------------------------------------------


@pytest.mark.long
def test_unused_integrations_are_not_imported() -> None:
    program = """
import sys
import django
django.setup()
import groupqueue.worker.child, groupqueue.testing
print([name for name in sys.modules if name.startswith("groupqueue.integrations")])
"""
    environment = os.environ | {"DJANGO_SETTINGS_MODULE": "tests.settings"}

    output = subprocess.check_output(
        [sys.executable, "-c", program], cwd=ROOT, env=environment, text=True
    )

    assert output == "['groupqueue.integrations']\n"
