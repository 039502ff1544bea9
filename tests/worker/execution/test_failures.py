"""What becomes of a message whose handler fails, by error, by choice or by accident?"""

from __future__ import annotations

import pytest

from groupqueue import get_queue
from groupqueue.core.inspection.details import LetterFilter
from groupqueue.core.keys import ShardKeys, shard_prefix
from groupqueue.core.messages import split_element
from tests.worker.harness import WorkerHarness
from tests.worker.traces import Trace

BOTH = pytest.mark.parametrize("suffix", ["", ".async"])


@pytest.fixture(scope="module")
def at_work(lasting_stage: WorkerHarness) -> WorkerHarness:
    """A stage whose worker halts groups, or sets messages aside in the queue of `letters`."""
    lasting_stage.configure(MAX_ATTEMPTS=2)
    lasting_stage.add_queue(letters(lasting_stage), MAX_ATTEMPTS=2, ON_EXHAUSTED="dead_letter")
    lasting_stage.start_worker("--concurrency", 3, queues=lasting_stage.config.queues)
    return lasting_stage


def letters(harness: WorkerHarness) -> str:
    """Return the name of the queue whose exhausted messages become dead letters."""
    return f"{harness.queue}.letters"


def counts(traces: list[Trace]) -> list[tuple[int, int, int]]:
    """Return attempt, deliveries and crashes of each delivery."""
    return [(trace.attempt, trace.deliveries, trace.crashes) for trace in traces]


def reasons(harness: WorkerHarness, group: str) -> list[tuple[str, str]]:
    """Return id and reason of a group's dead letters, oldest first."""
    return [
        (split_element(letter["element"].encode())[0], letter["reason"])
        for letter in harness.dead_letters(group, letters(harness))
    ]


# Errors ------------------------------------------------------------------------------------


@BOTH
def test_failure_11_a_failed_message_keeps_its_place_and_is_tried_again(
    at_work: WorkerHarness, group: str, suffix: str
) -> None:
    at_work.publish(f"fail{suffix}", group, n=0, times=1)
    at_work.publish_numbered(f"note{suffix}", [group], 3)

    ended = at_work.wait_for_ended(4, group=group)

    tries = at_work.traces.all("started", group=group, topic=f"fail{suffix}")
    assert counts(tries) == [(1, 1, 0), (2, 2, 0)]
    assert tries[0].token < tries[1].token
    assert [trace.n for trace in ended] == [0, 0, 1, 2]


@pytest.mark.parametrize("error", ["plain", "retry"])
def test_failure_11_a_failed_message_parks_its_group_and_no_other(
    at_work: WorkerHarness, group: str, error: str
) -> None:
    at_work.publish("steer.slowly", group, error=error)
    at_work.publish("note", group)
    [failed] = at_work.traces.wait_for("message_failed", group=group)
    at_work.publish("note", f"{group}.other")
    at_work.wait_for_ended(group=f"{group}.other")

    assert 1800 <= failed.retry_seconds <= 3600
    at_work.wait_until(lambda _: at_work.group(group).state == "parked", "a parked group")
    view = at_work.group(group)
    assert (view.failures, view.deliveries, view.depth) == (1, 1, 2)
    assert "out of paint" in view.last_error or error == "retry"


def test_exhausted_attempts_halt_the_group_until_an_operator_resumes_it(
    at_work: WorkerHarness, group: str
) -> None:
    message = at_work.publish("recover", group, n=0, gate=group)
    at_work.publish_numbered("note", [group], 2)
    [told] = at_work.traces.wait_for("group_halted", group=group)

    assert (told.id, told.reason, told.error) == (
        message,
        "max_attempts",
        "RuntimeError: out of paint",
    )
    view = at_work.group(group)
    assert (view.state, view.held_reason, view.head_id, view.depth) == (
        "halted",
        "max_attempts",
        message,
        3,
    )
    explained = get_queue(at_work.queue).explain(group)
    assert explained.failed_at == explained.group.held_since
    assert "in recover\n" in explained.traceback
    assert explained.traceback.endswith("RuntimeError: out of paint\n")
    at_work.open_gate(group)
    assert get_queue(at_work.queue).resume(group)

    ended = at_work.wait_for_ended(3, group=group)
    assert [(trace.topic, trace.n) for trace in ended] == [("recover", 0), ("note", 0), ("note", 1)]
    # With a new set of attempts.
    attempts = [trace.attempt for trace in at_work.traces.all("started", id=message)]
    assert attempts == [1, 2, 1]


def test_exhausted_attempts_set_the_message_aside_where_the_queue_says_so(
    at_work: WorkerHarness, group: str
) -> None:
    queue = letters(at_work)
    message = at_work.publish("fail", group, queue=queue)
    at_work.publish("note", group, queue=queue)

    at_work.wait_for_ended(group=group, topic="note")

    assert reasons(at_work, group) == [(message, "max_attempts")]
    [letter] = at_work.dead_letters(group, queue)
    assert letter["error"] == "RuntimeError: out of paint"
    assert (letter["deliveries"], letter["failures"]) == ("2", "2")
    assert letter["traceback"].endswith("RuntimeError: out of paint\n")


def test_each_error_has_the_policy_of_its_class(at_work: WorkerHarness, group: str) -> None:
    queue = letters(at_work)
    ids = {
        error: [
            at_work.publish("sort", f"{group}.{error}", queue=queue, error=error, gate=group),
            at_work.publish("sort", f"{group}.{error}", queue=queue),
        ]
        for error in ("value", "os", "key")
    }

    def attempts(error: str) -> list[int]:
        return [trace.attempt for trace in at_work.traces.all("started", id=ids[error][0])]

    at_work.wait_for_ended(group=f"{group}.value")
    assert attempts("value") == [1]
    assert reasons(at_work, f"{group}.value") == [(ids["value"][0], "max_attempts")]

    # What waits behind it goes along, and comes back in order.
    told = at_work.traces.wait_for("message_dead", 2, group=f"{group}.os")
    assert attempts("os") == [1, 2, 3]
    aside = [(ids["os"][0], "max_attempts"), (ids["os"][1], "group")]
    assert reasons(at_work, f"{group}.os") == aside
    assert [(trace.message_id, trace.reason) for trace in told] == aside
    at_work.open_gate(group)
    assert get_queue(queue).redrive(LetterFilter(group=f"{group}.os")) == 2
    at_work.wait_for_ended(group=f"{group}.os", id=ids["os"][1])

    at_work.wait_for_ended(group=f"{group}.key")
    assert attempts("key") == [1, 2]
    assert reasons(at_work, f"{group}.key") == [(ids["key"][0], "max_attempts")]


def test_retries_hold_a_group_for_max_block_at_most(at_work: WorkerHarness, group: str) -> None:
    at_work.publish("fail.briefly", group, queue=letters(at_work))
    at_work.publish("note", group, queue=letters(at_work))

    at_work.wait_for_ended(group=group, topic="note")

    assert [reason for _, reason in reasons(at_work, group)] == ["max_block"]
    assert len(at_work.traces.all("started", group=group, topic="fail.briefly")) >= 2


@BOTH
def test_whatever_a_handler_raises_counts_as_a_failed_attempt(
    at_work: WorkerHarness, group: str, suffix: str
) -> None:
    errors = ("exit", "cancelled", "interrupt", "unprintable", "too_long", "naive")
    for error in errors:
        at_work.publish(f"steer{suffix}", f"{group}.{error}", error=error)

    for error in errors:
        [halted] = at_work.traces.wait_for("group_halted", group=f"{group}.{error}")
        tries = at_work.traces.all("started", group=f"{group}.{error}")
        assert (halted.reason, counts(tries)) == ("max_attempts", [(1, 1, 0), (2, 2, 0)])
    assert len(at_work.wait_for_processes()) == 1


# Choices ------------------------------------------------------------------------------------


@BOTH
def test_retry_asks_for_a_delay_of_its_own_and_counts_an_attempt(
    at_work: WorkerHarness, group: str, suffix: str
) -> None:
    at_work.publish(f"steer{suffix}", group, error="retry", delay=0.01)

    [halted] = at_work.traces.wait_for("group_halted", group=group)

    assert halted.reason == "max_attempts"
    assert counts(at_work.traces.all("started", group=group)) == [(1, 1, 0), (2, 2, 0)]
    failed = at_work.traces.all("message_failed", group=group)
    assert [trace.retry_seconds for trace in failed] == [0.01, None]


@pytest.mark.parametrize(("error", "reason"), [("reject", "no such order"), ("no_reason", "None")])
def test_a_rejected_message_is_exhausted_at_once(
    at_work: WorkerHarness, group: str, error: str, reason: str
) -> None:
    at_work.publish("steer", group, error=error)
    at_work.publish("steer.async", group, queue=letters(at_work), error=error)

    [halted] = at_work.traces.wait_for("group_halted", group=group)
    [dead] = at_work.traces.wait_for("message_dead", group=group)

    assert halted.reason == dead.reason == reason
    assert len(at_work.traces.all("started", group=group)) == 2


@BOTH
def test_a_snoozed_message_keeps_its_place_and_its_counts(
    at_work: WorkerHarness, group: str, suffix: str
) -> None:
    topic = f"snooze{suffix}"
    at_work.publish(topic, group, n=0, failures=1, gate=group)
    at_work.publish_numbered(f"note{suffix}", [group], 2)

    tries = at_work.wait_for_started(5, group=group)
    at_work.open_gate(group)
    ended = at_work.wait_for_ended(3, group=group)

    # One failure, and then it is put off as often as it likes.
    assert counts(tries[:5]) == [(1, 1, 0), *[(2, 2, 0)] * 4]
    assert [(trace.topic, trace.n) for trace in ended] == [
        (topic, 0),
        (f"note{suffix}", 0),
        (f"note{suffix}", 1),
    ]
    assert len(at_work.traces.all("message_failed", group=group)) == 1


def test_a_snoozed_message_parks_its_group_for_as_long_as_it_says(
    at_work: WorkerHarness, group: str
) -> None:
    at_work.publish("snooze", group, seconds=3600)

    at_work.wait_until(lambda _: at_work.group(group).state == "parked", "a parked group")

    view = at_work.group(group)
    assert (view.failures, view.deliveries) == (0, 0)
    assert view.due_at is not None
    assert 3000 < (view.due_at - at_work.snapshot().taken_at).total_seconds() <= 3600


# What cannot be handled ------------------------------------------------------------------------


def test_bytes_that_are_no_message_are_exhausted_at_once(
    at_work: WorkerHarness, group: str
) -> None:
    for queue in (at_work.queue, letters(at_work)):
        get_queue(queue).pause(group)
        at_work.publish("note", group, queue=queue, n=0)
        for element in (b"not one of ours", b"0" * 58 + b"\xff\xfe"):
            at_work.client.rpush(ShardKeys(shard_prefix(queue)).fifo(group), element)
        at_work.publish("note", group, queue=queue, n=1)
        get_queue(queue).resume(group)

    at_work.wait_for_ended(group=group, n=1)
    set_aside = at_work.dead_letters(group, letters(at_work))
    assert [letter["reason"] for letter in set_aside] == ["corrupt", "corrupt"]
    assert set_aside[0]["element"] == "not one of ours"
    dead = at_work.traces.all("message_dead", group=group)
    assert [trace.reason for trace in dead] == ["corrupt", "corrupt"]

    # Where they halt their group, they can be seen and skipped, however short they are.
    for halts in (1, 2):
        halted = at_work.traces.wait_for("group_halted", halts, group=group)
        assert halted[-1].reason == "corrupt"
        assert get_queue(at_work.queue).skip(group, at_work.group(group).head_id) == "ok"
    at_work.wait_for_ended(2, group=group, n=1)


def test_a_codec_that_breaks_exhausts_the_message_and_not_the_worker(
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


def test_failure_36_a_topic_without_a_handler_is_put_off_uncounted_until_a_worker_knows_it(
    harness: WorkerHarness,
) -> None:
    # So long that only the start of the other worker can end it.
    harness.config.constants |= {
        "groupqueue.worker.execution.failures.SHORTEST_PAUSE_SECONDS": 3600,
        "groupqueue.worker.execution.failures.LONGEST_PAUSE_SECONDS": 3600,
    }
    harness.publish("unheard_of", n=0)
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
    assert (first.topic, first.n, *counts([first])) == ("unheard_of", 0, (1, 1, 0))
    assert (second.topic, second.n) == ("note", 1)


LATE_HANDLER = """
from groupqueue import handler
from tests.worker.project.handlers import traces

@handler("unheard_of")
def unheard_of(delivery):
    traces.leave("ended", delivery)
"""


def test_handlers_find_nothing_on_standard_input(at_work: WorkerHarness, group: str) -> None:
    at_work.publish("read_input", group)

    [ended] = at_work.wait_for_ended(group=group)

    assert ended.read == ""
