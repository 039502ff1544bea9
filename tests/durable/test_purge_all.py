"""Tests for `group_queues purge --all`."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from groupqueue import get_queue, publish
from groupqueue.core.calls import Settlement
from groupqueue.exceptions import ServerUnavailable, TaskCancelled
from groupqueue.outbox import queries
from groupqueue.outbox.durable import state
from groupqueue.outbox.models import OutgoingMessage
from groupqueue.transport.connections import get_transport
from tests.durable.conftest import (
    ALL_DATABASES,
    count_rows,
    dead_payloads,
    payloads,
    publish_range,
    relay,
    unavailable,
)
from tests.management.conftest import Terminal, run_cli, type_input
from tests.shards.conftest import group_in_shard
from tests.tasks import shop

WIDE = group_in_shard(0, 2)  # claim() only reads the first shard.
NOTHING = {"running": 0, "other": 0, "dead_letters": 0}


def purge() -> Any:
    result = run_cli("purge", "--all", "--yes", "--json")
    assert result.stdout, result.error
    return result.document


def claim() -> Any:
    return get_transport().claim("worker", 60)


def confirm_after(monkeypatch: pytest.MonkeyPatch, action: Callable[[], object]) -> None:
    class SlowTerminal(Terminal):
        def readline(self, *_: Any) -> str:
            action()
            return "y\n"

    monkeypatch.setattr(sys, "stdin", SlowTerminal())


@contextlib.contextmanager
def full(client: Any) -> Iterator[None]:
    client.config_set("maxmemory", 1)
    try:
        yield
    finally:
        client.config_set("maxmemory", 0)


def fill_queue() -> int:
    """Publish messages in every waiting state, and return their number."""
    publish_range(2, "halted")
    get_transport().settle(Settlement.halt(claim(), "max_attempts", "boom"))
    publish_range(3, WIDE, width=2)
    get_transport().nack(claim(), 3600)
    publish("t", 0, group="delayed", delay=3600)
    publish("t", 0, group=group_in_shard(1, 2), delay=3600, hold=True)
    relay()
    publish("t", 0, group=WIDE, width=2)
    for group in (group_in_shard(1, 2), "halted", None):
        publish("t", 0, group=group)
    return 11


def assert_empty() -> None:
    queue = get_queue()
    assert count_rows() == (0, 0)
    assert (relay(), claim(), queue.scheduled().total, len(queue.halted())) == (0, None, 0, 0)
    assert payloads(WIDE) == payloads(group_in_shard(1, 2)) == []
    assert not queue.check_integrity().faults


@pytest.mark.parametrize("shards", [1, 2])
@pytest.mark.parametrize("loss", ["before", "at the prompt", "after", "never"])
def test_nothing_comes_back(configure, snapshots, monkeypatch, shards, loss) -> None:
    def lose(moment: str) -> None:
        if moment == loss:
            snapshots.flush()

    configure(SHARDS=shards)
    count = fill_queue()
    assert all(count_rows())
    confirm_after(monkeypatch, lambda: lose("at the prompt"))

    lose("before")
    document = run_cli("purge", "--all", "--json").document
    lose("after")

    assert (document["messages"], document["remaining"]) == (count, NOTHING)
    assert_empty()


@ALL_DATABASES
def test_rows_are_read_in_pages(snapshots, monkeypatch) -> None:
    count = fill_queue()
    snapshots.flush()
    monkeypatch.setattr(queries, "MAX_BATCH_ROWS", 2)

    assert purge()["messages"] == count
    assert_empty()


@pytest.mark.parametrize("outbox", [False, True])
def test_queue_need_not_be_durable(configure, outbox) -> None:
    configure(DURABLE=False, OUTBOX=outbox)
    count = fill_queue()

    assert purge()["messages"] == count
    assert_empty()


@pytest.mark.parametrize("is_lost", [False, True])
def test_kept_rows_are_deleted_after_durable_is_turned_off(configure, snapshots, is_lost) -> None:
    count = fill_queue()
    configure(DURABLE=False)
    if is_lost:
        snapshots.flush()

    assert purge()["messages"] == count
    assert_empty()


@pytest.mark.parametrize("durable", [False, True])
def test_unsent_and_rejected_rows_are_deleted(configure, durable) -> None:
    configure(DURABLE=durable, MAX_GROUP_DEPTH=1)
    ids = [publish("t", number, group="group") for number in range(3)]
    assert OutgoingMessage.objects.filter(message_id=ids[1]).update(refused="conflict")

    assert purge()["messages"] == 3
    assert_empty()


@pytest.mark.parametrize("outbox", [False, True])
def test_waiting_tasks_are_cancelled_and_a_running_one_is_left(configure, outbox) -> None:
    configure(DURABLE=outbox, OUTBOX=outbox)
    running = shop.charge.enqueue(17)
    lease = claim()
    waiting = [shop.charge.enqueue(17), shop.note.using(concurrency=2).enqueue("text")]

    assert purge()["remaining"] == NOTHING | {"running": 1}

    for result in waiting:
        result.refresh()
        assert result.errors[-1].exception_class is TaskCancelled
    get_transport().nack(lease, 0)
    assert claim().id == running.id


@pytest.mark.parametrize("durable", [False, True])
def test_unsent_tasks_are_not_copied_to_a_full_redis(configure, default_client, durable) -> None:
    configure(DURABLE=durable)
    with full(default_client):
        result = shop.charge.enqueue(17)

        assert purge()["messages"] == 1

    assert default_client.keys(f"*{result.id}*") == []
    assert_empty()


def test_full_redis_is_purged_while_a_finished_message_has_its_row(default_client) -> None:
    publish_range(3)
    relay()
    get_transport().ack(claim())

    with full(default_client):
        document = purge()

    assert (document["messages"], document["remaining"]) == (2, NOTHING)
    assert_empty()


def test_lost_group_that_does_not_fit_is_left_whole(snapshots, default_client) -> None:
    publish_range(2)
    publish_range(3, "other")
    relay()
    saved = snapshots.save()
    publish("t", 2, group="group")
    relay()
    snapshots.restore(saved)

    with full(default_client):
        result = run_cli("purge", "--all", "--yes", "--json")

    assert (result.document["messages"], payloads()) == (3, [0, 1])
    assert "too full" in result.stderr
    assert purge()["messages"] == 3
    assert_empty()


def test_only_the_confirmed_messages_are_deleted(monkeypatch) -> None:
    def change_queue() -> None:
        get_transport().ack(claim())
        publish("t", "later", group="group")
        relay()

    publish_range(3)
    publish("t", 0, group="group", delay=3600)
    confirm_after(monkeypatch, change_queue)

    result = run_cli("purge", "--all", "--json", "--comment", "why")

    assert "4 messages (3 queued or running, 1 delayed)" in result.stderr
    assert (payloads(), result.document["remaining"]) == (["later"], NOTHING | {"other": 1})
    [entry] = get_queue().audit_log()
    assert (entry.action, entry.count, entry.reason) == ("purge", 3, "why")


def test_nothing_changes_without_confirmation(snapshots, monkeypatch) -> None:
    fill_queue()
    rows = count_rows()
    snapshots.flush()

    assert run_cli("purge", "--all").code == 2
    assert "required" in run_cli("purge", "--yes").error
    assert "not allowed" in run_cli("purge", "halted", "--all", "--yes").error
    type_input(monkeypatch, "n\n")
    assert run_cli("purge", "--all").code == 1

    assert (count_rows(), claim()) == (rows, None)


def test_dead_letters_and_other_queues_are_left_and_reported(settings, snapshots) -> None:
    settings.GROUPQUEUE = dict.fromkeys(("default", "mail"), settings.GROUPQUEUE["default"])
    publish_range(1)
    get_transport().settle(Settlement.dead(claim(), "why", "boom"))
    relay()
    publish("t", 1, group="group", queue="mail")
    snapshots.flush()

    result = run_cli("purge", "--all", "--yes", "--json")

    assert (result.code, result.document["remaining"]) == (1, NOTHING | {"dead_letters": 1})
    assert "drop --all" in result.stderr
    assert "mail" in result.stderr
    run_cli("relay")
    assert (dead_payloads(), sum(count_rows())) == ([0], 2)


def test_corrupt_row_is_left_and_reported(snapshots) -> None:
    corrupt, _ = publish_range(2)
    OutgoingMessage.objects.filter(message_id=corrupt).update(envelope=b"broken\n")
    snapshots.flush()

    document = purge()

    assert (document["messages"], document["remaining"]) == (1, NOTHING | {"other": 1})


def test_copied_database_is_refused(snapshots) -> None:
    fill_queue()
    rows = count_rows()
    snapshots.flush()
    state.write("default", "default", {state.PROVENANCE: {"redis": "other", "database": "other"}})

    result = run_cli("purge", "--all", "--yes")

    assert (result.code, count_rows()) == (3, rows)
    assert "kept-rows discard" in result.error


def test_unavailable_database_changes_nothing() -> None:
    publish_range(2)

    with unavailable():
        assert run_cli("purge", "--all", "--yes").code == 3

    assert payloads() == [0, 1]


@pytest.mark.parametrize(("error", "code"), [(KeyboardInterrupt(), 1), (ServerUnavailable("x"), 3)])
@pytest.mark.parametrize("is_lost", [False, True])
def test_interrupted_purge_leaves_no_gap(snapshots, monkeypatch, error, code, is_lost) -> None:
    def fail(call: Any) -> Any:
        if call.script == "cancel_message" and ids[1] in call.arguments:
            raise error
        return perform(call)

    ids = publish_range(3)
    relay()
    publish("t", 3, group="group")
    if is_lost:
        snapshots.flush()
    perform = get_transport().perform
    monkeypatch.setattr(get_transport(), "perform", fail)

    assert run_cli("purge", "--all", "--yes").code == code

    assert get_queue().audit_log()[0].count == 2
    snapshots.flush()
    relay()
    assert payloads() == [0, 1]
