"""Share one CONFIRM timeout between the calls of a commit or `publish_many()`."""

from __future__ import annotations

from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

lagging_nodes: ContextVar[set[Hashable] | None] = ContextVar("lagging_nodes", default=None)
"""The nodes whose replicas have timed out in the current `shared_replica_wait()` block."""


@contextmanager
def shared_replica_wait(lagging: set[Hashable] | None = None) -> Iterator[None]:
    """Make all calls in this block share a single CONFIRM timeout.

    After one call has timed out, later calls to the same node still run but raise NotConfirmed
    without waiting, and calls to other nodes use a short timeout. Nested blocks share the outer
    block's state. To share state between consecutive blocks, create an empty set and pass it to
    each of them.
    """
    if lagging is None:
        lagging = lagging_nodes.get()
    token = lagging_nodes.set(set() if lagging is None else lagging)
    try:
        yield
    finally:
        lagging_nodes.reset(token)
