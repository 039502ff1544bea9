"""What do operators and workers ask of a shard for the jobs that workers carry out?"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from groupqueue.core.calls.base import (
    Argument,
    Reply,
    ScriptCall,
    T,
    decode_status,
    encode_name,
    truncate_for_storage,
)

MAX_TRACKED_PER_CALL = 200


def submit(prefix: str, job_id: str, asked: str, upto: str = "") -> ScriptCall[bool]:
    """Leave a job to the workers; False when there are too many."""
    return ScriptCall(
        "submit", prefix, (job_id, asked, upto), lambda reply: reply[0] == b"ok", repeatable=True
    )


def jobs(prefix: str, job_id: str, cursor: str, decode: Callable[[Reply], T]) -> ScriptCall[T]:
    """Read all jobs, or one with a page of its messages; decoded by core.operations.bulk_jobs."""
    return ScriptCall("jobs", prefix, (encode_name(job_id), cursor), decode, repeatable=True)


def advance(
    prefix: str,
    job_id: str,
    worker_id: str,
    *,
    state: str = "",
    progress: str = "",
    error: str = "",
    messages: Sequence[tuple[str, str]] = (),
) -> ScriptCall[str]:
    """Take a job, or note how far it is, and which messages (group, id) come next.

    The result is "ok"; else "taken", or "ended": the worker has to leave the job alone.
    """
    arguments: list[Argument] = [
        encode_name(job_id),
        worker_id,
        state,
        progress,
        truncate_for_storage(error),
    ]
    for group, identifier in messages:
        arguments += (encode_name(identifier), encode_name(group))
    return ScriptCall("advance", prefix, arguments, decode_status, repeatable=True)


def stop_job(prefix: str, job_id: str) -> ScriptCall[bool]:
    """End a job for an operator; False when it had ended by itself, or is unknown."""
    call = advance(prefix, job_id, "", state="stopped")
    return ScriptCall(
        call.script,
        prefix,
        call.arguments,
        lambda reply: reply[0] == b"ok" or reply[1] == b"stopped",
        repeatable=True,
    )
