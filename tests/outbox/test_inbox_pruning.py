"""Tests that an inbox row is kept until it has expired and its message has left Redis."""

from __future__ import annotations

import itertools
from typing import Any

import pytest
import redis
from django.db import connection
from django.test.utils import CaptureQueriesContext

from groupqueue import Outgoing, get_queue, handler, publish, publish_many, registry
from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.identifiers import new_id
from groupqueue.core.messages import Envelope
from groupqueue.exceptions import ServerUnavailable
from groupqueue.outbox import queries
from groupqueue.outbox.inbox import pruning as inbox_pruning
from groupqueue.outbox.inbox import queries as inbox_queries
from groupqueue.outbox.inbox.pruning import InboxPruner
from groupqueue.outbox.models import HandledMessages, InboxRecord
from groupqueue.testing import run_until_empty
from groupqueue.transport.connections import get_transport
from tests.outbox.conftest import Configure
from tests.outbox.inbox_helpers import prune
from tests.shards.conftest import group_in_shard, reshard

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.usefixtures("default_client")]


def record(message_id: str, group: str = "group", seen_ms: int = 0, queue: str = "default") -> str:
    InboxRecord.objects.create(
        message_id=message_id,
        queue_key=queries.get_digest(queue.encode()),
        group_name=group.encode(),
        seen_ms=seen_ms,
    )
    return message_id


def recorded() -> set[str]:
    return set(InboxRecord.objects.values_list("message_id", flat=True))


def fill(count: int) -> list[str]:
    return list(publish_many([Outgoing("t", number, group="group") for number in range(count)]))


@pytest.mark.long
def test_records_are_kept_while_messages_are_in_redis(configure: Configure) -> None:
    kept = {record(publish("t", 0, group="wide", width=2), "wide")}
    assert get_transport().claim("worker", 300).lane
    record(new_id())
    ids = fill(3000)
    for message_id in ids[:70]:
        get_queue().skip("group", message_id)
    kept |= {record(ids[index]) for index in (0, 32, 69, 70, 1500, 2999)}
    kept.add(record(publish("t", 0, group="group", delay=3600)))
    unsent = Envelope(new_id(), "group", 0, b"")
    queries.write("default", "default", [unsent])
    kept |= {record(unsent.id), record(new_id(), queue="Default")}
    kept.add(record(new_id(), seen_ms=inbox_queries.now_ms() - 3_600_000))
    record(new_id())

    prune()

    assert recorded() == kept


def test_retention_is_configurable(configure: Configure) -> None:
    configure(INBOX_RETENTION=3600)
    kept = record(new_id(), seen_ms=inbox_queries.now_ms() - 600_000)
    record(new_id(), seen_ms=inbox_queries.now_ms() - 7_200_000)
    prune()
    assert recorded() == {kept}


def test_redelivery_restarts_retention_period(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry, "_handlers", {})
    handler("t", once=True)(lambda delivery: pytest.fail("handled twice"))
    message_id = record(publish("t", 0, group="group"))
    run_until_empty()
    prune()
    assert recorded() == {message_id}


def test_fence_row_has_the_time_of_its_last_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry, "_handlers", {})
    handler("t", once=True)(lambda delivery: None)
    fill(1)
    run_until_empty()

    tomorrow_ms = inbox_queries.now_ms() + 86_400_000
    monkeypatch.setattr(inbox_queries, "now_ms", lambda: tomorrow_ms)
    fill(1)
    run_until_empty()

    assert HandledMessages.objects.get().handled_ms >= tomorrow_ms


@pytest.mark.parametrize("move", ["redrive", "skip", "start", "promote"])
def test_record_is_kept_if_message_moves_during_scan(
    move: str, default_client: redis.Redis
) -> None:
    queue = get_queue()

    def run(step: int) -> None:
        default_client.flushdb()
        options: Any = {"start": {"width": 2}, "promote": {"delay": 3600}}.get(move, {})
        message_id = record(publish("t", 0, group="group", **options))
        record(new_id())  # Never found, so the scan does not end early.
        moves = {
            "redrive": queue.redrive,
            "skip": lambda: queue.skip("group", message_id),
            "start": lambda: get_transport().claim("worker", 300),
            "promote": lambda: (queue.reschedule(message_id, delay=0), fill(1)),
        }
        if move == "redrive":
            moves["skip"]()
        counter = itertools.count()
        prune(lambda call: next(counter) == step and moves[move]())
        assert next(counter) > step
        assert message_id in recorded()

    for step in range(4):
        run(step)


def test_records_are_kept_if_large_group_shrinks_during_scan() -> None:
    kept = {record(message_id) for message_id in fill(6000)[3000::100]}

    def consume(call: calls.ScriptCall[Any]) -> None:
        if call.arguments[0] == "groups":
            [lease] = get_transport().fetch("worker", [], 1, visibility=300, batch=500).leases
            get_transport().settle(Settlement.ack(lease, 1 + len(lease.rest)))

    prune(consume)

    assert recorded() == kept


def test_nothing_is_pruned_during_resharding(configure: Configure) -> None:
    group = group_in_shard(1, 2)
    moving, gone = record(publish("t", 0, group=group), group), record(new_id(), group)
    counter = itertools.count()

    prune(lambda call: next(counter) == 1 and reshard(2, until="pack"))
    prune()
    assert recorded() == {moving, gone}

    reshard(2)
    prune()
    assert recorded() == {moving}


def test_corrupt_group_key_does_not_stop_pruning(default_client: redis.Redis) -> None:
    default_client.set(f"{get_queue().prefix}:q:damaged", "not a list")
    record(new_id(), "damaged")
    record(new_id())
    prune()
    assert recorded() == set()


def test_unavailable_shard_is_skipped(configure: Configure) -> None:
    configure(SHARDS=2)
    record(new_id(), group_in_shard(0, 2))
    kept = record(new_id(), group_in_shard(1, 2))

    def fail(call: calls.ScriptCall[Any]) -> None:
        if call.prefix == get_queue().shards.prefix(1):
            raise ServerUnavailable("down")

    prune(fail)

    assert recorded() == {kept}


def test_pruning_continues_where_it_stopped_at_its_deadline(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(inbox_pruning, "ROWS_PER_QUERY", 2)
    monkeypatch.setattr(inbox_pruning, "MESSAGES_PER_SCAN", 3)
    kept = {record(message_id) for message_id in fill(5)}
    gone = {record(new_id()) for _ in range(5)}
    pruner = InboxPruner("default", "default")

    pruner.prune(get_transport(), deadline=0)
    assert recorded() == kept | gone
    for _ in range(100):
        pruner.prune(get_transport(), deadline=0)
    assert recorded() == kept


def test_pruner_deletes_expired_records_incrementally(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(inbox_pruning, "ROWS_PER_QUERY", 2)
    expired = {record(new_id()) for _ in range(40)}
    pruner = InboxPruner("default", "default")

    for _ in range(15):  # Each pruner runs one step, which is not enough to read all rows.
        pruner.prune(get_transport(), deadline=0)

    assert recorded() < expired


def test_queries_do_not_scan_unexpired_rows() -> None:
    record(new_id())
    for queue in ("default", "Default", "default2"):
        HandledMessages.objects.create(
            queue=queue, place=b"group", token=1, message_ids=new_id(), handled_ms=0
        )

    with CaptureQueriesContext(connection) as queries:
        prune()

    assert {fence.queue for fence in HandledMessages.objects.all()} == {"Default", "default2"}
    for query in queries.captured_queries:
        plan = str(connection.connection.execute(f"EXPLAIN QUERY PLAN {query['sql']}").fetchall())
        assert "(queue=?)" not in plan
        assert "SCAN" not in plan
