"""Read a group's steps in order: its finished, queued, unsent and delayed messages."""

from __future__ import annotations

import datetime
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import StrEnum, auto
from functools import partial

from groupqueue import conf
from groupqueue.core import calls
from groupqueue.core.codec import Content
from groupqueue.core.identifiers import is_message_id
from groupqueue.core.inspection.dead_letters import DeadLetter, get_cause_id
from groupqueue.core.inspection.explanations import (
    Explanation,
    decode_explanation,
    is_halted_by_later_message,
)
from groupqueue.core.inspection.inactive_message_finder import Query
from groupqueue.core.inspection.message_finder import find_in_group
from groupqueue.core.inspection.message_status import read_queued_statuses
from groupqueue.core.inspection.stored_messages import MessagePage, StoredMessage
from groupqueue.core.message_history import HistoryEntry
from groupqueue.core.messages import SUBGROUP_SEPARATOR
from groupqueue.outbox.row_inspector import OutboxRow, OutboxUnavailable
from groupqueue.queues import PartialQueue
from groupqueue.reports.inactive_messages import RelatedMessages, find_related
from groupqueue.reports.message_details import find_message
from groupqueue.reports.outbox_rows import read_contents
from groupqueue.reports.runs import read_runs

STEPS_PER_SOURCE = 20
MAX_LOOKUP_CALLS = 30

_DEAD_OUTCOMES = ("dead", "skipped")


class StepState(StrEnum):
    """Where a step is or, from HANDLED on, its outcome in the history."""

    OUTBOX = auto()
    REJECTED = auto()
    SCHEDULED = auto()
    WAITING = auto()
    RUNNING = auto()
    RETRYING = auto()
    HALTED = auto()
    HANDLED = auto()
    DECLINED = auto()
    SUPERSEDED = auto()
    EXPIRED = auto()
    CANCELLED = auto()
    DEAD = auto()
    SKIPPED = auto()
    UNKNOWN = auto()

    @classmethod
    def _missing_(cls, _value: object) -> StepState:
        return cls.UNKNOWN  # A newer release may record other outcomes.


_STARTED_STATES = {
    "trying": StepState.RUNNING,
    "retried": StepState.RETRYING,
    "halted": StepState.HALTED,
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Step:
    """One of a group's messages, wherever it is stored."""

    id: str
    state: StepState
    topic: str
    name: str
    message: StoredMessage | Content | None
    """The unredacted message, if it is still stored."""
    at: datetime.datetime
    """When the step finished, is due or else was published."""
    error: str = ""
    entry: HistoryEntry | None = None
    letter: DeadLetter | None = None

    @property
    def is_follower(self) -> bool:
        """Whether the step was dead-lettered only because an earlier one failed."""
        return self.letter is not None and self.letter.reason == "group"


@dataclass(frozen=True, slots=True, kw_only=True)
class Story:
    """A group's state and steps. Each sequence of steps is in running order."""

    explanation: Explanation
    failing: Explanation
    """The details of a concurrent group's first halted message, or else `explanation`."""
    start: int
    page: MessagePage
    related: RelatedMessages
    finished: Sequence[Step]
    current: Step | None
    """The halted step, or else the first in the group, even if `page` doesn't include it. None for
    a concurrent group that has started steps, unless one of them is halted."""
    queued: Sequence[Step]
    """The steps on `page`."""
    remaining: Sequence[Step]
    """The same, with the cancelled steps that were among or behind them."""
    upcoming: Sequence[Step]
    """The steps that have yet to join the group: those in the outbox, then the delayed ones."""

    @property
    def undone(self) -> list[Step]:
        """The steps that are dead letters. Those that failed come before their followers."""
        return sorted((step for step in self.finished if step.letter), key=lambda s: s.is_follower)


def read_story(queue: PartialQueue, group: str, *, start: int, with_arguments: bool) -> Story:
    """Read a group's story. The cost doesn't depend on the group's length.

    Args:
        queue: The queue.
        group: Name of the group.
        start: The position of the first queued step to read.
        with_arguments: Whether to read the messages of finished tasks.
    """
    explanation = queue.explain(group)
    page = queue.peek(group, start=start, limit=STEPS_PER_SOURCE)
    related = _add_cause(queue, group, find_group_messages(queue, group))
    failing = _explain_halted_message(queue, group, explanation) or explanation
    # A concurrent group's started messages come first, but Redis sorts them by their state.
    started_count = max(0, explanation.group.started - start)
    started = sorted(page.messages[:started_count], key=lambda message: message.id)
    messages = [*started, *page.messages[started_count:]]
    steps = {message.id: _waiting_step(message) for message in messages}
    steps |= {step.id: step for step in _read_started(queue, group, started)}
    is_running_concurrently = explanation.group.started and not explanation.halted_id
    current_id = "" if is_running_concurrently else failing.group.head_id
    current = steps.get(current_id) or _read_step(queue, group, current_id)
    if current:
        current = steps[current_id] = _add_head_state(current, failing)
    # A message that has been redriven, or that moved between these reads, is listed only once.
    finished = _read_finished(queue, related, with_arguments=with_arguments)
    upcoming = {step.id: step for step in _read_upcoming(queue.name, related)}
    queued = [steps[message.id] for message in messages]
    ordered = _place_cancelled([*(step for step in finished if step.id not in steps), *queued])
    first_queued = ordered.index(queued[0]) if queued else len(ordered)
    return Story(
        explanation=explanation,
        failing=failing,
        start=start,
        page=page,
        related=related,
        finished=ordered[:first_queued],
        current=current,
        queued=queued,
        remaining=ordered[first_queued:],
        upcoming=[step for step in upcoming.values() if step.id not in steps],
    )


def find_group_messages(queue: PartialQueue, group: str) -> RelatedMessages:
    """Find the group's messages in the outbox, the schedule, the dead letters and the history."""
    return find_related(queue, Query(group, STEPS_PER_SOURCE, max_calls=MAX_LOOKUP_CALLS))


def _place_cancelled(steps: Sequence[Step]) -> list[Step]:
    """Move each cancelled step behind those that were enqueued before it, but outlasted it."""
    ordered: list[Step] = []
    for step in reversed(steps):
        position = 0
        if step.state is StepState.CANCELLED:  # Ids sort by the time of enqueuing.
            earlier = (index for index, other in enumerate(ordered, 1) if other.id < step.id)
            position = max(earlier, default=0)
        ordered.insert(position, step)
    return ordered


def _add_cause(queue: PartialQueue, group: str, related: RelatedMessages) -> RelatedMessages:
    """Add the dead letter of a failure whose followers have pushed it off the list."""
    letters = related.dead_letters
    if not letters or "dead" not in related.incomplete:
        return related
    cause_id = get_cause_id(letters[-1])
    if not is_message_id(cause_id) or any(letter.message.id == cause_id for letter in letters):
        return related
    cause = find_message(queue, cause_id, group=group, max_calls=MAX_LOOKUP_CALLS).dead_letter
    return related._replace(dead_letters=(*letters, cause)) if cause else related


def _explain_halted_message(
    queue: PartialQueue, group: str, explanation: Explanation
) -> Explanation | None:
    """Return the details of a concurrent group's first halted message, or None if it has none.

    This takes a separate call, because the error is stored with the message, not with the group.
    """
    if not (explanation.group.halted and explanation.halted_id):
        return None
    subgroup = group + SUBGROUP_SEPARATOR.decode(errors="surrogateescape") + explanation.halted_id
    return queue.run(
        queue.shards.run_for_group(
            group, lambda prefix: calls.inspection.explain(prefix, subgroup, decode_explanation)
        )
    )


def _stored_step(message: StoredMessage, state: StepState, at: datetime.datetime) -> Step:
    return Step(
        id=message.id, state=state, topic=message.topic, name=message.name, message=message, at=at
    )


def _waiting_step(message: StoredMessage) -> Step:
    return _stored_step(message, StepState.WAITING, message.published_at)


def _read_step(queue: PartialQueue, group: str, message_id: str) -> Step | None:
    """Read a step that isn't on the page. Return None if it has just finished."""
    if not message_id.isalnum():  # There is no such step, or its id is corrupt.
        return None
    codec = conf.get_config(queue.name).codec
    read = partial(find_in_group, codec=codec, group=group, message_id=message_id, max_calls=1)
    message = queue.run(queue.shards.run_for_group(group, read)).message
    return _waiting_step(message) if message else None


def _add_head_state(step: Step, head: Explanation) -> Step:
    view = head.group
    if view.state == "scheduled" and view.due_at:
        return replace(step, state=StepState.SCHEDULED, at=view.due_at)
    if is_halted_by_later_message(view):
        return step
    state = step.state
    if view.state == "halted":
        state = StepState.HALTED
    elif view.token:
        state = StepState.RUNNING
    elif view.failures:
        state = StepState.RETRYING
    return replace(step, state=state, error=view.last_error)


def _read_started(
    queue: PartialQueue, group: str, started: Sequence[StoredMessage]
) -> Iterator[Step]:
    """Yield a concurrent group's started steps, each with its own state and error."""
    steps = [_waiting_step(message) for message in started if message.id.isalnum()]
    read = partial(read_queued_statuses, messages=[(group, step.id) for step in steps])
    statuses = queue.run(queue.shards.run_for_group(group, read)) if steps else []
    for step, status in zip(steps, statuses, strict=True):
        state = _STARTED_STATES.get(status.state, StepState.WAITING)
        yield replace(step, state=state, error=status.error)


def _read_finished(
    queue: PartialQueue, related: RelatedMessages, *, with_arguments: bool
) -> list[Step]:
    """Return the history's entries and the dead letters, oldest first, and one for each message."""
    letters = {letter.message.id: letter for letter in reversed(related.dead_letters)}
    latest: dict[str, HistoryEntry] = {}
    for entry in related.history.entries if related.history else ():
        latest.setdefault(entry.id, entry)
    entries = list(reversed(latest.values()))
    runs = read_runs(queue, entries) if with_arguments else []
    messages = {run.entry.id: run.message for run in runs}
    recorded = []
    for entry in entries:
        if entry.outcome in _DEAD_OUTCOMES and entry.id in letters:
            step = _dead_step(letters.pop(entry.id))
            recorded.append(replace(step, at=entry.finished_at, entry=entry))
        else:
            recorded.append(_history_step(entry, messages.get(entry.id)))
    # The sort is stable, which keeps the order of steps that ended in the same millisecond.
    return sorted([*map(_dead_step, letters.values()), *recorded], key=lambda step: step.at)


def _history_step(entry: HistoryEntry, message: StoredMessage | None) -> Step:
    return Step(
        id=entry.id,
        state=StepState(entry.outcome),
        topic=entry.topic,
        name=entry.name,
        message=message if message and message.topic else None,
        at=entry.finished_at,
        entry=entry,
    )


def _dead_step(letter: DeadLetter) -> Step:
    state = StepState.SKIPPED if letter.reason == "skipped" else StepState.DEAD
    step = _stored_step(letter.message, state, letter.died_at)
    return replace(step, error=letter.error, letter=letter)


def _read_upcoming(queue: str, related: RelatedMessages) -> Iterator[Step]:
    contents: Mapping[OutboxRow, Content] = {}
    with suppress(OutboxUnavailable):  # The rows can be listed without their contents.
        contents = read_contents(queue, related.outbox)
    for row in related.outbox:
        content = contents.get(row)
        yield Step(
            id=row.id,
            state=StepState.REJECTED if row.rejection else StepState.OUTBOX,
            topic=row.topic,
            name=row.topic,
            message=content if content and content.topic else None,
            at=row.published_at,
            error=row.rejection,
        )
    for item in related.scheduled:
        if item.message:  # A holding message is stored in its group instead.
            yield _stored_step(item.message, StepState.SCHEDULED, item.due_at)
