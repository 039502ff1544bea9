"""Find out what became of each schedule's last run."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Literal

from groupqueue import conf
from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.codec import Codec
from groupqueue.core.inspection.message_status import (
    MAX_DEAD_LETTERS_SCANNED,
    MessageStatus,
    read_queued_statuses,
    scan_dead_letters,
)
from groupqueue.core.periodic_schedules import ScheduleStatus
from groupqueue.core.task_errors import is_cancelled, is_declined
from groupqueue.queues import Queue

RunState = Literal[
    "waiting", "running", "retrying", "failed", "succeeded", "declined", "cancelled", "ended",
    "unknown",
]  # fmt: skip
"""A run has "ended" if it has left its group without a record of its success or failure."""

_BY_MESSAGE_STATE: dict[str, RunState] = {
    "waiting": "waiting",
    "trying": "running",
    "retried": "retrying",
    "halted": "failed",
    "dead": "failed",
    "handled": "succeeded",
    "declined": "declined",
    "cancelled": "cancelled",
    "unknown": "unknown",
}
_BY_TASK_STATE: dict[str, RunState] = {"SUCCESSFUL": "succeeded", "FAILED": "failed"}


def read_last_runs(queue: Queue, statuses: Sequence[ScheduleStatus]) -> dict[str, RunState]:
    """Return the state of the last run by topic, for the schedules that have had a run."""
    published = [status for status in statuses if status.last_id]
    if not published:
        return {}
    groups = [status.group for status in published]
    read = partial(_read_shard, published, conf.get_config(queue.name).codec)
    states = queue.run(queue.shards.run_for_groups(groups, read))
    return {status.topic: state for status, state in zip(published, states, strict=True)}


def _read_shard(
    statuses: Sequence[ScheduleStatus], codec: Codec, prefix: str, indexes: list[int]
) -> Flow[list[RunState]]:
    """Return the states for one shard, which has the schedules at `indexes` in `statuses`."""
    messages = [(statuses[index].group, statuses[index].last_id) for index in indexes]
    queued = yield from read_queued_statuses(prefix, messages)
    states: dict[str, RunState] = {}
    for (_group, message_id), status in zip(messages, queued, strict=True):
        states[message_id] = yield from _read_run_state(prefix, message_id, status, codec)
    # A run that has left no other record may be among the recent dead letters.
    ended = {message_id for message_id, state in states.items() if state == "ended"}
    dead, _newest = yield from scan_dead_letters(prefix, ended, limit=MAX_DEAD_LETTERS_SCANNED)
    for message_id in dead:
        states[message_id] = "failed"
    return [states[message_id] for _group, message_id in messages]


def _read_run_state(
    prefix: str, message_id: str, status: MessageStatus, codec: Codec
) -> Flow[RunState]:
    if status.state in _BY_MESSAGE_STATE:
        return _BY_MESSAGE_STATE[status.state]
    # The message has left its group. If it was a task, its result may still be stored.
    record = yield calls.tasks.result(prefix, message_id)
    if record and is_cancelled(record, codec):
        return "cancelled"
    if record and is_declined(record, codec):
        return "declined"
    if record and record.state in _BY_TASK_STATE:
        return _BY_TASK_STATE[record.state]
    return "ended"
