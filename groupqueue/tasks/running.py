"""How does a worker run a task?"""

from __future__ import annotations

import logging
from typing import Any

from asgiref.sync import sync_to_async
from django.dispatch import Signal, receiver

from groupqueue import conf, signals
from groupqueue.core import calls
from groupqueue.core.delivery import Delivery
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
from groupqueue.tasks.results import ASYNC_TOPIC, TOPIC, described, result_from

log = logging.getLogger("groupqueue.worker")

# A worker of the release before may meet a task that is new: it is tried for about an hour.
ON_ERROR: Any = {UnknownTask: {"max_attempts": 20}}


@handler(TOPIC, on_error=ON_ERROR)
def run(delivery: Delivery) -> None:
    """Run a task."""
    result = _begin(delivery)
    _succeed(delivery, result.task.call(*_arguments(result), **result.kwargs))


@handler(ASYNC_TOPIC, on_error=ON_ERROR)
async def arun(delivery: Delivery) -> None:
    """Run an async task."""
    result = await sync_to_async(_begin)(delivery)
    value = await result.task.acall(*_arguments(result), **result.kwargs)
    await sync_to_async(_succeed)(delivery, value)


def _arguments(result: TaskResult[..., Any]) -> list[Any]:
    if result.task.takes_context:
        return [TaskContext(task_result=result), *result.args]
    return result.args


def _begin(delivery: Delivery) -> TaskResult[..., Any]:
    result = _record(delivery, "RUNNING")
    _tell(task_started, result)
    return result


def _succeed(delivery: Delivery, value: Any) -> None:
    """Record a return value. The task has done its work: it must not run again for its result."""
    config = conf.get_config(delivery.queue)
    try:
        detail = config.codec.encode(delivery.topic, normalize_json(value), None)
        if len(detail) > config.max_payload_bytes:
            raise PayloadTooLarge(
                f"the return value has {len(detail)} bytes when encoded; the limit is"
                f" {config.max_payload_bytes}, GROUPQUEUE[{config.name!r}]['MAX_PAYLOAD_BYTES']"
            )
    except Exception as error:
        raise Reject("return_value") from error
    try:
        result = _record(delivery, "SUCCESSFUL", detail)
    except GroupQueueError as error:
        log.error(
            "the result of task %s cannot be recorded: %s",
            delivery.id,
            error,
            extra={"action": "result_not_recorded", "message_id": delivery.id},
        )
    else:
        _tell(task_finished, result)


@receiver(signals.message_failed, sender=run)
@receiver(signals.message_failed, sender=arun)
def _note_failure(
    delivery: Delivery, error: BaseException, retry_seconds: float | None, **_: object
) -> None:
    state: TaskState = "FAILED" if retry_seconds is None else "READY"
    codec = conf.get_config(delivery.queue).codec
    try:
        result = _record(delivery, state, codec.encode(delivery.topic, described(error), None))
    except (StaleLease, UnknownTask):
        return  # Another worker has the task by now, or it is not known which task it was.
    if state == "READY":
        return
    frames = error.__traceback__
    try:
        raise error  # The framework's own receiver logs the error that is being handled.
    except BaseException:
        _tell(task_finished, result)
    finally:
        error.__traceback__ = frames


@receiver([signals.group_halted, signals.message_dead], sender=run)
@receiver([signals.group_halted, signals.message_dead], sender=arun)
def _note_end(
    delivery: Delivery | None, error: str, exception: BaseException | None, **_: object
) -> None:
    """Note that a task is given up whose workers have died: no code has raised an error."""
    if delivery is not None and exception is None:
        _note_failure(delivery=delivery, error=GroupQueueError(error), retry_seconds=None)


def _record(delivery: Delivery, state: TaskState, detail: bytes = b"") -> TaskResult[..., Any]:
    config = conf.get_config(delivery.queue)
    options = conf.task_options(delivery.payload["using"]["backend"])
    kept_ms = options.kept_ms(is_over=state in ("FAILED", "SUCCESSFUL"))
    flow = config.shards.of_group(
        delivery.group,
        lambda prefix: calls.record(prefix, delivery.lease, state, detail, kept_ms=kept_ms),
    )
    noted = get_queue(config.name).run(flow)
    return result_from(delivery.id, noted, config.codec)


def _tell(signal: Signal, result: TaskResult[..., Any]) -> None:
    signals.send(signal, type(task_backends[result.backend]), task_result=result)
