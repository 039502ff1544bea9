"""Tests for waking idle workers."""

from __future__ import annotations

import time

import pytest

from groupqueue import Outgoing, get_queue, publish_many
from support.servers import Server
from tests.worker.harness import NO_POLLING, WorkerHarness
from tests.worker.traces import wait_until

HOUR = 3600


@pytest.fixture(scope="module")
def live_harness(shared_harness: WorkerHarness) -> WorkerHarness:
    """A harness whose worker doesn't poll."""
    shared_harness.config.constants |= NO_POLLING
    shared_harness.configure(BACKOFF=(0.3, 0.3))
    shared_harness.start_worker("--concurrency", 2)
    return shared_harness


@pytest.fixture
def idle(live_harness: WorkerHarness) -> WorkerHarness:
    """The shared harness, once its worker is idle."""
    live_harness.wait_until_idle()
    return live_harness


def test_publish_wakes_idle_worker(idle: WorkerHarness, group: str) -> None:
    for n in range(3):
        idle.wait_until_idle()
        idle.publish("note", group, n=n)
        idle.wait_for_ended(group=group, n=n)


def test_publish_wakes_partly_busy_worker(idle: WorkerHarness, group: str) -> None:
    idle.publish("gate", group, gate=group)
    idle.wait_for_started(group=group)
    idle.wait_until_idle()

    idle.publish("note", f"{group}.other")

    idle.wait_for_ended(group=f"{group}.other")
    idle.open_gate(group)


def test_worker_wakes_when_a_group_is_resumed_the_queue_is_started_or_a_rate_changes(
    idle: WorkerHarness, group: str
) -> None:
    queue = get_queue(idle.queue)
    for n, (block, unblock) in enumerate(
        (
            (lambda: queue.pause(group), lambda: queue.resume(group)),
            (lambda: queue.stop("maintenance"), queue.start),
            (lambda: queue.set_rate("1/h:1", group), lambda: queue.set_rate("none", group)),
        )
    ):
        block()
        idle.publish_numbered("note", [group], 2)
        idle.wait_until_idle()
        assert len(idle.traces.all("started", group=group)) <= 2 * n + 1

        unblock()

        idle.wait_for_ended(2 * n + 2, group=group)


def test_delayed_message_is_handled_when_due(idle: WorkerHarness, group: str) -> None:
    idle.publish("note", f"{group}.later", options={"delay": HOUR})
    idle.wait_until_idle()
    published_at = time.monotonic()
    for hold in (False, True):
        idle.publish("note", f"{group}.{hold}", options={"delay": 0.5, "hold": hold})

    for hold in (False, True):
        [started] = idle.wait_for_started(group=f"{group}.{hold}")
        # The server's clock counts in whole milliseconds.
        assert started.at >= published_at + 0.498


def test_reschedule_and_cancel_wake_worker(idle: WorkerHarness, group: str) -> None:
    queue = get_queue(idle.queue)
    for change in (lambda message_id: queue.reschedule(message_id, delay=0), queue.cancel):
        name = f"{group}.{change}"
        holding = idle.publish("note", name, options={"delay": HOUR, "hold": True}, n=1)
        idle.publish("note", name, n=2)
        idle.wait_until_idle()

        assert change(holding)

        idle.wait_for_ended(group=name, n=2)


def test_parked_group_is_handled_when_due(idle: WorkerHarness, group: str) -> None:
    idle.publish("fail", group, times=2)

    idle.wait_for_ended(group=group)

    assert [trace.attempt for trace in idle.traces.all("started", group=group)] == [1, 2, 3]


def test_burst_worker_handles_only_due_messages(
    harness: WorkerHarness,
) -> None:
    def send(group: str, count: int, **options: float) -> None:
        messages = [Outgoing("note", {"n": n}, group=group, **options) for n in range(count)]
        publish_many(messages, queue=harness.queue, on_commit=False)

    send("late", 1_200, expires_in=0.001)
    send("scheduled", 150, delay=0.001)
    send("g", 1, delay=HOUR)
    time.sleep(0.002)

    assert harness.start_worker("--burst").wait() == 0

    assert [trace.n for trace in harness.traces.all("ended")] == list(range(150))
    assert len(harness.traces.all("message_expired")) == 1_200
    assert get_queue(harness.queue).scheduled().total == 1


# Several workers ---------------------------------------------------------------------------


def test_idle_worker_is_woken_while_another_worker_is_busy(harness: WorkerHarness) -> None:
    harness.config.constants |= NO_POLLING
    harness.publish("gate", "busy")
    harness.start_worker()
    harness.wait_for_started(group="busy")
    harness.start_worker()
    harness.wait_for_processes(2)

    for number in range(6):
        harness.publish("note", f"g{number}")

    harness.wait_for_ended(6, topic="note")


@pytest.mark.long
def test_min_priority_worker_does_not_consume_wakeups(
    valkey_harness: WorkerHarness,
) -> None:
    valkey_harness.config.constants |= NO_POLLING
    valkey_harness.start_worker("--min-priority", 3)
    [high] = valkey_harness.wait_for_processes()
    valkey_harness.start_worker()

    for n in range(3):
        valkey_harness.wait_until_idle()
        valkey_harness.publish("note", n=n)
        [trace] = valkey_harness.wait_for_ended(n=n)
        assert trace.pid != high
    # This worker polls, so it handles high-priority messages while the other worker is busy.
    valkey_harness.publish("gate", "low")
    valkey_harness.wait_for_started(group="low")
    for n in range(3, 6):
        valkey_harness.publish("note", n=n, priority=3)
        [trace] = valkey_harness.wait_for_ended(n=n)
        assert trace.pid == high


def test_idle_worker_sends_few_commands(valkey_harness: WorkerHarness, valkey: Server) -> None:
    valkey_harness.config.constants |= {
        "groupqueue.worker.dispatch.shard_client.MAX_IDLE_SECONDS": 0.1,
        "groupqueue.worker.services.heartbeats.HEARTBEAT_SECONDS": HOUR,
    }
    valkey_harness.start_worker("--concurrency", 4)
    valkey_harness.wait_until_idle()

    def calls(*names: str) -> int:
        statistics = valkey_harness.client.info("commandstats")
        return sum(statistics.get(f"cmdstat_{name}", {"calls": 0})["calls"] for name in names)

    polls, fetches = calls("blpop"), calls("evalsha", "eval")
    wait_until(lambda: calls("blpop") >= polls + 5, "five polls")

    # There is one fetch between consecutive waits.
    assert calls("evalsha", "eval") - fetches <= calls("blpop") - polls + 1
