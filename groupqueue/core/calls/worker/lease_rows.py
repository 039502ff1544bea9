"""Decode the leases in a reply. lua/worker/_claim.lua defines their fields."""

from __future__ import annotations

from typing import Any, NamedTuple

from groupqueue.core.messages import Lease, Leased, split_element, split_subgroup
from groupqueue.core.rate_limits import MAX_DIGITS

LeaseRow = list[Any]
"""A raw lease from a reply. See `decode_lease()`."""

_TOKEN_INDEX = 1
FAILURES_INDEX = 3
FIXED_FIELDS = 6
"""After these, a row has the rest of its batch, ISOLATED, or an integer for a last message."""
NO_FAILURES = b"0"
_LEASE_DEFAULTS = tuple(Lease._field_defaults.values())
ISOLATED = [b""]
"""Replaces the rest of a batch if the first message must be delivered alone."""


def decode_lease(row: LeaseRow) -> Lease:
    """Decode a lease."""
    group, token, deliveries, failures, tier, element = row[:FIXED_FIELDS]
    message_id, published_ms, expires_ms, body = split_element(element)
    subgroup_id = b""
    if not group.isascii():  # Only then can it contain the separator.
        group, subgroup_id = split_subgroup(group)
    name = group.decode("utf-8", "surrogateescape")
    # This is a hot path, so it bypasses the constructor and only sets rare fields when present.
    head = (name, int(token), message_id, body, int(tier), deliveries, 0, published_ms, expires_ms)
    lease = tuple.__new__(Lease, head + _LEASE_DEFAULTS)
    if failures != NO_FAILURES:
        lease = _add_failures(lease, _decode_failures(failures))
    if subgroup_id:
        lease = lease._replace(lane=subgroup_id.decode(errors="surrogateescape"))
    if len(row) == FIXED_FIELDS or is_last_message(row):
        return lease
    rest = row[FIXED_FIELDS:]
    if rest == ISOLATED:
        return lease._replace(is_alone=True)
    return lease._replace(rest=tuple(map(Leased, rest)))


def decode_token(row: LeaseRow) -> int:
    """Return the fencing token of a raw lease."""
    return int(row[_TOKEN_INDEX])


def is_last_message(row: LeaseRow) -> bool:
    """Return whether a raw lease says that its message is the only one in the group."""
    return isinstance(row[-1], int)


def was_interrupted(row: LeaseRow) -> bool:
    """Return whether a raw lease says that its message has been interrupted."""
    failures = row[FAILURES_INDEX]
    return failures != NO_FAILURES and bool(_decode_failures(failures).interrupted)


def decode_waited_ms(row: LeaseRow) -> int:
    """Return how long a raw lease's message has waited for turns, or 0 if the lease used none."""
    return _decode_failures(row[FAILURES_INDEX]).waited_ms


class _Failures(NamedTuple):
    """The numbers in a row's `failures` field, which omits trailing zeros."""

    total: int = 0
    since_ms: int = 0
    outages: int = 0
    outage_since_ms: int = 0
    interrupted: int = 0
    waited_ms: int = 0


def _decode_failures(field: bytes) -> _Failures:
    # Another client may have stored oversized numbers.
    return _Failures(*(int(number[:MAX_DIGITS]) for number in field.split()))


def _add_failures(lease: Lease, failures: _Failures) -> Lease:
    lease = lease._replace(failures=failures.total, failing_since_ms=failures.since_ms)
    if failures.outage_since_ms < failures.since_ms:
        return lease  # An older worker may have left the outages of an earlier head.
    return lease._replace(outages=failures.outages, outage_since_ms=failures.outage_since_ms)
