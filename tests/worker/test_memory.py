"""Tests that a worker's memory doesn't grow with the number of messages or groups."""

from __future__ import annotations

import pytest

from benchmarks.memory import resident_bytes
from benchmarks.metrics import fill
from groupqueue.transport.connections import get_transport
from tests.platforms import requires_linux
from tests.worker.harness import WorkerHarness
from tests.worker.traces import wait_until

pytestmark = [
    pytest.mark.long,
    pytest.mark.extended,
    pytest.mark.timeout(300),
    requires_linux("reading memory use in /proc"),
]

# Measured growth is 0 to 1 bytes per message. Python allocates 1 MB at a time, which adds 9 bytes
# per message over 120,000 messages. Even a small leak adds about 100.
MAX_GROWTH_BYTES = 25.0
LEAKED_BYTES = 100
MESSAGES_PER_GROUP = 10

PLAIN_AND_LEAKING = f"""
from groupqueue import handler, signals
from tests.worker.project.handlers import RECEIVERS

# Tracing this many messages would take longer than handling them.
for name in ("message_started", "message_succeeded"):
    getattr(signals, name).disconnect(RECEIVERS[name])

leaked = []

@handler("plain")
def plain(delivery):
    pass

@handler("leaking")
def leaking(delivery):
    leaked.append(bytes({LEAKED_BYTES} - bytes().__sizeof__()))
"""


def growth_per_message(harness: WorkerHarness, topic: str, count: int, *, warm_up: int) -> float:
    """Handle `count` messages and return the memory growth in bytes per message after warm-up.

    The worker keeps encountering new groups throughout.
    """
    harness.configure(VISIBILITY_TIMEOUT=30)
    harness.add_app("leaking", PLAIN_AND_LEAKING)
    body = b'["%s",{"flight":1545,"delay_minutes":11}]' % topic.encode()
    fill(get_transport(harness.queue), count, groups=count // MESSAGES_PER_GROUP, body=body)
    harness.start_worker("--concurrency", 16, "--batch", 32)
    [pid] = harness.wait_for_processes()
    wait_for_acked(harness, warm_up)
    warm = resident_bytes(pid)
    wait_for_acked(harness, count)
    return (resident_bytes(pid) - warm) / (count - warm_up)


def wait_for_acked(harness: WorkerHarness, count: int) -> None:
    """Wait until `count` messages have been acknowledged."""
    stats = harness.keys.named("stats")
    wait_until(
        lambda: int(harness.client.hget(stats, "acked") or 0) >= count,
        f"{count} handled messages",
        seconds=250,
    )


def test_memory_does_not_grow(
    harness: WorkerHarness,
) -> None:
    growth = growth_per_message(harness, "plain", 150_000, warm_up=30_000)

    assert growth < MAX_GROWTH_BYTES


def test_small_leak_is_detected(
    harness: WorkerHarness,
) -> None:
    growth = growth_per_message(harness, "leaking", 40_000, warm_up=10_000)

    assert MAX_GROWTH_BYTES * 2 < growth < LEAKED_BYTES * 2
