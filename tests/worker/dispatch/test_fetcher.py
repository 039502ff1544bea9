"""What does the pump do while the server works on a turn, and what not?"""

from __future__ import annotations

import dataclasses
import math
import threading
import time
from collections.abc import Sequence
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from groupqueue import conf
from groupqueue.core.calls import Settlement
from groupqueue.core.messages import Lease
from groupqueue.worker.dispatch.dispatcher import Dispatcher
from groupqueue.worker.dispatch.prefetch import MOST_PREFETCHED, PREFETCHED_SECONDS, PrefetchQueue
from groupqueue.worker.dispatch.shard_assignment import ShardAssignment
from groupqueue.worker.dispatch.shard_client import Claim, Demand, ShardClient
from groupqueue.worker.in_flight import InFlight
from groupqueue.worker.options import WorkerOptions


@pytest.fixture(autouse=True)
def always_quick(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let handlers pass for quick however busy the machine is."""
    monkeypatch.setattr("groupqueue.worker.dispatch.prefetch.PREFETCHED_SECONDS", 3600)


class Queue(ShardClient):
    """A queue that always has another group, and notes what is asked of it."""

    def __init__(self, name: str, told: list[str], *, is_generous: bool = False) -> None:
        """It gives one group a turn, or as many as are wanted."""
        self.config = dataclasses.replace(conf.get_config(), name=name)
        self.watch = ShardAssignment(1)
        self.finished = []
        self.next_due = self.paused_until = 0.0
        self.is_away = self.has_wakeup = self.is_exhausted = False
        self.demands: list[Demand] = []
        self._is_generous = is_generous
        self._name = name
        self._told = told

    def start_fetch(self, demand: Demand) -> Any:
        self.demands.append(demand)
        number = len(self.demands)
        self._told.append(f"{self._name}{number} begins")
        count = demand.groups if self._is_generous else 1
        return SimpleNamespace(result=partial(self._result, number, count))

    def in_flight(self, number: int) -> InFlight:
        """Return a lease that has been settled."""
        now = time.monotonic()
        lease = Lease(f"{number}", number, "1" * 32, b"", 0, 1, 0, 0, 0)
        in_flight = InFlight(self.config, lease, now + 60, now)
        in_flight.settlement = Settlement.release(lease)
        return in_flight

    def _result(self, number: int, count: int) -> Sequence[Claim]:
        self._told.append(f"{self._name}{number} ends")
        return [partial(self._begun, number)] * count

    def _begun(self, number: int) -> InFlight:
        self._told.append(f"{self._name}{number} is begun")
        return self.in_flight(number)


class Emptied(Queue):
    """A queue that has nothing more to give, as far as a turn can tell."""

    def _result(self, number: int, count: int) -> Sequence[Claim]:
        self.has_wakeup, self.is_exhausted, self.next_due = False, True, math.inf
        return []


def pump_of(*clients: ShardClient, **options: Any) -> tuple[Dispatcher, PrefetchQueue]:
    """Return a pump whose handlers have been quick and whose threads do not run, and its queue."""
    dispatcher = Dispatcher(
        clients,
        SimpleNamespace(keep=lambda _: None),  # type: ignore[arg-type]
        WorkerOptions(queues=("default",), **options),
        on_stopping=lambda _: None,
        on_claimed=lambda _: None,
        on_loop_ended=lambda: None,
    )
    prefetched = dispatcher._prefetched
    assert prefetched
    for _ in range(60):
        prefetched.ended(prefetched.begun())
    return dispatcher, prefetched


def told_of(count: int, **options: Any) -> list[str]:
    """Return what happens when so many queues are given two turns."""
    told: list[str] = []
    dispatcher, _ = pump_of(*(Queue(name, told) for name in "ab"[:count]), **options)
    for _ in range(2):
        dispatcher._turns.make()
        dispatcher._collect()
    return told


def test_the_next_turn_is_sent_before_the_leases_of_the_last_one_are_begun() -> None:
    in_turn = ["a1 begins", "a1 ends", "a2 begins", "a1 is begun", "a2 ends"]
    assert told_of(1, concurrency=2) == in_turn


def test_nothing_waits_for_the_server_of_another_queue() -> None:
    b_then_a = ["b1 begins", "b1 ends", "b1 is begun", "a1 begins", "a1 ends"]
    a_then_b = ["a2 begins", "a1 is begun", "a2 ends", "a2 is begun", "b2 begins", "b2 ends"]
    assert told_of(2, concurrency=4) == b_then_a + a_then_b


def test_where_messages_are_counted_each_turn_is_begun_before_the_next() -> None:
    each = ["a{} begins", "a{} ends", "a{} is begun"]
    expected = [step.format(number) for number in (1, 2) for step in each]
    assert told_of(1, concurrency=2, max_messages=9) == expected


def test_half_of_what_may_be_claimed_is_claimed_at_a_time_and_free_threads_are_told() -> None:
    for concurrency, is_generous, expected in (
        (1, True, [(32, 1), (32, 0)]),
        (16, True, [(40, 16), (39, 0)]),
        (1, False, [(32, 1), (32, 0)]),
        (16, False, [(40, 16), (40, 15)]),
    ):
        queue = Queue("a", [], is_generous=is_generous)
        dispatcher, _ = pump_of(queue, concurrency=concurrency)
        for _ in expected:
            dispatcher._turns.make()
        found = [(demand.groups, demand.free_threads) for demand in queue.demands]
        assert found == expected, (concurrency, is_generous)


def test_a_turn_waits_for_more_to_settle_while_many_leases_wait_but_not_for_long() -> None:
    dispatcher, prefetched = pump_of(Queue("a", []), concurrency=1)
    for _ in range(MOST_PREFETCHED // 2 + 1):
        prefetched.add(a_lease())

    dispatcher._turns.made_at = now = time.monotonic()
    assert dispatcher._turn_due() == now + PREFETCHED_SECONDS
    prefetched.take()
    assert dispatcher._turn_due() == 0


def test_the_answer_to_a_turn_is_read_once_no_lease_waits_for_a_thread(monkeypatch) -> None:
    monkeypatch.setattr("groupqueue.worker.dispatch.dispatcher.PREFETCHED_SECONDS", 3600)
    queue = Queue("a", [])
    dispatcher, prefetched = pump_of(queue, concurrency=1)
    in_flight = queue.in_flight(1)
    prefetched.add(in_flight)

    handler = threading.Thread(
        target=lambda: dispatcher._events.put(prefetched.take() or in_flight)
    )
    handler.start()
    dispatcher._turns.make()

    handler.join()
    dispatcher._collect()
    assert queue.finished == [in_flight]


def test_the_answer_to_a_turn_is_read_after_a_while_at_the_latest() -> None:
    dispatcher, prefetched = pump_of(Queue("a", told := []), concurrency=1)
    prefetched.add(a_lease())

    assert dispatcher._turns.make()

    assert told == ["a1 begins", "a1 ends"]


def test_a_hint_that_comes_while_a_turn_is_under_way_is_not_forgotten() -> None:
    emptied = Emptied("a", [])
    dispatcher, prefetched = pump_of(emptied, concurrency=1)
    prefetched.add(a_lease())
    dispatcher._events.put(emptied)

    assert dispatcher._turns.make()
    dispatcher._collect()

    assert (emptied.has_wakeup, emptied.next_due) == (True, 0.0)


def test_a_burst_goes_on_where_a_handler_may_have_published_while_a_turn_was_under_way() -> None:
    other, emptied = Queue("a", []), Emptied("b", [])
    dispatcher, prefetched = pump_of(other, emptied, concurrency=1, burst=True)
    prefetched.add(a_lease())
    dispatcher._events.put(other.in_flight(1))

    assert dispatcher._turns.make()
    dispatcher._collect()

    assert (emptied.is_exhausted, emptied.next_due) == (False, 0.0)


def a_lease() -> InFlight:
    """A lease that is never looked into."""
    return InFlight(queue=None, lease=None, expires_at=0, renewed_at=0)  # type: ignore[arg-type]
