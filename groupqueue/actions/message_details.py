"""Collect what is known about one message, for its admin page and the `message` subcommand."""

from __future__ import annotations

import datetime
import re
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Literal

from django.db import Error as DatabaseError
from django.utils.translation import gettext as _

from groupqueue import conf
from groupqueue.common.time_formats import format_time
from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.codec import Codec
from groupqueue.core.display_names import TASK_TOPICS
from groupqueue.core.identifiers import get_timestamp_ms
from groupqueue.core.inspection.dead_letter_ids import split_entry
from groupqueue.core.inspection.dead_letters import DeadLetter, DeadLetterFilter
from groupqueue.core.inspection.explanations import Explanation, decode_explanation, explain_group
from groupqueue.core.inspection.inactive_message_search import Query, look_up
from groupqueue.core.inspection.message_status import FINAL_OUTCOMES, read_queued_statuses
from groupqueue.core.inspection.search import MessageLocation, find_in_group, find_in_queue
from groupqueue.core.inspection.stored_messages import Scheduled, StoredMessage, decode_body
from groupqueue.core.inspection.task_lookup import resolve_task
from groupqueue.core.message_history import History
from groupqueue.core.message_validation import validate_group
from groupqueue.core.messages import SUBGROUP_SEPARATOR, from_epoch_ms
from groupqueue.core.operations.dead_letter_reader import read_newest
from groupqueue.core.task_errors import StoredError, read_errors
from groupqueue.core.task_results import Progress, TaskRecord
from groupqueue.exceptions import GroupQueueError, InvalidArgument, ServerUnavailable
from groupqueue.outbox.backlog import find_row, find_unfinished
from groupqueue.outbox.listing import OutboxRow, OutboxUnavailable, list_rows
from groupqueue.outbox.row_details import explain_rows, read_contents
from groupqueue.queues import PartialQueue

State = Literal[
    "waiting", "running", "retrying", "halted", "scheduled", "dead", "outbox", "rejected", "kept",
    "handled", "superseded", "expired", "cancelled", "duplicate", "unknown",
]  # fmt: skip

MAX_HISTORY_ENTRIES = 20

_ID = re.compile(r"[0-9a-f]{32}")
_CANCELLABLE = ("waiting", "retrying", "halted", "scheduled", "outbox", "rejected", "kept")
_ACTIONS = {
    "scheduled": ("reschedule",),
    "outbox": ("outbox-retry", "outbox-delete"),
    "rejected": ("outbox-retry", "outbox-delete"),
}
_HEAD_ACTIONS = {
    "waiting": ("skip",),
    "running": ("release",),
    "retrying": ("retry", "skip"),
    "halted": ("retry", "edit", "skip"),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskAttempt:
    """One run of a task. The outcome is empty while it runs, and if its worker died."""

    started_at: datetime.datetime | None = None
    ended_at: datetime.datetime | None = None
    worker: str = ""
    outcome: Literal["", "succeeded", "failed"] = ""
    exception: str = ""
    traceback: str = ""


@dataclass(slots=True, kw_only=True)
class MessageDetails:
    """A message's state, and the records that exist in that state."""

    id: str
    group: str
    state: State = "unknown"
    message: StoredMessage | None = None
    location: MessageLocation | None = None
    explanation: Explanation | None = None
    """The state of the group, or of the message's subgroup in a concurrent group."""
    scheduled: Scheduled | None = None
    dead_letter: DeadLetter | None = None
    row: OutboxRow | None = None
    history: History | None = None
    task_attempts: tuple[TaskAttempt, ...] = ()
    task_result: StoredMessage | None = None
    """A task's return value, as the payload."""
    progress: Progress | None = None
    """A task's last report. It has no text if SHOW_PAYLOADS is restricted."""
    replaced_by: str = ""
    """For a duplicate or a superseded call, the id of the task that runs in its place."""
    has_failed_result: bool = False
    """Whether a task's result has the status FAILED."""
    is_complete: bool = True
    """False if a search stopped before it found the message."""

    @property
    def head(self) -> Explanation | None:
        """The explanation, if its attempts and errors are those of this message."""
        explanation = self.explanation
        return explanation if explanation and explanation.group.head_id == self.id else None

    @property
    def name(self) -> str:
        """A task's dotted path, otherwise the topic. Empty if it is unknown."""
        entries = self.history.entries if self.history else ()
        return self.message.name if self.message else entries[0].name if entries else ""

    @property
    def failure(self) -> tuple[str, str]:
        """The last error and its traceback."""
        if self.dead_letter:
            return self.dead_letter.error, self.dead_letter.traceback
        return (self.head.group.last_error, self.head.traceback) if self.head else ("", "")

    @property
    def attempts(self) -> tuple[int, int] | None:
        """The numbers of deliveries and of failures, unless the message has finished."""
        counters = self.dead_letter or (self.head and self.head.group)
        return (counters.deliveries, counters.failures) if counters else None

    @property
    def actions(self) -> tuple[str, ...]:
        """The names of the subcommands that apply to the message."""
        is_task = self.message is not None and self.message.topic in TASK_TOPICS
        may_cancel = self.state in _CANCELLABLE or (is_task and self.state == "running")
        actions = self._get_other_actions()
        if may_cancel:
            actions += ("cancel",)
        if self.can_run_again:
            actions += ("run-again",)
        return actions

    @property
    def can_run_again(self) -> bool:
        """Whether the message is a finished task whose arguments are still stored."""
        is_task = self.message is not None and self.message.topic in TASK_TOPICS
        if self.state == "unknown":  # It may have expired or been deleted without a history entry.
            return is_task and self.is_complete and self.has_failed_result
        return is_task and self.state in (*FINAL_OUTCOMES, "dead")

    def _get_other_actions(self) -> tuple[str, ...]:
        if self.dead_letter:
            return ("redrive", "drop")
        if self.head and self.state in _HEAD_ACTIONS:
            if self.head.state == "parked" and self.head.group.paused_topic:
                return ("skip",)  # A retry would only park it again.
            # A message that is snoozed or postponed can be retried too.
            return _HEAD_ACTIONS["retrying" if self.head.state == "parked" else self.state]
        return _ACTIONS.get(self.state, ())


def find_message(
    queue: PartialQueue, message_id: str, *, group: str = "", entry: str = "", max_calls: int
) -> MessageDetails:
    """Look for a message everywhere that it or a record of it can be.

    Args:
        queue: The queue.
        message_id: The message's id. It may be empty if `entry` is given.
        group: The message's group. Without it, all groups are searched.
        entry: The message's dead letter entry id, if it had one.
        max_calls: The limit for each scan of a shard.

    Raises:
        InvalidArgument: If the id or the entry id is malformed.
    """
    if (message_id or not entry) and not _ID.fullmatch(message_id):
        text = _("A message id has 32 hex digits, got %r. Search for a partial id instead.")
        raise InvalidArgument(text % message_id[:80])
    details = MessageDetails(id=message_id, group=group and validate_group(group))
    return queue.run(_Lookup(queue, details, max_calls).run(entry))


def strip_ellipsis(text: str) -> str:
    """Return the text to search for, which may be an id as tables abbreviate it."""
    return re.sub(r"\A(?:…|\.\.\.)(?=[0-9a-f]{8,32}\Z)", "", text)


def find_by_id(queue: PartialQueue, text: str) -> MessageDetails | None:
    """Return the message whose full id is a search's text, if anything is known about it."""
    if not _ID.fullmatch(text := text.lower()):
        return None
    details = find_message(queue, text, max_calls=1)
    return details if details.state != "unknown" or details.message else None


def describe_message(queue: PartialQueue, details: MessageDetails) -> str:
    """Explain why a message is in its state."""
    if details.row and details.state in ("outbox", "rejected"):
        return explain_rows(queue, [details.row])[details.row]
    if details.scheduled and details.state == "scheduled":
        return _("It is due at %s.") % format_time(details.scheduled.due_at)
    if details.explanation and details.location:
        explanation = details.explanation
        if details.state == "running":
            return _("Worker %s is handling it.") % explanation.group.holder
        text = _("Group state: %s.") % explanation.reason
        if details.state == "halted":
            text = _("Reason: %s.") % explanation.group.held_reason
        ahead = details.location.ahead
        return _("Messages ahead of it: %s.") % f"{ahead:,}" + " " + text if ahead else text
    return _describe_departed(queue.name, details)


def get_visible_result(queue: str, details: MessageDetails) -> StoredMessage | None:
    """Return a task's result, unless SHOW_PAYLOADS is restricted. Its function can't redact one."""
    return details.task_result if conf.get_config(queue).show_payloads is True else None


def _describe_departed(queue: str, details: MessageDetails) -> str:
    if details.dead_letter:
        return _("Reason: %s.") % details.dead_letter.reason
    if details.replaced_by:
        return _("Task %s takes its place.") % details.replaced_by
    if details.state == "kept":
        return _("Only its kept row was found. It has just finished, or is waiting to be restored.")
    if not details.is_complete:
        text = _("It wasn't found, but the search was incomplete.")
        return text if details.group else text + " " + _("Give its group to narrow it.")
    return _describe_retention(queue, details)


def _describe_retention(queue: str, details: MessageDetails) -> str:
    """Name the settings that would have kept more of a message that has left the queue."""
    if details.state == "dead":
        return _("Its dead letter was redriven, deleted, or trimmed by DEAD_RETENTION.")
    entries = details.history.entries if details.history else ()
    had_result = any(
        entry.topic in TASK_TOPICS and entry.outcome != "superseded" for entry in entries
    )
    if had_result and not details.message:
        return _("Its arguments and result have expired; see RESULT_RETENTION.")
    if details.state != "unknown":
        return "" if details.message else _("The payloads of finished messages aren't kept.")
    if not details.history:
        history = _("Set GROUPQUEUE[%r]['HISTORY'] to record finished messages.") % queue
    elif details.history.since:
        history = _("The HISTORY setting has kept finished messages since %s.")
        history %= format_time(details.history.since)
    else:
        history = _("The history is empty; workers need a restart after HISTORY is set.")
    others = _(
        "RESULT_RETENTION keeps task results, and DEAD_RETENTION limits dead letters. Deleted"
        " messages appear only in the audit log."
    )
    return " ".join((_("It wasn't found, and there is no record of its outcome."), history, others))


class _Lookup:
    """Fills in a message's details. Messages move forwards, so the sources are read in order."""

    def __init__(self, queue: PartialQueue, details: MessageDetails, max_calls: int) -> None:
        self._queue, self._shards, self._config = queue, queue.shards, conf.get_config(queue.name)
        self._details, self._max_calls = details, max_calls

    def run(self, entry: str) -> Flow[MessageDetails]:
        details = self._details
        if entry:
            yield from self._read_dead_letter(entry)
        if not _ID.fullmatch(details.id):  # The dead letter is corrupt, or no longer exists.
            details.state = "dead"
            return details
        if not details.dead_letter:
            self._read_outbox()
        try:
            if not (details.row and details.row.rejection):
                yield from self._read_redis()
        except GroupQueueError:
            if not details.row:
                raise
        if details.state == "unknown":
            self._use_database()
        details.is_complete |= details.state not in ("unknown", "dead") or bool(details.dead_letter)
        return details

    def _read_redis(self) -> Flow[None]:
        details = self._details
        record = None if details.group else (yield from self._find_group())
        if details.group and not details.dead_letter:
            yield from self._read_queued()
        if details.group and (not details.message or details.message.topic in TASK_TOPICS):
            read = partial(calls.tasks.result, message_id=details.id)
            record = yield from self._shards.run_for_group(details.group, read)
        if not details.message:
            had_group = bool(details.group)
            yield from self._read_inactive()
            if not had_group and details.state == "dead" and not details.dead_letter:
                yield from self._read_queued()  # It may have been redriven.
        if record:
            self._use_task_record(record)
        elif details.state in ("unknown", "superseded"):
            with suppress(ServerUnavailable):  # The searches above have reported the outage.
                yield from self._read_link()

    def _read_link(self) -> Flow[None]:
        details = self._details
        task = yield from resolve_task(self._shards, details.id)
        if task.id != details.id:
            details.replaced_by = task.id
            details.state = "superseded" if task.is_superseded else "duplicate"

    def _find_group(self) -> Flow[TaskRecord | None]:
        details, skipped = self._details, self._queue.skipped
        read = partial(calls.tasks.result, message_id=details.id)
        with suppress(ServerUnavailable):  # The search below skips unavailable shards.
            if record := (yield from self._shards.run_for_message(details.id, read, bool)):
                details.group = record.group
                return record
        found = yield from find_in_queue(self._shards, details.id, 1, 2 * self._max_calls, skipped)
        details.is_complete &= found.is_complete
        for location in found.messages:
            details.group = location.group
            if location.entry:
                yield from self._read_dead_letter(location.entry)
        if not found.messages and not found.is_complete:
            with suppress(DatabaseError):  # A large task that waits has only its row.
                row = find_row(self._queue.name, details.id)
                details.group = row.envelope.group if row else ""
        return None

    def _read_queued(self) -> Flow[None]:
        details, shards = self._details, self._shards
        group, on_shard = details.group, partial(shards.run_for_group, details.group)
        found = yield from on_shard(
            lambda prefix: find_in_group(
                prefix, self._config.codec, group, details.id, self._max_calls
            )
        )
        details.location, details.message, details.scheduled, is_complete = found
        details.is_complete &= is_complete
        [status] = yield from on_shard(
            partial(read_queued_statuses, messages=[(group, details.id)])
        )
        if status.state in FINAL_OUTCOMES:
            details.state = status.state  # type: ignore[assignment]
            return
        if found.scheduled and not found.location:
            details.state = "scheduled"
        if not found.location:
            return
        if found.location.kind == "started":
            subgroup = group + SUBGROUP_SEPARATOR.decode(errors="surrogateescape") + details.id
            details.explanation = yield from on_shard(
                lambda prefix: calls.inspection.explain(prefix, subgroup, decode_explanation)
            )
        else:
            details.explanation = yield from explain_group(shards, group)
        states: dict[str, State] = {"trying": "running", "retried": "retrying", "halted": "halted"}
        is_holding = found.scheduled and found.scheduled.due_at > datetime.datetime.now(
            datetime.UTC
        )
        details.state = states.get(status.state, "scheduled" if is_holding else "waiting")

    def _read_dead_letter(self, entry: str) -> Flow[None]:
        selection, skipped = DeadLetterFilter(entries=[entry]), self._queue.skipped
        page = yield from read_newest(
            self._shards, self._config.codec, selection, 1, None, skipped=skipped
        )
        if outage := skipped.get(split_entry(entry)[0]):
            raise outage
        self._use_dead_letters(page.letters)

    def _read_inactive(self) -> Flow[None]:
        details, config = self._details, self._config
        query = Query(
            details.id,
            MAX_HISTORY_ENTRIES,
            True,
            self._max_calls,
            ("dead", "history"),
            details.group,
        )
        matches = yield from look_up(
            self._shards, config.codec, config.history, query, self._queue.skipped
        )
        details.is_complete &= not matches.incomplete
        entries = tuple(entry for entry in matches.history.entries if entry.id == details.id)
        details.history = config.history and matches.history._replace(entries=entries)
        for newest in entries[:1]:
            details.group = newest.group
            if details.state == "unknown":
                is_final = newest.outcome in FINAL_OUTCOMES
                details.state = newest.outcome if is_final else "dead"  # type: ignore[assignment]
        self._use_dead_letters(matches.dead_letters)

    def _use_dead_letters(self, letters: tuple[DeadLetter, ...]) -> None:
        details = self._details
        for letter in letters:
            if details.id in ("", letter.message.id):
                details.id, details.group, details.state = letter.message.id, letter.group, "dead"
                details.dead_letter, details.message = letter, letter.message

    def _use_task_record(self, record: TaskRecord) -> None:
        details, codec = self._details, self._config.codec
        decode = partial(decode_body, details.id, get_timestamp_ms(details.id), codec=codec)
        details.message = details.message or decode(record.body)
        details.task_attempts = _decode_attempts(record, codec)
        if isinstance(fields := record.progress and decode(record.progress).payload, list):
            is_visible = self._config.show_payloads is True
            details.progress = Progress(*fields[: 3 if is_visible else 2])
        details.has_failed_result = record.state == "FAILED"
        if record.cancelled_ms:
            details.state = "cancelled"
        if record.state == "SUCCESSFUL":
            details.task_result = decode(record.entries[-1].detail)
            details.state = "handled" if details.state == "unknown" else details.state

    def _read_outbox(self) -> None:
        details = self._details
        try:
            for row in list_rows(self._queue.name, ids=[details.id], limit=1).rows:
                details.row, details.group = row, row.group
        except OutboxUnavailable:
            details.is_complete = False

    def _use_database(self) -> None:
        """Fall back to a row. A row can remain for a while after Redis has received its message."""
        details, name = self._details, self._queue.name
        if row := details.row:
            content = read_contents(name, [row])[row]
            details.state = "rejected" if row.rejection else "outbox"
            details.message = StoredMessage(
                id=row.id,
                topic=content.topic,
                payload=content.payload,
                headers=content.headers,
                published_at=row.published_at,
                size_bytes=0,
            )
            return
        try:
            kept = find_unfinished(name, details.id)
        except DatabaseError:
            details.is_complete, kept = False, None
        if kept:
            details.state, details.group = "kept", kept[0].group
            published_ms = get_timestamp_ms(details.id)
            details.message = decode_body(
                details.id, published_ms, kept[0].body, self._config.codec
            )


def _decode_attempts(record: TaskRecord, codec: Codec) -> tuple[TaskAttempt, ...]:
    attempts: list[TaskAttempt] = []
    errors = dict(read_errors(record.entries, codec))
    for event in record.entries:
        at = from_epoch_ms(event.at_ms)
        if event.state == "RUNNING":
            attempts.append(
                TaskAttempt(started_at=at, worker=event.detail.decode(errors="replace"))
            )
            continue
        attempt = attempts.pop() if attempts and not attempts[-1].outcome else TaskAttempt()
        attempt = replace(attempt, ended_at=at, outcome="succeeded")
        if event.state != "SUCCESSFUL":
            error = errors.get(event, StoredError("", ""))
            attempt = replace(
                attempt,
                outcome="failed",
                exception=error.exception_class_path,
                traceback=error.traceback,
            )
        attempts.append(attempt)
    return tuple(attempts)
