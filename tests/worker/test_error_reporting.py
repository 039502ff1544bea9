"""Who learns of messages that are given up? Sentry, by one event each, and readers of the log."""

from __future__ import annotations

import pytest

from groupqueue.transport.connections import get_transport
from tests.worker.harness import WorkerHarness
from tests.worker.traces import Trace

APP = """
import logging

import sentry_sdk

from groupqueue import Delivery, handler
from tests.worker.project.handlers import traces


def note_event(event, hint):
    errors = event.get("exception", {}).get("values", [])
    frames = [frame for error in errors for frame in error["stacktrace"]["frames"]]
    traces.leave(
        "event",
        errors=[error["type"] for error in errors],
        functions=[frame["function"] for frame in frames],
        message=event["contexts"]["groupqueue"],
        order=event["tags"].get("order"),
        text=event.get("message"),
        trace=event["contexts"]["trace"]["trace_id"],
    )


sentry_sdk.init(dsn="http://key@127.0.0.1:9/1", before_send=note_event)


class Noting(logging.Handler):
    def emit(self, record):
        error = type(record.exc_info[1]).__name__ if record.exc_info else None
        traces.leave("record", error=error, level=record.levelname, group=record.group)


logging.getLogger("groupqueue").addHandler(Noting(logging.WARNING))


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
def worked(lasting_stage: WorkerHarness) -> WorkerHarness:
    """A stage whose worker has Sentry; it has given up one message of each group, and ended."""
    harness = lasting_stage
    harness.add_app("shop", APP)
    harness.configure(MAX_ATTEMPTS=2, ON_EXHAUSTED="dead_letter")
    harness.publish("charge", "sync", n=17)
    harness.publish("charge.async", "async", n=18)
    harness.publish_numbered("charge.all", ["batch"], 3)
    harness.publish(
        "forward", "first", options={"headers": {"sentry-trace": f"{TRACE}-{'1' * 16}"}}
    )
    harness.publish("typed", "typed")
    get_transport(harness.queue).publish("corrupt", b"no message")
    worker = harness.start_worker("--concurrency", 2)
    harness.traces.wait_for("message_dead", len(GROUPS))
    worker.signal()
    assert worker.wait() == 0
    return harness


def event_of(harness: WorkerHarness, group: str) -> Trace:
    """Return the one event that Sentry got of a group."""
    [event] = [each for each in harness.traces.all("event") if each.message["group"] == group]
    return event


@pytest.mark.parametrize(
    ("group", "topic", "order"),
    [("sync", "charge", 17), ("async", "charge.async", 18), ("batch", "charge.all", 1)],
)
def test_sentry_gets_one_event_of_a_message_whose_last_attempt_failed(
    worked: WorkerHarness, group: str, topic: str, order: int
) -> None:
    event = event_of(worked, group)

    [dead] = worked.traces.all("message_dead", group=group)
    assert event.errors == ["ValueError"]
    assert "charge" in event.functions
    assert event.order == order
    assert event.message == {
        "message_id": dead.id,
        "topic": topic,
        "group": group,
        "queue": worked.queue,
        "attempt": 2,
    }


def test_sentry_gets_one_event_of_a_message_that_no_handler_was_called_with(
    worked: WorkerHarness,
) -> None:
    corrupt, typed = event_of(worked, "corrupt"), event_of(worked, "typed")

    assert corrupt.errors[-1] == "CorruptMessage"
    assert (typed.errors, typed.message["topic"]) == ([], "typed")
    assert typed.text.startswith("message given up, payload: ")


def test_sentry_gets_nothing_else(worked: WorkerHarness) -> None:
    assert sorted(each.message["group"] for each in worked.traces.all("event")) == sorted(GROUPS)


def test_an_event_belongs_to_the_trace_of_the_publisher(worked: WorkerHarness) -> None:
    assert event_of(worked, "forwarded").trace == TRACE


@pytest.mark.parametrize(
    ("group", "error"), [("sync", "ValueError"), ("corrupt", "CorruptMessage"), ("typed", None)]
)
def test_one_error_in_the_log_has_the_exception(
    worked: WorkerHarness, group: str, error: str | None
) -> None:
    records = worked.traces.all("record", group=group)

    assert [each.error for each in records if each.level == "ERROR"] == [error]
