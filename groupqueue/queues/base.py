"""Perform a queue's calls and flows with its transport."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable
from contextlib import AbstractContextManager, closing, nullcontext
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, TypeVar, cast

from groupqueue import conf, transport
from groupqueue.common.sync_calls import call_sync
from groupqueue.core import calls
from groupqueue.core.calls import Flow, ScriptCall
from groupqueue.core.codec import Codec
from groupqueue.core.inspection.partial_reads import SkippedShards
from groupqueue.core.message_validation import validate_group
from groupqueue.core.shard_router import Shards
from groupqueue.transport.flows import perform_flow

if TYPE_CHECKING:
    from groupqueue.transport.redis import RedisTransport

T = TypeVar("T")
P = ParamSpec("P")

MAX_PAGE_SIZE = calls.inspection.MAX_GROUPS_LISTED_PER_CALL
FAIL_FAST_TIMEOUT_SECONDS = 2.0


class BaseQueue:
    """The connection and routing that the mixins of `Queue` share."""

    def __init__(self, name: str, *, fail_fast: bool = False) -> None:
        self.name = name
        self._fail_fast = fail_fast
        self._skipped: SkippedShards | None = None
        """If set, reads skip unavailable shards and record them here instead of failing."""

    @property
    def prefix(self) -> str:
        """The Redis key prefix of shard 0."""
        return conf.get_config(self.name).prefix

    @property
    def shards(self) -> Shards:
        """The shard router, which builds flows for `run`."""
        return conf.get_config(self.name).shards

    def run(self, flow: Flow[T]) -> T:
        """Run a low-level flow: a generator of Redis calls.

        Args:
            flow: The flow, usually built with the queue's `shards` attribute.

        Returns:
            The flow's return value.
        """
        with self._open_transport() as queue_transport:
            perform = functools.partial(perform_call, self.name, queue_transport.perform)
            return perform_flow(flow, perform)

    async def arun(self, flow: Flow[T]) -> T:
        """Async version of `run`."""
        return await calls.arun_flow(flow, self.aperform, asyncio.sleep)

    def perform(self, call: ScriptCall[T]) -> T:
        """Perform a single low-level Redis call.

        Args:
            call: A call built with `groupqueue.core.calls`.

        Returns:
            The decoded reply.
        """
        with self._open_transport() as queue_transport:
            return perform_call(self.name, queue_transport.perform, call)

    async def aperform(self, call: ScriptCall[T]) -> T:
        """Async version of `perform`."""
        if _is_durable_action(self.name, call):
            # Recording the action needs Django's synchronous database connection.
            return await call_sync(self.perform, call)
        queue_transport = transport.connections.get_async_transport(self.name)
        if not self._fail_fast:
            return await queue_transport.perform(call)
        return await queue_transport.perform_within(call, FAIL_FAST_TIMEOUT_SECONDS)

    def _on_group_shard(
        self,
        operation: Callable[Concatenate[str, str, P], ScriptCall[T] | Flow[T]],
        group: str,
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> Flow[T]:
        """Run `operation(prefix, group, ...)` on a group's shard."""
        name = validate_group(group)
        return self.shards.run_for_group(
            name, lambda prefix: operation(prefix, name, *args, **kwargs)
        )

    def _on_first_shard(
        self,
        operation: Callable[Concatenate[str, P], ScriptCall[T] | Flow[T]],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> Flow[T]:
        """Run `operation(prefix, ...)` on shard 0, which stores the audit log and bulk jobs."""
        return self.shards.at(0, lambda prefix: operation(prefix, *args, **kwargs))

    def _broadcast(
        self,
        operation: Callable[Concatenate[str, P], ScriptCall[T] | Flow[T]],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> Flow[list[T]]:
        """Run `operation(prefix, ...)` on every shard."""
        return self.shards.broadcast(
            lambda prefix: operation(prefix, *args, **kwargs), fail_fast=self._fail_fast
        )

    def _open_transport(self) -> AbstractContextManager[RedisTransport]:
        if not self._fail_fast:
            return nullcontext(transport.connections.get_transport(self.name))
        return closing(transport.connections.new_transport(self.name, fail_fast=True))

    @property
    def _codec(self) -> Codec:
        return conf.get_config(self.name).codec


def perform_call(queue: str, perform: Callable[[ScriptCall[Any]], Any], call: ScriptCall[T]) -> T:
    """Perform a call, and record it in the database if it is an action on a durable queue."""
    if not _is_durable_action(queue, call):
        return cast(T, perform(call))
    from groupqueue.queues.durable_actions import perform_action  # noqa: PLC0415 - optional app

    return perform_action(queue, call, perform)


def validate_total(limit: int) -> int:
    """Validate the limit of a listing that may span several calls."""
    return calls.common.validate_limit(limit, 10**9)


def validate_page_size(limit: int) -> int:
    """Validate the limit of a listing that takes one call per shard."""
    return calls.common.validate_limit(limit, MAX_PAGE_SIZE)


def _is_durable_action(queue: str, call: ScriptCall[Any]) -> bool:
    return call.action is not None and conf.get_config(queue).durable
