"""The handlers that run Django tasks in a worker and record their results."""

from __future__ import annotations

import logging
from typing import Any

from asgiref.sync import sync_to_async
from django.dispatch import Signal, receiver

from groupqueue import conf, signals
from groupqueue.core import calls
from groupqueue.core.delivery import Delivery
from groupqueue.core.message_names import name_readers
from groupqueue.core.task_results import TaskState
from groupqueue.exceptions import GroupQueueError, PayloadTooLarge, Reject, StaleLease, UnknownTask
from groupqueue.handlers import handler
from groupqueue.queues import get_queue
from groupqueue.tasks.compat import (
    TaskContext,
    TaskResult,
    normalize_json,
    task_backends,
    task_finished,
    task_started,
)
from groupqueue.tasks.results import ASYNC_TOPIC, TOPIC, build_result, serialize_error

log = logging.getLogger("groupqueue.worker")

# During a deploy, an old worker may receive a task it doesn't have yet. Retry for about an hour.
ON_ERROR: Any = {UnknownTask: {"max_attempts": 20}}


@handler(TOPIC, on_error=ON_ERROR)
def run(delivery: Delivery) -> None:
    """Run a task."""
    result = _record_start(delivery)
    _record_success(delivery, result.task.call(*_get_args(result), **result.kwargs))


@handler(ASYNC_TOPIC, on_error=ON_ERROR)
async def arun(delivery: Delivery) -> None:
    """Run an async task."""
    result = await sync_to_async(_record_start)(delivery)
    value = await result.task.acall(*_get_args(result), **result.kwargs)
    await sync_to_async(_record_success)(delivery, value)


for _handler in (run, arun):
    name_readers[_handler.topic] = lambda payload: payload["task"]


def _get_args(result: TaskResult[..., Any]) -> list[Any]:
    if result.task.takes_context:
        return [TaskContext(task_result=result), *result.args]
    return result.args


def _record_start(delivery: Delivery) -> TaskResult[..., Any]:
    result = _record(delivery, "RUNNING")
    _send_signal(task_started, result)
    return result


def _record_success(delivery: Delivery, value: Any) -> None:
    """Record the return value. A failure here must not cause the task to run again."""
    config = conf.get_config(delivery.queue)
    try:
        detail = config.codec.encode(delivery.topic, normalize_json(value), None)
        if len(detail) > config.max_payload_bytes:
            raise PayloadTooLarge(
                f"the encoded return value is {len(detail)} bytes; the limit is"
                f" {config.max_payload_bytes} (GROUPQUEUE[{config.name!r}]['MAX_PAYLOAD_BYTES'])"
            )
    except Exception as error:
        raise Reject("return_value") from error
    try:
        result = _record(delivery, "SUCCESSFUL", detail)
    except GroupQueueError as error:
        log.error(
            "Could not record the result of task %s: %s",
            delivery.id,
            error,
            extra={"action": "result_not_recorded", "message_id": delivery.id},
        )
    else:
        _send_signal(task_finished, result)


@receiver(signals.message_failed, sender=run)
@receiver(signals.message_failed, sender=arun)
def _record_failure(
    delivery: Delivery, error: BaseException, retry_seconds: float | None, **_: object
) -> None:
    state: TaskState = "FAILED" if retry_seconds is None else "READY"
    codec = conf.get_config(delivery.queue).codec
    try:
        result = _record(
            delivery, state, codec.encode(delivery.topic, serialize_error(error), None)
        )
    except (StaleLease, UnknownTask):
        return  # Another worker has taken over, or the task cannot be imported.
    if state == "READY":
        return
    traceback = error.__traceback__
    try:
        raise error  # Django's receiver logs the exception from sys.exc_info().
    except BaseException:
        _send_signal(task_finished, result)
    finally:
        error.__traceback__ = traceback


@receiver([signals.group_halted, signals.message_dead], sender=run)
@receiver([signals.group_halted, signals.message_dead], sender=arun)
def _record_crash(
    delivery: Delivery | None, error: str, exception: BaseException | None, **_: object
) -> None:
    """Record the failure of a task that was exhausted by worker crashes, without an exception."""
    if delivery is not None and exception is None:
        _record_failure(delivery=delivery, error=GroupQueueError(error), retry_seconds=None)


def _record(delivery: Delivery, state: TaskState, detail: bytes = b"") -> TaskResult[..., Any]:
    config = conf.get_config(delivery.queue)
    options = conf.task_options(delivery.payload["using"]["backend"])
    kept_ms = options.get_retention_ms(is_finished=state in ("FAILED", "SUCCESSFUL"))
    flow = config.shards.of_group(
        delivery.group,
        lambda prefix: calls.record(prefix, delivery.lease, state, detail, kept_ms=kept_ms),
    )
    record = get_queue(config.name).run(flow)
    return build_result(delivery.id, record, config.codec)


def _send_signal(signal: Signal, result: TaskResult[..., Any]) -> None:
    signals.send(signal, type(task_backends[result.backend]), task_result=result)
