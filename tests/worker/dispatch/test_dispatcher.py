"""Tests for dispatching leases while the next fetch is in progress."""

from __future__ import annotations

import math
import time
from types import SimpleNamespace
from typing import Any

import pytest

from groupqueue.worker.call import CallResult
from groupqueue.worker.dispatch.dispatcher import MAX_FETCH_DELAY_SECONDS
from groupqueue.worker.dispatch.prefetch import MAX_PREFETCH
from tests.worker.dispatch.fake_dispatcher import (
    FakeClient,
    ScriptedWait,
    make_dispatcher,
    queue_calls,
)


@pytest.fixture(autouse=True)
def always_fast(monkeypatch: pytest.MonkeyPatch) -> None:
    """Treat handlers as fast regardless of machine load."""
    monkeypatch.setattr("groupqueue.worker.dispatch.prefetch.PREFETCH_WINDOW_SECONDS", 3600)


class FullClient(FakeClient):
    """A shard client whose fetches claim as many groups as were requested."""

    def claim(self, groups: int) -> None:
        for _ in range(groups):
            self.add_lease()


class EmptyClient(FakeClient):
    """A shard client whose fetches claim nothing."""

    def claim(self, groups: int) -> None:
        self.has_wakeup, self.is_drained, self.next_due = False, True, math.inf


def record_fetches(count: int, **options: Any) -> list[str]:
    """Run two rounds of fetches on `count` queues, and return the recorded events."""
    dispatcher, clients = make_dispatcher(*[FakeClient] * count, **options)
    for _ in range(2):
        dispatcher._fetch_due()
    return clients[0].events


def test_next_fetch_is_sent_before_fetched_messages_are_dispatched() -> None:
    expected = ["a1 begins", "a1 ends", "a2 begins", "a1 dispatched", "a2 ends"]
    assert record_fetches(1, concurrency=2) == expected


def test_leases_are_dispatched_before_fetching_another_queue() -> None:
    a_then_b = ["a1 begins", "a1 ends", "a1 dispatched", "b1 begins", "b1 ends"]
    b_then_a = ["b2 begins", "b1 dispatched", "b2 ends", "b2 dispatched", "a2 begins", "a2 ends"]
    assert record_fetches(2, concurrency=4) == a_then_b + b_then_a


def test_max_messages_disables_pipelining() -> None:
    steps = ["a{} begins", "a{} ends", "a{} dispatched"]
    expected = [step.format(number) for number in (1, 2) for step in steps]
    assert record_fetches(1, concurrency=2, max_messages=9) == expected


def test_each_fetch_requests_half_of_the_worker_capacity() -> None:
    for concurrency, kind, expected in (
        (1, FullClient, [(32, 1), (32, 0)]),
        (16, FullClient, [(40, 16), (39, 0)]),
        (1, FakeClient, [(32, 1), (32, 0)]),
        (16, FakeClient, [(40, 16), (40, 15)]),
    ):
        dispatcher, [client] = make_dispatcher(kind, concurrency=concurrency)
        for _ in expected:
            dispatcher._fetch_due()
        assert client.demands == expected, (concurrency, kind)


def test_next_fetch_is_delayed_while_prefetch_queue_is_over_half_full(monkeypatch) -> None:
    monkeypatch.setattr("groupqueue.worker.dispatch.prefetch.PREFETCH_TIMEOUT_SECONDS", 3600)
    dispatcher, [client] = make_dispatcher(EmptyClient, concurrency=1)

    def fetches_at(now: float) -> bool:
        clock = SimpleNamespace(monotonic=lambda: now)
        monkeypatch.setattr("groupqueue.worker.dispatch.dispatcher.time", clock)
        client.events.clear()
        dispatcher.wake(client)
        dispatcher._step()
        return bool(client.events)

    assert fetches_at(1.0)
    queue_calls(client, MAX_PREFETCH // 2 + 1)

    delay_ends_at = 1.0 + MAX_FETCH_DELAY_SECONDS
    assert not fetches_at(math.nextafter(delay_ends_at, 0))
    assert fetches_at(delay_ends_at)
    assert not fetches_at(delay_ends_at)  # Each fetch starts a new delay.
    assert dispatcher.table.start_next()
    assert fetches_at(delay_ends_at)


def test_fetch_reply_is_read_when_prefetch_queue_empties(monkeypatch) -> None:
    wait = ScriptedWait(monkeypatch)
    dispatcher, [client] = make_dispatcher(FakeClient, concurrency=2)
    queue_calls(client, 1)
    wait.steps = [lambda: client.events.append("waiting"), dispatcher.pool._next_sync_call]

    dispatcher._fetch_due()

    assert wait.is_woken == [False, True]
    assert client.events == ["a1 begins", "waiting", "a1 ends"]


def test_fetch_reply_is_read_when_the_delay_limit_is_reached() -> None:
    dispatcher, [client] = make_dispatcher(FakeClient, concurrency=1)
    queue_calls(client, 1)

    assert dispatcher._fetch_due()

    assert client.events == ["a1 begins", "a1 ends"]


def test_wakeup_during_fetch_is_not_lost() -> None:
    dispatcher, [empty] = make_dispatcher(EmptyClient, concurrency=1)
    queue_calls(empty, 1)
    dispatcher.wake(empty)

    assert dispatcher._fetch_due()
    dispatcher._collect()

    assert (empty.has_wakeup, empty.next_due) == (True, 0.0)


def test_burst_worker_polls_again_if_handler_finishes_during_fetch(monkeypatch) -> None:
    dispatcher, [other, empty] = make_dispatcher(
        EmptyClient, EmptyClient, concurrency=1, burst=True
    )
    [call] = queue_calls(other, 1)
    assert dispatcher.table.start_next() is call
    finish_fetch = empty.finish_fetch

    def finish_call_first(fetch: Any) -> None:
        dispatcher.table.finish(call, CallResult(call.deliveries, 0.0))
        finish_fetch(fetch)

    monkeypatch.setattr(empty, "finish_fetch", finish_call_first)
    empty.has_wakeup = True

    assert dispatcher._fetch_due()
    assert empty.is_drained
    dispatcher._check_limits(time.monotonic())

    assert (empty.is_drained, empty.next_due) == (False, 0.0)


@pytest.mark.parametrize(("is_connected", "groups"), [(True, 0), (False, 1)])
def test_isolation_process_settles_before_claiming_except_in_an_outage(is_connected, groups):
    dispatcher, [client, _] = make_dispatcher(FakeClient, FakeClient, is_isolated=True)
    client.add_lease()
    dispatcher.table.give_back(dispatcher.table.take_claimed())
    client.is_connected = is_connected

    assert dispatcher._groups_to_claim() == groups


def test_claims_are_reported_before_decoding_can_crash_the_process() -> None:
    dispatcher, [client] = make_dispatcher(
        FakeClient, max_messages=9, on_claimed=lambda left: client.events.append(f"{left} left")
    )

    dispatcher._fetch_due()

    assert client.events[:4] == ["a1 begins", "a1 ends", "8 left", "a1 dispatched"]
