"""The banner that a worker prints at its start."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from groupqueue import __version__, conf
from groupqueue.core.display_names import TASK_TOPICS
from groupqueue.core.keys import shard_prefix
from groupqueue.core.periodic_schedules import Cron, Schedule
from groupqueue.core.text_formatting import printable
from groupqueue.handlers import Handler
from groupqueue.management.output import pluralize
from groupqueue.periodic import get_schedules
from groupqueue.registry import tasks as task_registry
from groupqueue.reports.declared_tasks import find_task
from groupqueue.transport.connections import location
from groupqueue.worker.options import WorkerOptions

MAX_LISTED = 20
"""More tasks or handlers than this are counted instead of listed."""
MAX_SUMMARIZED = 5
"""How many packages and schedules are named in that case."""
MAX_NAME_WIDTH = 40


class _Entry(NamedTuple):
    name: str
    module: str
    details: list[str]


def format_banner(options: WorkerOptions, registered: Mapping[str, Handler[Any]]) -> str:
    """Return the text that the worker prints at startup."""
    schedules = {
        name: schedule
        for queue in options.queues
        for name, schedule in get_schedules(queue).items()
    }
    queues = {
        path: queue for queue in conf.configured_queues() for path in task_registry.get_paths(queue)
    }
    tasks = [
        _Entry(path, path, _describe_task(path, queues.get(path), options))
        for path in sorted(task_registry.get_paths())
    ]
    handlers = [
        _Entry(topic, handler.where, [handler.where])
        for topic, handler in sorted(registered.items())
        if topic not in TASK_TOPICS
    ]
    for entry in (*tasks, *handlers):
        if entry.name in schedules:
            entry.details.append(_describe_schedule(schedules[entry.name]))

    calls = pluralize(options.concurrency, "task" if tasks else "message")
    each = "each " if options.processes > 1 else ""
    processes = pluralize(options.processes, "process")
    lines = [f"groupqueue {__version__}: {processes}, {each}running {calls} at a time"]
    lines += [_format_row("queue", _describe_queue(queue, options)) for queue in options.queues]
    if options.http:
        lines.append(_format_row("http", f"/healthz, /readyz and /metrics at {options.http}"))
    lines += _format_entries({"task": tasks, "handler": handlers}, schedules, options)
    if not tasks and not handlers:
        lines.append("  no tasks or handlers: no installed app has any in tasks.py or handlers.py")
    second = "Ctrl-C" if options.ignore_repeated_sigterm else "signal"
    lines.append(f"  stop with Ctrl-C or SIGTERM; a second {second} forces an immediate exit")
    return "\n".join(map(printable, lines))


def _describe_queue(queue: str, options: WorkerOptions) -> str:
    config = conf.get_config(queue)
    text = f"{queue} at {location(queue)}"
    if config.prefix != shard_prefix(queue):  # It identifies the project in a shared database.
        text += f" under {config.prefix}"
    if (shards := config.shards.layout.in_use) > 1:
        text += f", {shards} shards"
    if options.visibility is not None or options.verbosity > 1:
        text += f", visibility timeout {options.visibility_for(config):g} s"
    return text


def _describe_task(path: str, queue: str | None, options: WorkerOptions) -> list[str]:
    details = []
    if task := find_task(path):
        if task.group:
            details.append(f"group {task.group}")
        if task.concurrency:
            key = f" per {task.concurrency_key}" if task.concurrency_key else ""
            details.append(f"{task.concurrency} at a time{key}")
        if task.coalesce:
            details.append("coalesced")
    if queue and queue not in options.queues:
        details.append(f"queue {queue} (needs another worker)")
    elif queue and queue != "default" and len(options.queues) > 1:
        details.append(f"queue {queue}")
    return details


def _describe_schedule(schedule: Schedule) -> str:
    return f"cron {schedule.times}" if isinstance(schedule.times, Cron) else str(schedule.times)


def _format_entries(
    sections: Mapping[str, Sequence[_Entry]],
    schedules: Mapping[str, Schedule],
    options: WorkerOptions,
) -> list[str]:
    """List the entries of each kind. If there are too many, count them and list a few schedules."""
    listed = {}
    for kind, entries in sections.items():
        if len(entries) > MAX_LISTED and options.verbosity <= 1:
            listed[kind] = [entry for entry in entries if entry.name in schedules][:MAX_SUMMARIZED]
        else:
            listed[kind] = list(entries)
    lengths = (len(entry.name) for entries in listed.values() for entry in entries)
    width = min(max(lengths, default=0), MAX_NAME_WIDTH)

    lines = []
    for kind, entries in sections.items():
        if len(listed[kind]) < len(entries):
            lines.append(_format_row(f"{kind}s", _count_entries(entries, schedules)))
        for entry in listed[kind]:
            lines.append(_format_row(kind, f"{entry.name:{width}}  {', '.join(entry.details)}"))
    return lines


def _count_entries(entries: Sequence[_Entry], schedules: Mapping[str, Schedule]) -> str:
    packages = Counter(entry.module.partition(".")[0] for entry in entries)
    names = [name for name, _count in packages.most_common(MAX_SUMMARIZED)]
    text = f"{len(entries):,} in {', '.join(names)}"
    if len(packages) > len(names):
        text += f" and {len(packages) - len(names)} more"
    if scheduled := sum(entry.name in schedules for entry in entries):
        text += f"; {scheduled:,} scheduled"
    return f"{text} (--verbosity 2 lists them all)"


def _format_row(label: str, text: str) -> str:
    return f"  {label:8} {text}".rstrip()
