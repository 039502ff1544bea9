"""Tests that an action which is repeated from a record never overrides a newer one."""

from __future__ import annotations

import contextlib
import datetime
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from django.db import connection, transaction

from groupqueue import Delivery, get_queue, handler, publish
from groupqueue.core import calls
from groupqueue.core.inspection.dead_letters import ALL_DEAD_LETTERS
from groupqueue.outbox import own_connections
from groupqueue.outbox.durable import state
from groupqueue.outbox.durable.rows import KeptRows
from groupqueue.testing import run_until_empty
from groupqueue.transport.connections import get_transport
from support.servers import wait_for_next_ms
from tests.durable.conftest import (
    ALL_DATABASES,
    count_rows,
    dead_payloads,
    payloads,
    publish_range,
    relay,
)
from tests.shards.conftest import group_in_shard, reshard

ORIGINAL, OLDER, NEWER = (
    datetime.datetime(year, 1, 1, tzinfo=datetime.UTC) for year in (2100, 2101, 2102)
)
FAULTS = pytest.mark.parametrize("fault", ["none", "flush", "failover"])


def elsewhere(function: Callable[[], Any]) -> Any:
    """Call a function outside this thread's transaction."""
    return own_connections.run(function, ["default"])


def due_times() -> list[datetime.datetime]:
    return [item.due_at for item in get_queue().scheduled().messages]


@contextlib.contextmanager
def late_hooks() -> Iterator[list[Callable[[], None]]]:
    """Commit a transaction, but leave its hooks to the test, as if it were still open."""
    hooks: list[Callable[[], None]] = []
    with transaction.atomic():
        yield hooks
        hooks.extend(hook for _savepoints, hook, _robust in connection.run_on_commit)
        connection.run_on_commit.clear()


@pytest.fixture
def commit(default_client) -> Callable[[list[Callable[[], None]]], None]:
    """Return a function that runs the hooks of a transaction that has outlasted its markers."""

    def commit(hooks: list[Callable[[], None]]) -> None:
        for key in default_client.keys("*:marker:*"):
            default_client.delete(key)
        for hook in hooks:
            hook()

    return commit


@pytest.fixture
def check_due_times(snapshots) -> Callable[..., None]:
    """Return a function that checks the due times both in Redis and in the kept rows."""

    def check(*expected: datetime.datetime) -> None:
        assert due_times() == list(expected)
        snapshots.flush()
        relay()
        assert due_times() == list(expected)

    return check


@ALL_DATABASES
def test_long_transaction_does_not_override_a_newer_reschedule(
    default_client, check_due_times, caplog
) -> None:
    queue, message_id = get_queue(), publish("t", 0, group="group", eta=ORIGINAL)

    with transaction.atomic():
        assert queue.reschedule(message_id, eta=OLDER)
        if connection.vendor == "sqlite":  # It allows one writer at a time.
            get_transport().perform(
                calls.scheduling.reschedule(queue.prefix, message_id, f"{NEWER.timestamp():.0f}000")
            )
        else:
            assert elsewhere(lambda: queue.reschedule(message_id, eta=NEWER))
        default_client.delete(*default_client.keys("*:marker:*"))

    assert not [entry for entry in caplog.records if entry.exc_info]
    check_due_times(NEWER)


@FAULTS
@pytest.mark.parametrize("ending", ["autocommit", "rollback", "open"])
@pytest.mark.parametrize(("eta", "hold"), [(NEWER, False), (NEWER, True), (ORIGINAL, False)])
def test_newest_reschedule_wins(
    snapshots, commit, check_due_times, *, fault, ending, eta, hold
) -> None:
    queue, message_id = get_queue(), publish("t", 0, group="group", eta=ORIGINAL, hold=hold)
    before = snapshots.save()
    with late_hooks() as hooks:
        assert queue.reschedule(message_id, eta=OLDER)
    if fault != "none":
        snapshots.restore(before if fault == "failover" else {})
    with contextlib.nullcontext() if ending == "autocommit" else late_hooks():
        assert queue.reschedule(message_id, eta=eta)
        if ending == "rollback":
            transaction.set_rollback(True)

    commit(hooks)

    check_due_times(eta)


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
def test_newest_of_two_lost_reschedules_wins(snapshots, commit, check_due_times, order) -> None:
    queue, message_id = get_queue(), publish("t", 0, group="group", eta=ORIGINAL)

    def reschedule(eta: datetime.datetime) -> list[Callable[[], None]]:
        with late_hooks() as hooks:
            assert queue.reschedule(message_id, eta=eta)
        return hooks

    transactions = [reschedule(OLDER)]
    snapshots.flush()
    transactions.append(elsewhere(lambda: reschedule(NEWER)))
    snapshots.flush()
    relay()

    for index in order:
        commit(transactions[index])

    check_due_times(NEWER)


@pytest.mark.parametrize("is_rolled_back", [False, True])
def test_lost_reschedule_yields_to_a_later_one_of_its_transaction(
    snapshots, check_due_times, is_rolled_back
) -> None:
    queue, message_id = get_queue(), publish("t", 0, group="group", eta=ORIGINAL)

    with transaction.atomic():
        assert queue.reschedule(message_id, delay=0)
        with transaction.atomic():
            assert queue.reschedule(message_id, eta=NEWER)
            transaction.set_rollback(is_rolled_back)
        snapshots.flush()

    assert payloads() == []
    check_due_times(NEWER)


def test_reschedule_during_the_repeat_wins(snapshots, commit, check_due_times, monkeypatch) -> None:
    queue, message_id = get_queue(), publish("t", 0, group="group", eta=ORIGINAL)
    with late_hooks() as hooks:
        assert queue.reschedule(message_id, eta=OLDER)
    snapshots.flush()
    relay()
    find_due_ms, reads = KeptRows.find_due_ms, []

    def read_and_reschedule(*arguments: Any) -> int | None:
        reads.append(find_due_ms(*arguments))
        if len(reads) == 2:  # The next call would replace the due time.
            assert queue.reschedule(message_id, eta=NEWER)
        return reads[-1]

    monkeypatch.setattr(KeptRows, "find_due_ms", read_and_reschedule)
    commit(hooks)

    check_due_times(NEWER)


@pytest.mark.parametrize("is_lost", [False, True])
def test_reschedule_follows_a_message_to_another_shard(
    configure, snapshots, commit, check_due_times, is_lost
) -> None:
    message_id = publish("t", 0, group=group_in_shard(1, of=2), eta=ORIGINAL)
    with late_hooks() as hooks:
        assert get_queue().reschedule(message_id, eta=OLDER)
    if is_lost:
        snapshots.flush()
        relay()
    reshard(2)
    configure(SHARDS=2)
    if not is_lost:
        with late_hooks():
            assert get_queue().reschedule(message_id, eta=NEWER)

    commit(hooks)

    assert due_times() == [OLDER if is_lost else NEWER]


@FAULTS
def test_reschedule_does_not_revive_a_cancelled_message(
    snapshots, commit, check_due_times, fault
) -> None:
    queue, message_id = get_queue(), publish("t", 0, group="group", eta=ORIGINAL)
    before = snapshots.save()
    with late_hooks() as hooks:
        assert queue.reschedule(message_id, eta=OLDER)
    if fault != "none":
        snapshots.restore(before if fault == "failover" else {})
    assert queue.cancel(message_id)

    commit(hooks)

    check_due_times()


@pytest.mark.parametrize("action", ["cancel", "purge"])
@pytest.mark.parametrize("block", [contextlib.nullcontext, late_hooks])
def test_lost_removal_yields_to_a_newer_reschedule(
    snapshots, commit, check_due_times, action, block
) -> None:
    queue, message_id = get_queue(), publish("t", 0, group="group", eta=ORIGINAL, hold=True)
    with late_hooks() as hooks:
        assert queue.cancel(message_id) if action == "cancel" else queue.purge("group")
    snapshots.flush()
    with block():
        assert queue.reschedule(message_id, eta=NEWER)

    commit(hooks)

    check_due_times(NEWER)


def test_cancel_that_found_nothing_is_not_repeated(snapshots, commit) -> None:
    queue, [message_id] = get_queue(), publish_range(1)
    relay()
    get_transport().perform(calls.dead_letters.skip(queue.prefix, "group", message_id))
    with late_hooks() as hooks:
        assert not queue.cancel(message_id)
    snapshots.flush()

    commit(hooks)
    relay()

    assert (dead_payloads(), count_rows()) == ([0], (0, 1))


@pytest.mark.parametrize("is_lost", [False, True])
@pytest.mark.parametrize("older", ["skip", "redrive", "edit"])
def test_other_actions_do_not_override_newer_ones(snapshots, commit, older, is_lost) -> None:
    @handler("t", max_attempts=1)
    def fail(delivery: Delivery) -> None:
        raise ValueError

    def edit(new: int) -> None:
        run_until_empty(raise_errors=False)
        bodies = (b'["t",%d]' % number for number in (*payloads(), new))
        call = calls.operations.edit(queue.prefix, "group", message_id, *bodies)
        assert queue.perform(call) == "ok"

    queue, [message_id] = get_queue(), publish_range(1)
    relay()
    if older == "redrive":
        queue.skip("group", message_id)
    elif older == "edit":
        run_until_empty(raise_errors=False)
    with late_hooks() as hooks:
        if older == "skip":
            assert queue.skip("group", message_id) == "ok"
        elif older == "redrive":
            assert queue.redrive(ALL_DEAD_LETTERS) == 1
        else:
            call = calls.operations.edit(queue.prefix, "group", message_id, b'["t",0]', b'["t",1]')
            assert queue.perform(call) == "ok"
    if is_lost:
        snapshots.flush()
        relay()
    if older == "edit":
        edit(2)
    else:
        queue.redrive(ALL_DEAD_LETTERS)  # The message may or may not be a dead letter by now.
        assert queue.skip("group", message_id) == "ok"
        if older == "skip":
            assert queue.redrive(ALL_DEAD_LETTERS) == 1
    expected = {"skip": ([0], []), "redrive": ([], [0]), "edit": ([2], [])}[older]

    commit(hooks)

    assert (payloads(), dead_payloads()) == expected
    snapshots.flush()
    relay()
    assert (payloads(), dead_payloads()) == expected


@pytest.mark.parametrize(
    ("copied", "newer", "expected"),
    [("begin", None, True), ("begin", "end", False), ("end", "begin", True)],
)
def test_copy_does_not_override_a_newer_group_failure(
    default_client, snapshots, commit, *, copied, newer, expected
) -> None:
    queue, [head_id, _] = get_queue(), publish_range(2)
    other_id = publish("t", 0, group="other", eta=ORIGINAL)
    relay()
    journal_key = f"{queue.prefix}:changes:{KeptRows('default', 'default').database}"

    def journal(event: str) -> None:
        """Journal what a worker does if a failure dead-letters a group."""
        seconds, microseconds = default_client.time()
        failed_id = head_id if event == "begin" else ""
        entry = f"G{seconds:010d}{microseconds:06d}{'0' * 32}{failed_id} group"
        default_client.rpush(journal_key, entry)
        if event == "begin":
            get_transport().perform(calls.dead_letters.skip(queue.prefix, "group", head_id))

    journal(copied)
    with late_hooks() as hooks:
        assert queue.cancel(other_id)
    if newer:
        journal(newer)
        relay()
    else:
        snapshots.flush()

    commit(hooks)

    name = state.get_name(state.GROUP_FAILURE, "group")
    assert bool(state.read("default", "default", [name])) == expected


def test_controls_that_are_removed_after_a_failover_stay_removed(snapshots, default_client) -> None:
    queue = get_queue()
    queue.pause("first")
    relay()
    queue.stop()
    queue.pause("group")
    queue.set_rate("1/h")
    queue.pause_topic("resumed")
    before = snapshots.save()
    queue.pause("lost")
    queue.pause_topic("lost")
    relay()
    snapshots.restore(before)
    wait_for_next_ms(default_client)

    assert queue.start()
    assert queue.resume("group")
    assert queue.resume_topic("resumed")
    queue.set_rate(None)
    relay()

    snapshot = queue.snapshot()
    assert snapshot.stopped_since is None
    assert {group.group for group in queue.blocked_groups().groups} == {"first", "lost"}
    assert [pause.topic for pause in snapshot.paused_topics] == ["lost"]
    assert not default_client.exists(f"{queue.prefix}:rates")
