"""Print a line for each attempt on the development console.

These lines aren't log records, so the project's logs and error trackers are the same with and
without them. Without DEBUG, nothing here is connected.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

from groupqueue import signals
from groupqueue.common.command_lines import format_command_line
from groupqueue.common.manage_command import quote_argument
from groupqueue.common.time_formats import format_duration
from groupqueue.core.delivery import Delivery
from groupqueue.core.text_formatting import format_error, truncate
from groupqueue.core.tracebacks import trim_traceback
from groupqueue.exceptions import HandlerTimeout, Reject, Retry, TaskCancelled
from groupqueue.worker import console, log_escaping, log_thread
from groupqueue.worker.attempt_table import NO_VALUE, AttemptTable, create_table
from groupqueue.worker.call import (
    AttemptOutcome,
    CallResult,
    HandlerCall,
    call_abandoned,
    call_ended,
)
from groupqueue.worker.logs import describe_halt
from groupqueue.worker.options import WorkerOptions

MAX_ERROR_LENGTH = 200
_TIME_LIMITS = {"max_block": "max_block", "retry_for": "retry_for", "outage": "TRANSIENT_RETRY_FOR"}
"""The option behind each reason for which a message is exhausted with attempts left."""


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
        signals.message_expired.connect(self._on_expired, weak=False)
        signals.group_halted.connect(self._on_halted, weak=False)
        signals.message_dead.connect(self._on_dead, weak=False)
        console.hide_task_records()

    # Attempts -------------------------------------------------------------------------------

    def _on_call_ended(self, call: HandlerCall, result: CallResult, **_: object) -> None:
        if result.finished:
            self._print_attempt(result.finished, "succeeded", result.seconds)
        unfinished = call.get_unfinished(result.finished)
        blamed = unfinished[:1]
        outcome, seconds, error = result.outcome, result.seconds, result.error
        delay = _format_delay(result.retry_seconds or 0)
        match outcome:
            case AttemptOutcome.FAILED:
                self._print_attempt(blamed, outcome, seconds, _describe_retry(result), error)
            case AttemptOutcome.TIMED_OUT:  # Its log record has the error.
                suspects = blamed if result.attempt else unfinished
                self._print_attempt(suspects, outcome, seconds, _describe_retry(result))
            case AttemptOutcome.SNOOZED:
                self._print_attempt(blamed, outcome, seconds, f"runs again {delay}")
            case AttemptOutcome.DECLINED:
                self._print_attempt(blamed, outcome, seconds, type(error).__name__)
            case AttemptOutcome.CANCELLED:
                failure = None if isinstance(error, TaskCancelled) else error
                self._print_attempt(blamed, outcome, seconds, error=failure)
            case AttemptOutcome.SPLIT:
                detail = "retrying in smaller batches"
                self._print_attempt(unfinished, "failed", seconds, detail, error)
            case AttemptOutcome.PASSED_ON:
                detail = f"another worker may run it {delay}"
                self._print_attempt(blamed, "failed", seconds, detail, error)

    def _on_call_abandoned(self, call: HandlerCall, result: CallResult, **_: object) -> None:
        log_thread.call(lambda: self._on_call_ended(call, result))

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


def _describe_retry(result: CallResult) -> str:
    """Describe the retry policy's decision, as in "attempt 1 of 12, retrying in 1 s"."""
    decision = "not retrying"
    if result.retry_seconds is not None:
        decision = f"retrying {_format_delay(result.retry_seconds)}"
    elif result.exhausted_reason in _TIME_LIMITS:
        decision = f"not retrying after {_TIME_LIMITS[result.exhausted_reason]}"
    if result.attempt is None:
        return decision
    number, limit = result.attempt
    count = f"attempt {number}" if limit is None else f"attempt {number} of {limit}"
    return f"{count}, {decision}"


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
