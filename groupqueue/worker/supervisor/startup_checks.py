"""Startup checks, the startup banner and the exit summary."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator, Mapping
from typing import Any

from groupqueue import __version__, conf
from groupqueue.core import calls
from groupqueue.core.keys import shard_prefix
from groupqueue.core.text_formatting import printable
from groupqueue.exceptions import (
    GroupQueueError,
    ServerRefused,
    ServerUnavailable,
    ServerUnsupported,
    WrongShards,
)
from groupqueue.handlers import Handler
from groupqueue.transport.connections import location, new_transport
from groupqueue.transport.diagnostics.preflight import check_queue
from groupqueue.worker.options import WorkerOptions
from groupqueue.worker.supervisor.main import Summary

# Findings that make a server unusable, even with --unsafe-server.
FATAL_FINDINGS = ("old-server", "replica", "permissions")


class UnsafeServer(GroupQueueError):
    """The server's configuration could lose messages."""


def check_servers(options: WorkerOptions) -> Iterator[str]:
    """Check each queue's server and yield warnings for the operator.

    An unreachable server is only a warning, because the processes wait for it.

    Raises:
        ServerUnsupported: If a server cannot be used at all.
        UnsafeServer: If a server could lose messages and --unsafe-server is not set.
        WrongShards: If a queue's shard count differs from the settings.
    """
    for queue in options.queues:
        try:
            findings = check_queue(queue)
        except (ServerUnavailable, ServerRefused) as error:
            yield f"queue {queue!r}: {error}"
            continue
        for finding in findings:
            text = f"queue {queue!r}: {finding.text}. {finding.hint}"
            if finding.id in FATAL_FINDINGS:
                raise ServerUnsupported(text)
            if finding.level == "error" and not options.unsafe_server:
                raise UnsafeServer(text)
            yield text
        _check_shards(queue)


def format_banner(options: WorkerOptions, handlers: Mapping[str, Handler[Any]]) -> str:
    """Return the text that the worker prints at startup."""
    lines = [
        f"groupqueue {__version__}: {_pluralize(options.processes, 'process', 'processes')}, "
        f"each handling {_pluralize(options.concurrency, 'message', 'messages')} at once"
    ]
    for queue in options.queues:
        config = conf.get_config(queue)
        seconds = options.visibility_for(config)
        # The prefix identifies the project when several share a database.
        keys = "" if config.prefix == shard_prefix(queue) else f" under {config.prefix}"
        if (shards := config.shards.layout.in_use) > 1:
            keys += f", {shards} shards"
        lines.append(
            f"  queue    {queue} at {location(queue)}{keys}, visibility timeout {seconds:g} s"
        )
    if options.http:
        lines.append(f"  http     /healthz, /readyz and /metrics at {options.http}")
    lines += [f"  handler  {topic}: {handler.where}" for topic, handler in sorted(handlers.items())]
    if not handlers:
        lines.append("  no handlers: no installed app has a handlers.py or tasks.py with @handler")
    second = "Ctrl-C" if options.ignore_repeated_sigterm else "signal"
    lines.append(f"  stop with Ctrl-C or SIGTERM; a second {second} forces an immediate exit")
    return "\n".join(map(printable, lines))


def format_summary(summary: Summary) -> str:
    """Return the line that the worker prints on exit."""
    rate = summary.processed / summary.seconds if summary.seconds else 0.0
    line = (
        f"groupqueue: {summary.processed} processed, {summary.failed} failed, "
        f"{_pluralize(summary.restarts, 'restart', 'restarts')} in {summary.seconds:.1f} s "
        f"({rate:.0f}/s)"
    )
    if summary.unreported:
        died = _pluralize(summary.unreported, "process", "processes")
        line += f"; these totals exclude {died} that died"
    return line


def _check_shards(queue: str) -> None:
    with contextlib.closing(new_transport(queue, fail_fast=True)) as transport:
        try:
            calls.run_flow(
                conf.get_config(queue).shards.refresh_layout(), transport.perform, time.sleep
            )
        except WrongShards:
            raise
        except GroupQueueError:
            return  # The processes log the error and check again on each heartbeat.


def _pluralize(number: int, singular: str, plural: str) -> str:
    return f"{number} {singular if number == 1 else plural}"
