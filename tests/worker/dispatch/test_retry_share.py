"""Tests for the number of turns that a process offers, and for what waiting costs a message."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from groupqueue import handler, publish
from groupqueue.core.settlements import Settlement
from groupqueue.worker.call import AttemptOutcome, CallResult
from groupqueue.worker.dispatch import retry_share
from groupqueue.worker.dispatch.retry_share import UNLIMITED_TURNS, RetryShare
from tests.worker.local_worker import LocalWorker

pytestmark = pytest.mark.usefixtures("default_client")


@pytest.fixture(autouse=True)
def charge():
    @handler("hanging.charge", retry_for="10m")
    def charge(delivery):
        raise TimeoutError


def claim(worker: LocalWorker, *, waited_ms: int):
    publish("hanging.charge", {}, group=f"order-{len(worker.table)}")
    [owned] = worker.claim()
    owned.waited_ms = waited_ms
    return owned


def end_retry(worker: LocalWorker, share: RetryShare, *, fails: bool, seconds: float = 30) -> None:
    call = worker.start(claim(worker, waited_ms=1))
    result = CallResult(call.deliveries, seconds)
    if fails:
        result = CallResult(
            (), seconds, AttemptOutcome.FAILED, Settlement.retry(call.leases[0].lease, 1)
        )
    worker.table.finish(call, share.record_result(call, result))


def test_rest_ends_although_other_work_never_does(monkeypatch):
    worker = LocalWorker()
    share = RetryShare(worker.table)
    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now)
    monkeypatch.setattr(retry_share, "time", clock)
    end_retry(worker, share, fails=True)

    clock.now = 29
    assert share.offer_turns(worker.create_client()) == 0
    clock.now = 31
    assert share.offer_turns(worker.create_client()) == 1


def test_quick_failures_do_not_change_the_share():
    worker = LocalWorker()
    share = RetryShare(worker.table)
    for _ in range(4):
        end_retry(worker, share, fails=True, seconds=0)

    assert share.offer_turns(worker.create_client()) == 1


@pytest.mark.parametrize(("busy", "turns"), [(0, 4), (1, 3), (7, 2)])
def test_successes_lift_the_limit_until_a_retry_fails_slowly(busy, turns):
    worker = LocalWorker(concurrency=8)
    share = RetryShare(worker.table)
    for _ in range(busy):
        worker.start(claim(worker, waited_ms=0))
    for _ in range(14):
        end_retry(worker, share, fails=False)
    assert share.offer_turns(worker.create_client()) == UNLIMITED_TURNS

    end_retry(worker, share, fails=True)
    assert share.offer_turns(worker.create_client()) == turns - 1
    share.end_rests()
    assert share.offer_turns(worker.create_client()) == turns


@pytest.mark.parametrize(
    ("failing_minutes", "waited_minutes", "is_retried"),
    [(30, 0, False), (30, 15, False), (30, 25, True), (90, 85, False)],
)
def test_up_to_an_hour_of_waiting_extends_a_time_limit(failing_minutes, waited_minutes, is_retried):
    worker = LocalWorker()
    owned = claim(worker, waited_ms=waited_minutes * 60_000)
    since_ms = owned.lease.token // 1000 - failing_minutes * 60_000
    owned.lease = owned.lease._replace(
        deliveries=2, failures=1, outages=1, failing_since_ms=since_ms, outage_since_ms=since_ms
    )

    worker.run_call(worker.start(owned))

    assert (worker.outcomes == ["retry"]) == is_retried
