"""Script calls that workers use to claim, renew and settle leases and to report their status."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Literal, NamedTuple

from groupqueue.common.compat import accept_old_names
from groupqueue.core.calls.common import (
    Argument,
    Reply,
    ScriptCall,
    decode_count,
    encode_name,
    validate_batch_size,
)
from groupqueue.core.calls.tasks import encode_results
from groupqueue.core.messages import HIGHEST_TIER, Lease, Leased, split_element, split_subgroup
from groupqueue.core.rate_limits import MAX_DIGITS, NO_RATES, Rates
from groupqueue.core.settlements import Settled, Settlement
from groupqueue.core.text_formatting import truncate_for_storage
from groupqueue.core.topic_statistics import TopicStats, encode_stats
from groupqueue.core.validators import validate_integer
from groupqueue.exceptions import InvalidArgument, StaleLease

SCHEMA_VERSION = 2
"""The newest schema version that this version of groupqueue supports. Sharded queues use it."""
FIRST_SCHEMA_VERSION = 1
"""The schema version of single-shard queues, which older workers can still serve."""
MAX_LEASES_PER_CALL = 400
MAX_BATCH = 1000
MAX_LEASED_MESSAGES, MAX_LEASED_BYTES = 10_000, 4 * 1024 * 1024
"""Per-call limits on leased messages and bytes. Also defined in lua/worker/_claim.lua."""
MAX_TOPICS_PER_CALL = 100
ALL_FETCHES = 2**53
"""A sentinel that is greater than any fetch sequence number."""
STILL_PROMOTING = -2
"""The wait time that a fetch returns while due messages are still being added to their groups."""
_LEASE_DEFAULTS = tuple(Lease._field_defaults.values())
_STAGE = re.compile(r"[A-Za-z0-9_-]{0,32}")
NO_REPORT = (0, "")
"""Leaves the stored list of a worker's running calls unchanged."""
FIRST_EVIDENCE = "0"
LeaseRow = list[Any]
"""A raw lease from a reply. See `decode_lease()`."""


class RemovedMessage(NamedTuple):
    """A message that was removed from its group without being delivered."""

    group: str
    id: str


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
    claims quarantined messages instead of due groups.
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
    arguments: list[Argument] = [
        worker_id,
        number,
        visibility_ms,
        max_groups,
        free_threads,
        0 if mark_last and batch == 1 else batch,
        min_tier,
        preferred,
        threshold,
        rates.queue.argument if rates.queue else "",
        rates.group.argument if rates.group else "",
        len(settlements),
        2 if is_isolated else int(with_places),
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
        return decode_lease(reply[0][0]) if reply[0] else None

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


class Blame(NamedTuple):
    """The evidence against a group's first message, as it was before a `blame()` call.

    Attributes:
        has_lease: Whether the token and the message id match the group's lease.
        stage: The stage that is stored for this message, or "".
        error: The group's last error, or "".
        details: The topic and traceback of that error, in the format of `Settlement.details`.
        ending: What it means if the lease that stored the stage has ended without a settlement.
        interruptions: How often the message has been interrupted.
    """

    has_lease: bool
    stage: str
    error: str
    details: str
    ending: str = "unknown"
    interruptions: int = 0


def blame(
    prefix: str,
    key: bytes,
    token: int,
    message_id: str,
    stage: str = "",
    *,
    error: str = "",
    details: str = "",
    ending: Literal["", "unknown", "proven", "stopping"] = "",
    interruptions: int | None = None,
) -> ScriptCall[Blame]:
    """Read and record evidence that a group's first message caused a crash.

    `key` is `Lease.key`. Each of `stage`, `ending` and `interruptions` replaces the stored value if
    it is given. They are kept for a week, or until the message is settled with `Lease.is_alone` set
    or its lease is released. A non-empty `error` is stored with `details` as it is for a retry.

    Nothing is stored unless the message is first in its group. The lease must also be valid, unless
    `error` is given.
    """
    if not _STAGE.fullmatch(stage):
        raise InvalidArgument(
            f"stage must consist of up to 32 letters, digits, '_' and '-', got {stage!r}"
        )

    def decode(reply: Reply) -> Blame:
        stage, error, details, ending = (text.decode(errors="replace") for text in reply[1:5])
        return Blame(bool(reply[0]), stage, error, details, ending, reply[5])

    arguments = (
        key,
        token,
        encode_name(message_id),
        stage,
        truncate_for_storage(error),
        details.encode(errors="replace"),
        ending,
        "" if interruptions is None else interruptions,
    )
    return ScriptCall("blame", prefix, arguments, decode, repeatable=True)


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
            if elements == [b""] and not lease.rest:
                leases[number - 1] = lease._replace(is_alone=True)
            else:
                leases[number - 1] = lease._replace(rest=(*lease.rest, *map(Leased, elements)))
        return leases

    arguments: list[Argument] = [
        visibility_ms,
        max(0, min(max_messages, MAX_LEASED_MESSAGES)),
        max(0, min(max_bytes, MAX_LEASED_BYTES)),
        *_encode_rates(rates),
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


def share_tasks(prefix: str, tasks: str) -> ScriptCall[list[str]]:
    """Record a worker's list of tasks, and return the recent lists that differ from it."""
    return ScriptCall(
        "share_tasks",
        prefix,
        (tasks,),
        lambda reply: [other.decode(errors="replace") for other in reply],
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
        *_encode_rates(rates),
    )
    return ScriptCall(
        "recover",
        prefix,
        arguments,
        lambda reply: RecoveryPage(reply[0].decode(), reply[1]),
        repeatable=True,
        affects_leases=True,
    )


class Heartbeat(NamedTuple):
    """The server's response to a heartbeat."""

    schema: int | str
    """The stored schema version, or the raw string if it isn't an integer."""
    workers: int
    """The number of registered workers."""
    unhandled: int
    """The number of groups parked because of a missing handler. See `adopt()`."""
    clock_rollback_ms: int = 0
    """How far the server's clock is behind the start of the latest lease, if it was set back."""
    jobs: Sequence[str] = ()
    """The ids of bulk jobs that no live worker is running."""
    peers: int = 1
    """The approximate number of live workers with the same `peer` field, including this one."""
    behind: Sequence[int] = ()
    """Shards on which other workers have recently left due groups unclaimed."""
    snoozes: Sequence[int | bytes] = ()
    """The encoded summary of snoozed groups, if this worker should log it."""
    evidence: str = ""
    """A record of what the shard has confirmed, to send with the next heartbeat."""
    data_lost_ms: int = 0
    """When the shard was found to have lost data, if that was since the previous evidence."""


def heartbeat(
    prefix: str,
    worker_id: str,
    fields: Mapping[str, str | int],
    *,
    retention_ms: int,
    evidence: str = "",
    report: tuple[int, str] = NO_REPORT,
) -> ScriptCall[Heartbeat]:
    """Register a worker or refresh its registration.

    To check for lost data, pass FIRST_EVIDENCE at first, and then the last reply's `evidence`.
    `report` is the number of running calls and their encoded list.
    """
    arguments: list[Argument] = [worker_id, retention_ms, FIRST_SCHEMA_VERSION, evidence]
    arguments += (*report, len(fields))
    for name, value in fields.items():
        arguments += (name, value)

    def decode(reply: Reply) -> Heartbeat:
        _, stored_schema, workers, unhandled, clock_rollback_ms, unclaimed_jobs, *rest = reply
        next_evidence, lost_ms, *fleet = rest
        is_number = stored_schema.isdigit() and len(stored_schema) <= MAX_DIGITS
        schema = int(stored_schema) if is_number else stored_schema.decode(errors="replace")
        jobs = [job_id.decode(errors="replace") for job_id in unclaimed_jobs]
        result = Heartbeat(schema, workers, unhandled, clock_rollback_ms, jobs, *fleet)
        return result._replace(evidence=next_evidence.decode(), data_lost_ms=lost_ms)

    return ScriptCall("heartbeat", prefix, arguments, decode, repeatable=True)


def report_metrics(prefix: str, topic_stats: Sequence[tuple[str, TopicStats]]) -> ScriptCall[None]:
    """Add a worker's per-topic statistics to the totals for the current minute."""
    validate_batch_size(topic_stats, MAX_TOPICS_PER_CALL, "topics")
    arguments: list[Argument] = [len(topic_stats)]
    for topic, stats in topic_stats:
        arguments += (encode_name(topic), encode_stats(stats))
    return ScriptCall("report_metrics", prefix, arguments, lambda _: None, repeatable=False)


def unregister(
    prefix: str,
    worker_id: str,
    *,
    is_lost: bool = False,
    evidence: str = "",
    report: tuple[int, str] = NO_REPORT,
) -> ScriptCall[int]:
    """Unregister a worker. Pass `is_lost=True` if it died instead of shutting down.

    The result is the same as a heartbeat's `data_lost_ms`.
    """
    arguments = (worker_id, int(is_lost), evidence, *report)
    return ScriptCall("unregister", prefix, arguments, lambda reply: int(reply[1]), repeatable=True)


def validate_min_priority(min_priority: object) -> int:
    """Validate `min_priority` and return it as a tier."""
    return validate_integer("min_priority", min_priority, 0, HIGHEST_TIER)


def decode_token(row: LeaseRow) -> int:
    """Return the fencing token of a raw lease."""
    return int(row[1])


def is_last_message(row: LeaseRow) -> bool:
    """Return whether a lease's reply row says that its message is the only one in the group."""
    return isinstance(row[-1], int)


def was_interrupted(row: LeaseRow) -> bool:
    """Return whether a lease's reply row says that its message has been interrupted."""
    return len(row[3].split()) > 4


def decode_lease(row: LeaseRow) -> Lease:
    """Decode a lease."""
    group, token, deliveries, failures, tier, element = row[:6]
    message_id, published_ms, expires_ms, body = split_element(element)
    subgroup_id = b""
    if not group.isascii():  # Only then can it contain the separator.
        group, subgroup_id = split_subgroup(group)
    name = group.decode("utf-8", "surrogateescape")
    head = (name, int(token), message_id, body, int(tier), deliveries, 0, published_ms, expires_ms)
    lease = tuple.__new__(Lease, head + _LEASE_DEFAULTS)
    # This is a hot path, so rarely used fields are only set when present.
    if failures != b"0":
        # Another client may have stored oversized numbers.
        numbers = [int(number[:MAX_DIGITS]) for number in failures.split()]
        count, since_ms, outages, outage_since_ms = (*numbers, 0, 0, 0)[:4]
        if outage_since_ms < since_ms:
            outages = outage_since_ms = 0  # Left over from an earlier head by a 0.1 worker.
        lease = lease._replace(
            failures=count,
            failing_since_ms=since_ms,
            outages=outages,
            outage_since_ms=outage_since_ms,
        )
    if subgroup_id:
        lease = lease._replace(lane=subgroup_id.decode(errors="surrogateescape"))
    if len(row) > 6 and not is_last_message(row):
        is_alone = row[6:] == [b""]
        rest = () if is_alone else tuple(map(Leased, row[6:]))
        lease = lease._replace(rest=rest, is_alone=is_alone)
    return lease


class Survivor(NamedTuple):
    """The message that coalescing keeps. It replaces the earlier messages in its group."""

    lease: Lease
    """The lease as it will be once this message is the head, including its delivery count."""
    position: int
    """The message's index in its group. If it is 0, no messages are removed."""
    read_limit: int
    """The number of following messages to read."""
    window_ms: int = 0


class Candidates(NamedTuple):
    """The messages that may supersede a group's first message. See `supersede.lua`."""

    status: Literal["ok", "more", "moved", "stale"]
    messages: Sequence[Leased]


class Window(NamedTuple):
    """The period during which a topic's messages accumulate before the handler is called."""

    topic: str
    duration_ms: int
    size: int = 0
    """The message count at which the window closes early, or 0 for no limit."""
    is_shared: bool = False
    """Whether a batch combines messages from several groups on the same shard."""


def supersede(
    prefix: str, survivors: Sequence[Survivor], *, rates: Rates = NO_RATES
) -> ScriptCall[list[Candidates]]:
    """Coalesce messages by removing those that a newer message (a `Survivor`) replaces.

    Each survivor becomes the first message of its group and takes over the group's lease. The
    result lists the messages that follow each survivor.
    """
    validate_batch_size(survivors, MAX_LEASES_PER_CALL, "leases")

    def decode(reply: Reply) -> list[Candidates]:
        return [Candidates(row[0].decode(), list(map(Leased, row[1:]))) for row in reply]

    arguments = [*_encode_rates(rates), len(survivors)]
    for lease, position, limit, window_ms in survivors:
        arguments += (lease.key, lease.token, position, encode_name(lease.id), limit, window_ms)
        arguments.append(max(1, lease.deliveries))
    return ScriptCall("supersede", prefix, arguments, decode, repeatable=False)


def open_windows(
    prefix: str, window: Window, leases: Sequence[Lease], *, rates: Rates = NO_RATES
) -> ScriptCall[list[bool]]:
    """Release leases and park their groups until their batching windows close.

    The result has one boolean per lease, which is True if that lease was released.
    """
    validate_batch_size(leases, MAX_LEASES_PER_CALL, "leases")
    arguments = [*_encode_window(window), *_encode_rates(rates), len(leases)]
    for lease in leases:
        arguments += (lease.key, lease.token)
    return ScriptCall(
        "open_windows", prefix, arguments, lambda reply: list(map(bool, reply)), repeatable=False
    )


def sweep_windows(prefix: str, window: Window, *, interval_ms: int = 0) -> ScriptCall[int]:
    """Check one page of a topic's batching windows, and close those that have a full batch.

    If the duration of `window` is 0, close the windows even if their batches aren't full. The
    result is the number of windows that are still open.
    """
    arguments = [*_encode_window(window), interval_ms]
    return ScriptCall("sweep_windows", prefix, arguments, decode_count, repeatable=True)


def _add_settlements(arguments: list[Argument], settlements: Sequence[Settlement]) -> None:
    for settlement in settlements:
        outcome, lease, value, error, done, note, details, unused, result = settlement
        is_plain = not (lease.rest or lease.is_alone or lease.lane or unused or result)
        if is_plain and outcome == "ack" and done == 1 and (lease.group + lease.id).isascii():
            arguments += (outcome, lease.group, lease.token, lease.id)  # The hot path.
            continue
        span = settlement.span if lease.rest or lease.is_alone else ""
        if not span and done != (outcome == "ack"):
            raise InvalidArgument(
                f"'done' must be {int(outcome == 'ack')} when the lease has one message and"
                f" the outcome is {outcome!r}, got {done}"
            )
        if not 0 <= unused <= MAX_BATCH:
            raise InvalidArgument(f"'unused' must be from 0 to {MAX_BATCH}, got {unused}")
        if result:
            retention_ms, index, *task = encode_results(lease, (result, *result.others))
            action = f"{outcome} {span or ' '} {int(unused) or ''} {retention_ms:d} {index:d}"
        elif unused:
            action = f"{outcome} {span or ' '} {unused:d}"
        else:
            action = f"{outcome} {span}" if span else outcome
        arguments += (action, _lease_key(lease), lease.token, encode_name(lease.id))
        if outcome != "ack":
            arguments += (f"{value} {note}" if note else value, error, details)
        if result:
            arguments += task


def _lease_key(lease: Lease) -> str | bytes:
    return lease.key if lease.lane else encode_name(lease.group)


def _decode_fetch(reply: Reply) -> FetchResult:
    result = _decode_fetch_rows(reply)
    return result._replace(leases=[decode_lease(row) for row in result.rows], rows=())


def _decode_fetch_rows(reply: Reply) -> FetchResult:
    statuses, rows, wait_ms = reply[:3]
    expired = _decode_removed(reply[3]) if len(reply) > 3 and reply[3] else []
    dead_lettered = _decode_removed(reply[4]) if len(reply) > 4 and reply[4] else []
    places = reply[5].split() if len(reply) > 5 else ()
    paused = reply[6].decode(errors="replace").split("\n")[1:] if len(reply) > 6 else ()
    settled = [
        tuple.__new__(Settled, (statuses[index].decode(), statuses[index + 1]))
        for index in range(0, len(statuses), 2)
    ]
    is_promoting = wait_ms == STILL_PROMOTING
    if is_promoting:
        wait_ms = 0
    return FetchResult._make(
        (settled, [], wait_ms, expired, dead_lettered, rows, is_promoting, places, paused)
    )


def _decode_removed(pairs: list[bytes]) -> list[RemovedMessage]:
    return [
        RemovedMessage(
            group.decode(errors="surrogateescape"), message_id.decode(errors="surrogateescape")
        )
        for group, message_id in zip(pairs[::2], pairs[1::2], strict=True)
    ]


def _backlog_decoder(lease: Lease) -> Callable[[Reply], int]:
    def decode(reply: Reply) -> int:
        if reply[0] != b"ok":
            raise StaleLease(lease, reply[0].decode())
        return int(reply[1])

    return decode


def _encode_window(window: Window) -> list[Argument]:
    return [window.topic, window.duration_ms, window.size, int(window.is_shared)]


def _encode_rates(rates: Rates) -> list[Argument]:
    return [rate.argument if rate else "" for rate in (rates.queue, rates.group)]
