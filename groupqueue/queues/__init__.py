"""The Python API for inspecting and managing a queue."""

from __future__ import annotations

import functools
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import TYPE_CHECKING, TypeVar

from groupqueue import conf
from groupqueue.common.compat import accept_old_names
from groupqueue.core.calls import Flow
from groupqueue.core.inspection.partial_reads import SkippedShards
from groupqueue.queues.administration import AdministrationMixin
from groupqueue.queues.base import perform_call
from groupqueue.queues.dead_letters import DeadLettersMixin
from groupqueue.queues.groups import GroupsMixin
from groupqueue.queues.messages import MessagesMixin
from groupqueue.queues.overview import OverviewMixin
from groupqueue.transport.flows import perform_flow

if TYPE_CHECKING:
    from groupqueue.transport.redis import RedisTransport

T = TypeVar("T")


@accept_old_names
def get_queue(name: str = "default", *, fail_fast: bool = False) -> Queue:
    """Get a queue by name. This doesn't connect to Redis.

    Args:
        name: Name of a queue in the GROUPQUEUE setting.
        fail_fast: Pass True to make calls fail within two seconds if Redis doesn't respond, for
            example in a view.

    Returns:
        The queue.

    Raises:
        UnknownQueue: If the queue is not configured.
    """
    return Queue(conf.get_config(name).name, fail_fast=fail_fast)


@accept_old_names
class Queue(OverviewMixin, GroupsMixin, MessagesMixin, DeadLettersMixin, AdministrationMixin):
    """Inspect and manage a queue. Get an instance from `get_queue`, which validates the name.

    Each method that calls Redis has an async version prefixed with `a`. In addition to the
    exceptions listed, these methods raise `ServerUnavailable` if Redis cannot be reached, and
    `InvalidMessage` for an invalid group name. Where a method states a number of round trips, that
    number applies to each shard.

    Args:
        name: Name of the queue.
        fail_fast: See `get_queue`.
    """

    def __repr__(self) -> str:
        return f"Queue({self.name!r})"

    def partial(self) -> PartialQueue:
        """Create a view of the queue whose reads skip unavailable shards instead of failing.

        Returns:
            The view. Check its `skipped` attribute after reading.
        """
        return PartialQueue(self.name, fail_fast=self._fail_fast)


@accept_old_names
class PartialQueue(Queue):
    """A view of a queue that skips unavailable shards. Use a new view for each page or report.

    Totals and lists cover the shards that respond, so check `skipped` after reading. A node that
    has failed is not tried again. Writes never skip a shard. Use `Queue.partial` to create a view.
    """

    def __init__(self, name: str, *, fail_fast: bool = False) -> None:
        from groupqueue.transport.shard_placement import FailedNodes  # noqa: PLC0415 - loads the driver

        super().__init__(name, fail_fast=fail_fast)
        self.skipped: SkippedShards = {}
        """The shards that are missing from any result so far, each with its error."""
        self._skipped = self.skipped
        self._failed_nodes = FailedNodes()
        self._shared_transport: RedisTransport | None = None

    def partial(self) -> PartialQueue:
        """Return `self`, because this view already skips unavailable shards."""
        return self

    def run(self, flow: Flow[T]) -> T:
        """Like `Queue.run`, but don't contact nodes that are already known to be unavailable."""
        if self.shards.layout.in_use == 1:
            return super().run(flow)
        with self._open_transport() as queue_transport:
            perform = functools.partial(self._failed_nodes.perform, queue_transport)
            perform = functools.partial(perform_call, self.name, perform)
            return perform_flow(flow, perform)

    @contextmanager
    def _share_connection(self) -> Iterator[None]:
        """Use one transport in this block. With `fail_fast`, each operation would open its own."""
        with self._open_transport() as queue_transport:
            self._shared_transport = queue_transport
            try:
                yield
            finally:
                self._shared_transport = None

    def _open_transport(self) -> AbstractContextManager[RedisTransport]:
        if self._shared_transport:
            return nullcontext(self._shared_transport)
        return super()._open_transport()
