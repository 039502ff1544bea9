"""Find a message, or the records that it has left behind.

A message can move while it is being looked for. To avoid missing it, the places are read in the
order in which a message passes through them:

1. The outbox.
2. The schedule and the message's group.
3. The task's record, the dead letters and the history.

If the message's group is unknown, step 2 starts by finding it, from the task's record or by
searching the queue.

A database row can remain after Redis has received the message, so a row only determines the state
if Redis doesn't.
"""

from __future__ import annotations

import datetime
import re
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import cast

from django.db import Error as DatabaseError
from django.utils.translation import gettext as _

from groupqueue import conf
from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.codec import Codec
from groupqueue.core.identifiers import (
    get_timestamp_ms,
    is_message_id,
    normalize_id,
    normalize_message,
)
from groupqueue.core.inspection.dead_letter_ids import split_entry
from groupqueue.core.inspection.dead_letter_reader import read_newest
from groupqueue.core.inspection.dead_letters import DeadLetter, DeadLetterFilter
from groupqueue.core.inspection.explanations import Explanation, decode_explanation, explain_group
from groupqueue.core.inspection.inactive_message_finder import Query, look_up
from groupqueue.core.inspection.message_finder import MessageLocation, find_in_group, find_in_queue
from groupqueue.core.inspection.message_status import (
    FINAL_OUTCOMES,
    MessageStatus,
    read_queued_statuses,
)
from groupqueue.core.inspection.stored_messages import Scheduled, StoredMessage, decode_body
from groupqueue.core.inspection.task_lookup import resolve_task
from groupqueue.core.message_history import History
from groupqueue.core.message_validation import validate_group
from groupqueue.core.messages import SUBGROUP_SEPARATOR, from_epoch_ms
from groupqueue.core.task_errors import StoredError, is_cancelled, is_declined, read_errors
from groupqueue.core.task_results import Progress, TaskRecord
from groupqueue.exceptions import GroupQueueError, InvalidArgument, ServerUnavailable
from groupqueue.outbox.backlog import find_row, find_unfinished
from groupqueue.outbox.row_inspector import OutboxRow, OutboxUnavailable, list_rows
from groupqueue.queues import PartialQueue
from groupqueue.reports.message_details.base import (
    MessageDetails,
    RecordedOutcome,
    State,
    TaskAttempt,
)
from groupqueue.reports.outbox_rows import read_contents

MAX_HISTORY_ENTRIES = 20

_STATES_BY_STATUS: dict[str, State] = {
    "trying": "running",
    "retried": "retrying",
    "halted": "halted",
}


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
    group, message_id = normalize_message(group, message_id)
    has_only_entry = entry and not message_id
    if not has_only_entry and not is_message_id(message_id):
        text = _("A message id has 32 hex digits, got %r. Search for a partial id instead.")
        raise InvalidArgument(text % message_id[:80])
    if group:
        group = validate_group(group)
    details = MessageDetails(id=message_id, group=group)
    return queue.run(_Lookup(queue, details, max_calls).run(entry))


def strip_ellipsis(text: str) -> str:
    """Remove the ellipsis from an abbreviated id, such as "…9f3c2a1b". Keep any other text."""
    return re.sub(r"\A(?:…|\.\.\.)(?=[0-9a-f]{8,32}\Z)", "", text)


def find_by_id(queue: PartialQueue, text: str) -> MessageDetails | None:
    """Look up a search text as a full message id. Return None if nothing is known about it."""
    message_id = normalize_id(text).lower()
    if not is_message_id(message_id):
        return None
    details = find_message(queue, message_id, max_calls=3)
    if details.state == "unknown" and not details.message:
        return None
    return details


class _Lookup:
    """Fills in a `MessageDetails`, whose state is "unknown" until a step finds the message.

    The `_read` methods query a source. The `_use` methods copy what was found into the details.
    """

    def __init__(self, queue: PartialQueue, details: MessageDetails, max_calls: int) -> None:
        self._queue = queue
        self._shards = queue.shards
        self._config = conf.get_config(queue.name)
        self._details = details
        self._max_calls = max_calls

    def run(self, entry: str) -> Flow[MessageDetails]:
        """Read each source in turn, starting with the dead letter `entry` if one is given."""
        details = self._details
        if entry:
            yield from self._read_dead_letter(entry)
        if not is_message_id(details.id):
            # Only the entry was given, and its dead letter is corrupt or no longer exists.
            details.state = "dead"
            return details

        if not details.dead_letter:
            self._read_outbox()
        if details.row:
            if not details.row.rejection:  # The row may have been sent already.
                with suppress(GroupQueueError):  # Show the row even if Redis is unavailable.
                    yield from self._read_redis()
            if details.state == "unknown":
                self._read_row_content(details.row)
        else:
            yield from self._read_redis()
            if details.state == "unknown":
                self._read_kept_row()

        if self._is_found():  # It doesn't matter that the scan of another source stopped early.
            details.is_complete = True
        return details

    def _is_found(self) -> bool:
        details = self._details
        if details.dead_letter:
            return True
        # Without a dead letter, "dead" comes from the history. The message may have moved since.
        return details.state not in ("unknown", "dead")

    def _read_redis(self) -> Flow[None]:
        """Find the message's group if necessary, then the message or the records of its outcome."""
        details = self._details
        record = None
        if not details.group:
            record = yield from self._find_task_record()
            if record:
                details.group = record.group
            else:
                yield from self._search_for_group()

        if details.group:
            if not details.dead_letter:
                yield from self._read_queued()
            may_be_task = details.is_task or not details.message
            if may_be_task:  # Read the record after the group, in case the task has just finished.
                read = partial(calls.tasks.result, message_id=details.id)
                record = yield from self._shards.run_for_group(details.group, read)

        if not details.message:
            yield from self._read_departed()

        if record:
            self._use_task_record(record)
        elif details.state in ("unknown", "superseded"):
            # A duplicate or superseded call has no record, but may link to its replacement.
            yield from self._read_replacement()

    def _find_task_record(self) -> Flow[TaskRecord | None]:
        """Look for a task's record in every shard. That is cheaper than searching the groups."""
        message_id = self._details.id
        read = partial(calls.tasks.result, message_id=message_id)
        try:
            return (yield from self._shards.run_for_message(message_id, read, is_found=bool))
        except ServerUnavailable:  # The search that follows skips unavailable shards.
            return None

    def _search_for_group(self) -> Flow[None]:
        """Search the whole queue for the message's id, to learn its group."""
        details = self._details
        found = yield from find_in_queue(
            self._shards,
            details.id,
            limit=1,
            max_calls=self._max_calls,
            skipped=self._queue.skipped,
        )
        if not found.is_complete:
            details.is_complete = False
        for location in found.messages:
            details.group = location.group
            if location.entry:  # Only a dead letter has an entry id.
                yield from self._read_dead_letter(location.entry)
        if not found.messages and not found.is_complete:
            # A large task has no record while it waits, but its database row names the group.
            with suppress(DatabaseError):
                row = find_row(self._queue.name, details.id)
                if row:
                    details.group = row.envelope.group

    def _read_queued(self) -> Flow[None]:
        """Look in the schedule and in the message's group."""
        details = self._details
        group = details.group
        codec = self._config.codec
        found = yield from self._shards.run_for_group(
            group, lambda prefix: find_in_group(prefix, codec, group, details.id, self._max_calls)
        )
        details.location = found.location
        details.message = found.message
        details.scheduled = found.scheduled
        if not found.is_complete:
            details.is_complete = False

        read_statuses = partial(read_queued_statuses, messages=[(group, details.id)])
        [status] = yield from self._shards.run_for_group(group, read_statuses)
        if status.state in FINAL_OUTCOMES:
            details.state = cast("State", status.state)
        elif found.location:
            details.explanation = yield from self._explain(found.location)
            details.state = _get_queued_state(status, found.scheduled)
        elif found.scheduled:
            details.state = "scheduled"

    def _explain(self, location: MessageLocation) -> Flow[Explanation]:
        group = self._details.group
        if location.kind != "started":
            return explain_group(self._shards, group)
        # A concurrent group moves each started message to a subgroup, which has its own state.
        separator = SUBGROUP_SEPARATOR.decode(errors="surrogateescape")
        subgroup = group + separator + self._details.id
        return self._shards.run_for_group(
            group, lambda prefix: calls.inspection.explain(prefix, subgroup, decode_explanation)
        )

    def _read_departed(self) -> Flow[None]:
        """Look in the dead letters and the history."""
        details = self._details
        config = self._config
        was_group_read = bool(details.group)
        query = Query(
            details.id,
            limit=MAX_HISTORY_ENTRIES,
            is_search=True,
            max_calls=self._max_calls,
            sources=("dead", "history"),
            group=details.group,
        )
        matches = yield from look_up(
            self._shards, config.codec, config.history, query, self._queue.skipped
        )
        if matches.incomplete:
            details.is_complete = False
        self._use_history(matches.history)
        self._use_dead_letters(matches.dead_letters)

        may_be_redriven = details.state == "dead" and not details.dead_letter
        if may_be_redriven and not was_group_read:  # The history has just revealed the group.
            yield from self._read_queued()

    def _read_dead_letter(self, entry: str) -> Flow[None]:
        selection = DeadLetterFilter(entries=[entry])
        skipped = self._queue.skipped
        page = yield from read_newest(
            self._shards, self._config.codec, selection, limit=1, scan_limit=None, skipped=skipped
        )
        shard, _local_id = split_entry(entry)
        outage = skipped.get(shard)
        if outage:  # The empty page would suggest that the dead letter no longer exists.
            raise outage
        self._use_dead_letters(page.letters)

    def _read_replacement(self) -> Flow[None]:
        """Find the task that runs in place of a duplicate or a superseded call."""
        details = self._details
        try:
            task = yield from resolve_task(self._shards, details.id)
        except ServerUnavailable:  # The earlier searches have reported the outage.
            return
        if task.id != details.id:
            details.replaced_by = task.id
            details.state = "superseded" if task.is_superseded else "duplicate"

    def _read_outbox(self) -> None:
        details = self._details
        try:
            rows = list_rows(self._queue.name, ids=[details.id], limit=1).rows
        except OutboxUnavailable:
            details.is_complete = False
            return
        if rows:
            details.row = rows[0]
            details.group = details.row.group

    def _read_row_content(self, row: OutboxRow) -> None:
        """Take the state and the content of the message from its outbox row."""
        content = read_contents(self._queue.name, [row])[row]
        self._details.state = "rejected" if row.rejection else "outbox"
        self._details.message = StoredMessage(
            id=row.id,
            topic=content.topic,
            payload=content.payload,
            headers=content.headers,
            published_at=row.published_at,
            size_bytes=0,
        )

    def _read_kept_row(self) -> None:
        """Look for a durable queue's copy of a message that wasn't found in Redis."""
        details = self._details
        try:
            kept = find_unfinished(self._queue.name, details.id)
        except DatabaseError:
            details.is_complete = False
            return
        if kept:
            envelope = kept.envelope
            details.state = "kept"
            details.group = envelope.group
            details.message = self._decode(envelope.body)

    def _use_history(self, matches: History) -> None:
        details = self._details
        # The search also matches other messages, if their group's name contains the id.
        entries = tuple(entry for entry in matches.entries if entry.id == details.id)
        if self._config.history:
            details.history = matches._replace(entries=entries)
        if not entries:
            return
        newest = entries[0]
        details.group = newest.group
        if details.state != "unknown":
            return
        if newest.outcome in FINAL_OUTCOMES:
            details.state = cast("State", newest.outcome)
        else:  # The outcome is "dead" or "skipped", and both create a dead letter.
            details.state = "dead"

    def _use_dead_letters(self, letters: tuple[DeadLetter, ...]) -> None:
        details = self._details
        for letter in letters:
            if not details.id:  # The caller gave only the dead letter's entry id.
                details.id = letter.message.id
            if letter.message.id == details.id:
                details.state = "dead"
                details.group = letter.group
                details.dead_letter = letter
                details.message = letter.message

    def _use_task_record(self, record: TaskRecord) -> None:
        details = self._details
        if not details.message:
            details.message = self._decode(record.body)
        details.task_attempts = _decode_attempts(record, self._config.codec)
        if record.progress:
            details.progress = self._decode_progress(record.progress)
        details.has_failed_result = record.state == "FAILED"
        details.is_interrupted = record.is_interrupted
        if record.asked_to_stop_ms:
            details.asked_to_stop_at = from_epoch_ms(record.asked_to_stop_ms)
        if record.displaced_by:
            details.state = "duplicate"
            details.replaced_by = record.displaced_by
        elif is_cancelled(record, self._config.codec):
            details.state = "cancelled"
        elif details.state == "unknown" and is_declined(record, self._config.codec):
            details.state = "declined"
        if record.state == "SUCCESSFUL":
            success = record.entries[-1]
            details.task_result = self._decode(success.detail)
            if details.state == "unknown":
                details.state = "handled"

    def _decode_progress(self, body: bytes) -> Progress | None:
        fields = self._decode(body).payload
        if not isinstance(fields, list):  # The body is corrupt.
            return None
        known_fields = fields[: len(Progress._fields)]
        progress = Progress(*known_fields)
        if self._config.show_payloads is not True:  # The text may quote the task's arguments.
            return progress._replace(text="")
        return progress

    def _decode(self, body: bytes) -> StoredMessage:
        """Decode the message's body, or a task's result or progress, which are encoded alike."""
        message_id = self._details.id
        return decode_body(message_id, get_timestamp_ms(message_id), body, self._config.codec)


def _get_queued_state(status: MessageStatus, scheduled: Scheduled | None) -> State:
    """Return the state of a message that was found in its group."""
    if status.state in _STATES_BY_STATUS:
        return _STATES_BY_STATUS[status.state]
    # A message that was published with `hold` is in the schedule as well as in its group.
    if scheduled and scheduled.due_at > datetime.datetime.now(datetime.UTC):
        return "scheduled"
    return "waiting"


def _decode_attempts(record: TaskRecord, codec: Codec) -> tuple[TaskAttempt, ...]:
    """Pair each of a task's RUNNING events with the event that ended that run."""
    attempts: list[TaskAttempt] = []
    errors = dict(read_errors(record.entries, codec))
    for event in record.entries:
        at = from_epoch_ms(event.at_ms)
        if event.state == "RUNNING":
            worker = event.detail.decode(errors="replace")
            attempts.append(TaskAttempt(started_at=at, worker=worker))
            continue

        has_open_attempt = attempts and not attempts[-1].outcome
        if not has_open_attempt:  # The start of this run wasn't recorded.
            attempts.append(TaskAttempt())
        if event.state == "SUCCESSFUL":
            attempts[-1] = replace(attempts[-1], ended_at=at, outcome="succeeded")
        else:
            error = errors.get(event, StoredError("", ""))
            _module, _dot, class_name = error.exception_class_path.rpartition(".")
            attempts[-1] = replace(
                attempts[-1],
                ended_at=at,
                outcome=_get_error_outcome(error),
                exception=error.exception_class_path,
                error=f"{class_name}: {error.message}" if error.message else class_name,
                traceback=error.traceback,
            )
    was_cut_short = record.is_interrupted and record.state == "FAILED"
    if was_cut_short and attempts and not attempts[-1].outcome:
        attempts[-1] = replace(attempts[-1], outcome="cancelled")
    return tuple(attempts)


def _get_error_outcome(error: StoredError) -> RecordedOutcome:
    if error.is_cancelled:
        return "cancelled"
    return "declined" if error.is_expected else "failed"
