"""Measure the total time and the slowest call when resharding a large queue."""

from __future__ import annotations

import time
from typing import Any

from benchmarks.server import running_server
from groupqueue import RedisTransport
from groupqueue.core import calls
from groupqueue.core.identifiers import new_id
from groupqueue.core.messages import Envelope
from groupqueue.core.operations.resharding import Resharding
from groupqueue.core.shard_router import Batch, Shards

GROUPS, GROUP_DEPTH, BODY = 100_000, 10, b"x" * 200


def measure(transport: RedisTransport) -> None:
    """Fill 16 shards, reshard to 32 and print the timings."""
    shards, durations = Shards("default", 16), list[float]()

    def perform(step: Any) -> Any:
        if isinstance(step, Batch):
            return transport.publish_envelopes(step.envelopes, prefix=step.prefix, route=step.route)
        started = time.perf_counter()
        reply = transport.perform(step)
        durations.append(time.perf_counter() - started)
        return reply

    for chunk in calls.common.chunked(range(GROUPS * GROUP_DEPTH), 1000):
        envelopes = [Envelope(new_id(), f"group-{n // GROUP_DEPTH}", 0, BODY) for n in chunk]
        calls.run_flow(shards.spread(envelopes), perform, time.sleep)
    started = time.perf_counter()
    calls.run_flow(Resharding(shards, 32, lambda _: None).flow(), perform, time.sleep)
    print(
        f"{GROUPS:,} groups of {GROUP_DEPTH} messages, from 16 shards to 32:"
        f" {time.perf_counter() - started:.1f} s, {len(durations):,} calls,"
        f" slowest {max(durations) * 1000:.0f} ms"
    )


if __name__ == "__main__":
    with running_server() as server:
        measure(RedisTransport(server.client(), "gq:{default:0}"))
