"""What do the benchmark's handlers do? Next to nothing; most note when a message came."""

from __future__ import annotations

import time
from array import array
from typing import Any

from django.dispatch import receiver

from benchmarks.peers import base_program
from groupqueue import Delivery, handler, signals
from groupqueue.transport.connections import get_transport

NOTHING, WAKE, PEERS = "benchmark.nothing", "benchmark.wake", "benchmark.peers"
COMPUTE = "benchmark.compute"
FORGOTTEN = "benchmark.forgotten"
# LIST: what each worker process has noted, 8 bytes per message.
NOTES_KEY = "benchmark:notes"

_notes = array("q")


@handler(NOTHING)
def nothing(delivery: Delivery) -> None:  # noqa: ARG001
    """Note the moment."""
    _notes.append(time.monotonic_ns())


@handler(COMPUTE)
def compute(delivery: Delivery) -> None:  # noqa: ARG001
    """Keep a core busy for about a tenth of a millisecond; note the moment."""
    sum(range(10_000))
    _notes.append(time.monotonic_ns())


@handler(WAKE)
def wake(delivery: Delivery) -> None:
    """Note how long it took from just before the publish to here.

    Linux and macOS have one monotonic clock for all processes of a machine.
    """
    _notes.append(time.monotonic_ns() - delivery.payload["sent_ns"])


@handler(FORGOTTEN)
def forgotten(delivery: Delivery) -> None:
    """Do nothing at all: notes would make the process grow."""


@handler(PEERS)
def as_the_peers_do(delivery: Delivery) -> None:
    """Do the same as the handlers of the peers."""
    base_program.handle(delivery.payload)


@receiver(signals.worker_stopped)
def hand_in_notes(**_: Any) -> None:
    """Store the notes in Redis for the benchmark, when the worker stops."""
    get_transport().client.rpush(NOTES_KEY, _notes.tobytes())


def notes_from(rows: list[bytes]) -> list[array[int]]:
    """Return what each process noted."""
    return [array("q", row) for row in rows]
