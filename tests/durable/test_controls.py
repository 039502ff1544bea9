"""Tests that stops, pauses, rate limits and other decisions survive a loss like messages do."""

from __future__ import annotations

import contextlib
import datetime
import itertools
import math
from typing import Any

import pytest
from django.db import OperationalError, connection, transaction

from groupqueue import Delivery, get_queue, handler, publish
from groupqueue.core import calls
from groupqueue.core.inspection.dead_letters import DeadLetterFilter
from groupqueue.exceptions import ServerUnavailable
from groupqueue.outbox import queries
from groupqueue.outbox.durable import controls, journal, state
from groupqueue.outbox.durable.rows import KeptRows
from groupqueue.outbox.models import QueueState
from groupqueue.outbox.sliced_flows import SlicedFlow
from groupqueue.testing import run_until_empty
from groupqueue.transport.connections import get_transport
from groupqueue.transport.redis import RedisTransport
from support.servers import wait_for_next_ms
from tests.durable.conftest import (
    ALL_DATABASES,
    count_rows,
    payloads,
    publish_range,
    record,
    relay,
)
from tests.shards.conftest import group_in_shard, reshard

MOVING, STAYING = group_in_shard(1, of=2), group_in_shard(0, of=2)


def claim() -> Any:
    return get_transport().claim("worker", 60)


def paused_groups() -> dict[str, str]:
    return {group.group: group.held_reason for group in get_queue().blocked_groups().groups}


def read_rates(client: Any) -> dict[bytes, bytes]:
    return client.hgetall(f"{get_queue().prefix}:rates")


@ALL_DATABASES
@pytest.mark.parametrize("restorer", ["relay", "publisher"])
def test_controls_are_restored_before_the_messages(
    snapshots, default_client, monkeypatch, restorer
) -> None:
    queue = get_queue()
    for group in ("paused \N{ROCKET}", "limited"):
        publish_range(2, group)
    queue.pause("paused \N{ROCKET}", "refund \N{ROCKET}")
    queue.set_rate("1/h", group="limited")
    queue.set_rate("1000/s")
    queue.stop("maintenance")
    relay()
    rates, stopped_since = read_rates(default_client), queue.snapshot().stopped_since
    snapshots.flush()
    perform = RedisTransport.perform

    def claim_after_each_call(self: RedisTransport, call: calls.ScriptCall[Any]) -> Any:
        result = perform(self, call)
        assert call.script == "claim" or claim() is None
        return result

    with monkeypatch.context() as patch:
        patch.setattr(RedisTransport, "perform", claim_after_each_call)
        if restorer == "relay":
            relay()
        for group in ("paused \N{ROCKET}", "limited"):
            publish("t", 2, group=group)

    assert paused_groups() == {"paused \N{ROCKET}": "refund \N{ROCKET}"}
    assert (read_rates(default_client), queue.snapshot().stopped_since) == (rates, stopped_since)
    queue.start()
    handled = record()
    run_until_empty()
    assert handled == [0]
    assert not queue.check_integrity().faults


def test_controls_need_no_database_and_removals_are_mirrored(snapshots, default_client) -> None:
    queue = get_queue()

    def refuse(*_: object) -> None:
        raise OperationalError("connection refused")

    with connection.execute_wrapper(refuse):
        for group in "abc":
            queue.pause(group)
        queue.stop()
        queue.set_rate("1/h", group="a")
    relay()
    with connection.execute_wrapper(refuse):
        queue.resume("a")
        queue.start()
        queue.set_rate(None, group="a")
    default_client.hdel(f"{queue.prefix}:paused", "b")  # As any release does.
    relay()
    snapshots.flush()
    relay()

    assert (list(paused_groups()), read_rates(default_client)) == (["c"], {})
    assert queue.snapshot().stopped_since is None


def test_halts_are_not_mirrored_but_a_pause_behind_one_is(snapshots) -> None:
    @handler("t", max_attempts=1)
    def fail(delivery: Delivery) -> None:
        if delivery.group == "both":
            get_queue().pause("both", "wait")
        raise ValueError

    for group in ("halted", "both"):
        publish_range(1, group)
    run_until_empty(raise_errors=False)
    relay()
    snapshots.flush()
    relay()

    assert paused_groups() == {"both": "wait"}


def test_what_an_operator_does_after_the_loss_stands(snapshots, default_client) -> None:
    queue = get_queue()
    publish_range(1)
    queue.pause("group")
    queue.pause("other", "old")
    queue.set_rate("1/h")
    relay()
    snapshots.flush()

    queue.pause("other", "new")
    queue.set_rate("5/s")
    rates = read_rates(default_client)
    publish("t", 1, group="group")
    assert queue.resume("group")
    for _ in range(2):
        relay()
        assert (paused_groups(), read_rates(default_client)) == ({"other": "new"}, rates)
        snapshots.flush()


def test_snapshot_does_not_undo_a_pause_or_a_stricter_rate_limit(snapshots, default_client) -> None:
    queue = get_queue()
    queue.set_rate("100/s")
    relay()
    saved = snapshots.save()
    queue.set_rate("1/h")
    queue.pause("group")
    relay()
    rates = read_rates(default_client)

    snapshots.restore(saved)
    relay()

    assert (list(paused_groups()), read_rates(default_client)) == (["group"], rates)


def test_database_backup_does_not_bring_back_a_pause() -> None:
    get_queue().pause("group")
    relay()
    backup = list(QueueState.objects.all())
    get_queue().resume("group")
    for number in range(20):
        get_queue().set_rate(f"{number + 1}/s")
        relay()

    QueueState.objects.all().delete()
    QueueState.objects.bulk_create(backup)
    relay()

    assert paused_groups() == {}


@pytest.mark.parametrize("lost_call", range(1, 7))
def test_loss_while_many_controls_are_mirrored_or_restored_loses_none(
    snapshots, default_client, monkeypatch, lost_call
) -> None:
    monkeypatch.setattr(controls, "PAUSE_PER_PAGE_SECONDS", 0)
    paused = f"{get_queue().prefix}:paused"
    default_client.hset(paused, mapping={f"g{n}": "paused 1 why" for n in range(700)})
    relay()
    get_queue().pause("late")
    perform, seen = RedisTransport.perform, []

    def flush_twice(self: RedisTransport, call: calls.ScriptCall[Any]) -> Any:
        if call.script.endswith("_controls"):
            seen.append(call)
            if len(seen) in (lost_call, lost_call + 3):
                snapshots.flush()
        return perform(self, call)

    monkeypatch.setattr(RedisTransport, "perform", flush_twice)
    for _ in range(4):
        relay()

    assert len(set(default_client.hkeys(paused)) - {b"late"}) == 700


def suspend_mirror_pass(*, after_calls: int) -> SlicedFlow | None:
    """Return another relay's unfinished pass, or None if it needs no more than that many calls."""
    flow = SlicedFlow(controls.Mirror(KeptRows("default", "default")).run_pass)
    for _ in range(after_calls + 1):  # The first slice only prepares the first call.
        flow.run(get_transport(), deadline=0)
        if not flow.is_suspended:
            return None
    return flow


def finish_mirror_pass(flow: SlicedFlow) -> None:
    with contextlib.suppress(ServerUnavailable):  # Its marker may have been lost.
        flow.run(get_transport(), deadline=math.inf)


@ALL_DATABASES
@pytest.mark.parametrize("shards", [1, 2])
@pytest.mark.parametrize("is_first_pass", [True, False])
def test_pass_that_continues_after_a_loss_restores_the_current_controls(
    configure, snapshots, shards, is_first_pass
) -> None:
    """A relay that loses its turn continues its pass when it next leads, which a loss can cause."""
    configure(SHARDS=shards)
    queue, groups = get_queue(), [MOVING, STAYING]
    for count in itertools.count():
        snapshots.flush()
        QueueState.objects.exclude(name=state.PROVENANCE).delete()
        queue.stop()
        if not is_first_pass:
            relay()
            snapshots.flush()
        flow = suspend_mirror_pass(after_calls=count)
        if flow is None:
            break
        relay()
        queue.start()
        for group in groups:
            queue.pause(group)
        relay()
        snapshots.flush()
        queue.snapshot()  # Restores the layout, whose loss would make the pass start again.

        finish_mirror_pass(flow)
        if count == 0:  # No shard has been visited yet, so this pass must restore them all.
            assert set(paused_groups()) == set(groups)
        relay()

        assert set(paused_groups()) == set(groups), count
        assert queue.snapshot().stopped_since is None, count
    assert count > 3 * shards


def test_outdated_pass_does_not_undo_a_resume_after_a_loss(snapshots) -> None:
    queue = get_queue()
    publish_range(1)
    relay()
    snapshots.flush()
    flow = suspend_mirror_pass(after_calls=0)
    assert flow
    queue.pause("group")
    relay()
    snapshots.flush()
    publish("t", 1, group="group")
    assert queue.resume("group")

    finish_mirror_pass(flow)
    relay()

    assert paused_groups() == {}


def test_first_pass_that_continues_after_a_failover_does_not_hide_the_loss(snapshots) -> None:
    for count in itertools.count():
        snapshots.flush()
        QueueState.objects.exclude(name=state.PROVENANCE).delete()
        flow = suspend_mirror_pass(after_calls=count)
        if flow is None:
            break
        replica = snapshots.save()  # It has the pass's marker.
        get_queue().pause("group")
        relay()
        snapshots.restore(replica)

        finish_mirror_pass(flow)
        relay()

        assert list(paused_groups()) == ["group"], count
    assert count > 3


def test_outdated_pass_does_not_mirror_a_retired_shard(configure, snapshots) -> None:
    get_queue().stop()
    relay()
    reshard(3)
    get_queue().snapshot()  # Learns the layout.
    flow = suspend_mirror_pass(after_calls=0)
    assert flow
    while not QueueState.objects.filter(name=state.get_name(state.MIRROR_TOKEN, 1)).exists():
        flow.run(get_transport(), deadline=0)
    reshard(1)
    get_queue().snapshot()
    relay()  # Forgets the retired shards.

    finish_mirror_pass(flow)
    get_queue().start()
    relay()
    snapshots.flush()
    relay()
    reshard(3)
    configure(SHARDS=3)
    relay()

    assert [shard.stopped_since for shard in get_queue().snapshot().shards] == [None] * 3


def test_outdated_pass_restores_by_the_layout_of_its_calls(snapshots) -> None:
    for group in (MOVING, STAYING):
        get_queue().pause(group)
    relay()
    flow = suspend_mirror_pass(after_calls=0)
    assert flow
    reshard(2)
    get_queue().snapshot()  # Learns the layout.
    snapshots.flush()

    finish_mirror_pass(flow)
    for _ in range(2):
        relay()

    assert set(paused_groups()) == {MOVING, STAYING}


@pytest.mark.parametrize("has_seen_new_shard", [True, False])
def test_controls_follow_their_groups_to_other_shards(
    configure, snapshots, has_seen_new_shard
) -> None:
    for group in (MOVING, STAYING):
        publish_range(1, group)
        get_queue().pause(group)
    get_queue().stop()
    relay()
    reshard(2)
    configure(SHARDS=2)
    if has_seen_new_shard:
        relay()
    snapshots.flush()

    relay()

    assert set(paused_groups()) == {MOVING, STAYING}
    assert all(shard.stopped_since for shard in get_queue().snapshot().shards)


@pytest.mark.parametrize(("before", "after"), [(1, 2), (2, 1)])
@pytest.mark.parametrize("is_mirrored_meanwhile", [True, False])
@pytest.mark.parametrize("restorer", ["relay", "publisher"])
def test_controls_that_are_lost_between_two_shards_are_restored(
    configure, snapshots, default_client, *, before, after, is_mirrored_meanwhile, restorer
) -> None:
    reshard(before)
    configure(SHARDS=before)
    publish_range(1, MOVING)
    get_queue().pause(MOVING, "wait")
    get_queue().set_rate("1/h", group=MOVING)
    relay()
    reshard(after, until="pack")
    if is_mirrored_meanwhile:
        relay()
    target = f":{after - 1}}}:".encode()
    saved = snapshots.save()
    reshard(after)
    configure(SHARDS=after)
    layouts = {key: dump for key, dump in snapshots.save().items() if key.endswith(b":layout")}
    snapshots.restore(saved | layouts, target)

    if restorer == "publisher":
        publish("t", 1, group=MOVING)
    else:
        relay()

    assert (paused_groups(), payloads(MOVING)[0]) == ({MOVING: "wait"}, 0)
    [rates] = default_client.keys("*:rates")
    assert target in rates
    assert default_client.hkeys(rates) == [MOVING.encode()]


@pytest.mark.parametrize("until", ["mark_migrating", "seal", ""])
def test_controls_that_are_removed_during_resharding_stay_removed(
    configure, snapshots, default_client, until
) -> None:
    for group in (MOVING, STAYING):
        get_queue().pause(group)
        get_queue().set_rate("1/h", group=group)
    relay()
    reshard(2, until=until)

    for group in (MOVING, STAYING):
        assert get_queue().resume(group)
        get_queue().set_rate(None, group=group)
    reshard(2)
    configure(SHARDS=2)

    for _ in range(2):
        relay()
        assert (paused_groups(), default_client.keys("*:rates")) == ({}, [])
        snapshots.flush()


@pytest.mark.parametrize("is_lifted", [False, True])
def test_shard_without_a_token_takes_after_shard_zero(
    configure, snapshots, default_client, monkeypatch, is_lifted
) -> None:
    """It is new, or seemed retired while shard 0 had lost its layout."""
    get_queue().stop()
    get_queue().set_rate("1/h")
    relay()
    reshard(2)
    configure(SHARDS=2)
    layouts = {key: dump for key, dump in snapshots.save().items() if key.endswith(b":layout")}
    if not is_lifted:
        snapshots.restore(layouts, b":1}:")
    perform = RedisTransport.perform

    def lift_first(self: RedisTransport, call: calls.ScriptCall[Any]) -> Any:
        if call.script == "write_controls" and call.prefix.endswith(":1}") and is_lifted:
            get_queue().start()
            get_queue().set_rate(None)
        return perform(self, call)

    monkeypatch.setattr(RedisTransport, "perform", lift_first)
    relay()

    assert [not shard.stopped_since for shard in get_queue().snapshot().shards] == [is_lifted] * 2
    assert len(default_client.keys("*:rates")) == (0 if is_lifted else 2)


def test_resharding_is_not_taken_for_a_loss(configure, snapshots) -> None:
    get_queue().pause(MOVING)
    get_queue().stop()
    relay()
    get_queue().resume(MOVING)
    get_queue().start()

    for shards in (2, 1, 2):
        reshard(shards)
        configure(SHARDS=shards)
        relay()
        assert (paused_groups(), get_queue().snapshot().stopped_since) == ({}, None)
    snapshots.flush()
    relay()

    assert (paused_groups(), get_queue().snapshot().stopped_since) == ({}, None)


@ALL_DATABASES
@pytest.mark.parametrize("redis_state", ["empty", "restored", "down"])
def test_actions_in_a_transaction_that_commits_survive_a_loss(
    snapshots, default_server, monkeypatch, redis_state
) -> None:
    queue, eta = get_queue(), datetime.datetime(2100, 1, 1, tzinfo=datetime.UTC)
    cancelled, moved = publish_range(2, delay=3600)
    publish_range(0 if redis_state == "restored" else 2, "purged")
    before = snapshots.save()

    def refuse(*_: object) -> None:
        raise ServerUnavailable("connection refused")

    with monkeypatch.context() as patch, transaction.atomic():
        assert queue.cancel(cancelled)
        assert queue.reschedule(moved, eta=eta)
        queue.purge("purged")
        snapshots.restore(before if redis_state == "restored" else {})
        if redis_state == "down":
            patch.setattr(RedisTransport, "perform", refuse)
    relay()

    assert [(item.message.id, item.due_at) for item in queue.scheduled().messages] == [(moved, eta)]
    assert (payloads("purged"), count_rows()) == ([], (0, 1))


@pytest.mark.parametrize("action", ["cancel", "reschedule", "skip", "purge"])
@pytest.mark.parametrize("redis_state", ["empty", "down"])
def test_action_in_a_transaction_fails_if_its_journal_is_lost_at_once(
    snapshots, monkeypatch, action, redis_state
) -> None:
    queue = get_queue()
    [queued] = publish_range(1)
    [scheduled] = publish_range(1, delay=3600)
    relay()
    actions = {
        "cancel": lambda: queue.cancel(scheduled),
        "reschedule": lambda: queue.reschedule(scheduled, delay=7200),
        "skip": lambda: queue.skip("group", queued),
        "purge": lambda: queue.purge("group"),
    }
    read_journal = journal.read_journal

    def lose_and_read(*arguments: Any) -> Any:
        snapshots.flush()
        if redis_state == "down":
            raise ServerUnavailable("connection refused")
        return read_journal(*arguments)

    monkeypatch.setattr(journal, "read_journal", lose_and_read)
    with transaction.atomic(), pytest.raises(ServerUnavailable, match="may be undone"):
        actions[action]()
    monkeypatch.setattr(journal, "read_journal", read_journal)
    relay()

    assert (payloads(), queue.scheduled().total) == ([0], 1)


def test_cancel_in_a_transaction_is_found_behind_a_long_journal(snapshots) -> None:
    publish_range(600, "other")
    message_id = publish("t", 0, group="group", delay=3600)
    while lease := claim():
        get_transport().ack(lease)

    with transaction.atomic():
        assert get_queue().cancel(message_id)
        snapshots.flush()

    assert count_rows() == (0, 0)


@pytest.mark.parametrize("to_tail", [False, True])
def test_dead_letters_keep_their_order_after_one_has_failed_again(snapshots, to_tail) -> None:
    def list_dead() -> list[int]:
        return [letter.message.payload for letter in queue.dead_letters().letters]

    queue, ids = get_queue(), publish_range(4)
    for message_id in ids[:3]:
        queue.skip("group", message_id)
    queue.redrive(
        DeadLetterFilter(entries=(queue.dead_letters().letters[1].entry,)), to_tail=to_tail
    )
    for message in queue.peek("group").messages:
        queue.skip("group", message.id)
    order = list_dead()
    snapshots.flush()

    relay()

    assert list_dead() == order


@ALL_DATABASES
@pytest.mark.parametrize("is_redriven", [False, True])
def test_group_that_was_being_dead_lettered_is_dead_lettered_after_a_loss(
    snapshots, monkeypatch, is_redriven
) -> None:
    queue, handled = get_queue(), []

    @handler("t", max_attempts=1, on_exhausted="dead_letter_group")
    def fail_once(delivery: Delivery) -> None:
        handled.append(delivery.payload)
        if len(handled) == 1:
            queue.stop()
            raise ValueError

    publish_range(8)
    run_until_empty(raise_errors=False)
    publish("t", "later", group="group")
    assert queue.dead_letters().total == 1
    if is_redriven:
        queue.redrive(DeadLetterFilter(group="group"))
    relay()
    snapshots.flush()
    monkeypatch.setattr(queries, "MAX_BATCH_ROWS", 3)

    relay()
    queue.start()
    run_until_empty()
    relay()

    assert handled[1:] == ([*range(8), "later"] if is_redriven else ["later"])
    assert queue.dead_letters().total == (0 if is_redriven else 8)
    assert not [row for row in QueueState.objects.all() if bytes(row.name).startswith(b"G")]


def test_group_is_dead_lettered_to_its_end_although_its_restore_was_interrupted(
    snapshots, default_client, monkeypatch
) -> None:
    queue, handled = get_queue(), []

    @handler("t", max_attempts=1, on_exhausted="dead_letter_group")
    def fail(delivery: Delivery) -> None:
        handled.append(delivery.payload)
        queue.stop()
        raise ValueError

    publish_range(8)
    run_until_empty(raise_errors=False)
    queue.start()
    relay()
    snapshots.flush()
    monkeypatch.setattr(queries, "MAX_BATCH_ROWS", 3)
    perform = RedisTransport.perform

    def exit_after_a_page(self: RedisTransport, call: calls.ScriptCall[Any]) -> Any:
        result = perform(self, call)
        if call.script == "restore":
            raise SystemExit
        return result

    with monkeypatch.context() as patch, pytest.raises(SystemExit):  # noqa: PT012
        patch.setattr(RedisTransport, "perform", exit_after_a_page)
        relay()
    default_client.zadd(f"{queue.prefix}:ready:0", {"group": 0})  # The postponement lapses.
    for _ in range(2):
        run_until_empty(raise_errors=False)
        relay()

    assert (handled, queue.dead_letters().total) == ([0], 8)
    assert not [row for row in QueueState.objects.all() if bytes(row.name).startswith(b"G")]


@pytest.mark.parametrize("restorer", ["relay", "publisher"])
def test_paused_topic_is_restored_before_the_messages(snapshots, restorer) -> None:
    queue, handled = get_queue(), record()
    publish_range(1)
    for topic in ("t", "resumed"):
        queue.pause_topic(topic, "down \N{ROCKET}", user="eve")
    relay()
    queue.resume_topic("resumed")
    relay()
    pauses = queue.snapshot().paused_topics
    snapshots.flush()

    if restorer == "relay":
        relay()
    publish("t", 1, group="group")

    assert queue.snapshot().paused_topics == pauses
    run_until_empty()
    assert handled == []
    queue.resume_topic("t")
    relay()
    run_until_empty()
    assert handled == [0, 1]


def test_second_loss_that_returns_to_a_restore_keeps_a_newer_pause(snapshots) -> None:
    queue = get_queue()
    publish_range(1)
    queue.pause("group", "first")
    relay()
    snapshots.flush()
    publish_range(1)  # This restores the group with its pause, but not the mirror token.
    queue.resume("group")
    during_restore = snapshots.save()
    relay()
    queue.pause("group", "second")
    relay()

    snapshots.restore(during_restore)
    relay()

    assert paused_groups() == {"group": "second"}


def test_resume_holds_after_a_loss_that_returns_to_a_restore(snapshots, default_client) -> None:
    queue = get_queue()
    publish_range(1)
    queue.pause("group")
    relay()
    snapshots.flush()
    publish_range(1)  # This restores the group with its pause, but not the mirror token.
    during_restore = snapshots.save()
    relay()
    snapshots.restore(during_restore)
    wait_for_next_ms(default_client)

    assert queue.resume("group")
    relay()

    assert paused_groups() == {}
