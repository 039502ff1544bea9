"""What is shown of a shard at one moment? The reply of `inspect`, as named values."""

from __future__ import annotations

import datetime
import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any, Literal, NamedTuple

from groupqueue.core import calls
from groupqueue.core.calls import Flow, pairs_to_dict
from groupqueue.core.messages import MAX_TIMESTAMP_MS, from_epoch_ms, split_element, split_slot
from groupqueue.core.rates import MAX_DIGITS, format_rate

GroupState = Literal[
    "due", "leased", "parked", "unhandled", "scheduled", "rate-limited", "paused", "halted"
]


@dataclass(frozen=True, slots=True, kw_only=True)
class TierView:
    """How many groups of a tier are in which state, and how many messages they have."""

    tier: int
    groups: int
    due: int
    leased: int
    parked: int
    held: int
    """Paused by an operator, or halted since their head is exhausted; without leased ones."""
    messages: int
    longest_wait_seconds: float
    """Of its due groups, and of those that no worker has a handler for."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupView:
    """One group and the state of its head."""

    group: str
    tier: int
    state: GroupState
    due_at: datetime.datetime | None
    """When it can be claimed next; None while it is paused or halted."""
    wait_seconds: float
    """How long a due group has waited; 0 for others."""
    depth: int
    head_id: str
    head_published_at: datetime.datetime | None
    token: int | None
    lease_left_seconds: float
    holder: str
    """The id of the worker that has the lease; empty when not leased."""
    holder_silent_seconds: float | None
    """How long ago its last heartbeat was; None if it has sent none lately."""
    deliveries: int
    failures: int
    last_error: str
    error_kind: str
    """The first line of it, with `#` for numbers and ids; see `ErrorKind`."""
    topic: str
    """The topic of a head that has failed; empty if it has not, or no worker has told it."""
    unhandled_topic: str
    """The topic for which no worker that met the group had a handler; empty for none."""
    unhandled_since: datetime.datetime | None
    held_since: datetime.datetime | None
    held_reason: str
    """Why it is paused or halted."""
    rate: str
    """The rate that an operator gave it, as `core.rates` writes it; empty for none."""
    width: int
    """How many of its messages may be in flight at once, if it is a wide group; else 0."""
    in_flight: int
    """How many of a wide group's messages are in flight."""
    started: int
    """How many of a wide group's messages have been started; `depth` does not count them."""
    halted: int
    """How many of the started messages are halted."""
    is_started: bool
    """Whether this is a started message of a wide group: each is listed by itself."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RunningDelivery:
    """A message that a handler is at."""

    topic: str
    group: str
    since: datetime.datetime


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerView:
    """One worker process as it describes itself."""

    id: str
    seen_at: datetime.datetime
    silent_seconds: float
    """How long ago its last heartbeat was."""
    fields: Mapping[str, str]
    """host, pid, name, queues, concurrency, started_at, state, processed, failed."""
    running: tuple[RunningDelivery, ...] = ()
    """What it was at when it last told, longest running first, 10 at most."""


@dataclass(frozen=True, slots=True, kw_only=True)
class UnhandledTopic:
    """A topic for which no worker that met it had a handler."""

    topic: str
    groups: int
    """How many groups are parked for it, of the first 10,000 that are parked for any."""
    since: datetime.datetime
    """Since when the first of them waits."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Snapshot:
    """The state of a shard at one moment, or the sum of all shards of a queue."""

    taken_at: datetime.datetime
    tiers: tuple[TierView, ...]
    """Most urgent first; all five."""
    waiting: tuple[GroupView, ...]
    """Due groups, longest wait first."""
    leased: tuple[GroupView, ...]
    """Oldest lease first."""
    parked: tuple[GroupView, ...]
    """Soonest due first."""
    held: tuple[GroupView, ...]
    """Halted groups, then paused ones."""
    workers: tuple[WorkerView, ...]
    """The longest silent first, 200 at most."""
    worker_count: int
    """How many workers are in the registry."""
    workers_alive: int
    """How many of them were heard of in the last 15 seconds."""
    counters: Mapping[str, int]
    """How many messages were published, delivered, acked and so on, since the queue was new."""
    leases_counted_fully: bool
    """False when there were more leases than one snapshot counts."""
    halted: int
    """How many groups are halted."""
    dead_letters: int
    """How many dead letters there are."""
    stopped_since: datetime.datetime | None
    """Since when the queue is stopped, in any of its shards; None while it is not."""
    stopped_reason: str
    rate: str
    """The rate that an operator gave the whole queue; empty for none."""
    is_rate_limited: bool
    """Whether due groups wait because the rate of the whole queue is used up."""
    unhandled: tuple[UnhandledTopic, ...]
    """Those with the most groups first, 100 at most."""
    clock_back_seconds: float
    """How far the server's clock is behind its last lease, since it went back; 0 if it did not."""
    shards: tuple[Snapshot, ...] = ()
    """The snapshot of each shard, if there are several."""
    shard: int = 0
    """The shard's number, for a snapshot in `shards`."""
    unavailable_shards: tuple[int, ...] = ()
    """The shards that are missing from the totals and from `shards`; see `Queue.partial`."""

    @property
    def has_worker_registry(self) -> bool:
        """Whether the worker data is current. Only shard 0 receives every heartbeat."""
        return 0 not in self.unavailable_shards

    @property
    def stopped_only_in(self) -> tuple[int, ...]:
        """The shards that are stopped, if others are not."""
        stopped = tuple(part.shard for part in self.shards if part.stopped_since)
        return stopped if len(stopped) < len(self.shards) else ()


class HeldGroups(NamedTuple):
    """A page of the groups that are paused or halted."""

    total: int
    """How many there are in all."""
    cursor: str
    """With this the next page can be read; empty after the last one."""
    groups: tuple[GroupView, ...]


def take_snapshot(
    prefix: str, limit: int, workers: int = calls.MAX_WORKERS_LISTED_PER_CALL
) -> Flow[Snapshot]:
    """Look at a shard; when thousands of groups are held, further calls count the halted ones."""
    reply = yield calls.inspect(prefix, limit, list, workers)
    snapshot: Snapshot = snapshot_decoder(limit)(reply)
    halted, cursor = snapshot.halted, pairs_to_dict(reply)["held_cursor"].decode()
    while cursor != "0":
        page = yield calls.rank(prefix, "held", cursor, HELD_COUNTED_PER_CALL, 0)
        halted, cursor = halted + page[2], page[1].decode()
    return replace(snapshot, halted=halted)


def snapshot_decoder(limit: int) -> Any:
    """Return the decoder of an `inspect` reply that keeps `limit` groups per list."""

    def decode(reply: list[Any]) -> Snapshot:
        told = pairs_to_dict(reply)
        now_ms = told["now_ms"]
        stopped_since, stopped_reason = decode_stop(told["stopped"])

        def groups(name: str) -> list[GroupView]:
            return [decode_group(row, now_ms) for row in told[name]]

        return Snapshot(
            taken_at=from_epoch_ms(now_ms),
            tiers=tuple(_tier(row) for row in told["tiers"]),
            waiting=tuple(sorted(groups("waiting"), key=lambda view: -view.wait_seconds)[:limit]),
            leased=tuple(groups("leased")),
            parked=tuple(
                sorted(groups("parked"), key=lambda v: v.due_at or from_epoch_ms(0))[:limit]
            ),
            held=tuple(groups("held"))[:limit],
            workers=tuple(decode_worker(row, now_ms) for row in told["workers"]),
            worker_count=told["worker_count"],
            workers_alive=told["workers_alive"],
            counters={
                name: decode_int(value) for name, value in pairs_to_dict(told["counters"]).items()
            },
            leases_counted_fully=told["leases_seen"] < MAX_LEASES_COUNTED,
            halted=told["halted"],
            dead_letters=told["dead_letters"],
            stopped_since=stopped_since,
            stopped_reason=stopped_reason,
            rate=format_rate(told["rate"]),
            is_rate_limited=decode_int(told["queue_free_us"]) > now_ms * 1000
            and any(pairs_to_dict(row)["due"] for row in told["tiers"]),
            unhandled=tuple(map(_unhandled_topic, told["unhandled"])),
            clock_back_seconds=clock_rollback_seconds(told["last_token"], now_ms),
        )

    return decode


def decode_held_groups(reply: list[Any]) -> HeldGroups:
    """Decode a `held` reply."""
    now_ms, total, cursor, rows = reply
    following = "" if cursor == b"0" else decode_text(cursor)
    return HeldGroups(total, following, tuple(decode_group(row, now_ms) for row in rows))


MAX_LEASES_COUNTED = 2000
HELD_COUNTED_PER_CALL = 20_000  # which takes the server 10 to 30 ms
# Less is a usual correction. More is no clock but a wrong token, which the audit finds.
MIN_CLOCK_ROLLBACK_SECONDS, MAX_CLOCK_ROLLBACK_SECONDS = 5, 3660 * 86_400


def clock_rollback_seconds(last_token: bytes, now_ms: int) -> float:
    """Return how far the server's clock is behind the last fencing token, which was not below it.

    That is 0 unless the clock went back by more than 5 seconds and has not caught up yet.
    """
    seconds = (decode_int(last_token) // 1000 - now_ms) / 1000
    return seconds if MIN_CLOCK_ROLLBACK_SECONDS < seconds < MAX_CLOCK_ROLLBACK_SECONDS else 0.0


def _tier(row: list[Any]) -> TierView:
    told = pairs_to_dict(row)
    wait_ms = told.pop("wait_ms")
    parked = told["groups"] - told["due"] - told["leased"] - told["held"]
    return TierView(**told, parked=max(0, parked), longest_wait_seconds=wait_ms / 1000)


def _unhandled_topic(row: list[Any]) -> UnhandledTopic:
    told = pairs_to_dict(row)
    return UnhandledTopic(
        topic=decode_text(told["topic"]),
        groups=told["groups"],
        since=from_epoch_ms(told["since_ms"]),
    )


def decode_group(row: list[Any], now_ms: int) -> GroupView:
    """Decode one group of a script's reply."""
    told = pairs_to_dict(row)
    width, in_flight = told["width"], told["in_flight"]
    group, lane = split_slot(told["group"])
    due_ms = max(0.0, float(told["due"] or b"inf"))
    held = due_ms == float("inf")
    kind, held_ms, reason = _held(told["paused"]) if told["paused"] else ("paused", 0, "")
    unhandled_ms, _, unhandled_topic = told["unhandled"].partition(b" ")
    # Bytes that are no message get an id as well, so that an operator can skip them.
    identifier, published_ms, _, _ = split_element(told["head"])
    # A group that was put in front of all others has 0 for its moment.
    since_ms = due_ms or published_ms or now_ms
    state: GroupState = "parked"
    if told["token"]:
        state = "leased"
    elif told["started"] and not (told["depth"] or told["paused"]):
        state = "leased" if in_flight else "halted" if told["halted"] else "parked"
    elif held:
        state = "halted" if kind == "halted" else "paused"
    elif int(due_ms) <= now_ms:  # `due_ms` is exact to the µs, `now_ms` is not.
        state = "due"
    elif in_flight >= width > 0:
        state = "leased"  # A wide group without a free lane.
    elif told["is_holding"]:
        state = "scheduled"
    elif unhandled_topic:
        state = "unhandled"
    elif told["free_us"] and round(due_ms * 1000) == decode_int(told["free_us"]):
        state = "rate-limited"
    return GroupView(
        group=decode_text(group),
        tier=int(told["tier"]),
        state=state,
        due_at=None if held else from_epoch_ms(since_ms),
        wait_seconds=max(0.0, (now_ms - since_ms) / 1000) if state == "due" else 0.0,
        depth=told["depth"],
        head_id=identifier,
        head_published_at=from_epoch_ms(published_ms) if published_ms else None,
        token=decode_int(told["token"]) or None,
        lease_left_seconds=max(0, told["left_ms"]) / 1000,
        holder=decode_text(told["holder"]),
        holder_silent_seconds=heartbeat_age_seconds(told["heard_ms"], now_ms),
        deliveries=decode_int(told["deliveries"]),
        failures=decode_int(told["failures"]),
        last_error=decode_text(told["error"]),
        error_kind=decode_text(told["error_kind"]),
        topic=decode_text(told["topic"]),
        unhandled_topic=decode_text(unhandled_topic),
        unhandled_since=from_epoch_ms(decode_int(unhandled_ms)) if unhandled_topic else None,
        held_since=from_epoch_ms(held_ms) if held_ms else None,
        held_reason=reason,
        rate=format_rate(told["rate"]),
        width=width,
        in_flight=in_flight,
        started=told["started"],
        halted=told["halted"],
        is_started=bool(lane),
    )


def decode_existing_groups(rows: list[Any], now_ms: int) -> tuple[GroupView, ...]:
    """Decode groups that were asked for by name, without those that have drained meanwhile."""
    views = (decode_group(row, now_ms) for row in rows)
    return tuple(view for view in views if view.depth or view.started or view.held_since)


def decode_stop(stopped: bytes) -> tuple[datetime.datetime | None, str]:
    """Return since when and why a queue is stopped, from "<ms> <why>"; (None, "") if it is not."""
    since, _, reason = stopped.partition(b" ")
    return (
        (from_epoch_ms(decode_int(since)), decode_text(reason)) if since.isdigit() else (None, "")
    )


def _held(why: bytes) -> tuple[str, int, str]:
    """Split "halted 1796007627120 max_attempts" into kind, since ms and reason."""
    kind, _, rest = why.partition(b" ")
    since, _, reason = rest.partition(b"\n")[0].partition(b" ")
    return decode_text(kind), decode_int(since), decode_text(reason)


def decode_worker(row: list[Any], now_ms: int) -> WorkerView:
    """Decode one worker of a script's reply."""
    told = pairs_to_dict(row)
    seen_ms = _heard_ms(told["seen_ms"])
    fields = pairs_to_dict(told["fields"])
    running = fields.pop("running", b"")
    return WorkerView(
        id=decode_text(told["id"]),
        seen_at=from_epoch_ms(seen_ms),
        silent_seconds=heartbeat_age_seconds(told["seen_ms"], now_ms) or 0.0,
        fields={name: decode_text(value) for name, value in fields.items()},
        running=_running_of(running, seen_ms),
    )


def _heard_ms(score: bytes) -> int:
    """Return the moment of a heartbeat; another program may have written infinity."""
    return int(min(max(float(score), 0), MAX_TIMESTAMP_MS))


def heartbeat_age_seconds(score: bytes, now_ms: int) -> float | None:
    """Return how long ago a heartbeat was, by its score in the registry; None for none."""
    return max(0, now_ms - _heard_ms(score)) / 1000 if score else None


def encode_running(deliveries: Iterable[tuple[str, str, float]]) -> str:
    """Write topic, group and seconds so far of messages that handlers are at, for a heartbeat."""
    return json.dumps([(topic, group, round(seconds, 3)) for topic, group, seconds in deliveries])


def _running_of(noted: bytes, seen_ms: int) -> tuple[RunningDelivery, ...]:
    """Read what `encode_running` wrote; nothing if another program wrote it."""
    try:
        return tuple(
            RunningDelivery(
                topic=_shown(topic),
                group=_shown(group),
                since=from_epoch_ms(seen_ms - seconds * 1000),
            )
            for topic, group, seconds in json.loads(noted or b"[]")
        )
    except (ArithmeticError, RecursionError, TypeError, ValueError):
        return ()


def _shown(name: str) -> str:
    """Return a name without what is no text: JSON can write that, but nothing can show it."""
    return name.encode(errors="surrogateescape").decode(errors="replace")


def decode_int(digits: bytes | None) -> int:
    """Return digits from the server as a number; 0 for anything but a number."""
    return int(digits) if digits and digits.isdigit() and len(digits) <= MAX_DIGITS else 0


def decode_text(value: bytes) -> str:
    """Return bytes from the server as text that can be shown."""
    return value.decode(errors="replace")
