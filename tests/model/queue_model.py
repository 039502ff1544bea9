"""The complete reference model: delivery, operator actions and the worker registry."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace

from tests.model.delivery_model import DeliveryModel
from tests.model.state import DeadLetter, Group, Message, Suspension, get_subgroup_key


@dataclass
class Job:
    """A bulk job."""

    state: str = "waiting"
    worker: str = ""
    followed: dict[str, str] = field(default_factory=dict)

    @property
    def is_open(self) -> bool:
        """Whether the job is unfinished."""
        return self.state in ("waiting", "running")


@dataclass
class QueueModel(DeliveryModel):
    """The expected behaviour of a queue."""

    log: list[str] = field(default_factory=list)
    """The target group of each audit log entry."""

    jobs: dict[str, Job] = field(default_factory=dict)

    def get_unclaimed_jobs(self) -> list[str]:
        """Return the unfinished jobs that no registered worker is running."""
        jobs = self.jobs.items()
        return [name for name, job in jobs if job.is_open and job.worker not in self.workers]

    def advance(self, name: str, worker: str, state: str, messages: dict[str, str]) -> str:
        """Claim a job and record its progress, or end it."""
        job = self.jobs[name]
        if worker and worker != job.worker and job.worker in self.workers:
            return "taken"
        if not job.is_open:
            return "ended"
        job.worker, job.state = worker or job.worker, state
        job.followed = job.followed | messages if job.is_open else {}
        return "ok"

    def pause(self, name: str) -> bool:
        """Pause a group unless it is already paused or halted."""
        if name in self.suspensions:
            return False
        self.suspensions[name] = Suspension(is_paused=True)
        if name in self.groups:
            self.groups[name].is_parked = False
        return True

    def resume(self, name: str) -> bool:
        """Resume a group and its subgroups."""
        keys = [name, *(subgroup.key for subgroup in self.get_subgroups(name))]
        keys = [key for key in keys if key in self.suspensions]
        for key in keys:
            suspension, group = self.suspensions.pop(key), self.groups.get(key)
            if group and suspension.halted is not None:
                group.reset_head_state()
            if group:
                self.requeue(group)
        return bool(keys)

    def skip(self, name: str, message_id: str) -> str:
        """Dead-letter the first message of a group that is not leased."""
        group = self.groups.get(get_subgroup_key(name, message_id)) or self.groups.get(name)
        if group and group.lease:
            return "leased"
        if not group or group.head.id != message_id:
            return "moved"
        if not self.drop_cancelled(group):
            suspension = self.suspensions.get(group.key)
            if suspension and suspension.halted == "redriven":  # The error is another message's.
                group.reset_head_state()
            self._dead_letter_head(group, "skipped", group.error or "")
        self._remove_from_failure(group.key, [message_id])
        self.clear_halt(group.key)
        group.has_slot = False
        self.requeue(group)
        return "ok"

    def cancel_message(self, message: Message, *, is_task: bool, may_stop: bool) -> str:
        """Remove a message that no lease covers, or else mark a task so that it can't run again."""
        groups = self.with_subgroups(message.group)
        group = next((group for group in groups if message in group.messages), None)
        if self.has_succeeded.get(message.id) or not (group or message.id in self.scheduled):
            return "gone"
        if group and group.lease and message in group.messages[: group.lease.size]:
            if is_task and may_stop:
                message.expires = "passed"
                self.cancelled_tasks.add(message.id)
            return "leased"
        is_scheduled = message.id in self.scheduled or message.id in self.held_messages
        if is_scheduled and self.dedup.get(message.dedup_key, ("",))[0] == message.id:
            del self.dedup[message.dedup_key]
        if group:
            is_head = group.head is message
            group.messages.remove(message)
            self._remove_from_failure(group.key, [message.id])
            if is_head:
                group.reset_head_state()
                self.clear_halt(group.key)
                group.has_slot = False
                self.requeue(group)
        self.unschedule(message)
        self.removed_ids.add(message.id)
        self.counts["cancelled"] += 1
        if is_task:
            self.cancelled_tasks.add(message.id)
            self.prevented_tasks.add(message.id)
        return "ok"

    def set_tier(self, name: str, tier: int) -> bool:
        """Move a group and its subgroups to another tier."""
        groups = list(self.with_subgroups(name))
        for group in groups:
            group.tier = tier
        return bool(groups)

    def release(self, name: str, token: int | None) -> bool:
        """Release the lease with the given token, or all of the group's leases."""
        leased = [group for group in self.with_subgroups(name) if group.lease]
        leased = [g for g in leased if g.lease and token in (None, g.lease.token)]
        for group in leased:
            self.release_lease(group)
            if self.drop_cancelled(group):
                self.requeue(group)
        return bool(leased)

    def recover(
        self,
        worker: str,
        after_token: int,
        *,
        is_dead: bool = False,
        started: Collection[int] | None = None,
    ) -> int:
        """Release the leases that a worker never started, and expire those that crashed it."""
        leased = [group for group in self.groups.values() if group.lease]
        lost = [
            g
            for g in leased
            if g.lease and g.lease.worker == worker and g.lease.token > after_token
        ]
        # Each group moves to the front of its tier, so the earliest claim must move last.
        for group in sorted(lost, key=lambda group: -group.lease.token):
            lease = group.lease
            assert lease
            if is_dead and (started is None or lease.token in started):
                self.end_lease(group)
                continue
            self.refund_rates(group.name, lease.size)
            self.release_lease(group)
            waiting = [
                other.due_step
                for other in self.groups.values()
                if other.tier == group.tier and self.is_waiting(other)
            ]
            group.due_step = min([lease.claim_step, *waiting])
        return len(lost)

    def is_waiting(self, group: Group) -> bool:
        """Return whether a group has a place in line."""
        is_blocked = group.key in self.suspensions or self.is_blocked_by_head(group)
        is_parked = group.is_parked and group.name not in self.widths  # See `is_due`.
        return not (group.lease or is_parked or is_blocked)

    def purge(self, names: Sequence[str]) -> tuple[int, int]:
        """Delete the groups' messages, including leased ones. Return (groups, messages)."""
        counts = [self._purge_group(name) for name in names]
        self.counts["purged"] += sum(counts)
        return sum(count > 0 for count in counts), sum(counts)

    def _purge_group(self, name: str) -> int:
        count = self.depth(name)
        for group in list(self.with_subgroups(name)):
            for message in group.messages:
                self.unschedule(message)
                self.removed_ids.add(message.id)
            group.messages.clear()
            self.batches.pop(group.key, None)
            self.evidence.pop(group.key, None)
            self.remove_group(group)
        self.batches.pop(name, None)
        self.evidence.pop(name, None)
        return count

    def redrive(self, dead_letters: Sequence[DeadLetter], *, to_tail: bool) -> None:
        """Move dead letters back to their groups."""
        if to_tail:
            self.promote()
        self.counts["redriven"] += len(dead_letters)
        for name in dict.fromkeys(dead_letter.group for dead_letter in dead_letters):
            group_letters = [
                dead_letter for dead_letter in dead_letters if dead_letter.group == name
            ]
            for dead_letter in group_letters:
                self.orders.pop(dead_letter.message.id, None)
                if not to_tail:
                    self.orders[dead_letter.message.id] = dead_letter.order
            messages = [
                replace(dead_letter.message, due="", hold=False) for dead_letter in group_letters
            ]
            for dead_letter in group_letters:
                self.dead.remove(dead_letter)
            if not to_tail:
                messages.sort(key=lambda message: self.orders[message.id])
            tiers = [subgroup.tier for subgroup in self.get_subgroups(name)]
            widths = [dead_letter.width for dead_letter in group_letters if dead_letter.width]
            group = self.groups.get(name)
            if widths and widths[0] > 1 and not self.depth(name):
                self.widths[name] = widths[0]
            if group is None:
                tier = tiers[0] if tiers else group_letters[0].tier
                self.groups[name] = Group(name, name, tier, messages, self.step)
            elif to_tail:
                group.messages += messages
            else:
                self._insert_in_order(group, messages)
            if not to_tail and (failure := self.failed_groups.get(name)):
                # A message can go behind others that were redriven before it.
                ids = {*failure.ids, *(message.id for message in messages)}
                failure.ids = [other.id for other in self.groups[name].messages if other.id in ids]
                if any(message.id == failure.head_id for message in messages):
                    del self.failed_groups[name]

    def _insert_in_order(self, group: Group, messages: Sequence[Message]) -> None:
        """Insert each message behind the lease, and behind the redriven ones that preceded it."""
        merged = list(group.messages)
        for message in messages:
            order = self.orders[message.id]
            earlier = [
                position
                for position, other in enumerate(merged, 1)
                if self.orders.get(other.id, order) < order
            ]
            merged.insert(max([*earlier, group.lease.size if group.lease else 0]), message)
        if merged[0] is not group.head:
            if group.is_parked or self.is_blocked_by_head(group):
                self.requeue(group)
            suspension = self.suspensions.get(group.key)
            if suspension and suspension.halted is not None:
                suspension.halted = "redriven"
                group.deliveries, group.failures = 0, 0
            else:
                group.reset_head_state()
        group.messages = merged

    def delete_dead_letters(self, dead_letters: Sequence[DeadLetter], counter: str) -> int:
        """Delete dead letters, increment `counter` and return the number deleted."""
        self.removed_ids |= {dead_letter.message.id for dead_letter in dead_letters}
        self.dead = [dead_letter for dead_letter in self.dead if dead_letter not in dead_letters]
        self.counts[counter] += len(dead_letters)
        return len(dead_letters)

    def trim(self, days: int | None, count: int | None) -> int:
        """Apply the retention limits to the dead letters, and return how many were deleted.

        If there are more than `count`, delete the oldest ones. Otherwise, delete those that are
        older than `days`.
        """
        excess = len(self.dead) - count if count is not None else 0
        if excess > 0:
            return self.delete_dead_letters(self.dead[: min(excess, self.max_trimmed)], "trimmed")
        old = [
            dead_letter
            for dead_letter in self.dead
            if days is not None and dead_letter.age_days > days
        ]
        return self.delete_dead_letters(old, "trimmed")

    def rate(self, name: str, burst: int | str | None) -> int | str | None:
        """Override a rate limit and return the previous override.

        An empty string means that there is no override, so the configured rate applies.
        """
        previous = self.rates.get(name, "")
        if previous == burst:
            return previous
        self.rate_usage.pop(name, None)
        self.rates.pop(name, None)
        if not isinstance(burst, str):
            self.rates[name] = burst
        for group in self.with_subgroups(name):
            if group.is_throttled:
                self.requeue(group)
        return previous

    # Worker registry

    def heartbeat(self, worker: str, fields: dict[str, str], version: int) -> int:
        """Register a worker, remove timed-out workers and return the worker count."""
        self.workers = {name: status for name, status in self.workers.items() if status}
        self.workers[worker] = self.workers.get(worker, {}) | fields
        self.version = self.version or version
        return len(self.workers)

    def depart(self, worker: str) -> None:
        """Remove a worker from the registry."""
        self.workers.pop(worker, None)
