"""What a worker checks before it starts, and what it says of itself then and at the end."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator

from groupqueue import __version__, conf
from groupqueue.core import calls
from groupqueue.core.keys import shard_prefix
from groupqueue.exceptions import (
    GroupQueueError,
    ServerRefused,
    ServerUnavailable,
    ServerUnsupported,
    WrongShards,
)
from groupqueue.handlers import registered
from groupqueue.transport.connections import location, new_transport
from groupqueue.transport.diagnostics.preflight import check_queue
from groupqueue.worker.options import WorkerOptions
from groupqueue.worker.supervisor.main import Summary

# Findings about servers that no worker could work with.
USELESS = ("old-server", "replica", "permissions")


class UnsafeServer(GroupQueueError):
    """The server is set up in a way that could lose messages."""


def check_servers(options: WorkerOptions) -> Iterator[str]:
    """Ask each queue's server and tell what an operator should know.

    A server that does not answer is only reported: the processes wait for it. Raises
    ServerUnsupported for one that no worker could work with, and UnsafeServer for one that
    could lose messages, unless the options allow it, and WrongShards.
    """
    for queue in options.queues:
        try:
            found = check_queue(queue)
        except (ServerUnavailable, ServerRefused) as error:
            yield f"queue {queue!r}: {error}"
            continue
        for finding in found:
            text = f"queue {queue!r}: {finding.text}. {finding.hint}"
            if finding.id in USELESS:
                raise ServerUnsupported(text)
            if finding.level == "error" and not options.unsafe_server:
                raise UnsafeServer(text)
            yield text
        _check_shards(queue)


def format_banner(options: WorkerOptions) -> str:
    """Return what the worker says when it starts."""
    lines = [
        f"groupqueue {__version__}: {_counted(options.processes, 'process', 'processes')}, "
        f"each handling {_counted(options.concurrency, 'message', 'messages')} at once"
    ]
    for queue in options.queues:
        config = conf.get_config(queue)
        seconds = options.visibility_for(config)
        # Where projects share a database, this tells which of them the worker serves.
        keys = "" if config.prefix == shard_prefix(queue) else f" under {config.prefix}"
        if (shards := config.shards.layout.in_use) > 1:
            keys += f", {shards} shards"
        lines.append(f"  queue    {queue} at {location(queue)}{keys}, visibility {seconds:g} s")
    if options.http:
        lines.append(f"  http     /healthz, /readyz and /metrics at {options.http}")
    lines += [f"  handler  {topic}: {found.where}" for topic, found in sorted(registered().items())]
    if not registered():
        lines.append("  no handlers: none of the installed apps has a handlers.py with @handler")
    return "\n".join([*lines, "  stop with Ctrl-C or SIGTERM; a second one leaves at once"])


def format_summary(summary: Summary) -> str:
    """Return what the worker says when it ends."""
    rate = summary.processed / summary.seconds if summary.seconds else 0.0
    line = (
        f"groupqueue: {summary.processed} processed, {summary.failed} failed, "
        f"{_counted(summary.restarts, 'restart', 'restarts')} in {summary.seconds:.1f} s "
        f"({rate:.0f}/s)"
    )
    if summary.untold:
        died = _counted(summary.untold, "process", "processes")
        line += f"; the figures of {died} that died are missing"
    return line


def _check_shards(queue: str) -> None:
    with contextlib.closing(new_transport(queue, patient=False)) as transport:
        try:
            calls.run_flow(conf.get_config(queue).shards.learn(), transport.perform, time.sleep)
        except WrongShards:
            raise
        except GroupQueueError:
            return  # The processes tell of it, and ask again with each heartbeat.


def _counted(number: int, one: str, many: str) -> str:
    return f"{number} {one if number == 1 else many}"
