"""Why does a group stand still, or who is at it, in a sentence?"""

from __future__ import annotations

from groupqueue.core.inspection.snapshot import GroupView, WorkerView

STALE_HEARTBEAT_SECONDS = 11.0
"""After so long, a worker has missed two heartbeats."""

# Why the next message of a wide group is not started, if not for want of a free lane.
_WHY_NOT = {
    "scheduled": "the next one was published to hold the group until it is due",
    "rate-limited": "its rate does not let the next one go yet",
}


def describe_state(view: GroupView) -> str:
    """Return the reason for a group's state."""
    if view.started:
        return _reason_of_wide(view)
    if view.depth == 0:
        if view.held_since:
            return "the group has no messages; it is paused: what is published to it will wait"
        return "no messages: never published, or all handled or set aside"
    times = "1 failure" if view.failures == 1 else f"{view.failures} failures"
    given_up = f"its head was given up ({view.held_reason}): resume the group or skip the head"
    return {
        "leased": _holder(view) + ("; then it is paused" if view.held_since else ""),
        "halted": given_up,
        "paused": "an operator paused it" + (f": {view.held_reason}" if view.held_reason else ""),
        "parked": f"it waits until its head is due{f' after {times}' if view.failures else ''}",
        "unhandled": f"no worker that met it has a handler for topic {view.unhandled_topic!r}",
        "scheduled": "its head was published to hold it until it is due",
        "rate-limited": "its rate does not let it go yet" + (f": {view.rate}" if view.rate else ""),
        "due": "it waits for a worker",
    }[view.state]


def describe_abandoned_delivery(worker: WorkerView) -> str:
    """Say that a worker is still at a delivery whose lease has ended."""
    place = " on ".join(filter(None, (worker.fields.get("pid"), worker.fields.get("host"))))
    seconds = (worker.seen_at - worker.running[0].since).total_seconds()
    return (
        f"; worker {worker.id} (process {place or 'unknown'}) has been at an earlier delivery for"
        f" {seconds:,.0f} seconds, whose result will be refused"
    )


def _holder(view: GroupView) -> str:
    who, silent = view.holder or "a worker", view.holder_silent_seconds
    if silent is not None and silent < STALE_HEARTBEAT_SECONDS:
        return f"{who} handles its head"
    seen = "is in no registry" if silent is None else f"has been silent for {silent:.0f} seconds"
    return (
        f"{who} has its head and {seen}: if it is dead, another worker is given the message in"
        f" {view.lease_left_seconds:.0f} seconds"
    )


def _reason_of_wide(view: GroupView) -> str:
    parts = [f"{view.in_flight} of {view.width} messages are in flight, {view.depth} wait"]
    if parked := view.started - view.in_flight - view.halted:
        parts.append(f"{parked} wait for another attempt, a handler or a place")
    if view.halted:
        parts.append(f"{view.halted} were given up: resume the group or skip them")
    if view.depth and view.state in _WHY_NOT:
        parts.append(_WHY_NOT[view.state])
    if view.held_since:
        parts.append("it is paused" + (f": {view.held_reason}" if view.held_reason else ""))
    return "; ".join(parts)
