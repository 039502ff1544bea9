"""Which backends are there for the setting TASKS?"""

from __future__ import annotations

import logging
from bisect import bisect_right
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Any, ParamSpec, TypeVar

from django.utils import timezone

from groupqueue import conf, publishing, signals
from groupqueue.core import calls
from groupqueue.core.inspection.stored_messages import find_stored
from groupqueue.core.task_results import TaskRecord
from groupqueue.exceptions import GroupQueueError
from groupqueue.outbox import backlog
from groupqueue.tasks import (
    compat,
    running,  # noqa: F401 - its handlers
)
from groupqueue.tasks.compat import (
    BaseTaskBackend,
    Task,
    TaskResult,
    TaskResultDoesNotExist,
    TaskResultStatus,
    normalize_json,
    task_enqueued,
)
from groupqueue.tasks.decorators import GroupTask, check_group, in_group
from groupqueue.tasks.results import enqueued_at, payload_of, result_from, topic_of

log = logging.getLogger("groupqueue")

P = ParamSpec("P")
R = TypeVar("R")

# From which priority on a task is in tier 1, 2, 3 and 4.
TIERS_FROM = (-50, 0, 1, 51)
MAX_SEARCHES = 3


class _KnowsGroups(BaseTaskBackend):
    """What all of these backends share: tasks may have a group."""

    task_class = GroupTask

    def validate_task(self, task: Task[..., Any]) -> None:
        """Raise InvalidTask for a task that cannot run here."""
        super().validate_task(task)
        check_group(task)


class GroupQueueBackend(_KnowsGroups):
    """Publishes tasks to the queues of GROUPQUEUE, where run_group_workers runs them."""

    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    def enqueue(
        self, task: Task[P, R], args: list[Any], kwargs: dict[str, Any]
    ) -> TaskResult[P, R]:
        """Publish a task, after the commit inside `atomic()`; raises what `publish` does."""
        self.validate_task(task)
        on_commit = conf.task_options(self.alias).on_commit
        plain: Any = normalize_json([args, kwargs])
        args, kwargs = plain
        task, group = in_group(task, args, kwargs)
        payload = payload_of(task, args, kwargs)
        message_id = publishing.publish(
            topic_of(task),
            payload,
            group=group,
            priority=bisect_right(TIERS_FROM, task.priority),
            eta=task.run_after,
            queue=task.queue_name,
            on_commit=on_commit,
        )
        result: TaskResult[P, R] = TaskResult(
            task=task,
            id=message_id,
            status=TaskResultStatus.READY,
            enqueued_at=None,
            started_at=None,
            finished_at=None,
            last_attempted_at=None,
            args=args,
            kwargs=kwargs,
            backend=self.alias,
            errors=[],
            worker_ids=[],
        )
        tell = partial(self._tell_enqueued, result, group, payload)
        if on_commit:
            publishing.after_sending(tell)
        else:
            tell()
        return result

    def _tell_enqueued(
        self, result: TaskResult[..., Any], group: str | None, payload: Mapping[str, Any]
    ) -> None:
        """Note where a published task is, and tell the framework's receivers."""
        # Without a group its message is found by its id, but not once it was cancelled.
        if group is not None or result.task.run_after:
            self._record(result, group or result.id, payload)
        object.__setattr__(result, "enqueued_at", enqueued_at(result.id))
        signals.send(task_enqueued, type(self), task_result=result)

    def _record(self, result: TaskResult[..., Any], group: str, payload: Mapping[str, Any]) -> None:
        task, config = result.task, conf.get_config(result.task.queue_name)
        waits = (task.run_after - timezone.now()).total_seconds() if task.run_after else 0.0
        body = config.codec.encode(topic_of(task), payload, None)
        kept_ms = conf.task_options(self.alias).kept_ms(waits, is_over=False)

        def record(prefix: str) -> calls.ScriptCall[TaskRecord]:
            call = calls.record_published(prefix, result.id, group, body, kept_ms=kept_ms)
            # The outbox has the task, so the commit need not wait for a failover.
            return replace(call, patient=not config.outbox)

        try:
            publishing.run(config.name, config.shards.of_group(group, record, adds=True))
        except GroupQueueError as error:
            # The task is in the queue: an error here would have it enqueued twice.
            log.warning(
                "the result of task %s is unknown until it runs: %s",
                result.id,
                error,
                extra={"action": "result_not_recorded", "message_id": result.id},
            )

    def get_result(self, result_id: str) -> TaskResult[..., Any]:
        """Return what has become of a task; raises TaskResultDoesNotExist."""
        for queue in sorted(self.queues) or conf.configured_queues():
            record = _read_record(queue, result_id)
            if record is not None and record.state == "FAILED" and record.is_missing:
                if _may_be_waiting(queue, record, result_id):
                    record = record._replace(state="READY")
                else:  # It may have finished during the search.
                    record = _read_record(queue, result_id)
            if record is not None:
                return result_from(result_id, record, conf.get_config(queue).codec)
        raise TaskResultDoesNotExist(result_id)


class ImmediateBackend(_KnowsGroups, compat.ImmediateBackend):
    """Django's own ImmediateBackend, for tasks with groups: runs a task when it is enqueued."""

    def enqueue(
        self, task: Task[P, R], args: list[Any], kwargs: dict[str, Any]
    ) -> TaskResult[P, R]:
        """Run a task at once."""
        return super().enqueue(in_group(task, args, kwargs)[0], args, kwargs)


class DummyBackend(_KnowsGroups, compat.DummyBackend):
    """Django's own DummyBackend, for tasks with groups: only notes what is enqueued."""

    def enqueue(
        self, task: Task[P, R], args: list[Any], kwargs: dict[str, Any]
    ) -> TaskResult[P, R]:
        """Note a task in `results`; there, its `group` is the one it would be in."""
        return super().enqueue(in_group(task, args, kwargs)[0], args, kwargs)


def _may_be_waiting(queue: str, record: TaskRecord, message_id: str) -> bool:
    """Search the outbox and then the whole group for a task's message."""
    if not record.entries and backlog.has_row(queue, message_id):
        return True
    search = partial(find_stored, messages=[(record.group, message_id)], include_dead=False)
    shards = conf.get_config(queue).shards
    for _ in range(MAX_SEARCHES):
        found = publishing.run(queue, shards.of_group(record.group, search))
        if found is not None:
            return bool(found)
    # Redrives kept invalidating the search. Only report a failure that was recorded.
    return not record.entries or record.entries[-1].state != "FAILED"


def _read_record(queue: str, message_id: str) -> TaskRecord | None:
    ask = partial(calls.result, message_id=message_id)
    return publishing.run(queue, conf.get_config(queue).shards.of_message(message_id, ask, bool))
