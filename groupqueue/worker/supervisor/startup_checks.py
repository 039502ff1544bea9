"""Check each queue's server before any worker process starts."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from groupqueue import conf
from groupqueue.common.system import system
from groupqueue.exceptions import (
    GroupQueueError,
    ServerRefused,
    ServerUnavailable,
    ServerUnsupported,
    WrongShards,
)
from groupqueue.transport import embedded
from groupqueue.transport.connections import new_transport
from groupqueue.transport.diagnostics.preflight import check_queue
from groupqueue.transport.flows import perform_flow
from groupqueue.worker.options import WorkerOptions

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
        _check_embedded(queue)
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


def _check_embedded(queue: str) -> None:
    """Reject an embedded server that can never start, instead of waiting for it."""
    is_embedded = conf.connection_kind(conf.get_config(queue).connection) == "embedded"
    if is_embedded and not system.HAS_EMBEDDED_SERVER:
        raise ServerUnsupported(
            f"queue {queue!r}: {embedded.UNSUPPORTED}. {embedded.UNSUPPORTED_HINT}"
        )


def _check_shards(queue: str) -> None:
    with contextlib.closing(new_transport(queue, fail_fast=True)) as transport:
        try:
            perform_flow(conf.get_config(queue).shards.refresh_layout(), transport.perform)
        except WrongShards:
            raise
        except GroupQueueError:
            return  # The processes log the error and check again on each heartbeat.
