"""Share one CONFIRM timeout between the calls of a commit or `publish_many()`."""

from __future__ import annotations

from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

lagging_nodes: ContextVar[set[Hashable] | None] = ContextVar("lagging_nodes", default=None)
"""The nodes whose replicas have timed out in the current `shared_replica_wait()` block."""


@contextmanager
def shared_replica_wait(lagging: set[Hashable] | None = None) -> Iterator[None]:
    """Let the calls in this block wait out the CONFIRM timeout only once.

    After that, calls to the same node are performed and raise NotConfirmed without waiting, and
    other nodes get a short timeout. A nested block joins the outer one. To join consecutive blocks,
    pass each the same, initially empty, set.
    """
    if lagging is None:
        lagging = lagging_nodes.get()
    token = lagging_nodes.set(set() if lagging is None else lagging)
    try:
        yield
    finally:
        lagging_nodes.reset(token)
