"""How are operations performed on a Redis or Valkey server, by coroutines?"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Sequence
from dataclasses import replace
from typing import Any, TypeVar

import redis
import redis.asyncio

from groupqueue import forks
from groupqueue.core import calls
from groupqueue.core.calls import Preference, ScriptCall, Settlement, Turned
from groupqueue.core.calls.base import arun_flow
from groupqueue.core.messages import Envelope, Lease
from groupqueue.core.rates import NO_RATES, Rates
from groupqueue.exceptions import ServerUnavailable
from groupqueue.transport import validators
from groupqueue.transport.base import Transport, operands, raw_envelope
from groupqueue.transport.driver.client_conversion import async_twin
from groupqueue.transport.driver.clients import connection_limit, own_async_client
from groupqueue.transport.driver.clusters import (
    MOST_REDIRECTIONS,
    NO_AGREEMENT,
    SLOTS,
    Address,
    Cluster,
    Search,
)
from groupqueue.transport.driver.nodes import AsyncNode
from groupqueue.transport.driver.replication import Command, Confirmation, Unconfirmed
from groupqueue.transport.errors import ANY, NO_SCRIPT, NotReached, of_publishing, translated
from groupqueue.transport.retry import REFUSALS

T = TypeVar("T")

# Kept after a fork: collected, they would close themselves by way of the parent's event loop.
_of_the_parents: list[object] = []


class AsyncRedisTransport(Transport[AsyncNode]):
    """The same as RedisTransport, for `async` code and a `redis.asyncio.Redis` client."""

    # Begun with the first connection, in the event loop that it belongs to.
    _closing: AsyncGenerator[None, None] | None = None
    # For each node; what the caller's client allows.
    _most_connections = 0

    @property
    def client(self) -> redis.asyncio.Redis:
        """A plain client of the server; in a cluster see `client_of`."""
        forks.check()
        return self._first.client

    async def client_of(self, prefix: str) -> redis.asyncio.Redis:
        """See RedisTransport.client_of."""
        await self._close_with_this_loop()
        if (cluster := self.cluster) is None:
            return self._first.client
        return self._node(cluster, await self._primary(cluster, prefix, anew=True)).client

    async def publish(self, group: str, payload: bytes, priority: int = 0) -> str:
        """See RedisTransport.publish."""
        envelope = raw_envelope(group, payload, priority)
        await self.publish_envelopes([envelope])
        return envelope.id

    async def publish_envelopes(
        self, envelopes: Sequence[Envelope], *, prefix: str = "", route: Sequence[str] = ()
    ) -> calls.Duplicates:
        """See RedisTransport.publish_envelopes."""
        name, sequence = self._numbers.next_call()
        try:
            duplicates = await self.perform(
                self._publish_call(envelopes, name, sequence, prefix, route)
            )
        except REFUSALS:
            self._numbers.answered(name, sequence)
            raise
        except Unconfirmed as error:
            self._numbers.answered(name, sequence)
            raise error.of_publishing(envelopes) from None
        except ServerUnavailable as error:
            raise of_publishing(error) from error
        self._numbers.answered(name, sequence)
        return duplicates

    async def claim(self, worker_id: str, visibility: float, min_priority: int = 0) -> Lease | None:
        """See RedisTransport.claim."""
        return await self.perform(self._claim_call(worker_id, visibility, min_priority))

    async def ack(self, lease: Lease) -> int:
        """See RedisTransport.ack."""
        return await self.perform(self._ack_call(lease))

    async def nack(self, lease: Lease, delay: float = 0, *, error: str = "") -> int:
        """See RedisTransport.nack."""
        return await self.perform(self._nack_call(lease, delay, error))

    async def settle(self, settlement: Settlement) -> int:
        """See RedisTransport.settle."""
        return await self.perform(self._settle_call(settlement))

    async def turn(
        self,
        worker_id: str,
        settlements: Sequence[Settlement],
        want: int,
        *,
        visibility: float,
        free_threads: int | None = None,
        preference: Preference = Preference(),  # noqa: B008 - an immutable tuple
        batch: int = 1,
        number: int = 0,
        rates: Rates = NO_RATES,
        decode_leases: bool = True,
        hands: int | None = None,
    ) -> Turned:
        """See RedisTransport.turn."""
        flow = self._turn_flow(
            worker_id,
            settlements,
            want,
            visibility=visibility,
            free_threads=free_threads,
            preference=preference,
            batch=batch,
            number=number,
            rates=rates,
            decode_leases=decode_leases,
            hands=hands,
        )
        return await arun_flow(flow, self.perform, asyncio.sleep)

    async def renew(
        self, leases: Sequence[Lease], visibility: float, *, prefix: str = ""
    ) -> list[Lease]:
        """See RedisTransport.renew."""
        return [
            lost
            for call in self._renew_calls(leases, visibility, prefix)
            for lost in await self.perform(call)
        ]

    async def recover(
        self,
        worker_id: str,
        after_token: int,
        upto_turn: int = 0,
        *,
        is_dead: bool = False,
        prefix: str = "",
    ) -> int:
        """See RedisTransport.recover."""
        validators.check_recovery(worker_id, after_token, upto_turn)
        released, cursor = 0, "0"
        while True:
            call = calls.recover(
                prefix or self.prefix,
                worker_id,
                after_token=after_token,
                upto_turn=upto_turn,
                cursor=cursor,
                is_dead=is_dead,
            )
            step = await self.perform(call)
            released += step.released
            cursor = step.cursor
            if cursor == "0":
                return released

    async def wait_for_hint(
        self, timeout_seconds: float, *, min_priority: int = 0, prefix: str = ""
    ) -> bool:
        """See RedisTransport.wait_for_hint."""
        if calls.validate_min_priority(min_priority):
            flow = self._poll_flow(timeout_seconds, min_priority, prefix)
            return await arun_flow(flow, self._attempt, asyncio.sleep)
        try:
            command = self._wait_command(timeout_seconds, prefix)
            return await self._execute(prefix or self.prefix, command) is not None
        except ANY as error:
            raise translated(error) from error

    async def perform(self, call: ScriptCall[T]) -> T:
        """See RedisTransport.perform."""
        began = time.monotonic()
        try:
            return await self._attempt(call)
        except ServerUnavailable as error:
            return await arun_flow(self._repeated(call, error, began), self._attempt, asyncio.sleep)

    async def perform_within(self, call: ScriptCall[T], seconds: float) -> T:
        """Perform a call without failover patience; raise ServerUnavailable after `seconds`."""
        began = time.monotonic()
        try:
            async with asyncio.timeout(seconds):
                return await self.perform(replace(call, patient=False))
        except TimeoutError as error:
            address = self.node_of(call.prefix)
            if self.cluster and address:
                self.cluster.note_failure(address, error)
            self._record_error(address, call.prefix, error, began)
            raise ServerUnavailable(f"Redis did not answer within {seconds:g} seconds") from error

    async def close(self) -> None:
        """See RedisTransport.close."""
        forks.check()
        closing, self._closing = self._closing, None
        if closing:
            await closing.aclose()
        else:
            await self._disconnect()

    async def _disconnect(self) -> None:
        forks.check()
        for node in (self._first, *self._nodes.values()):
            await node.close()

    async def _close_with_this_loop(self) -> None:
        forks.check()
        if self._closing is None:
            self._closing = self._until_the_loop_ends()
            await anext(self._closing)

    async def _until_the_loop_ends(self) -> AsyncGenerator[None, None]:
        """Close the connections when the event loop ends, as it then closes its generators."""
        try:
            yield
        finally:
            self._closing = None
            await self._disconnect()

    def _new_node(self, client: Any) -> AsyncNode:
        own = own_async_client(
            async_twin(client) if self.cluster else client, patient=self._patient
        )
        self._most_connections = self._most_connections or connection_limit(client)
        return AsyncNode(own, self._most_connections, in_cluster=bool(self.cluster))

    async def _attempt(self, call: ScriptCall[T]) -> T:
        return call.decode(await self._evaluate(call))

    async def _evaluate(self, call: ScriptCall[Any]) -> Any:
        script, rest, confirmation = self._script(call), operands(call), self._confirmation(call)
        if self._health.outages:
            self._reject_frozen_server(call)
        began = time.monotonic()
        try:
            try:
                command = ("EVALSHA", script.sha, *rest)
                result = await self._execute(call.prefix, command, confirmation)
            except NO_SCRIPT:
                command = ("EVAL", script.source, *rest)
                result = await self._execute(call.prefix, command, confirmation)
        except Unconfirmed:
            self._health.record_success(self.node_of(call.prefix))
            raise
        except ANY as error:
            self._record_error(None, call.prefix, error, began)
            raise translated(error) from error
        if self._health.outages:
            self._health.record_success(None)
        return result

    async def _execute(
        self, prefix: str, command: Command, confirmation: Confirmation | None = None
    ) -> Any:
        await self._close_with_this_loop()
        if (cluster := self.cluster) is None:
            async with self._first.free_connection:
                return await self._first.ask(command, confirmation)
        for _ in range(MOST_REDIRECTIONS):
            address = await self._primary(cluster, prefix)
            node = self._node(cluster, address)
            async with node.free_connection:
                self._reject_frozen_node(address)
                with self._visiting(cluster, address, prefix):
                    return await node.ask(command, confirmation)
        raise NotReached(NO_AGREEMENT)

    async def _primary(self, cluster: Cluster, prefix: str, *, anew: bool = False) -> Address:
        """Return where a shard is; ask the cluster if that is in doubt."""
        if address := cluster.trusted_primary(prefix, anew=anew):
            return address
        search = Search(cluster, prefix, self._health.is_frozen)
        for address, quick in search:
            node = self._node(cluster, address, quick=quick)
            with self._asking(search, address, quick=quick):
                async with node.free_connection:
                    cluster.learn(address, await node.ask(SLOTS))
        for node in self._departed(cluster):
            await node.close_idle()
        return search.result()

    def begin_anew_after_fork(self) -> None:
        """See Transport.begin_anew_after_fork."""
        _of_the_parents.append((self._first, self._nodes, self._closing))
        self._closing = None
        super().begin_anew_after_fork()
