"""Count the writes lost by asynchronous replication and exclude them from the check.

A write is always lost together with its history record. If a client logged an event that isn't in
the history, the write must therefore have been lost. That is only acceptable during a failover.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from proof import history
from proof.event_log import LogEvent
from proof.history import Operation


def exclude_losses(
    records: Iterable[LogEvent],
    operations: Sequence[Operation],
    failovers: Mapping[str, range],
    *,
    is_confirmed: bool,
) -> tuple[list[LogEvent], Counter[tuple[str, str]]]:
    """Return the records to check, and the number of lost writes by failover and kind.

    `failovers` holds the `at_ns` range of each failover that may lose writes. If `is_confirmed` is
    true, publishers waited for a replica, so no published message may be lost.
    """
    stored = {
        sent.id
        for operation in operations
        if operation.status == b"ok"
        for sent in history.get_sent_messages(operation)
    }
    tokens = {lease.token for operation in operations for lease in history.leases(operation)}
    kept, losses = [], Counter[tuple[str, str]]()
    for record in records:
        failover = next((name for name, span in failovers.items() if record.at_ns in span), "")
        event = (record.event, record.phase) if failover else None
        if event == ("publish", "ok") and not is_confirmed and record.fields["id"] not in stored:
            losses[failover, "lost_messages"] += 1
            kept.append(replace(record, phase="unknown"))
        elif event == ("handle", "invoke") and record.fields["token"] not in tokens:
            losses[failover, "forgotten_deliveries"] += 1
        else:
            kept.append(record)
    return kept, losses
