"""Check that the retries of slow failures, and no other deliveries, use the turns of a claim."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from groupqueue.core.calls.worker.lease_rows import decode_lease, decode_waited_ms
from proof import history
from proof.history import Operation
from proof.lease_model import DeliveryCounts
from proof.violations import format_group


def check_turns(operation: Operation, counts: Mapping[bytes, DeliveryCounts]) -> Iterator[str]:
    """Describe each misuse of a turn. `counts` must include the operation's settlements."""
    if operation.script not in ("fetch", "claim") or operation.error:
        return
    has_limit = history.has_turn_limit(operation)
    used = 0
    for row in history.get_lease_rows(operation):
        lease = decode_lease(row)
        head = counts[lease.key]
        subject = f"message {lease.id} of {format_group(lease.key)}"
        waited_ms = decode_waited_ms(row)
        if not waited_ms:
            if has_limit and head.needs_turn:
                yield f"{subject} was retried without a turn"
            continue
        used += 1
        if head.slow_since_ms is None:
            yield f"{subject} used a turn without a slow failure"
        elif waited_ms > max(1, operation.at_us // 1000 - head.slow_since_ms):
            yield f"{subject} has waited for {waited_ms} ms, which is longer than it has failed"

    offered = history.get_offered_turns(operation)
    if used > offered:
        yield f"{operation.script} used {used} turns, but offered {offered}"
    reported = history.get_reported_turns(operation)
    if has_limit and (reported or 0) != used:
        yield f"fetch used {used} turns, but reported {reported or 0}"
    if not has_limit and reported is not None:
        yield "fetch reported turns to a worker that doesn't expect them"
