"""Record events in worker processes and read them from tests.

Each trace is a line of JSON appended to a shared file. It is written with a single system call, so
lines never interleave and survive even if the process is killed immediately afterwards.
"""

from __future__ import annotations

import json
import os
import threading
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from groupqueue import Delivery
from support import servers

T = TypeVar("T")

TIMEOUT_SECONDS = 80.0
"""The timeout for waits, with enough margin for a machine that is eight times slower."""
HANDLER_EVENTS = frozenset(
    {"called", "cancelled", "child", "claimed", "ended", "forked", "hanging", "observed"}
    | {"program_ended", "reconnected", "run", "shared_memory", "started"}
)
"""Events that precede their message's settlement. Others, such as signals, may follow it."""


def wait_until(
    condition: Callable[[], T], description: str, *, seconds: float = TIMEOUT_SECONDS
) -> T:
    """Wait until the condition's value is true and return it, or fail with `description`."""
    return servers.wait_until(condition, description, seconds=seconds)


class Trace(NamedTuple):
    """A recorded event."""

    event: str
    at: float
    """The monotonic time, which is comparable across processes."""
    pid: int
    thread: int
    details: dict[str, Any]

    def __getattr__(self, name: str) -> Any:
        try:
            return self.details[name]
        except KeyError:
            raise AttributeError(f"{self} has no field {name!r}") from None


class Traces:
    """A trace file. Workers call `record`, and tests call the other methods."""

    def __init__(self, directory: str | Path, is_complete: Callable[[], bool] = bool) -> None:
        self._is_complete = is_complete
        self._path = Path(directory) / "traces.jsonl"
        self._file: int | None = None
        self._read: list[Trace] = []
        self._offset = 0
        self._lock = threading.Lock()

    def record(self, event: str, delivery: Delivery | None = None, **details: Any) -> None:
        """Append a trace."""
        if delivery is not None:
            details |= {
                "id": delivery.id,
                "group": delivery.group,
                "topic": delivery.topic,
                "attempt": delivery.attempt,
                "deliveries": delivery.deliveries,
                "crashes": delivery.crashes,
                "token": delivery.fencing_token,
                "n": delivery.payload.get("n") if isinstance(delivery.payload, dict) else None,
            }
        if self._file is None:  # Lock only when needed: a forked child may inherit a held lock.
            with self._lock:
                self._file = os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        trace = [event, time.monotonic(), os.getpid(), threading.get_ident(), details]
        os.write(self._file, json.dumps(trace).encode() + b"\n")

    def all(self, event: str | None = None, **details: Any) -> list[Trace]:
        """Return the matching traces in the order they were written.

        Until all workers have ended, only a wait can read other events than `HANDLER_EVENTS`.
        """
        if event not in HANDLER_EVENTS and not self._is_complete():
            servers.require_waiting(f"the {event or 'unfiltered'} traces of a running worker")
        return self._find(event, details)

    def before(self, later: Trace, event: str | None = None, **details: Any) -> list[Trace]:
        """Return the matching traces that were written before one that the test has waited for."""
        return self._find(event, details, end=self._read.index(later))

    def wait_for(
        self, event: str, count: int = 1, *, seconds: float = TIMEOUT_SECONDS, **details: Any
    ) -> list[Trace]:
        """Return the matching traces once there are at least `count`."""
        wait_until(
            lambda: len(self.all(event, **details)) >= count,
            f"{event} {details or ''}, {count} times",
            seconds=seconds,
        )
        return self._find(event, details)

    def _find(
        self, event: str | None, details: dict[str, Any], end: int | None = None
    ) -> list[Trace]:
        with self._lock:
            self._catch_up()
            return [
                trace
                for trace in self._read[:end]
                if event in (None, trace.event)
                and all(trace.details.get(name) == value for name, value in details.items())
            ]

    def _catch_up(self) -> None:
        """Read any new lines."""
        if not self._path.exists():
            return
        with self._path.open("rb") as file:
            file.seek(self._offset)
            complete, _, _ = file.read().rpartition(b"\n")
        if complete:
            self._offset += len(complete) + 1
            self._read += [Trace(*json.loads(line)) for line in complete.splitlines()]


def by_group(traces: Iterable[Trace]) -> dict[str, list[Trace]]:
    """Return the traces by group, preserving their order."""
    groups: dict[str, list[Trace]] = {}
    for trace in traces:
        groups.setdefault(trace.group, []).append(trace)
    return groups


def collapse_repeats(numbers: Iterable[int]) -> list[int]:
    """Remove consecutive duplicates, which come from redeliveries."""
    result: list[int] = []
    for number in numbers:
        if not result or result[-1] != number:
            result.append(number)
    return result
