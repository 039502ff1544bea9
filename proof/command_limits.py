"""Upper bounds on the number of Redis commands that each script may call.

The bounds depend on the request, never on the number of groups or waiting messages.
"""

from __future__ import annotations

from typing import Protocol

from proof import history
from proof.history import Operation
from proof.redrive_replies import MAX_UNSEEN

FIXED_COST = 45
"""Fixed cost of a call: opening the shard and updating counters, flags and wake-up signals."""
PER_SETTLEMENT = 30
"""Cost of a settlement in the worst case: a concurrent group gives a slot to its next message."""
PER_SETTLEMENT_EXTRAS = 15
"""Cost of a settlement's rate refund, task result, isolation record and crash evidence."""
PER_LEASE = 15
PER_EFFECT = 12
"""Cost allowed for each effect (a recorded write).

Dropping, dead-lettering, starting, promoting or parking a message causes at least one effect.
"""
MAX_LINE_EFFECTS = 3000
"""How many writes to the lines of retries are allowed for.

A claim moves 500 retries and leases 400, with up to three writes each. `set_tier` moves 1,000
with two writes each.
"""
PER_SLOW_FAILURE = 6
PER_LINE = 5
"""Cost of looking for a tier's retries and counting them."""
PER_TURN = 4
"""Cost of reading a waiting retry. The check of its slot counts as a deferral."""
PER_DEFERRAL = 20
"""Cost of deferring a group that is due but cannot be claimed."""
CANDIDATES, TIERS = 10, 5
MAX_STARTED = 1000
"""Maximum number of in-progress messages that one call examines in a concurrent group."""
RECEIPTS = 1000
"""Cost of reading the first 200 messages of a group and creating a receipt for each."""
MAX_HOLDERS = 1200
"""Maximum lease holders per scan. The page size is 400, but Redis returns small hashes in full."""


class Bound(Protocol):
    """Computes how many Redis commands a script may call, excluding fixed and per-write costs."""

    def __call__(self, operation: Operation, /, *, has_costly_features: bool) -> int: ...


def get_command_limit(
    operation: Operation, *, has_costly_features: bool, has_slow_failures: bool
) -> int:
    """Return how many Redis commands an operation may run. Some scripts have no limit.

    `has_costly_features` is true if the shard has concurrent groups, rate limits or dead-lettered
    groups. An operation may then have to defer due groups and examine in-progress messages.
    `has_slow_failures` is true once a worker has reported one. Claims then look for retries.
    """
    bound = _BOUNDS.get(operation.script)
    if bound is None or operation.error:
        return 10**9
    line_effects = sum(effect.key.startswith(b"retries:") for effect in operation.effects)
    excess_effects = max(0, line_effects - MAX_LINE_EFFECTS)
    return (
        FIXED_COST
        + PER_EFFECT * (len(operation.effects) - excess_effects)
        + (_slow_retries(operation) if has_slow_failures else 0)
        + bound(operation, has_costly_features=has_costly_features)
    )


def _slow_retries(operation: Operation) -> int:
    if operation.script not in ("fetch", "claim"):
        return 0
    want = int(operation.args[3]) if operation.script == "fetch" else 1
    turns = min(history.get_offered_turns(operation), want + 1)
    failures = sum(settlement.is_slow for settlement in history.settlements(operation))
    return PER_SLOW_FAILURE * failures + TIERS * (PER_LINE + PER_TURN * turns)


def _fetch(operation: Operation, *, has_costly_features: bool) -> int:
    want = int(operation.args[3])
    leased = sum(1 + len(lease.rest) for lease in history.leases(operation))
    deferrals = (
        CANDIDATES * TIERS * (want + 1) * PER_DEFERRAL
        if has_costly_features and want
        else TIERS * CANDIDATES
    )
    settled = (PER_SETTLEMENT + PER_SETTLEMENT_EXTRAS) * int(operation.args[11])
    return settled + PER_LEASE * want + 6 * leased + deferrals


def _claim(_: Operation, *, has_costly_features: bool) -> int:
    return PER_LEASE + CANDIDATES * TIERS * (2 * PER_DEFERRAL if has_costly_features else 1)


def _extend(operation: Operation, *, has_costly_features: bool) -> int:  # noqa: ARG001
    return PER_LEASE * int(operation.args[5]) + 6 * sum(map(len, operation.reply))


def _publish(operation: Operation, *, has_costly_features: bool) -> int:  # noqa: ARG001
    return 3 * len(history.get_sent_messages(operation))


def _publish_with(operation: Operation, *, has_costly_features: bool) -> int:
    # Raising a group's concurrency also fills its new slots.
    return (12 + 12 * has_costly_features) * int(operation.args[4])


def _per_started_message(cost: int) -> Bound:
    return lambda _, *, has_costly_features: cost * (1 + MAX_STARTED * has_costly_features)


def _with_receipts(bound: Bound) -> Bound:
    return lambda operation, *, has_costly_features: (
        RECEIPTS + bound(operation, has_costly_features=has_costly_features)
    )


def _per_argument(cost: int, argument: int) -> Bound:
    """Return a function that limits commands to `cost` times the given script argument."""
    return lambda operation, *, has_costly_features: cost * int(operation.args[argument])  # noqa: ARG005


def _at_most(limit: int) -> Bound:
    return lambda _, *, has_costly_features: limit  # noqa: ARG005


def _recover(operation: Operation, *, has_costly_features: bool) -> int:  # noqa: ARG001
    return 2 * MAX_HOLDERS + PER_SETTLEMENT * len(operation.effects)


def _redrive(operation: Operation, *, has_costly_features: bool) -> int:  # noqa: ARG001
    request = history.parse_redrive(operation)
    return 25 * len(request.entries) + (MAX_UNSEEN if request.last_seen else 0)


def _purge(operation: Operation, *, has_costly_features: bool) -> int:  # noqa: ARG001
    return PER_SETTLEMENT * (len(operation.args) + len(operation.effects))


_BOUNDS: dict[str, Bound] = {
    "publish": _publish,
    "publish_with": _publish_with,
    "fetch": _fetch,
    "claim": _claim,
    "extend": _extend,
    "ack": _at_most(PER_SETTLEMENT),
    "nack": _at_most(PER_SETTLEMENT),
    "blame": _at_most(0),
    "renew": _per_argument(12, 1),
    "recover": _recover,
    "cancel": _at_most(50),
    "reschedule": _at_most(20),
    "redrive": _redrive,
    "drop": _at_most(0),
    "trim": _at_most(0),
    "pause": _at_most(0),
    "resume": _with_receipts(_per_started_message(12)),
    "skip": _with_receipts(_per_started_message(PER_SETTLEMENT)),
    "set_tier": _per_started_message(12),
    "release": _with_receipts(_per_started_message(PER_SETTLEMENT)),
    "purge": _purge,
    "rate": _per_started_message(10),
    "stop": _at_most(0),
    "start": _at_most(0),
    "heartbeat": _at_most(300),  # Three commands for each of up to 100 newly lost workers.
    "unregister": _at_most(0),
    "report_metrics": _at_most(0),
}
