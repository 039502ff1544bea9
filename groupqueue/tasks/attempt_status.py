"""Record the status of a task's attempts, and send Django's signals."""

from __future__ import annotations

import contextlib
import time
from typing import Any, ClassVar

from django.dispatch import Signal, receiver

from groupqueue import conf, signals
from groupqueue.core import calls
from groupqueue.core.delivery import Delivery
from groupqueue.core.exception_chains import get_traceback
from groupqueue.core.settlements import TaskSuccess
from groupqueue.core.task_errors import shorten_errors
from groupqueue.core.task_results import MAX_ENTRIES, TaskEvent, TaskRecord, TaskState, Unrecorded
from groupqueue.exceptions import GroupQueueError, ServerUnavailable, StaleLease
from groupqueue.queues import get_queue
from groupqueue.tasks.backport_interop import has_custom_receivers, is_logged
from groupqueue.tasks.compat import (
    Task,
    TaskContext,
    TaskResult,
    TaskResultStatus,
    task_finished,
    task_started,
)
from groupqueue.tasks.serialization import (
    build_result,
    deserialize_task,
    encode_return_value,
    serialize_error,
)

MAX_SHARED_RESULT_BYTES = 4096


class Attempt:
    """One delivery of a task."""

    worker_id: ClassVar[bytes] = b"run_until_empty"

    def __init__(self, delivery: Delivery) -> None:
        self._delivery = delivery
        self._config = conf.get_config(delivery.queue)
        self._options = conf.get_backend_options(delivery.payload)
        self._entries: tuple[TaskEvent, ...] = ()
        self._result: TaskResult[..., Any] | None = None
        self._detail = b""
        self.has_finish_receivers = False
        """Whether `task_finished` had receivers when the task started."""
        self.stores_result = self._options.result_retention > 0
        """Whether the outcome is written to Redis."""

    def must_record_start(self, *, needs_history: bool) -> bool:
        """Return whether the start of the attempt must be recorded in Redis.

        A first attempt usually needs no separate record. While it runs, the `result` script can
        tell from the group's lease that it has started. When it ends, its start is stored together
        with its outcome. For the later tasks of a lease, see `task_progress`.
        """
        return self.stores_result and (needs_history or self._delivery.deliveries != 1)

    def start(self, task: Task[..., Any], sender: type, *, needs_history: bool) -> None:
        """Mark the task as running and send `task_started`."""
        self.has_finish_receivers = has_custom_receivers(task_finished)
        if self.must_record_start(needs_history=needs_history):
            has_crashed = self._delivery.crashes > 0 and not needs_history
            try:
                self._record("RUNNING", b"", "crash" if has_crashed else "")
            except ServerUnavailable:  # Raising would use up an attempt without running the task.
                self._start_locally()
        else:
            self._start_locally()
            if self.stores_result and not self._delivery.is_head:
                self._delivery.task_start_ms = self._options.get_retention_ms(is_finished=False)
        # Building a result costs more than a fast task, so only do it if something will read it.
        if needs_history or self.has_finish_receivers or is_logged():
            task = deserialize_task(self._delivery.payload, task)
            self._result = self._send(task_started, sender, task)

    def get_arguments(self) -> tuple[list[Any], dict[str, Any]]:
        """Return the positional and keyword arguments for the task function."""
        if (result := self._result) is None:
            return self._delivery.payload["args"], self._delivery.payload["kwargs"]
        context = [TaskContext(task_result=result)] if result.task.takes_context else []
        return [*context, *result.args], result.kwargs

    def keep(self, returned: tuple[Any] | None) -> None:
        """Give the return value to the worker, which stores it with the message's settlement.

        `returned` is None if the task didn't run because `once` detected a redelivery.
        """
        if self.stores_result or self.has_finish_receivers:
            self._detail = self._encode(returned)
        if self.stores_result:
            retention_ms = self._options.get_retention_ms(is_finished=True)
            self._delivery.task_result = TaskSuccess(
                self._delivery.lease, self._detail, retention_ms
            )

    def skip(self) -> None:
        """Keep the return value of an earlier delivery, which `once` has found in the inbox."""
        if self.stores_result:
            with contextlib.suppress(ServerUnavailable):
                self._record("RUNNING", b"", "")  # This also reads the earlier entries.
        self.keep(None)

    def must_record_success(self) -> bool:
        """Return whether the result has to be stored before the message is settled.

        Receivers may look it up, and the results of a longer lease must fit in one call.
        """
        return self.stores_result and (self.has_finish_receivers or self._is_large())

    def succeed(self, sender: type) -> None:
        """Store the result that was passed to `keep` if necessary, and send `task_finished`."""
        if self.must_record_success():
            try:
                now = time.monotonic()
                self._record("SUCCESSFUL", self._detail, "start")
                self._delivery.result_stored_at = now
                if self._is_large():  # If a failover loses the value, keep at least the status.
                    self.keep((None,))
            except StaleLease:
                return  # Another worker has taken over.
            except GroupQueueError:  # The settlement still carries the result.
                self._record_locally("SUCCESSFUL", self._detail)
        elif self.has_finish_receivers:
            self._record_locally("SUCCESSFUL", self._detail)
        if self._result is None:
            return
        if self.has_finish_receivers:
            self._send(task_finished, sender, self._result.task)
        else:  # Django's own receiver only logs the status.
            object.__setattr__(self._result, "status", TaskResultStatus.SUCCESSFUL)
            signals.send(task_finished, sender, task_result=self._result)

    def fail(self, error: BaseException, state: TaskState, unrecorded: Unrecorded) -> bool:
        """Record the task's error. Return False if another worker has taken over the task."""
        detail = self._config.codec.encode(self._delivery.topic, serialize_error(error), None)
        self._start_locally()
        try:
            self._record(state, detail, unrecorded)
        except StaleLease:
            return False
        except ServerUnavailable:  # The status can still be derived from the message's location.
            self._record_locally(state, detail)
        else:
            self._shorten_errors()
        return True

    def send_failed(self, task: Task[..., Any], sender: type, error: BaseException) -> None:
        """Send `task_finished` for a failure that `fail()` has recorded."""
        task, traceback = deserialize_task(self._delivery.payload, task), get_traceback(error)
        try:
            raise error  # Django's receiver logs the exception from sys.exc_info().
        except BaseException:
            self._send(task_finished, sender, task)
        finally:
            BaseException.with_traceback(error, traceback)  # Assignment fails if it is frozen.

    def _shorten_errors(self) -> None:
        delivery = self._delivery
        entries = shorten_errors(self._entries, delivery.topic, self._config.codec)
        if not entries:
            return
        flow = self._config.shards.run_for_group(
            delivery.lease.group,
            lambda prefix: calls.tasks.replace_errors(prefix, delivery.lease.id, entries),
        )
        with contextlib.suppress(GroupQueueError):  # The next failure shortens them too.
            get_queue(self._config.name).run(flow)

    def _is_large(self) -> bool:
        is_alone = self._delivery.is_head and not self._delivery.lease.rest
        return not is_alone and len(self._detail) > MAX_SHARED_RESULT_BYTES

    def _encode(self, returned: tuple[Any] | None) -> bytes:
        if returned is None:
            for entry in reversed(self._entries):
                if entry.state == "SUCCESSFUL":
                    return entry.detail
        return encode_return_value(self._delivery, self._config, returned[0] if returned else None)

    def _start_locally(self) -> None:
        now_ms = time.time_ns() // 1_000_000
        self._entries = (TaskEvent(0, "RUNNING", now_ms, self.worker_id),)
        if earlier := self._delivery.deliveries - 1:
            self._entries = (TaskEvent(0, "RUNNING", now_ms, b"unknown"),) * earlier + self._entries

    def _record_locally(self, state: TaskState, detail: bytes) -> None:
        self._entries += (TaskEvent(0, state, time.time_ns() // 1_000_000, detail),)

    def _record(self, state: TaskState, detail: bytes, unrecorded: Unrecorded) -> None:
        if not self.stores_result:
            self._record_locally(state, detail)
            return
        lease = self._delivery.lease
        retention_ms = self._options.get_retention_ms(is_finished=state in ("FAILED", "SUCCESSFUL"))
        # After a success, only the receivers of `task_finished` read the entries.
        read_back = state != "SUCCESSFUL" or self.has_finish_receivers
        flow = self._config.shards.run_for_group(
            lease.group,
            lambda prefix: calls.tasks.record_task(
                prefix,
                lease,
                state,
                detail,
                retention_ms=retention_ms,
                unrecorded=unrecorded,
                read_back=read_back,
            ),
        )
        if record := get_queue(self._config.name).run(flow):
            self._entries = record.entries

    def _send(self, signal: Signal, sender: type, task: Task[..., Any]) -> TaskResult[..., Any]:
        delivery = self._delivery
        record = TaskRecord(self._entries[-1].state, delivery.group, b"", self._entries)
        result = build_result(task, delivery.payload, delivery.id, record, self._config.codec)
        # A record keeps only the latest attempts, but `context.attempt` must keep counting.
        if len(self._entries) >= MAX_ENTRIES:
            result.worker_ids[:0] = ["unknown"] * (delivery.deliveries - result.attempts)
        signals.send(signal, sender, task_result=result)
        return result


def recover_result(delivery: Delivery) -> TaskSuccess | None:
    """Return the result of a task that committed under an earlier lease, with any stored value."""
    attempt, shards = Attempt(delivery), conf.get_config(delivery.queue).shards
    flow = shards.run_for_group(
        delivery.group, lambda prefix: calls.tasks.result(prefix, delivery.id)
    )
    if record := get_queue(delivery.queue).run(flow):
        attempt._entries = record.entries
    attempt.keep(None)
    return delivery.task_result


def store_result(delivery: Delivery) -> None:
    """Store a task's result when no worker will do so with the settlement."""
    if (result := delivery.task_result) and not delivery.result_stored_at:
        Attempt(delivery)._record("SUCCESSFUL", result.detail, "start")
    delivery.task_result = None


@receiver(signals.worker_started)
def _set_worker_id(worker_id: str, **_: object) -> None:
    Attempt.worker_id = worker_id.encode()
