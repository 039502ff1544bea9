"""Script calls for operator actions, bulk jobs and the audit log."""

from __future__ import annotations

import datetime
import hashlib
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

from groupqueue.core.calls.common import (
    Argument,
    OperatorAction,
    Reply,
    ScriptCall,
    T,
    decode_count,
    decode_status,
    decode_success,
    encode_name,
    validate_batch_size,
    validate_limit,
)
from groupqueue.core.identifiers import new_id
from groupqueue.core.message_validation import validate_topic
from groupqueue.core.rate_limits import format_rate
from groupqueue.core.text_formatting import to_single_line, truncate_for_storage
from groupqueue.exceptions import InvalidArgument

MAX_PURGED_PER_CALL = 100
MAX_LOGGED_MESSAGES = 100
MAX_LOGGED_GROUPS = 1000
MAX_TRACKED_PER_CALL = 200
MAX_PAUSE_TEXT_LENGTH = 500

_PURGE_CUTOFF = re.compile(r"\d{1,20}(:\d{1,20}){4}", re.ASCII)


def pause(prefix: str, group: str, reason: str, *, operation: str = "") -> ScriptCall[bool]:
    """Pause a group. The result is False if it is already paused or halted."""
    arguments = (encode_name(group), to_single_line(reason), operation or new_id())
    return ScriptCall("pause", prefix, arguments, decode_success, repeatable=True)


def resume(
    prefix: str, group: str, *, halted_at: datetime.datetime | None = None, operation: str = ""
) -> ScriptCall[bool]:
    """Resume a group. The result is False if it is neither paused nor halted.

    If `halted_at` is given, resume the group only if its current halt began at that time.
    """
    halted_ms = "" if halted_at is None else round(halted_at.timestamp() * 1000)
    arguments = (encode_name(group), halted_ms, operation or new_id())
    return ScriptCall("resume", prefix, arguments, decode_success, repeatable=True)


def stop(prefix: str, reason: str, *, operation: str = "") -> ScriptCall[bool]:
    """Stop all deliveries from a shard. The result is False if it is already stopped."""
    arguments = (to_single_line(reason), operation or new_id())
    return ScriptCall("stop", prefix, arguments, decode_success, repeatable=True)


def start(prefix: str, *, operation: str = "") -> ScriptCall[bool]:
    """Restart deliveries from a shard. The result is False if it isn't stopped."""
    return ScriptCall("start", prefix, (operation or new_id(),), decode_success, repeatable=True)


def pause_topic(
    prefix: str, topic: str, reason: str, user: str, *, operation: str = ""
) -> ScriptCall[bool]:
    """Pause a topic in a shard. The result is False if it is already paused."""

    def decode(reply: Reply) -> bool:
        if reply[0] == b"full":
            raise InvalidArgument("at most 100 topics can be paused; stop the queue instead")
        return decode_success(reply)

    texts = (to_single_line(text)[:MAX_PAUSE_TEXT_LENGTH] for text in (user, reason))
    arguments = (_validate_pausable(topic), *texts, operation or new_id())
    return ScriptCall("pause_topic", prefix, arguments, decode, repeatable=True)


def resume_topic(prefix: str, topic: str, *, operation: str = "") -> ScriptCall[bool]:
    """End a shard's pause of a topic. The result is False if it isn't paused."""
    arguments = (_validate_pausable(topic), operation or new_id())
    return ScriptCall("resume_topic", prefix, arguments, decode_success, repeatable=True)


class RateChange(NamedTuple):
    """The result of a `rate` call."""

    former: str
    """The previous rate limit, such as "10/m"."""
    cursor: str
    """Cursor for the next page of a concurrent group's subgroups; "0" when done."""


def rate(
    prefix: str, group: str, argument: str, cursor: str = "0", *, operation: str = ""
) -> ScriptCall[RateChange]:
    """Set the rate limit of a group, or of the queue if `group` is empty."""
    return ScriptCall(
        "rate",
        prefix,
        (encode_name(group), argument, cursor, operation or new_id()),
        lambda reply: RateChange(format_rate(reply[0]), reply[1].decode()),
        repeatable=True,
    )


class TierChange(NamedTuple):
    """The result of a `set_tier` call."""

    is_known: bool
    """Whether the group has messages."""
    cursor: str
    """Cursor for the next page of a concurrent group's subgroups; "0" when done."""


def set_tier(prefix: str, group: str, tier: int, cursor: str = "0") -> ScriptCall[TierChange]:
    """Move a group and its waiting messages to another priority tier.

    A concurrent group's subgroups are moved too, one page per call.
    """
    arguments = (encode_name(group), tier, cursor)
    return ScriptCall(
        "set_tier",
        prefix,
        arguments,
        lambda reply: TierChange(reply[0] == b"ok", reply[1].decode()),
        repeatable=True,
    )


def release(
    prefix: str,
    group: str,
    token: int | None = None,
    *,
    max_token: int | None = None,
    operation: str = "",
) -> ScriptCall[bool]:
    """Release a group's lease.

    The result is False if the group isn't leased or if `token` doesn't match the lease.
    """
    arguments = (
        encode_name(group),
        "" if token is None else token,
        "" if max_token is None else max_token,
        operation or new_id(),
    )
    return ScriptCall("release", prefix, arguments, decode_success, repeatable=True)


class PurgeResult(NamedTuple):
    """The number of groups and messages deleted by a purge."""

    groups: int
    messages: int


def purge(
    prefix: str, groups: Sequence[str], *, kept_ids: set[str] | None = None, operation: str = ""
) -> ScriptCall[PurgeResult]:
    """Delete all messages of up to 100 groups.

    If `kept_ids` is given, leased messages are kept, and their ids are added to it.
    """

    def decode(reply: Reply) -> PurgeResult:
        group_count, message_count, *kept = reply
        _add_kept_ids(kept_ids, kept)
        return PurgeResult(group_count, message_count)

    validate_batch_size(groups, MAX_PURGED_PER_CALL, "groups")
    leased = "delete" if kept_ids is None else "keep"
    arguments: list[Argument] = [
        leased,
        operation or new_id(),
        len(groups),
        *map(encode_name, groups),
    ]
    return ScriptCall(
        "purge",
        prefix,
        arguments,
        decode,
        repeatable=True,
        action=OperatorAction(purged_groups=groups),
    )


def retry(
    prefix: str,
    group: str,
    *,
    operation: str = "",
    failed_ms: int | None = None,
    message_id: str = "",
) -> ScriptCall[bool]:
    """Retry a group's first message now, ahead of the other groups in its tier.

    The result is False if the group has nothing to retry. With `failed_ms`, it is also False if the
    group is halted or has failed since that time. With `message_id`, it is False if that message
    is no longer first.
    """
    arguments = (
        encode_name(group),
        operation or new_id(),
        "" if failed_ms is None else failed_ms,
        encode_name(message_id),
    )
    return ScriptCall("retry", prefix, arguments, decode_success, repeatable=True)


def edit(
    prefix: str, group: str, message_id: str, old: bytes, new: bytes, *, operation: str = ""
) -> ScriptCall[str]:
    """Replace a halted message's body.

    The result is "ok", "not halted", "changed" or "expired".
    """
    arguments = (encode_name(group), encode_name(message_id), old, new, operation or new_id())
    return ScriptCall(
        "edit", prefix, arguments, decode_status, repeatable=True, action=OperatorAction()
    )


def purge_to_cutoff(
    prefix: str, group: str, cutoff: str, *, operation: str = "", kept_ids: set[str] | None = None
) -> ScriptCall[int]:
    """Delete a group's messages up to `cutoff`. The result is the number deleted.

    See `purge` for `kept_ids`.
    """

    def decode(reply: Reply) -> int:
        _add_kept_ids(kept_ids, reply[1:])
        return decode_count(reply)

    if not isinstance(cutoff, str) or not _PURGE_CUTOFF.fullmatch(cutoff):
        raise InvalidArgument(f"the cutoff must be one returned by explain(), got {cutoff!r}")
    leased = "delete" if kept_ids is None else "keep"
    arguments = (encode_name(group), cutoff, operation or new_id(), leased)
    action = OperatorAction(purged_groups=[group], has_cutoff=True)
    return ScriptCall("purge_to_cutoff", prefix, arguments, decode, repeatable=True, action=action)


def submit_job(prefix: str, job_id: str, definition: str, cutoff: str = "") -> ScriptCall[bool]:
    """Submit a bulk job. The result is False if there are too many unfinished jobs."""
    return ScriptCall(
        "submit_job",
        prefix,
        (job_id, definition, cutoff),
        lambda reply: reply[0] == b"ok",
        repeatable=True,
    )


def jobs(
    prefix: str, job_id: str, cursor: str, decode: Callable[[Reply], T], *, only_open: bool = False
) -> ScriptCall[T]:
    """Read a bulk job, or all bulk jobs if `job_id` is empty.

    For a single job, also read a page of the messages whose outcomes it tracks.
    """
    arguments = (encode_name(job_id), cursor, int(only_open))
    return ScriptCall("jobs", prefix, arguments, decode, repeatable=True)


def update_job(
    prefix: str,
    job_id: str,
    worker_id: str,
    *,
    state: str = "",
    progress: str = "",
    error: str = "",
    messages: Sequence[tuple[str, str]] = (),
    claim_ms: int | None = None,
) -> ScriptCall[str]:
    """Claim a job or record its progress.

    `messages` holds the (group, id) pairs of additional messages whose outcomes the job tracks.
    A caller that sends no heartbeats keeps the job for `claim_ms`, and gives it up with 0.

    The result is "ok" if the worker may continue, "taken" if another worker has claimed the job, or
    "ended" if the job is over.
    """
    arguments: list[Argument] = [
        encode_name(job_id),
        worker_id,
        state,
        progress,
        truncate_for_storage(error),
        "" if claim_ms is None else claim_ms,
    ]
    for group, message_id in messages:
        arguments += (encode_name(message_id), encode_name(group))
    return ScriptCall("update_job", prefix, arguments, decode_status, repeatable=True)


def stop_job(prefix: str, job_id: str) -> ScriptCall[bool]:
    """Stop a job. The result is False if it has already finished or doesn't exist."""
    call = update_job(prefix, job_id, "", state="stopped")
    return ScriptCall(
        call.script,
        prefix,
        call.arguments,
        lambda reply: reply[0] == b"ok" or reply[1] == b"stopped",
        repeatable=True,
    )


def claim_request(prefix: str, request: str, claim: int) -> ScriptCall[bool]:
    """Record an operator's request. The result is False if another `claim` has recorded it."""
    return ScriptCall("claim_request", prefix, (request, claim), decode_success, repeatable=True)


def log_action(
    prefix: str,
    fields: Mapping[str, str],
    *,
    groups: Collection[str] = (),
    message_ids: Collection[str] = (),
    operation: str = "",
) -> ScriptCall[bool]:
    """Append an entry to the audit log, and to the logs of `groups` and `message_ids`."""
    arguments: list[Argument] = [operation or new_id()]
    for name, value in fields.items():
        arguments += (name, truncate_for_storage(value))
    names = dict.fromkeys(groups)
    if len(message_ids) <= MAX_LOGGED_MESSAGES:
        names |= dict.fromkeys(filter(None, message_ids))
    if names:
        is_listed = len(groups) <= MAX_LOGGED_GROUPS
        arguments += ("groups", " ".join(map(_digest_group, names)) if is_listed else "*")
    return ScriptCall("log_action", prefix, arguments, decode_success, repeatable=True)


def audit_log(
    prefix: str, target: str, start: str, limit: int, *, is_message: bool = False, since_ms: int = 0
) -> ScriptCall[list[Any]]:
    """Read a page of the audit log, newest first."""
    arguments = (
        truncate_for_storage(target),
        start,
        validate_limit(limit),
        _digest_group(target),
        int(is_message),
        since_ms,
    )
    return ScriptCall("audit_log", prefix, arguments, list, repeatable=True)


def _add_kept_ids(kept_ids: set[str] | None, lists: Sequence[Sequence[bytes]]) -> None:
    if kept_ids is not None:
        kept_ids.update(key.decode(errors="replace") for keys in lists for key in keys)


def _validate_pausable(topic: str) -> str:
    if not validate_topic(topic).isprintable():
        raise InvalidArgument(f"only a topic of printable characters can be paused, got {topic!r}")
    return topic


def _digest_group(group: str) -> str:
    """Abbreviate a group's name for the audit log. This must be the same in every release."""
    return hashlib.blake2b(group.encode(errors="replace"), digest_size=5).hexdigest()
