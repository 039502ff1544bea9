"""Enqueue a new call of a finished task from its stored message."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from groupqueue import conf, signals
from groupqueue.core.generated_groups import COALESCE_PREFIX, CONCURRENCY_PREFIX
from groupqueue.core.inspection.stored_messages import StoredMessage
from groupqueue.core.messages import Envelope, Outgoing
from groupqueue.core.task_results import TaskRecord
from groupqueue.publishing.encoding import prepare
from groupqueue.publishing.transactions import dispatch_with_callback
from groupqueue.tasks.compat import Task, task_enqueued
from groupqueue.tasks.copying import copy_task
from groupqueue.tasks.loading import load_task
from groupqueue.tasks.name_rules import FixedName
from groupqueue.tasks.options import get_options
from groupqueue.tasks.routing import resolve_group
from groupqueue.tasks.serialization import (
    build_message,
    build_result,
    deserialize_task,
    get_record_ms,
)


def enqueue_again(queue: str, original: StoredMessage, group: str, dedup_key: str) -> str:
    """Enqueue a task with the arguments, group, priority and headers of an earlier call.

    `dedup_key` replaces the task's own key, which would drop the call as a duplicate. Return the
    new id.

    This bypasses the backend's `enqueue()`, because a subclass has already changed the arguments.
    """
    config = conf.get_config(queue)
    task = deserialize_task(original.payload, load_task(original.payload["task"]))
    task = copy_task(task, run_after=None, queue_name=queue)
    backend_class = type(task.get_backend())
    message = _build_message(task, original, group, dedup_key)
    envelope = _prepare(config, message)
    message_id = envelope.id

    def on_sent(stored_ids: Mapping[int, str]) -> None:
        nonlocal message_id
        for message_id in stored_ids.values():
            is_duplicate = message_id != envelope.id
            if not is_duplicate:
                record = TaskRecord("READY", "", b"", ())
                result = build_result(task, message.payload, message_id, record, config.codec)
                signals.send(task_enqueued, backend_class, task_result=result)

    settings = conf.task_options(task.backend)
    dispatch_with_callback(
        queue, [envelope], on_sent, on_commit=settings.on_commit, using=settings.database
    )
    return message_id


def _build_message(
    task: Task[..., Any], original: StoredMessage, group: str, dedup_key: str
) -> Outgoing:
    args = original.payload["args"]
    kwargs = original.payload["kwargs"]
    options = get_options(task, task.backend) | {"dedup_key": FixedName(dedup_key)}
    # A group or a concurrency key may have come from using(), or have depended on the request.
    # It is kept, unless the task has since changed from one of these options to the other.
    keeps_named_group = original.payload["using"].get("group") and "concurrency" not in options
    keeps_limit = group.startswith(CONCURRENCY_PREFIX) and "group" not in options
    new_group: str | None = group
    if not (keeps_named_group or keeps_limit):
        task, new_group = resolve_group(task, args, kwargs, options)
    if new_group and not new_group.startswith(COALESCE_PREFIX):
        # Old arguments must not supersede a waiting call that has newer ones.
        options.pop("coalesce", None)
    return replace(build_message(task, args, kwargs, new_group, options), headers=original.headers)


def _prepare(config: conf.QueueConfig, message: Outgoing) -> Envelope:
    envelope = prepare(config, message)
    # Leave out what middleware has added, which is the operator's context, such as their tenant.
    body = config.codec.encode(message.topic, message.payload, message.headers or None)
    return envelope._replace(body=body, result_ms=get_record_ms(message))
