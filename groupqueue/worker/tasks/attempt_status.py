"""Record the status of a task's attempts, and send Django's signals.

A task's *record* in Redis is a list of *entries*, one for each change of status. `_record` appends
an entry at the cost of a round trip, so a first attempt that succeeds usually avoids it:

1. `start` only adds a *local* entry, in memory. Readers infer the start from the group's lease.
2. `keep` attaches the return value to the delivery, and the settlement stores both entries.

An expected error is stored like a return value; see `decline`. Any other failure is always written
at once. For the starts and successes that are too, see `must_record_start` and
`must_record_success`.
"""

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
from groupqueue.core.task_errors import encode_error, serialize_error, shorten_errors
from groupqueue.core.task_results import MAX_ENTRIES, TaskEvent, TaskRecord, TaskState, Unrecorded
from groupqueue.exceptions import GroupQueueError, ServerUnavailable, StaleLease
from groupqueue.handlers.argument_types import Arguments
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
from groupqueue.tasks.serialization import deserialize_task
from groupqueue.tasks.stored_results import build_result, encode_return_value
from groupqueue.worker.console import reported_task_id

MAX_SHARED_RESULT_BYTES = 4096
"""The largest return value that a settlement carries if its lease has several messages."""
_NO_TOKEN = 0
"""The fencing token of a local entry."""


class Attempt:
    """One delivery of a task."""

    worker_id: ClassVar[bytes] = b"run_until_empty"
    """A worker replaces this with its own id when it starts."""

    def __init__(self, delivery: Delivery) -> None:
        self._delivery = delivery
        self._config = conf.get_config(delivery.queue)
        self._options = conf.get_backend_options(delivery.payload)
        self._entries: tuple[TaskEvent, ...] = ()
        """The task's history, as read from Redis or built locally."""
        self._result: TaskResult[..., Any] | None = None
        """The result that was sent with `task_started`, or None if nothing would have read it."""
        self._encoded_value = b""
        """The task's return value, once `keep` has been called."""
        self.is_cancelled = False
        """Whether the task has ended as cancelled."""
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
        is_first_delivery = self._delivery.deliveries == 1
        return self.stores_result and (needs_history or not is_first_delivery)

    def start(self, task: Task[..., Any], sender: type, *, needs_history: bool) -> None:
        """Mark the task as running and send `task_started`.

        `needs_history` says whether the task's context or a receiver will see the earlier attempts.
        """
        self.has_finish_receivers = has_custom_receivers(task_finished)
        if self.must_record_start(needs_history=needs_history):
            # Unless it needs its history, a task doesn't record the start of its first attempt. If
            # that attempt crashed, the script must add the missing entry.
            may_lack_first_attempt = self._delivery.crashes > 0 and not needs_history
            try:
                self._record("RUNNING", unrecorded="crash" if may_lack_first_attempt else "")
            except ServerUnavailable:  # Raising would use up an attempt without running the task.
                self._start_locally()
        else:
            self._start_locally()
            if self.stores_result and not self._delivery.is_head:
                # A lease only shows that its head has started. Setting the record's retention here
                # asks `task_progress` to record this task's start.
                self._delivery.task_start_ms = self._options.get_retention_ms(is_finished=False)
        # Building a result costs more than a fast task, so only do it if something will read it.
        if needs_history or self.has_finish_receivers or is_logged():
            task = deserialize_task(self._delivery.payload, task)
            self._result = self._send(task_started, sender, task)

    def get_arguments(self) -> tuple[list[Any], dict[str, Any]]:
        """Return the positional and keyword arguments for the task function."""
        payload = self._delivery.payload
        result = self._result
        if result is None:  # `start` always builds it for a task that takes a context.
            args = payload["args"]
            kwargs = payload["kwargs"]
        else:  # A receiver of `task_started` may have changed these.
            args = result.args
            kwargs = result.kwargs
        if "types" in payload:
            args, kwargs = Arguments(args, kwargs, payload["types"]).restore()
        if result is not None and result.task.takes_context:
            args = [TaskContext(task_result=result), *args]
        return args, kwargs

    def keep(self, return_value: Any) -> None:
        """Give the return value to the worker, which stores it with the message's settlement."""
        if self.stores_result or self.has_finish_receivers:
            self._keep_encoded(encode_return_value(self._delivery, self._config, return_value))

    def skip(self) -> None:
        """Use instead of `keep` if `once` skipped the task, since the inbox has its record."""
        if self._delivery._survivor_id:
            with contextlib.suppress(ServerUnavailable):
                self._link_to_survivor()
            return
        if self.stores_result:
            with contextlib.suppress(ServerUnavailable):
                self._record("RUNNING")  # This also reads the earlier entries.
        self._keep_earlier_value()

    @property
    def announces_success(self) -> bool:
        """Whether `succeed` will store or send anything, ahead of the message's settlement."""
        return self._result is not None or self.must_record_success()

    def must_record_success(self) -> bool:
        """Return whether the result has to be stored before the message is settled.

        A receiver of `task_finished` may look the result up. A large result would make the
        settlement of a lease with many tasks too big for one script call.
        """
        return self.stores_result and (self.has_finish_receivers or self._is_large())

    def succeed(self, sender: type) -> None:
        """Store the result that was passed to `keep` if necessary, and send `task_finished`."""
        if self._delivery._survivor_id:  # The outcome is that of the survivor's run.
            return
        if self.must_record_success():
            try:
                self._record_success()
            except StaleLease:
                return  # Another worker has taken over.
            except GroupQueueError:  # The settlement still carries the result.
                self._record_locally("SUCCESSFUL", self._encoded_value)
        elif self.has_finish_receivers:
            self._record_locally("SUCCESSFUL", self._encoded_value)  # Results aren't stored.

        if self._result is None:
            return  # Nothing receives or logs the signal.
        if self.has_finish_receivers:
            self._send(task_finished, sender, self._result.task)
        else:  # Django's own receiver only logs the status.
            object.__setattr__(self._result, "status", TaskResultStatus.SUCCESSFUL)
            reported_task_id.set(self._delivery.id)
            signals.send(task_finished, sender, task_result=self._result)

    def fail(self, error: BaseException, state: TaskState, unrecorded: Unrecorded) -> bool:
        """Record the task's error. Return False if another worker has taken over the task.

        `state` is READY if the task will be retried, otherwise FAILED. For `unrecorded`, see
        `_record`.
        """
        traceback = self._find_traceback(error)
        stored = serialize_error(error, traceback)._replace(is_cancelled=self.is_cancelled)
        detail = encode_error(stored, self._delivery.topic, self._config.codec)
        return self._record_error(state, detail, unrecorded)

    def decline(self, error: BaseException) -> bool:
        """Give an expected error to the worker, which stores it with the message's settlement.

        Return whether to send `task_finished`.
        """
        delivery = self._delivery
        delivery.task_result = None  # The task may have returned before its commit raised.
        stored = serialize_error(error)._replace(is_expected=True)
        detail = encode_error(stored, delivery.topic, self._config.codec)
        self._keep_encoded(detail)
        if has_custom_receivers(task_finished):  # They may look the result up.
            return self._record_error("FAILED", detail, unrecorded="start")
        self._start_locally()
        self._record_locally("FAILED", detail)
        return is_logged()

    def send_failed(self, task: Task[..., Any], sender: type, error: BaseException) -> None:
        """Send `task_finished` for a failure that `fail()` or `decline()` has recorded."""
        task = deserialize_task(self._delivery.payload, task)
        original_traceback = get_traceback(error)
        try:
            raise error  # Django's receiver logs the exception from sys.exc_info().
        except BaseException:
            self._send(task_finished, sender, task)
        finally:
            # Raising has added this frame. Assigning `__traceback__` fails on a frozen dataclass.
            BaseException.with_traceback(error, original_traceback)

    def _find_traceback(self, error: BaseException) -> str:
        """Return an error's traceback if the retry policy has just formatted it, or else ""."""
        call = self._delivery.get_call() if self._delivery.get_call else None
        formatted = call.formatted_error if call else None
        return formatted.traceback if formatted and formatted.error_id == id(error) else ""

    def _record_error(self, state: TaskState, detail: bytes, unrecorded: Unrecorded) -> bool:
        """Write an encoded error at once. Return False if another worker has taken over."""
        self._start_locally()  # These entries are used if Redis doesn't return the record.
        try:
            self._record(state, detail, unrecorded)
        except StaleLease:
            return False
        except ServerUnavailable:  # The status can still be derived from the message's location.
            self._record_locally(state, detail)
        else:
            self._shorten_errors()
        return True

    def _shorten_errors(self) -> None:
        """Shorten the stored tracebacks of earlier attempts, to limit the size of the record."""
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
        """Return whether the return value is too large to share a settlement with other tasks."""
        is_alone = self._delivery.is_head and not self._delivery.lease.rest
        return not is_alone and len(self._encoded_value) > MAX_SHARED_RESULT_BYTES

    def _link_to_survivor(self) -> None:
        """Make a superseded task report its survivor's result, as the merge would have done."""
        if not self.stores_result:
            return
        delivery = self._delivery
        flow = self._config.shards.run_for_group(
            delivery.lease.group,
            lambda prefix: calls.tasks.link_task(prefix, delivery.lease, delivery._survivor_id),
        )
        get_queue(self._config.name).run(flow)

    def _keep_earlier_value(self) -> None:
        """Keep the return value that an earlier delivery stored, or None if it stored none."""
        for entry in reversed(self._entries):
            if entry.state == "SUCCESSFUL":
                self._keep_encoded(entry.detail)
                return
        self.keep(None)

    def _keep_encoded(self, encoded_value: bytes) -> None:
        self._encoded_value = encoded_value
        if self.stores_result:
            retention_ms = self._options.get_retention_ms(is_finished=True)
            delivery = self._delivery
            delivery.task_result = TaskSuccess(delivery.lease, encoded_value, retention_ms)

    def _record_success(self) -> None:
        sent_at = time.monotonic()
        self._record("SUCCESSFUL", self._encoded_value, unrecorded="start")
        self._delivery.result_stored_at = sent_at
        if self._is_large():
            # Leave the value out of the settlement. If a failover loses the write above, the
            # settlement can still store the status.
            self.keep(None)

    def _start_locally(self) -> None:
        """Build the entries without Redis: one start for each delivery, which Django counts."""
        now_ms = time.time_ns() // 1_000_000
        start = TaskEvent(_NO_TOKEN, "RUNNING", now_ms, self.worker_id)
        self._entries = (start,)
        earlier_deliveries = self._delivery.deliveries - 1
        if earlier_deliveries:  # A start's `detail` is its worker's id.
            placeholders = [start._replace(detail=b"unknown")] * earlier_deliveries
            self._entries = (*placeholders, start)

    def _record_locally(self, state: TaskState, detail: bytes) -> None:
        now_ms = time.time_ns() // 1_000_000
        self._entries += (TaskEvent(_NO_TOKEN, state, now_ms, detail),)

    def _record(self, state: TaskState, detail: bytes = b"", unrecorded: Unrecorded = "") -> None:
        """Append an entry to the record in Redis, and read the record into `_entries`.

        `detail` is the encoded error or return value. `unrecorded` names an entry to add first if
        it is missing: the "start" of this attempt, or that of a first attempt lost in a "crash".
        """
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
        record = get_queue(self._config.name).run(flow)
        if record:
            self._entries = record.entries

    def _send(self, signal: Signal, sender: type, task: Task[..., Any]) -> TaskResult[..., Any]:
        """Build a result from the entries, send it with a signal, and return it."""
        delivery = self._delivery
        latest = self._entries[-1]
        record = TaskRecord(latest.state, delivery.group, body=b"", entries=self._entries)
        if self.is_cancelled:
            record = record._replace(cancelled_ms=latest.at_ms)
        result = build_result(task, delivery.payload, delivery.id, record, self._config.codec)
        # A record keeps only the latest attempts, but `context.attempt` must keep counting.
        if len(self._entries) >= MAX_ENTRIES:
            dropped_attempts = delivery.deliveries - result.attempts
            result.worker_ids[:0] = ["unknown"] * dropped_attempts  # Django counts these ids.
        reported_task_id.set(delivery.id)
        signals.send(signal, sender, task_result=result)
        return result


def recover_result(delivery: Delivery) -> TaskSuccess | None:
    """Return the result of a task that committed under an earlier lease, with any stored value."""
    attempt = Attempt(delivery)
    if delivery._survivor_id:
        attempt._link_to_survivor()
        return None
    shards = conf.get_config(delivery.queue).shards
    flow = shards.run_for_group(
        delivery.group, lambda prefix: calls.tasks.result(prefix, delivery.id)
    )
    record = get_queue(delivery.queue).run(flow)
    if record:
        attempt._entries = record.entries
    attempt._keep_earlier_value()  # Sets `delivery.task_result`, unless results aren't stored.
    return delivery.task_result


@receiver(signals.worker_started)
def _set_worker_id(worker_id: str, **_: object) -> None:
    Attempt.worker_id = worker_id.encode()
