"""Steps that corrupt Redis data and check that it is repaired without losing messages.

Each step introduces one fault. Either the next claim corrects it, or `check_integrity` reports it
and `repair` fixes it. The shard must then match the model again.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.calls.worker import Preference
from groupqueue.core.identifiers import new_id
from groupqueue.core.messages import Lease
from tests.model.base_rules import NO_TIER, WORKERS, choices, pick, step
from tests.model.invariants import TTL_MS, to_text
from tests.model.state import DAY_MS, DeadLetter, Group, Message, Suspension
from tests.model.worker_rules import WorkerRules

HOUR_MS, DECADES_MS = 3_600_000, 2_000_000_000_000
MAX_STREAM_ID = "18446744073709551615-18446744073709551615"
EMPTY_GROUP = "a group without messages"
FLAGS = ("stopped", "rates", "doomed", "wide")


class CorruptionRules(WorkerRules):
    """Steps that simulate manual edits to a queue's keys."""

    @step(weight=3, action_index=choices, target_index=choices)
    def corrupt_data(self, *, action_index: int, target_index: int) -> None:
        """Corrupt the data in one way, and check that the corruption is repaired."""
        self.min_wakeup_tier = (
            NO_TIER  # `repair` sends a wake-up signal whether or not a group is due.
        )
        candidates = [
            (corrupt, targets)
            for corrupt, targets in self._get_corruptions()
            if targets is None or targets
        ]
        corrupt, targets = self._pick_uniformly(candidates, action_index)
        corrupt(target_index if targets is None else pick(targets, target_index))

    def _get_corruptions(self) -> list[tuple[Callable[[Any], None], list[Any] | None]]:
        """Return pairs of a function that corrupts data and the targets that it can be applied to.

        The targets are None if the function doesn't need one.
        """
        model = self.model
        groups = list(model.groups.values())
        paused = [group for group in groups if group.key in model.suspensions]
        idle = [group for group in groups if group.key not in model.suspensions and not group.lease]
        leased = [group for group in groups if group.lease and group.key not in model.suspensions]
        waiting = [group for group in idle if model.is_blocked_by_head(group)]
        subgroups = [group for group in groups if group.is_subgroup]
        sequential = [g for g in groups if g.name not in model.widths]
        unthrottled = [
            g
            for g in leased
            if not model.rate_usage.get(g.name) and g.head.id not in model.held_messages
        ]
        held_behind_head = [
            m for m in model.get_held_in_groups() if model.groups[m.group].head is not m
        ]
        deliverable = [group for group in idle if group.key not in model.failed_groups]
        due = leased if not model.is_stopped and self._is_queue_rate_unlimited() else []
        return [
            (self._delete_ready_entry, groups),
            (self._add_to_second_tier, groups),
            (self._delete_tier, groups),
            (self._set_wrong_tier, sequential),
            (self._persist_lock, leased),
            (self._shift_lease_score, leased),
            (self._delete_lock, unthrottled),
            (self._set_infinite_score, idle),
            (self._make_paused_group_due, [g for g in paused if not model.is_blocked_by_head(g)]),
            (self._make_blocked_group_due, waiting),
            (self._corrupt_counters, groups),
            (self._corrupt_token, leased),
            (self._overextend_lock, leased),
            (self._set_out_of_range_score, idle),
            (self._corrupt_pause, paused),
            *[(self._corrupt_failure_record, [g for g in groups if g.key in model.failed_groups])]
            * 4,
            # A claim would discard any usage above the burst size of the fallback rate.
            (
                self._corrupt_rate,
                [
                    g
                    for g in sequential
                    if g.name in model.rates and model.rate_usage.get(g.name, 0) <= 1
                ],
            ),
            (self._delete_slot, subgroups),
            (self._add_stray_slot, subgroups),
            (self._corrupt_width, list(model.widths)),
            (self._add_orphaned_lock, None),
            (self._add_orphaned_state, None),
            (self._set_wrong_flag, None),
            (self._miscount_backlog, None),
            (self._corrupt_fence, None),
            (self._corrupt_statistics, None),
            (self._delete_due_time, list(model.scheduled.values())),
            (self._delete_held_due_time, held_behind_head),
            (self._schedule_twice, model.get_held_in_groups()),
            (self._add_orphaned_schedule, None),
            (self._add_corrupt_scheduled_data, None),
            (self._append_invalid_messages, groups),
            (self._copy_dead_letter_to_group, model.dead),
            (
                self._exhaust_stream_ids,
                [lease for lease in self.leases if model.get_leased_group(lease)],
            ),
            (self._persist_publisher_key, None),
            (self._claim_empty_group, None),
            *[(self._claim_leased_group, due)] * 3,
            (self._claim_with_corrupt_counter, deliverable),
            (self._claim_with_wrong_key_type, None),
        ]

    # Non-empty groups

    def _delete_ready_entry(self, group: Group) -> None:
        self.redis.zrem(self._ready_key(group), self._member(group))
        self._assert_repaired("group", group.key, "not-ready")
        if not group.lease:
            self.model.requeue(group)
            group.has_slot = False

    def _add_to_second_tier(self, group: Group) -> None:
        score = self.redis.zscore(self._ready_key(group), self._member(group))
        self.redis.zadd(self._key(f"ready:{(group.tier + 1) % 5}"), {self._member(group): score})
        self._assert_repaired("group", group.key, "several-tiers")
        group.has_slot = bool(group.is_subgroup and group.lease)

    def _delete_tier(self, group: Group) -> None:
        self.redis.hdel(self._key("prio"), self._member(group))
        self._assert_repaired("group", group.key, "no-tier")
        group.has_slot = bool(group.is_subgroup and group.lease)

    def _set_wrong_tier(self, group: Group) -> None:
        group.tier = (group.tier + 1) % 5
        self.redis.hset(self._key("prio"), self._member(group), group.tier)
        self._assert_repaired("group", group.key, "wrong-tier")
        self._assert_repaired("queue", "", "wrong-backlog", "wrong-backlog")

    def _persist_lock(self, group: Group) -> None:
        self.redis.persist(self._key("lock:", group.key))
        self._assert_repaired("group", group.key, "lock-without-expiry")

    def _shift_lease_score(self, group: Group) -> None:
        self._set_score(group, self._now_ms() + 9 * DAY_MS)
        self._assert_repaired("group", group.key, "not-the-deadline")

    def _delete_lock(self, group: Group) -> None:
        self.redis.delete(self._key("lock:", group.key))
        self._assert_repaired("group", group.key, "lock-gone")
        assert not self.redis.hexists(self._key("holders"), self._member(group))
        self.model.expire_lease(group)
        group.has_slot = False

    def _set_infinite_score(self, group: Group) -> None:
        self._set_score(group, float("inf"))
        self._assert_repaired("group", group.key, "held-without-pause")
        self.model.requeue(group)
        group.has_slot = False

    def _make_paused_group_due(self, group: Group) -> None:
        self._set_score(group, self._now_ms())
        self._assert_repaired("group", group.key, "paused-but-due")
        group.has_slot = bool(group.is_subgroup and group.lease)

    def _make_blocked_group_due(self, group: Group) -> None:
        self._set_score(group, self._now_ms())
        self._assert_repaired("group", group.key, "too-early")

    def _corrupt_counters(self, group: Group) -> None:
        self.redis.hset(self._key("attempts"), self._member(group), "many")
        self._assert_repaired("group", group.key, "bad-counters")
        group.deliveries = group.failures = 0
        group.has_slot = bool(group.is_subgroup and group.lease)

    def _delete_slot(self, group: Group) -> None:
        self.redis.zrem(self._key("places:", group.name), self._member(group))
        self._assert_repaired("group", group.key, "no-place")
        group.has_slot = group.lease is not None
        if not group.lease and not group.is_parked and group.key not in self.model.suspensions:
            self._set_score(group, self._now_ms())  # Skip the one-minute slot recheck delay.

    def _corrupt_width(self, name: str) -> None:
        self.redis.hset(self._key("wide"), name, "broad")
        self._assert_repaired("group", name, "bad-width")
        self.model.widths[name] = 1

    def _corrupt_token(self, group: Group) -> None:
        self.redis.set(self._key("lock:", group.key), "mine", keepttl=True)
        self._assert_repaired("group", group.key, "bad-token")
        self.model.batches.pop(group.key, None)
        self.model.expire_lease(group)
        group.has_slot = False

    def _overextend_lock(self, group: Group) -> None:
        self.redis.pexpire(self._key("lock:", group.key), DECADES_MS)
        self._assert_repaired("group", group.key, "lock-too-long", "not-the-deadline")
        # Simulate the renewal that a live worker would send.
        ttl_ms = group.lease.visibility_ms if group.lease else 0
        assert self.redis.pexpire(self._key("lock:", group.key), ttl_ms)
        self._set_score(group, int(self._now_ms()) + ttl_ms)  # A deadline is a whole millisecond.

    def _set_out_of_range_score(self, group: Group) -> None:
        self.redis.hdel(self._key("holders"), self._member(group))  # Left by an expired lease.
        self._set_score(group, 1000 * DECADES_MS)
        self._assert_repaired("group", group.key, "bad-moment")
        self.model.requeue(group)
        group.has_slot = False

    def _corrupt_pause(self, group: Group) -> None:
        self.redis.hset(self._key("paused"), self._member(group), "because")
        self._assert_repaired("group", group.key, "bad-pause")
        self.model.suspensions[group.key] = (
            Suspension(halted="because") if group.is_subgroup else Suspension(is_paused=True)
        )

    def _corrupt_failure_record(self, group: Group) -> None:
        failure = self.model.failed_groups[group.key]
        is_too_large = self.rng.random() < 0.5
        record = f"{len(group.messages) + 1} {failure.head_id}" if is_too_large else "all"
        self.redis.hset(self._key("doomed"), self._member(group), record)
        self._assert_repaired("group", group.key, "bad-doom")
        if is_too_large:
            failure.ids = [message.id for message in group.messages]
        else:
            del self.model.failed_groups[group.key]

    def _corrupt_rate(self, group: Group) -> None:
        self.redis.hset(self._key("rates"), self._member(group), "fast")
        self._assert_repaired("group", group.key, "bad-rate")
        del self.model.rates[group.key]

    def _add_stray_slot(self, subgroup: Group) -> None:
        self.redis.zadd(self._key("places:", subgroup.name), {EMPTY_GROUP: 1})
        kind = f"places:{subgroup.name}"
        faults = self.transport.perform(
            calls.integrity.repair(self.prefix, kind, [EMPTY_GROUP])
        ).faults
        assert [fault.code for fault in faults] == ["stray-place"]

    # Malformed and duplicate messages

    def _append_invalid_messages(self, group: Group) -> None:
        key, head = self._key("q:", group.key), self.redis.lindex(self._key("q:", group.key), 0)
        for element, code in ((head, "twice-in-group"), (b"malformed", "bad-message")):
            self.redis.rpush(key, element)
            self._assert_detected("list", group.key, code)
            self.redis.rpop(key)

    def _copy_dead_letter_to_group(self, dead_letter: DeadLetter) -> None:
        [(_, fields)] = self.redis.xrange(self._key("dead"), dead_letter.entry, dead_letter.entry)
        self.redis.rpush(self._key("q:", dead_letter.group), fields[b"element"])
        self._assert_detected("letter", dead_letter.entry, "dead-and-alive")
        self.redis.rpop(self._key("q:", dead_letter.group))

    def _exhaust_stream_ids(self, lease: Lease) -> None:
        """Check that a group halts without data loss if the `dead` stream runs out of ids."""
        dead = self._key("dead")
        if not self.redis.exists(dead):
            self.redis.xdel(dead, self.redis.xadd(dead, {"no": "letter"}))
        last = self.redis.xinfo_stream(dead)["last-generated-id"]
        self.redis.execute_command("XSETID", dead, MAX_STREAM_ID)
        reason = pick(("dead", "dead_group"), lease.token)
        settlement = Settlement(reason, lease, "max_attempts", "boom", 0)
        self.transport.perform(calls.worker.settle(self.prefix, settlement))
        group = self.model.get_leased_group(lease)
        assert group
        error = to_text(self.redis.hget(self._key("errors"), self._member(group)) or b"")
        if group.head.id in self.model.cancelled_tasks:  # It needs no dead letter.
            assert not error
        else:
            assert "stream" in error, error
            assert error.endswith("; boom"), error
            if lease.rest or lease.is_alone:
                # The failing message is known, so the others needn't be retried individually.
                self.model.batches.pop(group.key, None)
            settlement = settlement._replace(outcome="halt", error=error)
        self.model.settle([settlement])
        self.model.promote()
        self.redis.execute_command("XSETID", dead, last)

    # Empty groups

    def _add_orphaned_lock(self, _: int) -> None:
        self.redis.set(self._key("lock:", EMPTY_GROUP), 1, px=DAY_MS)
        self._assert_repaired("group", EMPTY_GROUP, "lock-without-messages")

    def _add_orphaned_state(self, target_index: int) -> None:
        name = pick(("prio", "attempts", "failures", "errors", "holders"), target_index)
        self.redis.hset(self._key(name), EMPTY_GROUP, "1")
        self._assert_repaired("group", EMPTY_GROUP, "left-over")

    # Queue state

    def _set_wrong_flag(self, target_index: int) -> None:
        flag, key = pick(FLAGS, target_index), self._key("paused")
        flags = set(to_text(self.redis.hget(key, "") or b"").split())
        if flags == {flag}:
            self.redis.hdel(key, "")
        else:
            self.redis.hset(key, "", " ".join(sorted(flags ^ {flag})))
        self._assert_repaired("queue", "", "wrong-flag")
        if flag == "stopped":
            self.model.is_stopped = True  # Either the flag or the record keeps the queue stopped.

    def _miscount_backlog(self, target_index: int) -> None:
        self.redis.hincrby(self._key("backlog"), str(target_index % 5), 1 + target_index)
        self._assert_repaired("queue", "", "wrong-backlog")

    def _corrupt_fence(self, _: int) -> None:
        self.redis.set(self._key("fence"), "none")
        self._assert_repaired("queue", "", "bad-fence")
        assert not self.redis.exists(self._key("fence"))
        if self.model.last_token:
            self.redis.set(self._key("fence"), self.model.last_token)

    def _corrupt_statistics(self, _: int) -> None:
        self.redis.hset(self._key("stats"), "acked", "some")
        self._assert_repaired("queue", "", "bad-counter")
        assert not self.redis.hexists(self._key("stats"), "acked")
        if self.model.counts["acked"]:
            self.redis.hset(self._key("stats"), "acked", self.model.counts["acked"])

    # Scheduled messages

    def _delete_due_time(self, message: Message) -> None:
        self.redis.zrem(self._key("scheduled"), message.id)
        self._assert_repaired("message", message.id, "never-due")
        message.is_due = True

    def _delete_held_due_time(self, message: Message) -> None:
        self.redis.zrem(self._key("scheduled"), message.id)
        self._assert_repaired("message", message.id, "held-without-moment")
        self.model.unschedule(message)

    def _schedule_twice(self, message: Message) -> None:
        self.redis.hset(self._key("scheduled:data"), message.id, "M0 corrupt")
        self._assert_repaired("message", message.id, "scheduled-twice")

    def _add_orphaned_schedule(self, target_index: int) -> None:
        code = pick(("moment-alone", "dedup-alone", "held-but-gone"), target_index)
        message_id = new_id()
        if code == "dedup-alone":
            self.redis.hset(self._key("scheduled:dedup"), message_id, "k")
        else:
            self.redis.zadd(self._key("scheduled"), {message_id: self._now_ms() + DAY_MS})
        if code == "held-but-gone":
            self.redis.hset(self._key("scheduled:held"), message_id, EMPTY_GROUP)
        self._assert_repaired("message", message_id, code)

    def _add_corrupt_scheduled_data(self, _: int) -> None:
        message_id, dead = new_id(), self._key("dead")
        self.redis.hset(self._key("scheduled:data"), message_id, "M0 corrupt")
        self._assert_repaired("message", message_id, "data-alone")
        [(entry, fields)] = self.redis.xrevrange(dead, count=1)
        assert fields[b"element"].endswith(b"corrupt"), "the corrupt data was not preserved"
        self.redis.xdel(dead, entry)

    def _persist_publisher_key(self, _: int) -> None:
        name = "publisher:publisher"
        self.redis.persist(self._key(name))
        [fault] = self.transport.perform(calls.integrity.repair(self.prefix, "key", [name])).faults
        assert fault.code == "no-expiry"
        assert 0 < self.redis.pttl(self._key(name)) <= HOUR_MS
        self.redis.pexpire(self._key(name), TTL_MS["publisher"])

    # Faults that are repaired during a claim

    def _claim_empty_group(self, target_index: int) -> None:
        if self.model.is_stopped or not self._is_queue_rate_unlimited():
            return
        for name in ("prio", "attempts", "holders"):
            self.redis.hset(self._key(name), EMPTY_GROUP, target_index % 5)
        self.redis.zadd(self._key(f"ready:{target_index % 5}"), {EMPTY_GROUP: 0})
        self._claim_all()

    def _claim_leased_group(self, group: Group) -> None:
        # The claim defers a paused or rate-limited group before checking its lease.
        if (
            self.model.get_allowance(group.name, self.bursts[1])
            and group.name not in self.model.suspensions
        ):
            self._set_score(group, 0)
            self._claim_all()

    def _claim_with_corrupt_counter(self, group: Group) -> None:
        key, member = self._key("attempts"), self._member(group)
        self.redis.hset(key, member, "many")
        group.deliveries = 0
        group.has_corrupt_counter = True
        self._claim_all()
        group.has_corrupt_counter = False
        if self.redis.hget(key, member) == b"many":  # The group was not claimed.
            self.redis.hdel(key, member)

    def _claim_with_wrong_key_type(self, target_index: int) -> None:
        if self.model.is_stopped or not self._is_queue_rate_unlimited():
            return
        ready = self._key(f"ready:{target_index % 5}")
        self.redis.set(self._key("q:", EMPTY_GROUP), "not a list")
        self.redis.zadd(ready, {EMPTY_GROUP: 0})
        self._claim_all()
        assert self.redis.zscore(ready, EMPTY_GROUP) > self._now_ms() - DAY_MS, (
            "the group was not deferred"
        )
        assert b"WRONGKEY" in self.redis.hget(self._key("errors"), EMPTY_GROUP)
        self.redis.delete(self._key("q:", EMPTY_GROUP))
        self.redis.zrem(ready, EMPTY_GROUP)
        self.redis.hdel(self._key("errors"), EMPTY_GROUP)

    def _claim_all(self) -> None:
        options: dict[str, Any] = {"batch": 1, "preference": Preference(), "visibility_days": 1}
        # A fetch claims nothing until all due messages are promoted.
        while self.model.get_due_messages():
            self.fetch(worker=WORKERS[0], selection=[], max_groups=0, network="ok", **options)
        self.fetch(worker=WORKERS[0], selection=[], max_groups=50, network="ok", **options)
        self.min_wakeup_tier = NO_TIER

    def _is_queue_rate_unlimited(self) -> bool:
        return self.model.get_burst("", self.bursts[0]) is None

    # Helpers

    def _ready_key(self, group: Group) -> bytes:
        return self._key(f"ready:{group.tier}")

    def _assert_detected(self, kind: str, name: str, code: str) -> None:
        """Assert that `check_integrity` reports a fault that cannot be repaired automatically."""
        faults = self.transport.perform(
            calls.integrity.check_integrity(self.prefix, kind, [name])
        ).faults
        assert code in [fault.code for fault in faults], f"{name!r}: {faults}"

    def _assert_repaired(self, kind: str, name: str, *codes: str) -> None:
        """Assert that `check_integrity` reports exactly these faults, and `repair` fixes them."""
        faults = self.transport.perform(
            calls.integrity.check_integrity(self.prefix, kind, [name])
        ).faults
        # A subgroup with a wrong score may also have an inconsistent slot state.
        actual = [fault.code for fault in faults if fault.code != "no-place" or "no-place" in codes]
        assert actual == [*codes], f"{name!r}: {faults}"
        repaired = self.transport.perform(calls.integrity.repair(self.prefix, kind, [name])).faults
        repaired_codes = [fault.code for fault in repaired]
        assert repaired_codes == [fault.code for fault in faults], (
            f"found {faults} but repaired {repaired}"
        )
        remaining = self.transport.perform(
            calls.integrity.check_integrity(self.prefix, kind, [name])
        ).faults
        assert remaining == [], f"faults remain after the repair: {remaining}"
