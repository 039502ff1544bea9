"""The synchronous transport for Redis and Valkey."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Any, TypeVar

import redis
import redis.asyncio

from groupqueue.common import fork_safety
from groupqueue.common.compat import accept_old_names
from groupqueue.common.durations import Duration
from groupqueue.core import calls
from groupqueue.core.calls import FetchResult, ScriptCall
from groupqueue.core.calls.worker import Preference
from groupqueue.core.messages import Envelope, Lease
from groupqueue.core.rate_limits import NO_RATES, Rates
from groupqueue.core.settlements import Settlement
from groupqueue.exceptions import GroupQueueError, ServerOutOfMemory, ServerUnavailable
from groupqueue.transport.base import Transport, call_step, eval_arguments, raw_envelope
from groupqueue.transport.deadlines import is_past_deadline
from groupqueue.transport.driver.client_cloning import SOCKET_TIMEOUT_SECONDS, clone_client
from groupqueue.transport.driver.cluster_routing import (
    MAX_REDIRECTS,
    TOO_MANY_REDIRECTS,
    Address,
    Cluster,
)
from groupqueue.transport.driver.single_node_client import Node
from groupqueue.transport.driver.write_confirmation import Command, Unconfirmed
from groupqueue.transport.error_translation import (
    DRIVER_ERRORS,
    NO_SCRIPT,
    CommandNotExecuted,
    as_publish_error,
    translate_error,
)
from groupqueue.transport.flows import perform_flow
from groupqueue.transport.retry import PUBLISH_REJECTIONS

T = TypeVar("T")


@accept_old_names
class RedisTransport(Transport[Node]):
    """Low-level access to one shard of a queue.

    A transport is thread-safe and connects on first use. Durations are in seconds and payloads are
    bytes. Its methods raise `InvalidArgument` for invalid arguments, and `ServerUnavailable` if
    Redis cannot be reached.

    With the prefix of a queue in your settings, `claim` also returns that queue's tasks, and `ack`
    deletes them without running them.

    Example::

        transport = RedisTransport(redis.Redis(), "gq:{example:0}")
        transport.publish("order-1", b"payload")
        lease = transport.claim("worker-1", visibility=30)
        transport.ack(lease)

    Args:
        client: A client for the server or cluster. The transport copies its options and opens its
            own connections.
        prefix: Key prefix of the shard.
        arrival: Where a new group enters the ready set: `"fair"` for the back, or `"front"`.
        max_group_depth: Maximum number of messages in a group, or 0 for no limit.
        fail_fast: If True, fail within two seconds when the server doesn't respond.
        failover_timeout: How long calls wait for a new primary with Redis Cluster or Sentinel.
        confirm: Number of replicas that must acknowledge each publish.
        health: Outage state to share with other transports.
    """

    @property
    def client(self) -> redis.Redis:
        """A redis-py client for the server that holds this transport's shard."""
        return self.client_of(self.prefix)

    def client_of(self, prefix: str) -> redis.Redis:
        """Return a redis-py client for a shard's primary.

        Shards on the same node share a client. It doesn't follow cluster failovers.

        Args:
            prefix: Key prefix of the shard.
        """
        fork_safety.check()
        if (cluster := self.cluster) is None:
            return self._default_node.client
        return self._node(cluster, self._primary(cluster, prefix, refresh=True)).client

    def publish(self, group: str, payload: bytes, priority: int = 0) -> str:
        """Append a message to a group.

        Args:
            group: Name of the group.
            payload: The encoded message.
            priority: The group's tier, clamped to the range 0 to 4. Only applies to a new group.

        Returns:
            The message id.

        Raises:
            InvalidMessage: If the group, payload or priority is invalid.
            GroupFull: If the group has reached `max_group_depth`.
            NotConfirmed: If fewer than `confirm` replicas acknowledged the message.
            ServerOutOfMemory: If Redis has reached `maxmemory`.
        """
        envelope = raw_envelope(group, payload, priority)
        self.publish_envelopes([envelope])
        return envelope.id

    def publish_envelopes(
        self, envelopes: Sequence[Envelope], *, prefix: str = "", route: Sequence[str] = ()
    ) -> calls.publish.Duplicates:
        """Publish several messages atomically.

        Args:
            envelopes: Up to 1,000 messages, or 500 if any of them has options.
            prefix: Key prefix of the shard. Defaults to the transport's.
            route: Routing keys that the shard checks against its layout. See `core.shard_router`.

        Returns:
            A mapping from the index of each skipped duplicate to the id of the original message.

        Raises:
            DedupConflict: If a dedup key is in use for different content.
            GroupFull: If a group would exceed `max_group_depth`.
            NotConfirmed: If fewer than `confirm` replicas acknowledged the messages.
        """
        name, sequence = self._sequences.acquire()
        try:
            duplicates = self.perform(self._publish_call(envelopes, name, sequence, prefix, route))
        except PUBLISH_REJECTIONS:
            self._sequences.release(name, sequence)
            raise
        except Unconfirmed as error:
            self._sequences.release(name, sequence)
            raise error.as_publish_error(envelopes) from None
        except ServerUnavailable as error:
            # Don't release the name: the command may still arrive. See `PublisherSequences`.
            raise as_publish_error(error) from error
        self._sequences.release(name, sequence)
        return duplicates

    def claim(self, worker_id: str, visibility: Duration, min_priority: int = 0) -> Lease | None:
        """Lease the first message of the group that has waited longest.

        Args:
            worker_id: Unique name of the worker.
            visibility: Seconds until the lease expires.
            min_priority: The lowest tier to claim from.

        Returns:
            The lease, or None if no group is due.
        """
        return self.perform(self._claim_call(worker_id, visibility, min_priority))

    def ack(self, lease: Lease) -> int:
        """Acknowledge a message and remove it from its group.

        Args:
            lease: The lease returned by `claim()`.

        Returns:
            The number of messages left in the group.

        Raises:
            StaleLease: If the lease is no longer valid.
        """
        return self.perform(self._ack_call(lease))

    def nack(self, lease: Lease, delay: Duration = 0, *, error: str = "") -> int:
        """Record a failed delivery and schedule a retry.

        Args:
            lease: The lease returned by `claim()`.
            delay: Seconds until the message is delivered again.
            error: A description of the failure.

        Returns:
            The number of messages left in the group.

        Raises:
            StaleLease: If the lease is no longer valid.
        """
        return self.perform(self._nack_call(lease, delay, error))

    def settle(self, settlement: Settlement) -> int:
        """Settle a delivery with any outcome.

        Args:
            settlement: The lease and its outcome, such as `Settlement.ack(lease)`.

        Returns:
            The number of messages left in the group.

        Raises:
            StaleLease: If the lease is no longer valid.
        """
        return self.perform(self._settle_call(settlement))

    def fetch(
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
        """Settle finished deliveries and claim new groups in one round trip.

        If more than 1,000 scheduled messages are due, it takes extra round trips to move them to
        their groups first.

        Args:
            worker_id: Unique name of the worker.
            settlements: The deliveries to settle.
            max_groups: Maximum number of groups to claim.
            visibility: Seconds until the new leases expire.
            free_threads: How many groups can be handled immediately. Defaults to `max_groups`. If
                more groups than that are due, half of the excess is left for other workers.
            preference: Which tiers to claim from, and which to prefer.
            batch: Maximum number of messages per lease.
            number: Sequence number of this call, for use with `recover()`, or 0 for none.
            rates: Rate limits to apply unless an operator has overridden them.
            decode_leases: If False, return raw rows instead of leases.
            with_places: Whether to return each group's place in line, for `Settlement.unclaim()`.

        Returns:
            The result of each settlement, and the new leases.

        Raises:
            ServerUnavailable: If there was no reply. The call may have run, or may still run. Use
                `recover()` to release any leases that the call claimed, and to prevent it from
                claiming any if it runs later.
        """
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
        return perform_flow(flow, self.perform)

    def renew(
        self, leases: Sequence[Lease], visibility: Duration, *, prefix: str = ""
    ) -> list[Lease]:
        """Renew leases.

        Args:
            leases: The leases to renew.
            visibility: Seconds from now until they expire.
            prefix: Key prefix of the shard. Defaults to the transport's.

        Returns:
            The leases that were lost and could not be renewed.
        """
        flow = self._renew_flow(leases, visibility, prefix)
        return perform_flow(flow, self.perform)

    def recover(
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
        """Release the leases that a worker holds after a lost reply or a crash.

        Unless its delivery counts as a crash, a group moves to the front of its tier and its
        messages are refunded to the rate limits.

        Args:
            worker_id: Name of the worker.
            after_token: The last fencing token that the worker received. Only leases with a higher
                token are released.
            fetch_number: If a `fetch()` call with this `number` or a lower one arrives later, it
                claims nothing.
            is_dead: Whether to count the deliveries as crashes.
            prefix: Key prefix of the shard. Defaults to the transport's.
            started: With `is_dead`, the tokens of the leases that count as crashes. Defaults to
                all of the worker's leases.
            rates: Rate limits to refund unless an operator has overridden them.

        Returns:
            The number of leases released.
        """
        flow = self._recover_flow(
            worker_id,
            after_token,
            fetch_number,
            prefix,
            is_dead=is_dead,
            started=started,
            rates=rates,
        )
        return perform_flow(flow, self.perform)

    def wait_for_wakeup(
        self,
        timeout_seconds: float,
        *,
        min_priority: int = 0,
        should_continue: Callable[[], bool] | None = None,
        prefix: str = "",
    ) -> bool:
        """Block until a publisher or another worker sends a wake-up signal.

        Args:
            timeout_seconds: Maximum time to wait, capped at 2.5 seconds.
            min_priority: If set, poll for a due group in this tier or above instead of waiting for
                a signal, because wake-up signals don't specify a tier.
            should_continue: Called periodically; returns False to end the wait early.
                It is ignored if the client's connection class doesn't support interruption.
            prefix: Key prefix of the shard. Defaults to the transport's.

        Returns:
            True if there may be work, or False if the wait timed out or was interrupted.
        """
        if calls.worker.validate_min_priority(min_priority):
            flow = self._poll_flow(timeout_seconds, min_priority, prefix, should_continue)
            return perform_flow(flow, self._attempt)
        command = self._wait_command(timeout_seconds, prefix)
        _name, _key, wait_seconds = command
        read_timeout = float(wait_seconds) + SOCKET_TIMEOUT_SECONDS
        try:
            wakeup = self._execute(
                prefix or self.prefix, Node.wait, command, read_timeout, should_continue
            )
        except DRIVER_ERRORS as error:
            raise translate_error(error) from error
        return wakeup is not None

    @property
    def is_wait_interruptible(self) -> bool:
        """Whether `wait_for_wakeup()` can be interrupted by its `should_continue` callback."""
        return self._default_node.direct is not None

    def perform(self, call: ScriptCall[T]) -> T:
        """Run a script call. Wait for any failover to finish, and retry the call if that is safe.

        Args:
            call: A call built by `groupqueue.core.calls`.

        Returns:
            The decoded reply.

        Raises:
            OutcomeUnknown: If a settlement is retried after a lost reply and its lease is gone.
        """
        if is_past_deadline():
            raise CommandNotExecuted("Redis is not available: earlier calls used up the time limit")
        started_at = time.monotonic()
        try:
            return self._attempt(call)
        except ServerUnavailable as error:
            return perform_flow(self._retry_flow(call, error, started_at), self._attempt)

    def begin(self, call: ScriptCall[T]) -> Callable[[], T]:
        """Send a script call without waiting for its reply.

        Unlike `perform()`, this neither retries nor waits for a failover.

        Args:
            call: A call built by `groupqueue.core.calls`.

        Returns:
            A function that waits for the reply and decodes it. Any error is raised by that
                function.
        """
        if self._confirmation(call):
            # Only `_attempt` can wait for replicas, so nothing is sent until the reply is needed.
            return partial(self._attempt, call)
        try:
            command = ("EVALSHA", self._script(call).sha, *eval_arguments(call))
            reply = self._begin(call.prefix, command)
        except (*DRIVER_ERRORS, GroupQueueError) as error:
            # GroupQueueError is raised if, for example, the embedded server fails to start.
            reply = partial(_raise, error)
        return lambda: call.decode(self._evaluate(call, reply))

    def close(self) -> None:
        """Close the connections; the transport opens new ones if it is used again."""
        fork_safety.check()
        for node in (self._default_node, *self._nodes.values()):
            node.close()

    def close_idle(self) -> None:
        """Close the connections that no call is using."""
        fork_safety.check()
        for node in (self._default_node, *self._nodes.values()):
            node.close_idle()

    def _new_node(self, client: Any) -> Node:
        return Node(clone_client(client, fail_fast=self._fail_fast), in_cluster=bool(self.cluster))

    def _attempt(self, call: ScriptCall[T]) -> T:
        return call.decode(self._evaluate(call))

    def _evaluate(self, call: ScriptCall[Any], reply: Callable[[], Any] | None = None) -> Any:
        """Run a script and return its raw reply.

        If the call was already sent, `reply` is the function that waits for its reply.
        """
        script = self._script(call)
        confirmation = self._confirmation(call)
        if self._health.outages and not reply:
            self._reject_frozen_server(call)
        started_at = time.monotonic()
        try:
            try:
                if reply:
                    result = reply()
                else:
                    command = ("EVALSHA", script.sha, *eval_arguments(call))
                    result = self._execute(call.prefix, Node.execute, command, confirmation)
            except NO_SCRIPT:  # EVAL also caches the script for the next EVALSHA.
                command = ("EVAL", script.source, *eval_arguments(call))
                result = self._execute(call.prefix, Node.execute, command, confirmation)
        except Unconfirmed:  # The primary has replied; only its replicas haven't.
            self._health.record_success(self.node_of(call.prefix))
            raise
        except DRIVER_ERRORS as error:
            # None is the standalone server. `_track_command` records the health of cluster nodes.
            self._record_error(None, call.prefix, error, started_at)
            translated = translate_error(error)
            if isinstance(translated, ServerOutOfMemory):
                self.full_nodes.add(self.node_of(call.prefix))
            raise translated from error
        if self._health.outages:
            self._health.record_success(None)
        return result

    def _execute(self, prefix: str, method: Callable[..., Any], *args: Any) -> Any:
        """Call a `Node` method on a shard's primary, following MOVED redirects."""
        fork_safety.check()
        if (cluster := self.cluster) is None:
            return method(self._default_node, *args)
        for _ in range(MAX_REDIRECTS):
            address = self._primary(cluster, prefix)
            self._reject_frozen_node(address)
            # This suppresses a MOVED error, so the loop continues with the new primary.
            with self._track_command(cluster, address, prefix):
                return method(self._node(cluster, address), *args)
        raise CommandNotExecuted(TOO_MANY_REDIRECTS)

    def _begin(self, prefix: str, command: Command) -> Callable[[], Any]:
        """Send a command to a shard's primary, and return a function that waits for the reply."""
        fork_safety.check()
        if (cluster := self.cluster) is None:
            return self._default_node.begin(command)
        address = self._primary(cluster, prefix)
        self._reject_frozen_node(address)
        started_at = time.monotonic()
        try:
            reply = self._node(cluster, address).begin(command)
        except DRIVER_ERRORS as error:
            cluster.record_failure(address, error)
            self._record_error(address, prefix, error, started_at)
            raise

        def finish() -> Any:
            with self._track_command(cluster, address, prefix):
                return reply()
            # Only reached if `_track_command` has suppressed a MOVED error.
            return self._execute(prefix, Node.execute, command)

        return finish

    def _primary(self, cluster: Cluster, prefix: str, *, refresh: bool = False) -> Address:
        """Return the address of a shard's primary, refreshing the slot map if necessary."""
        if address := cluster.cached_primary(prefix, refresh=refresh):
            return address
        return perform_flow(self._discovery_flow(cluster, prefix), call_step)


def _raise(error: Exception) -> Any:
    raise error
