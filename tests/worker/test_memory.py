"""Does a worker stay as small as it was, however many messages and groups go through it?"""

from __future__ import annotations

import pytest

from benchmarks.memory import resident_bytes
from benchmarks.metrics import fill
from groupqueue.transport.connections import get_transport
from tests.worker.harness import WorkerHarness
from tests.worker.traces import wait_until

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

# Measured: 0 to 1. Python takes memory by the MB, and one more is 9 for each of 120,000 messages.
# What keeps a little of each message keeps a hundred.
FLAT_BYTES = 25.0
LEAKED_BYTES = 100
MESSAGES_PER_GROUP = 10

PLAIN_AND_LEAKING = f"""
from groupqueue import handler, signals
from tests.worker.project.handlers import RECEIVERS

# Traces of so many messages would take longer than the messages.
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
    """Have a worker drain so many messages; return by how many bytes each after the first grew it.

    All the while it meets groups that it has not met before.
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
    """Return once so many messages are handled and settled."""
    stats = harness.keys.named("stats")
    wait_until(
        lambda: int(harness.client.hget(stats, "acked") or 0) >= count,
        f"{count} handled messages",
        seconds=250,
    )


def test_a_worker_does_not_grow_with_the_messages_and_groups_that_it_has_handled(
    harness: WorkerHarness,
) -> None:
    growth = growth_per_message(harness, "plain", 150_000, warm_up=30_000)

    assert growth < FLAT_BYTES


def test_a_handler_that_keeps_a_hundred_bytes_of_each_message_is_noticed(
    harness: WorkerHarness,
) -> None:
    growth = growth_per_message(harness, "leaking", 40_000, warm_up=10_000)

    assert FLAT_BYTES * 2 < growth < LEAKED_BYTES * 2
