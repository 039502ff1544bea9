"""The columns of the development console's lines, for worker processes and their supervisor."""

from __future__ import annotations

import logging
import time
from functools import partial

from groupqueue import handlers
from groupqueue.common.time_formats import format_duration
from groupqueue.core.display_names import TASK_TOPICS, abbreviate_group, split_label
from groupqueue.core.messages import get_group_name
from groupqueue.core.text_formatting import printable
from groupqueue.periodic import get_schedules
from groupqueue.registry import tasks as task_registry
from groupqueue.worker import console, log_thread
from groupqueue.worker.options import WorkerOptions
from groupqueue.worker.scoreboard import Entry

# A longer name shifts the rest of its own line.
MAX_NAME_WIDTH = 40
GROUP_WIDTH = 14
OUTCOME_WIDTH = len("succeeded")
DURATION_WIDTH = len("0.1 ms")
NO_VALUE = "-"
_COLORS = {
    "succeeded": "SUCCESS",
    "running": "HTTP_NOT_MODIFIED",
    "failed": "ERROR",
    "timed out": "ERROR",
    "crashed": "ERROR",
    "halted": "ERROR",
    "dead": "ERROR",
}
"""The names of Django's styles. Every other outcome has that of a warning."""


def create_table(options: WorkerOptions) -> AttemptTable | None:
    """Return a table if this process has the development console. Call this after discovery."""
    for handler in logging.getLogger("groupqueue").handlers:
        if isinstance(handler, console.DevelopmentConsole):
            return AttemptTable(handler, options)
    return None


class AttemptTable:
    """Formats the task, group, outcome and duration in columns, followed by any details."""

    def __init__(self, output: console.DevelopmentConsole, options: WorkerOptions) -> None:
        self.output = output
        self._queues = options.queues
        names = {*handlers.registered(), *task_registry.get_paths()}.difference(TASK_TOPICS)
        self._name_width = min(max(map(len, names), default=0), MAX_NAME_WIDTH)
        has_several_queues = len(options.queues) > 1
        self._queue_width = max(map(len, options.queues)) if has_several_queues else 0
        self._scheduled = {name for queue in options.queues for name in get_schedules(queue)}

    def print_entry(self, entry: Entry, outcome: str, detail: str) -> None:
        """Print the line of an attempt whose own process has died."""
        _topic, name = split_label(entry.label)
        group = self.label_group(get_group_name(entry.key), entry.message_id, name)
        # Preparation without a timeout isn't timed.
        seconds = time.monotonic() - entry.started_at if entry.started_at else None
        queue = self._queues[entry.queue]
        line = self.format_line(queue, name or NO_VALUE, group, outcome, detail, seconds=seconds)
        log_thread.call(partial(self.output.write, line))

    def format_line(
        self,
        queue: str,
        name: str,
        group: str,
        outcome: str,
        detail: str,
        *,
        seconds: float | None = None,
    ) -> str:
        """Return a line without its time. `group` is a result of `label_group`."""
        color = getattr(self.output.colors, _COLORS.get(outcome, "WARNING"))
        columns = [
            printable(name).ljust(self._name_width),
            printable(group).ljust(GROUP_WIDTH),
            color(outcome) + " " * (OUTCOME_WIDTH - len(outcome)),
        ]
        if self._queue_width:
            columns.insert(0, queue.ljust(self._queue_width))
        if seconds is not None:
            duration = format_duration(max(seconds, 0.0001), milliseconds=True)
            columns.append(duration.rjust(DURATION_WIDTH))
        return "  ".join([*columns, printable(detail)]).rstrip()

    def label_group(self, group: str, message_id: str, name: str) -> str:
        """Return a group's name, or what stands for it if the project didn't choose it."""
        if group == message_id:
            return NO_VALUE
        if group == name and name in self._scheduled:
            return "(scheduled)"
        label = abbreviate_group(group, name)
        function = name.rpartition(".")[2]
        return label if label == group else label.removeprefix(f"{function} ")
