"""Functions that take a task's result or its id.

They aren't methods, so that they can't clash with those that Django adds to its own classes.
"""

from __future__ import annotations

from typing import Any, cast
from uuid import UUID

from groupqueue import conf
from groupqueue.common.sync_calls import call_sync
from groupqueue.core.identifiers import normalize_id
from groupqueue.core.task_results import Progress
from groupqueue.core.validators import validate_string
from groupqueue.publishing import sending
from groupqueue.queues import get_queue
from groupqueue.queues.cancellation import CancelStatus, cancel_message
from groupqueue.tasks import progress
from groupqueue.tasks.backends import GroupQueueBackend
from groupqueue.tasks.compat import TaskResult, task_backends
from groupqueue.tasks.lookup import read_task
from groupqueue.tasks.routing import get_message_group


def get_progress(result: TaskResult[..., Any] | str | UUID) -> Progress | None:
    """Read the progress that a task last reported, even if the task has ended.

    Args:
        result: The task's result, or the result's id.

    Returns:
        The last report, or None if there is none or the task is unknown.

    Raises:
        ServerUnavailable: If Redis cannot be reached.
    """
    progress.unsent.flush()  # In a test, the task may be running in this process.
    result_id, queues = _get_id_and_queues(result)
    for queue in queues:
        record = read_task(queue, result_id).record
        if record and record.progress:
            fields = conf.get_config(queue).codec.decode(record.progress).payload
            return Progress(*fields)
    return None


async def aget_progress(result: TaskResult[..., Any] | str | UUID) -> Progress | None:
    """Async version of `get_progress`."""
    return await call_sync(get_progress, result)


def cancel(result: TaskResult[..., Any] | str | UUID) -> bool:
    """Cancel a task. One that a worker has claimed is only asked to stop.

    A cancelled task has the status FAILED, and its last error is `TaskCancelled`. Rolling back the
    caller's transaction doesn't undo this. For a `once` task on a durable queue, the database
    decides, so True means that the task's writes are never committed, whatever Redis loses.

    Args:
        result: The task's result, or the result's id.

    Returns:
        True if the task was waiting and will never start, or an earlier call has returned True.
        False if it is running, has ended or is unknown. Calls that `coalesce` has already merged
        also return False, and their shared run continues.

    Raises:
        GroupQueueError: If Redis or the outbox's database is unavailable. Call it again.
    """
    result_id, queues = _get_id_and_queues(result)
    group = get_message_group(getattr(result, "task", None))
    for queue in queues:
        if sending.is_captured(queue):
            continue  # A test is capturing this queue's messages, so they aren't in Redis.
        status = _cancel_in_queue(queue, result_id, group)
        if status is CancelStatus.GONE:
            continue
        if status is CancelStatus.ASKED:
            # In a test, a task may cancel itself. Its next raise_if_cancelled() must ask Redis.
            reporter = progress.get_reporter()
            if reporter:
                reporter.next_check_at = 0.0
        return status.is_cancelled
    return False


async def acancel(result: TaskResult[..., Any] | str | UUID) -> bool:
    """Async version of `cancel`."""
    return await call_sync(cancel, result)


def _cancel_in_queue(queue: str, result_id: str, group: str) -> CancelStatus:
    """Cancel a task or, if it was a duplicate, the original."""
    status = cancel_message(get_queue(queue), result_id, group, is_task=True)
    if status is not CancelStatus.GONE:
        return status
    task = read_task(queue, result_id)
    if task.id == result_id:
        return status  # No other task runs in its place.
    if task.is_superseded:
        return status  # The run that replaces it was requested by another caller.
    return cancel_message(get_queue(queue), task.id, group, is_task=True, duplicate_id=result_id)


def _get_id_and_queues(result: TaskResult[..., Any] | str | UUID) -> tuple[str, list[str]]:
    """Return a task's id, and the names of the queues that may have the task."""
    # Django and the backport have different TaskResult classes.
    if not isinstance(result, str | UUID) and hasattr(result, "task"):
        if isinstance(task_backends[result.task.backend], GroupQueueBackend):
            return result.id, [result.task.queue_name]
        return result.id, []
    queues: set[str] = set()
    for backend in task_backends.all():
        if isinstance(backend, GroupQueueBackend):
            queues.update(backend.queues or conf.configured_queues())  # Empty QUEUES allows all.
    result_id = normalize_id(cast("str | UUID", result))
    return validate_string("result", result_id), sorted(queues)
