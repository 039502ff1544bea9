"""The asynchronous transport for Redis and Valkey."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Collection, Sequence
from dataclasses import replace
from typing import Any, TypeVar

import redis
import redis.asyncio

from groupqueue.common import fork_safety
from groupqueue.common.compat import accept_old_names
from groupqueue.common.durations import Duration
from groupqueue.core import calls
from groupqueue.core.calls import FetchResult, ScriptCall
from groupqueue.core.calls.common import arun_flow
from groupqueue.core.calls.worker import Preference
from groupqueue.core.messages import Envelope, Lease
from groupqueue.core.rate_limits import NO_RATES, Rates
from groupqueue.core.settlements import Settlement
from groupqueue.exceptions import ServerUnavailable
from groupqueue.transport.base import Transport, call_step, eval_arguments, raw_envelope
from groupqueue.transport.driver.client_cloning import clone_async_client, connection_limit
from groupqueue.transport.driver.cluster_routing import (
    MAX_REDIRECTS,
    TOO_MANY_REDIRECTS,
    Address,
    Cluster,
)
from groupqueue.transport.driver.single_node_client import AsyncNode
from groupqueue.transport.driver.sync_async_conversion import to_async_client
from groupqueue.transport.driver.write_confirmation import Command, Confirmation, Unconfirmed
from groupqueue.transport.error_translation import (
    DRIVER_ERRORS,
    NO_SCRIPT,
    CommandNotExecuted,
    as_publish_error,
    translate_error,
)
from groupqueue.transport.retry import PUBLISH_REJECTIONS

T = TypeVar("T")

# Connections inherited through a fork. Garbage collection would close them through the parent's
# event loop, so they are kept referenced.
_inherited_connections: list[object] = []


@accept_old_names
class AsyncRedisTransport(Transport[AsyncNode]):
    """Async version of `RedisTransport`.

    It takes the same arguments, except that `client` is a `redis.asyncio.Redis`. Its connections
    are closed when the event loop shuts down.
    """

    # Started on first use, in the event loop that owns the connections.
    _closing: AsyncGenerator[None, None] | None = None
    # The limit per node, taken from the caller's client.
    _max_connections = 0

    @property
    def client(self) -> redis.asyncio.Redis:
        """A redis-py client for the server. In a cluster, use `client_of()` instead."""
        fork_safety.check()
        return self._default_node.client

    async def client_of(self, prefix: str) -> redis.asyncio.Redis:
        """Async version of `RedisTransport.client_of()`."""
        await self._register_shutdown_hook()
        if (cluster := self.cluster) is None:
            return self._default_node.client
        return self._node(cluster, await self._primary(cluster, prefix, refresh=True)).client

    async def publish(self, group: str, payload: bytes, priority: int = 0) -> str:
        """Async version of `RedisTransport.publish()`."""
        envelope = raw_envelope(group, payload, priority)
        await self.publish_envelopes([envelope])
        return envelope.id

    async def publish_envelopes(
        self, envelopes: Sequence[Envelope], *, prefix: str = "", route: Sequence[str] = ()
    ) -> calls.publish.Duplicates:
        """Async version of `RedisTransport.publish_envelopes()`."""
        name, sequence = self._sequences.acquire()
        try:
            duplicates = await self.perform(
                self._publish_call(envelopes, name, sequence, prefix, route)
            )
        except PUBLISH_REJECTIONS:
            self._sequences.release(name, sequence)
            raise
        except Unconfirmed as error:
            self._sequences.release(name, sequence)
            raise error.as_publish_error(envelopes) from None
        except ServerUnavailable as error:
            raise as_publish_error(error) from error
        self._sequences.release(name, sequence)
        return duplicates

    async def claim(
        self, worker_id: str, visibility: Duration, min_priority: int = 0
    ) -> Lease | None:
        """Async version of `RedisTransport.claim()`."""
        return await self.perform(self._claim_call(worker_id, visibility, min_priority))

    async def ack(self, lease: Lease) -> int:
        """Async version of `RedisTransport.ack()`."""
        return await self.perform(self._ack_call(lease))

    async def nack(self, lease: Lease, delay: Duration = 0, *, error: str = "") -> int:
        """Async version of `RedisTransport.nack()`."""
        return await self.perform(self._nack_call(lease, delay, error))

    async def settle(self, settlement: Settlement) -> int:
        """Async version of `RedisTransport.settle()`."""
        return await self.perform(self._settle_call(settlement))

    async def fetch(
        self,
        worker_id: str,
        settlements: Sequence[Settlement],
        max_groups: int,
        *,
        visibility: Duration,
        free_threads: int | None = None,
        preference: Preference = Preference(),  # noqa: B008 - an immutable tuple
        batch: int = 1,
        number: int = 0,
        rates: Rates = NO_RATES,
        decode_leases: bool = True,
        with_places: bool = False,
    ) -> FetchResult:
        """Async version of `RedisTransport.fetch()`."""
        flow = self._fetch_flow(
            worker_id,
            settlements,
            max_groups,
            visibility=visibility,
            free_threads=free_threads,
            preference=preference,
            batch=batch,
            number=number,
            rates=rates,
            decode_leases=decode_leases,
            with_places=with_places,
        )
        return await arun_flow(flow, self.perform, asyncio.sleep)

    async def renew(
        self, leases: Sequence[Lease], visibility: Duration, *, prefix: str = ""
    ) -> list[Lease]:
        """Async version of `RedisTransport.renew()`."""
        flow = self._renew_flow(leases, visibility, prefix)
        return await arun_flow(flow, self.perform, asyncio.sleep)

    async def recover(
        self,
        worker_id: str,
        after_token: int,
        fetch_number: int = 0,
        *,
        is_dead: bool = False,
        prefix: str = "",
        started: Collection[int] | None = None,
        rates: Rates = NO_RATES,
    ) -> int:
        """Async version of `RedisTransport.recover()`."""
        flow = self._recover_flow(
            worker_id,
            after_token,
            fetch_number,
            prefix,
            is_dead=is_dead,
            started=started,
            rates=rates,
        )
        return await arun_flow(flow, self.perform, asyncio.sleep)

    async def wait_for_wakeup(
        self, timeout_seconds: float, *, min_priority: int = 0, prefix: str = ""
    ) -> bool:
        """Async version of `RedisTransport.wait_for_wakeup()`."""
        if calls.worker.validate_min_priority(min_priority):
            flow = self._poll_flow(timeout_seconds, min_priority, prefix)
            return await arun_flow(flow, self._attempt, asyncio.sleep)
        try:
            command = self._wait_command(timeout_seconds, prefix)
            return await self._execute(prefix or self.prefix, command) is not None
        except DRIVER_ERRORS as error:
            raise translate_error(error) from error

    async def perform(self, call: ScriptCall[T]) -> T:
        """Async version of `RedisTransport.perform()`."""
        started_at = time.monotonic()
        try:
            return await self._attempt(call)
        except ServerUnavailable as error:
            return await arun_flow(
                self._retry_flow(call, error, started_at), self._attempt, asyncio.sleep
            )

    async def perform_within(self, call: ScriptCall[T], seconds: float) -> T:
        """Perform a call with a timeout, without waiting for a failover.

        Args:
            call: The script call to run.
            seconds: The timeout.

        Returns:
            The decoded reply.

        Raises:
            ServerUnavailable: If Redis cannot be reached or does not respond in time.
        """
        started_at = time.monotonic()
        try:
            async with asyncio.timeout(seconds):
                return await self.perform(replace(call, fail_fast=True))
        except TimeoutError as error:
            address = self.node_of(call.prefix)
            if self.cluster and address:
                self.cluster.record_failure(address, error)
            self._record_error(address, call.prefix, error, started_at)
            raise ServerUnavailable(f"Redis did not respond within {seconds:g} seconds") from error

    async def close(self) -> None:
        """Async version of `RedisTransport.close()`."""
        fork_safety.check()
        closing, self._closing = self._closing, None
        if closing:
            await closing.aclose()
        else:
            await self._disconnect()

    async def _disconnect(self) -> None:
        fork_safety.check()
        for node in (self._default_node, *self._nodes.values()):
            await node.close()

    async def _register_shutdown_hook(self) -> None:
        fork_safety.check()
        if self._closing is None:
            self._closing = self._disconnect_on_shutdown()
            await anext(self._closing)

    async def _disconnect_on_shutdown(self) -> AsyncGenerator[None, None]:
        """Disconnect when the event loop shuts down.

        This is an async generator because the loop closes all async generators on shutdown.
        """
        try:
            yield
        finally:
            self._closing = None
            await self._disconnect()

    def _new_node(self, client: Any) -> AsyncNode:
        clone = clone_async_client(
            to_async_client(client) if self.cluster else client, fail_fast=self._fail_fast
        )
        self._max_connections = self._max_connections or connection_limit(client)
        return AsyncNode(clone, self._max_connections, in_cluster=bool(self.cluster))

    async def _attempt(self, call: ScriptCall[T]) -> T:
        return call.decode(await self._evaluate(call))

    async def _evaluate(self, call: ScriptCall[Any]) -> Any:
        script, args, confirmation = (
            self._script(call),
            eval_arguments(call),
            self._confirmation(call),
        )
        if self._health.outages:
            self._reject_frozen_server(call)
        started_at = time.monotonic()
        try:
            try:
                command = ("EVALSHA", script.sha, *args)
                result = await self._execute(call.prefix, command, confirmation)
            except NO_SCRIPT:
                command = ("EVAL", script.source, *args)
                result = await self._execute(call.prefix, command, confirmation)
        except Unconfirmed:
            self._health.record_success(self.node_of(call.prefix))
            raise
        except DRIVER_ERRORS as error:
            self._record_error(None, call.prefix, error, started_at)
            raise translate_error(error) from error
        if self._health.outages:
            self._health.record_success(None)
        return result

    async def _execute(
        self, prefix: str, command: Command, confirmation: Confirmation | None = None
    ) -> Any:
        await self._register_shutdown_hook()
        if (cluster := self.cluster) is None:
            async with self._default_node.semaphore:
                return await self._default_node.execute(command, confirmation)
        for _ in range(MAX_REDIRECTS):
            address = await self._primary(cluster, prefix)
            node = self._node(cluster, address)
            async with node.semaphore:
                self._reject_frozen_node(address)
                with self._track_command(cluster, address, prefix):
                    return await node.execute(command, confirmation)
        raise CommandNotExecuted(TOO_MANY_REDIRECTS)

    async def _primary(self, cluster: Cluster, prefix: str, *, refresh: bool = False) -> Address:
        """Return the address of a shard's primary, refreshing the slot map if necessary."""
        if address := cluster.cached_primary(prefix, refresh=refresh):
            return address
        return await arun_flow(self._discovery_flow(cluster, prefix), call_step, asyncio.sleep)

    def begin_anew_after_fork(self) -> None:
        """Replace the connections inherited from the parent process.

        :meta private:
        """
        _inherited_connections.append((self._default_node, self._nodes, self._closing))
        self._closing = None
        super().begin_anew_after_fork()
