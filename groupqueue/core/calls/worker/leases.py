"""Script calls that workers use to claim, renew and settle leases."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

from groupqueue.common.compat import accept_old_names
from groupqueue.core.calls.common import (
    Argument,
    Reply,
    ScriptCall,
    encode_name,
    validate_batch_size,
)
from groupqueue.core.calls.tasks import encode_results
from groupqueue.core.calls.worker.lease_rows import ISOLATED, LeaseRow, decode_lease
from groupqueue.core.messages import HIGHEST_TIER, ID_LENGTH, MAX_BATCH, Lease, Leased
from groupqueue.core.rate_limits import NO_RATES, Rates
from groupqueue.core.settlements import Settled, Settlement
from groupqueue.core.text_formatting import truncate_for_storage
from groupqueue.core.validators import validate_integer
from groupqueue.exceptions import InvalidArgument, StaleLease

MAX_LEASES_PER_CALL = 400
MAX_LEASED_MESSAGES = 10_000
MAX_LEASED_BYTES = 4 * 1024 * 1024
"""Per-call limits on leased messages and bytes. Also defined in lua/worker/_claim.lua."""
ALL_FETCHES = 2**53
"""A sentinel that is greater than any fetch sequence number."""
STILL_PROMOTING = -2
"""The wait time that a fetch returns while due messages are still being added to their groups."""
_SINGLE_AND_MARK_LAST = 0
_FETCH_REPLY_DEFAULTS = (None, None, None, (), (), b"", b"", ())
"""A fetch omits the empty fields at the end of its reply."""


class RemovedMessage(NamedTuple):
    """A message that was removed from its group without being delivered."""

    group: str
    id: str

    @property
    def error(self) -> str:
        """The last error of a message that failed before it expired, or an empty string."""
        return ""


class _FailedMessage(RemovedMessage):
    error: str = ""  # Not a field, because callers unpack the pair.


@accept_old_names
class FetchResult(NamedTuple):
    """The result of `fetch()`, which settles deliveries and claims groups in one round trip.

    Attributes:
        settled: The response to each settlement, in order.
        leases: The new leases, highest priority first.
        wait_ms: Time until the next group is due: 0 if one is due now, -1 if none has a due time.
        expired: Messages that expired before delivery.
        dead_lettered: Messages that were dead-lettered along with the head of their group.
        rows: The raw leases. Set instead of `leases` if `decode_leases` is false.
        is_joining: True if nothing was claimed because scheduled messages that are now due must
            first be added to their groups. The next call continues adding them.
        places: For each lease, its group's place in line, for `Settlement.unclaim()`. Only set if
            `with_places` is true.
        paused_topics: The topics and task names that are paused. Only set if there are leases.
        cancelled: Tasks that were removed because they had been cancelled during a lease.
    """

    settled: list[Settled]
    leases: list[Lease]
    wait_ms: int
    expired: Sequence[RemovedMessage] = ()
    dead_lettered: Sequence[RemovedMessage] = ()
    rows: Sequence[LeaseRow] = ()
    is_joining: bool = False
    places: Sequence[bytes] = ()
    paused_topics: Sequence[str] = ()
    cancelled: Sequence[RemovedMessage] = ()


class ResultWithTurns(FetchResult):
    """The result of a fetch that has offered `turns` to a shard with slow failures."""

    used_turns: int
    has_waiting_retries: bool


class Preference(NamedTuple):
    """How a fetch divides its claims between priority tiers.

    Attributes:
        min_tier: The lowest tier to claim from.
        preferred: The number of claims reserved for urgent groups. Other claims are ordered by wait
            time.
        threshold: The lowest tier that counts as urgent, or -1 for the highest tier with a due
            group.
    """

    min_tier: int = 0
    preferred: int = 0
    threshold: int = -1


def fetch(
    prefix: str,
    worker_id: str,
    settlements: Sequence[Settlement],
    max_groups: int,
    *,
    visibility_ms: int,
    free_threads: int | None = None,
    preference: Preference = Preference(),  # noqa: B008 - an immutable tuple
    batch: int = 1,
    number: int = 0,
    rates: Rates = NO_RATES,
    decode_leases: bool = True,
    mark_last: bool = False,
    history: bytes = b"",
    with_places: bool = False,
    is_isolated: bool = False,
    turns: int | None = None,
) -> ScriptCall[FetchResult]:
    """Settle finished deliveries and claim up to `max_groups` groups in one round trip.

    `free_threads` is the number of groups that the worker can start immediately, and defaults to
    `max_groups`. If more groups than that are due, half of the excess is left for other workers,
    which may be idle. Each lease covers up to `batch` messages. If `batch` is 1, pass `mark_last`
    to make `is_last_message()` work on the results.

    `number` is the worker's sequence number for this fetch, or 0 for none. It lets `recover()`
    invalidate a delayed fetch. The limits in `rates` apply unless an operator has overridden them.
    If `decode_leases` is false, the result contains raw rows instead of leases. `history` holds the
    history entries to record for the settlements; see `worker.message_history`. Pass `with_places`
    to be able to return the leases with `Settlement.unclaim()`. `is_isolated` implies that, and
    claims quarantined messages instead of due groups. `turns` implies it too, and limits how many
    retries of slow failures are claimed.
    """
    if not 1 <= batch <= MAX_BATCH:
        raise InvalidArgument(f"batch must be from 1 to {MAX_BATCH}, got {batch}")
    if len(settlements) > MAX_LEASES_PER_CALL or not 0 <= max_groups <= MAX_LEASES_PER_CALL:
        raise InvalidArgument(
            f"max_groups and len(settlements) must each be from 0 to {MAX_LEASES_PER_CALL}, got"
            f" {max_groups} and {len(settlements)}"
        )
    free_threads = max_groups if free_threads is None else free_threads
    if free_threads < 0:
        raise InvalidArgument(f"free_threads must not be negative, got {free_threads}")
    min_tier, preferred, threshold = preference
    if not (0 <= min_tier <= HIGHEST_TIER and preferred >= 0 and -1 <= threshold <= HIGHEST_TIER):
        raise InvalidArgument(
            f"'min_tier' must be from 0 to {HIGHEST_TIER}, 'threshold' must be from -1 to"
            f" {HIGHEST_TIER}, and 'preferred' must not be negative, got {preference}"
        )
    if mark_last and batch == 1:
        batch = _SINGLE_AND_MARK_LAST
    offered_turns: Argument = "all" if with_places else ""
    if is_isolated:
        offered_turns = "isolated"
    elif turns is not None:
        offered_turns = turns
    arguments: list[Argument] = [
        worker_id,
        number,
        visibility_ms,
        max_groups,
        free_threads,
        batch,
        min_tier,
        preferred,
        threshold,
        rates.queue.argument if rates.queue else "",
        rates.group.argument if rates.group else "",
        len(settlements),
        offered_turns,
    ]
    _add_settlements(arguments, settlements)
    if history:
        arguments.append(history)
    decode = _decode_fetch if decode_leases else _decode_fetch_rows
    return ScriptCall("fetch", prefix, arguments, decode, repeatable=False, affects_leases=True)


def settle(prefix: str, settlement: Settlement, *, rates: Rates = NO_RATES) -> ScriptCall[int]:
    """Settle one delivery. The result is the group's remaining backlog.

    Unused messages are refunded to the limits in `rates`. If the lease has ended, performing the
    call raises StaleLease.
    """

    def decode(reply: Reply) -> int:
        return _backlog_decoder(settlement.lease)(reply[0])

    call = fetch(prefix, "", [settlement], 0, visibility_ms=1, rates=rates)
    return ScriptCall(
        call.script, prefix, call.arguments, decode, repeatable=True, affects_leases=True
    )


def claim(
    prefix: str, worker_id: str, *, visibility_ms: int, min_tier: int = 0
) -> ScriptCall[Lease | None]:
    """Lease the longest-waiting group. The result is None if no group is due."""

    def decode(reply: Reply) -> Lease | None:
        rows = reply[0]
        return decode_lease(rows[0]) if rows else None

    arguments = (worker_id, visibility_ms, min_tier)
    return ScriptCall("claim", prefix, arguments, decode, repeatable=False)


def ack(prefix: str, lease: Lease) -> ScriptCall[int]:
    """Acknowledge all messages in a lease. The result is the group's remaining backlog.

    If the lease has ended, performing the call raises StaleLease.
    """
    if lease.rest or lease.is_alone:
        return settle(prefix, Settlement.ack(lease, 1 + len(lease.rest)))
    arguments = (_lease_key(lease), lease.token, encode_name(lease.id))
    return ScriptCall("ack", prefix, arguments, _backlog_decoder(lease), repeatable=True)


def nack(prefix: str, lease: Lease, *, delay_ms: int = 0, error: str = "") -> ScriptCall[int]:
    """Record a failure of the leased message and schedule a retry.

    If the lease has ended, performing the call raises StaleLease.
    """
    if lease.rest or lease.is_alone:
        return settle(prefix, Settlement.retry(lease, delay_ms / 1000, error))
    arguments = (
        _lease_key(lease),
        lease.token,
        encode_name(lease.id),
        delay_ms,
        truncate_for_storage(error),
    )
    return ScriptCall("nack", prefix, arguments, _backlog_decoder(lease), repeatable=True)


def renew(prefix: str, leases: Sequence[Lease], *, visibility_ms: int) -> ScriptCall[list[Lease]]:
    """Renew leases. The result lists the leases that have been lost."""
    validate_batch_size(leases, MAX_LEASES_PER_CALL, "leases")

    def decode(reply: Reply) -> list[Lease]:
        return [lease for lease, status in zip(leases, reply, strict=True) if status != b"ok"]

    arguments: list[Argument] = [visibility_ms, len(leases)]
    for lease in leases:
        arguments += (_lease_key(lease), lease.token)
    return ScriptCall("renew", prefix, arguments, decode, repeatable=True, affects_leases=True)


def extend(
    prefix: str,
    requests: Sequence[tuple[Lease, int]],
    *,
    visibility_ms: int,
    rates: Rates = NO_RATES,
    max_messages: int = MAX_LEASED_MESSAGES,
    max_bytes: int = MAX_LEASED_BYTES,
) -> ScriptCall[list[Lease]]:
    """Add more of each group's messages to its lease, up to the requested batch size.

    Each lease may appear only once in `requests`. The result has one lease per request. A lease
    that has ended, or to which nothing was added, is returned as is. `max_messages` and `max_bytes`
    limit the total added across all leases.
    """
    validate_batch_size(requests, MAX_LEASES_PER_CALL, "leases")

    def decode(reply: Reply) -> list[Lease]:
        leases = [lease for lease, _ in requests]
        for number, *elements in reply:
            lease = leases[number - 1]
            if elements == ISOLATED and not lease.rest:
                leases[number - 1] = lease._replace(is_alone=True)
            else:
                leases[number - 1] = lease._replace(rest=(*lease.rest, *map(Leased, elements)))
        return leases

    arguments: list[Argument] = [
        visibility_ms,
        max(0, min(max_messages, MAX_LEASED_MESSAGES)),
        max(0, min(max_bytes, MAX_LEASED_BYTES)),
        *encode_rates(rates),
        len(requests),
    ]
    for lease, max_size in requests:
        arguments += (_lease_key(lease), lease.token, 1 + len(lease.rest), min(max_size, MAX_BATCH))
    return ScriptCall("extend", prefix, arguments, decode, repeatable=False)


class AdoptionPage(NamedTuple):
    """The result of an `adopt` call. The last page has the cursor "0"."""

    cursor: str
    groups: int


def adopt(prefix: str, topics: Sequence[str], cursor: str = "0") -> ScriptCall[AdoptionPage]:
    """Resume groups that were parked for a handler of `topics`, or for a pause that has ended."""
    return ScriptCall(
        "adopt",
        prefix,
        (cursor, len(topics), *topics),
        lambda reply: AdoptionPage(reply[0].decode(), reply[1]),
        repeatable=True,
    )


class RecoveryPage(NamedTuple):
    """The result of a `recover` call. The last page has the cursor "0"."""

    cursor: str
    released: int


def recover(
    prefix: str,
    worker_id: str,
    *,
    after_token: int,
    fetch_number: int = 0,
    cursor: str = "0",
    is_dead: bool = False,
    started: Collection[int] | None = None,
    rates: Rates = NO_RATES,
) -> ScriptCall[RecoveryPage]:
    """Release leases that a worker never received because a reply was lost.

    `fetch_number` is the number of the last fetch to invalidate. If that fetch or an earlier
    one reaches Redis after this call, it claims nothing.

    If `is_dead` is true, the leases are treated as expired, so their deliveries count as crashes.
    If `started` is also given, this only applies to the leases whose tokens it contains.

    All other leases are released without counting their deliveries. Their messages are refunded to
    the limits in `rates`, and their groups move to the front of their tiers.
    """
    arguments = (
        worker_id,
        after_token,
        fetch_number,
        cursor,
        int(is_dead),
        "all" if started is None else " ".join(map(str, started)),
        *encode_rates(rates),
    )
    return ScriptCall(
        "recover",
        prefix,
        arguments,
        lambda reply: RecoveryPage(reply[0].decode(), reply[1]),
        repeatable=True,
        affects_leases=True,
    )


def validate_min_priority(min_priority: object) -> int:
    """Validate `min_priority` and return it as a tier."""
    return validate_integer("min_priority", min_priority, 0, HIGHEST_TIER)


def encode_rates(rates: Rates) -> list[Argument]:
    """Return the arguments for the queue's rate limit and the default limit per group."""
    return [rate.argument if rate else "" for rate in (rates.queue, rates.group)]


def _add_settlements(arguments: list[Argument], settlements: Sequence[Settlement]) -> None:
    for settlement in settlements:
        outcome, lease, value, error, done, note, details, unused, result = settlement
        is_ack = outcome == "ack"
        has_span = lease.rest or lease.is_alone
        is_plain = not (has_span or lease.lane or unused or result)
        if is_ack and is_plain and done == 1 and (lease.group + lease.id).isascii():
            arguments += (outcome, lease.group, lease.token, lease.id)  # The hot path.
            continue
        span = settlement.span if has_span else ""
        if not span and done != int(is_ack):
            raise InvalidArgument(
                f"'done' must be {int(is_ack)} when the lease has one message and"
                f" the outcome is {outcome!r}, got {done}"
            )
        if not 0 <= unused <= MAX_BATCH:
            raise InvalidArgument(f"'unused' must be from 0 to {MAX_BATCH}, got {unused}")
        # See fetch.lua. A span is two fields, so a space stands for a missing one.
        if result:
            retention_ms, index, *task = encode_results(lease, (result, *result.others))
            action = f"{outcome} {span or ' '} {int(unused) or ''} {retention_ms:d} {index:d}"
        elif unused:
            action = f"{outcome} {span or ' '} {unused:d}"
        elif span:
            action = f"{outcome} {span}"
        else:
            action = outcome
        arguments += (action, _lease_key(lease), lease.token, encode_name(lease.id))
        if not is_ack:
            arguments += (f"{value} {note}" if note else value, error, details)
        if result:
            arguments += task


def _lease_key(lease: Lease) -> str | bytes:
    return lease.key if lease.lane else encode_name(lease.group)


def _decode_fetch(reply: Reply) -> FetchResult:
    result = _decode_fetch_rows(reply)
    return result._replace(leases=[decode_lease(row) for row in result.rows], rows=())


def _decode_fetch_rows(reply: Reply) -> FetchResult:
    if len(reply) > len(_FETCH_REPLY_DEFAULTS):
        *others, (used_turns, waiting_retries) = reply
        result = ResultWithTurns(*_decode_fetch_rows(others))
        result.used_turns = used_turns
        result.has_waiting_retries = waiting_retries > 0
        return result
    fields = (*reply, *_FETCH_REPLY_DEFAULTS[len(reply) :])
    statuses, rows, wait_ms, expired_pairs, dead_pairs, scores, topic_lines, cancelled_pairs = (
        fields
    )
    expired = _decode_removed(expired_pairs) if expired_pairs else []
    dead_lettered = _decode_removed(dead_pairs) if dead_pairs else []
    cancelled = _decode_removed(cancelled_pairs) if cancelled_pairs else ()
    places = scores.split() if scores else ()
    paused = topic_lines.decode(errors="replace").split("\n")[1:] if topic_lines else ()
    settled = [
        tuple.__new__(Settled, (statuses[index].decode(), statuses[index + 1]))
        for index in range(0, len(statuses), 2)
    ]
    is_promoting = wait_ms == STILL_PROMOTING
    if is_promoting:
        wait_ms = 0
    return FetchResult._make(
        (
            settled,
            [],
            wait_ms,
            expired,
            dead_lettered,
            rows,
            is_promoting,
            places,
            paused,
            cancelled,
        )
    )


def _decode_removed(pairs: list[bytes]) -> list[RemovedMessage]:
    messages: list[RemovedMessage] = []
    for group, value in zip(pairs[::2], pairs[1::2], strict=True):
        message_id, error = value[:ID_LENGTH], value[ID_LENGTH:]
        message = RemovedMessage(
            group.decode(errors="surrogateescape"), message_id.decode(errors="surrogateescape")
        )
        if error:
            message = _FailedMessage(*message)
            message.error = error.decode(errors="replace")
        messages.append(message)
    return messages


def _backlog_decoder(lease: Lease) -> Callable[[Reply], int]:
    def decode(reply: Reply) -> int:
        status, backlog = reply
        if status != b"ok":
            raise StaleLease(lease, status.decode())
        return int(backlog)

    return decode
