"""Tests for reporting permanently failed messages to Sentry and the log."""

from __future__ import annotations

import pytest

from groupqueue.transport.connections import get_transport
from tests.worker.harness import WorkerHarness
from tests.worker.traces import Trace

APP = """
import logging

import sentry_sdk

from groupqueue import Delivery, handler
from support.servers import free_port
from tests.worker.project.handlers import traces


def record_event(event, hint):
    errors = event.get("exception", {}).get("values", [])
    frames = [frame for error in errors for frame in error["stacktrace"]["frames"]]
    traces.record(
        "event",
        errors=[error["type"] for error in errors],
        functions=[frame["function"] for frame in frames],
        message=event["contexts"]["groupqueue"],
        order=event["tags"].get("order"),
        text=event.get("message"),
        trace=event["contexts"]["trace"]["trace_id"],
    )


sentry_sdk.init(dsn=f"http://key@127.0.0.1:{free_port()}/1", before_send=record_event)


class TraceHandler(logging.Handler):
    def emit(self, record):
        error = type(record.exc_info[1]).__name__ if record.exc_info else None
        traces.record("record", error=error, level=record.levelname, group=record.group)


logging.getLogger("groupqueue").addHandler(TraceHandler(logging.WARNING))


@handler("charge")
def charge(delivery):
    sentry_sdk.set_tag("order", delivery.payload["n"])
    raise ValueError("card declined")


@handler("charge.async")
async def charge_async(delivery):
    charge.function(delivery)


@handler("charge.all", batch=3)
def charge_all(deliveries):
    for delivery in deliveries:
        if delivery.payload["n"] == 1:
            charge.function(delivery)
        delivery.acknowledge()


@handler("forward")
def forward(delivery):
    charge.publish({"n": 5}, group="forwarded", queue=delivery.queue)


@handler("typed")
def typed(delivery: Delivery[int]):
    pass
"""
TRACE = "0af7651916cd43dd8448eb211c80319c"
GROUPS = ("sync", "async", "batch", "forwarded", "typed", "corrupt")


@pytest.fixture(scope="module")
def finished(shared_harness: WorkerHarness) -> WorkerHarness:
    """A harness with Sentry enabled, in which one message per group has failed permanently."""
    harness = shared_harness
    harness.add_app("shop", APP)
    harness.configure(MAX_ATTEMPTS=2, ON_EXHAUSTED="dead_letter")
    harness.publish("charge", "sync", n=17)
    harness.publish("charge.async", "async", n=18)
    harness.publish_numbered("charge.all", ["batch"], 3)
    harness.publish(
        "forward", "first", options={"headers": {"sentry-trace": f"{TRACE}-{'1' * 16}"}}
    )
    harness.publish("typed", "typed")
    get_transport(harness.queue).publish("corrupt", b"corrupt data")
    worker = harness.start_worker("--concurrency", 2)
    harness.traces.wait_for("message_dead", len(GROUPS))
    worker.signal()
    assert worker.wait() == 0
    return harness


def get_event(harness: WorkerHarness, group: str) -> Trace:
    """Return the only Sentry event for a group."""
    [event] = [trace for trace in harness.traces.all("event") if trace.message["group"] == group]
    return event


@pytest.mark.parametrize(
    ("group", "topic", "order"),
    [("sync", "charge", 17), ("async", "charge.async", 18), ("batch", "charge.all", 1)],
)
def test_last_failed_attempt_sends_one_sentry_event(
    finished: WorkerHarness, group: str, topic: str, order: int
) -> None:
    event = get_event(finished, group)

    [dead] = finished.traces.all("message_dead", group=group)
    assert event.errors == ["ValueError"]
    assert "charge" in event.functions
    assert event.order == order
    assert event.message == {
        "message_id": dead.id,
        "topic": topic,
        "group": group,
        "queue": finished.queue,
        "attempt": 2,
    }


def test_undeliverable_message_sends_one_sentry_event(
    finished: WorkerHarness,
) -> None:
    corrupt, typed = get_event(finished, "corrupt"), get_event(finished, "typed")

    assert corrupt.errors[-1] == "CorruptMessage"
    assert (typed.errors, typed.message["topic"]) == ([], "typed")
    assert "Expected `int`" in typed.text


def test_exactly_one_sentry_event_is_sent_for_each_failing_group(finished: WorkerHarness) -> None:
    assert sorted(trace.message["group"] for trace in finished.traces.all("event")) == sorted(
        GROUPS
    )


def test_sentry_event_continues_publisher_trace(finished: WorkerHarness) -> None:
    assert get_event(finished, "forwarded").trace == TRACE


@pytest.mark.parametrize(
    ("group", "error"), [("sync", "ValueError"), ("corrupt", "CorruptMessage"), ("typed", None)]
)
def test_exception_is_logged_once_at_error_level(
    finished: WorkerHarness, group: str, error: str | None
) -> None:
    records = finished.traces.all("record", group=group)

    assert [trace.error for trace in records if trace.level == "ERROR"] == [error]
