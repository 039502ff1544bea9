"""Tests for the Django signals that a worker sends."""

from __future__ import annotations

import pytest

from groupqueue import get_queue
from groupqueue.transport.connections import get_transport
from tests.worker.harness import WorkerHarness
from tests.worker.traces import Trace

sync_and_async = pytest.mark.parametrize("suffix", ["", ".async"])
DEAD_ARGUMENTS = ["error", "exception", "group", "message_id", "queue", "reason"]


@pytest.fixture(scope="module")
def live_harness(shared_harness: WorkerHarness) -> WorkerHarness:
    """A harness whose worker dead-letters a message after two failures."""
    shared_harness.configure(MAX_ATTEMPTS=2, ON_EXHAUSTED="dead_letter")
    shared_harness.start_worker("--concurrency", 3)
    return shared_harness


def arguments(trace: Trace) -> list[str]:
    """Return the names of the arguments that the receiver was given."""
    return sorted(trace.details["arguments"])


@sync_and_async
def test_success_sends_started_and_succeeded_signals(
    live_harness: WorkerHarness, group: str, suffix: str
) -> None:
    message = live_harness.publish(f"note{suffix}", group)

    [succeeded] = live_harness.traces.wait_for("message_succeeded", group=group)

    traces = live_harness.traces.before(live_harness.wait_for_probe(group), id=message)
    received = [trace for trace in traces if "message_" in trace.event]
    assert [trace.event for trace in received] == ["message_started", "message_succeeded"]
    assert [trace.sender for trace in received] == [f"note{suffix}"] * 2
    assert arguments(received[0]) == ["delivery"]
    assert arguments(succeeded) == ["delivery", "duration_seconds"]
    assert succeeded.duration_seconds >= 0


@sync_and_async
def test_failing_handler_triggers_message_failed_and_message_dead_signals(
    live_harness: WorkerHarness, group: str, suffix: str
) -> None:
    message = live_harness.publish(f"fail{suffix}", group)
    [dead] = live_harness.traces.wait_for("message_dead", group=group)

    first, second = live_harness.traces.wait_for("message_failed", 2, group=group)
    assert arguments(first) == ["delivery", "duration_seconds", "error", "retry_seconds"]
    assert (first.attempt, first.error) == (1, "RuntimeError('simulated failure')")
    assert 0.025 <= first.retry_seconds <= 0.05
    assert (second.attempt, second.retry_seconds) == (2, None)
    assert arguments(dead) == ["delivery", *DEAD_ARGUMENTS]
    assert (dead.sender, dead.message_id, dead.queue) == (
        f"fail{suffix}",
        message,
        live_harness.queue,
    )
    assert (dead.reason, dead.error) == ("max_attempts", "RuntimeError: simulated failure")


def test_failure_log_names_the_queue_and_says_whether_the_message_will_be_retried(
    live_harness: WorkerHarness, group: str
) -> None:
    message = live_harness.publish("fail", group)
    live_harness.traces.wait_for("message_dead", group=group)

    [worker] = live_harness.workers
    log = worker.wait_for_logged(f"{message} in group {group!r}, attempt 2")
    failures = [line for line in log.splitlines() if message in line][:2]
    # The delay has jitter, so compare the log with the value that the signal reported.
    delay_seconds = live_harness.traces.wait_for("message_failed", group=group)[0].retry_seconds
    next_steps = (f"; next attempt in {delay_seconds:.1f} s", "; not retrying")
    for number, (line, next_step) in enumerate(zip(failures, next_steps, strict=True), 1):
        assert f"attempt {number}, queue {live_harness.queue!r}" in line
        assert next_step in line


def test_message_dead_signal_for_corrupt_message_has_no_delivery_argument(
    live_harness: WorkerHarness, group: str
) -> None:
    get_transport(live_harness.queue).publish(group, b"corrupt data")

    [dead] = live_harness.traces.wait_for("message_dead", group=group)

    assert arguments(dead) == DEAD_ARGUMENTS
    assert (dead.sender, dead.reason) == ("None", "corrupt")


def test_expired_message_triggers_signal_and_is_not_handled(
    live_harness: WorkerHarness, group: str
) -> None:
    queue = get_queue(live_harness.queue)
    queue.pause(group)
    late = live_harness.publish("note", group, options={"expires_in": 0.001})
    live_harness.publish("note", group, n=1)
    wait_for_clock_tick(live_harness)
    queue.resume(group)

    live_harness.wait_for_ended(group=group, n=1)

    [expired] = live_harness.traces.wait_for("message_expired", group=group)
    assert arguments(expired) == ["group", "message_id", "queue"]
    assert (expired.sender, expired.message_id, expired.queue) == ("None", late, live_harness.queue)
    assert len(live_harness.traces.all("started", group=group)) == 1
    [worker] = live_harness.workers
    worker.wait_for_logged(f"{late} of group {group!r} in queue {live_harness.queue!r} expired")


def wait_for_clock_tick(harness: WorkerHarness) -> None:
    """Wait until the server's clock has advanced by more than a millisecond."""
    now = harness.snapshot().taken_at
    harness.wait_until(
        lambda snapshot: (snapshot.taken_at - now).total_seconds() > 0.002, "two milliseconds"
    )


def test_publish_in_handler_sends_published_signal(live_harness: WorkerHarness, group: str) -> None:
    live_harness.publish("relay", group, n=7, to=live_harness.queue)
    [note] = live_harness.wait_for_ended(topic="note", group="relayed")

    [published] = live_harness.traces.wait_for("message_published")

    assert arguments(published) == ["group", "message_id", "queue", "topic"]
    assert (published.message_id, published.topic) == (note.id, "note")


def test_worker_sends_lifecycle_signals(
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
        received = (trace.sender, trace.worker_id, trace.queues)
        assert received == ("WorkerProcess", registered.id, repr((harness.queue,)))
    assert started.at < stopping.at < stopped.at


# Misbehaving receivers --------------------------------------------------------------------


def test_receiver_error_does_not_affect_messages(harness: WorkerHarness) -> None:
    harness.add_app("failing_receivers", FAILING_RECEIVERS)
    for topic in ("note", "note.async"):
        harness.publish_numbered(topic, [topic], 2)
    worker = harness.start_worker("--burst")

    assert worker.wait() == 0
    assert [trace.attempt for trace in harness.traces.all("ended")] == [1] * 4
    worker.wait_for_logged("ValueError: receiver failed")
    assert harness.backlog() == 0


FAILING_RECEIVERS = """
from groupqueue import signals

def fail(**_):
    raise ValueError("receiver failed")

for name in (
    "message_started", "message_succeeded", "worker_started", "worker_stopping", "worker_stopped"
):
    getattr(signals, name).connect(fail)
"""


@pytest.mark.parametrize("signal", ["message_failed", "group_halted"])
def test_system_exit_in_receiver_loses_no_messages(harness: WorkerHarness, signal: str) -> None:
    harness.configure(MAX_ATTEMPTS=1)
    harness.add_app("final", EXITING_RECEIVER.replace("SIGNAL", signal))
    harness.publish("fail", group="failing")
    harness.publish("note", group="other")
    worker = harness.start_worker()

    [ended] = harness.wait_for_ended()

    assert (ended.attempt, ended.crashes) == (1, 0)
    harness.traces.wait_for("group_halted")
    # If the dispatcher thread sent the signal, the process is restarted.
    is_replaced = ended.pid != harness.traces.all("started")[0].pid
    assert is_replaced or signal == "message_failed"
    worker.signal()
    assert worker.wait() == 0


EXITING_RECEIVER = """
from groupqueue import signals

def exit_process(**_):
    raise SystemExit(0)

signals.SIGNAL.connect(exit_process)
"""


@pytest.mark.long
def test_hung_receiver_does_not_block_renewal(harness: WorkerHarness) -> None:
    harness.add_app("hanging", HANGING_RECEIVER)
    harness.publish("gate", "neighbour")
    harness.publish("watch_lease", "other")
    harness.start_worker("--concurrency", 2)
    harness.wait_for_started(2)
    get_queue(harness.queue).release("other")
    harness.traces.wait_for("hanging")

    harness.wait_for_renewal("neighbour")


HANGING_RECEIVER = """
from groupqueue import signals
from tests.worker.project.handlers import is_open, traces
from tests.worker.traces import wait_until

def hang(**_):
    traces.record("hanging")
    wait_until(lambda: is_open("receiver"), "the gate")

signals.lease_lost.connect(hang)
"""
