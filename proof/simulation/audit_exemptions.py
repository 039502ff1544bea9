"""The differences between the stores that the manual allows.

As in exemptions.py, each exemption quotes its sentence, and its docstring gives its bounds.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from proof.exemptions import cite_rare_case
from proof.simulation.history import History, Message
from proof.simulation.servers import EPOCH

TOLERANCE_MS = 1000
"""Each sender estimates the server's clock for itself."""


@dataclass(frozen=True)
class AuditExemption:
    name: str
    page: str
    """Relative to the repository, or a row from `cite_rare_case`."""
    sentence: str
    condition: Callable[..., bool]

    def __call__(self, history: History, *details: object) -> bool:
        """Return whether the exemption applies, and if so, record that in the history."""
        applies = self.condition(history, *details)
        if applies:
            history.audit_exemptions.add(self.name)
        return applies


AUDIT_EXEMPTIONS: list[AuditExemption] = []


def _exemption(
    name: str, page: str, sentence: str
) -> Callable[[Callable[..., bool]], AuditExemption]:
    def register(condition: Callable[..., bool]) -> AuditExemption:
        AUDIT_EXEMPTIONS.append(AuditExemption(name, page, sentence, condition))
        return AUDIT_EXEMPTIONS[-1]

    return register


@_exemption(
    "second copy after resharding",
    "docs/internals/durability.md",
    "Until every process has the new `SHARDS`, a loss can leave a message on both its old and its"
    " new shard.",
)
def may_move_twice(history: History) -> bool:
    """The loss ends after a resharding began. The new setting is deployed after the last fault."""
    return any(
        action.kind == "reshard" and action.began_at < loss.ended_at
        for loss in history.losses
        for action in history.actions
    )


@_exemption(
    "dedup key dropped by resharding",
    cite_rare_case(10),
    "was published just after a loss during resharding",
)
def may_drop_key(history: History, message: Message) -> bool:
    """The loss and then the message fall within a resharding."""
    return any(
        action.began_at < loss.ended_at and loss.at < message.enqueued_at < action.returned_at
        for loss in history.losses
        for action in history.actions
        if action.kind == "reshard"
    )


@_exemption(
    "time from a clock that went back",
    "docs/internals/durability.md",
    "If the server's clock has gone back, a restored dead letter's time can differ by as much.",
)
def may_shift_time(history: History, difference_ms: int) -> bool:
    """The clock has gone back by at least the difference."""
    return difference_ms <= history.rewound_seconds * 1000 + TOLERANCE_MS


@_exemption(
    "tie of due times",
    "docs/internals/durability.md",
    "Messages that are due in the same millisecond are restored in order of primary key, although"
    " a shard orders them by id.",
)
def is_tied(_history: History, first: Message, second: Message) -> bool:
    """The due times are less than a millisecond apart, and the shard has reversed the calls."""
    is_close = bool(first.due_at) and abs(first.due_at - second.due_at) < 0.001
    return is_close and first.id > second.id


@_exemption(
    "rescheduled in the same millisecond",
    "docs/internals/durability.md",
    "A message that is rescheduled to run at once can be restored ahead of those that were stored"
    " in the same millisecond.",
)
def is_rescheduled_beside(history: History, behind: Message, position_us: int) -> bool:
    """The message behind was being made due within a millisecond of the other's position."""
    stored_at = position_us / 1_000_000 - EPOCH
    return any(
        max(action.began_at, action.due_at) < stored_at + 0.001 and stored_at < action.last_call_at
        for action in history.actions
        if action.kind == "reschedule" and behind.name in action.targets
    )


@_exemption(
    "delayed message ahead of a new position",
    cite_rare_case(2),
    "the earlier step was saved late, after the delayed step fell due",
)
def is_due_before_new_position(_history: History, behind: Message, position_us: int) -> bool:
    """The message that the shard has behind was due when the other's position was replaced."""
    return 0 < behind.due_at <= position_us / 1_000_000 - EPOCH


@_exemption(
    "overlapping transactions across pages",
    "docs/internals/durability.md",
    "Messages from overlapping transactions may then be restored in another order than the shard"
    " had.",
)
def have_overlapped(_history: History, first: Message, second: Message) -> bool:
    """The second message was enqueued before the first one's transaction had committed."""
    return second.enqueued_at < first.committed_at and first.transaction != second.transaction


@_exemption(
    "overlapping transactions in commit order",
    "docs/internals/durability.md",
    "Without pages, their rows are kept either in the shard's order or in the order of their"
    " commits",
)
def follow_commits(_history: History, ahead: Message, behind: Message) -> bool:
    """The message that the shard has behind was committed during the other's transaction."""
    is_during = ahead.enqueued_at < behind.committed_at < ahead.committed_at
    return is_during and ahead.transaction != behind.transaction


@_exemption(
    "redriven behind a lease",
    "docs/internals/durability.md",
    "Messages that were redriven to the front precede all others",
)
def may_pass_head(_history: History, second_order: str) -> bool:
    """The group's second message was redriven to the front, so the first one was in flight."""
    return bool(second_order)
