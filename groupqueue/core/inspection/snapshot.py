"""Point-in-time views of a shard, its groups and its workers."""

from __future__ import annotations

import datetime
import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal, NamedTuple

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.calls.common import pairs_to_dict
from groupqueue.core.display_names import split_label
from groupqueue.core.inspection.error_kinds import normalize_error
from groupqueue.core.inspection.snoozes import SnoozeSummary, decode_snoozes
from groupqueue.core.inspection.topic_pauses import PausedTopic, decode_pauses
from groupqueue.core.messages import MAX_TIMESTAMP_MS, from_epoch_ms, split_element, split_subgroup
from groupqueue.core.rate_limits import MAX_DIGITS, format_rate
from groupqueue.core.settlements import PAUSE_MARK

GroupState = Literal[
    "due", "leased", "parked", "unhandled", "scheduled", "rate-limited", "paused", "halted"
]


@dataclass(frozen=True, slots=True, kw_only=True)
class TierView:
    """Group and message counts for one priority tier.

    Attributes:
        tier: The tier, from 0 (lowest priority) to 4.
        groups: Total number of groups.
        due: Number of groups waiting for a worker.
        leased: Number of groups being handled.
        parked: Number of groups that become due later, for example after a retry delay.
        held: Number of paused or halted groups, excluding any that are still leased.
        messages: Total number of messages.
        longest_wait_seconds: The longest wait among due groups and groups with no handler.
    """

    tier: int
    groups: int
    due: int
    leased: int
    parked: int
    held: int
    messages: int
    longest_wait_seconds: float


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupView:
    """The state of a group and of its first message, the head.

    Attributes:
        group: The group's name.
        tier: The priority tier, from 0 to 4.
        state: "due", "leased", "parked", "unhandled", "scheduled", "rate-limited", "paused" or
            "halted".
        due_at: When the group can next be claimed, or None while it is paused or halted. For the
            retry of a slow failure that is parked until its turn, this is when it became due.
        wait_seconds: How long the group has been due. 0 in other states.
        depth: Number of messages, excluding those counted in `started`.
        head_id: The head's message id.
        head_published_at: When the head was published.
        token: The current lease's fencing token, or None if the group isn't leased.
        lease_left_seconds: Time until the lease expires.
        holder: Id of the worker that holds the lease, if any.
        holder_silent_seconds: Time since that worker's last heartbeat, or None if it has no recent
            heartbeat.
        deliveries: Number of times the head has been delivered.
        failures: Number of failed attempts to handle the head.
        last_error: The head's last error message.
        error_kind: The first line of the last error, with numbers and ids replaced by `#`.
        origin: The class and location of the last error, as in `DeadLetter.origin`.
        topic: The head's topic, if a worker reported it with a failure.
        name: A task's dotted path, otherwise the topic.
        unhandled_topic: The topic that workers had no handler for, if any.
        unhandled_since: When the group was first parked because of the missing handler.
        paused_topic: The paused topic or task that the group is parked for, if any.
        held_since: When the group was paused or halted.
        held_reason: Why the group is paused or halted.
        rate: The rate limit set by an operator, such as "10/m", if any.
        width: The concurrency limit of a concurrent group, otherwise 0.
        in_flight: Number of a concurrent group's messages being handled.
        started: Number of a concurrent group's messages that have started but not finished.
        halted: Number of a concurrent group's messages that are halted.
        is_started: Whether this is a subgroup: one claimed message of a concurrent group.
        interruptions: How often a shutdown or another call's timeout has interrupted the head.
            These runs aren't counted in `deliveries`.
        is_quarantined: Whether the head is waiting for an isolation process.
    """

    group: str
    tier: int
    state: GroupState
    due_at: datetime.datetime | None
    wait_seconds: float
    depth: int
    head_id: str
    head_published_at: datetime.datetime | None
    token: int | None
    lease_left_seconds: float
    holder: str
    holder_silent_seconds: float | None
    deliveries: int
    failures: int
    last_error: str
    error_kind: str
    origin: str = ""
    topic: str
    name: str = ""
    unhandled_topic: str
    unhandled_since: datetime.datetime | None
    held_since: datetime.datetime | None
    held_reason: str
    rate: str
    width: int
    in_flight: int
    started: int
    halted: int
    is_started: bool
    paused_topic: str = ""
    interruptions: int = 0
    is_quarantined: bool = False
    _head_expires_ms: int = field(default=0, repr=False, compare=False)
    _awaits_turn: bool = field(default=False, repr=False, compare=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class RunningDelivery:
    """A delivery that a handler is processing.

    Attributes:
        topic: The message's topic.
        group: The message's group.
        since: When the handler started.
        name: A task's dotted path, otherwise the topic.
    """

    topic: str
    group: str
    since: datetime.datetime
    name: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerView:
    """A worker process, as of its last heartbeat.

    Attributes:
        id: The worker's id.
        seen_at: Time of the last heartbeat.
        silent_seconds: Time since the last heartbeat.
        fields: Details reported by the worker, including host, pid, name, queues, concurrency,
            started_at, state, processed and failed.
        running: Up to 10 deliveries in progress, longest-running first.
    """

    id: str
    seen_at: datetime.datetime
    silent_seconds: float
    fields: Mapping[str, str]
    running: tuple[RunningDelivery, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class UnhandledTopic:
    """A topic that workers had no handler for.

    Attributes:
        topic: The topic.
        groups: Number of groups parked because of it, among the first 10,000 unhandled groups.
        since: When the first of those groups was parked.
    """

    topic: str
    groups: int
    since: datetime.datetime


@dataclass(frozen=True, slots=True, kw_only=True)
class Snapshot:
    """The state of a queue or one of its shards, returned by `Queue.snapshot()`.

    Attributes:
        taken_at: The server time of the snapshot.
        tiers: Counts for all five tiers, highest priority first.
        waiting: Due groups, longest wait first.
        leased: Leased groups, oldest lease first.
        parked: Parked groups, ordered by due time.
        held: Halted groups, followed by paused groups.
        workers: Up to 200 workers, oldest heartbeat first.
        worker_count: Number of registered workers.
        workers_alive: Number of workers with a heartbeat in the last 15 seconds.
        counters: Lifetime message counts, such as "published", "delivered" and "acked".
        leases_counted_fully: False if there were too many leases to count in one snapshot.
        halted: Number of halted groups.
        dead_letters: Number of dead letters.
        stopped_since: When the queue or one of its shards was stopped, or None if all are running.
        stopped_reason: The reason given for stopping the queue.
        rate: The queue-wide rate limit set by an operator, if any.
        is_rate_limited: Whether the queue-wide rate limit is delaying due groups.
        unhandled: Up to 100 topics with no handler, sorted by the number of groups affected,
            largest first.
        clock_back_seconds: If the server's clock was set back, how far it is still behind the start
            of the latest lease. Otherwise 0.
        shards: The snapshot of each shard, if the queue is sharded.
        shard: The shard number, for a snapshot in `shards`.
        unavailable_shards: The shards that could not be read, which are omitted from the totals and
            from `shards`. See `Queue.partial()`.
        snoozed: A summary of the snoozed groups, if any, with the attributes `groups`,
            `is_complete`, `longest_group` and `longest_seconds`.
        lost_workers: Up to 100 workers that died or timed out in the last hour, newest first. They
            are no longer registered, so the other attributes exclude them.
        data_lost_at: When a worker last found that Redis had lost some of the queue's data, or None
            if that hasn't happened in the last day.
        replayed: Number of lost messages that a durable queue has restored. Each shard's count is
            reset after a day without any.
        paused_topics: The topics that are paused in any shard, oldest pause first.
        scheduled: Number of scheduled messages.
        overdue: Number of those that are due, but that no worker has seen yet.
        results_evicted_at: When workers last deleted task results to free memory, or None if that
            hasn't happened in the last day.
        evicted_age_seconds: The age from which results were deleted then.
        runnable: Number of calls that could start now: one for each due group, or as many as a
            concurrent group's limit allows.
    """

    taken_at: datetime.datetime
    tiers: tuple[TierView, ...]
    waiting: tuple[GroupView, ...]
    leased: tuple[GroupView, ...]
    parked: tuple[GroupView, ...]
    held: tuple[GroupView, ...]
    workers: tuple[WorkerView, ...]
    worker_count: int
    workers_alive: int
    counters: Mapping[str, int]
    leases_counted_fully: bool
    halted: int
    dead_letters: int
    stopped_since: datetime.datetime | None
    stopped_reason: str
    rate: str
    is_rate_limited: bool
    unhandled: tuple[UnhandledTopic, ...]
    clock_back_seconds: float
    shards: tuple[Snapshot, ...] = ()
    shard: int = 0
    unavailable_shards: tuple[int, ...] = ()
    snoozed: SnoozeSummary | None = None
    lost_workers: tuple[WorkerView, ...] = ()
    data_lost_at: datetime.datetime | None = None
    replayed: int = 0
    paused_topics: tuple[PausedTopic, ...] = ()
    scheduled: int = 0
    overdue: int = 0
    results_evicted_at: datetime.datetime | None = None
    evicted_age_seconds: float = 0.0
    runnable: int = 0

    @property
    def has_worker_registry(self) -> bool:
        """Whether the worker data is current.

        This is False if shard 0 is unavailable, because no other shard receives every heartbeat.
        """
        return 0 not in self.unavailable_shards

    @property
    def stopped_only_in(self) -> tuple[int, ...]:
        """The stopped shards if the queue is partially stopped, otherwise an empty tuple."""
        stopped = tuple(snapshot.shard for snapshot in self.shards if snapshot.stopped_since)
        return stopped if len(stopped) < len(self.shards) else ()


class HeldGroups(NamedTuple):
    """A page of paused and halted groups.

    Attributes:
        total: Total number of paused and halted groups.
        cursor: Cursor for the next page. Empty on the last page.
        groups: The groups on this page.
    """

    total: int
    cursor: str
    groups: tuple[GroupView, ...]


def take_snapshot(
    prefix: str,
    limit: int,
    workers: int = calls.inspection.MAX_WORKERS_LISTED_PER_CALL,
    *,
    count_halted: bool = True,
    only: str = "",
) -> Flow[Snapshot]:
    """Take a shard's snapshot.

    If thousands of groups are paused or halted, counting the halted ones takes extra calls.
    If `only` names a list of groups, such as "leased", the other lists are left empty. With
    "none", all are, and leases aren't counted, which is the costliest part on a busy queue.
    """
    reply = yield calls.inspection.inspect(prefix, limit, list, workers, only=only)
    snapshot: Snapshot = snapshot_decoder(limit)(reply)
    halted, cursor = snapshot.halted, pairs_to_dict(reply)["held_cursor"].decode()
    while count_halted and cursor != "0":
        page = yield calls.inspection.rank(prefix, "held", cursor, HELD_COUNTED_PER_CALL, 0)
        halted, cursor = halted + page[2], page[1].decode()
    return replace(snapshot, halted=halted)


def snapshot_decoder(limit: int) -> Any:
    """Return a decoder for `inspect` replies that keeps up to `limit` groups in each list."""

    def decode(reply: list[Any]) -> Snapshot:
        fields = pairs_to_dict(reply)
        now_ms = fields["now_ms"]
        stopped_since, stopped_reason = decode_stop(fields["stopped"])
        data_lost_ms = fields.get("data_lost_ms")

        def groups(name: str) -> list[GroupView]:
            return [decode_group(row, now_ms) for row in fields[name]]

        evicted_ms, evicted_age_ms = fields.get("eviction", (0, 0))
        return Snapshot(
            taken_at=from_epoch_ms(now_ms),
            tiers=tuple(_decode_tier(row) for row in fields["tiers"]),
            waiting=tuple(sorted(groups("waiting"), key=lambda view: -view.wait_seconds)[:limit]),
            leased=tuple(groups("leased")),
            parked=tuple(
                sorted(groups("parked"), key=lambda view: view.due_at or from_epoch_ms(0))[:limit]
            ),
            held=tuple(groups("held"))[:limit],
            workers=tuple(decode_worker(row, now_ms) for row in fields["workers"]),
            lost_workers=tuple(
                _decode_lost_worker(row, now_ms) for row in fields.get("lost_workers", ())
            ),
            worker_count=fields["worker_count"],
            workers_alive=fields["workers_alive"],
            counters={
                name: decode_int(value) for name, value in pairs_to_dict(fields["counters"]).items()
            },
            leases_counted_fully=fields["leases_seen"] < MAX_LEASES_COUNTED,
            halted=fields["halted"],
            dead_letters=fields["dead_letters"],
            stopped_since=stopped_since,
            stopped_reason=stopped_reason,
            rate=format_rate(fields["rate"]),
            is_rate_limited=decode_int(fields["queue_free_us"]) > now_ms * 1000
            and any(pairs_to_dict(row)["due"] for row in fields["tiers"]),
            unhandled=tuple(map(_decode_unhandled_topic, fields["unhandled"])),
            snoozed=decode_snoozes(fields.get("snoozed", ())),
            clock_back_seconds=clock_rollback_seconds(fields["last_token"], now_ms),
            data_lost_at=from_epoch_ms(data_lost_ms) if data_lost_ms else None,
            replayed=fields.get("replayed", 0),
            scheduled=fields.get("scheduled", 0),
            runnable=fields.get("runnable", 0),
            overdue=fields.get("overdue", 0),
            results_evicted_at=from_epoch_ms(evicted_ms) if evicted_ms else None,
            evicted_age_seconds=evicted_age_ms / 1000,
            paused_topics=decode_pauses(
                fields.get("topic_pauses", b""), pairs_to_dict(fields.get("pause_counts", ()))
            ),
        )

    return decode


def decode_held_groups(reply: list[Any]) -> HeldGroups:
    """Decode a `held` reply."""
    now_ms, total, cursor, rows = reply
    next_cursor = "" if cursor == b"0" else decode_text(cursor)
    return HeldGroups(total, next_cursor, tuple(decode_group(row, now_ms) for row in rows))


MAX_LEASES_COUNTED = 2000
HELD_COUNTED_PER_CALL = 2000
# A smaller gap is a routine clock adjustment. A larger one means that the token is corrupt, which
# the audit reports.
MIN_CLOCK_ROLLBACK_SECONDS, MAX_CLOCK_ROLLBACK_SECONDS = 5, 3660 * 86_400


def clock_rollback_seconds(last_token: bytes, now_ms: int) -> float:
    """Return how many seconds the server's clock is behind the start of the latest lease.

    This detects a clock that was set back. Differences of up to 5 seconds are reported as 0.
    """
    seconds = (decode_int(last_token) // 1000 - now_ms) / 1000
    return seconds if MIN_CLOCK_ROLLBACK_SECONDS < seconds < MAX_CLOCK_ROLLBACK_SECONDS else 0.0


def _decode_tier(row: list[Any]) -> TierView:
    fields = pairs_to_dict(row)
    wait_ms = fields.pop("wait_ms")
    parked = fields["groups"] - fields["due"] - fields["leased"] - fields["held"]
    return TierView(**fields, parked=max(0, parked), longest_wait_seconds=wait_ms / 1000)


def _decode_unhandled_topic(row: list[Any]) -> UnhandledTopic:
    fields = pairs_to_dict(row)
    return UnhandledTopic(
        topic=decode_text(fields["topic"]),
        groups=fields["groups"],
        since=from_epoch_ms(fields["since_ms"]),
    )


def read_groups(prefix: str, names: Sequence[str]) -> Flow[list[GroupView]]:
    """Read the state of up to 200 groups of one shard."""
    now_ms, rows = (yield calls.inspection.describe(prefix, names)) if names else (0, ())
    return [decode_group(row, now_ms) for row in rows]


def decode_group(row: list[Any], now_ms: int) -> GroupView:
    """Decode a group row from a script reply."""
    fields = pairs_to_dict(row)
    width, in_flight = fields["width"], fields["in_flight"]
    group, subgroup_id = split_subgroup(fields["group"])
    due_ms = max(0.0, float(fields["due"] or b"inf"))
    held = due_ms == float("inf")
    kind, held_ms, reason = (
        _decode_pause(fields["paused"]) if fields["paused"] else ("paused", 0, "")
    )
    topic, head_name = split_label(decode_text(fields["topic"]))
    paused_topic = decode_text(fields["unhandled"]).partition(PAUSE_MARK)[2]
    unhandled_ms, _, unhandled_topic = (b"" if paused_topic else fields["unhandled"]).partition(
        b" "
    )
    # Corrupt messages also get an id, so that an operator can skip them.
    message_id, published_ms, expires_ms, _ = split_element(fields["head"])
    # A group placed at the front of the ready set has a score of 0.
    since_ms = due_ms or published_ms or now_ms
    state: GroupState = "parked"
    if fields["token"]:
        state = "leased"
    elif fields["started"] and not (fields["depth"] or fields["paused"]):
        state = "leased" if in_flight else "halted" if fields["halted"] else "parked"
    elif held:
        state = "halted" if kind == "halted" else "paused"
    elif int(due_ms) <= now_ms:  # Only `due_ms` has microsecond precision.
        state = "due"
    elif in_flight >= width > 0:
        state = "leased"  # A concurrent group with no free slot.
    elif fields["is_holding"]:
        state = "scheduled"
    elif unhandled_topic:
        state = "unhandled"
    elif fields["free_us"] and round(due_ms * 1000) == decode_int(fields["free_us"]):
        state = "rate-limited"
    awaits_turn = state == "parked" and "turn_ms" in fields
    if awaits_turn:  # Its score only says when a worker checks it again.
        since_ms = fields["turn_ms"]
    return GroupView(
        group=decode_text(group),
        tier=int(fields["tier"]),
        state=state,
        due_at=None if held else from_epoch_ms(since_ms),
        wait_seconds=max(0.0, (now_ms - since_ms) / 1000) if state == "due" else 0.0,
        depth=fields["depth"],
        head_id=message_id,
        head_published_at=from_epoch_ms(published_ms) if published_ms else None,
        token=decode_int(fields["token"]) or None,
        lease_left_seconds=max(0, fields["left_ms"]) / 1000,
        holder=decode_text(fields["holder"]),
        holder_silent_seconds=heartbeat_age_seconds(fields["heard_ms"], now_ms),
        deliveries=decode_int(fields["deliveries"]),
        failures=decode_int(fields["failures"]),
        last_error=decode_text(fields["error"]),
        error_kind=normalize_error(decode_text(fields["error"])),
        origin=decode_text(fields.get("origin", b"")),
        topic=topic,
        name=head_name,
        unhandled_topic=decode_text(unhandled_topic),
        unhandled_since=from_epoch_ms(decode_int(unhandled_ms)) if unhandled_topic else None,
        held_since=from_epoch_ms(held_ms) if held_ms else None,
        held_reason=reason,
        rate=format_rate(fields["rate"]),
        width=width,
        in_flight=in_flight,
        started=fields["started"],
        halted=fields["halted"],
        is_started=bool(subgroup_id),
        paused_topic=paused_topic,
        interruptions=fields.get("interruptions", 0),
        is_quarantined=bool(fields.get("is_quarantined")),
        _head_expires_ms=expires_ms,
        _awaits_turn=awaits_turn,
    )


def decode_existing_groups(rows: list[Any], now_ms: int) -> tuple[GroupView, ...]:
    """Decode group rows, omitting groups that have drained since they were listed."""
    views = (decode_group(row, now_ms) for row in rows)
    return tuple(view for view in views if view.depth or view.started or view.held_since)


def decode_stop(stopped: bytes) -> tuple[datetime.datetime | None, str]:
    """Decode "<ms> <reason>" into a stop time and reason, or (None, "") if not stopped."""
    since, _, reason = stopped.partition(b" ")
    return (
        (from_epoch_ms(decode_int(since)), decode_text(reason)) if since.isdigit() else (None, "")
    )


def _decode_pause(record: bytes) -> tuple[str, int, str]:
    """Split "halted 1796007627120 max_attempts" into kind, timestamp and reason."""
    kind, _, rest = record.partition(b" ")
    since, _, reason = rest.partition(b"\n")[0].partition(b" ")
    return decode_text(kind), decode_int(since), decode_text(reason)


def decode_worker(row: list[Any], now_ms: int) -> WorkerView:
    """Decode a worker row from a script reply."""
    worker = pairs_to_dict(row)
    seen_ms = _heartbeat_ms(worker["seen_ms"])
    fields = pairs_to_dict(worker["fields"])
    running = fields.pop("running", b"")
    return WorkerView(
        id=decode_text(worker["id"]),
        seen_at=from_epoch_ms(seen_ms),
        silent_seconds=heartbeat_age_seconds(worker["seen_ms"], now_ms) or 0.0,
        fields={name: decode_text(value) for name, value in fields.items()},
        running=_decode_running(running, seen_ms),
    )


def _decode_lost_worker(row: list[Any], now_ms: int) -> WorkerView:
    worker = decode_worker(row, now_ms)
    return replace(worker, fields={**worker.fields, "state": "lost"}, running=())


def _heartbeat_ms(score: bytes) -> int:
    """Return a heartbeat's timestamp, clamped because a corrupt score may be infinite."""
    return int(min(max(float(score), 0), MAX_TIMESTAMP_MS))


def heartbeat_age_seconds(score: bytes, now_ms: int) -> float | None:
    """Return a heartbeat's age, given its sorted set score. Return None if there is no score."""
    return max(0, now_ms - _heartbeat_ms(score)) / 1000 if score else None


def encode_running(deliveries: Iterable[tuple[str, str, float]]) -> str:
    """Encode the label, group and elapsed seconds of running deliveries for a heartbeat."""
    return json.dumps([(label, group, round(seconds, 3)) for label, group, seconds in deliveries])


def _decode_running(encoded: bytes, seen_ms: int) -> tuple[RunningDelivery, ...]:
    """Decode the output of `encode_running()`, ignoring malformed data."""
    try:
        return tuple(
            RunningDelivery(
                topic=split_label(_replace_surrogates(label))[0],
                name=split_label(_replace_surrogates(label))[1],
                group=_replace_surrogates(group),
                since=from_epoch_ms(seen_ms - seconds * 1000),
            )
            for label, group, seconds in json.loads(encoded or b"[]")
        )
    except (ArithmeticError, RecursionError, TypeError, ValueError):
        return ()


def _replace_surrogates(name: str) -> str:
    """Replace lone surrogates, which are valid in JSON but cannot be displayed."""
    return name.encode(errors="surrogateescape").decode(errors="replace")


def decode_int(digits: bytes | None) -> int:
    """Decode a non-negative integer, returning 0 if it is missing or malformed."""
    return int(digits) if digits and digits.isdigit() and len(digits) <= MAX_DIGITS else 0


def decode_text(value: bytes) -> str:
    """Decode bytes for display, replacing invalid UTF-8."""
    return value.decode(errors="replace")
