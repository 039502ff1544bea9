"""Tests for the Sentry middleware, with tracing on and off."""

from __future__ import annotations

import asyncio
import contextlib
import datetime
from collections.abc import Iterator
from typing import Any
from unittest import mock

import pytest
import sentry_sdk

from groupqueue import (
    Delivery,
    HandlerTimeout,
    Lease,
    Outgoing,
    apublish,
    integrations,
    publish,
    publish_many,
    signals,
)
from groupqueue.common.trace_suppression import suppress_tracing
from groupqueue.conf import get_config
from groupqueue.core.codec import Content
from groupqueue.exceptions import GroupFull
from groupqueue.integrations import sentry as integration
from groupqueue.middleware import Call, MiddlewareStack
from groupqueue.periodic import build_tick_envelope
from groupqueue.publishing.middleware import with_headers
from tests.integrations.conftest import TRACING_MODES, MemoryTransport

PUBLISHED_MS = 1_000_000
TRACE, PARENT, OTHER_TRACE = "a" * 32, "b" * 16, "c" * 32
HEADERS = {
    "sentry-trace": f"{TRACE}-{PARENT}",
    "baggage": f"sentry-trace_id={TRACE},sentry-release=publisher",
    "retries": 3,
}


@pytest.fixture(params=["errors_only", "eager_parsing", *TRACING_MODES])
def sentry_options(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> dict[str, Any]:
    if request.param == "eager_parsing":
        monkeypatch.setattr(integration, "_CAN_PARSE_LAZILY", False)
    return TRACING_MODES.get(request.param, {})


@contextlib.contextmanager
def handling(headers: dict[str, Any] | None = None) -> Iterator[Call]:
    """Run a block in the automatic middleware, as if it were a handler."""
    lease = Lease("order:1", 1, "message-1", b"body", 0, 3, 2, PUBLISHED_MS, 0)
    delivery: Delivery = Delivery(lease, Content("charge", None, headers or {}), "default")
    call = Call(handler=mock.Mock(batch=None), deliveries=[delivery])
    with MiddlewareStack([integrations.get_automatic_middleware()], call):
        yield call


@pytest.mark.parametrize("signal", [signals.message_dead, signals.group_halted])
@pytest.mark.parametrize("has_delivery", [True, False])
def test_final_timeout_is_reported_once_as_a_message(
    sentry: MemoryTransport, signal: Any, *, has_delivery: bool
) -> None:
    with handling() as call:
        call.outcome, call.error = "exhausted", HandlerTimeout()
    assert sentry.events == []

    signal.send(
        None,
        delivery=call.delivery if has_delivery else None,
        message_id="message-1",
        group="order:1",
        queue="default",
        reason="on_error",
        error="HandlerTimeout: after 5 seconds",
        exception=call.error,
    )

    [event] = sentry.events
    assert "exception" not in event
    assert "on_error" in event["message"]
    assert "HandlerTimeout: after 5 seconds" in event["message"]
    assert event["tags"]["groupqueue.group"] == "order:1"


def get_published_headers() -> Any:
    message = Outgoing("next", None, group="g")
    return with_headers([integrations.get_automatic_middleware()], message, "default").headers


def get_trace_ids(sentry: MemoryTransport) -> list[str]:
    return [event["contexts"]["trace"]["trace_id"] for event in sentry.events]


def test_events_and_published_messages_continue_the_trace(sentry: MemoryTransport) -> None:
    with handling(HEADERS) as call:
        sentry_sdk.capture_message("from the handler")
        published = get_published_headers()
        call.outcome, call.error = "exhausted", ValueError()

    assert get_trace_ids(sentry) == [TRACE, TRACE]
    for event in sentry.events:
        trace = event["contexts"]["trace"]
        assert (trace["parent_span_id"], event["transaction"]) == (PARENT, "charge")
        assert event["tags"]["groupqueue.message_id"] == "message-1"
        assert published["sentry-trace"].startswith(f"{TRACE}-{trace['span_id']}")
    assert "sentry-release=publisher" in published["baggage"]


@pytest.mark.parametrize("headers", [{}, {"sentry-trace": "invalid"}, {"sentry-trace": 7}])
def test_message_without_a_valid_trace_starts_its_own(
    sentry: MemoryTransport, headers: dict[str, Any]
) -> None:
    for _ in range(2):
        with handling(headers):
            sentry_sdk.capture_message("first")
            sentry_sdk.capture_message("second")

    first, second, third, fourth = get_trace_ids(sentry)
    assert first == second != third == fourth


def test_call_is_isolated_from_its_caller(sentry: MemoryTransport) -> None:
    sentry_sdk.continue_trace({"sentry-trace": f"{OTHER_TRACE}-{PARENT}"})
    sentry_sdk.set_tag("region", "eu")
    sentry_sdk.add_breadcrumb(message="outside")

    with handling(HEADERS):
        sentry_sdk.set_tag("order", "1")
        sentry_sdk.add_breadcrumb(message="inside")
        sentry_sdk.capture_message("inside")
    sentry_sdk.capture_message("outside")

    inside, outside = sentry.events
    assert get_trace_ids(sentry) == [TRACE, OTHER_TRACE]
    assert (inside["tags"]["region"], inside["tags"]["order"]) == ("eu", "1")
    assert (outside["tags"], outside.get("transaction")) == ({"region": "eu"}, None)
    for event in sentry.events:
        assert [crumb["message"] for crumb in event["breadcrumbs"]["values"]] == [event["message"]]


def test_concurrent_calls_and_their_threads_keep_their_traces(sentry: MemoryTransport) -> None:
    async def handle(trace: str, barrier: asyncio.Barrier) -> None:
        with handling({"sentry-trace": f"{trace}-{PARENT}"}):
            await barrier.wait()
            await asyncio.to_thread(sentry_sdk.capture_message, trace)

    async def handle_both() -> None:
        barrier = asyncio.Barrier(2)
        await asyncio.gather(handle(TRACE, barrier), handle(OTHER_TRACE, barrier))

    asyncio.run(handle_both())

    assert get_trace_ids(sentry) == [event["message"] for event in sentry.events]
    assert len(sentry.events) == 2


@pytest.mark.parametrize("sentry_options", [{}])
def test_handler_can_continue_another_trace(sentry: MemoryTransport) -> None:
    with handling(HEADERS):
        sentry_sdk.continue_trace({"sentry-trace": f"{OTHER_TRACE}-{PARENT}"})
        sentry_sdk.capture_message("moved")

    assert get_trace_ids(sentry) == [OTHER_TRACE]


def test_span_is_only_created_if_tracing_is_on(
    sentry: MemoryTransport, sentry_options: dict[str, Any]
) -> None:
    with handling(HEADERS):
        has_span = get_current_span() is not None
    sentry_sdk.flush()

    assert has_span is bool(sentry_options)
    assert [(span["op"], span["status"]) for span in sentry.spans] == has_span * [
        ("queue.process", "ok")
    ]


def get_current_span() -> Any:
    scope = sentry_sdk.Scope.get_current_scope()
    return getattr(scope, "streamed_span", None) or scope.span


@pytest.mark.parametrize("sentry_options", [{}])
def test_exception_is_sent_if_its_local_variables_cannot_be_copied(sentry: MemoryTransport) -> None:
    class FrameLocals(dict[str, Any]):
        """Like the `f_locals` of Python 3.13, it doesn't support `copy.copy()`."""

        __copy__ = mock.Mock(side_effect=TypeError)

    with pytest.raises(ZeroDivisionError) as raised:
        exec("1 / 0", {}, FrameLocals())
    with handling() as call:
        call.outcome, call.error = "exhausted", raised.value

    [event] = sentry.events
    [error] = event["exception"]["values"]
    assert error["type"] == "ZeroDivisionError"
    assert error["stacktrace"]["frames"]


@pytest.mark.skipif(sentry_sdk.VERSION.startswith("2.0."), reason="parses the headers eagerly")
@pytest.mark.parametrize("sentry_options", [{}])
@pytest.mark.usefixtures("sentry")
def test_trace_headers_are_parsed_once_and_only_on_demand() -> None:
    parse = sentry_sdk.tracing_utils.extract_sentrytrace_data
    with mock.patch("sentry_sdk.tracing_utils.extract_sentrytrace_data", wraps=parse) as spy:
        with handling(HEADERS):
            sentry_sdk.add_breadcrumb(message="unused")
        assert spy.call_count == 0

        with handling(HEADERS):
            assert get_published_headers() == get_published_headers()
        assert spy.call_count == 1


# The Queues dashboard -----------------------------------------------------------------------------

with_tracing = pytest.mark.parametrize("sentry_options", TRACING_MODES.values(), ids=TRACING_MODES)


def get_publish_spans(sentry: MemoryTransport) -> list[dict[str, Any]]:
    sentry_sdk.flush()
    return [span for span in sentry.spans if span["op"] == "queue.publish"]


@with_tracing
@pytest.mark.parametrize(("elapsed_ms", "latency_ms"), [(250, 250), (-250, 0)])
def test_process_span_describes_the_message(
    sentry: MemoryTransport, monkeypatch: pytest.MonkeyPatch, elapsed_ms: int, latency_ms: int
) -> None:
    clock = mock.Mock(time_ns=lambda: (PUBLISHED_MS + elapsed_ms) * 1_000_000)
    monkeypatch.setattr(integration, "time", clock)

    with handling(HEADERS) as call:
        span = get_current_span()
        call.outcome, call.error = "retried", ValueError()
    sentry_sdk.flush()

    [sent] = sentry.spans
    # Early versions don't send a transaction's data.
    data = span.to_json()["data"] if sentry_sdk.VERSION.startswith("2.0.") else sent
    assert sent["status"] in ("error", "internal_error")
    assert {name: value for name, value in data.items() if name.startswith("messaging.")} == {
        "messaging.system": "groupqueue",
        "messaging.destination.name": "charge",
        "messaging.message.id": "message-1",
        "messaging.message.body.size": 4,
        "messaging.message.retry.count": 2,
        "messaging.message.receive.latency": latency_ms,
    }


@with_tracing
@pytest.mark.usefixtures("default_client")
def test_each_published_message_gets_a_span(sentry: MemoryTransport) -> None:
    async def publish_concurrently() -> list[str]:
        return await asyncio.gather(*(apublish("ship", "x" * 500, group="g") for _ in range(2)))

    publish("ship", "outside any span", group="g")
    with handling(HEADERS):
        parent = get_current_span()
        ids = publish_many([Outgoing("ship", "x" * 500, group="g")] * 2)
        ids += asyncio.run(publish_concurrently())
        assert get_current_span() is parent

    spans = get_publish_spans(sentry)
    assert sorted(span["messaging.message.id"] for span in spans) == sorted(ids)
    for span in spans:
        assert (span["name"], span["messaging.destination.name"]) == ("ship", "ship")
        assert (span["parent_span_id"], span["status"]) == (parent.span_id, "ok")
        assert span["messaging.message.body.size"] > 500


@with_tracing
@pytest.mark.usefixtures("default_client")
def test_large_batch_gets_one_span_per_topic(sentry: MemoryTransport) -> None:
    count = integration.MAX_PUBLISH_SPANS
    with handling(HEADERS):
        publish_many([Outgoing(topic, None, group="g") for topic in ["bill", *["ship"] * count]])

    spans = get_publish_spans(sentry)
    counts = sorted((span["name"], span["messaging.batch.message_count"]) for span in spans)
    assert counts == [("bill", 1), ("ship", count)]


@with_tracing
@pytest.mark.usefixtures("default_client")
def test_failed_publish_is_marked_as_an_error(sentry: MemoryTransport, settings: Any) -> None:
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | {"MAX_GROUP_DEPTH": 1}}
    publish("ship", None, group="g")

    with handling(HEADERS), pytest.raises(GroupFull):
        publish("ship", None, group="g")

    [span] = get_publish_spans(sentry)
    assert span["status"] in ("error", "internal_error")


@with_tracing
def test_periodic_message_is_sampled_although_the_scheduler_is_untraced(
    sentry: MemoryTransport,
) -> None:
    now = datetime.datetime.now(datetime.UTC)
    times = mock.Mock(zone=datetime.UTC)
    schedule = mock.Mock(topic="report", queue="default", group="g", times=times, message=None)
    with suppress_tracing():
        envelope = build_tick_envelope(schedule, now)

    with handling(dict(get_config("default").codec.decode(envelope.body).headers)):
        pass
    sentry_sdk.flush()

    assert [span["op"] for span in sentry.spans] == ["queue.process"]


def test_expected_error_is_not_reported(sentry: MemoryTransport) -> None:
    with handling() as call:
        call.outcome, call.error = "declined", ValueError()

    assert sentry.events == []
