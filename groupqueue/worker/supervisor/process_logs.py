"""Log the deaths of worker processes, and the configuration problems that they report."""

from __future__ import annotations

import logging
import signal
from collections.abc import Mapping

from groupqueue import integrations
from groupqueue.handlers import registered
from groupqueue.periodic import DIFFERING_HINT
from groupqueue.worker import log_thread
from groupqueue.worker.logs import describe_stop_reason
from groupqueue.worker.supervisor.child_process import ChildProcess

log = logging.getLogger("groupqueue.worker")


class ConfigurationWarnings:
    """Logs each problem only once, although every new process reports it again."""

    def __init__(self, schedules: Mapping[str, str]) -> None:
        """`schedules` has the supervisor's description of each schedule, by topic."""
        self._schedules = schedules
        self._warned_handlers: set[str] = set()
        self._warned_schedules: set[str] = set()
        self._warned_reconnects: set[tuple[str, str]] = set()

    def compare_handlers(self, process_topics: set[str]) -> None:
        """Warn about handlers that only the worker process or only the supervisor has."""
        differing = process_topics.symmetric_difference(registered())
        for topic in sorted(differing - self._warned_handlers):
            self._warned_handlers.add(topic)
            if topic in process_topics:
                text = "Worker process has a handler for topic %r that was not listed at startup"
            else:
                text = (
                    "Worker process did not load the handler for topic %r; import the handler's"
                    " module in an app's handlers.py"
                )
            log.warning(text, topic, extra={"action": "handlers_differ", "topic": topic})

    def warn_about_schedule(self, topic: str, description: str) -> None:
        """Warn that a process's version of a schedule differs from the supervisor's."""
        if topic in self._warned_schedules:
            return
        self._warned_schedules.add(topic)
        log.warning(
            "Schedule %r differs among this worker's processes: %s, and %s. %s",
            topic,
            self._schedules[topic],
            description,
            DIFFERING_HINT,
            extra={"action": "handlers_differ", "topic": topic},
        )

    def warn_about_reconnects(self, alias: str, fix: str) -> None:
        """Warn that handlers don't reuse their connections to a database."""
        if (alias, fix) in self._warned_reconnects:
            return
        self._warned_reconnects.add((alias, fix))
        log.warning(
            "Handlers reconnect to database %r for every message, which is slow; %s",
            alias,
            fix,
            extra={"action": "database_reconnects", "database": alias},
        )


def report_death(message: str, *args: object, extra: Mapping[str, object]) -> None:
    """Send a process's death to the error tracker, and log it."""
    # This call loads the integration, which then keeps the log record from becoming a second
    # event. It must therefore come first.
    log_thread.call(lambda: integrations.report_process_death(message, args, extra))
    log.error(message, *args, extra=extra, stacklevel=2)


def report_exit(child: ChildProcess, code: int, text: str, fields: Mapping[str, object]) -> None:
    """Report an unexpected exit. `text` has one placeholder, for how the process ended."""
    report_death(text, _describe_exit(child, code), extra={**fields, "exit_code": code})


def _describe_exit(child: ChildProcess, code: int) -> str:
    if child.hangs:
        return "killed because a handler timed out"
    if code < 0:
        try:
            return f"signal {signal.Signals(-code).name}"
        except ValueError:  # Most real-time signals have no name.
            return f"signal {-code}"
    if child.status.stop_reason:
        return f"exit code {code}, {describe_stop_reason(child.status.stop_reason)}"
    return f"exit code {code}"
