"""Tell whether a shard has removed messages without journalling them."""

from __future__ import annotations

from groupqueue.core import calls
from groupqueue.outbox.durable.rows import KeptRows
from groupqueue.queues import get_queue


def needs_sweep() -> bool:
    call = calls.durable.changes(get_queue().prefix, KeptRows("default", "default").database)
    return get_queue().perform(call).needs_sweep
