"""Encode and read the reports in which workers list their running calls.

A report is stored apart from the worker's status, so that snapshots stay small.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.display_names import split_label, to_label
from groupqueue.core.inspection.snapshot import Snapshot, WorkerView, decode_int
from groupqueue.core.shard_router import Shards
from groupqueue.core.text_formatting import printable

# A report has this much room for calls, and as much again for stacks.
MAX_REPORT_BYTES = 64 * 1024
MAX_GROUP_BYTES_PER_CALL = 4 * 1024
MAX_BYTES_READ = 256 * 1024
# The middle of a deeper stack is omitted. The handler is at one end, and the wait at the other.
OUTER_FRAMES, INNER_FRAMES = 15, 35
STACK_AFTER_SECONDS = 60.0
"""How long a call runs before its stack is reported."""
MAX_RUNNING_IN_STATUS = 10
"""The number of messages in the `running` field of a worker's status."""


@dataclass(frozen=True, slots=True)
class StackFrame:
    """A position in the code."""

    file: str
    line: int
    function: str


@dataclass(frozen=True, slots=True, kw_only=True)
class RunningCall:
    """A call to a handler, at the time of its worker's report.

    Attributes:
        topic: The topic of the call's messages. Empty if they were still being decoded.
        name: A task's dotted path, otherwise the topic.
        groups: The groups of the call's messages. A long list is cut.
        group_count: The number of groups, including those that were cut.
        messages: The number of messages, or None if it isn't known.
        seconds: How long the call had been running.
        stack: The frames of a long-running call, outermost first.
        omitted_frames: The number of frames omitted after the first `OUTER_FRAMES`.
        done: The amount of finished work that a task last reported, if any.
        total: The total amount of work in that report, if any.
    """

    topic: str
    name: str
    groups: tuple[str, ...]
    group_count: int
    messages: int | None = None
    seconds: float
    stack: tuple[StackFrame, ...] = ()
    omitted_frames: int = 0
    done: float | None = None
    total: float | None = None

    def format_stack(self) -> str:
        """Format the stack like a traceback, with control characters escaped."""
        lines = [f'File "{at.file}", line {at.line}, in {at.function}' for at in self.stack]
        if self.omitted_frames:
            lines.insert(OUTER_FRAMES, f"[frames omitted: {self.omitted_frames}]")
        return "\n".join(map(printable, lines))


@dataclass(frozen=True, slots=True, kw_only=True)
class CallReport:
    """The calls that a worker was running at its last heartbeat, or when it died.

    Attributes:
        calls: The calls, longest-running first. A long list is cut.
        call_count: The number of calls, including those that were cut. None if the worker's version
            of groupqueue only reports its ten longest-running messages.
        is_final: Whether the supervisor made the report after the process had died.
    """

    calls: tuple[RunningCall, ...] = ()
    call_count: int | None = None
    is_final: bool = False

    @property
    def groups(self) -> list[str]:
        """The names of the listed groups, without duplicates."""
        return list(dict.fromkeys(group for call in self.calls for group in call.groups))

    @property
    def is_complete(self) -> bool:
        """Whether every call and every group is listed."""
        if self.call_count is None:
            return len(self.calls) < MAX_RUNNING_IN_STATUS
        is_cut = any(call.group_count > len(call.groups) for call in self.calls)
        return self.call_count == len(self.calls) and not is_cut


def encode_report(running: Iterable[RunningCall], *, is_final: bool = False) -> str:
    """Encode calls until the report is full. Calls with the same stack share one copy."""
    rows: list[list[Any]] = []
    stacks: dict[tuple[StackFrame, ...], int] = {}
    call_bytes = stack_bytes = 0
    for call in running:
        stack, omitted = call.stack, max(0, len(call.stack) - OUTER_FRAMES - INNER_FRAMES)
        if omitted:
            stack = stack[:OUTER_FRAMES] + stack[-INNER_FRAMES:]
        if stack and stack not in stacks and stack_bytes < MAX_REPORT_BYTES:
            stack_bytes += len(_to_json(_encode_stack(stack)))
            stacks[stack] = len(stacks)
        label, groups = to_label(call.topic, call.name), _limit_groups(call.groups)
        seconds = round(call.seconds, 3)
        row = [label, groups, call.group_count, call.messages, seconds, stacks.get(stack), omitted]
        row += () if call.done is None else (call.done, call.total)
        rows.append(row)
        if (call_bytes := call_bytes + len(_to_json(row))) >= MAX_REPORT_BYTES:
            break
    return _to_json({"calls": rows, "stacks": list(map(_encode_stack, stacks)), "final": is_final})


def read_reports(
    shards: Shards, snapshot: Snapshot, worker_id: str = ""
) -> Flow[list[tuple[WorkerView, CallReport]]]:
    """Return the workers of a snapshot with their reports, lost workers last.

    Pass `worker_id` to read only that worker. Otherwise, the reports of a busy queue may not all
    fit in the reply, and the workers with the longest-running calls take precedence.
    """
    reports: dict[str, CallReport] = {}
    live, lost = (
        [worker for worker in workers if worker_id in ("", worker.id)]
        for workers in (snapshot.workers, snapshot.lost_workers)
    )
    by_age = sorted(live, key=lambda w: w.running[0].since if w.running else snapshot.taken_at)
    for workers in filter(None, (by_age, lost)) if snapshot.has_worker_registry else ():
        ids = [worker.id for worker in workers]
        read = partial(calls.inspection.running, worker_ids=ids, max_bytes=MAX_BYTES_READ)
        rows = yield from shards.at(0, read)
        reports |= {name: _decode_report(*row) for name, row in zip(ids, rows, strict=True)}
    return [(worker, reports.get(worker.id) or _from_status(worker)) for worker in (*live, *lost)]


def _limit_groups(groups: Sequence[str]) -> Sequence[str]:
    size = 0
    for index, group in enumerate(groups):
        if (size := size + len(_to_json(group))) > MAX_GROUP_BYTES_PER_CALL:
            return groups[:index]
    return groups


def _encode_stack(stack: Sequence[StackFrame]) -> list[tuple[str, int, str]]:
    return [(frame.file, frame.line, frame.function) for frame in stack]


_to_json = json.JSONEncoder(separators=(",", ":")).encode


def _decode_report(count: bytes, encoded: bytes) -> CallReport:
    """Decode a row of the `running` script. Malformed data is ignored."""
    report = CallReport(call_count=decode_int(count) if count else None)
    try:
        data = json.loads(encoded)
        if not count:  # The `running` field of the worker's status, which lists messages.
            rows = ([label, [group], 1, None, seconds, None, 0] for label, group, seconds in data)
            return replace(report, calls=tuple(_decode_call(row, []) for row in rows))
        stacks = [
            tuple(StackFrame(_text(file), int(line), _text(name)) for file, line, name in stack)
            for stack in data["stacks"]
        ]
        running = tuple(_decode_call(row, stacks) for row in data["calls"])
        return replace(report, calls=running, is_final=bool(data["final"]))
    except (ArithmeticError, LookupError, RecursionError, TypeError, ValueError):
        return report


def _decode_call(row: Sequence[Any], stacks: Sequence[tuple[StackFrame, ...]]) -> RunningCall:
    label, groups, group_count, messages, seconds, stack, omitted, *extra = row
    done, total, *_ = (n if type(n) in (int, float) else None for n in (*extra, None, None))
    topic, name = split_label(_text(label))
    return RunningCall(
        topic=topic,
        name=name,
        groups=tuple(map(_text, groups)),
        group_count=int(group_count),
        messages=None if messages is None else int(messages),
        seconds=round(seconds * 1000) / 1000,  # Rejects NaN and infinity.
        stack=() if stack is None else stacks[stack],
        omitted_frames=0 if stack is None else int(omitted),
        done=done,
        total=total,
    )


def _from_status(worker: WorkerView) -> CallReport:
    """Return what the other shards know about a worker while shard 0 is unavailable."""
    return CallReport(
        calls=tuple(
            RunningCall(
                topic=delivery.topic,
                name=delivery.name,
                groups=(delivery.group,),
                group_count=1,
                seconds=(worker.seen_at - delivery.since).total_seconds(),
            )
            for delivery in worker.running
        )
    )


def _text(value: object) -> str:
    """Replace lone surrogates, which are valid in JSON but can't be displayed."""
    text = str(value)
    return text if text.isascii() else text.encode(errors="replace").decode()
