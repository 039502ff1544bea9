"""Format groupqueue's log records for the terminal, and have each printed only once.

Only the output changes. Other log handlers and error trackers receive every record whole.
"""

from __future__ import annotations

import copy
import logging
import re
import sys
import time
from collections.abc import Iterator
from contextvars import ContextVar

from django.core.management.color import Style, color_style, no_style

from groupqueue import conf
from groupqueue.core.exception_chains import walk
from groupqueue.core.text_formatting import format_error, printable
from groupqueue.core.tracebacks import trim_import_traceback, trim_traceback
from groupqueue.exceptions import ServerUnavailable
from groupqueue.transport.connections import uses_cluster
from groupqueue.worker.exit_codes import EXIT_TIMEOUT
from groupqueue.worker.log_escaping import FRAMEWORK_LOGGERS, LOGGERS
from groupqueue.worker.options import WorkerOptions

HANDLER_NAME = "groupqueue-default"
# After this long, the first traceback is hard to find, so it is printed again.
REPEAT_SECONDS = 600.0
MAX_TRACEBACKS = 1000
INDENT = " " * len("12:00:00  ")
"""Aligns a line with the text after `format_clock`."""

_FRAME = re.compile(r'^[ |]+File ".*", line \d+.*$', re.MULTILINE)
# The lines of `attempt_table` report these events instead.
_REPLACED_ACTIONS = frozenset(
    {
        "batch_split",
        "calls_crashed",
        "group_halted",
        "message_dead",
        "message_declined",
        "message_expired",
        "message_failed",
        "message_succeeded",
    }
)
# These concern the worker's processes rather than its tasks, and need no attention.
_ROUTINE_ACTIONS = frozenset({"handed_back", "leases_ended", "worker_started"})
_ROUTINE_STOP_REASONS = frozenset(
    {"burst", "handler overdue", "max_messages", "max_seconds", "quarantine empty", "recycling"}
)

reported_task_id: ContextVar[str] = ContextVar("reported_task_id", default="")
"""The task for which the worker last sent one of the Tasks framework's signals."""
_printed_at: dict[int, float] = {}
"""When each traceback was last printed, by the hash of its exception types and frames."""


class ConsoleFormatter(logging.Formatter):
    """Starts a traceback at the task, and replaces a repeated traceback with its error."""

    def __init__(self, fmt: str | None = None, colors: Style | None = None) -> None:
        super().__init__(fmt)
        self._colors = colors or no_style()

    def format(self, record: logging.LogRecord) -> str:
        """Format a record without changing what other log handlers receive."""
        error = record.exc_info[1] if record.exc_info else None
        brief = copy.copy(record)
        brief.levelname = _color_by_level(self._colors, record, record.levelname)
        # The filter in `log_escaping` has already formatted the traceback.
        if error is None or record.name not in LOGGERS or not record.exc_text:
            return super().format(brief)
        if getattr(record, "action", "") == "discovery_failed":
            brief.exc_text = trim_import_traceback(record.exc_text)
            return super().format(brief)
        if not is_repeat(error, record.exc_text, record.created):
            # Any other record is about an error of groupqueue's, which needs all of its frames.
            if hasattr(record, "message_name") or record.name in FRAMEWORK_LOGGERS:
                name = getattr(record, "message_name", "")
                brief.exc_text = trim_traceback(record.exc_text, name)
            return super().format(brief)
        brief.exc_info = None
        brief.exc_text = None
        line = super().format(brief)
        summary = printable(format_error(error))
        # Add nothing if the line has the error, because it may end with a command.
        if summary in line or getattr(record, "action", "") == "handler_overdue":
            return line
        return f"{line}. Error: {summary} (traceback shown earlier)"


class DevelopmentConsole(logging.StreamHandler):  # type: ignore[type-arg]
    """The default console while DEBUG is on, which `attempt_table`'s lines go to as well."""

    def __init__(self, colors: Style, *, is_verbose: bool, queues: tuple[str, ...] = ()) -> None:
        super().__init__()
        self.colors = colors
        self._is_verbose = is_verbose
        self._queues = queues
        self._unreachable: set[tuple[str, int]] = set()
        """The queues and shards whose current outage has been printed."""
        self.setFormatter(ConsoleFormatter())

    def filter(self, record: logging.LogRecord) -> bool:
        """Leave out the records that repeat another line, or that a developer doesn't need."""
        if getattr(record, "action", "") in _REPLACED_ACTIONS:
            return False
        return self._is_verbose or not (_is_routine(record) or self._repeats_outage(record))

    def format(self, record: logging.LogRecord) -> str:
        """Begin a record with the time of day, and colour its first line by its level."""
        line, newline, rest = super().format(record).partition("\n")
        if getattr(record, "action", "") == "handler_overdue":
            _error, newline, rest = rest.partition("\n")  # The message includes the error.
        line = _color_by_level(self.colors, record, line)
        return f"{format_clock(record.created)}{line}{newline}{rest}"

    def write(self, line: str, *notes: str, traceback: str = "") -> None:
        """Print text that isn't a log record. It must already be escaped."""
        lines = [line, *(INDENT + note for note in notes)]
        if traceback:
            lines.insert(1, traceback)
        # Bypass the project's record factory, since no other handler or filter sees this record.
        self.handle(logging.LogRecord("", logging.INFO, "", 0, "\n".join(lines), None, None))

    def _repeats_outage(self, record: logging.LogRecord) -> bool:
        """Track the outages of Redis, whose start and end several threads report."""
        action = getattr(record, "action", "")
        if action == "relay_failed":
            is_outage = any(isinstance(arg, ServerUnavailable) for arg in record.args or ())
            # The relay covers every queue, so it may be the only user of a server.
            return is_outage and self._shares_server(getattr(record, "queue", ""))
        if not logging.getLogger(record.name).isEnabledFor(logging.INFO):
            return False  # The end of an outage isn't logged.
        shard = (getattr(record, "queue", ""), getattr(record, "shard", 0))
        was_unreachable = shard in self._unreachable
        if action == "queue_unreachable":
            self._unreachable.add(shard)
            return was_unreachable
        if action == "queue_reached_again":
            self._unreachable.discard(shard)
            return not was_unreachable
        return False

    def _shares_server(self, queue: str) -> bool:
        """Return whether the worker's own queues use every server that `queue` does."""
        connection = conf.get_config(queue).connection
        return queue in self._queues or any(
            conf.get_config(name).connection == connection and not uses_cluster(name)
            for name in self._queues
        )


def install(options: WorkerOptions) -> None:
    """Add the default console, unless the project has chosen where groupqueue's records go.

    With DEBUG on, only a handler on groupqueue's own logger counts as such a choice.
    """
    logger = logging.getLogger("groupqueue")
    if logger.handlers or (logger.hasHandlers() and not conf.is_debug()):
        return
    logger.addHandler(_create_handler(options))
    for handler in _get_framework_handlers():
        if handler.formatter is None:
            handler.setFormatter(ConsoleFormatter())
    for name in LOGGERS:
        logging.getLogger(name).addFilter(_adjust_other_consoles)


def format_clock(timestamp: float) -> str:
    """Format the time of day with which a line begins."""
    return time.strftime("%H:%M:%S  ", time.localtime(timestamp))


def is_repeat(error: BaseException, traceback: str, now: float) -> bool:
    """Return whether the same types were raised at the same lines recently, or else note them."""
    # The worker's frames depend on where the error is logged.
    frames = _FRAME.findall(trim_traceback(traceback, ""))
    if not frames:
        return False
    types = [id(type(related)) for related in walk(error, with_context=True)]
    key = hash((*types, *frames))
    printed_at = _printed_at.get(key)
    if printed_at is not None and now - printed_at < REPEAT_SECONDS:
        return True
    if len(_printed_at) >= MAX_TRACEBACKS:
        _printed_at.clear()
    _printed_at[key] = now
    return False


def _create_handler(options: WorkerOptions) -> logging.Handler:
    has_color = options.force_color or (not options.no_color and _is_terminal())
    colors = color_style(options.force_color) if has_color else no_style()
    handler: logging.Handler
    if conf.is_debug():
        is_verbose = options.verbosity > 1
        handler = DevelopmentConsole(colors, is_verbose=is_verbose, queues=options.queues)
    else:
        handler = logging.StreamHandler()
        fmt = "%(asctime)s %(process)d %(levelname)s %(message)s"
        handler.setFormatter(ConsoleFormatter(fmt, colors))
    handler.name = HANDLER_NAME
    return handler


def _get_framework_handlers() -> list[logging.Handler]:
    """Return the default log handlers that print the Tasks framework's records."""
    handlers = [logging.lastResort] if logging.lastResort else []  # The backport has no handler.
    if conf.has_default_logging():
        django_handlers = logging.getLogger("django").handlers
        handlers += [handler for handler in django_handlers if handler.name == "console"]
    return handlers


def _adjust_other_consoles(record: logging.LogRecord) -> bool:
    """A logger's filter that keeps other consoles from repeating the default console's output.

    It runs for each record, because a task's `logging.info()` gives the root logger a handler.
    """
    if conf.is_debug():
        for handler in logging.getLogger().handlers:
            if _is_console(handler):
                handler.addFilter(_is_not_own_record)
        if record.name in FRAMEWORK_LOGGERS:
            for handler in _iter_handlers(logging.getLogger(record.name)):
                if _is_console(handler):
                    handler.addFilter(_is_not_attempt)
        return True
    for handler in logging.getLogger().handlers:
        if _is_implicit_console(handler):
            handler.addFilter(_is_not_own_record)
            handler.setFormatter(ConsoleFormatter(logging.BASIC_FORMAT))
    return True


def _iter_handlers(logger: logging.Logger | None) -> Iterator[logging.Handler]:
    """Yield the handlers that may receive a logger's records."""
    while logger is not None:
        yield from logger.handlers
        logger = logger.parent
    if logging.lastResort:
        yield logging.lastResort


def _is_console(handler: logging.Handler) -> bool:
    stream = getattr(handler, "stream", None)
    if stream is None:  # As in Rich's handler.
        stream = getattr(getattr(handler, "console", None), "file", None)
    standard_streams = (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__)
    return stream is not None and stream in standard_streams


def _is_implicit_console(handler: logging.Handler) -> bool:
    """Return whether a handler is like the one that `logging.info()` adds by itself."""
    formatter = handler.formatter
    if formatter is None or type(formatter) is not logging.Formatter:
        return False
    return formatter._fmt == logging.BASIC_FORMAT and _is_console(handler)


def _is_not_own_record(record: logging.LogRecord) -> bool:
    return str(record.name).partition(".")[0] != "groupqueue"


def _is_not_attempt(record: logging.LogRecord) -> bool:
    # Compare the id, because a task may use another backend to run a task of its own.
    task_id = reported_task_id.get()
    return not (record.name in FRAMEWORK_LOGGERS and task_id and task_id in record.getMessage())


def _is_terminal() -> bool:
    return hasattr(sys.stderr, "isatty") and sys.stderr.isatty()


def _is_routine(record: logging.LogRecord) -> bool:
    action = getattr(record, "action", "")
    if action == "worker_stopping":
        return getattr(record, "reason", "") in _ROUTINE_STOP_REASONS
    if action == "process_replaced":  # The record of the timeout has announced the restart.
        return getattr(record, "exit_code", None) == EXIT_TIMEOUT
    return action in _ROUTINE_ACTIONS


def _color_by_level(colors: Style, record: logging.LogRecord, text: str) -> str:
    if record.levelno >= logging.ERROR:
        return colors.ERROR(text)
    return colors.WARNING(text) if record.levelno >= logging.WARNING else text
