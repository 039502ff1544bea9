"""Tests for a failover of the source or target shard at every step of resharding.

Each shard has its own server. Its replica is simulated by a snapshot, which is only taken when a
call waits for replicas.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
from collections.abc import Iterator
from typing import Any

import pytest

from groupqueue import RedisTransport
from groupqueue.core import calls
from groupqueue.core.identifiers import new_id
from groupqueue.core.messages import Envelope, EnvelopeOptions
from groupqueue.core.operations.resharding import Resharding
from groupqueue.core.shard_router import Batch, Shards
from groupqueue.transport.driver.url_parsing import from_url
from support.servers import Server, available_kinds, start_server
from tests.shards.conftest import group_in_shard

STAYING, BACKLOGGED, EMPTY = (
    group_in_shard(0, 2),
    group_in_shard(1, 2),
    group_in_shard(1, 2, "empty"),
)
GROUPS = (STAYING, BACKLOGGED, EMPTY)
SNAPSHOT = """
local dumps = {}
for index, key in ipairs(redis.call("KEYS", "*")) do
  dumps[index] = { key, math.max(0, redis.call("PTTL", key)), redis.call("DUMP", key) }
end
return dumps
"""


class Primary:
    """A shard's server, which loses all unacknowledged writes in a failover."""

    def __init__(self, server: Server, prefix: str) -> None:
        self.port, self.prefix = server.port, prefix
        self.transport = RedisTransport(from_url(server.url, "url"), prefix)
        self.client = self.transport.client
        self.replica: list[Any] = []

    def replicate(self) -> None:
        self.replica = self.client.eval(SNAPSHOT, 0)

    def fail_over(self) -> None:
        with self.client.pipeline() as pipeline:
            pipeline.flushdb()
            for key, ttl_ms, dump in self.replica:
                pipeline.restore(key, ttl_ms, dump)
            # A real promotion, which changes the replication ids.
            pipeline.replicaof("127.0.0.1", self.port).replicaof("NO", "ONE").execute()

    def payloads(self, group: str) -> bytes:
        elements = self.client.lrange(f"{self.prefix}:q:{group}", 0, -1)
        return bytes(element[-1] for element in elements)

    def is_claimable(self, group: str) -> bool:
        is_paused = self.client.hexists(f"{self.prefix}:moving", group)
        return bool(self.payloads(group)) and not is_paused


class Scenario:
    """A resharding run on a queue with a replicated backlog and active publishers."""

    def __init__(self, primaries: list[Primary], former: int, to: int) -> None:
        self.primaries = {primary.prefix: primary for primary in primaries}
        self.former, self.to = former, to
        for primary in primaries:
            primary.client.flushdb()
        self.publish(b"0", (STAYING, BACKLOGGED))
        for primary in primaries:
            primary.replicate()

    def publish(self, payload: bytes, groups: tuple[str, ...] = GROUPS) -> None:
        """Publish to each group as a newly started process would.

        If a payload is published again, it gets the same deduplication key.
        """
        for group in groups:
            options = EnvelopeOptions(dedup_key=f"{group}{payload[0]}", dedup_ms=10**7, digest="d")
            envelope = Envelope(new_id(), group, 0, payload, options)
            flow = Shards("default", self.former).spread([envelope])
            calls.run_flow(flow, self._perform, self._reopen_groups)

    def reshard(self, victim: Primary, failing_step: int, *, restart: bool) -> bool:
        """Reshard, and fail over `victim` before step number `failing_step` is replicated.

        Return whether resharding reached that step.
        """
        steps = itertools.count()

        def perform(call: calls.ScriptCall[Any]) -> Any:
            primary, reply = self.primaries[call.prefix], self._perform(call)
            if next(steps) == failing_step:
                self._fail_over(victim)
                if restart:
                    raise InterruptedError
                if call.replicas and primary is victim:
                    reply = self._perform(call)
            if call.replicas:
                primary.replicate()
            return reply

        while True:
            resharding = Resharding(Shards("default"), self.to, str, has_replicas=lambda _: True)
            with contextlib.suppress(InterruptedError):
                calls.run_flow(resharding.flow(allow_previous=True), perform, str)
                return next(steps) > failing_step

    def _fail_over(self, victim: Primary) -> None:
        self.publish(b"1")
        victim.fail_over()
        self.publish(b"1")
        self.publish(b"2")
        for group in GROUPS:
            assert sum(primary.is_claimable(group) for primary in self.primaries.values()) <= 1

    def _perform(self, step: Any) -> Any:
        transport = self.primaries[step.prefix].transport
        if isinstance(step, Batch):
            return transport.publish_envelopes(step.envelopes, route=step.route)
        return transport.perform(dataclasses.replace(step, replicas=0))

    def _reopen_groups(self, _seconds: float) -> None:
        """Make the groups that are being moved available to publishers, instead of sleeping."""
        for prefix, primary in self.primaries.items():
            for group in primary.client.hkeys(f"{prefix}:moving"):
                primary.client.hset(f"{prefix}:moving", group, 1)


@pytest.fixture(scope="module")
def primaries(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Primary]]:
    with contextlib.ExitStack() as stack:
        started = []
        for prefix in Shards("default", 2).prefixes:
            directory, options = tmp_path_factory.mktemp("shard"), ["--appendonly", "no"]
            server = start_server(available_kinds()[0], directory, extra_args=options)
            stack.callback(server.kill)
            started.append(Primary(server, prefix))
            stack.callback(started[-1].transport.close)
        yield started


@pytest.mark.long
@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("victim", [0, pytest.param(1, marks=pytest.mark.extended)])
@pytest.mark.parametrize(("former", "to"), [(1, 2), (2, 1)])
def test_failover_at_any_step_preserves_messages(
    primaries: list[Primary], former: int, to: int, victim: int, *, restart: bool
) -> None:
    expected = {(0, STAYING): b"012", (to - 1, BACKLOGGED): b"012", (to - 1, EMPTY): b"12"}
    step = 0
    while Scenario(primaries, former, to).reshard(primaries[victim], step, restart=restart):
        stored = {
            (shard, group): payloads
            for shard, primary in enumerate(primaries)
            for group in GROUPS
            if (payloads := primary.payloads(group))
        }
        assert stored == expected, f"step {step}"
        assert all(primaries[shard].is_claimable(group) for shard, group in expected)
        step += 1
    assert step > 20
