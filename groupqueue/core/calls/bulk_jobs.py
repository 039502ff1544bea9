"""Script calls that submit, track and stop bulk jobs."""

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


def submit(prefix: str, job_id: str, definition: str, upto: str = "") -> ScriptCall[bool]:
    """Submit a bulk job. The result is False if there are too many unfinished jobs."""
    return ScriptCall(
        "submit",
        prefix,
        (job_id, definition, upto),
        lambda reply: reply[0] == b"ok",
        repeatable=True,
    )


def jobs(prefix: str, job_id: str, cursor: str, decode: Callable[[Reply], T]) -> ScriptCall[T]:
    """Read a bulk job, or all bulk jobs if `job_id` is empty.

    For a single job, also read a page of the messages whose outcomes it tracks.
    """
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
    """Claim a job or record its progress.

    `messages` holds the (group, id) pairs of additional messages whose outcomes the job tracks.

    The result is "ok" if the worker may continue, "taken" if another worker has claimed the job, or
    "ended" if the job is over.
    """
    arguments: list[Argument] = [
        encode_name(job_id),
        worker_id,
        state,
        progress,
        truncate_for_storage(error),
    ]
    for group, message_id in messages:
        arguments += (encode_name(message_id), encode_name(group))
    return ScriptCall("advance", prefix, arguments, decode_status, repeatable=True)


def stop_job(prefix: str, job_id: str) -> ScriptCall[bool]:
    """Stop a job. The result is False if it has already finished or doesn't exist."""
    call = advance(prefix, job_id, "", state="stopped")
    return ScriptCall(
        call.script,
        prefix,
        call.arguments,
        lambda reply: reply[0] == b"ok" or reply[1] == b"stopped",
        repeatable=True,
    )
