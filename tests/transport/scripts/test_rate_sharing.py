"""Tests for how a concurrent group's retries and new messages share a rate limit."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import groupby
from typing import Any

import pytest
import redis

from groupqueue import get_queue, publish
from groupqueue.conf import get_config
from groupqueue.core import calls
from groupqueue.core.messages import Lease
from groupqueue.core.settlements import Settlement
from tests.management.conftest import run_cli
from tests.reports.problem_site import Site

pytestmark = pytest.mark.slow

HOUR_MS = 3_600_000


class HourlyQueue:
    """The default queue, with a clock that only advances in `run`."""

    def __init__(self, client: redis.Redis) -> None:
        self.client = client
        self.queue = get_queue()
        self.shards = 1

    def add_backlog(self, group: str = "calls", rate: str = "1/h", count: int = 40) -> None:
        self.queue.set_rate(rate, group)
        for _ in range(count):
            publish("call", {}, group=group, width=4)

    def run(self, settle: Callable[[Lease], Settlement], *, after_hours: int = 1) -> list[Lease]:
        """Let time pass, then deliver and settle all that the rates allow."""
        self.client.incrby("clock", after_hours * HOUR_MS * 1000)
        delivered: list[Lease] = []
        for index in range(self.shards):
            prefix = get_config("default").shards.prefix(index)
            leases: list[Lease] = []
            while leases := self._fetch(prefix, [settle(lease) for lease in leases]):
                delivered += leases
        return delivered

    def _fetch(self, prefix: str, settlements: list[Settlement]) -> list[Lease]:
        self.client.incrby("clock", 10)
        call = calls.worker.fetch(prefix, "worker", settlements, 50, visibility_ms=HOUR_MS)
        return list(self.queue.perform(call).leases)


@pytest.fixture
def hourly(
    default_client: redis.Redis, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> Iterator[HourlyQueue]:
    site = Site(default_client, settings, monkeypatch)
    default_client.set("clock", site.ms_ago(0) * 1000)
    site.replace_clock('{ 0, redis.call("GET", "clock") }')
    yield HourlyQueue(default_client)
    assert not get_queue().check_integrity().faults


def fail(lease: Lease) -> Settlement:
    return Settlement.retry(lease, 0, "502")


def snooze(lease: Lease) -> Settlement:
    return Settlement.snooze(lease, 0)


def fail_once(lease: Lease) -> Settlement:
    return Settlement.ack(lease) if lease.failures else fail(lease)


def fail_and_then_snooze(lease: Lease) -> Settlement:
    return snooze(lease) if lease.failures else fail(lease)


@pytest.mark.parametrize(("tenants", "shards"), [(1, 1), (12, 1), (12, 3)])
def test_first_retry_goes_before_the_backlog(
    hourly: HourlyQueue, tenants: int, shards: int
) -> None:
    if shards > 1:
        assert run_cli("reshard", f"--to={shards}", "--allow-previous").code == 0
        hourly.shards = shards
    for number in range(tenants):
        hourly.add_backlog(f"tenant-{number}", count=5)

    for failures in [0, 1] * 4:
        assert [lease.failures for lease in hourly.run(fail_once)] == [failures] * tenants


@pytest.mark.parametrize(("queue_rate", "group_rate"), [("1/h", "none"), ("1/h:3", "1/h")])
def test_retry_keeps_its_place_under_the_rate_of_the_queue(
    hourly: HourlyQueue, queue_rate: str, group_rate: str
) -> None:
    hourly.queue.set_rate(queue_rate)
    hourly.add_backlog(rate=group_rate)
    [failed] = hourly.run(fail)

    first, second = hourly.run(Settlement.ack) + hourly.run(Settlement.ack)

    assert failed.id in (first.id, second.id)


@pytest.mark.parametrize("settle", [fail, snooze, fail_and_then_snooze])
@pytest.mark.parametrize(("rate", "hours"), [("1/h", 1), ("1/h", 2), ("1/h:3", 1)])
def test_calls_that_never_finish_share_the_rate_with_new_ones(
    hourly: HourlyQueue, settle: Callable[[Lease], Settlement], rate: str, hours: int
) -> None:
    hourly.add_backlog(rate=rate)
    endless = {lease.id for lease in hourly.run(settle)}

    def finish_others(lease: Lease) -> Settlement:
        return settle(lease) if lease.id in endless else Settlement.ack(lease)

    leases = [lease for _ in range(40) for lease in hourly.run(finish_others, after_hours=hours)]

    assert len(leases) == 40
    are_new = [lease.id not in endless for lease in leases[10:]]  # After the first retries.
    assert 12 <= sum(are_new) <= 18
    assert max(len(list(run)) for _, run in groupby(are_new)) <= 5


def test_new_calls_get_a_quarter_of_the_rate_if_every_call_fails(hourly: HourlyQueue) -> None:
    hourly.add_backlog()

    leases = [lease for _ in range(40) for lease in hourly.run(fail)]

    assert 9 <= sum(not lease.failures for lease in leases) <= 12


def test_rate_change_makes_a_deferred_first_retry_due(hourly: HourlyQueue) -> None:
    hourly.add_backlog(count=1)
    [failed] = hourly.run(fail)

    hourly.queue.set_rate("none", "calls")

    assert [lease.id for lease in hourly.run(Settlement.ack, after_hours=0)] == [failed.id]


def test_retry_now_leaves_a_deferred_first_retry_to_the_rate(hourly: HourlyQueue) -> None:
    hourly.add_backlog(count=1)
    hourly.run(fail)

    assert not hourly.queue.retry("calls")
