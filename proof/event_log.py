"""Write and read the event logs of publishers, workers and the fault injector.

Each process has its own file, so killing it can only truncate the last line. Each line is a JSON
object:

    at_ns    time.monotonic_ns(): comparable between the processes of one machine
    wall_ns  time.time_ns(): comparable with the server's clock on the same machine
    pid      the process that wrote the line
    event    "publish": id, group, queue
             "handle": id, group, queue, token, attempt
             "fault": fault, target, ...
             "kill": killed (the pid), worker (its id, when known)
    phase    "invoke" before the action; "ok", "fail" or "unknown" after it.
             For a handler, "ok" means that it returned and "fail" that it raised.
    ...      the event's fields listed above, and any debugging details
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

Phase = Literal["invoke", "ok", "fail", "unknown"]

_COMMON_FIELDS = ("at_ns", "wall_ns", "pid", "event", "phase")
_SUCCESS = b'"phase":"ok"'


@dataclass(frozen=True, slots=True)
class LogEvent:
    """One line of an event log."""

    at_ns: int
    wall_ns: int
    pid: int
    event: str
    phase: str
    fields: Mapping[str, Any] = field(default_factory=dict)


class Recorder:
    """Appends events to a log file. Thread-safe."""

    def __init__(self, path: Path | str) -> None:
        self._descriptor = os.open(
            path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600
        )

    def write(self, event: str, *, phase: Phase, **fields: Any) -> None:
        """Append an event with a single unbuffered write."""
        line = {
            "at_ns": time.monotonic_ns(),
            "wall_ns": time.time_ns(),
            "pid": os.getpid(),
            "event": event,
            "phase": phase,
            **fields,
        }
        os.write(self._descriptor, json.dumps(line, separators=(",", ":")).encode() + b"\n")

    def close(self) -> None:
        os.close(self._descriptor)


def read_records(folder: Path | str) -> list[LogEvent]:
    """Read all `*.jsonl` files in a folder and return the records in chronological order.

    A truncated last line, as left by a killed process, is ignored.

    Raises:
        ValueError: If any other line is invalid.
    """
    records = [record for path in sorted(Path(folder).glob("*.jsonl")) for record in _read(path)]
    return sorted(records, key=lambda record: record.at_ns)


def has_succeeded(folder: Path | str, actor: str, since_ns: int) -> bool:
    """Return whether a process has logged a successful call since the given wall-clock time.

    `actor` is the prefix of the log file names. The files may still be open for writing.
    """
    for path in Path(folder).glob(f"{actor}-*.jsonl"):
        with path.open("rb") as lines:
            successes = (line for line in lines if _SUCCESS in line and line.endswith(b"\n"))
            if any(json.loads(line)["wall_ns"] >= since_ns for line in successes):
                return True
    return False


def _read(path: Path) -> Iterator[LogEvent]:
    *lines, _truncated = path.read_bytes().split(b"\n")
    for number, line in enumerate(lines, start=1):
        try:
            fields = json.loads(line)
            common = {name: fields.pop(name) for name in _COMMON_FIELDS}
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise ValueError(f"{path}:{number} is not a valid record: {line[:80]!r}") from error
        yield LogEvent(**common, fields=fields)
