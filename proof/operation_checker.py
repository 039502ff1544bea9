"""Check each operation of a shard against the state left by the previous ones."""

from __future__ import annotations

from collections.abc import Callable

from groupqueue.core.messages import Lease, split_element, split_subgroup
from proof import exemptions, history
from proof.command_limits import get_command_limit
from proof.history import Operation, Settlement
from proof.lease_model import LeaseEndRule, Leases, TrackedLease
from proof.message_states import DEAD, DONE, MessageStates, TransitionChecker
from proof.purge_model import predict_purge
from proof.redrive_replies import check_redrive
from proof.retry_turns import check_turns
from proof.violations import Findings, format_group

CALL_RETENTION_US = 590_000_000
"""Minimum time for which the server keeps the record of a publisher's last call."""

# The last argument of these scripts is an idempotency key.
_OPERATOR_SCRIPTS = ("pause", "resume", "stop", "start", "skip", "release", "cancel")
_DEAD_LETTER_OUTCOMES = ("dead", "dead_group")


class OperationChecker:
    """Replays and checks the operations of one shard."""

    def __init__(self, findings: Findings) -> None:
        self.findings = findings
        self.leases = Leases(findings)
        self.states = MessageStates(findings, self.leases)
        self.holds: dict[bytes, set[str]] = {}
        """Each blocked group's state: `paused` or `halted`. The key "" marks a stopped queue."""
        self.calls: dict[bytes, tuple[int, int]] = {}
        """The sequence number and time of each publisher's last call."""
        self.abandoned_fetches: dict[bytes, tuple[int, int]] = {}
        """The number of each worker's last abandoned fetch, and when it was abandoned."""
        self.has_slow_failures = False
        self._last_number = 0
        self._has_costly_features = False
        """Whether the shard has had concurrent groups, rate limits or dead-lettered groups."""

    def replay(self, operation: Operation) -> None:
        """Replay and check the next operation."""
        number, script = operation.number, operation.script
        if number != self._last_number + 1:
            self.findings.report("I1", f"operation {number} follows {self._last_number}", number)
        self._last_number = number
        if operation.error and operation.effects:
            self.findings.report("I8", f"{script} failed after writing: {operation.error}", number)
        self.leases.confirm(operation)
        _Step(self, operation).run()
        self._has_costly_features = self._has_costly_features or _enables_costly_feature(operation)
        limit = get_command_limit(
            operation,
            has_costly_features=self._has_costly_features,
            has_slow_failures=self.has_slow_failures,
        )
        if operation.commands > limit:
            text = f"{script} called {operation.commands} commands; the limit is {limit}"
            self.findings.report("I9", text, number)


class _Step:
    """Replays and checks a single operation."""

    def __init__(self, checker: OperationChecker, operation: Operation) -> None:
        self.checker, self.operation = checker, operation
        self.leases, self.states = checker.leases, checker.states
        self.script, self.args, self.at_us = operation.script, operation.args, operation.at_us
        self.ended: dict[str, str] = {}
        """The new state of each message that an accepted settlement or a purge removes, by id."""
        self.settled: set[bytes] = set()
        """Groups whose settlements were accepted."""
        self.rejected: set[bytes] = set()
        """Groups with a rejected settlement."""

    def run(self) -> None:
        is_repeated = self._is_repeated()
        if is_repeated and self.operation.effects:
            self._report("I8", f"a repeated {self.script} had effects")
        for settlement in history.settlements(self.operation):
            self._settle(settlement)
        if not self.operation.error:
            self._renew()
            self._extend()
            self._blame()
            self._purge_to_cutoff()
        self._check_rejected()
        may_end = LeaseEndRule(self.operation, self.settled)
        self._uncount_released(may_end)
        transitions = TransitionChecker(self.states, self.operation, self.ended)
        for effect in self.operation.effects:
            self.states.lists.apply(effect, self.operation.number, transitions.changes)
            self.leases.apply(effect, self.operation, may_end)
        transitions.check()
        for text in check_redrive(self.operation, self.states.lists, transitions.changes):
            self._report("I3", text)
        self._check_ended()
        granted = history.leases(self.operation)
        if granted:
            self._check_abandoned()
        for lease in granted:
            self._check_delivery(lease)
        for text in check_turns(self.operation, self.leases.counts):
            self._report("I7", text)
        self._apply_controls()

    # Settling ------------------------------------------------------------------------------

    def _settle(self, settlement: Settlement) -> None:
        if settlement.status != "ok":
            self.checker.findings.counts["stale_settles"] += 1
            self.rejected.add(settlement.group)
            return
        group, is_dead_lettered = settlement.group, settlement.outcome in _DEAD_LETTER_OUTCOMES
        done = settlement.done + is_dead_lettered
        ids = self.states.lists.ids(group, max(1, done))
        self._check_settlement(settlement, ids, done)
        self.settled.add(group)
        self.ended |= dict.fromkeys(ids[:done], DONE)
        if is_dead_lettered and ids:
            self.ended[ids[-1]] = DEAD
        if settlement.outcome == "dead_group":
            self._expect_dead_letters(group, done)
        if settlement.outcome == "halt":
            self.checker.holds.setdefault(group, set()).add("halted")
        if settlement.is_slow:
            self.checker.has_slow_failures = True
        self.leases.count_settlement(settlement, self.at_us)

    def _check_settlement(self, settlement: Settlement, ids: list[str], done: int) -> None:
        """Check that an accepted settlement matches the lease's token and messages."""
        group = settlement.group
        subject = f"{settlement.outcome} of {format_group(group)} under token {settlement.token}"
        held = self.leases.current.get(group)
        if not self._is_valid(held, settlement.token):
            is_held = held is not None and not held.is_expired(self.at_us)
            holder = f"{held.token} holds it" if held and is_held else "no lease holds it"
            self._report("I5", f"{subject} was accepted, but {holder}")
        elif group in self.settled:
            self._report("I5", f"{subject} was accepted twice in one call")
        matches_any_head = settlement.outcome == "release" and not settlement.id and not done
        if ids and matches_any_head:
            if self._is_valid(held, settlement.token):
                self.checker.findings.excuse(exemptions.ANY_HEAD)
        elif ids[:1] != [settlement.id]:
            head = ids[0] if ids else "nothing"
            text = f"{subject} was accepted for message {settlement.id}, but {head} is the head"
            self._report("I5", text)
        elif held is not None and not set(ids[:done]) <= set(held.ids):
            self._report("I1", f"{subject} ended messages that were not leased: {ids[:done]}")

    def _check_rejected(self) -> None:
        """Check that rejected settlements had no effect."""
        is_single_settlement = self.script in ("ack", "nack")
        for effect in self.operation.effects:
            kind, _, group = effect.key.partition(b":")
            is_touched = kind in (b"q", b"lock") and effect.command not in ("RPUSH", "SET")
            is_leased_by_other = (
                is_touched and self.leases.get_active(group, self.at_us) is not None
            )
            if group in self.rejected - self.settled and (
                is_single_settlement or is_leased_by_other
            ):
                text = f"{effect.command} of {effect.key.decode(errors='backslashreplace')}"
                self._report(
                    "I5", f"a rejected settlement of {format_group(group)} had an effect: {text}"
                )

    def _check_ended(self) -> None:
        """Check that a lease is no longer active after an accepted settlement or a purge."""
        purged = self.args[3:] if self.script == "purge" else ()
        for group in {*self.settled, *purged}:
            held = self.leases.current.get(group)
            if held and held.number != self.operation.number and held.is_active(self.at_us):
                text = (
                    f"the lease of {format_group(group)} under token {held.token} is still active"
                )
                self._report("I4", f"{text} after {self.script}")

    def _expect_dead_letters(self, group: bytes, done: int) -> None:
        """Record that the group's remaining messages must also be dead-lettered."""
        parent, message_id = split_subgroup(group)
        waiting = self.states.lists.ids(parent, len(self.states.lists.groups.get(parent, ())))
        self.states.pending_dead_letters[parent] = set(waiting if message_id else waiting[done:])
        for failed_id in self.states.lists.ids(group, done)[-1:]:
            self.states.failed_heads[parent] = failed_id

    def _renew(self) -> None:
        if self.script != "renew":
            return
        extended = {effect.key[5:] for effect in self.operation.effects if effect.reply}
        statuses = enumerate(self.operation.reply)
        accepted = {self.args[2 + index * 2] for index, status in statuses if status == b"ok"}
        for index, status in enumerate(self.operation.reply):
            group, token = self.args[2 + index * 2], int(self.args[3 + index * 2])
            is_ok, subject = (
                status == b"ok",
                f"a renewal of {format_group(group)} under token {token}",
            )
            if is_ok and not self._is_valid(self.leases.current.get(group), token):
                self._report("I5", f"{subject} was accepted but does not match the lease")
            if is_ok and group not in extended:
                self._report("I4", f"{subject} was accepted but had no effect")
            if not is_ok and group in extended - accepted:
                self._report("I5", f"{subject} was rejected but had an effect")

    def _extend(self) -> None:
        if self.script != "extend":
            return
        for number, *elements in self.operation.reply:
            group, token = self.args[2 + number * 4], int(self.args[3 + number * 4])
            held = self.leases.current.get(group)
            if held is None or not self._is_valid(held, token):
                text = f"an extension of {format_group(group)} under token {token} was accepted"
                self._report("I5", f"{text} but does not match the lease")
            elif elements != [b""]:
                added = [split_element(element)[0] for element in elements]
                held.ids += added
                self._check_leased_messages(held, added)

    def _blame(self) -> None:
        if self.script != "blame":
            return
        group, token, message_id = self.args[0], int(self.args[1]), self.args[2]
        held = self.leases.current.get(group)
        is_head = self.states.lists.ids(group, 1) == [history.get_message_id(message_id)]
        subject = f"the lease of {format_group(group)} under token {token}"
        if self.operation.reply[0]:
            if not (is_head and self._is_valid(held, token)):
                self._report("I5", f"blame reported {subject} as held, but it is not")
            elif held is not None:
                held.is_suspect = True
                if self.args[6:7] == (b"stopping",):
                    self.leases.counts[group].crashes_at_stop = held.crashes
        elif is_head and held is not None and held.token == token and held.is_active(self.at_us):
            self._report("I5", f"blame reported {subject} as lost, but it is active")

    def _uncount_released(self, may_end: LeaseEndRule) -> None:
        """Subtract the deliveries of released leases from the delivery counts."""
        if self.script not in ("release", "recover"):
            return
        for effect in self.operation.effects:
            held = self.leases.current.get(effect.key[5:])
            if effect.command == "DEL" and held and may_end(held) and not self._is_crashed(held):
                self.leases.counts[held.group].undo_delivery()

    def _is_crashed(self, held: TrackedLease) -> bool:
        """Return whether this call reports that a worker died while running the lease."""
        if self.script != "recover" or self.args[4] != b"1":
            return False
        return self.args[5] == b"all" or b"%d" % held.token in self.args[5].split()

    def _is_valid(self, held: TrackedLease | None, token: int) -> bool:
        return held is not None and held.token == token and not held.is_expired(self.at_us)

    # Claiming -------------------------------------------------------------------------------

    def _check_abandoned(self) -> None:
        """Check that a fetch claims nothing if it arrives after its worker has given up on it."""
        upto, at_us = self.checker.abandoned_fetches.get(self.args[0], (0, 0))
        number = int(self.args[1]) if self.script == "fetch" else 0
        if not 0 < number <= upto:
            return
        if self.at_us - at_us >= CALL_RETENTION_US:
            self.checker.findings.excuse(exemptions.LATE_FETCH)
        else:
            self._report(
                "I8", f"fetch {number} of {self.args[0]!r} leased groups after it was abandoned"
            )

    def _check_delivery(self, lease: Lease) -> None:
        """Check a lease that was returned to a worker."""
        if held := self.leases.record_delivery(lease, self.operation):
            self._check_leased_messages(held, held.ids)

    def _check_leased_messages(self, held: TrackedLease, added: list[str]) -> None:
        states, group = self.states, held.group
        heads = states.lists.ids(group, len(held.ids))
        if heads != held.ids:
            text = f"{held.ids} were leased from {format_group(group)}, which begins with {heads}"
            self._report("I3", text)
        first = states.order.first(group)
        if first is not None and first != held.ids[0]:
            text = (
                f"message {held.ids[0]} of {format_group(group)}"
                f" was leased before {first} had ended"
            )
            self._report("I3", text, count="out_of_order")
        for tracked in filter(None, map(states.messages.get, added)):
            counter = "redelivered" if tracked.deliveries else "delivered"
            self.checker.findings.counts[counter] += 1
            tracked.deliveries += 1
        for key in {group, split_subgroup(group)[0], b""}:
            if reasons := self.checker.holds.get(key):
                self._report(
                    "I7", f"{format_group(group)} was leased while {' and '.join(sorted(reasons))}"
                )

    # Repeated calls and operator actions ------------------------------------------------

    def _is_repeated(self) -> bool:
        """Check the server's duplicate detection and return whether the call was a duplicate."""
        caller, sequence = b"", 1
        if self.script in ("publish", "publish_with"):
            caller, sequence = self.args[0], int(self.args[1])
        elif self.script in _OPERATOR_SCRIPTS:
            caller = self.args[-1]
        if not caller or self.operation.error:
            return False
        last, last_us = self.checker.calls.get(caller, (0, 0))
        status, subject = self.operation.status, f"{self.script} {sequence} under {caller!r}"
        if sequence <= last and status != b"repeated":
            if self.at_us - last_us >= CALL_RETENTION_US:
                self.checker.findings.excuse(exemptions.LATE_REPEAT)
            else:
                self._report("I8", f"{subject} had already run but returned {status!r}")
        if status == b"repeated" and sequence > last:
            self._report("I8", f"{subject} was wrongly treated as a repeat")
        if status == b"ok":
            self.checker.calls[caller] = (sequence, self.at_us)
        return status == b"repeated"

    def _apply_controls(self) -> None:
        """Track pauses, halts, stops, cancellations and abandoned fetches."""
        if self.script == "recover" and self.args[2] != b"0" and not self.operation.error:
            self.checker.abandoned_fetches[self.args[0]] = (int(self.args[2]), self.at_us)
        if self.script == "purge":
            self._purge(set(self.args[3:]))
        if self.operation.status != b"ok":
            return
        holds = self.checker.holds
        match self.script:
            case "pause":
                holds.setdefault(self.args[0], set()).add("paused")
            case "stop":
                holds.setdefault(b"", set()).add("stopped")
            case "start":
                holds.pop(b"", None)
            case "resume":
                self._resume(self.args[0])
            case "cancel":
                self.states.release_dedup_key(self.args[0].decode(errors="replace"))
            case "skip":
                drained = self.states.lists.groups
                self._end_halts(lambda group: group not in drained or group == self.args[0])

    def _resume(self, parent: bytes) -> None:
        """Resume a group and its subgroups, and reset the halted messages' delivery counts."""
        holds = self.checker.holds
        for group in [key for key in holds if parent in (key, split_subgroup(key)[0])]:
            if "halted" in holds.pop(group):
                self.leases.counts.pop(group, None)

    def _purge(self, purged: set[bytes]) -> None:
        self._end_halts(lambda group: bool({group, split_subgroup(group)[0]} & purged))
        for group in purged:
            self.states.pending_dead_letters.pop(group, None)

    def _purge_to_cutoff(self) -> None:
        """Record which messages the call must delete, and whether it pauses their group."""
        if self.script != "purge_to_cutoff":
            return
        group, _cutoff, key, _leased = self.args
        if key in self.checker.calls:  # A repeat must delete nothing.
            return
        lists, holds = self.states.lists, self.checker.holds
        is_halted = "halted" in holds.get(group, ())
        purge = predict_purge(self.operation, lists, self.leases, is_halted=is_halted)
        if purge.deleted_ids:
            self.checker.calls[key] = (1, self.at_us)
        self.ended |= dict.fromkeys(purge.deleted_ids, "purged")
        losing_head = {name for name in lists.groups if lists.ids(name, 1)[0] in purge.deleted_ids}
        for name in losing_head:
            self.leases.counts.pop(name, None)
        self._end_halts(lambda name: name in losing_head)
        if purge.pauses:
            holds[group] = {"paused"}

    def _end_halts(self, matches: Callable[[bytes], bool]) -> None:
        """Clear the halted state of matching groups. Paused groups stay paused."""
        for group, reasons in list(self.checker.holds.items()):
            if "halted" in reasons and matches(group):
                reasons.discard("halted")
                if not reasons:
                    del self.checker.holds[group]

    def _report(self, invariant: str, text: str, *, count: str = "") -> None:
        self.checker.findings.report(invariant, text, self.operation.number, count=count)


def _enables_costly_feature(operation: Operation) -> bool:
    """Return whether an operation enables a feature that makes later scripts run more commands."""
    if operation.script in ("rate", "redrive"):
        return True
    if operation.script == "fetch":
        has_rates = operation.args[9] or operation.args[10]
        settlements = history.settlements(operation)
        return bool(has_rates) or any(
            settlement.outcome == "dead_group" for settlement in settlements
        )
    return any(effect.key == b"wide" for effect in operation.effects)
