"""Human-readable explanations of a group's state."""

from __future__ import annotations

from groupqueue.core.inspection.snapshot import GroupView, WorkerView

STALE_HEARTBEAT_SECONDS = 11.0
"""The heartbeat age at which a worker has missed two heartbeats."""

# Reasons, other than having no free slot, why a concurrent group cannot start its next message.
_BLOCKED_REASONS = {
    "scheduled": "the group is blocked until its next message is due",
    "rate-limited": "the next message is delayed by the rate limit",
}


def describe_state(view: GroupView) -> str:
    """Return a human-readable explanation of a group's state."""
    if view.started:
        return _describe_concurrent_group(view)
    if view.depth == 0:
        if view.held_since:
            return "the group is empty and paused; new messages will wait until it is resumed"
        return "no messages are waiting in the group"
    failures = "1 failure" if view.failures == 1 else f"{view.failures} failures"
    return {
        "leased": _describe_lease(view)
        + ("; the group will be paused when this delivery ends" if view.held_since else ""),
        "halted": f"its first message failed permanently ({view.held_reason}); retry or skip it",
        "paused": "paused by an operator" + (f": {view.held_reason}" if view.held_reason else ""),
        "parked": f"waiting for the next attempt after {failures}"
        if view.failures
        else "postponed, for example to collect a batch or because the handler raised Snooze",
        "unhandled": (
            "the workers that have claimed the group so far have no handler for topic"
            f" {view.unhandled_topic!r}"
        ),
        "scheduled": "the group is blocked until its first message is due",
        "rate-limited": "delayed by its rate limit" + (f": {view.rate}" if view.rate else ""),
        "due": "waiting for a worker",
    }[view.state]


def describe_abandoned_delivery(worker: WorkerView) -> str:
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
        parts.append(f"{parked} waiting for a retry, a handler or a free concurrency slot")
    if view.halted:
        action = "resume the group" if view.held_since else "retry"
        parts.append(f"{view.halted} halted: {action} or skip the halted messages")
    if view.depth and view.state in _BLOCKED_REASONS:
        parts.append(_BLOCKED_REASONS[view.state])
    if view.held_since:
        parts.append("the group is paused" + (f": {view.held_reason}" if view.held_reason else ""))
    return "; ".join(parts)
