"""Tests for the history of finished messages."""

from __future__ import annotations

import datetime
from collections.abc import Callable
from typing import Any

import pytest
from asgiref.sync import async_to_sync

from groupqueue import (
    Outgoing,
    Reject,
    conf,
    get_queue,
    handler,
    publish,
    publish_many,
    registry,
)
from groupqueue.core import calls
from groupqueue.core.codec import JSONCodec
from groupqueue.core.message_history import RawEntry, encode_entry, encode_page, split_pages
from groupqueue.core.operations.resharding import Resharding
from groupqueue.testing import fake_redis, reset_fake_redis, run_until_empty
from groupqueue.transport.connections import get_async_transport
from groupqueue.worker.message_history import encode_history
from tests.management.conftest import QueueHelper, run_cli
from tests.shards.conftest import reshard
from tests.worker.local_worker import LocalWorker

Configure = Callable[..., None]


@pytest.fixture(autouse=True)
def configure(helper: QueueHelper, settings: Any, monkeypatch: pytest.MonkeyPatch) -> Configure:
    monkeypatch.setattr(registry, "_handlers", {})

    def configure(**options: object) -> None:
        settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | options}

    configure(HISTORY={"count": 1000, "age": 3600}, ON_EXHAUSTED="dead_letter")
    return configure


def handle(message: Any) -> None:
    if message.payload == "bad":
        raise Reject("bad")


def outcomes(group: str) -> list[tuple[str, str]]:
    entries = get_queue().history(group, limit=1000).entries
    return [(entry.id, entry.outcome) for entry in reversed(entries)]


def stored_pages(helper: QueueHelper) -> list[bytes]:
    keys = helper.client.keys("*:history")
    return [page for key in keys for page in helper.client.zrange(key, 0, -1)]


async def ahandle(message: Any) -> None:
    handle(message)


@pytest.mark.parametrize("function", [handle, ahandle])
def test_history_entry_describes_the_last_attempt(helper: QueueHelper, function: Any) -> None:
    handler("note")(function)
    group = "Ördér\n17 %"
    first, second = helper.publish(group, "secret", "bad")
    helper.publish(group + "0")
    helper.transport.nack(helper.claim(), 0)
    run_until_empty()

    document = run_cli("history", group, "--json").document

    dead, handled = document["entries"]
    fields = ("id", "topic", "outcome", "attempts")
    assert [handled[name] for name in fields] == [first, "note", "handled", 2]
    assert [dead[name] for name in fields] == [second, "note", "dead", 1]
    assert min(handled["duration_seconds"], dead["duration_seconds"]) >= 0
    assert handled["worker"]
    assert document["since"] <= handled["finished_at"]
    assert b"secret" not in b"".join(stored_pages(helper))
    assert helper.queue.message_status(group, first).state == "handled"
    for arguments in (("history", group), ("explain", group), ("find", "17"), ("find", first)):
        assert first in run_cli(*arguments).stdout
    assert not helper.queue.history(group, limit=1).is_complete
    assert not helper.queue.check_integrity().faults


@pytest.mark.parametrize("across_groups", [False, True])
def test_partly_failed_batch_records_each_outcome(
    helper: QueueHelper, *, across_groups: bool
) -> None:
    @handler("note", batch=10, across_groups=across_groups)
    def handle_batch(messages: list[Any]) -> None:
        for message in messages:
            handle(message)
            message.acknowledge()

    ids = {group: helper.publish(group, 1, 2, "bad", 3) for group in "ab"}
    run_until_empty()

    for group in "ab":
        expected = ["handled", "handled", "dead", "handled"]
        assert outcomes(group) == list(zip(ids[group], expected, strict=True))
        assert None not in [entry.duration_seconds for entry in get_queue().history(group).entries]


class CustomCodec(JSONCodec):
    pass


@pytest.mark.parametrize(("codec", "topic"), [(JSONCodec, "note"), (CustomCodec, "")])
def test_history_records_dead_lettered_expired_and_skipped_messages(
    helper: QueueHelper, configure: Configure, codec: type, topic: str
) -> None:
    configure(ON_EXHAUSTED="dead_letter_group", CODEC=codec)
    handler("note")(handle)
    failed, behind = helper.publish("failed", "bad", 1)
    [expired] = helper.publish("late")
    key = f"{helper.queue.prefix}:q:late"
    element = helper.client.lindex(key, 0)
    helper.client.lset(key, 0, element[:45] + b"%013d" % 1 + element[58:])
    run_until_empty()
    [skipped] = helper.publish("late")
    helper.queue.skip("late", skipped)

    assert outcomes("failed") == [(failed, "dead"), (behind, "dead")]
    assert outcomes("late") == [(expired, "expired"), (skipped, "skipped")]
    entries = helper.queue.history("late").entries
    assert {(entry.topic, entry.duration_seconds) for entry in entries} == {(topic, None)}


def test_superseded_messages_are_recorded(helper: QueueHelper) -> None:
    handler("note", coalesce=True)(handle)
    ids = helper.publish("a", 1, 2, 3)
    run_until_empty()

    expected = ["superseded", "superseded", "handled"]
    assert outcomes("a") == list(zip(ids, expected, strict=True))
    statuses = helper.queue.message_statuses([("a", message_id) for message_id in ids])
    assert [status.state for status in statuses] == expected


def test_concurrent_messages_are_recorded_under_their_group() -> None:
    handler("note")(handle)
    ids = [publish("note", 1, group="wide", width=2, on_commit=False) for _ in range(3)]
    run_until_empty()

    assert dict(outcomes("wide")) == dict.fromkeys(ids, "handled")


def test_rejected_settlements_are_not_recorded(helper: QueueHelper) -> None:
    handler("note")(handle)
    handler("purge")(lambda message: helper.queue.purge(message.group))
    helper.publish("purged", topic="purge")
    helper.publish("halted", "bad")
    helper.client.xadd(f"{helper.queue.prefix}:dead", {"a": 1}, id=f"{2**64 - 1}-{2**64 - 1}")
    run_until_empty(raise_errors=False)

    assert helper.queue.explain("halted").state == "halted"
    assert stored_pages(helper) == []


@pytest.mark.parametrize("key", ["history", "history:state", "watched"])
def test_history_key_of_wrong_type_does_not_stop_delivery(helper: QueueHelper, key: str) -> None:
    handler("note")(handle)
    helper.client.rpush(f"{helper.queue.prefix}:{key}", "foreign")
    helper.publish("a")
    run_until_empty()

    assert helper.waiting("a") == []
    assert [fault.code for fault in helper.queue.check_integrity().faults] == ["wrong-type"]


def test_count_limit_keeps_the_newest_entries(helper: QueueHelper, configure: Configure) -> None:
    configure(HISTORY={"count": 70})
    handler("note")(handle)
    ids = helper.publish("a", *range(130))
    run_until_empty()

    assert list(dict(outcomes("a"))) == ids[-70:]
    assert len(stored_pages(helper)) == 4  # Two merged pages and two single entries.


def test_history_records_each_accepted_acknowledgement_once(helper: QueueHelper) -> None:
    publish_many([Outgoing("note", 1, group=f"g{n}") for n in range(300)], on_commit=False)
    config, leases = conf.get_config(), helper.transport.fetch("w", [], 300, visibility=60).leases
    acks = [calls.Settlement.ack(lease) for lease in leases]
    history = encode_history(config.history, map(LocalWorker().add, leases), acks)
    helper.queue.release("g7")

    for _ in range(2):  # Simulate a retry after a lost reply.
        helper.queue.perform(
            calls.worker.fetch(config.prefix, "w", acks, 0, visibility_ms=1, history=history)
        )

    recorded = sorted(entry.key[1].decode() for entry in split_pages(stored_pages(helper)))
    assert recorded == sorted(lease.id for lease in leases if lease.group != "g7")


def test_async_api_returns_history_and_backlog(helper: QueueHelper) -> None:
    handler("note")(handle)
    helper.publish("a", 1)
    run_until_empty()
    helper.publish("a", 2, 3)

    async def read() -> tuple[Any, Any]:
        try:
            return await helper.queue.ahistory("a"), await helper.queue.abacklog_by_topic()
        finally:
            await get_async_transport().close()

    history, backlog = async_to_sync(read)()

    assert [entry.outcome for entry in history.entries] == ["handled"]
    assert [topic.messages for topic in backlog] == [2]


def test_history_works_with_fake_redis(
    helper: QueueHelper, configure: Configure, request: pytest.FixtureRequest
) -> None:
    configure(CONNECTION=fake_redis, HISTORY={"count": 2, "age": "1h"})
    reset_fake_redis()
    request.addfinalizer(reset_fake_redis)
    handler("note", batch=70)(lambda _: None)
    helper.publish("a")
    run_until_empty()
    ids = publish_many([Outgoing("note", 1, group="a")] * 70, on_commit=False)
    assert [topic.messages for topic in helper.queue.backlog_by_topic()] == [70]
    run_until_empty()

    assert list(dict(outcomes("a"))) == list(ids[-2:])
    assert run_cli("find", "a").code == 0


def test_history_omits_entries_older_than_the_age_limit(helper: QueueHelper) -> None:
    now_us = helper.client.time()[0] * 10**6
    ancient, old, new = (
        RawEntry(now_us - age * 10**6, b"w", encode_entry("a", "0", b"handled", 1, ("t", 0))[1:])
        for age in (9000, 4000, 10)
    )
    pages = [(ancient.time_us, encode_page([ancient])), (new.time_us, encode_page([old, new]))]
    helper.queue.perform(calls.history.move_history(helper.queue.prefix, b"9 99999 1", pages))
    run_until_empty()

    [entry], since, _ = helper.queue.history("a")
    assert entry.finished_at - since < datetime.timedelta(hours=1)
    assert list(split_pages(stored_pages(helper))) == [new, old]


def test_history_survives_interrupted_resharding(helper: QueueHelper, configure: Configure) -> None:
    handler("note")(handle)
    groups = [f"group-{number}" for number in range(12)]
    publish_many([Outgoing("note", 1, group=group) for group in groups * 3], on_commit=False)
    run_until_empty()
    expected = [helper.queue.history(group).entries for group in groups]

    for shards in (3, 2, 1):
        for until in ("move_history", ""):
            reshard(shards, until=until)
            assert [helper.queue.history(group).entries for group in groups] == expected
        configure(SHARDS=shards)
        helper.queue.run(Resharding(helper.queue.shards, shards, print).flow())
        assert len(list(split_pages(stored_pages(helper)))) == 36


def test_nothing_is_stored_when_history_is_disabled(
    helper: QueueHelper, configure: Configure
) -> None:
    assert "no record" in run_cli("history", "a").stdout
    configure(HISTORY=None)
    handler("note")(handle)
    helper.publish("a")
    run_until_empty()

    assert helper.client.keys("*history*") == []
    assert "HISTORY" in run_cli("history", "a").error


@pytest.mark.parametrize("value", [True, {}, {"count": 0}, {"age": -1}, {"size": 5}, {"age": None}])
def test_invalid_history_setting_is_rejected(configure: Configure, value: object) -> None:
    configure(HISTORY=value)

    [problem] = conf.get_errors()
    assert "HISTORY" in problem.text
