"""Tests for dispatching leases while the next fetch is in progress."""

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
from groupqueue.worker.dispatch.dispatcher import MAX_FETCH_DELAY_SECONDS, Dispatcher
from groupqueue.worker.dispatch.prefetch import MAX_PREFETCH, PrefetchQueue
from groupqueue.worker.dispatch.shard_assignment import ShardAssignment
from groupqueue.worker.dispatch.shard_client import Claim, FetchLimits, ShardClient
from groupqueue.worker.in_flight import InFlight
from groupqueue.worker.options import WorkerOptions


@pytest.fixture(autouse=True)
def always_fast(monkeypatch: pytest.MonkeyPatch) -> None:
    """Treat handlers as fast regardless of machine load."""
    monkeypatch.setattr("groupqueue.worker.dispatch.prefetch.PREFETCH_WINDOW_SECONDS", 3600)


class FakeClient(ShardClient):
    """A fake shard client that records its fetches and never runs out of groups."""

    extender = SimpleNamespace(record_fetch=lambda *_: None)

    def __init__(self, name: str, events: list[str], *, fills_demand: bool = False) -> None:
        """Initialise the client.

        Each fetch claims one group, or as many as were requested if `fills_demand` is true.
        """
        self.config = dataclasses.replace(conf.get_config(), name=name)
        self.assignment = ShardAssignment(1)
        self.finished = []
        self.next_due = self.paused_until = 0.0
        self.is_unavailable = self.has_wakeup = self.is_drained = False
        self.demands: list[FetchLimits] = []
        self._fills_demand = fills_demand
        self._name = name
        self._events = events

    def start_fetch(self, demand: FetchLimits) -> Any:
        self.demands.append(demand)
        number = len(self.demands)
        self._events.append(f"{self._name}{number} begins")
        count = demand.groups if self._fills_demand else 1
        return SimpleNamespace(result=partial(self._result, number, count))

    def in_flight(self, number: int) -> InFlight:
        """Return a lease that already has a settlement."""
        now = time.monotonic()
        lease = Lease(f"{number}", number, "1" * 32, b"", 0, 1, 0, 0, 0)
        in_flight = InFlight(self.config, lease, now + 60, now)
        in_flight.settlement = Settlement.release(lease)
        return in_flight

    def _result(self, number: int, count: int) -> Sequence[Claim]:
        self._events.append(f"{self._name}{number} ends")
        return [partial(self._decode, number)] * count

    def _decode(self, number: int) -> InFlight:
        self._events.append(f"{self._name}{number} dispatched")
        return self.in_flight(number)


class EmptyClient(FakeClient):
    """A shard client whose fetches claim nothing."""

    def _result(self, number: int, count: int) -> Sequence[Claim]:
        self.has_wakeup, self.is_drained, self.next_due = False, True, math.inf
        return []


def make_dispatcher(*clients: ShardClient, **options: Any) -> tuple[Dispatcher, PrefetchQueue]:
    """Return an unstarted dispatcher and its prefetch queue, primed to expect fast handlers."""
    dispatcher = Dispatcher(
        clients,
        SimpleNamespace(track=lambda _: None),  # type: ignore[arg-type]
        WorkerOptions(queues=("default",), **options),
        on_stopping=lambda _: None,
        on_claimed=lambda _: None,
        on_loop_ended=lambda: None,
    )
    prefetched = dispatcher._prefetched
    assert prefetched
    for _ in range(60):
        prefetched.record_duration(0.0)
    return dispatcher, prefetched


def record_fetches(count: int, **options: Any) -> list[str]:
    """Run two rounds of fetches on `count` queues, and return the recorded events."""
    events: list[str] = []
    dispatcher, _ = make_dispatcher(*(FakeClient(name, events) for name in "ab"[:count]), **options)
    for _ in range(2):
        dispatcher._fetcher.fetch()
        dispatcher._collect()
    return events


def test_next_fetch_is_sent_before_fetched_messages_are_dispatched() -> None:
    expected = ["a1 begins", "a1 ends", "a2 begins", "a1 dispatched", "a2 ends"]
    assert record_fetches(1, concurrency=2) == expected


def test_leases_are_dispatched_before_fetching_another_queue() -> None:
    b_then_a = ["b1 begins", "b1 ends", "b1 dispatched", "a1 begins", "a1 ends"]
    a_then_b = ["a2 begins", "a1 dispatched", "a2 ends", "a2 dispatched", "b2 begins", "b2 ends"]
    assert record_fetches(2, concurrency=4) == b_then_a + a_then_b


def test_max_messages_disables_pipelining() -> None:
    steps = ["a{} begins", "a{} ends", "a{} dispatched"]
    expected = [step.format(number) for number in (1, 2) for step in steps]
    assert record_fetches(1, concurrency=2, max_messages=9) == expected


def test_each_fetch_requests_half_of_the_worker_capacity() -> None:
    for concurrency, fills_demand, expected in (
        (1, True, [(32, 1), (32, 0)]),
        (16, True, [(40, 16), (39, 0)]),
        (1, False, [(32, 1), (32, 0)]),
        (16, False, [(40, 16), (40, 15)]),
    ):
        client = FakeClient("a", [], fills_demand=fills_demand)
        dispatcher, _ = make_dispatcher(client, concurrency=concurrency)
        for _ in expected:
            dispatcher._fetcher.fetch()
        actual = [(demand.groups, demand.free_threads) for demand in client.demands]
        assert actual == expected, (concurrency, fills_demand)


def test_next_fetch_is_delayed_while_prefetch_queue_is_over_half_full() -> None:
    dispatcher, prefetched = make_dispatcher(FakeClient("a", []), concurrency=1)
    for _ in range(MAX_PREFETCH // 2 + 1):
        prefetched.add(dummy_lease())

    dispatcher._fetcher.fetched_at = now = time.monotonic()
    assert dispatcher._next_fetch_at() == now + MAX_FETCH_DELAY_SECONDS
    prefetched.take()
    assert dispatcher._next_fetch_at() == 0


def test_fetch_reply_is_read_when_prefetch_queue_empties(monkeypatch) -> None:
    monkeypatch.setattr("groupqueue.worker.dispatch.dispatcher.MAX_FETCH_DELAY_SECONDS", 3600)
    client = FakeClient("a", [])
    dispatcher, prefetched = make_dispatcher(client, concurrency=1)
    in_flight = client.in_flight(1)
    prefetched.add(in_flight)

    handler = threading.Thread(
        target=lambda: dispatcher._events.put(prefetched.take() or in_flight)
    )
    handler.start()
    dispatcher._fetcher.fetch()

    handler.join()
    dispatcher._collect()
    assert client.finished == [in_flight]


def test_fetch_reply_is_read_when_the_delay_limit_is_reached() -> None:
    dispatcher, prefetched = make_dispatcher(FakeClient("a", events := []), concurrency=1)
    prefetched.add(dummy_lease())

    assert dispatcher._fetcher.fetch()

    assert events == ["a1 begins", "a1 ends"]


def test_wakeup_during_fetch_is_not_lost() -> None:
    empty = EmptyClient("a", [])
    dispatcher, prefetched = make_dispatcher(empty, concurrency=1)
    prefetched.add(dummy_lease())
    dispatcher._events.put(empty)

    assert dispatcher._fetcher.fetch()
    dispatcher._collect()

    assert (empty.has_wakeup, empty.next_due) == (True, 0.0)


def test_burst_worker_polls_again_if_handler_finishes_during_fetch() -> None:
    other, empty = FakeClient("a", []), EmptyClient("b", [])
    dispatcher, prefetched = make_dispatcher(other, empty, concurrency=1, burst=True)
    prefetched.add(dummy_lease())
    dispatcher._events.put(other.in_flight(1))

    assert dispatcher._fetcher.fetch()
    dispatcher._collect()

    assert (empty.is_drained, empty.next_due) == (False, 0.0)


def dummy_lease() -> InFlight:
    return InFlight(queue=None, lease=None, expires_at=0, renewed_at=0)  # type: ignore[arg-type]
