"""Does a worker serve all shards of a queue, and none at the cost of another?"""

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
from groupqueue.core.topology import Layout
from groupqueue.queues import get_queue
from groupqueue.transport.connections import get_transport
from groupqueue.worker.dispatch.shard_assignment import ShardAssignment
from tests.worker.harness import PATIENT, WorkerHarness
from tests.worker.traces import by_group, wait_until

QUICK = {"groupqueue.worker.services.heartbeats.HEARTBEAT_SECONDS": 0.1}
# Once a gate is open, shards 0 and 1 fail turns and keep every other caller waiting.
HANGING = """
from groupqueue.exceptions import ServerUnavailable
from groupqueue.transport.redis import RedisTransport
from tests.worker.project.handlers import is_open, traces, wait_until

begin, perform = RedisTransport.begin, RedisTransport.perform

def hangs(call):
    return call.prefix.endswith((":0}", ":1}")) and is_open("hang") and not is_open("back")

def time_out():
    traces.leave("timed_out")
    raise ServerUnavailable

def perform_late(self, call):
    wait_until(lambda: not hangs(call), "the shard")
    return perform(self, call)

RedisTransport.begin = lambda self, call: time_out if hangs(call) else begin(self, call)
RedisTransport.perform = perform_late
"""


def group_in(shard: int, shards: int = 4) -> str:
    """Return a group that lives in a shard."""
    names = (f"g{number}" for number in itertools.count())
    return next(name for name in names if Layout(shards).shard_of(name) == shard)


def prefix(harness: WorkerHarness, shard: int) -> str:
    """Return what the keys of a shard begin with."""
    return conf.get_config(harness.queue).shards.prefix(shard)


def lay_out(harness: WorkerHarness, layout: str) -> None:
    """Give the first four shards a layout."""
    for shard in range(4):
        get_transport(harness.queue).perform(calls.layout(prefix(harness, shard), layout))


def told(harness: WorkerHarness, field: str, shard: int = 0) -> list[Any]:
    """Return a field of each worker in a shard's registry."""
    keys = prefix(harness, shard)
    workers: Any = harness.client.zrange(f"{keys}:workers", 0, -1)
    return [harness.client.hget(f"{keys}:worker:{each.decode()}", field) for each in workers]


def test_a_burst_handles_all_shards_in_order_and_leaves_their_registries(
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
        assert told(harness, "pid", shard) == []
    assert ", 4 shards," in worker.printed


def test_backlogs_starve_neither_another_shard_nor_another_queue(harness: WorkerHarness) -> None:
    harness.config.constants |= PATIENT
    harness.configure(SHARDS=16)
    harness.add_queue(small := f"{harness.queue}-small")
    for shard in range(15):
        harness.publish("again", group_in(shard, 16), to=harness.queue)
    harness.publish("again", "small", queue=small, to=small)

    harness.start_worker(queues=[harness.queue, small])

    for shard in range(15):
        harness.wait_for_ended(2, group=group_in(shard, 16))
    harness.wait_for_ended(5, group="small")
    harness.wait_for_ended(id=harness.publish("note", group_in(15, 16)))


@pytest.mark.long
def test_leases_of_all_shards_are_ended_for_the_dead_and_handed_back_at_a_stop(
    harness: WorkerHarness,
) -> None:
    harness.configure(SHARDS=4, VISIBILITY_TIMEOUT=3600, MAX_CRASHES=5)
    harness.publish_numbered("gate", [group_in(1), group_in(3)], 1)
    worker = harness.start_worker("--concurrency", 2, "--shutdown-timeout", 0.01)

    os.kill(harness.wait_for_started(2)[0].pid, signal.SIGKILL)
    harness.wait_for_started(2, crashes=1)
    worker.signal()

    assert worker.wait() == 0
    assert "2 leases were handed back" in worker.log
    assert f"1 group of shard 3 of queue {harness.queue!r} went on" in worker.log


def test_a_worker_takes_on_shards_and_ends_when_its_number_is_out_of_date(
    harness: WorkerHarness,
) -> None:
    harness.config.constants |= QUICK | PATIENT
    harness.configure(VISIBILITY_TIMEOUT=2)
    worker = harness.start_worker()
    wait_until(lambda: told(harness, "shards") == [b"1"], "a heartbeat")

    lay_out(harness, "2 4 1 listing")
    wait_until(lambda: told(harness, "shards") == [b"4"], "four shards")
    lay_out(harness, "4 4 1 moved")
    harness.wait_for_ended(id=harness.publish("note", group_in(3)))
    lay_out(harness, "5 4")

    assert worker.wait() == 1
    refused = harness.start_worker()
    assert refused.wait() == 1
    for log in (worker.log, refused.log):
        assert log.count("is 1 in this process, but the queue has 4") == 1
    assert len(harness.traces.all("worker_started")) == 1


@pytest.mark.long
def test_a_shard_that_is_dropped_is_left_and_its_last_lease_settled(harness: WorkerHarness) -> None:
    harness.config.constants |= QUICK
    harness.configure(SHARDS=4)
    harness.publish("gate", group_in(3))
    harness.start_worker()
    harness.wait_for_started()

    lay_out(harness, "4 2 4 moved")

    wait_until(lambda: told(harness, "shards") == [b"2"], "two shards")
    wait_until(lambda: not told(harness, "shards", 3), "a departure")
    harness.open_gate()
    wait_until(lambda: harness.client.hget(f"{prefix(harness, 3)}:stats", "acked"), "a settlement")


@pytest.mark.long
def test_shards_that_hang_cost_the_others_no_lease_heartbeat_or_message(
    harness: WorkerHarness,
) -> None:
    harness.config.constants |= QUICK | {"groupqueue.worker.dispatch.fetcher.HANGING_SECONDS": 0}
    harness.configure(SHARDS=4)
    harness.add_app("hanging", HANGING)
    harness.publish_numbered("gate", [group_in(0), group_in(2)], 1)
    worker = harness.start_worker("--concurrency", 3)
    harness.wait_for_started(2)
    deadline = partial(harness.client.zscore, f"{prefix(harness, 2)}:ready:0", group_in(2))

    harness.open_gate("hang")
    held_up = harness.publish("note", group_in(1))
    worker.wait_for_logged(f"of queue {harness.queue!r} cannot be reached")
    before = deadline()

    harness.wait_for_ended(id=harness.publish("note", group_in(3)))
    wait_until(lambda: told(harness, "processed", 2) == [b"1"], "a heartbeat")
    wait_until(lambda: deadline() != before, "a renewal")
    assert len(harness.traces.all("started", group=group_in(2))) == 1
    assert len(harness.traces.all("timed_out")) == 1
    harness.open_gate("back")
    harness.wait_for_ended(id=held_up)


@pytest.mark.long
def test_each_shard_keeps_its_part_of_the_dead_letters(harness: WorkerHarness) -> None:
    harness.configure(SHARDS=4, DEAD_RETENTION={"count": 5})
    streams = [f"{prefix(harness, shard)}:dead" for shard in range(4)]
    for stream in streams * 3:
        harness.client.xadd(stream, {"group": "g"})

    assert harness.start_worker("--burst").wait() == 0

    assert [harness.client.xlen(stream) for stream in streams] == [2] * 4


@pytest.mark.long
def test_a_suspect_waits_uncounted_for_a_message_of_another_shard(harness: WorkerHarness) -> None:
    harness.config.constants["groupqueue.worker.dispatch.quarantine.PATIENCE_SECONDS"] = 3600
    harness.configure(SHARDS=4, MAX_CRASHES=2)
    keys, suspect = prefix(harness, 2), group_in(2)
    harness.publish("gate", group_in(1))
    harness.start_worker("--concurrency", 2)
    harness.wait_for_started()

    harness.client.hset(f"{keys}:attempts", suspect, "1")
    harness.publish("note", suspect)

    wait_until(lambda: harness.client.hget(f"{keys}:holders", suspect), "a claim")
    wait_until(lambda: harness.client.hget(f"{keys}:attempts", suspect) == b"1", "a recount")
    harness.open_gate()
    assert [trace.topic for trace in harness.wait_for_ended(2)] == ["gate", "note"]


# Many workers --------------------------------------------------------------------------------


def beat(harness: WorkerHarness, worker: str, **fields: str) -> calls.Heartbeat:
    """Send a heartbeat to shard 0."""
    call = partial(calls.heartbeat, worker_id=worker, fields=fields, kept_ms=3_600_000)
    flow = conf.get_config(harness.queue).shards.at(0, call)
    return calls.run_flow(flow, get_transport(harness.queue).perform, time.sleep)


def test_a_worker_watches_fewer_shards_the_more_peers_it_has_and_visits_all() -> None:
    watch = ShardAssignment(16)
    for peers, watched in ((1, 16), (8, 16), (32, 4), (1000, 1), (2, 16)):
        watch.share_with(peers)
        visited = [shard for _ in range(16 // watched) for shard in watch.next_visits()]
        assert sorted(visited) == list(range(16))
        assert sum(watch.rest_seconds(shard, 2) == 2 for shard in range(16)) == watched


def test_peers_are_the_living_workers_in_the_same_state(harness: WorkerHarness) -> None:
    harness.configure(SHARDS=4)
    for number in range(99):
        beat(harness, f"w{number}", peer="busy 0", behind="3")

    assert beat(harness, "last", peer="busy 0").peers == 100
    answer = beat(harness, "last", peer="idle 0")
    assert (answer.peers, set(answer.behind)) == (1, {3})

    for number in range(90):
        harness.client.zincrby(f"{prefix(harness, 0)}:workers", -20_000, f"w{number}")
    assert beat(harness, "last", peer="busy 0").peers == 10


@pytest.mark.long
def test_a_worker_comes_to_a_shard_where_another_is_behind(valkey_stage: WorkerHarness) -> None:
    harness = valkey_stage
    harness.config.constants |= (
        QUICK | PATIENT | {"groupqueue.worker.dispatch.shard_assignment.WATCHERS": 0}
    )
    harness.configure(SHARDS=4)
    harness.publish("note")
    harness.start_worker()
    wait_until(lambda: told(harness, "processed") == [b"1"], "a worker that has been round")
    assert harness.client.info("clients")["blocked_clients"] == 0
    harness.publish("gate", group_in(3))

    beat(harness, "other", behind="3")

    harness.wait_for_started(topic="gate")
    wait_until(lambda: told(harness, "processed", 3) == [b"1"], "a heartbeat beside the lease")


def test_a_holder_is_alive_before_its_first_heartbeat_in_the_shard(harness: WorkerHarness) -> None:
    harness.configure(SHARDS=4)
    harness.publish("note", group_in(3))
    beat(harness, "new", pid="1")

    get_transport(harness.queue).perform(
        calls.claim(prefix(harness, 3), "new", visibility_ms=60_000)
    )

    assert get_queue(harness.queue).explain(group_in(3)).reason == "new handles its head"
