"""Is a worker alive, is it ready, and what has it done? As its supervisor knows, without Redis."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import NamedTuple

from groupqueue.core.histogram import TopicStats, decode_stats
from groupqueue.worker.supervisor.process_slot import ProcessSlot

# A process that is silent for so long has lost its leases by default, and so its messages.
LONGEST_SILENCE_SECONDS = 30.0


class Longest(NamedTuple):
    """The call of a handler that has run longest in one process."""

    queue: str
    topic: str
    seconds: float


class Health:
    """What can be said of a worker at any moment, from any thread."""

    def __init__(self, slots: Sequence[ProcessSlot]) -> None:
        self._slots = slots
        self.metrics: defaultdict[tuple[str, str], TopicStats] = defaultdict(TopicStats)
        """What was handled since the worker began, by queue and topic."""

    def add_metrics(self, queue: str, topic: str, figures: str) -> None:
        """Take in what a process has handled since it last told."""
        self.metrics[queue, topic].update(decode_stats(figures))

    def liveness_errors(self) -> list[str]:
        """Return why the worker is to be started anew; nothing while its threads move.

        A process that starts is given any time, and Redis has no part in it.
        """
        return self._found(_trouble)

    def readiness_errors(self) -> list[str]:
        """Return why a part of the worker neither claims nor waits to claim; nothing if all do."""
        return self._found(_hindrance)

    def longest_running(self) -> list[Longest]:
        """Return the longest running call of each process."""
        told = [slot.status for slot in self._slots if slot.process is not None]
        return [Longest(*call) for facts in told for call in facts.get("longest", ())]

    def _found(self, judge: Callable[[ProcessSlot], str]) -> list[str]:
        return [
            f"process {slot.number + 1}: {found}"
            for slot in self._slots
            if not slot.is_done and (found := judge(slot))
        ]


def _trouble(slot: ProcessSlot) -> str:
    if slot.restart_at is not None or "trouble" not in slot.status:
        return ""
    silent_seconds = time.monotonic() - slot.heard_at
    if silent_seconds > LONGEST_SILENCE_SECONDS:
        return f"silent for {silent_seconds:.0f} seconds"
    return str(slot.status["trouble"])


def _hindrance(slot: ProcessSlot) -> str:
    if slot.restart_at is not None:
        return "died, and is started again"
    return _trouble(slot) or str(slot.status.get("hindrance", "starting"))
