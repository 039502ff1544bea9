"""Tests that a pause restarts the time limits for retries on every shard."""

from __future__ import annotations

import pytest
import redis

from groupqueue import Delivery, get_queue, handler, publish
from groupqueue.testing import run_until_empty
from tests.management.queue_states import PAUSES
from tests.shards.conftest import Configure, group_in_shard, reshard

GROUPS = [group_in_shard(shard, 4) for shard in range(4)]


@pytest.mark.parametrize("kind", ["topic", "queue"])
@pytest.mark.parametrize("resharding", ["never", "while paused", "across the resume", "afterwards"])
def test_pause_restarts_time_limits_on_every_shard(
    configure: Configure, default_client: redis.Redis, kind: str, resharding: str
) -> None:
    configure(2, ON_EXHAUSTED="halt_named", TRANSIENT_RETRY_FOR="1h")
    pause, resume = PAUSES[kind]

    @handler("crm", backoff=(600, 600))
    def fail(delivery: Delivery) -> None:
        raise ConnectionRefusedError

    def attempt() -> list[str]:
        for group in GROUPS:
            get_queue().retry(group)
        result = run_until_empty(raise_errors=False, advance_parked=False)
        return [failure.outcome for failure in result.failures]

    for group in GROUPS:
        publish("crm", 1, group=group)
    assert attempt() == ["retry"] * 4
    pause(get_queue())
    for key in (*default_client.keys("*:failures"), *default_client.keys("*:outages")):
        for group, entry in default_client.hgetall(key).items():
            count, since_ms = map(int, entry.split())
            default_client.hset(key, group, f"{count} {since_ms - 7_200_000}")
    if resharding in ("while paused", "across the resume"):
        reshard(4, until="pack" if resharding == "across the resume" else "")
    resume(get_queue())
    if resharding != "never":
        reshard(4)
        configure(4, ON_EXHAUSTED="halt_named", TRANSIENT_RETRY_FOR="1h")

    assert attempt() == ["retry"] * 4
