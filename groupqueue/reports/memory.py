"""Read how full a queue's servers are."""

from __future__ import annotations

import contextlib

from groupqueue.core.server_memory import Memory
from groupqueue.exceptions import GroupQueueError
from groupqueue.queues import Queue
from groupqueue.transport.diagnostics.memory import read_server_memory


def read_memory(queue: Queue) -> Memory | None:
    """Return the memory use of the queue's fullest server, or None if no server reports it.

    This makes one call to each server, except those that a partial view has found unavailable.
    """
    skipped = queue.partial().skipped
    by_node: dict[object, Memory | None] = {}
    # Reading the queue itself reports an outage.
    with contextlib.suppress(GroupQueueError), queue._open_transport() as transport:
        for number, prefix in enumerate(queue.shards.prefixes):
            if number not in skipped and transport.node_of(prefix) not in by_node:
                memory = read_server_memory(transport, prefix)
                by_node[transport.node_of(prefix)] = memory
    reported = [memory for memory in by_node.values() if memory]
    return max(reported, key=lambda memory: (memory.ratio, memory.used_bytes), default=None)
