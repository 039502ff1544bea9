"""What has asynchronous replication lost? That is counted, and the rest is for the checker.

A write is lost together with its record in the history. So what an actor knows of and the history
does not is a loss, which only a failover at that time excuses.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from proof import history
from proof.event_log import Record
from proof.history import Operation


def without_losses(
    records: Iterable[Record],
    operations: Sequence[Operation],
    failovers: Mapping[str, range],
    *,
    is_confirmed: bool,
) -> tuple[list[Record], Counter[tuple[str, str]]]:
    """Return the records that the history has to explain, and the losses by failover and kind.

    `failovers` has the times of those that may lose writes, as `at_ns`. No publish is excused that
    `is_confirmed` by a replica.
    """
    stored = {sent.id for one in operations if one.word == b"ok" for sent in history.sent(one)}
    tokens = {lease.token for one in operations for lease in history.leases(one)}
    kept, losses = [], Counter[tuple[str, str]]()
    for record in records:
        during = next((name for name, span in failovers.items() if record.at_ns in span), "")
        act = (record.event, record.phase) if during else None
        if act == ("publish", "ok") and not is_confirmed and record.fields["id"] not in stored:
            losses[during, "lost_messages"] += 1
            kept.append(replace(record, phase="unknown"))
        elif act == ("handle", "invoke") and record.fields["token"] not in tokens:
            losses[during, "forgotten_deliveries"] += 1
        else:
            kept.append(record)
    return kept, losses
