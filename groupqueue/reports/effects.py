"""What an operator's action would let start in a group, and which failed steps would stay undone.

A dialog or prompt shows an `Effect`, and remembers its `Confirmation`. The action reads the effect
again, and refuses if the operator should have been told something else.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain, islice, zip_longest
from typing import Any, Literal, NamedTuple
from urllib.parse import parse_qsl, quote, urlencode

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from groupqueue import conf
from groupqueue.core import calls
from groupqueue.core.generated_groups import has_steps
from groupqueue.core.inspection.dead_letters import DeadLetter, get_cause_id, get_order
from groupqueue.core.inspection.error_summary import ErrorPage
from groupqueue.core.inspection.explanations import decode_explanation
from groupqueue.core.inspection.inactive_message_finder import Matches, Query, look_up
from groupqueue.core.inspection.snapshot import GroupView, read_groups
from groupqueue.core.inspection.stored_messages import (
    CANCELLED_EXPIRY,
    StoredMessage,
    get_expiry_ms,
)
from groupqueue.core.message_validation import validate_group
from groupqueue.core.messages import split_element
from groupqueue.core.operations.groups import count_waiting
from groupqueue.core.text_formatting import printable
from groupqueue.exceptions import GroupQueueError, ServerUnavailable
from groupqueue.queues import PartialQueue, Queue
from groupqueue.reports.inactive_messages import RelatedMessages
from groupqueue.reports.message_details import MessageDetails
from groupqueue.reports.message_details.base import has_expired

MAX_NAMED = 3
MAX_EXAMINED = 10
MAX_HEADS = 100
MAX_PER_GROUP = 200
MAX_GROUP_CALLS = 30

_UNFINISHED_STATES = (
    "waiting", "running", "retrying", "halted", "scheduled", "outbox", "rejected", "kept",
)  # fmt: skip

FormatCall = Callable[[StoredMessage], str]
"""Returns the text by which the operator recognizes a message."""
Obstacle = Literal["", "halted", "paused", "stopped", "dead-lettering"]
"""Why nothing starts even after an action."""


class Confirmation(NamedTuple):
    """What an operator was told about an `Effect`."""

    next_id: str
    """Percent-encoded, because a corrupt id may have any characters."""
    has_obstacle: bool
    has_undone: bool
    has_expired: bool

    def encode(self) -> str:
        """Return the value for a form's field."""
        return urlencode(self._asdict())

    @classmethod
    def decode(cls, text: str) -> Confirmation:
        """Parse the result of `encode`. Any other text confirms nothing."""
        values = dict(parse_qsl(text))
        return cls(
            next_id=values.get("next_id", ""),
            has_obstacle=values.get("has_obstacle") == "True",
            has_undone=values.get("has_undone") == "True",
            has_expired=values.get("has_expired") == "True",
        )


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
    is_blocking: bool = False
    """Whether the message to remove keeps its group from moving, as a failed one does."""
    head: StoredMessage | None = None
    """The group's first message, if the action is about another one."""
    obstacle: Obstacle = ""
    undone: tuple[DeadLetter, ...] = ()
    """The steps that are known to be dead letters, in their original order."""
    expired: StoredMessage | None = None
    """The message in `next`, if it will be dropped instead of running."""

    @property
    def passes_step(self) -> bool:
        """Whether later steps would run without an earlier one."""
        return bool(self.undone or self.expired)

    @property
    def confirmation(self) -> Confirmation:
        """The facts that the operator confirms."""
        return Confirmation(
            next_id=quote(self.next_id, errors="replace"),
            has_obstacle=bool(self.obstacle),
            has_undone=bool(self.undone),
            has_expired=bool(self.expired),
        )

    def was_shown(self, shown: Confirmation) -> bool:
        """Return whether an operator who has confirmed another effect knows enough about this."""
        if self.kind == "none":
            return True
        if shown.has_obstacle and not self.obstacle:
            return False
        if self.kind == "removal" and not self.is_blocking:
            return True  # The later messages would run anyway, whichever they are by now.
        return (
            self.confirmation.next_id in ("", shown.next_id)
            and (shown.has_undone or not self.undone)
            and (shown.has_expired or not self.expired)
        )

    def describe(self, format_call: FormatCall) -> str:
        """Say what the action lets start."""
        if self.kind == "none":
            return ""
        obstacle = self._describe_obstacle(format_call)
        if self.obstacle == "dead-lettering":
            return obstacle
        if self.kind == "removal":
            return self._describe_removal(format_call, obstacle)
        if self.kind == "arrival":
            position = _("It will run after the messages that are in its group now.")
            return obstacle or (position if self.head else "")
        if obstacle or self.expired or not self.next:
            return obstacle
        return _("%s will run, followed by the group's later messages.") % format_call(self.next)

    def warn(self, format_call: FormatCall) -> str:
        """Name the steps that the group continues without."""
        sentences = []
        if self.expired:
            text = _("%s has expired, so it will be dropped, and later steps will run without it.")
            sentences.append(text % format_call(self.expired))
        if self.undone:
            text = _("%s is a dead letter and stays undone.")
            if len(self.undone) > 1:
                text = _("%s and other steps are dead letters and stay undone.")
            sentences.append(text % format_call(self.undone[0].message))
        return " ".join(sentences)

    def _describe_obstacle(self, format_call: FormatCall) -> str:
        if not self.obstacle:
            return ""
        reasons = {
            "halted": _("the group is halted"),
            "paused": _("the group is paused"),
            "stopped": _("the queue is stopped"),
            "dead-lettering": _("the group's messages are being dead-lettered"),
        }
        if self.head:
            reasons["halted"] = _("the group is halted at %s") % format_call(self.head)
        return _("Nothing will start now, because %s.") % reasons[self.obstacle]

    def _describe_removal(self, format_call: FormatCall, obstacle: str) -> str:
        if self.is_last:
            return _("No message waits behind it, but delayed and new ones will run without it.")
        text = _("Later messages in its group will run without it.")
        if self.next and obstacle:
            text = _("If that changes, %s and any later messages will run without this one.")
        elif self.next:
            text = _("Later messages in its group will run without it, starting with %s.")
        if self.next:
            text %= format_call(self.next)
        return f"{obstacle} {text}".lstrip()


class _State(NamedTuple):
    view: GroupView
    is_paused: bool
    """True even if the group is halted too, which `view` doesn't show."""
    is_stopped: bool
    is_dead_lettering: bool
    is_head_cancelled: bool


class GroupEffects:
    """Reads a group once, and works out the effects of actions on it.

    A caller that has already looked for the group's dead letters and delayed messages passes them
    as `related`. A page that refreshes itself turns off `is_exact`, and may miss old dead letters.
    """

    def __init__(
        self,
        queue: Queue,
        group: str,
        related: RelatedMessages | None = None,
        *,
        is_exact: bool = True,
    ) -> None:
        self._queue = queue.partial()
        self._group = group = validate_group(group)
        explain = partial(calls.inspection.explain, group=group, decode=_decode_state)
        self._state = self._queue.run(self._queue.shards.run_for_group(group, explain))
        view = self._state.view
        self._is_ordered = is_ordered(view)
        self._first: tuple[StoredMessage, ...] = ()
        if self._is_ordered and view.depth:
            self._first = self._queue.peek(group, limit=2).messages
        self._delayed: list[StoredMessage] = []
        self._letters: Sequence[DeadLetter] = ()
        if related and "dead" in related.incomplete and not related.dead_letters:
            related = None  # The action will search further, and refuse if it finds more.
        if matches := related or find_inactive(self._queue, group, view.head_id):
            self._delayed = [item.message for item in matches.scheduled if item.message]
            self._letters = matches.dead_letters
        self._must_search = bool(is_exact and matches and "dead" in matches.incomplete)

    def start(self, *, ends_pause: bool = True) -> Effect:
        """Return the effect of letting the first message run, as by a retry or a resume."""
        if not self._is_ordered:
            return Effect()
        head = self._first[0] if self._first else None
        return Effect(
            kind="start",
            next=head,
            next_id=head.id if head else "",
            obstacle=self._find_obstacle(ends_halt=True, ends_pause=ends_pause),
            undone=self._find_undone(self._select_passed),
            expired=head if head and has_expired(head) else None,
        )

    def release(self) -> Effect:
        """Return the effect of releasing the lease, which removes a task that was cancelled."""
        if self._state.is_head_cancelled:
            return self.removal_of_first()
        return self.start(ends_pause=False)

    def removal_of_first(self) -> Effect:
        """Return the effect of skipping or cancelling the first message."""
        if not self._is_ordered:
            return Effect()
        following = self._first[1] if len(self._first) > 1 else None
        effect = self._remove(following, is_first=True)
        view = self._state.view
        is_moving = view.state in ("due", "leased", "rate-limited") and not view.last_error
        if is_moving and not self._state.is_head_cancelled:
            return effect
        return replace(
            effect,
            is_blocking=True,
            undone=self._find_undone(self._select_passed) if following else (),
            expired=following if following and has_expired(following) else None,
        )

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
                return self._remove(following, is_first=False)
        is_delayed = details.scheduled is not None and not details.scheduled.is_held
        effect = self._remove(None, is_first=False)
        return replace(effect, is_last=is_delayed)

    def arrival(self, details: MessageDetails) -> Effect:
        """Return the effect of running a delayed message now, or a finished one again."""
        if not self._is_ordered:
            return Effect()
        is_first = not self._first or self._first[0].id == details.id
        return Effect(
            kind="arrival",
            head=None if is_first else self._first[0],
            obstacle=self._find_obstacle(ends_halt=False, ends_pause=False),
            undone=self._find_undone(partial(self._select_earlier, details)),
        )

    def describe_purge(self, format_call: FormatCall) -> str:
        """Name the messages that a purge deletes, and those that it leaves."""
        view = self._state.view
        running = view.in_flight + bool(view.token)
        sentences = []
        if count := count_waiting(view):
            waiting = _peek(self._queue, self._group, start=running, limit=MAX_NAMED)
            sentences.append(_("%s will be deleted.") % name_calls(waiting, count, format_call))
        if view.token and self._first:
            text = _("%s is running, and may still take effect.")
            sentences.append(text % format_call(self._first[0]))
        elif running:
            sentences.append(_("Running calls may still take effect."))
        if self._delayed:
            text = _("New messages will still run, and so will delayed ones, such as %s.")
            sentences.append(text % format_call(self._delayed[0]))
        else:
            sentences.append(_("Messages that join the group later will still run."))
        return " ".join(sentences)

    def _find_undone(self, select: Callable[[], Sequence[DeadLetter]]) -> tuple[DeadLetter, ...]:
        """Search the whole shard if necessary, but read no more of a large group than is needed."""
        while self._must_search:
            limit = MAX_PER_GROUP + 10 * len(self._letters)
            query = Query(self._group, limit, sources=["dead"])
            matches = _search(self._queue, query)
            self._letters = matches.dead_letters if matches else self._letters
            self._must_search = len(self._letters) == limit
            if select():
                break
        return tuple(sorted(select(), key=get_order))

    def _select_earlier(self, details: MessageDetails) -> Sequence[DeadLetter]:
        """Leave out a message's own dead letter, which `details` may lack, and the later ones."""
        own = (letter for letter in self._letters if letter.message.id == details.id)
        letter = next(own, details.dead_letter)
        order = get_order(letter) if letter else math.inf
        return [other for other in self._letters if get_order(other) < order]

    def _select_passed(self) -> Sequence[DeadLetter]:
        """Leave out the followers of a redriven message, unless another message would pass them."""
        if len(self._first) != 1:
            return self._letters
        [head] = self._first
        return [letter for letter in self._letters if get_cause_id(letter) != head.id]

    def _remove(self, following: StoredMessage | None, *, is_first: bool) -> Effect:
        return Effect(
            kind="removal",
            next=following,
            next_id=following.id if following else "",
            is_last=following is None,
            head=self._first[0] if self._first and not is_first else None,
            obstacle=self._find_obstacle(ends_halt=is_first, ends_pause=False),
        )

    def _find_obstacle(self, *, ends_halt: bool, ends_pause: bool) -> Obstacle:
        state = self._state
        if state.is_dead_lettering:
            return "dead-lettering"
        if state.view.state == "halted" and not ends_halt:
            return "halted"
        if state.is_paused and not ends_pause:
            return "paused"
        return "stopped" if state.is_stopped else ""


def is_ordered(view: GroupView) -> bool:
    """Return whether a group's messages are steps that wait for each other."""
    return has_steps(view.group, view.head_id) and not (view.width or view.started)


def read_removal(queue: Queue, details: MessageDetails, *, is_exact: bool = True) -> Effect:
    """Return the effect of skipping or cancelling a message, unless it has left its group."""
    is_missing = details.is_complete and details.state not in _UNFINISHED_STATES
    if (is_missing and not details.location) or details.group == details.id:
        return Effect()
    if not details.group:  # The search was incomplete.
        return Effect(kind="removal")
    return GroupEffects(queue, details.group, is_exact=is_exact).removal(details)


def read_arrival(queue: Queue, details: MessageDetails, *, is_exact: bool = True) -> Effect:
    """Return the effect of running a delayed message now, or a finished one again."""
    if not has_steps(details.group, details.id):
        return Effect()
    return GroupEffects(queue, details.group, is_exact=is_exact).arrival(details)


def read_row_skip(queue: Queue, group: GroupView) -> tuple[StoredMessage | None, Effect]:
    """Return what a list's row would skip, and the effect, without reading the dead letters."""
    if group.width or group.is_started:
        return None, Effect()
    messages = _peek(queue, group.group, start=0, limit=2)
    head = messages[0] if messages and messages[0].id == group.head_id else None
    if not has_steps(group.group, group.head_id):
        return head, Effect()
    following = messages[1] if len(messages) > 1 else None
    return head, Effect(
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
    for group in islice(filter(has_steps, groups), MAX_NAMED):
        for message in _peek(queue, group, start=0, limit=MAX_EXAMINED):
            if topic not in (message.topic, message.name):
                params = {"call": format_call(message), "group": printable(group)}
                examples.append(_("%(call)s in %(group)s") % params)
                break
    if not examples:
        return ""
    return _("These would run without a failed step, for example: %s.") % ", ".join(examples)


def get_row_start(group: GroupView) -> Effect:
    """Return the effect of a retry or a resume for a list's row, without reading anything."""
    return Effect(kind="start", next_id=group.head_id)


def name_calls(messages: Sequence[StoredMessage], total: int, format_call: FormatCall) -> str:
    """List the first few of `total` messages, as in "charge(17), pack(17) and 5 more"."""
    names = [format_call(message) for message in messages[: min(total, MAX_NAMED)]]
    if not names:
        return ngettext("%d message", "%d messages", total) % total
    if total > len(names):
        names.append(_("%s more") % f"{total - len(names):,}")
    if len(names) == 1:
        return names[0]
    return _("%(first)s and %(last)s") % {"first": ", ".join(names[:-1]), "last": names[-1]}


def find_inactive(queue: PartialQueue, group: str, message_id: str) -> Matches | None:
    """Find a group's delayed messages and newest dead letters, if its messages are steps."""
    if not has_steps(group, message_id):
        return None
    query = Query(group, MAX_PER_GROUP, max_calls=MAX_GROUP_CALLS, sources=("scheduled", "dead"))
    return _search(queue, query)


def read_views(queue: Queue, names: Sequence[str]) -> list[GroupView]:
    """Read a few groups for a page, which must load even without one of the shards."""
    flow = queue.shards.run_for_groups(
        names, lambda prefix, indexes: read_groups(prefix, [names[index] for index in indexes])
    )
    try:
        return queue.run(flow) if names else []
    except GroupQueueError:
        return []


def read_expiring(queue: Queue, errors: ErrorPage) -> list[GroupView]:
    """Read halted groups for `warn_about_expired`, for as long as their steps have expiries."""
    expiring: list[GroupView] = []
    # Expiries usually belong to a task, so take the groups from each kind of error in turn.
    alternating = chain.from_iterable(zip_longest(*map(sorted, errors.halted_groups)))
    halted = dict.fromkeys([*filter(None, alternating), *sorted(errors.all_halted_groups)])
    for names in calls.common.chunked(list(halted), max(MAX_HEADS, len(errors.halted_groups))):
        found = [view for view in read_views(queue, names) if get_expiry_ms(view) < math.inf]
        if not found:
            break
        expiring += found
    return expiring


def warn_about_expired(halted: Iterable[GroupView]) -> str:
    """Say whether resuming some groups drops a failed step instead of running it."""
    expired = [view.group for view in halted if has_expired(view)]
    text = _(
        "Failed steps that have expired, such as the one in group %s, will be dropped, and later"
        " steps will run without them."
    )
    return text % printable(min(expired)) if expired else ""


def _search(queue: PartialQueue, query: Query) -> Matches | None:
    codec = conf.get_config(queue.name).codec
    try:
        return queue.run(look_up(queue.shards, codec, None, query, queue.skipped))
    except ServerUnavailable:
        raise
    except GroupQueueError:  # A damaged key mustn't keep the operator from acting.
        return None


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
        is_dead_lettering=bool(fields["cascade"]),
        is_head_cancelled=expires_ms == CANCELLED_EXPIRY,
    )
