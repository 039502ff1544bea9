"""Predict what a call of `purge_to_cutoff` deletes, and whether it pauses its group."""

from __future__ import annotations

from typing import NamedTuple

from groupqueue.core.messages import split_subgroup
from proof.history import Operation, get_message_id
from proof.lease_model import Leases
from proof.order_model import Lists

_CHECKSUM_BASE, _CHECKSUM_MODULUS = 257, 8_796_093_022_151
_INDEPENDENT_GROUPS = (b"groupqueue:concurrency:", b"groupqueue:coalesce:")


class CutoffPurge(NamedTuple):
    """The expected result of a call."""

    deleted_ids: frozenset[str] = frozenset()
    pauses: bool = False


def predict_purge(
    operation: Operation, lists: Lists, leases: Leases, *, is_halted: bool
) -> CutoffPurge:
    """Return the expected result of a call that isn't a repeat, given the state before it."""
    if operation.reply == [0]:  # The script may decline any call.
        return CutoffPurge()
    group, cutoff, _key, leased = operation.args
    depth, last_checksum, *_ = map(int, cutoff.split(b":"))
    checksums = [_checksum(message_id) for message_id in lists.ids(group, depth)]
    covered = checksums.index(last_checksum) + 1 if last_checksum in checksums else 0
    subgroups = [key for key in lists.groups if key != group and split_subgroup(key)[0] == group]
    ids = {*lists.ids(group, covered), *(lists.ids(key, 1)[0] for key in subgroups)}
    if leased != b"keep":
        return CutoffPurge(frozenset(ids))

    _count, kept = operation.reply
    kept_ids = set(map(get_message_id, kept))
    for held in filter(None, map(leases.current.get, (group, *subgroups))):
        if held.is_active(operation.at_us):
            ids -= set(held.ids)
        elif not held.is_expired(operation.at_us):  # It's about to expire, so the reply decides.
            ids -= set(held.ids) & kept_ids
    has_later = 0 < covered < len(lists.groups.get(group, ()))
    has_failed = is_halted or leases.counts[group].failures > 0
    is_ordered = not group.startswith(_INDEPENDENT_GROUPS)
    return CutoffPurge(frozenset(ids), pauses=has_later and has_failed and is_ordered)


def _checksum(message_id: str) -> int:
    checksum = 0
    for byte in message_id.encode():
        checksum = (checksum * _CHECKSUM_BASE + byte) % _CHECKSUM_MODULUS
    return checksum
