"""Print a line for each attempt on the development console.

These lines aren't log records, so the project's logs and error trackers are the same with and
without them. Without DEBUG, nothing here is connected.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

from groupqueue import conf, signals
from groupqueue.common.command_lines import format_command_line
from groupqueue.common.manage_command import quote_argument
from groupqueue.common.time_formats import format_duration
from groupqueue.core.delivery import Delivery
from groupqueue.core.retries import UNLIMITED_ATTEMPTS
from groupqueue.core.settlements import Settlement
from groupqueue.core.text_formatting import format_error, truncate
from groupqueue.core.tracebacks import trim_traceback
from groupqueue.exceptions import HandlerTimeout, Reject, Retry, UnknownTask
from groupqueue.handlers import Handler
from groupqueue.worker import console, log_escaping, log_thread
from groupqueue.worker.attempt_table import NO_VALUE, AttemptTable, create_table
from groupqueue.worker.call import CallResult, HandlerCall, call_abandoned, call_ended
from groupqueue.worker.execution.failures import get_retry_seconds
from groupqueue.worker.logs import describe_halt
from groupqueue.worker.options import WorkerOptions

MAX_ERROR_LENGTH = 200


def install(options: WorkerOptions) -> None:
    """Print the lines if this process has the development console. Call this after discovery."""
    if table := create_table(options):
        AttemptLines(table, options).connect()


class AttemptLines:
    """Prints how each of a worker process's attempts has ended."""

    def __init__(self, table: AttemptTable, options: WorkerOptions) -> None:
        self._table = table
        self._is_quiet = not options.verbosity
        self._reloads = options.reload

    def connect(self) -> None:
        """Start printing, in place of the Tasks framework's own lines."""
        call_ended.connect(self._on_call_ended, weak=False)
        call_abandoned.connect(self._on_call_abandoned, weak=False)
        signals.message_failed.connect(self._on_failed, weak=False)
        signals.message_expired.connect(self._on_expired, weak=False)
        signals.group_halted.connect(self._on_halted, weak=False)
        signals.message_dead.connect(self._on_dead, weak=False)
        console.hide_task_records()

    # Attempts -------------------------------------------------------------------------------

    def _on_call_ended(self, call: HandlerCall, result: CallResult, **_: object) -> None:
        if result.finished:
            self._print_attempt(result.finished, "succeeded", result.seconds)
        settlement = result.settlement
        unfinished = call.get_unfinished(result.finished)
        if settlement is None or not unfinished:
            return
        error = result.error
        delay_seconds = get_retry_seconds(settlement)
        blamed = unfinished[:1]
        if result.is_cancelled:
            failure = error if settlement.note == "cancel failed" else None
            self._print_attempt(blamed, "cancelled", result.seconds, error=failure)
        elif result.is_declined:
            self._print_attempt(blamed, "declined", result.seconds, type(error).__name__)
        elif result.is_split:
            detail = "retrying in smaller batches"
            self._print_attempt(unfinished, "failed", result.seconds, detail, error)
        elif settlement.note == "snooze":
            detail = f"runs again {_format_delay(delay_seconds or 0)}"
            self._print_attempt(blamed, "snoozed", result.seconds, detail)
        elif isinstance(error, HandlerTimeout):
            count = _count_timeouts(call.handler, blamed[0], error, blamed[0].crashes + 1)
            detail = _describe_attempt(count, delay_seconds)
            self._print_attempt(blamed, "timed out", result.seconds, detail)
        elif error is not None:
            count = _count_failures(call.handler, blamed[0], error, settlement)
            detail = _describe_attempt(count, delay_seconds)
            self._print_attempt(blamed, "failed", result.seconds, detail, error)
        # Otherwise, the lease was lost or the worker has a bug. Both have a log record.

    def _on_call_abandoned(self, call: HandlerCall, seconds: float, **_: object) -> None:
        # There is no "of 3", because only a message that caused its timeout can reach the limit.
        log_thread.call(
            lambda: self._print_attempt(call.deliveries, "timed out", seconds, "retrying now")
        )

    def _on_failed(
        self,
        sender: Handler[Any],
        delivery: Delivery,
        error: BaseException,
        duration_seconds: float,
        retry_seconds: float | None,
        **_: object,
    ) -> None:
        """Print a timeout that has ended its process, and that a later delivery reports."""
        has_run_here = delivery.get_call is not None
        if has_run_here or not isinstance(error, HandlerTimeout):
            return
        handler = sender.resolve(delivery) if sender.resolve else sender
        count = _count_timeouts(handler, delivery, error, delivery.crashes)
        detail = _describe_attempt(count, retry_seconds)
        log_thread.call(
            lambda: self._print_attempt([delivery], "timed out", duration_seconds, detail)
        )

    def _print_attempt(
        self,
        deliveries: Sequence[Delivery],
        outcome: str,
        seconds: float,
        detail: str = "",
        error: BaseException | None = None,
    ) -> None:
        if self._is_quiet and error is None and outcome != "timed out":
            return
        first = deliveries[0]
        groups = {delivery.group for delivery in deliveries}
        group = self._table.label_group(first.group, first.id, first.name)
        if len(groups) > 1:
            group = f"({len(groups)} groups)"
        if len(deliveries) > 1:
            detail = ", ".join(filter(None, [f"{len(deliveries)} messages", detail]))
        traceback = _get_new_traceback(error, first.name)
        if error is not None and not traceback:
            detail = ": ".join(filter(None, [detail, _summarize(format_error(error))]))
        line = self._table.format_line(
            first.queue, first.name, group, outcome, detail, seconds=seconds
        )
        self._table.output.write(line, traceback=traceback)

    # Messages that won't run again ----------------------------------------------------------

    def _on_expired(self, message_id: str, group: str, queue: str, **_: object) -> None:
        if not self._is_quiet:
            label = self._table.label_group(group, message_id, "")
            line = self._table.format_line(queue, NO_VALUE, label, "expired", f"id {message_id}")
            log_thread.call(lambda: self._table.output.write(line))

    def _on_halted(self, **fields: Any) -> None:
        command = format_command_line(fields["queue"], "retry", fields["group"])
        self._print_exhausted("halted", describe_halt(fields["delivery"]), command, **fields)

    def _on_dead(self, **fields: Any) -> None:
        group = fields["group"]
        command = format_command_line(fields["queue"], f"redrive --group={quote_argument(group)}")
        advice = "Moved to the dead letters. To run the group's dead letters again:"
        if group == fields["message_id"]:
            advice = "Moved to the dead letters. Fix the cause, then run it again:"
        elif fields["reason"] == "group":  # The line of the group's failed message has the command.
            advice = "Moved to the dead letters with its group."
            command = ""
        self._print_exhausted("dead", advice, command, **fields)

    def _print_exhausted(
        self,
        outcome: str,
        advice: str,
        command: str,
        *,
        delivery: Delivery | None,
        group: str,
        queue: str,
        message_id: str,
        reason: str,
        error: str,
        exception: BaseException | None,
        **_: object,
    ) -> None:
        name = delivery.name if delivery else NO_VALUE
        label = self._table.label_group(group, message_id, name)
        notes = [command] if command else []
        if command and not self._reloads:
            notes.append("If you edit the code, restart the worker first, or use --reload.")
        has_run_here = delivery is not None and delivery.get_call is not None
        has_attempt_line = has_run_here or isinstance(exception, HandlerTimeout)
        detail = advice
        traceback = ""
        if not has_attempt_line and reason != "group":  # Its payload is invalid, for example.
            detail = _summarize(error or reason)
            notes.insert(0, advice)
            traceback = _get_new_traceback(exception, name)
        line = self._table.format_line(queue, name, label, outcome, detail)
        log_thread.call(lambda: self._table.output.write(line, *notes, traceback=traceback))


def _count_failures(
    handler: Handler[Any], delivery: Delivery, error: BaseException, settlement: Settlement
) -> str:
    """Return the attempt's number, with the attempt limit if that applies to this error."""
    lease = delivery.lease
    policy = handler.policy_after(error, conf.get_config(delivery.queue).policy)
    if isinstance(error, UnknownTask):  # See `failures._counts_as_outage`.
        return _format_count(lease.outages + 1, policy.max_attempts)
    is_outage = "outage" in (settlement.note, settlement.value)
    if is_outage or isinstance(error, Reject):
        return _format_count(delivery.attempt, UNLIMITED_ATTEMPTS)
    return _format_count(lease.failures - lease.outages + 1, policy.max_attempts)


def _count_timeouts(
    handler: Handler[Any], delivery: Delivery, error: HandlerTimeout, timeouts: int
) -> str:
    policy = handler.policy_after(error, conf.get_config(delivery.queue).policy)
    has_own_limit = policy.max_attempts != UNLIMITED_ATTEMPTS
    return _format_count(timeouts, policy.max_attempts if has_own_limit else policy.max_crashes)


def _format_count(number: int, limit: int) -> str:
    return f"attempt {number}" if limit == UNLIMITED_ATTEMPTS else f"attempt {number} of {limit}"


def _describe_attempt(count: str, delay_seconds: float | None) -> str:
    if delay_seconds is None:
        return f"{count}, not retrying"
    return f"{count}, retrying {_format_delay(delay_seconds)}"


def _format_delay(seconds: float) -> str:
    return "now" if seconds < 0.1 else f"in {format_duration(seconds)}"


def _summarize(error_text: str) -> str:
    return truncate(error_text, MAX_ERROR_LENGTH)


def _get_new_traceback(error: BaseException | None, name: str) -> str:
    """Return an error's traceback, or an empty string if it's of no use or was just printed."""
    is_deliberate = isinstance(error, Retry | Reject) and error.__context__ is None
    if error is None or is_deliberate:
        return ""
    try:
        traceback = log_escaping.format_traceback(error)
    except BaseException:  # The traceback module reads attributes that a class can override.
        return ""
    if console.is_repeat(error, traceback, time.time()):
        return ""
    return trim_traceback(traceback, name)
