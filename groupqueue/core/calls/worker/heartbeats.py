"""Script calls that workers use to register and to report their status."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from groupqueue.core.calls.common import (
    Argument,
    Reply,
    ScriptCall,
    encode_name,
    validate_batch_size,
)
from groupqueue.core.rate_limits import MAX_DIGITS
from groupqueue.core.server_memory import Memory, decode_memory
from groupqueue.core.topic_statistics import TopicStats, encode_stats

SCHEMA_VERSION = 2
"""The newest schema version that this version of groupqueue supports. Sharded queues use it."""
FIRST_SCHEMA_VERSION = 1
"""The schema version of single-shard queues, which older workers can still serve."""
MAX_TOPICS_PER_CALL = 100
NO_REPORT = (0, "")
"""Leaves the stored list of a worker's running calls unchanged."""
FIRST_EVIDENCE = "0"


class Heartbeat(NamedTuple):
    """The server's response to a heartbeat."""

    schema: int | str
    """The stored schema version, or the raw string if it isn't an integer."""
    workers: int
    """The number of registered workers."""
    unhandled: int
    """The number of groups parked because of a missing handler. See `adopt()`."""
    clock_rollback_ms: int = 0
    """How far the server's clock is behind the start of the latest lease, if it was set back."""
    jobs: Sequence[str] = ()
    """The ids of bulk jobs that no live worker is running."""
    peers: int = 1
    """The approximate number of live workers with the same `peer` field, including this one."""
    behind: Sequence[int] = ()
    """Shards on which other workers have recently left due groups unclaimed."""
    snoozes: Sequence[int | bytes] = ()
    """The encoded summary of snoozed groups, if this worker should log it."""
    evidence: str = ""
    """A record of what the shard has confirmed, to send with the next heartbeat."""
    data_lost_ms: int = 0
    """When the shard was found to have lost data, if that was since the previous evidence."""
    memory: Memory | None = None
    """The server's memory use, if it was requested and the server reports it."""
    other_tasks: Sequence[str] | None = ()
    """The recent lists of tasks that differ from this worker's, or None if they can't be read."""


def heartbeat(
    prefix: str,
    worker_id: str,
    fields: Mapping[str, str | int],
    *,
    retention_ms: int,
    evidence: str = "",
    report: tuple[int, str] = NO_REPORT,
    tasks: str = "",
    with_memory: bool = False,
) -> ScriptCall[Heartbeat]:
    """Register a worker or refresh its registration.

    To check for lost data, pass FIRST_EVIDENCE at first, and then the last reply's `evidence`.
    `report` is the number of running calls and their encoded list.
    """
    arguments: list[Argument] = [worker_id, retention_ms, FIRST_SCHEMA_VERSION, evidence]
    arguments += (*report, tasks, len(fields))
    for name, value in fields.items():
        arguments += (name, value)
    if with_memory:
        arguments.append("memory")

    def decode(reply: Reply) -> Heartbeat:
        _, stored_schema, workers, unhandled, clock_rollback_ms, job_ids, *rest = reply
        next_evidence, lost_ms, memory, other_tasks, *optional_fields = rest
        is_number = stored_schema.isdigit() and len(stored_schema) <= MAX_DIGITS
        schema = int(stored_schema) if is_number else stored_schema.decode(errors="replace")
        return Heartbeat(
            schema=schema,
            workers=workers,
            unhandled=unhandled,
            clock_rollback_ms=clock_rollback_ms,
            jobs=[job_id.decode(errors="replace") for job_id in job_ids],
            evidence=next_evidence.decode(),
            data_lost_ms=lost_ms,
            memory=decode_memory(memory),
            other_tasks=_decode_task_lists(other_tasks),
            **dict(zip(("peers", "behind", "snoozes"), optional_fields, strict=False)),
        )

    return ScriptCall("heartbeat", prefix, arguments, decode, repeatable=True)


def report_metrics(prefix: str, topic_stats: Sequence[tuple[str, TopicStats]]) -> ScriptCall[None]:
    """Add a worker's per-topic statistics to the totals for the current minute."""
    validate_batch_size(topic_stats, MAX_TOPICS_PER_CALL, "topics")
    arguments: list[Argument] = [len(topic_stats)]
    for topic, stats in topic_stats:
        arguments += (encode_name(topic), encode_stats(stats))
    return ScriptCall("report_metrics", prefix, arguments, lambda _: None, repeatable=False)


def unregister(
    prefix: str,
    worker_id: str,
    *,
    is_lost: bool = False,
    evidence: str = "",
    report: tuple[int, str] = NO_REPORT,
) -> ScriptCall[int]:
    """Unregister a worker. Pass `is_lost=True` if it died instead of shutting down.

    The result is the same as a heartbeat's `data_lost_ms`.
    """
    arguments = (worker_id, int(is_lost), evidence, *report)
    return ScriptCall("unregister", prefix, arguments, lambda reply: int(reply[1]), repeatable=True)


def _decode_task_lists(reply: Reply) -> tuple[str, ...] | None:
    if not isinstance(reply, list):
        return None
    return tuple(tasks.decode(errors="replace") for tasks in reply)
