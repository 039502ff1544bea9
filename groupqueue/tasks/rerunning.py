"""Enqueue a new call of a finished task from its stored message."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from groupqueue import conf, signals
from groupqueue.core.generated_groups import COALESCE_PREFIX, CONCURRENCY_PREFIX
from groupqueue.core.messages import Envelope, Outgoing
from groupqueue.handlers.argument_types import Arguments
from groupqueue.publishing.encoding import prepare
from groupqueue.publishing.transactions import dispatch_with_callback
from groupqueue.tasks.compat import Task, task_enqueued
from groupqueue.tasks.copying import copy_task
from groupqueue.tasks.loading import load_task
from groupqueue.tasks.name_rules import FixedName
from groupqueue.tasks.options import get_options
from groupqueue.tasks.routing import resolve_group
from groupqueue.tasks.serialization import MessageBuilder, deserialize_task
from groupqueue.tasks.stored_results import NEW_RECORD, build_result

if TYPE_CHECKING:
    from groupqueue.core.inspection.stored_messages import StoredMessage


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
    message, result_ms = _build_message(task, original, group, dedup_key)
    envelope = _prepare(config, message, result_ms)
    message_id = envelope.id

    def on_sent(stored_ids: Mapping[int, str]) -> None:
        nonlocal message_id
        if not stored_ids:
            return
        (message_id,) = stored_ids.values()  # For a duplicate, this is the id of the first call.
        is_duplicate = message_id != envelope.id
        if not is_duplicate:
            result = build_result(task, message.payload, message_id, NEW_RECORD, config.codec)
            signals.send(task_enqueued, backend_class, task_result=result)

    settings = conf.task_options(task.backend)
    dispatch_with_callback(
        queue, [envelope], on_sent, on_commit=settings.on_commit, using=settings.database
    )
    return message_id


def _build_message(
    task: Task[..., Any], original: StoredMessage, group: str, dedup_key: str
) -> tuple[Outgoing, int]:
    """Return the new call's message and how long to keep its record. `group` is the original's."""
    arguments = Arguments.from_payload(original.payload)
    options = get_options(task, task.backend) | {"dedup_key": FixedName(dedup_key)}

    # The original group can't always be derived again: it may have come from using(), or have
    # depended on the request. Keep it, unless the task has since switched between `group` and
    # `concurrency`.
    keeps_named_group = original.payload["using"].get("group") and "concurrency" not in options
    keeps_limited_group = group.startswith(CONCURRENCY_PREFIX) and "group" not in options
    new_group: str | None = group
    if not (keeps_named_group or keeps_limited_group):
        args, kwargs = arguments.restore()
        task, new_group = resolve_group(task, args, kwargs, options)

    # Only in a generated coalescing group do all calls have equal arguments. In any other group,
    # these old arguments must not supersede a waiting call that has newer ones.
    if new_group and not new_group.startswith(COALESCE_PREFIX):
        options.pop("coalesce", None)
    builder = MessageBuilder(task, options)
    message = builder.build(task, arguments, new_group)
    if original.payload.get("overrides_group"):
        message.payload["overrides_group"] = True
    return replace(message, headers=original.headers), builder.get_record_ms(message)


def _prepare(config: conf.QueueConfig, message: Outgoing, result_ms: int) -> Envelope:
    envelope = prepare(config, message, result_ms)
    # Encode the body again, without the headers that middleware has added in `prepare`. They
    # describe the operator's context, such as their tenant, and not that of the original call.
    body = config.codec.encode(message.topic, message.payload, message.headers or None)
    return envelope._replace(body=body)
