"""Tests for inspecting and managing a sharded queue."""

from __future__ import annotations

import random
import sys
from collections.abc import Callable
from typing import Any

import pytest
import redis

from groupqueue import Outgoing, get_queue, publish, publish_many
from groupqueue.core import calls
from groupqueue.core.codec import JSONCodec
from groupqueue.core.inspection import cross_shard_pagination
from groupqueue.core.inspection.dead_letters import DeadLetterFilter
from groupqueue.core.inspection.halted_group_finder import HaltFilter
from groupqueue.core.inspection.snapshot import encode_running
from groupqueue.core.messages import from_epoch_ms
from groupqueue.core.operations.bulk_jobs import BulkJob, JobView
from groupqueue.core.operations.bulk_runner import run_job
from groupqueue.core.topic_statistics import TopicStats
from groupqueue.exceptions import InvalidArgument, ServerUnavailable, WrongShards
from groupqueue.integrations import prometheus
from groupqueue.transport.connections import get_async_transport
from groupqueue.transport.redis import RedisTransport
from tests.management.conftest import Terminal, run_cli
from tests.management.sharded_queue import GROUPS, SHARDS, ShardedQueue, group_in


@pytest.fixture
def sharded(default_client: redis.Redis, settings: Any) -> ShardedQueue:
    return ShardedQueue(default_client, settings)


def execute_job(
    sharded: ShardedQueue, job_id: str, pause: Callable[[float], None] = lambda _: None
) -> JobView:
    queue = sharded.queue
    calls.run_flow(run_job(queue.shards, JSONCodec(), job_id, "anna"), queue.perform, pause)
    return next(job for job in queue.jobs() if job.id == job_id)


async def test_group_operations_are_routed_to_the_correct_shard(sharded: ShardedQueue) -> None:
    queue, group = sharded.queue, GROUPS[2]
    first, second = (publish("note", number, group=group) for number in range(2))

    assert await queue.apause(group)
    assert await queue.aset_tier(group, 4)
    assert await queue.aset_rate("1/m", group) == ""
    explanation = await queue.aexplain(group)
    assert (
        explanation.shard,
        explanation.state,
        explanation.group.tier,
        explanation.group.rate,
    ) == (2, "paused", 4, "1/m")
    assert await queue.askip(group, first) == "ok"
    statuses = await queue.amessage_statuses([(group, first), (GROUPS[0], first), (group, second)])
    assert [status.state for status in statuses] == ["dead", "gone", "waiting"]
    assert await queue.aresume(group)
    assert (await queue.apeek(group)).depth == await queue.apurge(group) == 1
    await get_async_transport().close()


def test_totals_are_summed_and_workers_deduplicated(sharded: ShardedQueue) -> None:
    queue = sharded.queue
    for shard, group in enumerate(GROUPS):
        publish("note", 1, group=group)
        sharded.halt(group_in(shard, "halted"))
        sharded.send_heartbeat("anna", shard)
    sharded.send_heartbeat("ben", 1)
    work = [("note", TopicStats({"handled": 2, 40: 2}))]
    queue.run(queue.shards.each(lambda prefix: calls.worker.report_metrics(prefix, work)))

    snapshot, trend = queue.snapshot(limit=2), queue.trend()

    assert sum(tier.messages for tier in snapshot.tiers) == snapshot.counters["published"] == 6
    assert (snapshot.halted, len(snapshot.held), len(snapshot.waiting), snapshot.worker_count) == (
        3,
        2,
        2,
        2,
    )
    assert sorted(worker.id for worker in snapshot.workers) == ["anna", "ben"]
    assert (len(trend.minutes), sum(minute.published for minute in trend.minutes)) == (60, 6)
    assert [work.handled for work in trend.topics] == [6]
    assert [kind.halted for kind in queue.errors().kinds] == [3]
    assert queue.resume_halted(queue.halted()) == 3


def test_lease_holder_details_are_found_if_heartbeat_is_on_another_shard(
    sharded: ShardedQueue,
) -> None:
    group, client = GROUPS[2], sharded.client
    publish("note", 1, group=group)
    a_minute_ago_us = (client.time()[0] - 60) * 10**6
    client.set(sharded.key(2, f"lock:{group}"), a_minute_ago_us, ex=600)
    client.hset(sharded.key(2, "holders"), group, "anna")
    sharded.send_heartbeat("anna")
    sharded.send_heartbeat("stuck", running=encode_running([("note", group, 7200)]))

    explanation, [leased] = sharded.queue.explain(group), sharded.queue.snapshot().leased

    assert None not in (explanation.group.holder_silent_seconds, leased.holder_silent_seconds)
    assert (explanation.holder, [worker.id for worker in explanation.abandoned]) == (
        {"pid": "1"},
        ["stuck"],
    )


def test_group_pagination_spans_shards(sharded: ShardedQueue) -> None:
    queue, names = sharded.queue, [f"group-{number}" for number in range(10)]
    for number, name in enumerate(names):
        publish_many([Outgoing("note", 1, group=name)] * (10 - number))
        queue.pause(name)

    def read_all_pages(read: Callable[..., Any], **options: Any) -> list[str]:
        pages = [read(limit=3, **options)]
        while pages[-1].cursor:
            pages.append(read(cursor=pages[-1].cursor, limit=3, **options))
        assert {page.total for page in pages} == {10}
        assert len(pages) > 1
        return [view.group for page in pages for view in page.groups]

    assert (
        read_all_pages(queue.groups, order="messages")
        == sorted(read_all_pages(queue.blocked_groups))
        == names
    )
    assert [view.group for view in queue.find("oup-", limit=8).groups] == names[:8]
    assert queue.suggest_groups(f"{GROUPS[2]}x")[0] == GROUPS[2]


def test_scheduled_messages_are_merged_across_shards(
    sharded: ShardedQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cross_shard_pagination, "MAX_READ_AHEAD", 4)
    queue, groups = sharded.queue, random.Random(1).choices(GROUPS, (1, 3, 9), k=60)
    ids = [publish("note", 1, group=group, delay=3600 * n) for n, group in enumerate(groups, 1)]

    for start in (*range(0, 70, 3), 10**9):
        total, messages = queue.scheduled(start=start, limit=5)
        assert (total, [message.id for message in messages]) == (60, ids[start : start + 5])
    assert all(
        queue.reschedule(message_id, delay=600) and queue.cancel(message_id)
        for message_id in ids[:9]
    )
    assert not queue.cancel(ids[0])


def test_entry_id_includes_shard(sharded: ShardedQueue) -> None:
    queue = sharded.queue
    for shard in range(SHARDS):
        sharded.dead_letter(shard, "5-0")

    with pytest.raises(InvalidArgument, match="5-0@0"):
        queue.drop(DeadLetterFilter(entries=["5-0"]))
    assert queue.drop(DeadLetterFilter(entries=["5-0@1", "5-0@7"])) == 1
    assert queue.redrive(DeadLetterFilter(entries=["5-0@2"])) == queue.peek(GROUPS[2]).depth == 1
    assert sharded.entries == ["5-0@0"]
    [location] = queue.find(sharded.dead_letter(1, "9000000000000-0")).messages
    assert location.entry == "9000000000000-0@1"


def test_newest_dead_letters_are_listed_across_unbalanced_shards(sharded: ShardedQueue) -> None:
    for timestamp_ms in range(1, 361):
        sharded.dead_letter(
            0 if timestamp_ms < 120 else 1 + (timestamp_ms % 20 > 0), f"{timestamp_ms}-0"
        )

    total, dead_letters = sharded.queue.dead_letters(limit=250, scan_limit=250)

    assert total == 360
    assert [dead_letter.died_at for dead_letter in dead_letters] == [
        from_epoch_ms(ms) for ms in range(360, 110, -1)
    ]


def test_dead_letter_moved_to_another_shard_keeps_its_original_timestamp(
    sharded: ShardedQueue,
) -> None:
    sharded.set_layout("5 3")
    sharded.dead_letter(1, "500-0")
    sharded.dead_letter(1, "900-0", died=100)
    queue = sharded.queue

    assert [dead_letter.died_at for dead_letter in queue.dead_letters().letters] == [
        from_epoch_ms(500),
        from_epoch_ms(100),
    ]
    assert len(queue.dead_letters(DeadLetterFilter(until=from_epoch_ms(200))).letters) == 1
    assert queue.drop(DeadLetterFilter(until=from_epoch_ms(200))) == 1
    assert sharded.entries == ["500-0@1"]


def acknowledge_next(sharded: ShardedQueue, shard: int) -> None:
    prefix = sharded.queue.shards.prefix(shard)
    if lease := sharded.queue.perform(calls.worker.claim(prefix, "w", visibility_ms=60_000)):
        sharded.queue.perform(calls.worker.ack(prefix, lease))


def test_redrive_job_spans_shards(sharded: ShardedQueue) -> None:
    queue, pauses = sharded.queue, list[float]()
    for shard, entry in enumerate(("500-0", "5-0", "900-0")):
        sharded.dead_letter(shard, entry)
    job_id = queue.submit(BulkJob(kind="redrive", filter=DeadLetterFilter(), per_second=4))
    sharded.dead_letter(1, "6-0")

    def work(seconds: float) -> None:
        pauses.append(seconds)
        acknowledge_next(sharded, 0)
        acknowledge_next(sharded, 1)
        queue.skip(GROUPS[2], queue.explain(GROUPS[2]).group.head_id)

    job = execute_job(sharded, job_id, work)

    assert (job.state, job.total, job.done, job.handled, job.failed_again) == ("done", 3, 3, 2, 1)
    assert pauses == [0.25] * 3
    assert "6-0@1" in sharded.entries


def test_resume_job_spans_shards(sharded: ShardedQueue) -> None:
    for group in GROUPS:
        sharded.halt(group)
    sharded.halt(later := group_in(1, "later"), at_ms=9 * 10**12)
    job_id = sharded.queue.submit(BulkJob(kind="resume", filter=HaltFilter()))

    def work(_: float) -> None:
        sharded.queue.purge(GROUPS[0])
        acknowledge_next(sharded, 1)
        acknowledge_next(sharded, 2)

    job = execute_job(sharded, job_id, work)

    assert (job.done, job.handled, job.waiting) == (3, 2, 0)
    assert [view.group for view in sharded.queue.halted()] == [later]


def test_bulk_operations_are_rejected_during_resharding(sharded: ShardedQueue) -> None:
    queue, job = sharded.queue, BulkJob(kind="drop", filter=DeadLetterFilter())
    for shard in range(2):
        sharded.dead_letter(shard, "5-0")
    job_id = queue.submit(job)

    sharded.set_layout("3 2 3 moving")

    for operation in (
        queue.redrive,
        queue.repair,
        lambda: queue.drop(DeadLetterFilter()),
        lambda: queue.submit(job),
    ):
        with pytest.raises(ServerUnavailable, match="reshard --to 2"):
            operation()
    ended = execute_job(sharded, job_id)
    assert (ended.state, "shard" in ended.error) == ("failed", True)
    sharded.set_layout("4 2 3 moved")
    assert queue.drop(DeadLetterFilter(entries=["5-0@0", "5-0@1"])) == 2


def test_process_with_outdated_shards_setting_still_reads_all_shards(sharded: ShardedQueue) -> None:
    queue = sharded.queue
    sharded.dead_letter(2, "5-0")
    publish("note", 1, group=GROUPS[1], delay=600)
    sharded.set_layout("4 3 1 moved")

    sharded.configure(1)
    assert queue.scheduled().total == 1
    sharded.configure(1)
    assert (
        execute_job(sharded, queue.submit(BulkJob(kind="drop", filter=DeadLetterFilter()))).done
        == 1
    )
    sharded.set_layout("5 3")
    with pytest.raises(WrongShards, match="set it to 3"):
        queue.pause("group")


def test_stop_applies_to_available_shards_when_one_is_unavailable(
    sharded: ShardedQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue, perform = sharded.queue, RedisTransport.perform

    def fail_on_shard_1(transport: RedisTransport, call: calls.ScriptCall[Any]) -> Any:
        if call.prefix == queue.shards.prefix(1):
            raise ServerUnavailable
        return perform(transport, call)

    with monkeypatch.context() as patch:
        patch.setattr(RedisTransport, "perform", fail_on_shard_1)
        with pytest.raises(ServerUnavailable, match="1 of 3 shards"):
            get_queue(fail_fast=True).stop()
        with pytest.raises(ServerUnavailable, match=r"2 of 3 shards.* shard 1: Redis"):
            queue.stop()

    assert queue.snapshot().stopped_only_in == (0, 2)
    assert [queue.stop(), queue.stop(), queue.start(), queue.start()] == [True, False, True, False]
    queue.set_rate("6/s")
    assert [shard.rate for shard in queue.snapshot().shards] == ["6/s"] * 3


def test_commands_and_metrics_report_each_shard(sharded: ShardedQueue) -> None:
    publish_many([Outgoing("note", 1, group=GROUPS[2])] * 7)
    queue = sharded.queue
    queue.run(queue.shards.at(1, lambda prefix: calls.operations.stop(prefix, "")))

    assert [shard["messages"] for shard in run_cli("stats", "--json").document["shards"]] == [
        0,
        0,
        7,
    ]
    assert "SHARD  GROUPS" in run_cli("stats").stdout
    assert all(
        "only in shards 1" in run_cli(subcommand).stdout for subcommand in ("stats", "doctor")
    )
    assert run_cli("explain", GROUPS[2], "--json").document["shard"] == 2
    metrics = prometheus.queue_metrics({"default": prometheus.read(queue)})
    assert 'groupqueue_shard_messages{queue="default",shard="2"} 7.0' in metrics
    sharded.configure(1)
    rejected = run_cli("stats")
    assert (rejected.code, "set it to 3" in rejected.error) == (2, True)


def test_drop_keeps_newer_dead_letters_despite_clock_skew_between_shards(
    sharded: ShardedQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    class SlowTerminal(Terminal):
        def readline(self, *_: Any) -> Any:
            sharded.dead_letter(1, "7-0")
            return "yes"

    sharded.dead_letter(0, "900-0")
    sharded.dead_letter(1, "5-0")
    command = run_cli("redrive", "5-0@1").stdout.split("`")[1]
    suggested = command.partition("group_queues ")[2].split()
    sharded.dead_letter(1, "6-0")
    run_cli(*suggested, "--yes")
    assert sharded.entries == ["6-0@1"]

    sharded.dead_letter(0, "901-0")
    monkeypatch.setattr(sys, "stdin", SlowTerminal())
    run_cli("drop", "--all")
    assert sharded.entries == ["7-0@1"]


def test_doctor_finds_group_in_wrong_shard(sharded: ShardedQueue) -> None:
    publish("note", 1, group=GROUPS[2])
    publish("note", 1, group=None, dedup_key="once")
    assert sharded.queue.check_integrity().faults == ()
    sharded.client.copy(sharded.key(2, f"q:{GROUPS[2]}"), sharded.key(1, f"q:{GROUPS[2]}"))

    result = run_cli("doctor")
    repaired = run_cli("doctor", "--repair", "--yes", "--json")

    assert f"group {GROUPS[2]} in shard 1" in result.stdout
    assert "reshard --to 3 --queue default" in result.stdout
    [fault] = repaired.document["queues"][0]["faults"]
    assert (result.code, repaired.code, fault["shard"], fault["text"]) == (
        4,
        0,
        1,
        "belongs in shard 2",
    )


def test_doctor_and_stats_report_resharding(sharded: ShardedQueue) -> None:
    sharded.client.rpush(sharded.key(1, "q:migrating"), "half")
    sharded.set_layout("3 4 3 moving")
    for result in map(run_cli, ("doctor", "stats")):
        assert (result.code, "from 3 to 4 shards" in result.stdout) == (0, True)
        assert "reshard --to 4" in result.stdout

    sharded.set_layout("4 4 3 moved")
    assert "still accepted" in run_cli("doctor").stdout
