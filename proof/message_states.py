"""Track the state of each message and check that every transition is allowed."""

from __future__ import annotations

from dataclasses import dataclass

from groupqueue.core.messages import split_element, split_subgroup
from proof import history
from proof.history import Operation, SentMessage, get_message_id, parse_entry_id
from proof.lease_model import Leases
from proof.order_model import Changes, ExpectedOrder, Lists, Move
from proof.redrive_replies import MAX_REDRIVE_DEPTH
from proof.violations import Findings, format_group

WAITING, SCHEDULED, DEAD, DONE, LOST = "waiting", "scheduled", "dead", "done", "lost"
CLOCK_TOLERANCE_US = 1_000_000
"""Tolerance for the expiry of dedup keys, because server clocks may differ."""


@dataclass(slots=True, eq=False)
class TrackedMessage:
    """A message and its current state."""

    id: str
    group: bytes
    state: str
    """`waiting`, `scheduled`, `dead`, or a final state such as `done`, `expired` or `lost`."""
    number: int
    """Number of the operation that set the state."""
    deliveries: int = 0


class MessageStates:
    """All messages of a shard."""

    def __init__(self, findings: Findings, leases: Leases) -> None:
        self.findings, self.leases = findings, leases
        self.lists = Lists(findings)
        self.order = ExpectedOrder()
        self.messages: dict[str, TrackedMessage] = {}
        self.duplicates: set[str] = set()
        """Ids of the messages that were skipped as duplicates."""
        self.dead_letters: dict[bytes, str] = {}
        """Message ids by dead letter entry id."""
        self.pending_dead_letters: dict[bytes, set[str]] = {}
        """Messages to be dead-lettered because the first message in their group failed."""
        self.failed_heads: dict[bytes, str] = {}
        """The id of that first message."""
        self.dead_orders: dict[str, tuple[int, int]] = {}
        """Sorts messages by when they were first dead-lettered, or else after a tail redrive."""
        self.front_redriven: set[str] = set()
        """Ids of the messages whose last redrive was to the front."""
        self.keys: dict[bytes, tuple[str, int]] = {}
        """The message id and expiry time of each dedup key."""

    def set_state(self, message_id: str, group: bytes, state: str, number: int) -> None:
        tracked = self.messages.get(message_id)
        if tracked is None:
            self.messages[message_id] = TrackedMessage(message_id, group, state, number)
        else:
            tracked.state, tracked.number = state, number
        if state not in (WAITING, SCHEDULED):
            self.order.forget(message_id)

    def is_waiting(self, message_id: str) -> bool:
        """Return whether a message is in a group's list."""
        tracked = self.messages.get(message_id)
        return tracked is not None and tracked.state == WAITING

    def release_dedup_key(self, message_id: str) -> None:
        """Release the dedup key of a cancelled message."""
        self.keys = {key: entry for key, entry in self.keys.items() if entry[0] != message_id}


class TransitionChecker:
    """Checks the state transitions of one operation.

    `ended` maps the ids of the messages that the operation settled or purged to their new states.
    """

    def __init__(self, states: MessageStates, operation: Operation, ended: dict[str, str]) -> None:
        self.states, self.operation, self.ended = states, operation, ended
        self.number, self.script, self.args = operation.number, operation.script, operation.args
        self.at_us = operation.at_us
        self.changes = Changes()
        self.sent = {message.id: message for message in history.get_sent_messages(operation)}
        self._allowed_heads = self._find_leased() if operation.script == "redrive" else {}

    def check(self) -> None:
        """Update and check the message states. Call this after applying all effects."""
        states, changes = self.states, self.changes
        for message_id, last in {move.id: move for move in changes.moves}.items():
            if not last.is_join:
                states.order.forget(message_id)
        published = self._check_publish()
        removed = self._check_moves(published)
        self._check_expired(removed)
        for move in removed.values():
            self._check_removed(move)
        for message_id, state in self.ended.items():
            if message_id not in removed:
                self._report("I1", f"message {message_id} is {state} but still queued")
        for message_id, dead_letter in changes.dead_letters.items():
            states.dead_letters[dead_letter.entry] = message_id
            if message_id not in states.front_redriven:
                states.dead_orders[message_id] = parse_entry_id(dead_letter.entry)
            if message_id not in removed or removed[message_id].element != dead_letter.element:
                self._report("I1", f"message {message_id} was dead-lettered but not removed")
            elif dead_letter.group != split_subgroup(removed[message_id].group)[0]:
                text = (
                    f"message {message_id} of {format_group(removed[message_id].group)}"
                    " was dead-lettered under"
                )
                self._report("I1", f"{text} {format_group(dead_letter.group)}")
        for message_id in changes.scheduled.keys() - published:
            self._report("I8", f"message {message_id} was scheduled by {self.script}")
        for entry, element in changes.removed_dead_letters.items():
            self._remove_dead_letter(entry, element)
        for message_id, data in changes.unscheduled.items():
            self._unschedule(message_id, history.parse_scheduled(data).group)
        self._update_order()

    def _check_moves(self, published: set[str]) -> dict[str, Move]:
        """Check the messages that were added to lists or moved between them.

        Return the messages that were removed from a list and not added to another.
        """
        removed: dict[str, Move] = {}
        redriven = {
            get_message_id(element): element
            for element in self.changes.removed_dead_letters.values()
        }
        may_join = {*published, *self.changes.unscheduled, *redriven}
        for move in self.changes.moves:
            if not move.is_join:
                if move.id in removed:
                    self._report("I8", f"message {move.id} left {format_group(move.group)} twice")
                removed[move.id] = move
            elif move.id in removed:
                self._check_moved(removed.pop(move.id), move)
            elif move.id in may_join:
                self._check_added(move, redriven)
            else:
                text = f"message {move.id} was added to {format_group(move.group)} by {self.script}"
                self._report("I8", text)
                self._set_state(move.id, move.group, WAITING)
        return removed

    # Added messages -----------------------------------------------------------------------

    def _check_publish(self) -> set[str]:
        """Check a successful publish and return the ids of the messages that it may store."""
        if self.operation.status != b"ok":
            return set()
        duplicates = history.duplicates(self.operation)
        joined = {move.id for move in self.changes.moves}
        for message in self.sent.values():
            if message.number in duplicates:
                self._check_duplicate(message, duplicates[message.number])
                continue
            self._use_dedup_key(message)
            subject = f"message {message.id} of {format_group(message.group)}"
            if message.id in self.states.messages:
                self._report("I8", f"{subject} was published again")
            elif message.is_scheduled and message.id in self.changes.scheduled:
                stored = history.parse_scheduled(self.changes.scheduled[message.id])
                self._check_stored(message, stored.group, stored.element)
                self._set_state(message.id, message.group, SCHEDULED)
            elif message.id not in joined:
                self._report("I1", f"{subject} was published but not stored", count="lost")
                self._set_state(message.id, message.group, LOST)
        return {message.id for message in self.sent.values() if message.number not in duplicates}

    def _check_duplicate(self, message: SentMessage, first: str) -> None:
        self.states.duplicates.add(message.id)
        text = f"message {message.id} was skipped as a duplicate of {first}"
        if first not in self.states.messages and first not in self.sent:
            self._report("I8", f"{text}, which was not published")
            return
        owner_id, until_us = self.states.keys.get(message.dedup_key, ("", 0))
        if owner_id != first:
            self._report("I1", f"{text}, which has a different dedup key", count="lost")
        elif self.at_us > until_us + CLOCK_TOLERANCE_US:
            self._report("I1", f"{text}, whose dedup key had expired", count="lost")

    def _use_dedup_key(self, message: SentMessage) -> None:
        if not message.dedup_key:
            return
        first, until_us = self.states.keys.get(message.dedup_key, ("", 0))
        if first not in ("", message.id) and self.at_us < until_us - CLOCK_TOLERANCE_US:
            self._report("I8", f"messages {first} and {message.id} share a dedup key")
        ends_us = self.at_us + message.dedup_ms * 1000
        self.states.keys[message.dedup_key] = (message.id, ends_us)

    def _check_added(self, move: Move, redriven: dict[str, bytes]) -> None:
        """Check a message that was added to a list because it was published, due or redriven."""
        message_id, (group, _) = move.id, split_subgroup(move.group)
        tracked = self.states.messages.get(message_id)
        if message_id in self.sent:
            self._check_stored(self.sent[message_id], move.group, move.element)
        elif message_id in self.changes.unscheduled:
            expected = history.parse_scheduled(self.changes.unscheduled[message_id])
            self._check_unchanged(expected.group, expected.element, move)
        else:
            self._check_unchanged(tracked.group if tracked else group, redriven[message_id], move)
        if self.states.is_waiting(message_id):
            self._report(
                "I8", f"message {message_id} is queued in {format_group(move.group)} twice"
            )
        self._set_state(message_id, group, WAITING)

    def _check_stored(self, message: SentMessage, group: bytes, element: bytes) -> None:
        """Check that the stored group, body and expiry match the published ones."""
        _, _, expires_ms, body = split_element(element)
        requested_ms = message.expires_ms
        expected_expiry_ms = 0 if requested_ms is None else self.at_us // 1000 + requested_ms
        if (group, body, expires_ms) != (message.group, message.body, expected_expiry_ms):
            text = (
                f"message {message.id} differs from the one published"
                f" to {format_group(message.group)}"
            )
            self._report("I1", text)

    def _check_unchanged(self, group: bytes, element: bytes, move: Move) -> None:
        """Check that a scheduled or redriven message joins its original group unmodified."""
        if (move.group, move.element) != (group, element):
            self._report("I1", f"message {move.id} changed when joining {format_group(group)}")

    def _check_moved(self, source: Move, joined: Move) -> None:
        """Check that a message was moved only by a redrive or a purge, or into a subgroup."""
        parent, message_id = split_subgroup(joined.group)
        is_start = parent == source.group and message_id.decode(errors="replace") == source.id
        if is_start and self.script in ("fetch", "claim"):
            self._check_started(source, joined.group)
        elif self.script not in ("redrive", "purge_to_cutoff") or source.group != joined.group:
            text = f"{self.script} moved message {source.id} of {format_group(source.group)}"
            self._report("I3", text)

    def _check_started(self, source: Move, group: bytes) -> None:
        states, parent = self.states, source.group
        first = states.order.first(parent)
        if first not in (source.id, None):
            text = f"message {source.id} of {format_group(parent)} was started before {first}"
            self._report("I3", text, count="out_of_order")
        if states.leases.get_active(parent, self.at_us):
            text = f"a message of {format_group(parent)} was started while the group was leased"
            self._report("I4", text)
        states.order.forget(source.id)
        states.leases.start(parent, group)

    # Removed messages ---------------------------------------------------------------------

    def _check_expired(self, removed: dict[str, Move]) -> None:
        """Check that a fetch reports its expired messages, with the errors of failed heads."""
        if self.script != "fetch" or self.operation.error:
            return
        expired = [
            move
            for move in removed.values()
            if move.id not in self.ended and self._get_removal_state(move) == "expired"
        ]
        reported = history.decode_fetch(self.operation).expired
        errors = {message.id: message.error for message in reported}
        expired_ids = sorted(move.id for move in expired)
        if sorted(message.id for message in reported) != expired_ids:
            self._report("I1", f"fetch reported {sorted(errors)} as expired, not {expired_ids}")
            return
        seen_groups = set()
        for move in expired:
            is_head = move.group not in seen_groups
            seen_groups.add(move.group)
            tracked = self.states.messages.get(move.id)
            if errors[move.id] and not (tracked and tracked.deliveries):
                self._report("I1", f"message {move.id} expired with another message's error")
            if not errors[move.id] and is_head and self.states.leases.counts[move.group].failures:
                self._report("I1", f"message {move.id} expired without its last error")

    def _check_removed(self, move: Move) -> None:
        state = self.ended.get(move.id) or self._get_removal_state(move)
        if state == DEAD and move.id not in self.changes.dead_letters:
            state = None
        if state is None:
            text = f"{self.script} removed message {move.id} from {format_group(move.group)}"
            self._report("I1", text, count="lost")
        if move.id not in self.ended and move.was_head:
            self.states.leases.counts.pop(move.group, None)
        self._set_state(move.id, split_subgroup(move.group)[0], state or LOST)

    def _get_removal_state(self, move: Move) -> str | None:
        """Return the new state of a message that was removed without a settlement.

        Return None if the message was lost.
        """
        parent, _ = split_subgroup(move.group)
        held = self.states.leases.get_active(move.group, self.at_us)
        is_leased = held is not None and held.number != self.number and move.id in held.ids
        if self.script == "purge":  # A purge also deletes leased messages.
            return "purged" if {parent, move.group} & set(self.args[3:]) else None
        if is_leased:
            return None
        if self.script in ("fetch", "claim"):
            return self._get_state_after_fetch(move, parent)
        target = {"skip": (1, DEAD), "cancel": (0, "cancelled")}.get(self.script)
        if target is None or self.operation.status != b"ok":
            return None
        return target[1] if self.args[target[0]].decode(errors="replace") == move.id else None

    def _get_state_after_fetch(self, move: Move, parent: bytes) -> str | None:
        dead_letter = self.changes.dead_letters.get(move.id)
        if dead_letter is not None:
            is_pending = move.id in self.states.pending_dead_letters.get(parent, set())
            return DEAD if is_pending and dead_letter.reason == b"group" else None
        expires_ms = split_element(move.element)[2]
        return "expired" if 0 < expires_ms * 1000 <= self.at_us else None

    def _remove_dead_letter(self, entry: bytes, element: bytes) -> None:
        message_id = self.states.dead_letters.pop(entry, get_message_id(element))
        if self.script == "redrive" and self.states.is_waiting(message_id):
            return
        state = {"drop": "dropped", "trim": "trimmed"}.get(self.script)
        if state is not None and not self._may_delete(entry):
            state = None
            text = f"{self.script} deleted the dead letter of message {message_id}"
            self._report("I1", text, count="lost")
        tracked = self.states.messages.get(message_id)
        if tracked is not None and tracked.state == DEAD:
            tracked.state, tracked.number = state or LOST, self.number

    def _may_delete(self, entry: bytes) -> bool:
        """Return whether `drop` or the retention policy was allowed to delete this dead letter."""
        if self.script == "drop":
            return entry in self.args[1:]
        max_age_ms, max_count = self.args
        remaining = self.states.lists.dead
        oldest = next(iter(remaining), None)
        if oldest is not None and parse_entry_id(oldest) < parse_entry_id(entry):
            return False
        is_too_old = max_age_ms and parse_entry_id(entry)[0] < self.at_us // 1000 - int(max_age_ms)
        return bool(is_too_old or (max_count and len(remaining) >= int(max_count)))

    def _unschedule(self, message_id: str, group: bytes) -> None:
        tracked = self.states.messages.get(message_id)
        if tracked is None or tracked.state != SCHEDULED:
            return
        is_named = (
            self.operation.status == b"ok" and self.args[0].decode(errors="replace") == message_id
        )
        if self.script == "cancel" and is_named:
            tracked.state, tracked.number = "cancelled", self.number
        elif self.script != "repair":
            text = f"{self.script} lost scheduled message {message_id} of {format_group(group)}"
            self._report("I1", text, count="lost")
            tracked.state, tracked.number = LOST, self.number

    # Expected order -------------------------------------------------------------------------

    def _update_order(self) -> None:
        order, joins = self.states.order, [move for move in self.changes.moves if move.is_join]
        for move in joins:
            is_new = split_subgroup(move.group)[1] or move.id in self.changes.unscheduled
            if is_new and self.states.is_waiting(move.id):
                order.put_last(move.group, move.id)
        # Redriven and published messages must follow promoted ones, in the order of the request.
        if self.script == "redrive":
            self._order_redriven()
        joined = {move.id for move in joins}
        for message in self.sent.values():
            if message.id in joined:
                order.put_last(message.group, message.id)

    def _find_leased(self) -> dict[bytes, list[list[str]]]:
        """Return the ids of each group's leased messages.

        These messages are allowed to stay ahead of redriven ones. A lease that is about to expire
        may be treated as either active or expired.
        """
        allowed: dict[bytes, list[list[str]]] = {}
        for effect in self.operation.effects:
            if effect.command not in ("LPUSH", "RPUSH"):
                continue
            group = effect.key[2:]
            held = self.states.leases.current.get(group)
            leased = held.ids if held and group in self.states.lists.groups else []
            allowed[group] = [leased] if held and not held.is_expired(self.at_us) else [[]]
            if held and not held.is_active(self.at_us):
                allowed[group].append([])
        return allowed

    def _order_redriven(self) -> None:
        states, elements = self.states, self.changes.removed_dead_letters
        by_group: dict[bytes, list[str]] = {}
        request = history.parse_redrive(self.operation)
        for entry in dict.fromkeys(request.entries):
            tracked = (
                states.messages.get(get_message_id(elements[entry])) if entry in elements else None
            )
            if tracked is not None:
                by_group.setdefault(tracked.group, []).append(tracked.id)
        for group, message_ids in by_group.items():
            if request.to_front:
                self._order_in_front(group, message_ids)
            else:
                states.front_redriven.difference_update(message_ids)
                for message_id in message_ids:
                    states.order.put_last(group, message_id)

    def _order_in_front(self, group: bytes, message_ids: list[str]) -> None:
        states, options = self.states, self._allowed_heads.get(group, [[]])
        states.front_redriven.update(message_ids)
        heads = states.lists.ids(group, MAX_REDRIVE_DEPTH + len(message_ids))
        waiting = [message_id for message_id in heads if message_id not in message_ids]
        expected = [self._merge(leased, waiting, message_ids) for leased in options]
        matches = [ids for ids in expected if heads[: len(ids)] == ids]
        if not matches:
            text = (
                f"redriving {message_ids} to {format_group(group)} while {options[0]} were leased"
            )
            self._report("I3", f"{text} gave the wrong order: {heads}")
        first_ids = (matches or expected)[0]
        states.order.put_first(group, first_ids)
        if states.failed_heads.get(group) in message_ids:
            states.pending_dead_letters.pop(group, None)
        elif states.pending_dead_letters.get(group):
            states.pending_dead_letters[group].update(message_ids)
        if first_ids[0] in message_ids:
            states.leases.counts.pop(group, None)

    def _merge(self, leased: list[str], waiting: list[str], redriven: list[str]) -> list[str]:
        """Return how a group must start: each redriven message follows those that preceded it."""
        orders = self.states.dead_orders
        merged = leased + waiting[len(leased) :]
        end = 0
        for message_id in sorted(redriven, key=orders.__getitem__):
            earlier = [
                position
                for position, other in enumerate(merged, 1)
                if other in self.states.front_redriven and orders[other] < orders[message_id]
            ]
            end = max([*earlier, len(leased)]) + 1
            merged.insert(end - 1, message_id)
        return merged[:end]

    def _set_state(self, message_id: str, group: bytes, state: str) -> None:
        self.states.set_state(message_id, group, state, self.number)

    def _report(self, invariant: str, text: str, *, count: str = "") -> None:
        self.states.findings.report(invariant, text, self.number, count=count)
