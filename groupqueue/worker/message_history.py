"""Prepare history entries for finished messages, to be stored when they are settled."""

from __future__ import annotations

from collections.abc import Iterable

from groupqueue.core.message_history import HistoryLimits, encode_entry
from groupqueue.core.settlements import Settlement
from groupqueue.worker.leases import OwnedLease

# Ends each part of the `history` argument. This byte never occurs in UTF-8.
_TERMINATOR = b"\xfb"


def encode_history(
    limits: HistoryLimits | None,
    finished: Iterable[OwnedLease] = (),
    settlements: Iterable[Settlement] = (),
) -> bytes:
    """Return the `history` argument of `calls.worker.fetch`, which is empty if HISTORY is off.

    Its first part is the limits, and each further part has the entries for one settlement.
    `finished` has the lease of each settlement, in the same order.
    """
    if limits is None:
        return b""
    entries = map(_encode_entries, finished, settlements)
    parts = (limits.argument.encode(), *entries, b"")  # The empty part adds the last terminator.
    return _TERMINATOR.join(parts)


def _encode_entries(owned: OwnedLease, settlement: Settlement) -> bytes:
    """Encode an entry for each of the lease's messages that the settlement removes."""
    lease = settlement.lease
    timings = owned.timings  # The handler's label and the duration, for each message that ran.
    if timings and settlement.done == 1 and settlement.outcome == "ack":  # The hot path.
        return encode_entry(lease.group, lease.id, b"handled", lease.deliveries, timings[0])

    # The first `done` messages succeeded. The settlement's outcome applies to the next message.
    outcomes = [b"handled"] * settlement.done
    if settlement.is_cancel:
        outcomes.append(b"cancelled")
    elif settlement.outcome == "decline":
        outcomes.append(b"declined")
    elif settlement.outcome in ("dead", "dead_group"):
        outcomes.append(b"dead")

    label = owned.handler.label if owned.handler else ""
    untimed = (label, None)
    entries = []
    for index, outcome in enumerate(outcomes):
        if index == 0:
            message_id = lease.id
            attempts = lease.deliveries
        else:
            message_id = lease.rest[index - 1].id
            attempts = 1  # Deliveries are only counted for a group's first message.
        timing = timings[index] if timings and index < len(timings) else untimed
        entries.append(encode_entry(lease.group, message_id, outcome, attempts, timing))
    return b"".join(entries)
