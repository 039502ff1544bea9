"""Tests for publishing, the outbox, schedules and the test helpers on sharded queues."""

from __future__ import annotations

from functools import partial

import pytest
import redis
from django.db import transaction

from groupqueue import (
    Delivery,
    apublish_many,
    get_queue,
    handler,
    publish,
    publish_many,
    registry,
)
from groupqueue.core import calls
from groupqueue.core.messages import Outgoing
from groupqueue.core.shard_layout import shard_hash
from groupqueue.exceptions import PartlyPublished, ServerUnavailable, WrongShards
from groupqueue.outbox.models import OutgoingMessage
from groupqueue.periodic import run_now, upcoming
from groupqueue.testing import capture_published, reset_fake_redis, run_until_empty
from groupqueue.transport.connections import get_transport
from groupqueue.worker.services.periodic_scheduler import Scheduler
from tests.management.conftest import run_cli
from tests.shards.conftest import Configure, group_in_shard, payloads, reshard

GROUPS = [group_in_shard(shard, 4) for shard in range(4)]
MESSAGES = [Outgoing("t", number, group=GROUPS[number % 4]) for number in range(8)]


@pytest.fixture(autouse=True)
def _four_shards(configure: Configure, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry, "_handlers", {})
    configure(4)


def test_shard_hash_is_stable() -> None:
    assert shard_hash("abc") == 0xD89D  # The last 16 bits of the FIPS 180 SHA-1 test vector.
    assert shard_hash("0123456789ab7def0123456789abcdef") == 0xCDEF


async def test_messages_are_routed_by_group_in_order(default_client: redis.Redis) -> None:
    ids = await apublish_many(MESSAGES)

    for shard, group in enumerate(GROUPS):
        elements = default_client.lrange(f"gq:{{default:{shard}}}:q:{group}", 0, -1)
        assert [element[:32].decode() for element in elements] == ids[shard::4]


def test_mismatched_shards_setting_is_rejected(
    configure: Configure, default_client: redis.Redis
) -> None:
    for stored, setting in ((1, 4), (4, 1), (4, 2), (2, 4)):
        default_client.flushdb()
        configure(stored)
        publish("t", 1, group=GROUPS[3])
        configure(setting)
        for group in GROUPS:
            with pytest.raises(WrongShards, match=f"set it to {stored} .*reshard --to {setting}"):
                publish("t", 1, group=group)
        assert len(default_client.keys("*:q:*")) == 1


@pytest.mark.parametrize("action", ["publish", "peek", "pause"])
def test_call_is_not_retried_while_two_layouts_have_one_version(
    configure: Configure, default_client: redis.Redis, monkeypatch: pytest.MonkeyPatch, action: str
) -> None:
    configure(1)
    reshard(4, until="mark_migrating")
    default_client.delete(*default_client.keys("gq:{default:0}:*"))
    configure(4)
    queue, perform, scripts = get_queue(), get_transport().perform, []
    act = {"publish": partial(publish, "t", 1), "peek": queue.peek, "pause": queue.pause}[action]
    publish("t", 1, group=GROUPS[0])  # This gives shard 0 a first layout again.
    monkeypatch.setattr(
        get_transport(), "perform", lambda call: scripts.append(call.script) or perform(call)
    )

    with pytest.raises(WrongShards, match=r"shards 0 and 1 .* conflicting.*reshard"):
        act(group=GROUPS[1])

    assert scripts.count("layout") == 2
    reshard(4)
    act(group=GROUPS[1])
    assert payloads(GROUPS[0]) == [1]


def test_dedup_keys_are_scoped_to_a_group() -> None:
    groups = [GROUPS[0], group_in_shard(0, 4, "beside"), GROUPS[1], None]
    messages = [Outgoing("t", 1, group=group, dedup_key="key") for group in groups]

    original_ids = publish_many(messages)

    assert len(set(original_ids)) == 4
    assert publish_many(messages * 10) == original_ids * 10
    assert payloads(original_ids[3]) == [1]


def test_partial_publish_reports_stored_messages(configure: Configure) -> None:
    configure(4, MAX_GROUP_DEPTH=2)
    publish("t", "before", group=GROUPS[1])

    with pytest.raises(PartlyPublished, match="2 of 8 messages were stored") as raised:
        publish_many(MESSAGES)

    first, fifth = (message.id for message in get_queue().peek(GROUPS[0]).messages)
    assert (raised.value.published_ids, raised.value.stored) == ([first], {0: first, 4: fifth})


def test_queue_rate_is_divided_between_shards() -> None:
    publish_many([Outgoing("t", 1, group=str(number)) for number in range(40)])
    get_queue().set_rate("1/h:8")

    for prefix in get_queue().shards.prefixes:
        result = get_transport().perform(
            calls.worker.fetch(prefix, "w", [], 40, visibility_ms=60_000)
        )
        assert (len(result.leases), round(result.wait_ms / 3_600_000)) == (2, 4)


def test_testing_helpers_cover_all_shards(
    configure: Configure,
) -> None:
    configure(4, CONNECTION="groupqueue.testing.fake_redis")
    reset_fake_redis()
    seen = []

    @handler("t")
    def note(delivery: Delivery) -> None:
        seen.append(delivery.payload)

    with capture_published() as captured:
        publish_many(MESSAGES)
    for group, minutes in zip(GROUPS, (3, 1, 4, 2), strict=True):
        publish("t", minutes, group=group, delay=minutes * 60)
    run_until_empty(advance_parked=True)
    reset_fake_redis()

    assert [message.payload for message in captured] == list(range(8))
    assert seen == [1, 2, 3, 4]


@pytest.mark.django_db(transaction=True)
def test_outbox_keeps_rows_for_unavailable_shard(
    configure: Configure, monkeypatch: pytest.MonkeyPatch
) -> None:
    configure(4, OUTBOX=True)
    perform = get_transport().perform

    def fail_shard_one(call):
        if call.script == "publish_with" and call.prefix.endswith(":1}"):
            raise ServerUnavailable
        return perform(call)

    with monkeypatch.context() as patch, transaction.atomic():
        patch.setattr(get_transport(), "perform", fail_shard_one)
        publish_many(MESSAGES)

    assert [payloads(group) for group in GROUPS] == [[0, 4], [], [2, 6], [3, 7]]
    assert run_cli("relay").code == 0
    assert (payloads(GROUPS[1]), OutgoingMessage.objects.count()) == ([1, 5], 0)


def test_periodic_schedule_moves_with_its_group_during_resharding() -> None:
    @handler("report", every="300d", group=GROUPS[3])
    def report(delivery: Delivery) -> None: ...

    Scheduler("default", get_transport(), send_signal=print).publish_due()
    before = upcoming(get_queue())

    reshard(2)
    run_now(get_queue(), "report")

    assert before[0].became == "new"
    assert upcoming(get_queue()) == before
    assert len(payloads(GROUPS[3])) == 1


@pytest.mark.parametrize("is_moved", [False, True], ids=["stays", "moves"])
def test_schedule_keeps_its_latest_tick_after_its_group_is_renamed(
    configure: Configure, default_client: redis.Redis, *, is_moved: bool
) -> None:
    def start_worker(group: str) -> None:
        registry._handlers.clear()
        handler("report", every="300d", group=group)(lambda delivery: None)
        Scheduler("default", get_transport(), send_signal=print).publish_due()

    old_group, new_group = GROUPS[not is_moved], GROUPS[is_moved]
    configure(2)
    start_worker(old_group)
    [old_key] = default_client.keys("*:schedule:report")
    default_client.hset(old_key, "tick", 1)  # The group was renamed several ticks ago.
    start_worker(new_group)

    reshard(1)
    start_worker(new_group)

    assert payloads(new_group) == []


def test_republishing_a_file_after_resharding_creates_no_duplicates(
    configure: Configure, tmp_path
) -> None:
    configure(1)
    for shards in (4, 1):
        file = tmp_path / f"{shards}.jsonl"
        file.write_text("".join(f'{{"n": {shards * 100 + number}}}\n' for number in range(20)))
        runs = [
            ("publish", "t", "--file", file, option) for option in ("--group={n}", "--no-group")
        ]
        assert [run_cli(*run).code for run in runs] == [0, 0]

        reshard(shards)

        for run in runs:
            assert "20 already" in run_cli(*run, "--dry-run").stdout
            assert "published 0 messages" in run_cli(*run).stdout
