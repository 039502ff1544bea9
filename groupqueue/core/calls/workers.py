"""What do workers ask of a shard?"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, NamedTuple

from groupqueue.core.calls.base import (
    Argument,
    Reply,
    ScriptCall,
    decode_count,
    encode_name,
    truncate_for_storage,
    validate_batch_size,
)
from groupqueue.core.calls.settlements import Settled, Settlement
from groupqueue.core.field_aliases import accept_field_alias
from groupqueue.core.histogram import TopicStats, encode_stats
from groupqueue.core.messages import (
    HIGHEST_TIER,
    Lease,
    Leased,
    new_lease,
    split_element,
    split_slot,
)
from groupqueue.core.rates import MAX_DIGITS, NO_RATES, Rates
from groupqueue.exceptions import InvalidArgument, StaleLease

LeaseRow = list[Any]
"""One lease as it is in a reply; `decode_lease` decodes it."""
SCHEMA_VERSION = 2
"""The newest schema that this release knows: that of a queue with several shards."""
FIRST_SCHEMA_VERSION = 1
"""What a queue with one shard keeps, so that workers of earlier releases can serve it."""
MAX_LEASES_PER_CALL = 400
MAX_BATCH = 1000
MAX_TOPICS_PER_CALL = 100
ALL_FETCHES = 2**53
"""Larger than the number of any turn."""
STILL_PROMOTING = -2
"""What a turn answers for the wait when it has claimed nothing for that reason."""


class RemovedMessage(NamedTuple):
    """A message that has left its group and will not be delivered."""

    group: str
    id: str


class Turned(NamedTuple):
    """The result of a turn."""

    settled: list[Settled]
    """One per settlement, in order."""
    leases: list[Lease]
    """The groups claimed, most urgent first."""
    wait_ms: int
    """How long until the next group is due; 0: one is due now; -1: no group has a due time."""
    expired: Sequence[RemovedMessage] = ()
    """Messages that had expired before they were delivered."""
    dead_lettered: Sequence[RemovedMessage] = ()
    """Messages that were dead-lettered because the head of their group was."""
    rows: Sequence[LeaseRow] = ()
    """The groups claimed, not decoded yet; only without `decode_leases`, in place of `leases`."""
    is_joining: bool = False
    """Whether nothing was claimed because scheduled messages that are due are still joining their
    groups; the next turn goes on with it."""

    @property
    def buried(self) -> Sequence[RemovedMessage]:
        """Alias of `dead_lettered`."""
        return self.dead_lettered


accept_field_alias(Turned, "buried", "dead_lettered")


class Preference(NamedTuple):
    """Which groups a turn's claims go to."""

    min_tier: int = 0
    preferred: int = 0
    """How many of the claims go to urgent groups; the rest go to the longest waiting."""
    threshold: int = -1
    """Groups from this tier up are urgent; -1: only those of the highest tier that is due."""


def turn(
    prefix: str,
    worker_id: str,
    settlements: Sequence[Settlement],
    want: int,
    *,
    visibility_ms: int,
    free_threads: int | None = None,
    preference: Preference = Preference(),  # noqa: B008 - an immutable tuple
    batch: int = 1,
    number: int = 0,
    rates: Rates = NO_RATES,
    decode_leases: bool = True,
) -> ScriptCall[Turned]:
    """Settle finished deliveries and claim up to `want` groups, in one round trip.

    `free_threads` is how many of these groups can be handled at once; None means all. Of the due
    groups beyond them, half are left to other workers that may be idle. Each lease takes up to
    `batch` messages of its group.

    `number` counts the worker's turns. With it `recover` makes sure that a turn whose reply was
    lost claims nothing if it still arrives; 0 is no number. `rates` apply where an operator has
    set no other. Without `decode_leases` the result has rows.
    """
    if not 1 <= batch <= MAX_BATCH:
        raise InvalidArgument(f"batch {batch}: a lease takes 1 to {MAX_BATCH} messages")
    if len(settlements) > MAX_LEASES_PER_CALL or not 0 <= want <= MAX_LEASES_PER_CALL:
        raise InvalidArgument(
            f"{len(settlements)} settlements, want {want}: at most {MAX_LEASES_PER_CALL} each"
        )
    free_threads = want if free_threads is None else free_threads
    if free_threads < 0:
        raise InvalidArgument(f"{free_threads} free threads: not below 0")
    min_tier, preferred, threshold = preference
    if not (0 <= min_tier <= HIGHEST_TIER and preferred >= 0 and -1 <= threshold <= HIGHEST_TIER):
        raise InvalidArgument(f"{preference}: tiers are 0 to {HIGHEST_TIER}, -1 is no threshold")
    arguments: list[Argument] = [
        worker_id,
        number,
        visibility_ms,
        want,
        free_threads,
        batch,
        min_tier,
        preferred,
        threshold,
        rates.queue.argument if rates.queue else "",
        rates.group.argument if rates.group else "",
        len(settlements),
    ]
    _add_settlements(arguments, settlements)
    decode = _decode_turned if decode_leases else _decode_rows
    return ScriptCall("turn", prefix, arguments, decode, repeatable=False)


def _add_settlements(arguments: list[Argument], settlements: Sequence[Settlement]) -> None:
    for settlement in settlements:
        outcome, lease, value, error, done, note, details = settlement
        span = settlement.span if lease.rest or lease.is_alone else ""
        if not span and done != (outcome == "ack"):
            raise InvalidArgument(f"{outcome} with {done} of 1 messages done")
        word = f"{outcome} {span}" if span else outcome
        arguments += (word, _key(lease), lease.token, encode_name(lease.id))
        if outcome != "ack":
            arguments += (f"{value} {note}" if note else value, error, details)


def settle(prefix: str, settlement: Settlement) -> ScriptCall[int]:
    """End one delivery in any way; the result is the backlog left in its group.

    Raises StaleLease when the lease has ended.
    """

    def decode(reply: Reply) -> int:
        return _decode_left(settlement.lease)(reply[0])

    asked = turn(prefix, "", [settlement], 0, visibility_ms=1)
    return ScriptCall(asked.script, prefix, asked.arguments, decode, repeatable=True)


def claim(
    prefix: str, worker_id: str, *, visibility_ms: int, min_tier: int = 0
) -> ScriptCall[Lease | None]:
    """Lease the group that has waited longest; None when no group is due."""

    def decode(reply: Reply) -> Lease | None:
        return decode_lease(reply[0][0]) if reply[0] else None

    arguments = (worker_id, visibility_ms, min_tier)
    return ScriptCall("claim", prefix, arguments, decode, repeatable=False)


def ack(prefix: str, lease: Lease) -> ScriptCall[int]:
    """Finish the leased messages; the result is the backlog left behind them.

    Raises StaleLease when the lease has ended.
    """
    if lease.rest or lease.is_alone:
        return settle(prefix, Settlement.ack(lease, 1 + len(lease.rest)))
    arguments = (_key(lease), lease.token, encode_name(lease.id))
    return ScriptCall("ack", prefix, arguments, _decode_left(lease), repeatable=True)


def nack(prefix: str, lease: Lease, *, delay_ms: int = 0, error: str = "") -> ScriptCall[int]:
    """Give the leased head back, to be tried again after a delay.

    Raises StaleLease when the lease has ended.
    """
    if lease.rest or lease.is_alone:
        return settle(prefix, Settlement.retry(lease, delay_ms / 1000, error))
    arguments = (
        _key(lease),
        lease.token,
        encode_name(lease.id),
        delay_ms,
        truncate_for_storage(error),
    )
    return ScriptCall("nack", prefix, arguments, _decode_left(lease), repeatable=True)


def recount(prefix: str, lease: Lease, change: Literal[-1, 1]) -> ScriptCall[None]:
    """Count a leased message as not handed over yet, or as handed over.

    Raises StaleLease when the lease has ended.
    """

    def decode(reply: Reply) -> None:
        if reply[0] != b"ok":
            raise StaleLease(lease, reply[0].decode())

    arguments = (_key(lease), lease.token, encode_name(lease.id), change)
    return ScriptCall("recount", prefix, arguments, decode, repeatable=False)


def renew(prefix: str, leases: Sequence[Lease], *, visibility_ms: int) -> ScriptCall[list[Lease]]:
    """Push the leases' deadlines out; the result lists those that are lost."""
    validate_batch_size(leases, MAX_LEASES_PER_CALL, "leases")

    def decode(reply: Reply) -> list[Lease]:
        return [lease for lease, word in zip(leases, reply, strict=True) if word != b"ok"]

    arguments: list[Argument] = [visibility_ms, len(leases)]
    for lease in leases:
        arguments += (_key(lease), lease.token)
    return ScriptCall("renew", prefix, arguments, decode, repeatable=True)


class AdoptionPage(NamedTuple):
    """One step of an adoption: go on until the cursor is "0" again."""

    cursor: str
    groups: int


def adopt(prefix: str, topics: Sequence[str], cursor: str = "0") -> ScriptCall[AdoptionPage]:
    """Let groups go on that were parked because no worker had a handler for one of these topics."""
    return ScriptCall(
        "adopt",
        prefix,
        (cursor, len(topics), *topics),
        lambda reply: AdoptionPage(reply[0].decode(), reply[1]),
        repeatable=True,
    )


class RecoveryPage(NamedTuple):
    """One step of a recovery: go on until the cursor is "0" again."""

    cursor: str
    released: int


def recover(
    prefix: str,
    worker_id: str,
    *,
    after_token: int,
    upto_turn: int = 0,
    cursor: str = "0",
    is_dead: bool = False,
) -> ScriptCall[RecoveryPage]:
    """Hand back a worker's leases that it does not know of, because a reply was lost.

    The worker's turns up to number `upto_turn` claim nothing if they arrive later. If the worker
    `is_dead`, its leases end as if they had run out: the deliveries count as crashes.
    """
    return ScriptCall(
        "recover",
        prefix,
        (worker_id, after_token, upto_turn, cursor, int(is_dead)),
        lambda reply: RecoveryPage(reply[0].decode(), reply[1]),
        repeatable=True,
    )


def trim(prefix: str, *, max_age_ms: int | None, max_count: int | None) -> ScriptCall[int]:
    """Throw old dead letters away, 500 at most; the result counts them."""
    arguments = tuple("" if limit is None else limit for limit in (max_age_ms, max_count))
    return ScriptCall("trim", prefix, arguments, decode_count, repeatable=True)


class Heartbeat(NamedTuple):
    """What the server answers to a heartbeat."""

    schema: int | str
    """The version of the stored data; text if what is stored is no number."""
    workers: int
    """How many workers the registry has."""
    unhandled: int
    """How many groups are parked because no worker had a handler for a topic; see `adopt`."""
    clock_back_ms: int = 0
    """How far the server's clock went back, while it has not caught up with its last lease."""
    jobs: Sequence[str] = ()
    """The ids of operators' jobs that no living worker carries out."""
    peers: int = 1
    """About how many living workers have the same field `peer`, this one included."""
    behind: Sequence[int] = ()
    """Shards where other workers have just left due groups behind."""


def heartbeat(
    prefix: str, worker_id: str, fields: Mapping[str, str | int], *, kept_ms: int
) -> ScriptCall[Heartbeat]:
    """Enter the worker in the registry, or renew its entry."""
    arguments: list[Argument] = [worker_id, kept_ms, FIRST_SCHEMA_VERSION, len(fields)]
    for name, value in fields.items():
        arguments += (name, value)

    def decode(reply: Reply) -> Heartbeat:
        _, noted, workers, unhandled, clock_back_ms, free_jobs, *fleet = reply
        is_number = noted.isdigit() and len(noted) <= MAX_DIGITS
        schema = int(noted) if is_number else noted.decode(errors="replace")
        jobs = [job_id.decode(errors="replace") for job_id in free_jobs]
        return Heartbeat(schema, workers, unhandled, clock_back_ms, jobs, *fleet)

    return ScriptCall("heartbeat", prefix, arguments, decode, repeatable=True)


def report(prefix: str, work: Sequence[tuple[str, TopicStats]]) -> ScriptCall[None]:
    """Add what a worker has handled, by topic, to the figures of the running minute."""
    validate_batch_size(work, MAX_TOPICS_PER_CALL, "topics")
    arguments: list[Argument] = [len(work)]
    for topic, figures in work:
        arguments += (encode_name(topic), encode_stats(figures))
    return ScriptCall("report", prefix, arguments, lambda _: None, repeatable=False)


def depart(prefix: str, worker_id: str) -> ScriptCall[None]:
    """Take the worker out of the registry."""
    return ScriptCall("depart", prefix, (worker_id,), lambda _: None, repeatable=True)


def validate_min_priority(min_priority: object) -> int:
    """Return min_priority as a tier; raise InvalidArgument unless it is an int from 0 to 4."""
    if type(min_priority) is not int or not 0 <= min_priority <= HIGHEST_TIER:
        raise InvalidArgument(f"min_priority must be an integer from 0 to 4, not {min_priority!r}")
    return min_priority


def _key(lease: Lease) -> str | bytes:
    return lease.key if lease.lane else encode_name(lease.group)


def decode_token(row: LeaseRow) -> int:
    """Return the fencing token of a lease that has not been decoded."""
    return int(row[1])


def decode_lease(row: LeaseRow) -> Lease:
    """Decode a lease."""
    group, token, deliveries, failures, tier, element = row[:6]
    identifier, published_ms, expires_ms, body = split_element(element)
    group, lane = split_slot(group)
    lease = new_lease(
        group.decode("utf-8", "surrogateescape"),
        int(token),
        identifier,
        body,
        int(tier),
        deliveries,
        0,
        published_ms,
        expires_ms,
    )
    # Few leases need any of the following, and a worker decodes up to a hundred in a row.
    if failures != b"0":
        # Another program may have written longer numbers.
        numbers = [int(number[:MAX_DIGITS]) for number in failures.split()]
        count, since_ms, outages, outage_since_ms = (*numbers, 0, 0, 0)[:4]
        if outage_since_ms < since_ms:
            outages = outage_since_ms = 0  # A worker of release 0.1 has left those of another head.
        lease = lease._replace(
            failures=count,
            failing_since_ms=since_ms,
            outages=outages,
            outage_since_ms=outage_since_ms,
        )
    if lane:
        lease = lease._replace(lane=lane.decode(errors="surrogateescape"))
    if len(row) > 6:
        is_alone = row[6:] == [b""]
        rest = () if is_alone else tuple(map(Leased, row[6:]))
        lease = lease._replace(rest=rest, is_alone=is_alone)
    return lease


def _decode_turned(reply: Reply) -> Turned:
    turned = _decode_rows(reply)
    return turned._replace(leases=[decode_lease(row) for row in turned.rows], rows=())


def _decode_rows(reply: Reply) -> Turned:
    words, rows, wait_ms = reply[:3]
    expired = _removed(reply[3]) if len(reply) > 3 else []
    dead_lettered = _removed(reply[4]) if len(reply) > 4 else []
    settled = [
        Settled(words[index].decode(), words[index + 1]) for index in range(0, len(words), 2)
    ]
    is_joining = wait_ms == STILL_PROMOTING
    if is_joining:
        wait_ms = 0
    return Turned._make((settled, [], wait_ms, expired, dead_lettered, rows, is_joining))


def _removed(pairs: list[bytes]) -> list[RemovedMessage]:
    return [
        RemovedMessage(
            group.decode(errors="surrogateescape"), identifier.decode(errors="surrogateescape")
        )
        for group, identifier in zip(pairs[::2], pairs[1::2], strict=True)
    ]


def _decode_left(lease: Lease) -> Callable[[Reply], int]:
    def decode(reply: Reply) -> int:
        if reply[0] != b"ok":
            raise StaleLease(lease, reply[0].decode())
        return int(reply[1])

    return decode
