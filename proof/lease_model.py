"""Track a shard's leases and delivery counts while its history is replayed."""

from __future__ import annotations

import math
from collections import defaultdict
from dataclasses import dataclass, field

from groupqueue.core.messages import Lease, split_subgroup
from proof.history import Effect, Operation, Settlement
from proof.violations import Findings, format_group

CLOCK_TOLERANCE_US = 5_000
"""Tolerance between the time that a script reads and the time that Redis uses to expire keys."""


@dataclass(slots=True, eq=False)
class TrackedLease:
    """A lease reconstructed from the history."""

    group: bytes
    token: int
    worker: bytes
    number: int
    """Number of the operation that granted the lease."""
    at_us: int
    visibility_us: int
    deadline_us: float
    ids: list[str] = field(default_factory=list)
    """The message ids returned to the worker. Empty if the lease was never returned."""
    crashes: int = 0
    """The crash count of the first message, as returned to the worker."""
    outages: int = 0
    """How many of its failures were transient errors, which don't count towards its attempts."""
    is_suspect: bool = False
    """Whether the worker checked the evidence against the first message with `blame`."""
    ended_us: float = math.inf

    def is_expired(self, at_us: int) -> bool:
        """Return whether the lease has definitely expired, given the clock tolerance."""
        return at_us > self.deadline_us + CLOCK_TOLERANCE_US

    def is_active(self, at_us: int) -> bool:
        """Return whether the lease is definitely still valid, given the clock tolerance."""
        return at_us < self.deadline_us - CLOCK_TOLERANCE_US


@dataclass(slots=True)
class DeliveryCounts:
    """Delivery and failure counts of a group's first message."""

    deliveries: int = 0
    failures: int = 0
    outages: int = 0
    crashes_at_stop: int | None = None
    """The crash count when the message's worker was asked to stop, until the next claim."""
    slow_since_ms: int | None = None
    """The time of the message's first slow failure, after which its deliveries may use turns."""
    needs_turn: bool = False
    """Whether they must use turns."""

    def undo_delivery(self) -> None:
        self.deliveries = max(0, self.deliveries - 1)


class Leases:
    """The locks and delivery counts of one shard."""

    def __init__(self, findings: Findings) -> None:
        self._findings = findings
        self.current: dict[bytes, TrackedLease] = {}
        """Leases by group, including expired ones that have not been deleted or replaced."""
        self.all: list[TrackedLease] = []
        self.last_token = 0
        """The last token returned to a worker. A token that only locked a group while its expired
        messages were dropped may be reused."""
        self.counts: defaultdict[bytes, DeliveryCounts] = defaultdict(DeliveryCounts)
        self.widths: dict[bytes, int] = {}
        self._in_flight: defaultdict[bytes, set[bytes]] = defaultdict(set)
        self._over_capacity: set[bytes] = set()

    def get_active(self, group: bytes, at_us: int) -> TrackedLease | None:
        """Return a group's active lease, or None."""
        held = self.current.get(group)
        return held if held is not None and held.is_active(at_us) else None

    def confirm(self, operation: Operation) -> None:
        """Stop a lease from counting as expired if the server still had its lock.

        The clock of Redis 7.0 advances during a script. If the server stalls there, a lock
        outlasts the deadline that follows from the script's time.
        """
        for group, token in operation.locks:
            held = self.current.get(group)
            if held is not None and token == b"%d" % held.token:
                held.deadline_us = max(held.deadline_us, operation.at_us - CLOCK_TOLERANCE_US)

    def apply(self, effect: Effect, operation: Operation, may_end: LeaseEndRule) -> None:
        """Replay a command on a lock or on the hash of group widths."""
        kind, _, group = effect.key.partition(b":")
        if effect.key == b"wide":
            self._apply_to_widths(effect)
        elif kind != b"lock":
            return
        elif effect.command == "SET":
            self._begin(group, effect, operation)
        elif effect.command in ("DEL", "UNLINK"):
            self._end(group, operation, may_end)
        elif effect.command == "PEXPIRE":
            self._extend(group, effect, operation)
        else:
            self._findings.report(
                "I4",
                f"unexpected {effect.command} on the lock of {format_group(group)}",
                operation.number,
            )

    def _begin(self, group: bytes, effect: Effect, operation: Operation) -> None:
        if effect.reply != b"OK":
            return
        report, number, at_us = self._findings.report, operation.number, operation.at_us
        token, options = int(effect.arguments[0]), effect.arguments[1:]
        duration_ms = int(options[options.index(b"PX") + 1]) if b"PX" in options else math.inf
        is_fetch = operation.script == "fetch"
        requested_ms = (
            int(operation.args[2 if is_fetch else 1])
            if is_fetch or operation.script == "claim"
            else 0
        )
        previous = self.current.get(group)
        if previous is not None and previous.is_active(at_us):
            text = f"{format_group(group)} was leased again while token {previous.token} held it"
            report("I4", text, previous.number, number, count="double_leases")
        if not requested_ms:
            report("I4", f"{format_group(group)} was leased by {operation.script}", number)
        if token <= self.last_token:
            text = f"{format_group(group)} was leased under token {token} after {self.last_token}"
            report("I5", text, number)
        if duration_ms > requested_ms:
            text = f"the lease of {format_group(group)} lasts {duration_ms} ms, not {requested_ms}"
            report("I10", text, number)
        if previous is not None:
            previous.ended_us = min(previous.ended_us, at_us)
        held = TrackedLease(
            group, token, operation.args[0], number, at_us,
            visibility_us=requested_ms * 1000, deadline_us=at_us + duration_ms * 1000,
        )  # fmt: skip
        self.current[group] = held
        self.all.append(held)

    def _end(self, group: bytes, operation: Operation, may_end: LeaseEndRule) -> None:
        held = self.current.get(group)
        self._release_slot(group)
        if held is None:
            return
        if held.is_active(operation.at_us) and not may_end(held):
            text = (
                f"{operation.script} ended the lease of {format_group(group)}"
                f" under token {held.token}"
            )
            self._findings.report("I4", text, held.number, operation.number)
        held.ended_us = min(held.ended_us, operation.at_us)
        del self.current[group]

    def _extend(self, group: bytes, effect: Effect, operation: Operation) -> None:
        held = self.current.get(group)
        if held is None or not effect.reply or operation.script not in ("renew", "repair"):
            if effect.reply:
                text = f"{operation.script} changed how long {format_group(group)} is leased"
                self._findings.report("I10", text, operation.number)
            return
        duration_ms = int(effect.arguments[0])
        if operation.script == "renew":
            requested_ms = int(operation.args[0])
            if duration_ms > requested_ms:
                text = (
                    f"the lease of {format_group(group)}"
                    f" was renewed for {duration_ms} ms, not {requested_ms}"
                )
                self._findings.report("I10", text, operation.number)
            held.visibility_us = requested_ms * 1000
        held.deadline_us = operation.at_us + duration_ms * 1000

    def record_delivery(self, lease: Lease, operation: Operation) -> TrackedLease | None:
        """Check a lease returned to a worker, and return the matching tracked lease, if any."""
        group, report, number = lease.key, self._findings.report, operation.number
        held = self.current.get(group)
        if held is None or held.number != number or held.token != lease.token:
            text = (
                f"a lease of {format_group(group)}"
                f" under token {lease.token} that is not on the server"
            )
            report("I4", f"the worker received {text}", number)
            return None
        self.last_token = max(self.last_token, lease.token)
        count = self.counts[group]
        count.deliveries += 1
        # A crash after a stop request is an interruption, unless a timeout was recorded.
        if count.crashes_at_stop == lease.crashes == count.deliveries - count.failures - 2:
            count.undo_delivery()
        count.crashes_at_stop = None
        if (lease.deliveries, lease.failures) != (count.deliveries, count.failures):
            actual = f"{lease.deliveries} deliveries and {lease.failures} failures"
            text = f"message {lease.id} of {format_group(group)} was returned with {actual}"
            report("I7", f"{text}, expected {count.deliveries} and {count.failures}", number)
            count.deliveries, count.failures = lease.deliveries, lease.failures
        held.ids = [lease.id, *(message.id for message in lease.rest)]
        held.crashes = lease.crashes
        held.outages = count.outages
        if lease.lane:
            self._acquire_slot(group, operation)
        return held

    def _acquire_slot(self, group: bytes, operation: Operation) -> None:
        parent, _ = split_subgroup(group)
        in_flight = self._in_flight[parent]
        in_flight.add(group)
        active_count = sum(self.get_active(key, operation.at_us) is not None for key in in_flight)
        width = self.widths.get(parent, 0)
        if active_count > width and parent not in self._over_capacity:
            text = (
                f"{active_count} messages of {format_group(parent)}"
                f" are in flight; its width is {width}"
            )
            self._findings.report("I4", text, operation.number)

    def _release_slot(self, group: bytes) -> None:
        parent, message_id = split_subgroup(group)
        if not message_id:
            return
        in_flight = self._in_flight[parent]
        in_flight.discard(group)
        if len(in_flight) <= self.widths.get(parent, 0):
            self._over_capacity.discard(parent)

    def _apply_to_widths(self, effect: Effect) -> None:
        if effect.command == "HSET":
            parent, width = effect.arguments[0], int(effect.arguments[1])
            if len(self._in_flight[parent]) > width:
                # Messages that are already in flight may exceed the lowered width.
                self._over_capacity.add(parent)
            self.widths[parent] = width
        for parent in effect.arguments if effect.command == "HDEL" else ():
            self.widths.pop(parent, None)
            self._over_capacity.discard(parent)
            self._in_flight.pop(parent, None)

    def count_settlement(self, settlement: Settlement, at_us: int) -> None:
        """Update the first message's counters after an accepted settlement."""
        group, outcome = settlement.group, settlement.outcome
        if outcome in ("ack", "dead", "dead_group"):
            self.counts.pop(group, None)
            return
        if settlement.done:
            self.counts[group] = DeliveryCounts(deliveries=1)
        if outcome == "release":
            self.counts[group].undo_delivery()
        elif outcome != "crash" and not (outcome == "halt" and settlement.value == b"poison"):
            self.counts[group].failures += 1
        count = self.counts[group]
        if outcome == "retry" and settlement.note in (b"outage", b"outage slow"):
            count.outages += 1
        if settlement.is_slow:
            count.slow_since_ms = count.slow_since_ms or at_us // 1000
            # A release stores no error, and a shard without errors ignores slow failures.
            count.needs_turn = count.needs_turn or outcome != "release"
        elif outcome == "halt" or settlement.note == b"snooze":
            count.slow_since_ms = None
            count.needs_turn = False

    def start(self, parent: bytes, group: bytes) -> None:
        """Move a message's counters from its concurrent group to its subgroup when it starts."""
        if parent in self.counts:
            self.counts[group] = self.counts.pop(parent)
            self.counts[group].needs_turn = False  # The record of a slow failure doesn't move.


class LeaseEndRule:
    """Decides whether an operation is allowed to end an active lease."""

    def __init__(self, operation: Operation, settled: set[bytes]) -> None:
        self._operation, self._settled = operation, settled

    def __call__(self, held: TrackedLease) -> bool:
        operation, args = self._operation, self._operation.args
        parent, _ = split_subgroup(held.group)
        match operation.script:
            case "fetch" | "claim" | "ack" | "nack":
                # A claim may end the lease that it created only if all its messages had expired.
                return held.number == operation.number or held.group in self._settled
            case "recover":
                return held.worker == args[0] and held.token > int(args[1])
            case "release":
                is_named = args[0] in (parent, held.group)
                return is_named and args[1] in (b"", b"%d" % held.token)
            case "purge":
                return parent in args[3:] or held.group in args[3:]
            case "purge_to_cutoff":
                return parent == args[0] and args[3] == b"delete"
        return operation.script == "repair"
