"""The base of the state machine, which selects steps, checks each result and simulates time."""

from __future__ import annotations

import bisect
import math
import random
import sys
import zlib
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

import redis
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from groupqueue.core import calls
from groupqueue.core.calls import ScriptCall
from groupqueue.core.messages import Lease
from groupqueue.exceptions import DedupConflict, GroupFull
from tests.model.claim_checks import FetchRequest, is_claimable
from tests.model.comparison import compare
from tests.model.invariants import Snapshot, check_expiries, check_invariants, take_snapshot
from tests.model.lossy_transport import LossyTransport
from tests.model.queue_model import QueueModel
from tests.model.state import DAY_MS, FRONT, OVERDUE, TOLERANCE_MS, DeadLetter, Group, Message

GROUPS = ("one", "two", "Ärger: ein Konto")
CONCURRENT_GROUPS = ("wide", "w:i d\ne")
WORKERS = ("anna", "bert")
DAY_SECONDS = DAY_MS // 1000
NO_TIER = 5
"""A value above the highest tier, used to disable the wake-up check for one step."""
# An index for pick() and _pick_uniformly().
choices = st.integers(0, 59)
tiers = st.integers(0, 4)


@dataclass(frozen=True)
class StepSpec:
    """A step's weight, precondition and argument strategy."""

    name: str
    weight: int
    when: Callable[[Any], Any] | None
    strategies: st.SearchStrategy[dict[str, Any]]

    def __repr__(self) -> str:
        return self.name


def step(
    *,
    weight: int = 1,
    when: Callable[[Any], Any] | None = None,
    **strategies: st.SearchStrategy[Any],
) -> Callable[[Any], Any]:
    """Register a method as a step of the state machine."""

    def decorator(method: Any) -> Any:
        method.spec = StepSpec(method.__name__, weight, when, st.fixed_dictionaries(strategies))
        return method

    return decorator


class BaseRules(RuleBasedStateMachine):
    """Shared state and helpers for running steps against both Redis and the model."""

    def __init__(self, client: redis.Redis, transport: LossyTransport) -> None:
        super().__init__()
        self.initial_exception = sys.exception()
        self.redis, self.transport, self.prefix = client, transport, transport.prefix
        self.redis.flushdb()
        self.model = QueueModel()
        self.leases: list[Lease] = []
        self.places: dict[int, bytes] = {}
        """The place in line that a fetch reported for each lease, by token."""
        self.completed_calls: list[ScriptCall[Any]] = []
        """Recent successful calls, which must have no effect if they are replayed."""
        self.sequences: dict[str, int] = dict.fromkeys((*WORKERS, "publisher", "body", "tick"), 0)
        self.steps = [
            getattr(type(self), name).spec
            for name in dir(type(self))
            if hasattr(getattr(type(self), name), "spec")
        ]
        self.features: frozenset[str] = frozenset()
        self.bursts: tuple[int | None, int | None] = (None, None)
        """Configured burst sizes of the queue and group rate limits."""
        self.max_depth = 0
        """Configured maximum group depth; 0 for no limit."""
        self.due: set[str] = set()
        """Groups that were claimable after the previous step."""
        self.snapshot: Snapshot | None = None
        """Server state after the previous step."""
        self.earliest_due_ms = math.inf
        """Earliest due time of a scheduled message after the previous step."""
        self.step_times_ms = [self._now_ms()]
        """When each step began."""
        self.rng = random.Random(0)
        self.min_wakeup_tier = 0
        """Lowest tier in which a newly due group must trigger a wake-up signal."""

    @rule(data=st.data())
    def run_step(self, data: st.DataObject) -> None:
        """Run a random step whose precondition is met."""
        # Hypothesis disables a random subset of rules in each example, so use only one rule.
        steps = [spec for spec in self.steps if spec.when is None or spec.when(self)]
        spec = data.draw(st.sampled_from([spec for spec in steps for _ in range(spec.weight)]))
        getattr(self, spec.name)(**data.draw(spec.strategies, label=spec.name))

    @invariant()
    def check_state(self) -> None:
        """Check every key against the invariants and the model."""
        snapshot = take_snapshot(self.redis, self.prefix)
        check_invariants(snapshot)
        compare(self.model, snapshot)
        check_expiries(self.snapshot or snapshot, snapshot)
        self._check_wakeups(snapshot)
        self.snapshot = snapshot
        self.model.step += 1
        self.step_times_ms.append(self._now_ms())

    def _check_wakeups(self, snapshot: Snapshot) -> None:
        """Assert that newly due work sent a wake-up signal, then consume the signals."""
        wakeups = snapshot.values.get("wake")
        due = self._get_claimable_groups(snapshot)
        newly_due = {
            key for key in due - self.due if self.model.groups[key].tier >= self.min_wakeup_tier
        }
        assert wakeups or not newly_due, f"no wake-up signal for due groups {newly_due}"
        earliest_due_ms = min(snapshot.zset("scheduled").values(), default=math.inf)
        is_sooner = earliest_due_ms < self.earliest_due_ms and self.min_wakeup_tier < NO_TIER
        assert wakeups or not is_sooner, "no wake-up signal for a new earliest due time"
        self.earliest_due_ms = earliest_due_ms
        self.due, self.min_wakeup_tier = due, 0
        self.redis.delete(self._key("wake"))

    def _get_claimable_groups(self, snapshot: Snapshot) -> set[str]:
        model = self.model
        request = FetchRequest("", 1, queue_burst=self.bursts[0], group_burst=self.bursts[1])
        if model.is_stopped or not model.get_allowance("", self.bursts[0]):
            return set()
        # A concurrent group can be unblocked while its score is still in the future.
        due = {key for key, group in model.groups.items() if is_claimable(model, request, group)}
        return {key for key in due if snapshot.get_ready_entries(key)[0][1] <= snapshot.now_ms}

    # Time

    @step(weight=4, action_index=choices, target_index=choices)
    def advance_time(self, *, action_index: int, target_index: int) -> None:
        """Simulate an event that occurs without a client call, such as lease expiry."""
        candidates = [(event, targets) for event, targets in self._get_events() if targets]
        event, targets = self._pick_uniformly(candidates, action_index)
        event(pick(targets, target_index))
        self.min_wakeup_tier = NO_TIER

    def _get_events(self) -> list[tuple[Callable[[Any], None], list[Any]]]:
        """Return (event, possible targets) pairs. An event is repeated to make it more likely."""
        model = self.model
        groups = list(model.groups.values())
        not_due = [message for message in self._get_delayed_messages() if not message.is_due]
        expiring = [(g, m) for g in groups for m in g.messages if m.expires == "later"]
        leased = [group for group in groups if group.lease]
        return [
            (self._set_clock_back, [None]),
            (self._flush_scripts, [None]),
            (self._pass_minutes, [None] if model.widths else []),
            (self._pass_day, [None]),
            (self._time_out_worker, [name for name, fields in model.workers.items() if fields]),
            (self._age_dead_letters, model.dead),
            (self._expire_dedup_key, sorted(model.dedup)),
            (self._refill_rate, sorted(name for name, count in model.rate_usage.items() if count)),
            (self._expire_message, expiring),
            *[(self._expire_message, [(g, m) for g, m in expiring if g.deliveries and m is g.head])]
            * 3,
            (self._make_due, not_due),
            (self._make_all_due, [not_due] if len(not_due) > 1 else []),
            *[(self._unpark, self._get_parked_groups())] * 2,
            *[(self._expire_lease, leased)] * 4,
            *[(self._expire_lease, [group for group in leased if group.head.expires == "passed"])]
            * 3,
        ]

    def _pass_minutes(self, _: None) -> None:
        """Fire the timers with which groups that wait for a slot check for a lost one."""
        now_ms = self._now_ms()
        for group in self.model.groups.values():
            score = self.redis.zscore(self._key(f"ready:{group.tier}"), self._member(group))
            if group.name in self.model.widths and now_ms < score < now_ms + TOLERANCE_MS:
                self._set_score(group, now_ms)

    def _pass_day(self, _: None) -> None:
        """End the one-day leases, delays and backoffs, and refill the rates, all at once."""
        model = self.model
        for name in [name for name, count in model.rate_usage.items() if count]:
            self._refill_rate(name)
        for group in model.groups.values():
            if group.lease and group.lease.visibility_ms <= DAY_MS:
                self._expire_lease(group)
        for group in self._get_parked_groups():
            self._unpark(group)
        self._make_all_due([m for m in self._get_delayed_messages() if not m.is_due])
        self._pass_minutes(None)

    def _flush_scripts(self, _: None) -> None:
        """Empty the script cache, as a restart or failover does."""
        self.redis.script_flush()

    def _set_clock_back(self, _: None) -> None:
        """Simulate a clock that was set back, by moving the last fencing token a day ahead."""
        ahead = int(self._now_ms() + DAY_MS) * 1000
        self.model.last_token = max(ahead, self.model.last_token)
        self.redis.set(self._key("fence"), self.model.last_token)

    def _time_out_worker(self, worker: str) -> None:
        self.redis.zadd(self._key("workers"), {worker: 1})
        self.redis.delete(self._key("worker:", worker))
        self.model.workers[worker] = {}

    def _age_dead_letters(self, youngest: DeadLetter) -> None:
        """Make `youngest` and all earlier dead letters one day older."""
        entries = self.redis.xrange(self._key("dead"))
        self.redis.delete(self._key("dead"))
        is_aged = True
        for (entry, fields), dead_letter in zip(entries, self.model.dead, strict=True):
            timestamp_ms, sequence = entry.decode().split("-")
            aged = f"{int(timestamp_ms) - DAY_MS * is_aged}-{sequence}"
            self.redis.xadd(self._key("dead"), fields, aged)
            dead_letter.age_days += is_aged
            is_aged = is_aged and dead_letter is not youngest

    def _make_due(self, message: Message) -> None:
        """Make a scheduled message due. If the message blocks its group, make the group due too."""
        due = int(self._now_ms()) - DAY_MS + self.model.step
        self.redis.zadd(self._key("scheduled"), {message.id: due})
        message.is_due, self.model.due_times[message.id] = True, due
        group = self.model.groups.get(message.group) if message.hold else None
        model = self.model
        if not group or group.head is not message or group.lease or group.key in model.suspensions:
            return
        if group.key not in model.failed_groups:
            self._set_score(group, due)
            group.due_step = OVERDUE

    def _make_all_due(self, messages: list[Message]) -> None:
        for message in messages:
            self._make_due(message)

    def _expire_message(self, location: tuple[Group, Message]) -> None:
        group, message = location
        index, key = group.messages.index(message), self._key("q:", group.key)
        element = self.redis.lindex(key, index)
        self.redis.lset(key, index, element[:45] + b"0000000000001" + element[58:])
        message.expires = "passed"

    def _expire_dedup_key(self, key: str) -> None:
        self.redis.delete(self._key("dedup:", key))
        del self.model.dedup[key]

    def _refill_rate(self, name: str) -> None:
        """Simulate a day passing for a rate limit.

        This allows one more delivery and unparks the groups that the limit delayed.
        """
        key = self._key("tat:", name)
        arrival_us, free_us = map(int, self.redis.get(key).split())
        for group in self.model.with_subgroups(name):
            score = self.redis.zscore(self._key(f"ready:{group.tier}"), self._member(group))
            lead_us = free_us - score * 1000
            if -1 < lead_us < 1.5:  # A subgroup may be a microsecond ahead of its parent.
                self._unpark(group)
        remaining_ms = arrival_us // 1000 - DAY_MS - int(self._now_ms())
        self.model.rate_usage[name] -= 1
        if remaining_ms <= 0:
            self.redis.delete(key)
        else:
            record = f"{arrival_us - DAY_MS * 1000} {free_us - DAY_MS * 1000}"
            self.redis.set(key, record, px=remaining_ms)

    def _expire_lease(self, group: Group) -> None:
        self.redis.delete(self._key("lock:", group.key))
        if group.key not in self.model.suspensions:
            self._set_score(group, self._now_ms())
        self.model.expire_lease(group)

    def _unpark(self, group: Group) -> None:
        self._set_score(group, self._now_ms())
        self.model.requeue(group)

    def _get_parked_groups(self) -> list[Group]:
        return [
            group
            for group in self.model.groups.values()
            if group.is_parked and not group.lease and group.key not in self.model.suspensions
        ]

    def _get_delayed_messages(self) -> list[Message]:
        return [*self.model.scheduled.values(), *self.model.held_messages.values()]

    def _pick_group(self, target_index: int, preferred: Iterable[str] = ()) -> str:
        """Pick a group name, favouring the keys in `preferred`."""
        keys = [*GROUPS, *CONCURRENT_GROUPS, *self.model.groups, *([*preferred] * 3)]
        return str(pick(keys, target_index)).split("\udcff")[0]

    def _pick_uniformly(self, items: Any, target_index: int) -> Any:
        """Pick an item with uniform probability.

        Hypothesis often repeats values within and across examples, so the drawn index is hashed
        together with the current state.
        """
        state = f"{self.model.step} {self.sequences} {target_index} {self.rng.random()}"
        return pick(items, zlib.crc32(state.encode()))

    # Calls

    def _record_call(self, call: ScriptCall[Any]) -> None:
        self.completed_calls = [*self.completed_calls[-9:], call]

    def _assert_applied_once(
        self, call: ScriptCall[Any], expected: Any, *, lose_reply: bool
    ) -> None:
        """Check that an idempotent operation takes effect only once, even if it is sent twice."""
        assert self._perform(call, lose_reply=lose_reply) == expected
        if expected in (True, "ok"):
            self._record_call(call)

    def _pause_group(self, name: str, *, lose_reply: bool = False) -> None:
        call = calls.operations.pause(self.prefix, name, "maintenance")
        self._assert_applied_once(call, self.model.pause(name), lose_reply=lose_reply)

    def _assert_applied_per_send(
        self, call: ScriptCall[Any], update_model: Callable[[], Any], *, lose_reply: bool
    ) -> None:
        """Check that an operation that isn't idempotent takes effect each time it is sent."""
        for _ in range(1 + lose_reply):
            expected = update_model()
        assert self._perform(call, lose_reply=lose_reply) == expected

    def _perform(self, call: ScriptCall[Any], *, lose_reply: bool) -> Any:
        return (
            self.transport.perform_with_retry(call) if lose_reply else self.transport.perform(call)
        )

    @staticmethod
    def _result_or_error(operation: Callable[[], Any]) -> Any:
        try:
            return operation()
        except (DedupConflict, GroupFull) as error:
            return str(error)

    # Direct access to Redis

    def _key(self, name: str, rest: str = "") -> bytes:
        return f"{self.prefix}:{name}{rest}".encode(errors="surrogateescape")

    @staticmethod
    def _member(group: Group) -> bytes:
        return group.key.encode(errors="surrogateescape")

    def _set_score(self, group: Group, score: float) -> None:
        self.redis.zadd(self._key(f"ready:{group.tier}"), {self._member(group): score}, xx=True)

    def _read_unmodelled_times(self) -> None:
        """Read the times on which the place in line of a recovered group depends."""
        now_ms = self._now_ms()
        for group in self.model.groups.values():
            if group.lease and group.lease.token / 1000 > now_ms:  # The clock has been set back.
                group.lease.claim_step = self.model.step
            if group.name in self.model.widths:
                score = self.redis.zscore(self._key(f"ready:{group.tier}"), self._member(group))
                # A score from before the first step gives OVERDUE.
                due_step = bisect.bisect(self.step_times_ms, score) - 1
                group.due_step = FRONT if score < DAY_MS else due_step
            elif self.model.is_waiting(group) and group.name in self.model.rate_usage:
                # A fetch in this step may have throttled the group.
                score = self.redis.zscore(self._key(f"ready:{group.tier}"), self._member(group))
                group.is_parked = group.is_throttled = score > now_ms

    def _now_ms(self) -> float:
        seconds, microseconds = self.redis.time()
        return float(seconds * 1000 + microseconds / 1000)


def pick(items: Any, target_index: int) -> Any:
    """Pick an item by counting from the end. Recent items are more likely to be active."""
    return items[-1 - target_index % len(items)]
