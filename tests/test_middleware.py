"""What does middleware see and change, in a worker's code and where messages are published?"""

from __future__ import annotations

import contextlib
import logging
import os
import subprocess
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextvars import copy_context
from typing import TYPE_CHECKING, Any

import pytest
import redis
from asgiref.sync import async_to_sync
from opentelemetry import baggage, context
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
    handlers,
    publish,
    publish_many,
)
from groupqueue.integrations.opentelemetry import OpenTelemetryMiddleware
from groupqueue.middleware import Call
from groupqueue.testing import capture_published, run_until_empty
from tests.markdown import DOCS, ROOT, blocks

if TYPE_CHECKING:
    from pytest_django import Settings

seen: list[Any] = []


@pytest.fixture(autouse=True)
def on_a_server(default_client: redis.Redis, monkeypatch: pytest.MonkeyPatch) -> None:
    """An empty server, and nothing seen yet."""
    seen.clear()
    # Where there is a batch handler, leases are larger: other tests would see it.
    monkeypatch.setattr(handlers, "_handlers", dict(handlers._handlers))
    handler("middleware.batch", batch=5)(do_many)


def install(settings: Settings, *middleware: object) -> None:
    """Give the default queue this middleware."""
    queue = settings.GROUPQUEUE["default"] | {"MIDDLEWARE": middleware, "MAX_ATTEMPTS": 2}
    queue["BACKOFF"] = (3600, 3600)  # No retry may become due during a test.
    settings.GROUPQUEUE = settings.GROUPQUEUE | {"default": queue}


class Witness:
    """Notes what happens, and under which name."""

    def __init__(self, name: str = "witness") -> None:
        self.name = name

    def publishing(self, message: Outgoing, queue: str) -> Mapping[str, str]:
        """Add a header with what the message had before, and one of its own."""
        return {"last": self.name, self.name: f"{queue} {message.topic} {message.headers}"}

    @contextlib.contextmanager
    def handling(self, call: Call) -> Iterator[None]:
        """Note that it is entered and left."""
        seen.append(("enter", self.name, call.outcome))
        yield
        seen.append(("leave", self.name, call.outcome))


class Endings:
    """Notes how calls end."""

    @contextlib.contextmanager
    def handling(self, call: Call) -> Iterator[None]:
        """Note all that is known of the end."""
        yield
        error = type(call.error).__name__ if call.error else None
        wait = None if call.retry_seconds is None else call.retry_seconds > 0
        seen.append((call.delivery.payload, call.outcome, call.done, error, wait, call.reason))


ERRORS = {"fail": KeyError, "reject": Reject, "retry": Retry}


@handler("middleware.do")
def do(delivery: Delivery) -> None:
    """Do what the message says."""
    seen.append("handled")
    if delivery.payload == "snooze" and delivery.deliveries == 1:
        raise Snooze(60)
    if delivery.payload in ERRORS:
        raise ERRORS[delivery.payload]


@handler("middleware.ado")
async def ado(delivery: Delivery) -> None:
    """Do the same on an event loop."""
    do.function(delivery)


def do_many(deliveries: list[Delivery]) -> None:
    """Finish the first one, and fail with the second."""
    deliveries[0].acknowledge()
    raise KeyError


@handler("middleware.look")
def look(delivery: Delivery) -> None:
    """Tell of the headers, the baggage of OpenTelemetry and the fields of structlog."""
    seen.append((dict(delivery.headers), baggage.get_baggage("tenant"), get_contextvars()))


@pytest.mark.parametrize("topic", ["middleware.do", "middleware.ado"])
def test_the_first_middleware_is_the_outermost(settings: Settings, topic: str) -> None:
    install(settings, Witness("outer"), Witness("inner"))
    publish(topic, "succeed", group="g")

    run_until_empty()

    assert seen == [
        ("enter", "outer", None),
        ("enter", "inner", None),
        "handled",
        ("leave", "inner", "handled"),
        ("leave", "outer", "handled"),
    ]


def test_middleware_sees_how_each_call_ended(settings: Settings) -> None:
    install(settings, Endings)
    for topic in ("middleware.do", "middleware.ado"):
        for wish in ("succeed", "snooze", "retry", "fail", "reject"):
            publish(topic, wish, group=f"{topic}-{wish}")
    publish_many([Outgoing("middleware.batch", n, group="batch") for n in range(3)])

    run_until_empty(raise_errors=False)

    of_one = [
        ("succeed", "handled", 1, None, None, ""),
        ("snooze", "snoozed", 0, "Snooze", True, ""),
        ("retry", "retried", 0, "Retry", True, ""),
        ("fail", "retried", 0, "KeyError", True, ""),
        ("reject", "exhausted", 0, "Reject", None, "rejected"),
    ]
    of_a_batch = (1, "retried", 1, "KeyError", True, "")
    assert [ending for ending in seen if ending != "handled"] == [*of_one, *of_one, of_a_batch]


def test_every_way_to_publish_adds_the_headers(settings: Settings) -> None:
    install(settings, Witness("outer"), Witness("inner"))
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
    assert [each.headers for each in published] == [headers] * 4
    assert message.headers == {"last": "own"}


class Broken:
    """Fails wherever it can, in the way that it was made for."""

    def __init__(self, where: str, error: BaseException | None = None) -> None:
        self.where = where
        self.error = error or ValueError("broken")

    def publishing(self, message: Outgoing, queue: str) -> Any:
        """Raise the error, or return what are no headers."""
        if self.where == "publishing":
            raise self.error
        return {"of wrong type": 17} if self.where == "headers" else None

    @contextlib.contextmanager
    def handling(self, call: Call) -> Iterator[None]:
        """Raise the error before or after the call."""
        if self.where == "before":
            raise self.error
        yield
        if self.where == "after":
            raise self.error


def test_middleware_that_raises_changes_nothing_and_is_logged(
    settings: Settings, caplog: pytest.LogCaptureFixture
) -> None:
    broken = [Broken(where) for where in ("publishing", "headers", "before", "after")]
    install(settings, *broken, Broken("after", SystemExit()), Endings)
    publish("middleware.do", "succeed", group="a", headers={"own": 1})
    publish("middleware.do", "fail", group="b")

    ran = run_until_empty(raise_errors=False)

    assert ran.processed == 1
    assert [type(failure.error) for failure in ran.failures] == [KeyError]
    assert [each[:2] for each in seen if each != "handled"] == [
        ("succeed", "handled"),
        ("fail", "retried"),
    ]
    assert [vars(record)["middleware"] for record in caplog.records] == ["Broken"] * 10
    assert all("required = True" in message for message in caplog.messages)


def test_the_example_of_the_page_takes_a_request_id_to_the_handler(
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
    """The spans that have ended, with OpenTelemetry's middleware installed."""
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    install(settings, OpenTelemetryMiddleware(provider))
    return exporter


def test_a_trace_leads_from_the_publisher_to_each_attempt(spans: InMemorySpanExporter) -> None:
    publish("middleware.do", "fail", group="g")

    run_until_empty(raise_errors=False, advance_parked=True)

    created, *attempts = spans.get_finished_spans()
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


def ids(spans: Iterable[Any]) -> list[int]:
    """Return the ids of spans, or of those that links lead to."""
    return [span.context.span_id for span in spans]


def test_a_handler_finds_the_baggage_of_the_publisher(spans: InMemorySpanExporter) -> None:
    token = context.attach(baggage.set_baggage("tenant", "acme"))
    publish("middleware.look", None, group="g")
    context.detach(token)

    run_until_empty()

    [(headers, tenant, _)] = seen
    assert set(headers) == {"traceparent", "baggage"}
    assert tenant == "acme"
    assert spans.get_finished_spans()[-1].status.is_unset


def test_a_batch_has_a_trace_of_its_own_linked_to_each_message(
    spans: InMemorySpanExporter,
) -> None:
    publish_many([Outgoing("middleware.batch", n, group="g") for n in range(3)])

    run_until_empty(raise_errors=False)

    *created, batch = spans.get_finished_spans()
    assert batch.parent is None
    assert ids(batch.links) == ids(created)
    assert (batch.attributes or {})["messaging.batch.message_count"] == 3


# structlog ----------------------------------------------------------------------------------------


def test_structlog_has_the_fields_of_a_message_during_its_call(settings: Settings) -> None:
    install(settings, "groupqueue.integrations.structlog.StructlogMiddleware")
    identifier = publish("middleware.look", None, group="g")

    run_until_empty()

    [(_, _, fields)] = seen
    assert fields == {
        "message_id": identifier,
        "group": "g",
        "topic": "middleware.look",
        "queue": "default",
        "attempt": 1,
    }
    assert get_contextvars() == {}


# Without any of them ------------------------------------------------------------------------------


def test_nothing_is_imported_that_is_not_used() -> None:
    program = """
import sys
import django
django.setup()
import groupqueue.worker.child, groupqueue.testing
print([name for name in sys.modules if name.startswith("groupqueue.integrations")])
"""
    environment = os.environ | {"DJANGO_SETTINGS_MODULE": "tests.settings"}

    printed = subprocess.check_output(
        [sys.executable, "-c", program], cwd=ROOT, env=environment, text=True
    )

    assert printed == "['groupqueue.integrations']\n"
