"""Minimal handlers for the benchmarks. Most only record a timestamp."""

from __future__ import annotations

import time
from array import array
from typing import Any

from django.dispatch import receiver

from benchmarks.peers import base_program
from groupqueue import Delivery, handler, signals
from groupqueue.transport.connections import get_transport

NOOP, WAKE, PEERS = "benchmark.nothing", "benchmark.wake", "benchmark.peers"
COMPUTE = "benchmark.compute"
DISCARD = "benchmark.forgotten"
# A Redis list with one entry per worker process, holding 8 bytes per message.
SAMPLES_KEY = "benchmark:samples"

_samples = array("q")


@handler(NOOP)
def noop(delivery: Delivery) -> None:  # noqa: ARG001
    """Do no work, and only record a timestamp."""
    _samples.append(time.monotonic_ns())


@handler(COMPUTE)
def compute(delivery: Delivery) -> None:  # noqa: ARG001
    """Use about 0.1 ms of CPU time, then record a timestamp."""
    sum(range(10_000))
    _samples.append(time.monotonic_ns())


@handler(WAKE)
def wake(delivery: Delivery) -> None:
    """Record the latency from the publish call to the handler.

    The monotonic clock is system-wide on Linux and macOS.
    """
    _samples.append(time.monotonic_ns() - delivery.payload["sent_ns"])


@handler(DISCARD)
def discard(delivery: Delivery) -> None:
    """Do nothing. Recording samples would distort the memory measurements."""


@handler(PEERS)
def handle_peer_message(delivery: Delivery) -> None:
    """Run the handler shared by all queues in the peer comparison."""
    base_program.handle(delivery.payload)


@handler(f"{PEERS}.async")
async def handle_peer_message_async(delivery: Delivery) -> None:
    """Async version of `handle_peer_message`."""
    base_program.handle(delivery.payload)


@receiver(signals.worker_stopped)
def store_samples(**_: Any) -> None:
    """Store the samples in Redis when the worker stops."""
    get_transport().client.rpush(SAMPLES_KEY, _samples.tobytes())


def decode_samples(rows: list[bytes]) -> list[array[int]]:
    """Decode the samples of each worker process."""
    return [array("q", row) for row in rows]
