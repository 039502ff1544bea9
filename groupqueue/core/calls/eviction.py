"""Script calls that measure and delete what finished work has left in Redis."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from groupqueue.core.calls.common import Reply, ScriptCall, decode_count, decode_success
from groupqueue.core.server_memory import Memory, decode_memory

FIRST_CURSOR = "0"


class FinishedTask(NamedTuple):
    """A task that has a result, progress or link, but no message in the shard's groups."""

    id: str
    changed_ms: int
    outbox_id: str
    """If set, the task has only finished if the outbox has no row with this id."""


class ResultPage(NamedTuple):
    """A page of finished tasks."""

    cursor: str
    """FIRST_CURSOR after the last page."""
    tasks: list[FinishedTask]


class Election(NamedTuple):
    """The reply to a worker that asks to evict a server's results."""

    is_elected: bool
    now_ms: int
    memory: Memory | None


class HistorySize(NamedTuple):
    """The outcome of shrinking a shard's history."""

    deleted_entries: int
    size_bytes: int


class Measurement(NamedTuple):
    """The estimated size of some keys."""

    keys: int
    size_bytes: int


def scan_results(prefix: str, cursor: str, cutoff_ms: int) -> ScriptCall[ResultPage]:
    """Read a page of the tasks that had finished by `cutoff_ms`."""

    def decode(reply: Reply) -> ResultPage:
        next_cursor, rows = reply
        tasks = [
            FinishedTask(task_id.decode(), changed_ms, outbox_id.decode(errors="replace"))
            for task_id, changed_ms, outbox_id in rows
        ]
        return ResultPage(next_cursor.decode(), tasks)

    return ScriptCall("scan_results", prefix, (cursor, cutoff_ms), decode, repeatable=True)


def drop_results(
    prefix: str, ids: Sequence[str], cutoff_ms: int, *, is_eviction: bool
) -> ScriptCall[int]:
    """Delete the results of those tasks that had finished by `cutoff_ms`, and count them."""
    arguments = (" ".join(ids), cutoff_ms, int(is_eviction))
    return ScriptCall("drop_results", prefix, arguments, decode_count, repeatable=True)


def measure_results(prefix: str, names: Sequence[str]) -> ScriptCall[Measurement]:
    """Estimate the size of the first of these `result` and `task` keys, up to about 4 MB."""
    return ScriptCall(
        "measure_results", prefix, [" ".join(names)], Measurement._make, repeatable=True
    )


def elect_evictor(prefix: str, worker_id: str, ttl_ms: int) -> ScriptCall[Election]:
    """Acquire or renew the leader lease of the evictor on the shard's server."""

    def decode(reply: Reply) -> Election:
        is_elected, now_ms, memory = reply
        return Election(bool(is_elected), now_ms, decode_memory(memory))

    return ScriptCall("elect_evictor", prefix, (worker_id, ttl_ms), decode, repeatable=True)


def probe_memory(prefix: str) -> ScriptCall[bool]:
    """Return a call that raises ServerOutOfMemory if the server is full."""
    return ScriptCall("probe_memory", prefix, (), decode_success, repeatable=True)


def shrink_history(prefix: str, max_bytes: int | None) -> ScriptCall[HistorySize]:
    """Delete some of the oldest history beyond `max_bytes`. None only measures it."""
    limit = "" if max_bytes is None else max_bytes
    return ScriptCall("shrink_history", prefix, (limit,), HistorySize._make, repeatable=True)


def drop_metrics(prefix: str) -> ScriptCall[int]:
    """Delete the per-topic metrics that are over two hours old, and count their minutes."""
    return ScriptCall("drop_metrics", prefix, (), decode_count, repeatable=True)
