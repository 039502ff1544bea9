"""Enqueue a new call of a finished task from its stored message."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from groupqueue import conf, signals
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


def enqueue_again(queue: str, original: StoredMessage, dedup_key: str) -> str:
    """Enqueue a task with the arguments, group, priority and headers of an earlier call.

    `dedup_key` replaces the task's own key, which would drop the call as a duplicate. Return the
    new id.
    """
    config = conf.get_config(queue)
    task = deserialize_task(original.payload, load_task(original.payload["task"]))
    task = copy_task(task, run_after=None, queue_name=queue)
    backend_class = type(task.get_backend())
    message = _build_message(task, original, dedup_key)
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


def _build_message(task: Task[..., Any], original: StoredMessage, dedup_key: str) -> Outgoing:
    args = original.payload["args"]
    kwargs = original.payload["kwargs"]
    options = get_options(task, task.backend) | {"dedup_key": FixedName(dedup_key)}
    # The group may have come from using() or from a rule that depends on the request.
    named_group = original.payload["using"].get("group")
    if named_group:
        options["group"] = FixedName(named_group)
    task, group = resolve_group(task, args, kwargs, options)
    return replace(build_message(task, args, kwargs, group, options), headers=original.headers)


def _prepare(config: conf.QueueConfig, message: Outgoing) -> Envelope:
    envelope = prepare(config, message)
    if message.headers:
        # Middleware must not replace the original context, such as a tenant, with the operator's.
        headers = {**(envelope.headers or {}), **message.headers}
        body = config.codec.encode(message.topic, message.payload, headers)
        envelope = envelope._replace(body=body)
    return envelope._replace(result_ms=get_record_ms(message))
