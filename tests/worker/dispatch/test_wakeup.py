"""What does a worker do while there is nothing to do, and what wakes it in time?"""

from __future__ import annotations

import time

import pytest

from groupqueue import Outgoing, get_queue, publish_many
from tests.servers import Server
from tests.worker.harness import PATIENT, WorkerHarness
from tests.worker.traces import wait_until

HOUR = 3600


@pytest.fixture(scope="module")
def at_work(lasting_stage: WorkerHarness) -> WorkerHarness:
    """A stage whose worker does not look for messages by itself."""
    lasting_stage.config.constants |= PATIENT
    lasting_stage.configure(BACKOFF=(0.3, 0.3))
    lasting_stage.start_worker("--concurrency", 2)
    return lasting_stage


@pytest.fixture
def idle(at_work: WorkerHarness) -> WorkerHarness:
    """The same, once it waits."""
    at_work.wait_until_idle()
    return at_work


def test_each_publish_wakes_an_idle_worker(idle: WorkerHarness, group: str) -> None:
    for n in range(3):
        idle.wait_until_idle()
        idle.publish("note", group, n=n)
        idle.wait_for_ended(group=group, n=n)


def test_a_publish_wakes_the_free_hand_of_a_worker(idle: WorkerHarness, group: str) -> None:
    idle.publish("gate", group, gate=group)
    idle.wait_for_started(group=group)
    idle.wait_until_idle()

    idle.publish("note", f"{group}.other")

    idle.wait_for_ended(group=f"{group}.other")
    idle.open_gate(group)


def test_what_an_operator_allows_again_wakes_an_idle_worker(
    idle: WorkerHarness, group: str
) -> None:
    queue = get_queue(idle.queue)
    for n, (forbid, allow) in enumerate(
        (
            (lambda: queue.pause(group), lambda: queue.resume(group)),
            (lambda: queue.stop("moving house"), queue.start),
            (lambda: queue.set_rate("1/h:1", group), lambda: queue.set_rate("none", group)),
        )
    ):
        forbid()
        idle.publish_numbered("note", [group], 2)
        idle.wait_until_idle()
        assert len(idle.traces.all("started", group=group)) <= 2 * n + 1

        allow()

        idle.wait_for_ended(2 * n + 2, group=group)


def test_a_message_is_handled_when_it_is_due(idle: WorkerHarness, group: str) -> None:
    idle.publish("note", f"{group}.later", options={"delay": HOUR})
    idle.wait_until_idle()
    published_at = time.monotonic()
    for hold in (False, True):
        idle.publish("note", f"{group}.{hold}", options={"delay": 0.5, "hold": hold})

    for hold in (False, True):
        [started] = idle.wait_for_started(group=f"{group}.{hold}")
        # The server's clock counts in whole milliseconds.
        assert started.at >= published_at + 0.498


def test_what_is_rescheduled_or_no_longer_held_up_wakes_an_idle_worker(
    idle: WorkerHarness, group: str
) -> None:
    queue = get_queue(idle.queue)
    for change in (lambda one: queue.reschedule(one, delay=0), queue.cancel):
        name = f"{group}.{change}"
        holding = idle.publish("note", name, options={"delay": HOUR, "hold": True}, n=1)
        idle.publish("note", name, n=2)
        idle.wait_until_idle()

        assert change(holding)

        idle.wait_for_ended(group=name, n=2)


def test_a_parked_group_is_handled_when_it_is_due(idle: WorkerHarness, group: str) -> None:
    idle.publish("fail", group, times=2)

    idle.wait_for_ended(group=group)

    assert [trace.attempt for trace in idle.traces.all("started", group=group)] == [1, 2, 3]


def test_a_burst_handles_all_that_is_due_however_much_and_leaves_the_rest(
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


def test_a_hint_that_a_busy_worker_took_reaches_an_idle_one(harness: WorkerHarness) -> None:
    harness.config.constants |= PATIENT
    harness.publish("gate", "busy")
    harness.start_worker()
    harness.wait_for_started(group="busy")
    harness.start_worker()
    harness.wait_for_processes(2)

    for number in range(6):
        harness.publish("note", f"g{number}")

    harness.wait_for_ended(6, topic="note")


def test_a_worker_that_leaves_low_tiers_alone_takes_no_hint_from_the_others(
    valkey_stage: WorkerHarness,
) -> None:
    valkey_stage.config.constants |= PATIENT
    valkey_stage.start_worker("--min-priority", 3)
    [high] = valkey_stage.wait_for_processes()
    valkey_stage.start_worker()

    for n in range(3):
        valkey_stage.wait_until_idle()
        valkey_stage.publish("note", n=n)
        [trace] = valkey_stage.wait_for_ended(n=n)
        assert trace.pid != high
    # It looks for itself, and so handles what is for it while the other one is busy.
    valkey_stage.publish("gate", "low")
    valkey_stage.wait_for_started(group="low")
    for n in range(3, 6):
        valkey_stage.publish("note", n=n, priority=3)
        [trace] = valkey_stage.wait_for_ended(n=n)
        assert trace.pid == high


def test_an_idle_worker_sends_few_commands(valkey_stage: WorkerHarness, valkey: Server) -> None:
    valkey_stage.config.constants |= {
        "groupqueue.worker.dispatch.shard_client.MAX_IDLE_SECONDS": 0.1,
        "groupqueue.worker.services.heartbeats.HEARTBEAT_SECONDS": HOUR,
    }
    valkey_stage.start_worker("--concurrency", 4)
    valkey_stage.wait_until_idle()

    def calls(*names: str) -> int:
        statistics = valkey_stage.client.info("commandstats")
        return sum(statistics.get(f"cmdstat_{name}", {"calls": 0})["calls"] for name in names)

    polls, turns = calls("blpop"), calls("evalsha", "eval")
    wait_until(lambda: calls("blpop") >= polls + 5, "five polls")

    # Between two waits there is one turn.
    assert calls("evalsha", "eval") - turns <= calls("blpop") - polls + 1
