"""Tests for workers on a queue with multiple shards."""

from __future__ import annotations

import itertools
import os
import signal
import time
from functools import partial
from typing import Any

import pytest

from groupqueue import conf
from groupqueue.core import calls
from groupqueue.core.shard_layout import Layout
from groupqueue.queues import get_queue
from groupqueue.transport.connections import get_transport
from groupqueue.worker.dispatch.shard_assignment import ShardAssignment
from tests.worker.harness import NO_POLLING, WorkerHarness
from tests.worker.traces import by_group, wait_until

FAST_HEARTBEATS = {"groupqueue.worker.services.heartbeats.HEARTBEAT_SECONDS": 0.1}
# Once the "hang" gate opens, fetches from shards 0 and 1 fail and all other calls block.
HANGING = """
from groupqueue.exceptions import ServerUnavailable
from groupqueue.transport.redis import RedisTransport
from tests.worker.project.handlers import is_open, traces, wait_until

begin, perform = RedisTransport.begin, RedisTransport.perform

def hangs(call):
    return call.prefix.endswith((":0}", ":1}")) and is_open("hang") and not is_open("back")

def time_out():
    traces.record("timed_out")
    raise ServerUnavailable

def perform_late(self, call):
    wait_until(lambda: not hangs(call), "the shard")
    return perform(self, call)

RedisTransport.begin = lambda self, call: time_out if hangs(call) else begin(self, call)
RedisTransport.perform = perform_late
"""


def group_in(shard: int, shards: int = 4) -> str:
    """Return a group name that maps to the shard."""
    names = (f"g{number}" for number in itertools.count())
    return next(name for name in names if Layout(shards).shard_of(name) == shard)


def prefix(harness: WorkerHarness, shard: int) -> str:
    """Return the key prefix of a shard."""
    return conf.get_config(harness.queue).shards.prefix(shard)


def set_layout(harness: WorkerHarness, layout: str) -> None:
    """Store a shard layout on the first four shards."""
    for shard in range(4):
        get_transport(harness.queue).perform(calls.sharding.layout(prefix(harness, shard), layout))


def get_worker_fields(harness: WorkerHarness, field: str, shard: int = 0) -> list[Any]:
    """Return the given field for each worker that is registered on a shard."""
    keys = prefix(harness, shard)
    workers: Any = harness.client.zrange(f"{keys}:workers", 0, -1)
    return [harness.client.hget(f"{keys}:worker:{worker.decode()}", field) for worker in workers]


def test_burst_worker_drains_all_shards_and_deregisters(
    harness: WorkerHarness,
) -> None:
    harness.configure(SHARDS=4)
    groups = [group_in(shard) for shard in range(4)]
    harness.publish_numbered("note", groups, 20)

    worker = harness.start_worker("--burst", "--concurrency", 3)

    assert worker.wait() == 0
    ended = by_group(harness.traces.all("ended"))
    for shard, group in enumerate(groups):
        assert [trace.n for trace in ended[group]] == list(range(20))
        assert get_worker_fields(harness, "pid", shard) == []
    assert ", 4 shards" in worker.printed


@pytest.mark.long
def test_backlog_does_not_starve_other_shards_or_queues(harness: WorkerHarness) -> None:
    harness.config.constants |= NO_POLLING
    harness.configure(SHARDS=16)
    harness.add_queue(small := f"{harness.queue}-small")
    for shard in range(15):
        harness.publish("republish", group_in(shard, 16), to=harness.queue)
    harness.publish("republish", "small", queue=small, to=small)

    harness.start_worker(queues=[harness.queue, small])

    for shard in range(15):
        harness.wait_for_ended(2, group=group_in(shard, 16))
    harness.wait_for_ended(5, group="small")
    harness.wait_for_ended(id=harness.publish("note", group_in(15, 16)))


@pytest.mark.long
def test_leases_on_all_shards_are_released_after_crash_or_shutdown(
    harness: WorkerHarness,
) -> None:
    harness.configure(SHARDS=4, VISIBILITY_TIMEOUT=3600, MAX_CRASHES=5)
    harness.publish_numbered("gate", [group_in(1), group_in(3)], 1)
    worker = harness.start_worker("--concurrency", 2, "--shutdown-timeout", 0.01)

    os.kill(harness.wait_for_started(2)[0].pid, signal.SIGKILL)
    harness.wait_for_started(2, crashes=1)
    worker.signal()

    assert worker.wait() == 0
    assert worker.log.count("from interrupted worker") == 2
    assert f"Recovered 1 group in shard 3 of queue {harness.queue!r}" in worker.log


def test_worker_with_outdated_shards_setting_runs_until_resharding_finishes(
    harness: WorkerHarness,
) -> None:
    harness.config.constants |= FAST_HEARTBEATS | NO_POLLING
    harness.configure(VISIBILITY_TIMEOUT=2)
    worker = harness.start_worker()
    wait_until(lambda: get_worker_fields(harness, "shards") == [b"1"], "a heartbeat")

    set_layout(harness, "2 4 1 listing")
    wait_until(lambda: get_worker_fields(harness, "shards") == [b"4"], "four shards")
    set_layout(harness, "4 4 1 moved")
    harness.wait_for_ended(id=harness.publish("note", group_in(3)))
    set_layout(harness, "5 4")

    assert worker.wait() == 1
    rejected = harness.start_worker()
    assert rejected.wait() == 1
    for log in (worker.log, rejected.log):
        assert log.count("is 1 in this process, but the queue's shard count is 4") == 1
    assert len(harness.traces.all("worker_started")) == 1


@pytest.mark.long
def test_worker_settles_leases_and_deregisters_from_retired_shard(harness: WorkerHarness) -> None:
    harness.config.constants |= FAST_HEARTBEATS
    harness.configure(SHARDS=4)
    harness.publish("gate", group_in(3))
    harness.start_worker()
    harness.wait_for_started()

    set_layout(harness, "4 2 4 moved")

    wait_until(lambda: get_worker_fields(harness, "shards") == [b"2"], "two shards")
    wait_until(lambda: not get_worker_fields(harness, "shards", 3), "deregistration")
    harness.open_gate()
    wait_until(lambda: harness.client.hget(f"{prefix(harness, 3)}:stats", "acked"), "a settlement")


@pytest.mark.long
def test_hung_shards_do_not_block_others(
    harness: WorkerHarness,
) -> None:
    harness.config.constants |= FAST_HEARTBEATS | {
        "groupqueue.worker.dispatch.shard_rotation.HUNG_SERVER_SECONDS": 0
    }
    harness.configure(SHARDS=4)
    harness.add_app("hanging", HANGING)
    harness.publish_numbered("gate", [group_in(0), group_in(2)], 1)
    worker = harness.start_worker("--concurrency", 3)
    harness.wait_for_started(2)
    deadline = partial(harness.client.zscore, f"{prefix(harness, 2)}:ready:0", group_in(2))

    harness.open_gate("hang")
    worker.wait_for_logged(f"of queue {harness.queue!r}; trying again")
    # Until now, a fetch that began before the gate opened could have claimed this message.
    blocked = harness.publish("note", group_in(1))
    before = deadline()

    harness.wait_for_ended(id=harness.publish("note", group_in(3)))
    wait_until(lambda: get_worker_fields(harness, "processed", 2) == [b"1"], "a heartbeat")
    wait_until(lambda: deadline() != before, "a renewal")
    assert len(harness.traces.all("started", group=group_in(2))) == 1
    assert len(harness.traces.wait_for("timed_out")) == 1
    harness.open_gate("back")
    harness.wait_for_ended(id=blocked)


@pytest.mark.long
def test_dead_letter_retention_is_split_across_shards(harness: WorkerHarness) -> None:
    harness.configure(SHARDS=4, DEAD_RETENTION={"count": 5})
    streams = [f"{prefix(harness, shard)}:dead" for shard in range(4)]
    for stream in streams * 3:
        harness.client.xadd(stream, {"group": "g"})

    assert harness.start_worker("--burst").wait() == 0

    assert [harness.client.xlen(stream) for stream in streams] == [2] * 4


# Many workers --------------------------------------------------------------------------------


def beat(harness: WorkerHarness, worker: str, **fields: str) -> calls.worker.Heartbeat:
    """Send a heartbeat to shard 0."""
    call = partial(calls.worker.heartbeat, worker_id=worker, fields=fields, retention_ms=3_600_000)
    flow = conf.get_config(harness.queue).shards.at(0, call)
    return calls.run_flow(flow, get_transport(harness.queue).perform, time.sleep)


def test_worker_watches_fewer_shards_as_more_workers_join() -> None:
    assignment = ShardAssignment(16)
    for peers, watched in ((1, 16), (8, 16), (32, 4), (1000, 1), (2, 16)):
        assignment.rebalance(peers)
        visited = [
            shard for _ in range(16 // watched) for shard in assignment.next_heartbeat_shards()
        ]
        assert sorted(visited) == list(range(16))
        assert sum(assignment.poll_seconds(shard, 2) == 2 for shard in range(16)) == watched


def test_peer_count_includes_only_live_workers_in_the_same_state(harness: WorkerHarness) -> None:
    harness.configure(SHARDS=4)
    for number in range(99):
        beat(harness, f"w{number}", peer="busy 0", behind="3")

    assert beat(harness, "last", peer="busy 0").peers == 100
    reply = beat(harness, "last", peer="idle 0")
    assert (reply.peers, set(reply.behind)) == (1, {3})

    for number in range(90):
        harness.client.zincrby(f"{prefix(harness, 0)}:workers", -20_000, f"w{number}")
    assert beat(harness, "last", peer="busy 0").peers == 10


@pytest.mark.long
def test_worker_polls_unwatched_shard_when_another_worker_reports_a_backlog(
    valkey_harness: WorkerHarness,
) -> None:
    harness = valkey_harness
    harness.config.constants |= (
        FAST_HEARTBEATS
        | NO_POLLING
        | {"groupqueue.worker.dispatch.shard_assignment.WATCHERS_PER_SHARD": 0}
    )
    harness.configure(SHARDS=4)
    harness.publish("note")
    harness.start_worker()
    wait_until(
        lambda: get_worker_fields(harness, "processed") == [b"1"], "the first pass over all shards"
    )
    assert harness.client.info("clients")["blocked_clients"] == 0
    harness.publish("gate", group_in(3))

    beat(harness, "other", behind="3")

    harness.wait_for_started(topic="gate")
    wait_until(
        lambda: get_worker_fields(harness, "processed", 3) == [b"1"],
        "a heartbeat on the leased shard",
    )


def test_worker_that_holds_a_lease_counts_as_alive_before_its_first_heartbeat_on_that_shard(
    harness: WorkerHarness,
) -> None:
    harness.configure(SHARDS=4)
    harness.publish("note", group_in(3))
    beat(harness, "new", pid="1")

    get_transport(harness.queue).perform(
        calls.worker.claim(prefix(harness, 3), "new", visibility_ms=60_000)
    )

    assert get_queue(harness.queue).explain(group_in(3)).reason.startswith("new is handling")
