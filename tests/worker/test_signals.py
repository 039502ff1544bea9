"""Which signals does a worker send, when, and with which arguments?"""

from __future__ import annotations

import pytest

from groupqueue import get_queue
from groupqueue.transport.connections import get_transport
from tests.worker.harness import WorkerHarness
from tests.worker.traces import Trace

BOTH = pytest.mark.parametrize("suffix", ["", ".async"])
OF_A_MESSAGE = ["error", "exception", "group", "message_id", "queue", "reason"]


@pytest.fixture(scope="module")
def at_work(lasting_stage: WorkerHarness) -> WorkerHarness:
    """A stage whose worker sets aside what has failed twice."""
    lasting_stage.configure(MAX_ATTEMPTS=2, ON_EXHAUSTED="dead_letter")
    lasting_stage.start_worker("--concurrency", 3)
    return lasting_stage


def arguments(trace: Trace) -> list[str]:
    """Return the names of the arguments that the receiver was given."""
    return sorted(trace.details["arguments"])


@BOTH
def test_a_message_that_succeeds_is_started_then_succeeded(
    at_work: WorkerHarness, group: str, suffix: str
) -> None:
    message = at_work.publish(f"note{suffix}", group)

    [succeeded] = at_work.traces.wait_for("message_succeeded", group=group)

    told = [trace for trace in at_work.traces.all(id=message) if "message_" in trace.event]
    assert [trace.event for trace in told] == ["message_started", "message_succeeded"]
    assert [trace.sender for trace in told] == [f"note{suffix}"] * 2
    assert arguments(told[0]) == ["delivery"]
    assert arguments(succeeded) == ["delivery", "duration_seconds"]
    assert succeeded.duration_seconds >= 0


@BOTH
def test_a_message_that_fails_is_told_of_with_its_error_and_the_wait(
    at_work: WorkerHarness, group: str, suffix: str
) -> None:
    message = at_work.publish(f"fail{suffix}", group)
    [dead] = at_work.traces.wait_for("message_dead", group=group)

    first, second = at_work.traces.all("message_failed", group=group)
    assert arguments(first) == ["delivery", "duration_seconds", "error", "retry_seconds"]
    assert (first.attempt, first.error) == (1, "RuntimeError('out of paint')")
    assert 0.025 <= first.retry_seconds <= 0.05
    assert (second.attempt, second.retry_seconds) == (2, None)
    assert arguments(dead) == ["delivery", *OF_A_MESSAGE]
    assert (dead.sender, dead.message_id, dead.queue) == (f"fail{suffix}", message, at_work.queue)
    assert (dead.reason, dead.error) == ("max_attempts", "RuntimeError: out of paint")


def test_a_failure_is_logged_with_its_queue_and_what_comes_next(
    at_work: WorkerHarness, group: str
) -> None:
    message = at_work.publish("fail", group)
    at_work.traces.wait_for("message_dead", group=group)

    [worker] = at_work.workers
    worker.wait_for_logged(f"{message} in group {group!r}, attempt 2")
    failures = [line for line in worker.log.splitlines() if message in line][:2]
    for number, (line, next_step) in enumerate(
        zip(failures, ("; next attempt in 0.0 s", "; given up"), strict=True), 1
    ):
        assert f"attempt {number}> of queue {at_work.queue!r}" in line
        assert next_step in line


def test_bytes_that_are_no_message_are_told_of_without_a_delivery(
    at_work: WorkerHarness, group: str
) -> None:
    get_transport(at_work.queue).publish(group, b"no message")

    [dead] = at_work.traces.wait_for("message_dead", group=group)

    assert arguments(dead) == OF_A_MESSAGE
    assert (dead.sender, dead.reason) == ("None", "corrupt")


def test_a_message_that_came_too_late_is_told_of_once_and_never_handled(
    at_work: WorkerHarness, group: str
) -> None:
    queue = get_queue(at_work.queue)
    queue.pause(group)
    late = at_work.publish("note", group, options={"expires_in": 0.001})
    at_work.publish("note", group, n=1)
    wait_for_the_next_moment(at_work)
    queue.resume(group)

    at_work.wait_for_ended(group=group, n=1)

    [expired] = at_work.traces.all("message_expired", group=group)
    assert arguments(expired) == ["group", "message_id", "queue"]
    assert (expired.sender, expired.message_id, expired.queue) == ("None", late, at_work.queue)
    assert len(at_work.traces.all("started", group=group)) == 1
    [worker] = at_work.workers
    worker.wait_for_logged(f"message {late} of group {group!r} in queue {at_work.queue!r} was dro")


def wait_for_the_next_moment(harness: WorkerHarness) -> None:
    """Return once the server's clock has gone on by more than a millisecond."""
    now = harness.snapshot().taken_at
    harness.wait_until(
        lambda snapshot: (snapshot.taken_at - now).total_seconds() > 0.002, "two milliseconds"
    )


def test_messages_that_handlers_publish_are_told_of(at_work: WorkerHarness, group: str) -> None:
    at_work.publish("relay", group, n=7, to=at_work.queue)
    [note] = at_work.wait_for_ended(topic="note", group="relayed")

    [published] = at_work.traces.all("message_published")

    assert arguments(published) == ["group", "message_id", "queue", "topic"]
    assert (published.message_id, published.topic) == (note.id, "note")


def test_a_worker_process_tells_of_its_start_and_of_both_steps_of_its_end(
    harness: WorkerHarness,
) -> None:
    worker = harness.start_worker()
    [started] = harness.traces.wait_for("worker_started")
    [registered] = harness.snapshot().workers

    worker.signal()
    worker.wait()

    [stopping] = harness.traces.all("worker_stopping")
    [stopped] = harness.traces.all("worker_stopped")
    assert arguments(started) == arguments(stopped) == ["queues", "worker_id"]
    assert arguments(stopping) == ["queues", "reason", "worker_id"]
    for trace in (started, stopping, stopped):
        told = (trace.sender, trace.worker_id, trace.queues)
        assert told == ("WorkerProcess", registered.id, repr((harness.queue,)))
    assert started.at < stopping.at < stopped.at


# Receivers that misbehave -----------------------------------------------------------------------


def test_a_receiver_that_raises_disturbs_neither_message_nor_worker(harness: WorkerHarness) -> None:
    harness.add_app("rude", RUDE_RECEIVERS)
    for topic in ("note", "note.async"):
        harness.publish_numbered(topic, [topic], 2)
    worker = harness.start_worker("--burst")

    assert worker.wait() == 0
    assert [trace.attempt for trace in harness.traces.all("ended")] == [1] * 4
    worker.wait_for_logged("a receiver of a signal raised an error")
    assert harness.backlog() == 0


RUDE_RECEIVERS = """
from groupqueue import signals

def refuse(**_):
    raise ValueError("not interested")

for name in (
    "message_started", "message_succeeded", "worker_started", "worker_stopping", "worker_stopped"
):
    getattr(signals, name).connect(refuse)
"""


@pytest.mark.parametrize("signal", ["message_failed", "group_halted"])
def test_a_receiver_that_would_end_the_program_costs_no_message(
    harness: WorkerHarness, signal: str
) -> None:
    harness.configure(MAX_ATTEMPTS=1)
    harness.add_app("final", EXITING_RECEIVER.replace("SIGNAL", signal))
    harness.publish("fail", group="failing")
    harness.publish("note", group="other")
    worker = harness.start_worker()

    [ended] = harness.wait_for_ended()

    assert (ended.attempt, ended.crashes) == (1, 0)
    harness.traces.wait_for("group_halted")
    # Where the pump itself tells of something, its process is replaced.
    is_replaced = ended.pid != harness.traces.all("started")[0].pid
    assert is_replaced or signal == "message_failed"
    worker.signal()
    assert worker.wait() == 0


EXITING_RECEIVER = """
from groupqueue import signals

def leave(**_):
    raise SystemExit(0)

signals.SIGNAL.connect(leave)
"""


def test_a_receiver_that_hangs_keeps_no_lease_from_being_renewed(harness: WorkerHarness) -> None:
    harness.add_app("hanging", HANGING_RECEIVER)
    harness.publish("gate", "patient")
    harness.publish("mind_lease", "other")
    harness.start_worker("--concurrency", 2)
    harness.wait_for_started(2)
    get_queue(harness.queue).release("other")
    harness.traces.wait_for("hanging")

    harness.wait_for_renewal("patient")


HANGING_RECEIVER = """
from groupqueue import signals
from tests.worker.project.handlers import is_open, traces
from tests.worker.traces import wait_until

def hang(**_):
    traces.leave("hanging")
    wait_until(lambda: is_open("receiver"), "the gate")

signals.lease_lost.connect(hang)
"""
