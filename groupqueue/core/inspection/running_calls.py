"""Encode and read the reports in which workers list their running calls.

A report is stored apart from the worker's status, so that snapshots stay small.
"""

from __future__ import annotations

import heapq
import json
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import cache, partial
from operator import itemgetter
from typing import Any, NamedTuple

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.display_names import split_label, to_label
from groupqueue.core.inspection.snapshot import Snapshot, WorkerView, decode_int
from groupqueue.core.inspection.worker_status import is_unresponsive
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

_LABEL, _SECONDS = 0, 4  # Positions in a report's row.
_MALFORMED = (ArithmeticError, LookupError, RecursionError, TypeError, ValueError)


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


class _RawReport(NamedTuple):
    """A report as parsed from JSON. Decoding its rows costs much more."""

    call_count: int | None
    rows: Sequence[Any] = ()
    seconds: Sequence[float] = ()
    """How long the call of each row had been running."""
    stacks: Sequence[Any] = ()
    is_final: bool = False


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
    shards: Shards,
    snapshot: Snapshot,
    worker_id: str = "",
    *,
    name: str = "",
    limit: int | None = None,
) -> Flow[list[tuple[WorkerView, CallReport]]]:
    """Return the workers of a snapshot with their reports, lost workers last.

    Args:
        shards: The queue's shards.
        snapshot: The queue's snapshot.
        worker_id: Only read this worker. Otherwise, the reports of a busy queue may not all fit in
            the reply, and the workers with the longest-running calls take precedence.
        name: Only list and count the calls of this topic or task.
        limit: Only list this many of the longest-running calls of the responsive workers, and the
            first few calls of each other worker. The rest are still counted.
    """
    live, lost = (
        [worker for worker in workers if worker_id in ("", worker.id)]
        for workers in (snapshot.workers, snapshot.lost_workers)
    )
    if not snapshot.has_worker_registry:
        return [(worker, _from_status(worker, name)) for worker in (*live, *lost)]
    raw: dict[str, _RawReport] = {}
    by_age = sorted(live, key=lambda w: w.running[0].since if w.running else snapshot.taken_at)
    for workers in filter(None, (by_age, lost)):
        ids = [worker.id for worker in workers]
        read = partial(calls.inspection.running, worker_ids=ids, max_bytes=MAX_BYTES_READ)
        rows = yield from shards.at(0, read)
        raw |= {key: _parse_report(*row, name=name) for key, row in zip(ids, rows, strict=True)}
    if limit is not None:
        responsive = [worker.id for worker in live if not is_unresponsive(worker)]
        raw = _keep_longest_calls(raw, responsive, limit)
    return [(worker, _decode_report(raw[worker.id])) for worker in (*live, *lost)]


def _keep_longest_calls(
    reports: dict[str, _RawReport], responsive: Sequence[str], limit: int
) -> dict[str, _RawReport]:
    """Cut the reports to the rows that `read_reports()` should list."""
    running = (
        (seconds, key, index)
        for key in responsive
        for index, seconds in enumerate(reports[key].seconds)
    )
    longest = defaultdict(list)
    for _seconds, key, index in heapq.nlargest(limit, running, key=itemgetter(0)):
        longest[key].append(reports[key].rows[index])
    cut = {}
    for key, report in reports.items():
        # Without a `call_count`, the rows are the only count, and there are few of them.
        is_ranked = key in responsive and report.call_count is not None
        rows = longest[key] if is_ranked else report.rows[:MAX_RUNNING_IN_STATUS]
        cut[key] = report._replace(rows=rows)
    return cut


def _limit_groups(groups: Sequence[str]) -> Sequence[str]:
    size = 0
    for index, group in enumerate(groups):
        if (size := size + len(_to_json(group))) > MAX_GROUP_BYTES_PER_CALL:
            return groups[:index]
    return groups


def _encode_stack(stack: Sequence[StackFrame]) -> list[tuple[str, int, str]]:
    return [(frame.file, frame.line, frame.function) for frame in stack]


_to_json = json.JSONEncoder(separators=(",", ":")).encode


def _parse_report(count: bytes, encoded: bytes, *, name: str) -> _RawReport:
    """Parse a row of the `running` script. Malformed data is ignored."""
    call_count = decode_int(count) if count else None
    try:
        data = json.loads(encoded)
        if count:
            rows, stacks, is_final = data["calls"], data["stacks"], bool(data["final"])
        else:  # The `running` field of the worker's status, which lists messages.
            rows = [[label, [group], 1, None, seconds, None, 0] for label, group, seconds in data]
            stacks, is_final = [], False
        if name:
            rows = [row for row in rows if name in split_label(str(row[_LABEL]))]
        seconds = [float(row[_SECONDS]) for row in rows]
    except _MALFORMED:
        return _RawReport(0 if name else call_count)
    return _RawReport(len(rows) if name else call_count, rows, seconds, stacks, is_final)


def _decode_report(raw: _RawReport) -> CallReport:
    """Decode a report's rows and the stacks that they use. Malformed data is ignored."""

    @cache
    def get_stack(index: int) -> tuple[StackFrame, ...]:
        frames = raw.stacks[index]
        return tuple(StackFrame(_text(file), int(line), _text(name)) for file, line, name in frames)

    try:
        running = tuple(_decode_call(row, get_stack) for row in raw.rows)
    except _MALFORMED:
        return CallReport(call_count=raw.call_count)
    return CallReport(calls=running, call_count=raw.call_count, is_final=raw.is_final)


def _decode_call(
    row: Sequence[Any], get_stack: Callable[[int], tuple[StackFrame, ...]]
) -> RunningCall:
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
        stack=() if stack is None else get_stack(stack),
        omitted_frames=0 if stack is None else int(omitted),
        done=done,
        total=total,
    )


def _from_status(worker: WorkerView, name: str) -> CallReport:
    """Return what the other shards know about a worker while shard 0 is unavailable."""
    running = tuple(
        RunningCall(
            topic=delivery.topic,
            name=delivery.name,
            groups=(delivery.group,),
            group_count=1,
            seconds=(worker.seen_at - delivery.since).total_seconds(),
        )
        for delivery in worker.running
        if name in ("", delivery.topic, delivery.name)
    )
    return CallReport(calls=running, call_count=len(running) if name else None)


def _text(value: object) -> str:
    """Replace lone surrogates, which are valid in JSON but can't be displayed."""
    text = str(value)
    return text if text.isascii() else text.encode(errors="replace").decode()
