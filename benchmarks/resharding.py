"""How long does it take to double the shards of a full queue, and how long is a server held up?"""

from __future__ import annotations

import tempfile
import time
from pathlib import Path
from typing import Any

import redis

from groupqueue import RedisTransport
from groupqueue.core import calls
from groupqueue.core.identifiers import new_id
from groupqueue.core.messages import Envelope
from groupqueue.core.operations.resharding import Resharding
from groupqueue.core.router import Batch, Shards
from tests.servers import start_server

GROUPS, MESSAGES_EACH, BODY = 100_000, 10, b"x" * 200


def measure(transport: RedisTransport) -> None:
    """Fill 16 shards, make 32 of them, and print what it took."""
    shards, took = Shards("default", 16), list[float]()

    def perform(step: Any) -> Any:
        if isinstance(step, Batch):
            return transport.publish_envelopes(step.envelopes, prefix=step.prefix, route=step.route)
        began = time.perf_counter()
        answer = transport.perform(step)
        took.append(time.perf_counter() - began)
        return answer

    for chunk in calls.chunked(range(GROUPS * MESSAGES_EACH), 1000):
        envelopes = [Envelope(new_id(), f"group-{n // MESSAGES_EACH}", 0, BODY) for n in chunk]
        calls.run_flow(shards.spread(envelopes), perform, time.sleep)
    began = time.perf_counter()
    calls.run_flow(Resharding(shards, 32, lambda _: None).flow(), perform, time.sleep)
    print(
        f"{GROUPS:,} groups of {MESSAGES_EACH} messages, from 16 shards to 32:"
        f" {time.perf_counter() - began:.1f} s, {len(took):,} calls,"
        f" the longest {max(took) * 1000:.0f} ms"
    )


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        server = start_server("valkey", Path(directory))
        try:
            measure(RedisTransport(redis.Redis.from_url(server.url), "gq:{default:0}"))
        finally:
            server.stop()
