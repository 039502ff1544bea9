"""Explain why a group is or isn't running."""

from __future__ import annotations

import datetime
import math
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Literal

from groupqueue.core import calls
from groupqueue.core.calls import Flow, ScriptCall
from groupqueue.core.calls.common import pairs_to_dict
from groupqueue.core.inspection.snapshot import (
    GroupState,
    GroupView,
    WorkerView,
    decode_group,
    decode_int,
    decode_stop,
    decode_text,
    decode_worker,
    heartbeat_age_seconds,
)
from groupqueue.core.inspection.stored_messages import get_expiry_ms
from groupqueue.core.inspection.topic_pauses import decode_pauses
from groupqueue.core.messages import MILLISECOND, from_epoch_ms
from groupqueue.core.shard_router import Shards
from groupqueue.exceptions import ServerUnavailable

STALE_HEARTBEAT_SECONDS = 11.0
"""The heartbeat age at which a worker has missed two heartbeats."""

# Reasons, other than having no free slot, why a concurrent group cannot start its next message.
_BLOCKED_REASONS = {
    "scheduled": "the group is blocked until its next message is due",
    "rate-limited": "the next message is delayed by the rate limit",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Explanation:
    """A group's state and the reason for it, returned by `Queue.explain()`.

    Attributes:
        group: The group's details.
        state: As in `GroupView`, or "empty" if the group has no messages and is neither paused nor
            halted.
        reason: A human-readable explanation of the state.
        groups_ahead: Number of due groups, in any tier, that have waited longer. 0 unless the group
            is due.
        groups_above: Number of due groups in higher tiers. 0 unless the group is due.
        leased_since: When the current lease began, if there is one.
        holder: The lease holder's `WorkerView.fields`. Empty if the group isn't leased.
        stopped_since: When the queue was stopped, or None if it is running.
        stopped_reason: The reason given for stopping the queue.
        failed_at: When the head last failed, or None if no failure details were recorded.
        traceback: The end of the traceback of the last failure.
        abandoned: Workers still handling a delivery whose lease has ended, for example after
            `Queue.release()`. Their results will be rejected. Each worker's `running` attribute
            lists only that delivery.
        shard: The group's shard, or None if the queue isn't sharded.
        cutoff: A value for `Queue.purge(cutoff=…)` that excludes messages added later.
        last_token: The shard's latest fencing token. Later leases have greater tokens.
        halted_id: The id of the halted head, or of a concurrent group's first halted message.
    """

    group: GroupView
    state: GroupState | Literal["empty"]
    reason: str
    groups_ahead: int
    groups_above: int
    leased_since: datetime.datetime | None
    holder: Mapping[str, str]
    stopped_since: datetime.datetime | None
    stopped_reason: str
    failed_at: datetime.datetime | None = None
    traceback: str = field(default="", repr=False)
    abandoned: tuple[WorkerView, ...] = ()
    shard: int | None = None
    cutoff: str = ""
    last_token: int = 0
    halted_id: str = ""


def explain_group(shards: Shards, group: str) -> Flow[Explanation]:
    """Read a group's state from its shard and the details of its workers from shard 0."""

    def read_group(prefix: str) -> ScriptCall[tuple[int, Any]]:
        return calls.inspection.explain(prefix, group, lambda reply: (shards.number(prefix), reply))

    shard, reply = yield from shards.run_for_group(group, read_group)
    explanation = decode_explanation(reply, shard if shards.layout.in_use > 1 else None)
    if not shard:
        return explanation
    name, holder = explanation.group.group, explanation.group.holder
    decode = partial(decode_explanation, reply, shard)
    with suppress(ServerUnavailable):
        explanation = yield from shards.at(
            0, lambda prefix: calls.inspection.explain(prefix, name, decode, holder)
        )
    return explanation


def decode_explanation(reply: Any, shard: int | None = None, registry: Any = None) -> Explanation:
    """Decode an `explain` reply.

    `registry` is the reply from shard 0, which contains the workers' heartbeats.
    """
    fields = pairs_to_dict(reply)
    now_ms, queue_free_us = fields["now_ms"], fields["queue_free_us"]
    view = decode_group(fields["group"], now_ms)
    workers = {
        worker.id: worker for worker in (decode_worker(row, now_ms) for row in fields["at_it"])
    }
    if registry:
        registry_fields = pairs_to_dict(registry)
        heartbeat_age = heartbeat_age_seconds(
            registry_fields["heard_ms"], registry_fields["now_ms"]
        )
        view, fields["holder"] = (
            replace(view, holder_silent_seconds=heartbeat_age),
            registry_fields["holder"],
        )
        # Only the lease holder keeps its entry on the group's shard current. Prefer that entry,
        # since its timestamps need no clock adjustment.
        workers = {name: worker for name, worker in workers.items() if name == view.holder}
        workers |= {
            worker.id: worker
            for worker in _decode_remote_workers(registry_fields, now_ms)
            if worker.id != view.holder
        }
    details_ms = decode_int(fields["details"].partition(b" ")[0])
    stopped_since, stopped_reason = decode_stop(fields["stopped"])
    reason = describe_state(view)
    for pause in decode_pauses(fields.get("topic_pauses", b""), {}):
        if pause.topic == view.paused_topic and (view.state == "parked" or view.started):
            reason += f" by {pause.user}" if pause.user else ""
            reason += f": {pause.reason}" if pause.reason else ""
    if fields["cascade"]:
        count, _, head_id = decode_text(fields["cascade"]).partition(" ")
        reason += (
            f"; {count} of the group's messages will be dead-lettered along with message {head_id}"
        )
    if stopped_since is not None:
        suffix = f": {stopped_reason}" if stopped_reason else ""
        scope = "the queue" if shard is None else "its shard"
        reason = f"{reason}; {scope} is stopped{suffix}"
    elif view.state == "due" and decode_int(queue_free_us) > now_ms * 1000:
        wait_seconds = int(queue_free_us) / 1_000_000 - now_ms / 1000
        reason += (
            f"; the queue's rate limit blocks deliveries for another {wait_seconds:.1f} seconds"
        )
    abandoned = tuple(_find_abandoned(workers.values(), view, details_ms))
    reason += "".join(map(_describe_abandoned_delivery, abandoned))
    return Explanation(
        group=view,
        state=_get_state(view),
        reason=reason,
        groups_ahead=fields["ahead"],
        groups_above=fields["above"],
        # A fencing token is approximately the server time of the claim, in microseconds.
        leased_since=None if view.token is None else from_epoch_ms(view.token // 1000),
        holder={
            name: decode_text(value) for name, value in pairs_to_dict(fields["holder"]).items()
        },
        stopped_since=stopped_since,
        stopped_reason=stopped_reason,
        failed_at=from_epoch_ms(details_ms) if details_ms else None,
        traceback=decode_text(fields["details"].partition(b"\n")[2]),
        abandoned=abandoned,
        shard=shard,
        cutoff=decode_text(fields.get("cutoff", b"")),
        last_token=decode_int(fields.get("last_token")),
        halted_id=decode_text(fields.get("halted_id", b""))
        or (view.head_id if view.state == "halted" else ""),
    )


def is_halted_by_later_message(view: GroupView) -> bool:
    """Return whether a group's halt and error aren't its head's, which was redriven afterwards."""
    # The scripts call this reason HALT_REDRIVEN.
    return view.state == "halted" and view.held_reason == "redriven"


def describe_state(view: GroupView) -> str:
    """Return a human-readable explanation of a group's state."""
    if view.started:
        return _describe_concurrent_group(view)
    if view.depth == 0:
        if view.held_since:
            return "the group is empty and paused; new messages will wait until it is resumed"
        return "no messages are waiting in the group"
    if view.paused_topic and view.state == "parked":
        return f"topic {view.paused_topic!r} has been paused"
    if view.is_quarantined and view.state == "parked":
        return "its first message is quarantined, and is waiting for an isolation process"
    halt = f"its first message failed permanently ({view.held_reason})"
    if get_expiry_ms(view) == math.inf:  # A retry drops a message that has expired.
        halt += "; retry or skip it"
    if is_halted_by_later_message(view):
        halt = (
            "a dead letter was redriven ahead of the failed message; a retry runs both in order,"
            " but drops one that has expired"
        )
    failures = "1 failure" if view.failures == 1 else f"{view.failures} failures"
    wait = "postponed, for example to collect a batch or because the handler raised Snooze"
    if view._awaits_turn:
        wait = (
            "its retry is due and waiting for a turn: an attempt has failed slowly, and such"
            " retries only get a share of the workers' threads"
        )
    elif view.failures:
        wait = f"waiting for the next attempt after {failures}"
    return {
        "leased": _describe_lease(view)
        + ("; the group will be paused when this delivery ends" if view.held_since else ""),
        "halted": halt,
        "paused": "paused by an operator" + (f": {view.held_reason}" if view.held_reason else ""),
        "parked": wait,
        "unhandled": (
            "the workers that have claimed the group so far have no handler for topic"
            f" {view.unhandled_topic!r}"
        ),
        "scheduled": "the group is blocked until its first message is due",
        "rate-limited": "delayed by its rate limit" + (f": {view.rate}" if view.rate else ""),
        "due": "waiting for a worker",
    }[view.state]


def _describe_abandoned_delivery(worker: WorkerView) -> str:
    """Describe a worker that is still handling a delivery whose lease has ended."""
    process = " on ".join(filter(None, (worker.fields.get("pid"), worker.fields.get("host"))))
    seconds = (worker.seen_at - worker.running[0].since).total_seconds()
    return (
        f"; worker {worker.id} (process {process or 'unknown'}) has been running an earlier"
        f" delivery for {seconds:,.0f} seconds; the result of that delivery will be rejected"
    )


def _describe_lease(view: GroupView) -> str:
    holder, heartbeat_age = view.holder or "a worker", view.holder_silent_seconds
    if heartbeat_age is not None and heartbeat_age < STALE_HEARTBEAT_SECONDS:
        return f"{holder} is handling the group's first message"
    status = (
        "is not registered as a running worker"
        if heartbeat_age is None
        else f"has sent no heartbeat for {heartbeat_age:.0f} seconds"
    )
    return (
        f"{holder} holds the lease but {status}; if the worker has died, the message will be"
        f" redelivered in {view.lease_left_seconds:.0f} seconds"
    )


def _describe_concurrent_group(view: GroupView) -> str:
    parts = [f"{view.in_flight} of {view.width} messages in flight, {view.depth} waiting"]
    if parked := view.started - view.in_flight - view.halted:
        parts.append(
            f"{parked} waiting for a retry or its turn, a handler, a paused topic or a free slot"
        )
    if view.halted:
        action = "resume the group" if view.held_since else "retry"
        parts.append(f"{view.halted} halted: {action} or skip the halted messages")
    if view.depth and view.state in _BLOCKED_REASONS:
        parts.append(_BLOCKED_REASONS[view.state])
    if view.held_since:
        parts.append("the group is paused" + (f": {view.held_reason}" if view.held_reason else ""))
    if view.paused_topic:
        parts.append(f"topic {view.paused_topic!r} has been paused")
    return "; ".join(parts)


def _decode_remote_workers(fields: Mapping[str, Any], now_ms: int) -> Iterator[WorkerView]:
    """Decode workers from another shard's reply, adjusting timestamps to this shard's clock."""
    clock_offset = (now_ms - fields["now_ms"]) * MILLISECOND
    for worker in (decode_worker(row, fields["now_ms"]) for row in fields["at_it"]):
        running = tuple(
            replace(delivery, since=delivery.since + clock_offset) for delivery in worker.running
        )
        yield replace(worker, seen_at=worker.seen_at + clock_offset, running=running)


def _find_abandoned(
    workers: Iterable[WorkerView], view: GroupView, failed_ms: int
) -> Iterator[WorkerView]:
    """Yield the workers that are still handling one of the group's messages without a lease.

    Such a delivery is recognised by having started before the group's latest state change.
    """
    ended_at = [from_epoch_ms(view.token // 1000)] if view.token else [from_epoch_ms(failed_ms)]
    if view.state == "due" and view.due_at:
        ended_at.append(view.due_at)
    for worker in workers:
        running = tuple(
            delivery
            for delivery in worker.running
            # Allow for drift between the worker's clock and the server's.
            if delivery.group == view.group
            and delivery.since + 0.001 * (worker.seen_at - delivery.since) + MILLISECOND
            < max(ended_at)
        )
        # An older heartbeat may describe a delivery that has since finished.
        if running and not view.width and worker.seen_at >= max(ended_at):
            yield replace(worker, running=running)


def _get_state(view: GroupView) -> GroupState | Literal["empty"]:
    if view.held_since is not None:
        return view.state
    if view.in_flight:
        return "leased"
    return view.state if view.depth or view.started else "empty"
