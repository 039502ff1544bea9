"""Is a queue with several shards looked at and operated as one with a single shard is?"""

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
from groupqueue.core.histogram import TopicStats
from groupqueue.core.inspection import pagination
from groupqueue.core.inspection.details import LetterFilter
from groupqueue.core.inspection.snapshot import encode_running
from groupqueue.core.messages import from_epoch_ms
from groupqueue.core.operations.bulk_jobs import BulkJob, JobView
from groupqueue.core.operations.bulk_runner import run_job
from groupqueue.core.operations.halted_groups import HaltFilter
from groupqueue.exceptions import InvalidArgument, ServerUnavailable, WrongShards
from groupqueue.integrations import prometheus
from groupqueue.transport.connections import get_async_transport
from groupqueue.transport.redis import RedisTransport
from tests.management.conftest import Terminal, run_cli
from tests.management.sharded_queue import GROUPS, SHARDS, Sharded, group_in


@pytest.fixture
def sharded(default_client: redis.Redis, settings: Any) -> Sharded:
    return Sharded(default_client, settings)


def carry(
    sharded: Sharded, job_id: str, pause: Callable[[float], None] = lambda _: None
) -> JobView:
    queue = sharded.queue
    calls.run_flow(run_job(queue.shards, JSONCodec(), job_id, "anna"), queue.perform, pause)
    return next(job for job in queue.jobs() if job.id == job_id)


async def test_a_group_is_operated_in_its_shard(sharded: Sharded) -> None:
    queue, group = sharded.queue, GROUPS[2]
    first, second = (publish("note", number, group=group) for number in range(2))

    assert await queue.apause(group)
    assert await queue.aset_tier(group, 4)
    assert await queue.aset_rate("1/m", group) == ""
    found = await queue.aexplain(group)
    assert (found.shard, found.state, found.group.tier, found.group.rate) == (2, "paused", 4, "1/m")
    assert await queue.askip(group, first) == "ok"
    fates = await queue.afollow_many([(group, first), (GROUPS[0], first), (group, second)])
    assert [fate.state for fate in fates] == ["dead", "handled", "waiting"]
    assert await queue.aresume(group)
    assert (await queue.apeek(group)).depth == await queue.apurge(group) == 1
    await get_async_transport().close()


def test_numbers_add_up_and_workers_count_once(sharded: Sharded) -> None:
    queue = sharded.queue
    for shard, group in enumerate(GROUPS):
        publish("note", 1, group=group)
        sharded.halt(group_in(shard, "halted"))
        sharded.appear("anna", shard)
    sharded.appear("ben", 1)
    work = [("note", TopicStats({"handled": 2, 40: 2}))]
    queue.run(queue.shards.each(lambda prefix: calls.report(prefix, work)))

    taken, trend = queue.snapshot(limit=2), queue.trend()

    assert sum(tier.messages for tier in taken.tiers) == taken.counters["published"] == 6
    assert (taken.halted, len(taken.held), len(taken.waiting), taken.worker_count) == (3, 2, 2, 2)
    assert sorted(worker.id for worker in taken.workers) == ["anna", "ben"]
    assert (len(trend.minutes), sum(minute.published for minute in trend.minutes)) == (60, 6)
    assert [work.handled for work in trend.topics] == [6]
    assert [kind.halted for kind in queue.errors().kinds] == [3]
    assert queue.resume_halted(queue.halted()) == 3


def test_workers_at_a_group_are_known_before_its_shard_hears_of_them(sharded: Sharded) -> None:
    group, client = GROUPS[2], sharded.client
    publish("note", 1, group=group)
    a_minute_ago_us = (client.time()[0] - 60) * 10**6
    client.set(sharded.key(2, f"lock:{group}"), a_minute_ago_us, ex=600)
    client.hset(sharded.key(2, "holders"), group, "anna")
    sharded.appear("anna")
    sharded.appear("stuck", running=encode_running([("note", group, 7200)]))

    found, [leased] = sharded.queue.explain(group), sharded.queue.snapshot().leased

    assert None not in (found.group.holder_silent_seconds, leased.holder_silent_seconds)
    assert (found.holder, [worker.id for worker in found.abandoned]) == ({"pid": "1"}, ["stuck"])


def test_pages_of_groups_go_over_all_shards(sharded: Sharded) -> None:
    queue, names = sharded.queue, [f"group-{number}" for number in range(10)]
    for number, name in enumerate(names):
        publish_many([Outgoing("note", 1, group=name)] * (10 - number))
        queue.pause(name)

    def listed(read: Callable[..., Any], **options: Any) -> list[str]:
        pages = [read(limit=3, **options)]
        while pages[-1].cursor:
            pages.append(read(cursor=pages[-1].cursor, limit=3, **options))
        assert {page.total for page in pages} == {10}
        assert len(pages) > 1
        return [view.group for page in pages for view in page.groups]

    assert listed(queue.groups, order="messages") == sorted(listed(queue.held)) == names
    assert [view.group for view in queue.find("oup-", limit=8).groups] == names[:8]
    assert queue.find_alike(f"{GROUPS[2]}x")[0] == GROUPS[2]


def test_scheduled_messages_are_one_list(sharded: Sharded, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pagination, "MAX_READ_AHEAD", 4)
    queue, groups = sharded.queue, random.Random(1).choices(GROUPS, (1, 3, 9), k=60)
    ids = [publish("note", 1, group=each, delay=3600 * n) for n, each in enumerate(groups, 1)]

    for start in (*range(0, 70, 3), 10**9):
        total, messages = queue.scheduled(start=start, limit=5)
        assert (total, [each.id for each in messages]) == (60, ids[start : start + 5])
    assert all(queue.reschedule(each, delay=600) and queue.cancel(each) for each in ids[:9])
    assert not queue.cancel(ids[0])


def test_an_entry_names_its_shard(sharded: Sharded) -> None:
    queue = sharded.queue
    for shard in range(SHARDS):
        sharded.dead_letter(shard, "5-0")

    with pytest.raises(InvalidArgument, match="5-0@0"):
        queue.drop(LetterFilter(entries=["5-0"]))
    assert queue.drop(LetterFilter(entries=["5-0@1", "5-0@7"])) == 1
    assert queue.redrive(LetterFilter(entries=["5-0@2"])) == queue.peek(GROUPS[2]).depth == 1
    assert sharded.entries == ["5-0@0"]
    [place] = queue.find(sharded.dead_letter(1, "9000000000000-0")).messages
    assert place.entry == "9000000000000-0@1"


def test_the_newest_dead_letters_are_found_when_one_shard_has_most(sharded: Sharded) -> None:
    for moment_ms in range(1, 361):
        sharded.dead_letter(0 if moment_ms < 120 else 1 + (moment_ms % 20 > 0), f"{moment_ms}-0")

    total, letters = sharded.queue.dead_letters(limit=250, among=250)

    assert total == 360
    assert [each.died_at for each in letters] == [from_epoch_ms(ms) for ms in range(360, 110, -1)]


def test_a_moved_dead_letter_goes_by_when_it_died(sharded: Sharded) -> None:
    sharded.lay_out("5 3")
    sharded.dead_letter(1, "500-0")
    sharded.dead_letter(1, "900-0", died=100)
    queue = sharded.queue

    assert [each.died_at for each in queue.dead_letters().letters] == [
        from_epoch_ms(500),
        from_epoch_ms(100),
    ]
    assert len(queue.dead_letters(LetterFilter(until=from_epoch_ms(200))).letters) == 1
    assert queue.drop(LetterFilter(until=from_epoch_ms(200))) == 1
    assert sharded.entries == ["500-0@1"]


def test_a_job_has_one_progress_and_one_speed_and_spares_what_dies_later(sharded: Sharded) -> None:
    queue, pauses = sharded.queue, list[float]()
    for shard, entry in enumerate(("500-0", "5-0", "900-0")):
        sharded.dead_letter(shard, entry)
    job_id = queue.submit(BulkJob(kind="redrive", wanted=LetterFilter(), per_second=4))
    sharded.dead_letter(1, "6-0")

    def work(seconds: float) -> None:
        pauses.append(seconds)
        queue.purge(GROUPS[0])
        queue.purge(GROUPS[1])
        queue.skip(GROUPS[2], queue.explain(GROUPS[2]).group.head_id)

    job = carry(sharded, job_id, work)

    assert (job.state, job.total, job.done, job.handled, job.failed_again) == ("done", 3, 3, 2, 1)
    assert pauses == [0.25] * 3
    assert "6-0@1" in sharded.entries


def test_a_job_resumes_what_was_halted_in_any_shard(sharded: Sharded) -> None:
    for group in GROUPS:
        sharded.halt(group)
    sharded.halt(later := group_in(1, "later"), at_ms=9 * 10**12)
    job_id = sharded.queue.submit(BulkJob(kind="resume", wanted=HaltFilter()))

    def work(_: float) -> None:
        for group in GROUPS:
            sharded.queue.purge(group)

    assert carry(sharded, job_id, work).handled == 3
    assert [view.group for view in sharded.queue.halted()] == [later]


def test_dead_letters_are_left_alone_while_groups_move(sharded: Sharded) -> None:
    queue, job = sharded.queue, BulkJob(kind="drop", wanted=LetterFilter())
    for shard in range(2):
        sharded.dead_letter(shard, "5-0")
    job_id = queue.submit(job)

    sharded.lay_out("3 2 3 moving")

    for act in (
        queue.redrive,
        queue.repair,
        lambda: queue.drop(LetterFilter()),
        lambda: queue.submit(job),
    ):
        with pytest.raises(ServerUnavailable, match="reshard --to 2"):
            act()
    ended = carry(sharded, job_id)
    assert (ended.state, "ask anew" in ended.error) == ("failed", True)
    sharded.lay_out("4 2 3 moved")
    assert queue.drop(LetterFilter(entries=["5-0@0", "5-0@1"])) == 2


def test_a_process_with_the_former_single_shard_goes_to_all(sharded: Sharded) -> None:
    queue = sharded.queue
    sharded.dead_letter(2, "5-0")
    publish("note", 1, group=GROUPS[1], delay=600)
    sharded.lay_out("4 3 1 moved")

    sharded.configure(1)
    assert queue.scheduled().total == 1
    sharded.configure(1)
    assert carry(sharded, queue.submit(BulkJob(kind="drop", wanted=LetterFilter()))).done == 1
    sharded.lay_out("5 3")
    with pytest.raises(WrongShards, match="set it to 3"):
        queue.pause("group")


def test_a_stop_reaches_the_shards_that_answer(
    sharded: Sharded, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue, perform = sharded.queue, RedisTransport.perform

    def without_one(transport: RedisTransport, call: calls.ScriptCall[Any]) -> Any:
        if call.prefix == queue.shards.prefix(1):
            raise ServerUnavailable
        return perform(transport, call)

    with monkeypatch.context() as patch:
        patch.setattr(RedisTransport, "perform", without_one)
        with pytest.raises(ServerUnavailable, match="done in 1 of 3 shards"):
            get_queue(patient=False).stop()
        with pytest.raises(ServerUnavailable, match=r"done in 2 of 3 shards.* shard 1: Redis"):
            queue.stop()

    assert queue.snapshot().stopped_only_in == (0, 2)
    assert [queue.stop(), queue.stop(), queue.start(), queue.start()] == [True, False, True, False]
    queue.set_rate("6/s")
    assert [part.rate for part in queue.snapshot().shards] == ["6/s"] * 3


def test_commands_and_metrics_tell_shard_by_shard(sharded: Sharded) -> None:
    publish_many([Outgoing("note", 1, group=GROUPS[2])] * 7)
    queue = sharded.queue
    queue.run(queue.shards.at(1, lambda prefix: calls.stop(prefix, "")))

    assert [told["messages"] for told in run_cli("stats", "--json").document["shards"]] == [0, 0, 7]
    assert "SHARD  GROUPS" in run_cli("stats").stdout
    assert all("only in shards 1" in run_cli(verb).stdout for verb in ("stats", "doctor"))
    assert run_cli("explain", GROUPS[2], "--json").document["shard"] == 2
    metrics = prometheus.queue_metrics({"default": prometheus.read(queue)})
    assert 'groupqueue_shard_messages{queue="default",shard="2"} 7.0' in metrics
    sharded.configure(1)
    refused = run_cli("stats")
    assert (refused.code, "set it to 3" in refused.error) == (2, True)


def test_drop_spares_what_dies_later_in_a_shard_whose_clock_is_behind(
    sharded: Sharded, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Slow(Terminal):
        def readline(self, *_: Any) -> Any:
            sharded.dead_letter(1, "7-0")
            return "yes"

    sharded.dead_letter(0, "900-0")
    sharded.dead_letter(1, "5-0")
    advice = run_cli("redrive", "5-0@1").stdout.splitlines()[1].split()[:3]
    sharded.dead_letter(1, "6-0")
    run_cli(*advice, "--yes")
    assert sharded.entries == ["6-0@1"]

    sharded.dead_letter(0, "901-0")
    monkeypatch.setattr(sys, "stdin", Slow())
    run_cli("drop", "--all")
    assert sharded.entries == ["7-0@1"]


def test_the_doctor_names_the_shard_and_finds_groups_in_another(sharded: Sharded) -> None:
    publish("note", 1, group=GROUPS[2])
    publish("note", 1, group=None, dedup_key="once")
    assert sharded.queue.audit().faults == ()
    sharded.client.copy(sharded.key(2, f"q:{GROUPS[2]}"), sharded.key(1, f"q:{GROUPS[2]}"))

    said = run_cli("doctor")
    mended = run_cli("doctor", "--repair", "--yes", "--json")

    assert f"group {GROUPS[2]} in shard 1" in said.stdout
    assert "reshard --to 3 --queue default` moves them home" in said.stdout
    [fault] = mended.document["queues"][0]["faults"]
    assert (said.code, mended.code, fault["shard"], fault["text"]) == (
        4,
        0,
        1,
        "belongs in shard 2",
    )


def test_doctor_and_stats_tell_of_a_change(sharded: Sharded) -> None:
    sharded.client.rpush(sharded.key(1, "q:on its way"), "half")
    sharded.lay_out("3 4 3 moving")
    for said in map(run_cli, ("doctor", "stats")):
        assert (said.code, "from 3 to 4 shards is under way" in said.stdout) == (0, True)
        assert "reshard --to 4" in said.stdout

    sharded.lay_out("4 4 3 moved")
    assert "former number are still accepted" in run_cli("doctor").stdout
