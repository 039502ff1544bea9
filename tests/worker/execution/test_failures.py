"""Tests for retrying, snoozing, halting and dead-lettering failed messages."""

from __future__ import annotations

import pytest

from groupqueue import get_queue
from groupqueue.core.inspection.dead_letters import DeadLetterFilter
from groupqueue.core.keys import shard_prefix
from groupqueue.core.messages import split_element
from support.keys import ShardKeys
from tests.worker.harness import WorkerHarness
from tests.worker.traces import Trace

sync_and_async = pytest.mark.parametrize("suffix", ["", ".async"])


@pytest.fixture(scope="module")
def live_harness(shared_harness: WorkerHarness) -> WorkerHarness:
    """A harness with one queue that halts groups and one that dead-letters messages."""
    shared_harness.configure(MAX_ATTEMPTS=2)
    shared_harness.add_queue(
        dead_letter_queue(shared_harness), MAX_ATTEMPTS=2, ON_EXHAUSTED="dead_letter"
    )
    shared_harness.start_worker("--concurrency", 3, queues=shared_harness.config.queues)
    return shared_harness


def dead_letter_queue(harness: WorkerHarness) -> str:
    """Return the name of the queue that dead-letters messages after their last attempt."""
    return f"{harness.queue}.letters"


def counts(traces: list[Trace]) -> list[tuple[int, int, int]]:
    """Return the attempt number, delivery count and crash count of each delivery."""
    return [(trace.attempt, trace.deliveries, trace.crashes) for trace in traces]


def reasons(harness: WorkerHarness, group: str) -> list[tuple[str, str]]:
    """Return the id and reason of each of a group's dead letters, oldest first."""
    return [
        (split_element(letter["element"].encode())[0], letter["reason"])
        for letter in harness.dead_letters(group, dead_letter_queue(harness))
    ]


# Errors ------------------------------------------------------------------------------------


@sync_and_async
@pytest.mark.failure_mode(row=11)
def test_failed_message_is_retried_in_order(
    live_harness: WorkerHarness, group: str, suffix: str
) -> None:
    live_harness.publish(f"fail{suffix}", group, n=0, times=1)
    live_harness.publish_numbered(f"note{suffix}", [group], 3)

    ended = live_harness.wait_for_ended(4, group=group)

    started = live_harness.traces.all("started", group=group, topic=f"fail{suffix}")
    assert counts(started) == [(1, 1, 0), (2, 2, 0)]
    assert started[0].token < started[1].token
    assert [trace.n for trace in ended] == [0, 0, 1, 2]


@pytest.mark.parametrize("error", ["plain", "retry"])
@pytest.mark.failure_mode(row=11)
def test_failure_parks_only_its_group(live_harness: WorkerHarness, group: str, error: str) -> None:
    live_harness.publish("steer.slowly", group, error=error)
    live_harness.publish("note", group)
    [failed] = live_harness.traces.wait_for("message_failed", group=group)
    live_harness.publish("note", f"{group}.other")
    live_harness.wait_for_ended(group=f"{group}.other")

    assert 1800 <= failed.retry_seconds <= 3600
    live_harness.wait_until(lambda _: live_harness.group(group).state == "parked", "a parked group")
    view = live_harness.group(group)
    assert (view.failures, view.deliveries, view.depth) == (1, 1, 2)
    assert "simulated failure" in view.last_error or error == "retry"


def test_group_halts_after_the_last_failed_attempt_until_it_is_resumed(
    live_harness: WorkerHarness, group: str
) -> None:
    message = live_harness.publish("recover", group, n=0, gate=group)
    live_harness.publish_numbered("note", [group], 2)
    [reported] = live_harness.traces.wait_for("group_halted", group=group)

    assert (reported.id, reported.reason, reported.error) == (
        message,
        "max_attempts",
        "RuntimeError: simulated failure",
    )
    view = live_harness.group(group)
    assert (view.state, view.held_reason, view.head_id, view.depth) == (
        "halted",
        "max_attempts",
        message,
        3,
    )
    explained = get_queue(live_harness.queue).explain(group)
    assert explained.failed_at == explained.group.held_since
    assert "in recover\n" in explained.traceback
    assert explained.traceback.endswith("RuntimeError: simulated failure\n")
    live_harness.open_gate(group)
    assert get_queue(live_harness.queue).resume(group)

    ended = live_harness.wait_for_ended(3, group=group)
    assert [(trace.topic, trace.n) for trace in ended] == [("recover", 0), ("note", 0), ("note", 1)]
    # Resuming resets the attempt count.
    attempts = [trace.attempt for trace in live_harness.traces.all("started", id=message)]
    assert attempts == [1, 2, 1]


def test_message_is_dead_lettered_after_last_attempt(
    live_harness: WorkerHarness, group: str
) -> None:
    queue = dead_letter_queue(live_harness)
    message = live_harness.publish("fail", group, queue=queue)
    live_harness.publish("note", group, queue=queue)

    live_harness.wait_for_ended(group=group, topic="note")

    assert reasons(live_harness, group) == [(message, "max_attempts")]
    [letter] = live_harness.dead_letters(group, queue)
    assert letter["error"] == "RuntimeError: simulated failure"
    assert (letter["deliveries"], letter["failures"]) == ("2", "2")
    assert letter["traceback"].endswith("RuntimeError: simulated failure\n")


def test_on_error_selects_policy_by_exception_class(
    live_harness: WorkerHarness, group: str
) -> None:
    queue = dead_letter_queue(live_harness)
    get_queue(queue).pause(f"{group}.os")  # Its second message must arrive before the failure.
    ids = {
        error: [
            live_harness.publish(
                "fail.by_class", f"{group}.{error}", queue=queue, error=error, gate=group
            ),
            live_harness.publish("fail.by_class", f"{group}.{error}", queue=queue),
        ]
        for error in ("value", "os", "key")
    }
    get_queue(queue).resume(f"{group}.os")

    def attempts(error: str) -> list[int]:
        return [trace.attempt for trace in live_harness.traces.all("started", id=ids[error][0])]

    live_harness.wait_for_ended(group=f"{group}.value")
    assert attempts("value") == [1]
    assert reasons(live_harness, f"{group}.value") == [(ids["value"][0], "max_attempts")]

    live_harness.wait_for_ended(group=f"{group}.key")
    assert attempts("key") == [1, 2]
    assert reasons(live_harness, f"{group}.key") == [(ids["key"][0], "max_attempts")]

    # The rest of the group is dead-lettered too, and redriven in order.
    reported = live_harness.traces.wait_for("message_dead", 2, group=f"{group}.os")
    assert attempts("os") == [1, 2, 3]
    expected = [(ids["os"][0], "max_attempts"), (ids["os"][1], "group")]
    assert reasons(live_harness, f"{group}.os") == expected
    assert [(trace.message_id, trace.reason) for trace in reported] == expected
    live_harness.open_gate(group)
    assert get_queue(queue).redrive(DeadLetterFilter(group=f"{group}.os")) == 2
    live_harness.wait_for_ended(group=f"{group}.os", id=ids["os"][1])


def test_retries_stop_when_max_block_is_reached(live_harness: WorkerHarness, group: str) -> None:
    live_harness.publish("fail.briefly", group, queue=dead_letter_queue(live_harness))
    live_harness.publish("note", group, queue=dead_letter_queue(live_harness))

    live_harness.wait_for_ended(group=group, topic="note")

    assert [reason for _, reason in reasons(live_harness, group)] == ["max_block"]
    assert len(live_harness.traces.all("started", group=group, topic="fail.briefly")) >= 2


@sync_and_async
def test_any_exception_counts_as_failed_attempt(
    live_harness: WorkerHarness, group: str, suffix: str
) -> None:
    errors = ("exit", "cancelled", "interrupt", "unprintable", "too_long", "naive")
    for error in errors:
        live_harness.publish(f"steer{suffix}", f"{group}.{error}", error=error)

    for error in errors:
        [halted] = live_harness.traces.wait_for("group_halted", group=f"{group}.{error}")
        started = live_harness.traces.all("started", group=f"{group}.{error}")
        assert (halted.reason, counts(started)) == ("max_attempts", [(1, 1, 0), (2, 2, 0)])
    assert len(live_harness.wait_for_processes()) == 1


# Retry, Reject and Snooze -----------------------------------------------------------------


@sync_and_async
def test_retry_exception_sets_custom_delay_and_counts_as_an_attempt(
    live_harness: WorkerHarness, group: str, suffix: str
) -> None:
    live_harness.publish(f"steer{suffix}", group, error="retry", delay=0.01)

    [halted] = live_harness.traces.wait_for("group_halted", group=group)

    assert halted.reason == "max_attempts"
    assert counts(live_harness.traces.all("started", group=group)) == [(1, 1, 0), (2, 2, 0)]
    failed = live_harness.traces.wait_for("message_failed", 2, group=group)
    assert [trace.retry_seconds for trace in failed] == [0.01, None]


@pytest.mark.parametrize(("error", "reason"), [("reject", "no such order"), ("no_reason", "None")])
def test_rejected_message_is_not_retried(
    live_harness: WorkerHarness, group: str, error: str, reason: str
) -> None:
    live_harness.publish("steer", group, error=error)
    live_harness.publish("steer.async", group, queue=dead_letter_queue(live_harness), error=error)

    [halted] = live_harness.traces.wait_for("group_halted", group=group)
    [dead] = live_harness.traces.wait_for("message_dead", group=group)

    assert halted.reason == dead.reason == reason
    assert len(live_harness.traces.all("started", group=group)) == 2


@sync_and_async
def test_snooze_keeps_order_and_attempt_count(
    live_harness: WorkerHarness, group: str, suffix: str
) -> None:
    topic = f"snooze{suffix}"
    live_harness.publish(topic, group, n=0, failures=1, gate=group)
    live_harness.publish_numbered(f"note{suffix}", [group], 2)

    started = live_harness.wait_for_started(5, group=group)
    live_harness.open_gate(group)
    ended = live_harness.wait_for_ended(3, group=group)

    # Only the first failure counts, however often the message is snoozed.
    assert counts(started[:5]) == [(1, 1, 0), *[(2, 2, 0)] * 4]
    assert [(trace.topic, trace.n) for trace in ended] == [
        (topic, 0),
        (f"note{suffix}", 0),
        (f"note{suffix}", 1),
    ]
    assert len(live_harness.traces.before(ended[-1], "message_failed", group=group)) == 1


def test_snooze_parks_group_for_delay(live_harness: WorkerHarness, group: str) -> None:
    live_harness.publish("snooze", group, seconds=3600)

    live_harness.wait_until(lambda _: live_harness.group(group).state == "parked", "a parked group")

    view = live_harness.group(group)
    assert (view.failures, view.deliveries) == (0, 0)
    assert view.due_at is not None
    assert 3000 < (view.due_at - live_harness.snapshot().taken_at).total_seconds() <= 3600


# Corrupt messages and unknown topics ------------------------------------------------------


def test_corrupt_message_is_not_retried(live_harness: WorkerHarness, group: str) -> None:
    for queue in (live_harness.queue, dead_letter_queue(live_harness)):
        get_queue(queue).pause(group)
        live_harness.publish("note", group, queue=queue, n=0)
        for element in (b"not one of ours", b"0" * 58 + b"\xff\xfe"):
            live_harness.client.rpush(ShardKeys(shard_prefix(queue)).fifo(group), element)
        live_harness.publish("note", group, queue=queue, n=1)
        get_queue(queue).resume(group)

    live_harness.wait_for_ended(group=group, n=1)
    dead_letters = live_harness.dead_letters(group, dead_letter_queue(live_harness))
    assert [letter["reason"] for letter in dead_letters] == ["corrupt", "corrupt"]
    assert dead_letters[0]["element"] == "not one of ours"
    dead = live_harness.traces.wait_for("message_dead", 2, group=group)
    assert [trace.reason for trace in dead] == ["corrupt", "corrupt"]

    # Even a truncated element can be inspected and skipped after it halts its group.
    for halts in (1, 2):
        halted = live_harness.traces.wait_for("group_halted", halts, group=group)
        assert halted[-1].reason == "corrupt"
        assert get_queue(live_harness.queue).skip(group, live_harness.group(group).head_id) == "ok"
    live_harness.wait_for_ended(2, group=group, n=1)


def test_codec_error_does_not_crash_worker(
    harness: WorkerHarness,
) -> None:
    harness.configure(CODEC="tests.worker.project.codecs.BrokenCodec")
    harness.publish("note")
    worker = harness.start_worker()

    [halted] = harness.traces.wait_for("group_halted")

    assert halted.reason == "codec"
    assert "ZeroDivisionError" in halted.error
    worker.signal()
    assert worker.wait() == 0


@pytest.mark.long
@pytest.mark.failure_mode(row=36)
def test_message_with_unknown_topic_waits_for_a_worker_that_can_handle_it(
    harness: WorkerHarness,
) -> None:
    # Long enough that only the new worker's startup can unpark the group.
    harness.config.constants |= {
        "groupqueue.worker.execution.unknown_topics.MIN_PARK_SECONDS": 3600,
        "groupqueue.worker.execution.unknown_topics.MAX_PARK_SECONDS": 3600,
    }
    harness.publish("unknown_topic", n=0)
    harness.publish("note", n=1)
    old = harness.start_worker()
    harness.wait_until(lambda snapshot: snapshot.unhandled, "the group is parked")
    assert harness.backlog() == 2
    old.wait_for_logged("has no handler for topic")
    old.signal()
    assert old.wait() == 0

    harness.add_app("newcomer", LATE_HANDLER)
    harness.start_worker()

    first, second = harness.wait_for_ended(2)
    assert (first.topic, first.n, *counts([first])) == ("unknown_topic", 0, (1, 1, 0))
    assert (second.topic, second.n) == ("note", 1)


LATE_HANDLER = """
from groupqueue import handler
from tests.worker.project.handlers import traces

@handler("unknown_topic")
def unknown_topic(delivery):
    traces.record("ended", delivery)
"""


def test_handler_stdin_is_empty(live_harness: WorkerHarness, group: str) -> None:
    live_harness.publish("read_input", group)

    [ended] = live_harness.wait_for_ended(group=group)

    assert ended.read == ""
