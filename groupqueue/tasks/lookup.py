"""Read a task's status from wherever its message is: in Redis, or only in the database.

The id of a duplicate or of a superseded call is a *link* to the task that runs in its place.

Redis reports an unfinished task as FAILED if it can't find the task's message. That isn't final:
the script only searches the start of a long group, and the message may be in an outbox row that has
yet to be sent, or to be restored after a data loss.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from groupqueue import conf
from groupqueue.core.inspection.message_existence import find_stored
from groupqueue.core.inspection.task_lookup import ResolvedTask, resolve_task
from groupqueue.core.task_results import TaskRecord
from groupqueue.outbox import backlog
from groupqueue.publishing import sending

MAX_SEARCHES = 3

before_read: list[Callable[[], None]] = []
"""In a worker, stores the results that wait for a settlement, since a task may ask about an earlier
one in its lease."""


def find_record(queues: Sequence[str], result_id: str) -> tuple[str, TaskRecord] | None:
    """Return the queue and the record of the task that an id refers to."""
    for flush in before_read:
        flush()
    ids_by_queue = {}
    for queue in queues:
        task = read_task(queue, result_id)
        record = _verify_failure(queue, task)
        if record:
            return queue, record
        ids_by_queue[queue] = task.id  # It differs from `result_id` if that is a link.
    # Only query the database if no queue has the task in Redis.
    for queue, message_id in ids_by_queue.items():
        record = _read_from_outbox(queue, message_id)
        if record:
            return queue, record
    return None


def read_task(queue: str, result_id: str) -> ResolvedTask:
    """Return what Redis has for an id."""
    flow = resolve_task(conf.get_config(queue).shards, result_id)
    return sending.run(queue, flow) or ResolvedTask(result_id)


def _read_from_outbox(queue: str, message_id: str) -> TaskRecord | None:
    """Build a record from the outbox row of a task that Redis didn't know."""
    if not backlog.get_outbox_databases(queue):
        return None
    row = backlog.find_row(queue, message_id)
    # The row may have been sent, and even deleted, since Redis was read.
    task = read_task(queue, message_id)
    if task.record:
        return _verify_failure(queue, task)
    if task.id != message_id:  # The id has just become a link, whose target has no record either.
        row = backlog.find_row(queue, task.id)
    if row is None:
        return None
    return TaskRecord(
        "READY" if row.is_waiting else "FAILED",
        row.envelope.group,
        row.envelope.body,
        entries=(),
        rejection=row.rejection,
    )


def _verify_failure(queue: str, task: ResolvedTask) -> TaskRecord | None:
    """Return a task's record. If the script didn't find its message, search for it thoroughly."""
    record = task.record
    if record is None or record.state != "FAILED" or not record.is_missing:
        return record
    if _may_be_waiting(queue, record, task.id):
        return record._replace(state="READY")
    return read_task(queue, task.id).record  # It may have finished during the search.


def _may_be_waiting(queue: str, record: TaskRecord, message_id: str) -> bool:
    """Return whether a task's message may still be waiting in the outbox or in its group."""
    has_failed = bool(record.entries) and record.entries[-1].state == "FAILED"
    may_be_unsent = not record.entries
    may_be_restored = conf.get_config(queue).durable and not has_failed
    if may_be_unsent or may_be_restored:
        row = backlog.find_row(queue, message_id)
        if row and row.is_waiting:
            return True
    search = partial(find_stored, messages=[(record.group, message_id)], include_dead=False)
    shards = conf.get_config(queue).shards
    for _ in range(MAX_SEARCHES):
        stored = sending.run(queue, shards.run_for_group(record.group, search))
        if stored is not None:  # None means that the search was invalidated.
            return bool(stored)
    # Redrives kept invalidating the search. Only report a failure that was recorded.
    return not has_failed
