"""What an operator's action would let start in a group, and which failed steps would stay undone.

A dialog or prompt shows an `Effect`, and remembers its `summary`. The action reads the effect
again, and refuses if the operator should have been told something else.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from typing import Any, Literal, NamedTuple
from urllib.parse import quote

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from groupqueue import conf
from groupqueue.core import calls
from groupqueue.core.inspection.dead_letters import DeadLetter, get_cause_id, get_order
from groupqueue.core.inspection.error_summary import ErrorPage
from groupqueue.core.inspection.explanations import decode_explanation
from groupqueue.core.inspection.inactive_message_finder import Matches, Query, look_up
from groupqueue.core.inspection.redrive_preview import MAX_GROUP_CALLS, MAX_PER_GROUP, has_steps
from groupqueue.core.inspection.snapshot import GroupView
from groupqueue.core.inspection.stored_messages import (
    CANCELLED_EXPIRY,
    StoredMessage,
    get_expiry_ms,
)
from groupqueue.core.message_validation import validate_group
from groupqueue.core.messages import split_element
from groupqueue.core.text_formatting import printable
from groupqueue.exceptions import GroupQueueError, ServerUnavailable
from groupqueue.queues import Queue
from groupqueue.reports.inactive_messages import RelatedMessages
from groupqueue.reports.message_details import MessageDetails

MAX_EXAMPLES = 3
MAX_EXAMINED = 10

_UNFINISHED_STATES = (
    "waiting", "running", "retrying", "halted", "scheduled", "outbox", "rejected", "kept",
)  # fmt: skip

FormatCall = Callable[[StoredMessage], str]
"""Returns the text by which the operator recognizes a message."""
Obstacle = Literal["", "halted", "paused", "stopped", "doomed"]
"""Why nothing starts even after an action. A doomed group is being dead-lettered."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Effect:
    """The effect of an action on the order of one group."""

    kind: Literal["none", "start", "removal", "arrival"] = "none"
    """Whether the action starts the first message, removes a message or adds one at the end. It's
    "none" if the group's messages don't depend on each other."""
    next_id: str = ""
    next: StoredMessage | None = None
    """The message that starts, or that follows the removed one."""
    is_last: bool = False
    """Whether it's known that no message follows the removed one."""
    is_running: bool = False
    """Whether the message to remove is running."""
    head: StoredMessage | None = None
    """The group's first message, if the action is about another one."""
    obstacle: Obstacle = ""
    delayed: StoredMessage | None = None
    """The next of the group's messages that will only join it when they are due."""
    undone: tuple[DeadLetter, ...] = ()
    """The earlier steps that are dead letters, in their original order."""
    is_complete: bool = True
    """False if older dead letters weren't searched."""
    expired: StoredMessage | None = None
    """The message in `next`, if it will be dropped instead of running."""

    @property
    def passes_step(self) -> bool:
        """Whether later steps would run without an earlier one."""
        return bool(self.undone or self.expired)

    @property
    def summary(self) -> str:
        """The facts that the operator confirms, for `was_shown`."""
        facts = (self.is_running, bool(self.obstacle), bool(self.undone), bool(self.expired))
        return "".join(str(int(fact)) for fact in facts) + self._quoted_id

    @property
    def _quoted_id(self) -> str:
        return quote(self.next_id, errors="replace")  # A corrupt id may have any characters.

    def was_shown(self, summary: str) -> bool:
        """Return whether an operator who has confirmed another effect knows enough about this."""
        facts = (digit == "1" for digit in summary[:4].ljust(4))
        was_running, had_obstacle, had_undone, had_expired = facts
        return self.kind == "none" or (
            summary[4:] == self._quoted_id
            and was_running == self.is_running
            and (bool(self.obstacle) or not had_obstacle)
            and (had_undone or not self.undone)
            and (had_expired or not self.expired)
        )

    def describe(self, format_call: FormatCall) -> str:
        """Say what the action lets start."""
        if self.kind == "none":
            return ""
        obstacle = self._describe_obstacle(format_call)
        if self.obstacle == "doomed":
            return obstacle
        if self.kind == "removal":
            return self._describe_removal(format_call, obstacle)
        if self.kind == "arrival":
            position = _("It will run after the messages that are in its group now.")
            return f"{position} {obstacle}".rstrip() if self.head else obstacle
        if obstacle or self.expired or not self.next:
            return obstacle
        return _("%s will run, followed by the group's later messages.") % format_call(self.next)

    def warn(self, format_call: FormatCall) -> str:
        """Say whether an earlier step has failed or expired, and stays undone."""
        undone = self._describe_undone(format_call)
        if not self.expired:
            return undone
        text = _("%s has expired, so it will be dropped. Later steps will run without it.")
        return f"{text % format_call(self.expired)} {undone}".rstrip()

    def _describe_undone(self, format_call: FormatCall) -> str:
        if not self.undone:
            return "" if self.is_complete else describe_unchecked()
        params = {"call": format_call(self.undone[0].message), "count": len(self.undone) - 1}
        if len(self.undone) == 1:
            text = _("An earlier step, %(call)s, is a dead letter and stays undone.")
        elif not self.is_complete:
            text = _("An earlier step, %(call)s, and others are dead letters and stay undone.")
        else:
            text = ngettext(
                "An earlier step, %(call)s, and %(count)d other are dead letters and stay undone.",
                "An earlier step, %(call)s, and %(count)d others are dead letters and stay undone.",
                len(self.undone) - 1,
            )
        return text % params

    def _describe_obstacle(self, format_call: FormatCall) -> str:
        if not self.obstacle:
            return ""
        reasons = {
            "halted": _("the group is halted"),
            "paused": _("the group is paused"),
            "stopped": _("the queue is stopped"),
            "doomed": _("the group's messages are being dead-lettered behind a failed one"),
        }
        if self.head:
            reasons["halted"] = _("the group is halted at %s") % format_call(self.head)
        return _("Nothing will start now, because %s.") % reasons[self.obstacle]

    def _describe_removal(self, format_call: FormatCall, obstacle: str) -> str:
        if self.is_last:
            sentences = [_("No message waits behind it. Any that are added will run without it.")]
        elif obstacle:
            text = _("If that changes, later messages will run without this one.")
            if self.next:
                text = _("If that changes, %s and any later messages will run without this one.")
                text %= format_call(self.next)
            sentences = [obstacle, text]
        else:
            sentences = [self._describe_continuation(format_call)]
        if self.delayed:
            text = _("Delayed messages, such as %s, will still run when they are due.")
            sentences.append(text % format_call(self.delayed))
        return " ".join(sentences)

    def _describe_continuation(self, format_call: FormatCall) -> str:
        if not self.next:
            return _("Later messages in its group will run without it.")
        text = _("Later messages in its group will run without it, starting with %s.")
        if self.is_running:
            text = _("Later messages in its group will run once it has stopped, starting with %s.")
        return text % format_call(self.next)


class _State(NamedTuple):
    view: GroupView
    is_paused: bool
    """True even if the group is halted too, which `view` doesn't show."""
    is_stopped: bool
    is_doomed: bool
    is_head_cancelled: bool


class GroupEffects:
    """Reads a group once, and works out the effects of actions on it.

    A caller that has already looked for the group's dead letters and delayed messages passes them
    as `related`.
    """

    def __init__(self, queue: Queue, group: str, related: RelatedMessages | None = None) -> None:
        self._queue = queue.partial()
        self._group = group = validate_group(group)
        explain = partial(calls.inspection.explain, group=group, decode=_decode_state)
        self._state = self._queue.run(self._queue.shards.run_for_group(group, explain))
        view = self._state.view
        self._is_ordered = has_steps(group, view.head_id) and not (view.width or view.started)
        self._first: tuple[StoredMessage, ...] = ()
        if self._is_ordered and view.depth:
            self._first = self._queue.peek(group, limit=2).messages
        self._delayed: list[StoredMessage] = []
        self._base = Effect(is_complete=False)
        if matches := related or self._find_inactive():
            self._delayed = [item.message for item in matches.scheduled if item.message]
            self._base = Effect(
                undone=tuple(sorted(matches.dead_letters, key=get_order)),
                is_complete="dead" not in matches.incomplete,
            )

    def start(self, *, ends_pause: bool = True) -> Effect:
        """Return the effect of letting the first message run, as by a retry or a resume."""
        if not self._is_ordered:
            return Effect()
        head = self._first[0] if self._first else None
        return replace(
            self._base,
            kind="start",
            next=head,
            next_id=head.id if head else "",
            obstacle=self._find_obstacle(ends_halt=True, ends_pause=ends_pause),
            undone=self._get_undone_before_last(),
            expired=head if head and has_expired(head) else None,
        )

    def release(self) -> Effect:
        """Return the effect of releasing the lease, which removes a task that was cancelled."""
        if self._state.is_head_cancelled:
            return replace(self.removal_of_first(), is_running=False)
        return self.start(ends_pause=False)

    def removal_of_first(self) -> Effect:
        """Return the effect of skipping or cancelling the first message."""
        if not self._is_ordered:
            return Effect()
        following = self._first[1] if len(self._first) > 1 else None
        effect = self._remove(following, is_first=True)
        is_running = bool(self._state.view.token)
        return replace(effect, is_running=is_running, undone=self._get_undone_before_last())

    def removal(self, details: MessageDetails) -> Effect:
        """Return the effect of skipping or cancelling one of the group's messages."""
        if not self._is_ordered:
            return Effect()
        if self._first and self._first[0].id == details.id:
            return self.removal_of_first()
        if details.location and details.explanation:
            start = details.location.ahead
            messages = self._queue.peek(self._group, start=start, limit=2).messages
            if messages and messages[0].id == details.id:
                following = messages[1] if len(messages) > 1 else None
                effect = self._remove(following, is_first=False)
                return replace(effect, is_running=details.state == "running")
        is_delayed = details.scheduled is not None and not details.scheduled.is_held
        effect = self._remove(None, is_first=False, removed_id=details.id)
        return replace(effect, is_last=is_delayed)

    def arrival(self, details: MessageDetails) -> Effect:
        """Return the effect of running a delayed message now, or a finished one again."""
        if not self._is_ordered:
            return Effect()
        undone = self._base.undone
        if letter := details.dead_letter:
            undone = tuple(other for other in undone if get_order(other) < get_order(letter))
        is_first = not self._first or self._first[0].id == details.id
        return replace(
            self._base,
            kind="arrival",
            head=None if is_first else self._first[0],
            obstacle=self._find_obstacle(ends_halt=False, ends_pause=False),
            undone=undone,
        )

    def describe_purge(self, format_call: FormatCall) -> list[str]:
        """Name the messages that a purge leaves in the group."""
        view = self._state.view
        sentences = []
        if view.token and self._first:
            text = _(
                "%s is running, and keeps the group until it ends. A running task is asked to stop"
                " and isn't retried, but may still take effect."
            )
            sentences.append(text % format_call(self._first[0]))
        elif view.token or view.in_flight:
            text = _(
                "Running calls aren't deleted. A running task is asked to stop and isn't retried,"
                " but may still take effect."
            )
            sentences.append(text)
        if self._delayed:
            text = ngettext(
                "The delayed message %(call)s isn't deleted, and will run when it's due unless you"
                " cancel it.",
                "%(count)d delayed messages, such as %(call)s, aren't deleted, and will run when"
                " they are due unless you cancel them.",
                len(self._delayed),
            )
            params = {"call": format_call(self._delayed[0]), "count": len(self._delayed)}
            sentences.append(text % params)
        return sentences

    def _get_undone_before_last(self) -> tuple[DeadLetter, ...]:
        """Leave out the followers of a redriven message, unless another message would pass them."""
        if len(self._first) != 1:
            return self._base.undone
        [head] = self._first
        return tuple(letter for letter in self._base.undone if get_cause_id(letter) != head.id)

    def _find_inactive(self) -> Matches | None:
        if not has_steps(self._group, self._state.view.head_id):
            return None
        queue = self._queue
        query = Query(
            self._group, MAX_PER_GROUP, max_calls=MAX_GROUP_CALLS, sources=("scheduled", "dead")
        )
        codec = conf.get_config(queue.name).codec
        try:
            return queue.run(look_up(queue.shards, codec, None, query, queue.skipped))
        except ServerUnavailable:
            raise
        except GroupQueueError:  # A damaged key mustn't keep the operator from acting.
            return None

    def _remove(
        self, following: StoredMessage | None, *, is_first: bool, removed_id: str = ""
    ) -> Effect:
        return replace(
            self._base,
            kind="removal",
            next=following,
            next_id=following.id if following else "",
            expired=following if following and has_expired(following) else None,
            is_last=following is None,
            head=self._first[0] if self._first and not is_first else None,
            obstacle=self._find_obstacle(ends_halt=is_first, ends_pause=False),
            delayed=next((message for message in self._delayed if message.id != removed_id), None),
        )

    def _find_obstacle(self, *, ends_halt: bool, ends_pause: bool) -> Obstacle:
        state = self._state
        if state.is_doomed:
            return "doomed"
        if state.view.state == "halted" and not ends_halt:
            return "halted"
        if state.is_paused and not ends_pause:
            return "paused"
        return "stopped" if state.is_stopped else ""


def read_removal(queue: Queue, details: MessageDetails) -> Effect:
    """Return the effect of skipping or cancelling a message, unless it has left its group."""
    is_missing = details.is_complete and details.state not in _UNFINISHED_STATES
    if (is_missing and not details.location) or details.group == details.id:
        return Effect()
    if not details.group:  # The search was incomplete.
        return Effect(kind="removal")
    return GroupEffects(queue, details.group).removal(details)


def read_arrival(queue: Queue, details: MessageDetails) -> Effect:
    """Return the effect of running a delayed message now, or a finished one again."""
    if not has_steps(details.group, details.id):
        return Effect()
    return GroupEffects(queue, details.group).arrival(details)


def glance_at_skip(queue: Queue, group: GroupView) -> Effect:
    """Return the effect of a skip for a list's row, without reading the dead letters."""
    if not has_steps(group.group, group.head_id) or group.width or group.is_started:
        return Effect()
    messages = _peek(queue, group.group, start=1, limit=1) if group.depth > 1 else ()
    following = messages[0] if messages else None
    return Effect(
        kind="removal",
        next=following,
        next_id=following.id if following else "",
        is_last=group.depth == 1,
        obstacle="paused" if group.state == "paused" else "",
    )


def describe_released(queue: Queue, topic: str, errors: ErrorPage, format_call: FormatCall) -> str:
    """Name a few of the messages that wait behind a topic's failed ones."""
    examples = []
    groups = {sample.group: None for kind in errors.overview.kinds for sample in kind.samples}
    for group in islice(filter(has_steps, groups), MAX_EXAMPLES):
        for message in _peek(queue, group, start=0, limit=MAX_EXAMINED):
            if topic not in (message.topic, message.name):
                params = {"call": format_call(message), "group": printable(group)}
                examples.append(_("%(call)s in %(group)s") % params)
                break
    if not examples:
        return ""
    return _("These would run without a failed step, for example: %s.") % ", ".join(examples)


def glance_at_start(group: GroupView) -> Effect:
    """Return the effect of a retry or a resume for a list's row, without reading anything."""
    return Effect(kind="start", next_id=group.head_id)


def has_expired(message: StoredMessage | GroupView) -> bool:
    """Return whether a message, or a group's head, would be dropped instead of running."""
    return get_expiry_ms(message) <= time.time() * 1000


def describe_unchecked() -> str:
    """Say that an earlier step may have failed, because only some dead letters were read."""
    return _("Only the newest dead letters were checked for an earlier step that stays undone.")


def _peek(queue: Queue, group: str, *, start: int, limit: int) -> tuple[StoredMessage, ...]:
    """Read a group's messages for a list, which must load even if that group is being moved."""
    try:
        return queue.peek(group, start=start, limit=limit).messages
    except GroupQueueError:
        return ()


def _decode_state(reply: Any) -> _State:
    explanation = decode_explanation(reply)
    fields = calls.common.pairs_to_dict(reply)
    group = calls.common.pairs_to_dict(fields["group"])
    record = group["paused"]  # See lua/common/_pauses.lua.
    _id, _published_ms, expires_ms, _body = split_element(group["head"])
    return _State(
        explanation.group,
        is_paused=record.rpartition(b"\n")[2].startswith(b"paused"),
        is_stopped=explanation.stopped_since is not None,
        is_doomed=bool(fields["doomed"]),
        is_head_cancelled=expires_ms == CANCELLED_EXPIRY,
    )
