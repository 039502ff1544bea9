"""Compare the database with a shard, by the invariants in docs/internals/durability.md.

A broken invariant only harms a task if a loss follows at the right moment, so these checks need one
coincidence less than those of the history. Each function yields descriptions of what is wrong.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

from proof.simulation import audit_exemptions as exemptions
from proof.simulation.history import NEVER, History, Message
from proof.simulation.stores import Contents, KeptRow, Stored, Tables
from proof.simulation.violations import list_removals

IMPRECISE_FIELDS = ("expires_ms", "died_ms")


def check_tables(history: History, tables: Tables) -> Iterator[str]:
    """Check the rows alone."""
    row_ids = tables.ids
    positions = {row.id: row.position for row in tables.kept}
    messages = history.messages.values()
    for message in messages:
        has_row = message.id in row_ids
        if history.is_durable and not has_row and not _may_be_finished(history, message):
            yield f"the row of {message.name} was deleted before it had finished"  # Invariant 3.
        if has_row and message.is_once and message.effects and message.id not in tables.inbox:
            yield f"{message.name} has taken effect, and has a row but no inbox record"

    for earlier, later in itertools.permutations(messages, 2):
        are_kept = earlier.id in positions and later.id in positions
        if are_kept and earlier.precedes(later) and positions[earlier.id] >= positions[later.id]:
            yield f"{later.name} isn't kept behind {earlier.name}"


def check_shard(history: History, tables: Tables, shard: Contents) -> Iterator[str]:
    """Check a server. `tables` must only have the kept rows that belong on its shard."""
    held = Counter(stored.id for stored in shard.messages)
    row_ids = tables.ids
    for message in history.messages.values():
        has_id = message.id in shard.positions
        if has_id and not held[message.id] and not _may_be_finished(history, message):
            yield f"a shard has the id of {message.name}, but not the message"  # Invariant 1.
        if held[message.id] and message.id in row_ids and not has_id:
            yield f"a shard has {message.name}, which has a row, but not its id"  # Invariant 4.
        if (
            held[message.id] > 1
            and message.id in row_ids
            and not exemptions.may_move_twice(history)
        ):
            yield f"a shard has {message.name} twice"

    names = _get_names(history)
    for earlier, later in itertools.combinations(tables.kept, 2):
        is_missing = earlier.group == later.group and earlier.id not in shard.positions
        if is_missing and _is_intact(shard, later):  # Invariant 2.
            yield f"a shard has {names[later.id]} in its place, but lacks {names[earlier.id]}"


def check_checkpoint(
    history: History, tables: Tables, shard: Contents, token: str
) -> Iterator[str]:
    """Check that a server with the shard's checkpoint token has the rows that count as checked."""
    if token and token in shard.checkpoint_tokens:
        for row in filter(tables.is_checked, tables.kept):
            if row.id not in shard.positions:
                yield f"{_get_names(history)[row.id]} counts as checked, but its shard lacks it"


def list_settled_ids(history: History, tables: Tables, shard: Contents) -> set[str]:
    """Return the messages whose rows must show exactly what the shard holds."""
    if shard.has_changes:
        return set()
    # A loss may have undone a change that the row has, or the reverse.
    last_loss_at = max((loss.ended_at for loss in history.losses), default=0.0)
    undisturbed = {m.id for m in history.messages.values() if m.enqueued_at > last_loss_at}
    intact = {row.id for row in tables.kept if _is_intact(shard, row)}
    return undisturbed & intact & {stored.id for stored in shard.messages}


def compare_restored(
    history: History,
    ids: set[str],
    shard: Contents,
    restored: Contents,
    *,
    now_ms: int,
    is_paged: bool = False,
) -> Iterator[str]:
    """Check that restoring an empty server has given some messages the state that they have now."""
    names = _get_names(history)
    before = [_normalize(stored, now_ms) for stored in shard.messages if stored.id in ids]
    after = [_normalize(stored, now_ms) for stored in restored.messages if stored.id in ids]
    copies = {stored.id: stored for stored in after}
    for stored in before:
        if stored.id not in copies:
            yield f"a restore would omit {names[stored.id]}"
            return
        for name in Stored._fields:
            old, new = getattr(stored, name), getattr(copies[stored.id], name)
            if old != new and not _may_differ(history, stored.id, name, old, new):
                yield f"a restore would change the {name} of {names[stored.id]} from {old} to {new}"

    unordered = {stored.group for stored in before if stored.width}
    for group in sorted({stored.group for stored in before} - unordered):
        old_ids = [stored.id for stored in _sort(before) if stored.group == group]
        new_ids = [stored.id for stored in _sort(after) if stored.group == group]
        # Redriven messages wait behind a message in flight, but precede it after a loss.
        if old_ids[0] != new_ids[0] and exemptions.may_pass_head(history, copies[old_ids[1]].order):
            new_ids.remove(old_ids.pop(0))
        swapped = set(itertools.combinations(old_ids, 2)) - set(itertools.combinations(new_ids, 2))
        if any(not _may_swap(history, shard, pair, is_paged=is_paged) for pair in swapped):
            old, new = (", ".join(names[id] for id in order) for order in (old_ids, new_ids))
            yield f"a restore would change the order {old} to {new}"


def _normalize(stored: Stored, now_ms: int) -> Stored:
    """Ignore whether a message that is due has been moved to its group yet."""
    return stored._replace(due_ms=0) if stored.due_ms <= now_ms else stored


def _sort(messages: Sequence[Stored]) -> list[Stored]:
    return sorted(messages, key=lambda stored: stored.dead is not None)


def _is_intact(shard: Contents, row: KeptRow) -> bool:
    return shard.positions.get(row.id) == row.position and row.group not in shard.restoring


def _may_differ(history: History, message_id: str, field: str, old: Any, new: Any) -> bool:
    if field in IMPRECISE_FIELDS and abs(old - new) <= exemptions.TOLERANCE_MS:
        return True
    if field == "died_ms":  # A stream's ids never go back.
        return exemptions.may_shift_time(history, abs(old - new))
    [message] = (message for message in history.messages.values() if message.id == message_id)
    return field == "dedup_keys" and not old and exemptions.may_drop_key(history, message)


def _may_swap(history: History, shard: Contents, ids: Sequence[str], *, is_paged: bool) -> bool:
    """Return whether a restore may reverse two messages, given in the shard's order."""
    first, second = (message for message in history.messages.values() if message.id in ids)
    if exemptions.is_tied(history, first, second):
        return True
    ahead, behind = (first, second) if first.id == ids[0] else (second, first)
    if exemptions.is_due_before_new_position(
        history, behind, shard.replaced_positions.get(ahead.id, 0)
    ):
        return True
    if exemptions.is_rescheduled_beside(history, behind, shard.positions.get(ahead.id, 0)):
        return True
    if is_paged:
        return exemptions.have_overlapped(history, first, second)
    return exemptions.follow_commits(history, ahead, behind)


def _may_be_finished(history: History, message: Message) -> bool:
    if message.committed_at == NEVER or message.effects or message.declined_at < NEVER:
        return True
    if any(action.kind != "skip" for action in list_removals(history, message)):
        return True
    return message.is_coalescing and any(
        other is not message and (other.group, other.task) == (message.group, message.task)
        for other in history.messages.values()
    )


def _get_names(history: History) -> dict[str, str]:
    return {message.id: message.name for message in history.messages.values()}
