"""Tests that an idle relay is cheap, and still notices everything in its next poll."""

from __future__ import annotations

import math
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from groupqueue import get_queue, publish
from groupqueue.exceptions import ServerUnavailable
from groupqueue.outbox import relay
from groupqueue.outbox.durable import checkpoints, idleness, state
from groupqueue.outbox.durable.rows import KeptRows
from groupqueue.outbox.models import KeptMessage
from groupqueue.outbox.senders import commit
from groupqueue.testing import run_until_empty
from groupqueue.transport.connections import get_transport
from tests.durable.conftest import (
    ALL_DATABASES,
    count_rows,
    get_check_number,
    new_relay,
    payloads,
    record,
)


class Poller:
    """Polls as a worker's relay does, a second apart."""

    def __init__(self, clock: SimpleNamespace) -> None:
        self._clock = clock
        self.table = relay.TableRelay("default", "default", "relay", get_transport())

    def poll(self, seconds: float = 1) -> tuple[int, int]:
        """Return the numbers of queries and Redis calls."""
        self._clock.now += seconds
        transport = get_transport()
        with (
            CaptureQueriesContext(connection) as queries,
            mock.patch.object(transport, "perform", wraps=transport.perform) as perform,
        ):
            self.table.poll(if_due=True)
        return len(queries), perform.call_count

    def become_idle(self) -> None:
        costs = [self.poll() for _ in range(5)]
        assert costs[-1] == (1, len(get_queue().shards.prefixes))


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(relay, "time", clock)
    monkeypatch.setattr(idleness, "time", clock)
    monkeypatch.setattr(relay.InboxPruner, "prune", lambda *_: None)  # It has its own interval.
    monkeypatch.setattr("groupqueue.outbox.durable.keeper.SLICE_SECONDS", 3600)
    return clock


@pytest.fixture
def poller(clock: SimpleNamespace) -> Poller:
    poller = Poller(clock)
    poller.become_idle()
    return poller


def read_state() -> dict[bytes, Any]:
    [page] = state.read_pages("default", "default")
    return page


@ALL_DATABASES
@pytest.mark.parametrize("shards", [1, 2])
def test_next_poll_sends_restores_and_deletes(
    configure, clock, snapshots, monkeypatch, shards
) -> None:
    configure(SHARDS=shards)
    poller = Poller(clock)
    poller.become_idle()
    before = snapshots.save()

    monkeypatch.setattr(commit, "MAX_PAGES", 0)
    publish("t", 1, group="group")
    assert payloads() == []
    poller.poll()
    assert payloads() == [1]

    for lose in (lambda: snapshots.restore(before), snapshots.flush):
        poller.become_idle()
        lose()
        poller.poll()
        assert payloads() == [1]

    poller.become_idle()
    record()
    run_until_empty()
    poller.poll()
    assert count_rows() == (0, 0)


@pytest.mark.usefixtures("kept_at_once")
def test_row_that_is_kept_and_lost_between_polls_is_restored(poller, snapshots) -> None:
    publish("t", 0, group="other")
    KeptMessage.objects.update(id=100)
    poller.become_idle()
    before = snapshots.save()
    message_id = publish("t", 1, group="group")
    # Rows don't become visible in order of key, so the highest key may not change.
    KeptMessage.objects.filter(message_id=message_id).update(id=50)
    snapshots.restore(before)

    poller.poll()

    assert payloads() == [1]


def test_next_poll_mirrors_each_control(poller) -> None:
    queue = get_queue()
    for name, change in (
        (b"Pgroup", lambda: queue.pause("group")),
        (b"Pgroup", lambda: queue.resume("group")),
        (b"Rgroup", lambda: queue.set_rate("1/s", group="group")),
        (b"Rgroup", lambda: queue.set_rate("2/s", group="group")),
        (b"N0", lambda: queue.pause_topic("first")),
        (b"N0", lambda: queue.pause_topic("second")),
        (b"S0", queue.stop),
    ):
        before = read_state().get(name)
        change()
        poller.poll()
        assert read_state().get(name) != before
        poller.become_idle()


def test_next_poll_sweeps_after_a_removal_without_a_journal(poller, default_client) -> None:
    publish("t", 1, group="group")
    poller.become_idle()
    default_client.delete(f"{get_queue().prefix}:q:group")
    default_client.hincrby(f"{get_queue().prefix}:stats", "purged")

    poller.poll()
    poller.poll()

    assert count_rows() == (0, 0)


def test_next_poll_checks_all_rows_again_on_request(poller) -> None:
    publish("t", 1, group="group")
    poller.become_idle()
    checkpoints.restart(KeptRows("default", "default"))

    poller.poll()

    assert KeptMessage.objects.get().checked == get_check_number()


def test_failed_poll_is_repeated_although_nothing_has_changed(poller) -> None:
    get_queue().pause("group")
    with mock.patch.object(state, "read", side_effect=RuntimeError):
        poller.poll()
    assert poller.table.is_failing

    poller.poll()

    assert b"Pgroup" in read_state()


def test_idle_relay_still_records_its_presence(poller) -> None:
    state.write("default", "default", {state.RELAYED_AT: 1})

    poller.poll(idleness.MAX_SKIPPED_SECONDS)

    assert read_state()[state.RELAYED_AT] > 1


def test_follower_asks_again_when_the_lease_may_have_expired(clock, default_client) -> None:
    lease = f"{get_queue().prefix}:relay:{KeptRows('default', 'default').database}"
    default_client.set(lease, "leader", ex=3600)
    follower = Poller(clock)
    follower.poll()
    assert [follower.poll(), follower.poll()] == [(0, 0), (0, 0)]

    default_client.delete(lease)
    follower.poll()

    assert follower.table.is_leader


@pytest.mark.parametrize("slices", [1, 2, 3])
def test_finishing_an_outdated_pass_does_not_count_as_a_full_poll(
    poller, snapshots, monkeypatch, slices
) -> None:
    replica = snapshots.save()  # It names the poller as the leader.
    with monkeypatch.context() as patch:
        patch.setattr("groupqueue.outbox.durable.keeper.SLICE_SECONDS", -math.inf)
        patch.setattr(relay, "MAX_POLL_SECONDS", -1)
        for _ in range(slices):
            poller.table.poll()
    poller.table.resign()
    with mock.patch.object(poller.table, "_request_turn", return_value=False):
        poller.poll()
    get_queue().pause("group")
    publish("t", 0, group="group")
    other = new_relay("other")
    for _ in range(3):
        other.poll(leader_only=False)
    snapshots.restore(replica)

    for _ in range(2):
        poller.poll(seconds=4)

    assert (payloads(), get_queue().explain("group").group.state) == ([0], "paused")


@pytest.mark.parametrize(("script", "published"), [("read_controls", []), ("check_kept", [0])])
def test_poll_in_which_a_shard_failed_does_not_count_as_a_full_poll(
    poller, snapshots, default_client, script, published
) -> None:
    replica = snapshots.save()
    get_queue().pause("paused")
    for payload in published:
        publish("t", payload, group="group")
    poller.become_idle()
    snapshots.restore(replica)
    transport = get_transport()
    perform = transport.perform

    def fail_script(call):
        if call.script == script:
            raise ServerUnavailable("the reply was lost")
        return perform(call)

    with mock.patch.object(transport, "perform", fail_script):
        for _ in range(3):
            poller.poll()
    poller.poll()

    assert payloads() == published
    assert default_client.hexists(f"{get_queue().prefix}:paused", "paused")
    poller.become_idle()
