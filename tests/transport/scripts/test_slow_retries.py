"""Tests for the lines in which the retries of slow failures wait for a turn."""

from __future__ import annotations

from typing import NamedTuple

import pytest
import redis

from groupqueue import get_queue, publish
from groupqueue.conf import get_config
from groupqueue.core import calls
from groupqueue.core.calls.worker import Preference
from groupqueue.core.calls.worker.lease_rows import decode_lease, decode_waited_ms
from groupqueue.core.messages import Lease
from groupqueue.core.rate_limits import Rates, parse_rate
from groupqueue.core.settlements import Settlement
from groupqueue.transport.connections import get_transport
from groupqueue.worker.dispatch.retry_share import UNLIMITED_TURNS
from support.servers import wait_until
from tests.management.conftest import run_cli
from tests.reports.problem_site import Site

HOUR_MS = 3_600_000


class Shard:
    """The default queue, as a worker's fetches see it."""

    def __init__(self, client: redis.Redis) -> None:
        self.client = client
        self.queue = get_queue()

    def key(self, name: str) -> str:
        return f"{self.queue.prefix}:{name}"

    def fetch(self, *settlements: Settlement, groups=0, turns=0, **options) -> list[Lease]:
        options |= {"turns": turns, "visibility_ms": HOUR_MS, "decode_leases": False}
        call = calls.worker.fetch(self.queue.prefix, "worker", settlements, groups, **options)
        self.reply = self.queue.perform(call)
        return [decode_lease(row) for row in self.reply.rows]

    def claim(self, groups=10, **options) -> list[str]:
        return [lease.group for lease in self.fetch(groups=groups, **options)]

    def fail(self, *leases: Lease, note="outage slow", delay=0) -> None:
        self.fetch(
            *(Settlement.retry(lease, delay, "hung")._replace(note=note) for lease in leases)
        )

    def add_retries(self, *groups: str, **options) -> None:
        for group in groups:
            publish("charge", {}, group=group, **options)
            self.fail(*self.fetch(groups=1))

    def backdate(self, group: str, *, failing_ms: int = 0, waiting_ms: int = 0) -> None:
        """Move a retry's first failure and its due time into the past."""
        message_id, first_ms, waited_ms, *_ = self.client.hget(self.key("slow"), group).split()
        due_ms = int(first_ms) - waiting_ms
        record = b" ".join([message_id, b"%d" % (due_ms - failing_ms), waited_ms, b"0 0"])
        self.client.hset(self.key("slow"), group, record)
        self.client.zadd(self.key("ready:0"), {group: due_ms})


@pytest.fixture
def shard(default_client):
    shard = Shard(default_client)
    yield shard
    assert not shard.queue.check_integrity().faults


@pytest.fixture
def pass_time(default_client, settings, monkeypatch):
    """Stop the clock of the scripts, and return a function that advances it by some seconds."""
    site = Site(default_client, settings, monkeypatch)
    default_client.set("clock", site.ms_ago(0) * 1000)
    site.replace_clock('{ 0, redis.call("GET", "clock") }')
    return lambda seconds: default_client.incrby("clock", round(seconds * 1e6))


def test_new_group_passes_any_number_of_due_retries(shard):
    groups = [f"order-{number}" for number in range(800)]
    for group in groups:
        publish("charge", {}, group=group)
    while leases := shard.fetch(groups=400):
        shard.fail(*leases, delay=3600)
    shard.client.zadd(shard.key("ready:0"), dict.fromkeys(groups, 1))
    publish("mail", {}, group="mail")

    assert (shard.claim(), shard.reply.wait_ms) == ([], 0)  # One call moves only 500.
    assert shard.claim() == ["mail"]
    assert shard.reply.wait_ms > 0
    assert len(shard.claim(turns=3)) == shard.reply.used_turns == 3
    assert shard.reply.has_waiting_retries


def test_waiting_uses_no_attempt_and_keeps_the_order(shard):
    shard.add_retries("order")
    publish("ship", {}, group="order")
    counters = shard.queue.snapshot().counters

    assert shard.claim() == shard.claim() == []
    assert shard.queue.snapshot().counters == counters
    [lease] = shard.fetch(groups=5, turns=5)
    assert (b"charge" in lease.payload, lease.deliveries, lease.outages) == (True, 2, 1)
    [lease] = shard.fetch(Settlement.ack(lease), groups=5)
    assert b"ship" in lease.payload
    assert not shard.client.exists(shard.key("slow"), shard.key("retries:0"))


def test_quick_failure_only_needs_a_turn_after_a_slow_one(shard):
    shard.add_retries("overloaded")
    publish("charge", {}, group="refused")
    shard.fail(*shard.fetch(groups=2, turns=1), note="")

    assert shard.claim() == ["refused"]
    assert shard.claim(turns=1) == ["overloaded"]


def test_recent_failure_passes_an_outage_for_a_limited_time(shard):
    shard.add_retries("outage", "overdue", "recent")
    shard.backdate("outage", failing_ms=2 * HOUR_MS, waiting_ms=HOUR_MS)
    shard.backdate("overdue", failing_ms=2 * HOUR_MS, waiting_ms=3 * HOUR_MS)

    assert shard.claim(turns=3) == ["overdue", "recent", "outage"]
    assert [decode_waited_ms(row) // HOUR_MS for row in shard.reply.rows] == [3, 0, 1]


def test_recovered_retry_does_not_count_its_wait_twice(shard):
    shard.add_retries("order")
    shard.backdate("order", waiting_ms=HOUR_MS)
    assert shard.claim(turns=1) == ["order"]
    publish("mail", {}, group="backlog")
    shard.client.zincrby(shard.key("ready:0"), -HOUR_MS, "backlog")

    get_transport("default").recover("worker", 0)  # This puts it ahead of the backlog.

    assert sorted(shard.claim(turns=1)) == ["backlog", "order"]
    assert max(map(decode_waited_ms, shard.reply.rows)) // HOUR_MS == 1


def test_tiers_share_the_turns_by_priority(shard):
    shard.add_retries("low")
    shard.add_retries("high", priority=4)

    assert shard.claim(turns=1, preference=Preference(preferred=1)) == ["high"]
    assert shard.claim(turns=1, preference=Preference(min_tier=1)) == []
    assert not shard.reply.has_waiting_retries
    assert shard.claim(turns=1) == ["low"]


def test_retries_do_not_take_all_of_a_rate_limit(shard):
    shard.add_retries("a", "b")
    publish("mail", {}, group="mail")
    shard.client.zincrby(shard.key("ready:0"), -1, "mail")
    shard.backdate("a", waiting_ms=HOUR_MS)
    shard.backdate("b", waiting_ms=HOUR_MS)
    shard.fail(*shard.fetch(groups=1, turns=1))

    assert shard.claim(turns=1, rates=Rates(parse_rate("1/h"), None)) == ["mail"]


def test_retries_leave_half_of_the_slots_until_they_succeed(shard):
    shard.add_retries(*["hooks"] * 8, width=4)
    first, second = shard.fetch(groups=10, turns=10)
    assert not shard.reply.has_waiting_retries  # More turns wouldn't help.

    publish("charge", {}, group="hooks", width=4)
    [healthy] = shard.fetch(groups=10, turns=10)
    assert healthy.failures == 0

    acks = map(Settlement.ack, (first, second, healthy))
    assert len(shard.fetch(*acks, groups=10, turns=UNLIMITED_TURNS)) == 4


class Rest(NamedTuple):
    seconds: float
    attempt_seconds: float
    waiting_retries: int = 1
    rate: str | None = None
    """If there is none, the group has a single slot."""


@pytest.mark.parametrize(
    "rest",
    [
        Rest(0.3, attempt_seconds=0.3),
        Rest(10, attempt_seconds=60),
        Rest(0.3, attempt_seconds=0.3, waiting_retries=30),
        Rest(4, attempt_seconds=1, waiting_retries=3),
        Rest(10, attempt_seconds=1, waiting_retries=30),
        Rest(2.3, attempt_seconds=0.3, rate="1/s"),
        Rest(124, attempt_seconds=4, rate="1/m"),
    ],
    ids=str,
)
@pytest.mark.parametrize("moment", ["during", "after", "before the clock jumped back"])
def test_other_calls_go_first_if_a_limit_cannot_be_divided(pass_time, shard, rest, moment):
    shard.add_retries(*["hooks"] * (1 + rest.waiting_retries), width=4)
    [retry] = shard.fetch(groups=1, turns=1)
    pass_time(rest.attempt_seconds)
    publish("charge", {}, group="hooks", width=4 if rest.rate else 1)
    if not rest.rate:
        assert shard.claim(turns=1) == []  # The other retries now wait for the slot.
    shard.fail(retry, delay=3600)
    pass_time(rest.seconds * (1.1 if moment == "after" else 0.9))
    if moment == "before the clock jumped back":
        shard.client.incrbyfloat(shard.key("retried:/hooks"), HOUR_MS)

    [lease] = shard.fetch(groups=1, turns=1, rates=Rates(None, rest.rate and parse_rate(rest.rate)))
    assert (lease.failures == 0) == (moment == "during")


def test_retry_keeps_waiting_for_a_turn_in_its_new_tier(shard):
    shard.add_retries("order")
    shard.queue.set_tier("order", 4)

    assert shard.claim() == []
    assert shard.claim(turns=1) == ["order"]


def test_retry_now_needs_no_turn(shard):
    shard.add_retries("a", "b")
    shard.queue.retry("b")

    assert shard.claim() == ["b"]
    assert shard.claim(turns=5) == ["a"]


def test_paused_and_purged_groups_leave_the_line(shard):
    shard.add_retries("paused", "purged", "waiting")
    shard.queue.pause("paused")
    shard.queue.purge("purged")

    assert shard.claim(turns=5) == ["waiting"]
    shard.queue.resume("paused")
    assert shard.claim() == []
    assert shard.claim(turns=1) == ["paused"]


def test_retry_expires_while_it_waits(shard):
    shard.add_retries("order", expires_in=0.2)
    publish("ship", {}, group="order")

    wait_until(shard.claim, "the next message")
    assert shard.queue.snapshot().counters["expired"] == 1


def test_step_behind_a_waiting_retry_starts_as_soon_as_that_expires(pass_time, shard):
    shard.add_retries("order", expires_in=20)
    publish("ship", {}, group="order")
    assert shard.claim() == []

    pass_time(21)  # Parking lasts for at least 30 seconds.

    [lease] = shard.fetch(groups=1)
    assert b"ship" in lease.payload


def test_lease_that_is_given_back_needs_another_turn(shard):
    shard.add_retries("order")
    [lease] = shard.fetch(groups=1, turns=1)

    assert shard.fetch(Settlement.unclaim(lease, *shard.reply.places), groups=1) == []
    assert shard.claim(turns=1) == ["order"]


def test_caller_without_a_share_claims_every_retry(shard):
    shard.add_retries("a", "b")

    assert shard.claim(turns=None) == ["a", "b"]


def test_transport_claims_a_retry_that_a_worker_has_parked(shard):
    shard.add_retries("order")
    assert shard.claim() == []

    lease = get_transport().claim("consumer", 60)
    assert (lease.group, lease.failures) == ("order", 1)


def test_waiting_retries_count_for_autoscaling(shard):
    shard.add_retries("a", "b")

    assert shard.queue.snapshot().runnable == 2


def test_resharding_moves_the_waiting_retries(shard):
    groups = [f"order-{number}" for number in range(8)]
    shard.add_retries(*groups)
    assert run_cli("reshard", "--to=2", "--allow-previous").code == 0
    assert run_cli("reshard", "--to=1", "--yes").code == 0

    assert shard.claim() == []
    assert sorted(shard.claim(turns=10)) == groups


def test_waiting_retries_are_due_in_their_new_shard(shard):
    groups = [f"order-{number}" for number in range(8)]
    shard.add_retries(*groups)
    assert shard.claim() == []
    assert run_cli("reshard", "--to=2", "--allow-previous").code == 0

    prefix = get_config("default").shards.prefix(1)
    call = calls.worker.fetch(prefix, "worker", [], 10, visibility_ms=HOUR_MS, turns=10)
    moved = [lease.group for lease in shard.queue.perform(call).leases]
    assert moved
    assert sorted(moved + shard.claim(turns=10)) == groups


def test_earlier_release_finds_the_retry_within_a_minute(shard):
    shard.add_retries("order")
    seconds, _ = shard.client.time()

    assert shard.client.zscore(shard.key("ready:0"), "order") <= (seconds + 60) * 1000
