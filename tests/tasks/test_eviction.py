"""Tests for EVICT_RESULTS, the `drop-results` subcommand and `doctor`'s estimate of results."""

from __future__ import annotations

import datetime
import hashlib
import io
import threading
import time
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
import redis
from django.core.management import call_command
from django.db import transaction

from groupqueue import get_queue
from groupqueue.core import calls
from groupqueue.core.identifiers import derive_id, new_id
from groupqueue.core.server_memory import Memory, parse_memory
from groupqueue.exceptions import ServerOutOfMemory
from groupqueue.outbox.backlog import get_backlog
from groupqueue.reports.problems import find_problems
from groupqueue.tasks import cancel, get_progress, report_progress
from groupqueue.tasks.compat import TaskResultDoesNotExist
from groupqueue.testing import run_until_empty
from groupqueue.transport.base import raw_envelope
from groupqueue.transport.connections import get_transport
from groupqueue.transport.diagnostics import doctor, result_sizes
from groupqueue.transport.redis import RedisTransport
from groupqueue.transport.scripts import Script
from groupqueue.worker.services import eviction
from groupqueue.worker.services.eviction import EvictionInterrupted, ServerEviction, Shard
from groupqueue.worker.services.evictor import Evictor
from support.servers import Server, start_server, wait_until
from tests.tasks.conftest import Define
from tests.tasks.job_helpers import drop_results, enqueue_twice

pytestmark = pytest.mark.slow

MB = 2**20
DAY = datetime.timedelta(days=1)
HOUR_MS = 3_600_000
JOBS = """
@task
def succeed(): report_progress(1)

@task(max_attempts=1, on_exhausted="dead_letter")
def die(): raise ValueError

@task(max_attempts=1, on_exhausted="halt")
def halt(): raise ValueError

@task(result_retention=0)
def forget(): report_progress(1)
"""


@pytest.fixture
def jobs(define: Define, default_client: redis.Redis) -> Any:
    return define(JOBS, report_progress=report_progress)


@pytest.fixture
def client(default_server: Server, tmp_path: Path, settings: Any) -> Iterator[redis.Redis]:
    """A client for the default queue's private server."""
    server = start_server(default_server.kind, tmp_path / "server")
    settings.GROUPQUEUE = {"default": {"CONNECTION": server.url, "EVICT_RESULTS": True}}
    with redis.Redis.from_url(server.url) as client:
        yield client
    server.kill()


def store_results(
    client: Any, count: int, *, size: int = 10_000, age_ms: int = HOUR_MS, prefix: str = ""
) -> list[str]:
    """Store results as every release has, and return their keys, oldest first."""
    prefix = prefix or get_queue().prefix
    first_ms = int(time.time() * 1000) - age_ms - count
    keys = []
    for start in range(0, count, 100):
        pipeline = client.pipeline(transaction=False)
        for at_ms in range(first_ms + start, first_ms + min(count, start + 100)):
            task_id = derive_id(at_ms, str(size))
            keys.append(f"{prefix}:result:{task_id}")
            entries = (f"1 RUNNING {at_ms} worker", f"1 SUCCESSFUL {at_ms} null")
            pipeline.rpush(keys[-1], task_id, "x" * size, *entries).pexpire(keys[-1], HOUR_MS)
        pipeline.execute()
    return keys


def fill_to(client: Any, ratio: float) -> None:
    client.config_set("maxmemory", int(client.info("memory")["used_memory"] / ratio))


def new_eviction(worker_id: str = "worker") -> ServerEviction:
    shard = Shard("default", get_queue().prefix, get_transport())
    return ServerEviction([shard], worker_id, threading.Event())


def test_dropped_result_behaves_like_an_expired_one(jobs: Any, default_client: Any) -> None:
    result = jobs.succeed.using(dedup_key="key").enqueue()
    jobs.forget.enqueue()
    run_until_empty()

    assert drop_results("1h") == 0
    assert drop_results() > 0

    with pytest.raises(TaskResultDoesNotExist):
        result.refresh()
    assert get_progress(result) is None
    assert not cancel(result)
    assert not default_client.keys("*:task:*")
    assert jobs.succeed.using(dedup_key="key").enqueue().id == result.id
    assert get_queue().snapshot().results_evicted_at is None


def test_only_results_of_finished_tasks_are_dropped(jobs: Any, default_client: Any) -> None:
    queue = get_queue()
    jobs.die.using(group="redriven").enqueue()
    run_until_empty(raise_errors=False)
    queue.pause("redriven")
    jobs.succeed.using(group="redriven").enqueue()
    call_command("group_queues", "redrive", "--all", "--to-tail", stdout=io.StringIO())
    finished = [jobs.die.using(group="halted").enqueue()]
    jobs.halt.using(group="halted").enqueue()
    jobs.succeed.using(group="halted").enqueue()
    run_until_empty(raise_errors=False)
    jobs.succeed.using(group="delayed", run_after=queue.snapshot().taken_at + DAY).enqueue()
    finished.append(jobs.succeed.using(group="purged").enqueue())
    queue.purge("purged")
    cancelled = jobs.succeed.using(group="halted").enqueue()
    cancel(cancelled)
    before = set(default_client.keys())

    drop_results()

    expected = {f"{queue.prefix}:result:{task.id}".encode() for task in [*finished, cancelled]}
    assert before - set(default_client.keys()) == expected
    assert cancel(cancelled)


def test_long_group_keeps_only_the_redriven_result(jobs: Any, default_client: Any) -> None:
    queue = get_queue()
    redriven = jobs.die.using(group="long").enqueue()
    dead = jobs.die.using(group="long").enqueue()
    run_until_empty(raise_errors=False)
    for _ in range(2):
        get_transport().publish_envelopes([raw_envelope("long", b"", 0) for _ in range(501)])
    page = queue.perform(calls.eviction.scan_results(queue.prefix, "0", 10**14))
    assert len(page.tasks) == 2
    oldest = queue.dead_letters().letters[-1]
    arguments = ("redrive", oldest.entry, "--to-tail")
    call_command("group_queues", *arguments, stdout=io.StringIO())

    ids = [redriven.id, dead.id]
    queue.perform(calls.eviction.drop_results(queue.prefix, ids, 10**14, is_eviction=False))

    assert default_client.keys("*:result:*") == [f"{queue.prefix}:result:{redriven.id}".encode()]


def test_success_is_kept_until_it_is_settled(jobs: Any) -> None:
    queue = get_queue()
    for _ in range(2):
        jobs.succeed.using(group="batch").enqueue()
    [lease] = get_transport().fetch("worker", [], 1, visibility=600, batch=2).leases
    for task in (lease, lease._replace(id=lease.rest[0].id)):
        queue.perform(calls.tasks.record_task(queue.prefix, task, "SUCCESSFUL", retention_ms=10**6))

    assert drop_results() == 0


def test_success_is_kept_until_its_durable_row_is_deleted(default_client: Any) -> None:
    prefix = get_queue().prefix
    with_row, _ = store_results(default_client, 2)
    default_client.set(f"{prefix}:durable", "0 db")
    default_client.hset(f"{prefix}:kept:db", with_row.rpartition(":")[2], "1 ")

    assert drop_results() == 1
    assert default_client.exists(with_row)


def test_only_successes_are_finished_during_resharding(jobs: Any, default_client: Any) -> None:
    queue = get_queue()
    success = jobs.succeed.enqueue()
    jobs.die.enqueue()
    run_until_empty(raise_errors=False)
    default_client.set(f"{queue.prefix}:layout", "2 2 1 listing")

    page = queue.perform(calls.eviction.scan_results(queue.prefix, "0", 10**14))

    assert [task.id for task in page.tasks] == [success.id]


def test_halted_task_with_a_concurrency_limit_is_kept(define: Define, default_client: Any) -> None:
    source = "@task(concurrency=2, max_attempts=1, on_exhausted='halt')\ndef job(n): 1 / n"
    job = define(source).job
    job.enqueue(1)
    halted = job.enqueue(0)
    run_until_empty(raise_errors=False)

    assert drop_results() == 1
    assert job.get_result(halted.id).errors


def test_link_is_dropped_with_its_target(jobs: Any, default_client: Any) -> None:
    for group in ("group", None):
        target = jobs.succeed.using(group=group).enqueue()
        link = {"group": group or target.id, "link": target.id, "kind": "duplicate"}
        default_client.hset(f"{get_queue().prefix}:task:{new_id()}", mapping=link)
    assert drop_results() == 0

    run_until_empty()

    assert drop_results() == 4
    assert not default_client.keys("*:task:*")


@pytest.mark.django_db(transaction=True)
def test_link_to_a_durable_dead_letter_is_dropped(
    jobs: Any, default_client: Any, settings: Any
) -> None:
    options = {"OUTBOX": True, "DURABLE": True}
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | options}
    enqueue_twice(jobs.die.using(group="group"))
    run_until_empty(raise_errors=False)
    # A scan can reach the result before the links.
    default_client.delete(*default_client.keys("*:result:*"))

    assert drop_results() == 1


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("is_durable", [False, True])
def test_link_to_a_waiting_task_without_a_record_is_kept(
    jobs: Any, default_client: Any, settings: Any, *, is_durable: bool
) -> None:
    options = {"OUTBOX": True, "DURABLE": is_durable}
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | options}
    for key in ("first", "second"):
        enqueue_twice(jobs.succeed.using(group="group"), key=key)
    default_client.delete(*default_client.keys("*:result:*"))

    assert drop_results() == 0


def test_long_chain_of_links_is_dropped_in_one_scan(define: Define, default_client: Any) -> None:
    job = define("@task\ndef job(): pass").job
    chain = [*(new_id() for _ in range(100)), job.enqueue().id]
    for source, target in pairwise(chain):
        link = {"group": chain[-1], "link": target, "kind": "superseded"}
        default_client.hset(f"{get_queue().prefix}:task:{source}", mapping=link)
    assert drop_results() == 0

    run_until_empty()

    assert drop_results() == len(chain)


@pytest.mark.parametrize("retention", [0, 600])
def test_merged_calls_leave_nothing(define: Define, default_client: Any, retention: int) -> None:
    source = f"""
        @task(coalesce=True, result_retention={retention})
        def job(): calls.append(drop_results())
    """
    module = define(source, drop_results=drop_results)
    for _ in range(3):
        module.job.enqueue()
    run_until_empty()

    drop_results()

    assert module.calls == [0]
    assert not default_client.keys("*:task:*")


@pytest.mark.parametrize("state", ["RUNNING", "FAILED", "SUCCESSFUL"])
def test_leased_task_beyond_the_read_budget_is_kept(default_client: Any, state: str) -> None:
    prefix = get_queue().prefix
    for group in ("first", "second"):
        envelopes = [raw_envelope(group, b"x" * 100_000, 0) for _ in range(30)]
        get_transport().publish_envelopes(envelopes)
        [lease] = get_transport().fetch("worker", [], 1, visibility=600, batch=30).leases
        key = f"{prefix}:result:{lease.rest[-1].id}"
        default_client.rpush(key, group, "body", f"{lease.token} {state} 1 ")

    page = get_queue().perform(calls.eviction.scan_results(prefix, "0", 10**14))

    assert not page.tasks


@pytest.mark.django_db(transaction=True, databases="__all__")
def test_result_of_a_task_in_the_outbox_is_kept(jobs: Any, settings: Any) -> None:
    options = {"OUTBOX": True, "MAX_GROUP_DEPTH": 1}
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | options}
    queue = get_queue()
    get_transport().publish("full", b"")
    with transaction.atomic():
        unsent = jobs.succeed.using(group="full").enqueue()
    get_transport().ack(get_transport().claim("worker", 600))
    # Earlier releases create this record while the task waits.
    get_transport().client.rpush(f"{queue.prefix}:result:{unsent.id}", "full", "body")
    page = queue.perform(calls.eviction.scan_results(queue.prefix, "0", 10**14))
    assert [task.id for task in page.tasks] == [unsent.id]

    assert drop_results() == 0


@pytest.mark.parametrize("denied", [["-config"], ["-config", "-info"]])
def test_full_server_loses_its_oldest_results(client: Any, denied: list[str]) -> None:
    keys = store_results(client, 1500)
    fill_to(client, 1.05)
    client.execute_command("ACL", "SETUSER", "default", *denied)
    with pytest.raises(ServerOutOfMemory):
        get_transport().publish("group", b"")

    assert new_eviction().make_room()

    get_transport().publish("group", b"")
    left = client.exists(*keys)
    assert left > 300
    assert new_eviction().make_room()
    assert client.exists(*keys[-left:]) == left
    queue = get_queue()
    problems = find_problems(queue, queue.snapshot(), get_backlog("default"))
    [problem] = [problem for problem in problems if problem.id == "results-evicted"]
    assert problem.level == "notice"
    assert "about 1 h" in problem.text
    assert not queue.check_integrity().faults


def edit_scripts(monkeypatch: pytest.MonkeyPatch, old: str, new: str) -> None:
    """Simulate a provider on which a part of the scripts behaves differently."""
    load = RedisTransport._script

    def load_edited(*args: Any) -> Script:
        script = load(*args)
        source = script.source.replace(old, new)
        sha = hashlib.sha1(source.encode(), usedforsecurity=False).hexdigest()
        return Script(script.name, source, sha)

    monkeypatch.setattr(RedisTransport, "_script", load_edited)


def evict_until(client: Any, memory: Memory | None, *, max_keys: int) -> None:
    evictor = Evictor("worker", {"default": get_transport()})
    evictor.check("default", get_queue().prefix, memory)
    try:
        wait_until(lambda: client.dbsize() <= max_keys, "the eviction")
    finally:
        evictor.stop()


@pytest.mark.parametrize(
    ("error", "limit_bytes"),
    [
        ("OOM command not allowed under OOM prevention.", 100 * MB),
        ("ERR DB capacity quota exceeded", 0),
    ],
)
def test_rejection_causes_eviction_although_info_shows_room(
    client: Any, monkeypatch: pytest.MonkeyPatch, error: str, limit_bytes: int
) -> None:
    keys = store_results(client, 50)
    client.config_set("maxmemory", limit_bytes)
    quota = f'if redis.call("DBSIZE") > 40 then return redis.error_reply("{error}") end '
    edit_scripts(monkeypatch, "#!lua\n", f"#!lua\n{quota}")
    with pytest.raises(ServerOutOfMemory):
        get_transport().publish("group", b"")

    evict_until(client, Memory(MB, limit_bytes), max_keys=40)

    get_transport().publish("group", b"")
    assert client.exists(*keys[-30:]) == 30


def test_provider_gets_time_to_notice_an_eviction(
    client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    keys = store_results(client, 50)
    rejection = 'do return redis.error_reply("ERR DB capacity quota exceeded") end '
    edit_scripts(monkeypatch, "#!lua\n", f"#!lua\n{rejection}")
    monkeypatch.setattr(eviction, "PROVIDER_DELAY_SECONDS", 3600)
    server = new_eviction()

    assert not any(server.make_room() for _ in range(10))
    assert 30 <= client.exists(*keys) < 50

    monkeypatch.setattr(eviction, "PROVIDER_DELAY_SECONDS", 0)
    server.make_room()
    assert client.exists(*keys) < 30


def test_earlier_rejection_is_ignored_once_info_shows_room(client: Any) -> None:
    keys = store_results(client, 50)
    fill_to(client, 2)
    with pytest.raises(ServerOutOfMemory):
        get_transport().publish("group", b"")
    fill_to(client, 0.1)

    assert new_eviction().make_room()
    assert client.exists(*keys) == 50


def test_eviction_starts_in_time_without_info_in_scripts(
    client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    store_results(client, 1000)
    fill_to(client, 0.8)
    edit_scripts(monkeypatch, '"INFO"', '"FORBIDDEN"')
    assert new_eviction().hold_lease().memory is None

    evict_until(client, None, max_keys=950)


@pytest.mark.parametrize("has_info_in_scripts", [True, False])
@pytest.mark.parametrize("policy", ["allkeys-lru", "volatile-ttl"])
def test_eviction_is_left_to_a_server_with_its_own_policy(
    client: Any, monkeypatch: pytest.MonkeyPatch, policy: str, *, has_info_in_scripts: bool
) -> None:
    client.setrange("cache", 40 * MB, "x")
    client.expire("cache", 600)
    keys = store_results(client, 10)
    client.config_set("maxmemory-policy", policy)
    fill_to(client, 0.95)
    if not has_info_in_scripts:
        edit_scripts(monkeypatch, '"INFO"', '"FORBIDDEN"')
    queue = get_queue()
    server = new_eviction()
    shard = Shard("default", queue.prefix, get_transport())

    assert not eviction.needs_room(shard, server.hold_lease().memory)
    assert server.make_room()

    assert client.exists(*keys) == 10
    problems = find_problems(queue, queue.snapshot(), get_backlog("default"))
    [problem] = [problem for problem in problems if problem.id == "memory"]
    finding = doctor._check_memory(get_transport(), [queue.prefix])
    assert finding is not None
    assert "Redis evicts keys" in problem.text
    assert "Redis evicts keys" in finding.text

    client.config_set("maxmemory-policy", "noeviction")
    server.make_room()
    assert client.exists(*keys) == 0


def test_results_are_evicted_if_the_policy_of_a_full_server_cannot_make_room(client: Any) -> None:
    keys = store_results(client, 500)
    for key in keys:
        client.persist(key)
    client.config_set("maxmemory-policy", "volatile-lru")
    fill_to(client, 1.1)

    evict_until(client, None, max_keys=400)

    get_transport().publish("group", b"")
    assert client.exists(*keys[-100:]) == 100


@pytest.mark.parametrize(
    ("policy", "is_nearly_full"), [(None, True), ("noeviction", True), ("of-a-provider", False)]
)
def test_only_a_reported_policy_is_trusted(policy: str | None, *, is_nearly_full: bool) -> None:
    info = {"used_memory": 9, "maxmemory": 10} | ({"maxmemory_policy": policy} if policy else {})

    memory = parse_memory(info)

    assert memory is not None
    assert memory.is_nearly_full is is_nearly_full


def test_recent_results_are_evicted_only_if_memory_is_critical(client: Any) -> None:
    client.setrange("live", 40 * MB, "x")
    old = store_results(client, 10)
    recent = store_results(client, 10, age_ms=0)

    for ratio, expected in ((0.7, [10, 10]), (0.8, [0, 10]), (0.95, [0, 0])):
        fill_to(client, ratio)
        assert new_eviction().make_room() == (ratio == 0.7)
        assert [client.exists(*old), client.exists(*recent)] == expected

    queue = get_queue()
    problems = find_problems(queue, queue.snapshot(), get_backlog("default"))
    assert ("results-evicted", "warning") in [(problem.id, problem.level) for problem in problems]


def test_history_and_metrics_give_way_to_live_work(
    client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    prefix = get_queue().prefix
    for start in range(0, 2000, 50):
        numbers = range(start, start + 50)
        client.zadd(f"{prefix}:history", {b"64\xfd%8000d" % number: number for number in numbers})
    client.set(f"{prefix}:history:state", "128000 0 0 0 0 0 200000 1000000 1", ex=600)
    metrics = [f"{prefix}:work:{int(time.time() // 60) - age}" for age in (60, 600)]
    for key in metrics:
        client.hset(key, "topic", "handled=1")
    results = store_results(client, 100)
    fill_to(client, 1.05)

    assert new_eviction().make_room()

    pages = client.zcard(f"{prefix}:history")
    assert 400 < pages < 600
    assert client.zcount(f"{prefix}:history", 2000 - pages, 2000) == pages
    assert int(client.get(f"{prefix}:history:state").split()[0]) == pages * 64
    assert client.exists(*results, *metrics) == 102

    client.setrange("live", 20 * MB, "x")
    monkeypatch.setattr(eviction, "LAST_RESORT_SECONDS", 3600)
    assert not new_eviction().make_room()
    assert client.zcard(f"{prefix}:history") == pages

    monkeypatch.setattr(eviction, "LAST_RESORT_SECONDS", 0)
    assert not new_eviction().make_room()
    assert client.zcard(f"{prefix}:history") == pages  # Live work alone fills the server.

    client.config_set("maxmemory", client.info("memory")["used_memory"] + 4 * MB)
    new_eviction().make_room()
    assert pages / 2 < client.zcard(f"{prefix}:history") < pages

    fill_to(client, 1)
    new_eviction().make_room()
    assert 0 < client.zcard(f"{prefix}:history") < 80
    assert client.keys("*:work:*") == [metrics[0].encode()]


def test_one_worker_evicts_at_a_time(default_client: Any) -> None:
    new_eviction("first").hold_lease(600)

    with pytest.raises(EvictionInterrupted):
        new_eviction("second").make_room()


def test_queues_and_shards_on_a_server_share_the_cutoff(
    client: Any, settings: Any, caplog: Any
) -> None:
    default = settings.GROUPQUEUE["default"]
    other_url = default["CONNECTION"].removesuffix("/0") + "/1"
    settings.GROUPQUEUE = {
        "default": default,
        "unserved": default | {"SHARDS": 2, "CONNECTION": other_url},
        "off": default | {"EVICT_RESULTS": False},
    }
    kept = store_results(client, 100)
    kept += store_results(client, 100, age_ms=9 * HOUR_MS, prefix=get_queue("off").prefix)
    with redis.Redis.from_url(other_url) as other:
        for prefix in get_queue("unserved").shards.prefixes:
            store_results(other, 1000, age_ms=2 * HOUR_MS, prefix=prefix)
    fill_to(client, 0.8)
    evictor = Evictor("worker", {"default": get_transport()})

    evictor.check("default", get_queue().prefix, Memory(8, 10))
    try:
        wait_until(lambda: "from queue 'unserved'" in caplog.text, "the eviction")
    finally:
        evictor.stop()

    assert client.exists(*kept) == len(kept)
    assert get_queue("unserved").snapshot().evicted_age_seconds >= 7200


@pytest.mark.parametrize(
    ("counts_by_size", "max_scans"),
    [({200: 4000}, 100), ({200: 4000}, 1), ({10_300: 500}, 100), ({200: 1000, 200_000: 20}, 100)],
)
def test_estimate_is_right_within_a_fifth(
    client: Any, monkeypatch: pytest.MonkeyPatch, counts_by_size: dict[int, int], max_scans: int
) -> None:
    monkeypatch.setattr(result_sizes, "MAX_SCANS", max_scans)
    for size, count in counts_by_size.items():
        store_results(client, count, size=size)

    sizes = result_sizes.estimate_results(get_transport(), [get_queue().prefix])

    before, _, after = (
        client.pipeline()
        .info("memory")
        .execute_command("FLUSHALL", "SYNC")
        .info("memory")
        .execute()
    )
    freed = before["used_memory"] - after["used_memory"]
    assert sizes.size_bytes == pytest.approx(freed, rel=0.2)
    assert sizes.results == sum(counts_by_size.values())
