"""Reference model of the documented publishing, delivery and settlement behaviour.

Where several outcomes are valid, `tests.model.claim_checks` validates the server's choice and
applies it to the model.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from groupqueue.core.calls import Settlement
from groupqueue.core.messages import Lease
from groupqueue.exceptions import DedupConflict, GroupFull
from tests.model.state import (
    FRONT,
    FUTURE,
    DeadLetter,
    Evidence,
    Group,
    GroupFailure,
    Message,
    State,
    Suspension,
    get_lease_key,
)

# The "dead" counter is incremented by _dead_letter_head().
COUNTERS = {
    "retry": "retried",
    "crash": "retried",
    "release": "released",
    "halt": "halted",
    "decline": "declined",
}


@dataclass
class DeliveryModel(State):
    """State transitions for publishing, delivering and settling messages."""

    # Publishing

    def publish(
        self, messages: Sequence[Message], *, max_depth: int = 0, arrival: str = "fair"
    ) -> dict[int, str]:
        """Store messages atomically.

        Return a dict that maps the index of each duplicate to the id of the original message. May
        raise DedupConflict or GroupFull.
        """
        dedup, duplicates, new_messages = dict(self.dedup), {}, []
        for index, message in enumerate(messages):
            if message.dedup_key:
                record = (message.id, message.digest)
                if dedup.get(message.dedup_key, ("",))[0] in self.prevented_tasks:
                    del dedup[message.dedup_key]
                original = dedup.setdefault(message.dedup_key, record)
                if original[1] != message.digest and not message.by_key:
                    raise DedupConflict(message.dedup_key, original[0])
                if original != record:
                    duplicates[index] = original[0]
                    continue
            new_messages.append(message)
        self.promote()
        # To preserve order, new messages are deferred behind due messages that await promotion.
        deferred = [
            m for m in new_messages if self.get_due_messages() and not (m.is_delayed or m.hold)
        ]
        immediate = [m for m in new_messages if m.hold or not (m.is_delayed or deferred)]
        for name in dict.fromkeys(message.group for message in immediate):
            depth = len(self.groups[name].messages) if name in self.groups else 0
            added = sum(message.group == name for message in immediate)
            if max_depth and depth + added > max_depth:
                raise GroupFull(name, depth, max_depth)
        self.dedup = dedup
        self.counts.update(published=len(new_messages), duplicates=len(duplicates))
        self.enqueue(immediate, arrival)
        for message in new_messages:
            if message.is_delayed:
                (self.held_messages if message.hold else self.scheduled)[message.id] = message
        for message in deferred:
            self.scheduled[message.id], message.is_due = message, True
        return duplicates

    def enqueue(self, messages: Sequence[Message], arrival: str = "fair") -> None:
        """Append messages to their groups."""
        since = FRONT if arrival == "front" else self.step
        for message in messages:
            name = message.group
            if message.width and (message.width > 1 or name in self.widths):
                self.widths[name] = message.width
            group = self.groups.get(name)
            if group is None:
                tiers = [subgroup.tier for subgroup in self.get_subgroups(name)]
                tier = tiers[0] if tiers else message.tier
                self.groups[name] = Group(name, name, tier, [message], since)
            else:
                group.messages.append(message)

    def promote(self) -> None:
        """Make up to `max_promoted` due messages deliverable, in order of their due times."""
        due = self.get_due_messages()
        due.sort(key=lambda message: (self.due_times[message.id], message.id))
        due = due[: self.max_promoted]
        self.enqueue([message for message in due if message.id in self.scheduled])
        for message in due:
            self.unschedule(message)

    def get_due_messages(self) -> list[Message]:
        """Return the delayed messages that are now due, including those published with `hold`."""
        return [m for m in (*self.scheduled.values(), *self.held_messages.values()) if m.is_due]

    def get_held_in_groups(self) -> list[Message]:
        """Return the held messages, except for due ones that left before they were promoted."""
        return [
            message
            for message in self.held_messages.values()
            if message.group in self.groups and message in self.groups[message.group].messages
        ]

    def cancel(self, message_id: str) -> str:
        """Cancel a delayed message, whether or not it was published with `hold`."""
        message = self.scheduled.get(message_id) or self.held_messages.get(message_id)
        if message is None or (message.hold and message.is_due):
            return "not scheduled"
        if message.hold:
            group = self.groups[message.group]
            is_head = group.head is message
            group.messages.remove(message)
            self._remove_from_failure(group.name, [message_id])
            if is_head:
                group.reset_head_state()
                self.requeue(group)
        self.unschedule(message)
        self.removed_ids.add(message_id)
        self.counts["cancelled"] += 1
        if self.dedup.get(message.dedup_key, ("",))[0] == message_id:
            del self.dedup[message.dedup_key]
        return "ok"

    def reschedule(self, message_id: str, due: str) -> bool:
        """Change when a scheduled message is due."""
        message = self.scheduled.get(message_id) or self.held_messages.get(message_id)
        if message is None or (message.hold and message.is_due):
            return False
        message.is_due = due != FUTURE
        group = self.groups[message.group] if message.hold else None
        if group and group.head is message and not group.lease:
            self.requeue(group)
        return True

    def unschedule(self, message: Message) -> None:
        """Delete a message's scheduling records."""
        for records in (self.scheduled, self.held_messages, self.due_times):
            records.pop(message.id, None)
        message.is_due = False

    # Delivering

    def settle(self, settlements: Sequence[Settlement]) -> list[tuple[str, int]]:
        """Apply settlements. Return the status and remaining group depth for each."""
        results, seen = [], set[str]()
        unsettled = dict(self.groups)
        for settlement in settlements:
            group = self.get_leased_group(settlement.lease)
            is_valid = group is not None and settlement.lease.id in (group.head.id, "")
            has_lease = is_valid and bool(unsettled.pop(get_lease_key(settlement.lease), None))
            self._store_result(settlement, has_lease=has_lease)
        for settlement in settlements:
            key, group = get_lease_key(settlement.lease), self.get_leased_group(settlement.lease)
            if key in seen or not group:
                results.append(("stale", 0))
            elif settlement.lease.id not in (group.head.id, ""):
                results.append(("moved", 0))
            else:
                seen.add(key)
                self._apply_settlement(group, settlement)
                results.append(("ok", len(group.messages)))
        return results

    def _store_result(self, settlement: Settlement, *, has_lease: bool) -> None:
        lease, result = settlement.lease, settlement.result
        group = self.groups.get(get_lease_key(lease))
        if not (result and group and group.head.id == lease.id):
            return
        task_id = result.lease.id
        if task_id in self.cancelled_tasks and not has_lease:
            return
        if any(message.id == task_id for message in group.messages):
            if lease.token < self.results.get(task_id, 0):
                return
            self.results[task_id] = lease.token
            unfinished_ids = [message.id for message in (lease, *lease.rest)][settlement.done :]
            is_declined = settlement.outcome == "decline" and unfinished_ids[0] == task_id
            self.has_succeeded[task_id] = not is_declined

    def _apply_settlement(self, group: Group, settlement: Settlement) -> None:
        outcome, _, value, error, done, topic, *_ = settlement
        assert group.lease
        claimed_step = group.lease.due_step
        if settlement.unused:
            self.refund_rates(group.name, settlement.unused)
        if outcome not in ("ack", "decline") and (
            settlement.is_cancel or group.messages[done].id in self.cancelled_tasks
        ):
            self._settle_cancelled(group, settlement)
            return
        self._count_settlement(settlement)
        self._update_isolation(group.key, settlement)
        if outcome != "ack" and done:
            self._remove_messages(group, done)
            group.deliveries = 1
        if outcome in ("ack", "decline"):
            self._remove_messages(group, done if outcome == "ack" else 1)
        elif outcome == "release":
            group.decrement_deliveries()
            group.is_snoozed |= topic == "snooze" and not group.failures
            if error:
                group.error = error
                self._record_unhandled(group, topic or None)
        elif outcome == "crash":
            group.error = error
            self._record_unhandled(group, None)
        else:
            group.is_snoozed = False
            group.failures += value != "poison"
            group.error = error
            self._record_unhandled(group, None)
        if outcome == "halt":
            self.suspensions.setdefault(group.key, Suspension()).halted = value
        failed = group.head.id if group.messages else ""
        if outcome in ("dead", "dead_group"):
            self._dead_letter_head(group, value, error)
        parent = self.groups.get(group.name)
        if outcome == "dead_group" and parent and parent.messages:
            ids = [message.id for message in parent.messages]
            self.failed_groups[group.name] = GroupFailure(ids, failed)
        is_delayed = outcome in ("retry", "crash", "release") and value.isdigit() and value != "0"
        self.end_lease(group, is_parked=is_delayed)
        if value.startswith("at "):
            group.due_step = claimed_step

    def _settle_cancelled(self, group: Group, settlement: Settlement) -> None:
        task_id = group.messages[settlement.done].id
        has_stopped = settlement.is_cancel and not self.has_succeeded.get(task_id)
        if has_stopped and task_id in self.cancelled_tasks:
            self.prevented_tasks.add(task_id)
        self._count_settlement(settlement)
        if settlement.outcome in COUNTERS:  # A dead letter is only counted when it is stored.
            self.counts[COUNTERS[settlement.outcome]] -= 1
        self._count_cancelled(task_id)
        # The cancelled message is gone, so it needs no isolation.
        self._update_isolation(group.key, settlement, isolates=False)
        self._remove_messages(group, settlement.done + 1)
        self.end_lease(group)

    def _record_unhandled(self, group: Group, topic: str | None) -> None:
        if not group.unhandled:
            group.unhandled_since = self.step
        group.unhandled = topic

    def adopt(self, topic: str) -> int:
        """Resume the groups that had no handler for `topic` and return how many were resumed."""
        waiting = [g for g in self.groups.values() if g.unhandled == topic and not g.lease]
        for group in waiting:
            group.unhandled = None
        adopted = [group for group in waiting if group.key not in self.suspensions]
        for group in adopted:
            group.is_parked = group.is_throttled = False
            group.due_step = min(group.due_step, group.unhandled_since)
        return len(adopted)

    def _count_settlement(self, settlement: Settlement) -> None:
        outcome, lease, _, _, done, *_ = settlement
        self.counts["acked"] += done
        if outcome in COUNTERS:
            self.counts[COUNTERS[outcome]] += 1
        self.counts["released"] += max(0, 1 + len(lease.rest) - done - (outcome != "ack"))

    def _update_isolation(self, key: str, settlement: Settlement, *, isolates: bool = True) -> None:
        lease = settlement.lease
        if lease.is_alone and (evidence := self.evidence.pop(key, None)):
            is_unstarted = settlement.outcome == "release" and str(settlement.value)[:3] == "at "
            if is_unstarted and evidence.token == lease.token:
                self.evidence[key] = Evidence(evidence.id, lease.token, "quarantined")
        if lease.rest or lease.is_alone:
            self._update_batch(key, settlement)
        unfinished = 1 + len(lease.rest) - settlement.done
        is_batch_crash = settlement.outcome == "crash" and unfinished > 1
        if isolates and (settlement.note == "split" or is_batch_crash):
            self.batches.setdefault(key, -unfinished)

    def _update_batch(self, key: str, settlement: Settlement) -> None:
        # After a crash, a batch is retried one message at a time. Track how many are left.
        is_isolated = settlement.lease.is_alone and not settlement.lease.rest
        remaining = abs(self.batches.pop(key, 0)) if is_isolated else 0
        remaining -= settlement.outcome in ("ack", "decline")
        self.batches.pop(key, None)
        if remaining > 0 and settlement.outcome not in ("dead", "dead_group"):
            self.batches[key] = -remaining

    def _remove_messages(self, group: Group, count: int) -> None:
        self.removed_ids |= {message.id for message in group.messages[:count]}
        del group.messages[:count]
        group.reset_head_state()

    def end_lease(self, group: Group, *, is_parked: bool = False) -> None:
        """End the lease of a group."""
        group.lease, group.has_slot = None, False
        self.requeue(group, is_parked=is_parked)

    def renew(self, leases: Sequence[Lease], visibility_ms: int) -> list[Lease]:
        """Renew active leases and return the stale ones."""
        lost = []
        for lease in leases:
            group = self.get_leased_group(lease)
            if group and group.lease:
                group.lease.visibility_ms = visibility_ms
            else:
                lost.append(lease)
        return lost

    def blame(self, lease: Lease, stage: str, error: str) -> tuple[bool, str, str]:
        """Record evidence. Return whether the lease is held, and the previous stage and error."""
        key = get_lease_key(lease)
        group, evidence = self.groups.get(key), self.evidence.get(key)
        is_head = group is not None and group.head.id == lease.id
        is_held = is_head and self.get_leased_group(lease) is not None
        if evidence is None or evidence.id != lease.id:
            evidence = Evidence(lease.id, lease.token, "")
        previous_error = (group and group.error) or ""
        if stage and (is_held or (is_head and error)):
            ending = "proven" if stage == "timeout" else evidence.ending
            self.evidence[key] = Evidence(lease.id, lease.token, stage, ending)
        if group and is_head and error:
            group.error = error
            self._record_unhandled(group, None)
        return is_held, evidence.stage, previous_error

    def _clear_evidence(self, key: str, token: int) -> None:
        if key in self.evidence and self.evidence[key].token == token:
            del self.evidence[key]

    def release_lease(self, group: Group) -> None:
        """Release a lease without counting its delivery."""
        assert group.lease
        group.decrement_deliveries()
        self._clear_evidence(group.key, group.lease.token)
        self.counts["released"] += group.lease.size
        if group.lease.size > 1:
            del self.batches[group.key]
        self.end_lease(group)

    def expire_lease(self, group: Group) -> None:
        """Expire a lease. A message in a concurrent group keeps its slot."""
        group.lease = None
        self.requeue(group)

    def requeue(self, group: Group, *, is_parked: bool = False) -> None:
        """Make a group due or parked as of the current step. Remove the group if it is empty."""
        if not group.messages:
            self.remove_group(group)
            return
        group.due_step, group.is_throttled = self.step, False
        group.is_parked = is_parked and group.key not in self.suspensions

    def remove_group(self, group: Group) -> None:
        """Delete an empty group's state. A group paused by an operator stays paused."""
        self.groups.pop(group.key, None)
        self.failed_groups.pop(group.key, None)
        self.clear_halt(group.key)
        if group.name not in self.groups and not self.get_subgroups(group.name):
            self.widths.pop(group.name, None)

    def clear_halt(self, key: str) -> None:
        """Clear a group's halted state after its first message has been removed."""
        suspension = self.suspensions.get(key)
        if suspension and suspension.halted is not None:
            suspension.halted = None
            if not suspension.is_paused:
                del self.suspensions[key]

    def _dead_letter_head(self, group: Group, reason: str, error: str) -> None:
        message = group.messages.pop(0)
        dead_letter = DeadLetter(
            message,
            group.name,
            group.tier,
            reason,
            error,
            group.deliveries,
            group.failures,
            self.widths.get(group.name),
            self.orders.get(message.id, self.counts["dead"]),
        )
        self.dead.append(dead_letter)
        self.counts["dead"] += 1
        self.unschedule(message)
        group.reset_head_state()

    def dead_letter_next(self, group: Group, message_id: str) -> None:
        """Dead-letter the next message in a group whose first message failed."""
        failure = self.failed_groups[group.key]
        assert group.head.id == message_id == failure.ids[0], "dead-lettered out of order"
        if not self.drop_cancelled(group):
            error = f"queued behind failed message {failure.head_id}"
            self._dead_letter_head(group, "group", error)
        self._remove_from_failure(group.key, [message_id])
        self.requeue(group)

    def drop_expired(self, group: Group, message_id: str) -> None:
        """Drop an expired message from the front of a group."""
        assert group.head.id == message_id, f"{message_id} was dropped but is not the head"
        assert group.head.expires == "passed", f"{message_id} has not expired"
        if not self.drop_cancelled(group):
            self._remove_messages(group, 1)
            self.counts["expired"] += 1
        group.has_slot = False
        self.requeue(group)

    def drop_cancelled(self, group: Group) -> bool:
        """Remove a group's head if it was cancelled during a lease, and return whether it was."""
        if group.head.id not in self.cancelled_tasks:
            return False
        self._count_cancelled(group.head.id)
        self._remove_messages(group, 1)
        return True

    def _count_cancelled(self, task_id: str) -> None:
        self.counts["acked" if self.has_succeeded.get(task_id) else "cancelled"] += 1

    def _remove_from_failure(self, name: str, ids: Sequence[str]) -> None:
        failure = self.failed_groups.get(name)
        if failure:
            failure.ids = [message_id for message_id in failure.ids if message_id not in ids]
            if not failure.ids:
                del self.failed_groups[name]
