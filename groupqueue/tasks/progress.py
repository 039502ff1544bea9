"""Let a running task report its progress, and learn whether it was cancelled."""

from __future__ import annotations

import math
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NamedTuple

from asgiref.sync import sync_to_async

from groupqueue import conf, transport
from groupqueue.common.fork_safety import after_fork
from groupqueue.common.service_threads import Flusher
from groupqueue.core import calls
from groupqueue.core.delivery import Delivery, current_delivery
from groupqueue.core.task_results import Progress
from groupqueue.exceptions import GroupQueueError, InvalidArgument, TaskCancelled
from groupqueue.transport.deadlines import time_limit
from groupqueue.transport.flows import perform_flow

CHECK_SECONDS = 0.25
"""The shortest interval between two checks for cancellation."""
CHECK_PAUSE_FACTOR = 9
"""After a slow check, as in an outage, the task runs this many times as long before the next."""
TIMEOUT_SECONDS = 2.0
MAX_TEXT_LENGTH = 200


# Not the event loop's default executor, which tasks can fill with `to_thread()`.
redis_threads = ThreadPoolExecutor(thread_name_prefix="groupqueue-results")


def report_progress(done: float, total: float | None = None, text: str = "") -> None:
    """Report the progress of the running task. Outside a worker, this does nothing.

    A background thread stores the latest report, so this function never waits for Redis. Call it as
    often as you like, from sync or async code.

    Args:
        done: The amount of work that is finished.
        total: The total amount of work, if it is known.
        text: A description of the current step. Only the first 200 characters are kept.

    Raises:
        InvalidArgument: If `done` or `total` is not a finite, non-negative number.
    """
    done = _to_number("done", done)
    if total is not None:
        total = _to_number("total", total)
    if reporter := get_reporter():
        reporter.update(Progress(done, total, str(text)[:MAX_TEXT_LENGTH]))


def raise_if_cancelled() -> None:
    """Stop the running task if it has been cancelled. Outside a worker, this does nothing.

    It asks Redis at most four times a second. If Redis is unavailable, the task continues.

    Raises:
        TaskCancelled: If the task has been cancelled. Let it propagate.
    """
    if reporter := get_reporter():
        if time.monotonic() >= reporter.next_check_at:
            reporter.check()
        reporter.raise_if_cancelled()


async def araise_if_cancelled() -> None:
    """Async version of `raise_if_cancelled`."""
    if reporter := get_reporter():
        if time.monotonic() >= reporter.next_check_at:
            await sync_to_async(reporter.check, thread_sensitive=False, executor=redis_threads)()
        reporter.raise_if_cancelled()


def check_cancellation(delivery: Delivery) -> None:
    """Update the `is_cancelled` of a delivery's reporter, however recent its last check is."""
    delivery.reporter = delivery.reporter or Reporter(delivery)
    if not delivery.reporter.is_cancelled:
        delivery.reporter.check()


def get_reporter() -> Reporter | None:
    """Return the reporter of the task that is running in this context, creating it if necessary."""
    delivery = current_delivery.get()
    if delivery is None:
        return None
    reporter: Reporter = delivery.reporter or Reporter(delivery)
    delivery.reporter = reporter
    return reporter


class Report(NamedTuple):
    """A task's progress, numbered from 1 so that Redis can ignore a report that arrives late."""

    number: int
    progress: Progress | None


class Reporter:
    """Sends the reports of one attempt to Redis, and reads whether it was cancelled.

    The task calls `update`, and a background thread calls `send` while the reporter is in `unsent`.
    """

    def __init__(self, delivery: Delivery) -> None:
        self.latest = Report(number=0, progress=None)
        """Replaced as a whole, so that other threads can read it without a lock."""
        self.next_check_at = 0.0
        self.has_raised = False
        """Whether `raise_if_cancelled` has raised TaskCancelled."""
        self.is_cancelled = False
        """Whether a check or a report has found that the task was cancelled."""
        self._sent_number = 0
        self._lease = delivery.lease
        self._topic = delivery.topic
        self._config = conf.get_config(delivery.queue)
        self._transport = transport.connections.get_transport(delivery.queue)
        self._retention_ms = conf.get_result_ms(delivery.topic, delivery.payload) or 0
        """0 if the task stores no result, and so no progress either."""
        self._sends_in_background = self._retention_ms > 0

    def update(self, progress: Progress) -> None:
        """Replace the report that is sent next."""
        self.latest = Report(self.latest.number + 1, progress)
        self._schedule_send()

    def send(self) -> None:
        """Store the latest report. After an error, it is sent again until the attempt ends."""
        number, progress = self.latest
        if progress and number != self._sent_number and self._retention_ms:
            # Lone surrogates, which can occur in file names, cannot be encoded.
            text = progress.text.encode(errors="replace").decode()
            fields = [progress.done, progress.total, text]
            encoded = self._config.codec.encode(self._topic, fields, None)
            if self._perform(number, encoded):
                self._sent_number = number
        # Leave `unsent` before looking for a newer report, or a concurrent update could be missed.
        unsent.items.discard(self)
        self._schedule_send()

    def check(self) -> None:
        """Read whether the task was cancelled, and set the time of the next check."""
        started_at = time.monotonic()
        self._perform(number=0, progress=b"")  # With the number 0, the script stores nothing.
        now = time.monotonic()
        self.next_check_at = now + max(CHECK_SECONDS, CHECK_PAUSE_FACTOR * (now - started_at))

    def raise_if_cancelled(self) -> None:
        """Raise TaskCancelled if a check or a report has found that the task was cancelled."""
        if self.is_cancelled:
            self.has_raised = True
            raise TaskCancelled

    def close(self) -> None:
        """Store the last report before the attempt's outcome."""
        self._sends_in_background = False
        self.send()

    def _schedule_send(self) -> None:
        if self._sends_in_background and self.latest.number != self._sent_number:
            unsent.add(self)

    def _perform(self, number: int, progress: bytes) -> bool:
        """Run `report_task`, and return whether Redis has replied."""
        report = partial(
            calls.tasks.report_task,
            lease=self._lease,
            number=number,
            progress=progress,
            retention_ms=self._retention_ms,
        )
        flow = self._config.shards.run_for_group(self._lease.group, report)
        try:
            with time_limit(TIMEOUT_SECONDS):
                is_cancelled = perform_flow(flow, self._transport.perform)
        except GroupQueueError:
            return False
        if is_cancelled:
            self.is_cancelled = True
        return True


def _to_number(name: str, value: float) -> float:
    """Convert a number, such as a Decimal, to a 64-bit int or a float, which codecs can store."""
    try:
        if 0 <= value < math.inf:
            is_plain_int = type(value) is int and value < 2**63
            return value if is_plain_int else float(value)
    except (TypeError, ArithmeticError):  # It isn't a number, or is too large for a float.
        pass
    raise InvalidArgument(f"{name} must be a finite, non-negative number, got {value!r}")


unsent = Flusher("groupqueue-task-reports", interval_seconds=0.25, send=Reporter.send)
"""The reporters whose latest report has yet to be stored."""
after_fork(unsent.items.clear)
