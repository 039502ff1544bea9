"""Print a line for each attempt on the development console.

These lines aren't log records, so the project's logs and error trackers are the same with and
without them. Without DEBUG, nothing here is connected.
"""

from __future__ import annotations

import threading
import time
import weakref
from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

from django import db

from groupqueue import signals
from groupqueue.common.command_lines import format_command_line
from groupqueue.common.manage_command import get_program, get_project_options, quote_argument
from groupqueue.common.time_formats import format_duration
from groupqueue.core.database_errors import ErrorKind, classify
from groupqueue.core.delivery import Delivery
from groupqueue.core.exception_chains import get_cause, get_message, walk
from groupqueue.core.text_formatting import format_error, printable, truncate
from groupqueue.core.tracebacks import trim_import_traceback, trim_traceback
from groupqueue.exceptions import HandlerTimeout, Reject, Retry, TaskCancelled, UnknownTask
from groupqueue.handlers import Handler
from groupqueue.worker import console, log_escaping, log_thread
from groupqueue.worker.attempt_table import NO_VALUE, AttemptTable, create_table
from groupqueue.worker.call import (
    AttemptOutcome,
    CallResult,
    HandlerCall,
    call_abandoned,
    call_ended,
)
from groupqueue.worker.execution.project_frames import (
    find_project_frame,
    has_project_frame,
)
from groupqueue.worker.logs import describe_halt
from groupqueue.worker.options import WorkerOptions

MAX_ERROR_LENGTH = 200
LONG_CALL_SECONDS = 3.0
_TIME_LIMITS = {"max_block": "max_block", "retry_for": "retry_for", "outage": "TRANSIENT_RETRY_FOR"}
"""The option behind each reason for which a message is exhausted with attempts left."""


class _Failure(NamedTuple):
    """What to show of an error."""

    summary: str = ""
    """Ends the attempt's line."""
    traceback: str = ""
    notes: Sequence[str] = ()


def install(options: WorkerOptions) -> AttemptLines | None:
    """Print the lines if this process has the development console. Call this after discovery."""
    table = create_table(options)
    if table is None:
        return None
    lines = AttemptLines(table, options)
    lines.connect()
    return lines


class AttemptLines:
    """Prints how each of a worker process's attempts has ended."""

    def __init__(self, table: AttemptTable, options: WorkerOptions) -> None:
        self._table = table
        self._is_quiet = not options.verbosity
        self._reloads = options.reload
        self._shown_calls: weakref.WeakSet[HandlerCall] = weakref.WeakSet()
        """The calls that have a line."""
        self._lock = threading.Lock()
        """Keeps the line of a long call from following that of its outcome."""
        self._waiting: set[tuple[str, str]] = set()
        """The name and the error of each task that has been reported as waiting for other code."""

    def connect(self) -> None:
        """Start printing."""
        call_ended.connect(self._on_call_ended, weak=False)
        call_abandoned.connect(self._on_call_abandoned, weak=False)
        signals.message_expired.connect(self._on_expired, weak=False)
        signals.group_halted.connect(self._on_halted, weak=False)
        signals.message_dead.connect(self._on_dead, weak=False)

    def print_long_calls(self, running: Sequence[HandlerCall]) -> None:
        """Print one line for each call that has run for a while, to show that the worker lives."""
        if self._is_quiet:
            return
        started_before = time.monotonic() - LONG_CALL_SECONDS
        for call in running:
            if 0 < call.started_at < started_before and call not in self._shown_calls:
                log_thread.call(partial(self._print_running, call))

    # Attempts -------------------------------------------------------------------------------

    def _print_running(self, call: HandlerCall) -> None:
        with self._lock:
            if call not in self._shown_calls:
                self._shown_calls.add(call)
                self._print_attempt(call.deliveries, "running", time.monotonic() - call.started_at)

    def _on_call_ended(self, call: HandlerCall, result: CallResult, **_: object) -> None:
        with self._lock:
            self._shown_calls.add(call)
        if result.finished:
            self._print_attempt(result.finished, "succeeded", result.seconds)
        unfinished = call.get_unfinished(result.finished)
        blamed = unfinished[:1]
        outcome, seconds, error = result.outcome, result.seconds, result.error
        match outcome:
            case AttemptOutcome.FAILED:
                failure = _describe_error(result, call.handler, blamed[0].name)
                self._print_attempt(blamed, outcome, seconds, _describe_retry(result), failure)
            case AttemptOutcome.TIMED_OUT:  # Its log record has the error.
                suspects = blamed if result.attempt else unfinished
                self._print_attempt(suspects, outcome, seconds, _describe_retry(result))
            case AttemptOutcome.SNOOZED:
                detail = f"runs again {_format_delay(result.retry_seconds or 0)}"
                self._print_attempt(blamed, outcome, seconds, detail)
            case AttemptOutcome.DECLINED:
                self._print_attempt(blamed, outcome, seconds, type(error).__name__)
            case AttemptOutcome.CANCELLED:
                failure = _describe_error(result, call.handler, blamed[0].name)
                self._print_attempt(blamed, outcome, seconds, failure=failure)
            case AttemptOutcome.SPLIT:
                failure = _describe_error(result, call.handler, blamed[0].name)
                detail = "retrying in smaller batches"
                self._print_attempt(unfinished, "failed", seconds, detail, failure)
            case AttemptOutcome.PASSED_ON:
                self._print_waiting(call, result)

    def _print_waiting(self, call: HandlerCall, result: CallResult) -> None:
        """Say once that a task needs other code, although its calls return every few seconds."""
        delivery = call.deliveries[0]
        key = (delivery.name, get_message(result.error))
        if key in self._waiting:
            return
        self._waiting.add(key)
        failure = _describe_error(result, call.handler, delivery.name)
        if failure is None:
            return
        awaited = "until the code fits them" if self._reloads else "for a worker that can run them"
        notes = (
            f"Such calls wait {awaited}. To discard every queued call of this task:",
            format_command_line(delivery.queue, "cancel-topic", delivery.name),
        )
        self._print_attempt([delivery], "waiting", None, failure=failure._replace(notes=notes))

    def _on_call_abandoned(self, call: HandlerCall, result: CallResult, **_: object) -> None:
        log_thread.call(lambda: self._on_call_ended(call, result))

    def _print_attempt(
        self,
        deliveries: Sequence[Delivery],
        outcome: str,
        seconds: float | None,
        detail: str = "",
        failure: _Failure | None = None,
    ) -> None:
        if self._is_quiet and failure is None and outcome != "timed out":
            return
        first = deliveries[0]
        groups = {delivery.group for delivery in deliveries}
        group = self._table.label_group(first.group, first.id, first.name)
        if len(groups) > 1:
            group = f"({len(groups)} groups)"
        if len(deliveries) > 1:
            detail = ", ".join(filter(None, [f"{len(deliveries)} messages", detail]))
        failure = failure or _Failure()
        detail = ": ".join(filter(None, [detail, failure.summary]))
        line = self._table.format_line(
            first.queue, first.name, group, outcome, detail, seconds=seconds
        )
        self._table.output.write(line, *failure.notes, traceback=failure.traceback)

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
        advice = "Moved to the dead letters. To rerun the group's dead letters (skipped ones too):"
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


def _describe_error(result: CallResult, handler: Handler[Any], name: str) -> _Failure | None:
    """Return an error's traceback, or something shorter if the cause isn't in those frames."""
    error = result.error
    has_stopped = result.outcome is AttemptOutcome.CANCELLED and isinstance(error, TaskCancelled)
    if error is None or has_stopped:
        return None
    if isinstance(error, UnknownTask) and not has_project_frame(error, handler):
        # The task hasn't run. Only a module that fails on import has frames worth showing.
        cause = None if error._absent_path else get_cause(error)
        traceback = trim_import_traceback(_get_new_traceback(cause, ""))
        return _Failure(get_message(error), traceback)  # It may end with advice, so keep it whole.
    text = format_error(error)
    if isinstance(error, db.Error):  # PostgreSQL's later lines quote the statement, or give hints.
        text = text.partition("\n")[0]
    summary = _summarize(text)
    traceback = _get_new_traceback(error, name)
    if not traceback:
        return _Failure(summary)

    frame = printable(find_project_frame(error, handler).strip())
    if frame and any(classify(related) is ErrorKind.MISSING_SCHEMA for related in walk(error)):
        return _Failure(summary, notes=(frame, _describe_migrating()))
    if frame and result.is_transient:
        return _Failure(summary, notes=(frame,))
    return _Failure(traceback=traceback)


def _describe_migrating() -> str:
    make, migrate = (
        " ".join([get_program(), command, *get_project_options()])
        for command in ("makemigrations", "migrate")
    )
    return f"If a model is new or has changed, run `{make}` and `{migrate}`."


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
