"""Prepare history entries for finished messages, to be stored when they are settled."""

from __future__ import annotations

from collections.abc import Iterable

from groupqueue.core.message_history import HistoryLimits, encode_entry
from groupqueue.core.settlements import Settlement
from groupqueue.worker.leases import OwnedLease


def encode_history(
    limits: HistoryLimits | None,
    finished: Iterable[OwnedLease] = (),
    settlements: Iterable[Settlement] = (),
) -> bytes:
    """Return the `history` argument of `calls.worker.fetch`, which is empty if HISTORY is off."""
    if limits is None:
        return b""
    entries = map(_encode_entries, finished, settlements)
    return b"\xfb".join((limits.argument.encode(), *entries, b""))


def _encode_entries(owned: OwnedLease, settlement: Settlement) -> bytes:
    lease, done, timings = settlement.lease, settlement.done, owned.timings
    if timings and done == 1 and settlement.outcome == "ack":  # The hot path.
        return encode_entry(lease.group, lease.id, b"handled", lease.deliveries, timings[0])
    timings = timings or []
    untimed = (owned.handler.label if owned.handler else "", None)
    return b"".join(
        encode_entry(
            lease.group,
            lease.rest[index - 1].id if index else lease.id,
            b"handled" if index < done else b"cancelled" if settlement.is_cancel else b"dead",
            1 if index else lease.deliveries,
            timings[index] if index < len(timings) else untimed,
        )
        for index in range(
            done + (settlement.outcome in ("dead", "dead_group") or settlement.is_cancel)
        )
    )
