"""State and logic shared by the sync and async transports.

A *node* is one server. It is *frozen* from the time a call to it times out until it answers again;
see `driver.node_health`, where the address None stands for the only server outside a cluster.

There are two ways to fail fast. A fail-fast *transport*, as used by the admin, has short timeouts
and never retries. A fail-fast *call* may be retried briefly, but doesn't wait for a failover.
"""

from __future__ import annotations

import math
import time
import weakref
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Generic, TypeVar

from groupqueue.common import fork_safety
from groupqueue.common.durations import Duration
from groupqueue.core import calls
from groupqueue.core.calls import (  # noqa: F401 - a background thread must not have to import these
    FetchResult,
    Flow,
    ScriptCall,
    dead_letters,
    durable,
    eviction,
    history,
    inspection,
    integrity,
    operations,
    publish,
    scheduling,
    sharding,
    tasks,
)
from groupqueue.core.calls.worker import RecoveryPage
from groupqueue.core.identifiers import new_id
from groupqueue.core.message_validation import priority_to_tier, validate_group
from groupqueue.core.messages import Envelope, Lease
from groupqueue.core.retries import FAILOVER_SECONDS
from groupqueue.core.settlements import Settlement
from groupqueue.core.validators import to_milliseconds, validate_integer, validate_string
from groupqueue.exceptions import InvalidArgument, InvalidMessage, ServerUnavailable
from groupqueue.transport import argument_validation, scripts
from groupqueue.transport.deadlines import is_past_deadline
from groupqueue.transport.driver.client_cloning import MAX_WAIT_SECONDS, has_sentinels, is_fake
from groupqueue.transport.driver.cluster_routing import (
    Address,
    Cluster,
    PrimarySearch,
    format_address,
    get_cluster,
)
from groupqueue.transport.driver.interrupt_safety import stringify_integers
from groupqueue.transport.driver.node_health import Health
from groupqueue.transport.driver.single_node_client import AsyncNode, Node
from groupqueue.transport.driver.write_confirmation import Confirmation
from groupqueue.transport.error_translation import (
    ASK,
    DRIVER_ERRORS,
    CommandNotExecuted,
    is_timeout,
)
from groupqueue.transport.retry import backoff_until, delays_within, retry_call

T = TypeVar("T")
N = TypeVar("N", bound=Node | AsyncNode)

# Delays between retries of an idempotent call whose reply was lost.
RETRY_DELAYS_SECONDS = (0.0, 0.05, 0.2, 0.5)
# No retry starts after this long, which bounds the wait for a server that keeps timing out.
RETRY_WINDOW_SECONDS = 3.0
# Once calls have waited this long for a node, fail-fast calls are retried without delay.
BRIEF_OUTAGE_SECONDS = 0.7
# How long the search for a primary waits for one node before it tries the next.
DISCOVERY_TIMEOUT_SECONDS = 0.25
POLL_SECONDS = 0.05

# All transports in this process, so that they can be reset after a fork.
_transports: weakref.WeakSet[Transport[Any]] = weakref.WeakSet()


class Transport(ABC, Generic[N]):
    """Base class of `RedisTransport` and `AsyncRedisTransport`."""

    _conflict_error = InvalidArgument  # See `accept_old_names`.

    def __init__(
        self,
        client: Any,
        prefix: str,
        *,
        arrival: str = "fair",
        max_group_depth: int = 0,
        fail_fast: bool = False,
        failover_timeout: float = FAILOVER_SECONDS,
        confirm: int = 0,
        health: Health | None = None,
    ) -> None:
        """Set up the transport without connecting. See `RedisTransport` for the arguments."""
        fork_safety.check()
        self._fail_fast = fail_fast
        self._source_client = client
        self.cluster = get_cluster(client)
        self._health = health or Health()
        self.full_nodes = self._health.full_nodes
        self._nodes: dict[tuple[Address, bool], N] = {}
        """The cluster's nodes, by address and `short_timeout`. See `_node`."""
        self._default_node = self._new_node(
            self.cluster.client_at(self.cluster.seeds[0]) if self.cluster else client
        )
        """The standalone server. In a cluster, it is only used to read connection options."""
        argument_validation.check_shard(prefix, arrival, max_group_depth)
        argument_validation.check_failover(failover_timeout, confirm)
        self.prefix = prefix
        self._arrival = arrival
        self._max_group_depth = max_group_depth
        is_fakeredis = is_fake(self._default_node.client)
        self._shebang = not is_fakeredis
        scripts.preload()  # Not in a commit hook or in a background thread.
        self.confirm = 0 if is_fakeredis else confirm  # fakeredis has no replicas
        has_failover = self.cluster or has_sentinels(self._default_node.client)
        self._failover_timeout_seconds = failover_timeout if has_failover else 0
        self._sequences = PublisherSequences()
        self._peers: weakref.WeakSet[Transport[N]] = weakref.WeakSet([self])
        """The transports that use the same nodes, including this one."""
        _transports.add(self)

    @property
    def connection_options(self) -> Mapping[str, Any]:
        """The options passed to each connection, such as `username`."""
        options: Mapping[str, Any] = self._default_node.client.get_connection_kwargs()
        return options

    def node_of(self, prefix: str) -> Address | None:
        """Return the last known primary of a shard, without I/O; None outside a cluster."""
        return self.cluster.primary(prefix) if self.cluster else None

    def begin_anew_after_fork(self) -> None:
        """Replace the connections and locks inherited from the parent process.

        :meta private:
        """
        self._sequences.reset()
        self._default_node = self._new_node(self._default_node.client)
        self._nodes = {}
        for peer in list(self._peers):
            peer.share_connections(self)

    def share_connections(self, other: Transport[N]) -> None:
        """Use the connections of a transport that has the same server and timeouts.

        :meta private:
        """
        self._default_node = other._default_node
        self._nodes = other._nodes
        self._peers = other._peers
        self._peers.add(self)

    @abstractmethod
    def _new_node(self, client: Any) -> N:
        """Return a node with its own connection pool for the client's server."""

    def _node(self, cluster: Cluster, address: Address, *, short_timeout: bool = False) -> N:
        """Return the client for a cluster node.

        If `short_timeout` is true, the client uses the short timeout that is meant for cluster
        discovery.
        """
        if node := self._nodes.get((address, short_timeout)):
            return node
        node = self._new_node(cluster.client_at(address))
        if short_timeout:
            node.client.connection_pool.connection_kwargs.update(
                socket_timeout=DISCOVERY_TIMEOUT_SECONDS,
                socket_connect_timeout=DISCOVERY_TIMEOUT_SECONDS,
            )
        return self._nodes.setdefault((address, short_timeout), node)

    def _discovery_flow(self, cluster: Cluster, prefix: str) -> Generator[Any, Any, Address]:
        """Refresh the slot map and return a shard's primary.

        The steps of this flow are node methods rather than script calls. Run it with `call_step`.
        """
        search = PrimarySearch(cluster, prefix, self._health.is_frozen)
        for address, short_timeout in search:
            started_at = time.monotonic()
            reply = yield self._node(cluster, address, short_timeout=short_timeout).read_slots
            with search.track_query(address):
                if isinstance(reply, Exception):
                    if not short_timeout:  # A node that exceeds the short timeout may only be slow.
                        self._record_error(address, self.prefix, reply, started_at)
                    raise reply
                cluster.update_slots(address, reply)
        for (address, _), node in self._nodes.copy().items():
            if address not in cluster.addresses:
                yield node.close_idle
        return search.result()

    @contextmanager
    def _track_command(self, cluster: Cluster, address: Address, prefix: str) -> Iterator[None]:
        """Wrap `Cluster.track_command()` to also record the node's health."""
        started_at = time.monotonic()
        with cluster.track_command(address, prefix):
            try:
                yield
            except ASK:  # Only this slot is unavailable, not the node.
                self._health.record_success(address)
                raise
            except DRIVER_ERRORS as error:
                self._record_error(address, prefix, error, started_at)
                raise
            self._health.record_success(address)

    def _record_error(
        self, address: Address | None, prefix: str, error: Exception, started_at: float
    ) -> None:
        """Mark a node as frozen if the error is a timeout."""
        if not is_timeout(error):
            return
        if self.cluster is None:
            outage = self._health.record_timeout(None, started_at, self._source_client, prefix)
            outage.trial_shards.setdefault(self.prefix, prefix)
        elif address:
            self._health.record_timeout(
                address, started_at, self.cluster.client_at(address), prefix
            )

    def _reject_frozen_node(self, address: Address) -> None:
        if self._health.outages and self._health.is_frozen(address):
            raise CommandNotExecuted(
                f"Redis is not available: node {format_address(address)} is not responding"
            ) from TimeoutError()

    def _reject_frozen_server(self, call: ScriptCall[Any]) -> None:
        """Raise CommandNotExecuted to fail fast if the server has already timed out.

        This doesn't apply to Redis Cluster.
        """
        outage = self._health.outage(None)
        if outage is None or not outage.is_frozen or call.affects_leases:
            return
        if self._fail_fast:  # Admin pages and metrics still try one shard to detect recovery.
            trial_shard = outage.trial_shards.setdefault(self.prefix, call.prefix)
            should_reject = call.prefix != trial_shard
        else:
            is_failover_overdue = 0 < self._failover_timeout_seconds <= outage.waited_seconds
            should_reject = call.fail_fast or is_failover_overdue
        if should_reject:
            raise CommandNotExecuted(
                "Redis is not available: the server is not responding"
            ) from TimeoutError()

    def _script(self, call: ScriptCall[Any]) -> scripts.Script:
        return scripts.load(call.script, shebang=self._shebang)

    def _confirmation(self, call: ScriptCall[Any]) -> Confirmation | None:
        """Return how to wait for replicas after a call, or None if it needn't wait."""
        if call.replicas:
            replicas = call.replicas
            fail_fast = False
        elif self.confirm and call.confirmed:
            replicas = self.confirm
            fail_fast = self._fail_fast or call.fail_fast
        else:
            return None
        return Confirmation(
            call,
            replicas,
            # The key under which a timeout is noted in `SharedWaits.lagging_nodes`.
            lambda: (self._health, self.node_of(call.prefix), replicas),
            fail_fast=fail_fast,
        )

    def _retry_flow(
        self, call: ScriptCall[T], error: ServerUnavailable, started_at: float
    ) -> Flow[T]:
        """Return a flow that retries a call whose first attempt failed."""
        outage = self._health.record_wait(self.node_of(call.prefix), started_at)
        delays: Iterable[float]
        limit_seconds = math.inf
        if self._fail_fast:
            delays = ()
        elif self._failover_timeout_seconds and not call.fail_fast:  # Wait for a new primary.
            limit_seconds = self._failover_timeout_seconds
            delays = backoff_until(started_at + limit_seconds)
        elif not call.repeatable:
            delays = ()
        elif call.fail_fast and is_timeout(error.__cause__):
            delays = ()  # A retry would probably wait for another timeout.
        elif call.fail_fast and outage.waited_seconds >= BRIEF_OUTAGE_SECONDS:
            delays = (0.0,)
        else:
            delays = delays_within(RETRY_DELAYS_SECONDS, RETRY_WINDOW_SECONDS)
        return retry_call(call, error, self._limit_delays(call.prefix, delays, limit_seconds))

    def _limit_delays(
        self, prefix: str, delays: Iterable[float], limit_seconds: float
    ) -> Iterator[float]:
        """Yield retry delays until the total wait for a shard's node reaches `limit_seconds`.

        The total includes the time that other calls have waited for the same node.
        """
        for delay_seconds in delays:
            if is_past_deadline(delay_seconds):
                return
            started_at = time.monotonic()
            yield delay_seconds  # Resumes after the caller has slept and its retry has failed.
            outage = self._health.record_wait(self.node_of(prefix), started_at)
            if outage.waited_seconds >= limit_seconds:
                return

    def _renew_flow(
        self, leases: Sequence[Lease], visibility: Duration, prefix: str
    ) -> Flow[list[Lease]]:
        argument_validation.check_list(leases, Lease, "leases")
        visibility_ms = to_milliseconds(visibility, "visibility", positive=True)
        lost: list[Lease] = []
        for chunk in calls.common.chunked(leases, calls.worker.MAX_LEASES_PER_CALL):
            lost += yield calls.worker.renew(
                prefix or self.prefix, chunk, visibility_ms=visibility_ms
            )
        return lost

    def _recover_flow(
        self, worker_id: str, after_token: int, fetch_number: int, prefix: str, **options: Any
    ) -> Flow[int]:
        argument_validation.check_recovery(worker_id, after_token, fetch_number, options["started"])
        options |= {"after_token": after_token, "fetch_number": fetch_number}
        released = 0
        cursor = "0"
        while True:
            page: RecoveryPage = yield calls.worker.recover(
                prefix or self.prefix, worker_id, cursor=cursor, **options
            )
            released += page.released
            cursor = page.cursor
            if cursor == "0":
                return released

    def _wait_command(self, timeout_seconds: float, prefix: str = "") -> tuple[str, str, str]:
        argument_validation.check_timeout(timeout_seconds)
        # Stay well below the socket timeout, and avoid 0, which would block forever.
        bounded = min(max(timeout_seconds, 0.001), MAX_WAIT_SECONDS)
        return "BLPOP", f"{prefix or self.prefix}:wake", f"{bounded:.3f}"

    def _publish_call(
        self,
        envelopes: Sequence[Envelope],
        name: str,
        sequence: int,
        prefix: str,
        route: Sequence[str],
    ) -> ScriptCall[calls.publish.Duplicates]:
        return calls.publish.publish(
            prefix or self.prefix,
            envelopes,
            publisher=name,
            sequence=sequence,
            arrival=self._arrival,
            max_group_depth=self._max_group_depth,
            route=route,
        )

    def _claim_call(
        self, worker_id: str, visibility: Duration, min_priority: int
    ) -> ScriptCall[Lease | None]:
        argument_validation.check_worker_id(worker_id)
        return calls.worker.claim(
            self.prefix,
            worker_id,
            visibility_ms=to_milliseconds(visibility, "visibility", positive=True),
            min_tier=calls.worker.validate_min_priority(min_priority),
        )

    def _ack_call(self, lease: Lease) -> ScriptCall[int]:
        argument_validation.check_lease(lease)
        return calls.worker.ack(self.prefix, lease)

    def _nack_call(self, lease: Lease, delay: Duration, error: str) -> ScriptCall[int]:
        argument_validation.check_lease(lease)
        validate_string("error", error)
        delay_ms = to_milliseconds(delay, "delay")
        return calls.worker.nack(self.prefix, lease, delay_ms=delay_ms, error=error)

    def _settle_call(self, settlement: Settlement) -> ScriptCall[int]:
        argument_validation.check_settlement(settlement)
        return calls.worker.settle(self.prefix, settlement)

    def _fetch_flow(
        self,
        worker_id: str,
        settlements: Sequence[Settlement],
        max_groups: int,
        *,
        visibility: Duration,
        **options: Any,
    ) -> Flow[FetchResult]:
        argument_validation.check_worker_id(worker_id)
        argument_validation.check_list(settlements, Settlement, "settlements")
        validate_integer("max_groups", max_groups, 0)
        options["visibility_ms"] = to_milliseconds(visibility, "visibility", positive=True)
        result: FetchResult = yield calls.worker.fetch(
            self.prefix, worker_id, settlements, max_groups, **options
        )
        while result.is_joining:  # Due scheduled messages must join their groups before any claim.
            next_result = yield calls.worker.fetch(
                self.prefix, worker_id, [], max_groups, **options
            )
            result = next_result._replace(settled=result.settled)
        return result

    def _poll_flow(
        self,
        timeout_seconds: float,
        min_tier: int,
        prefix: str,
        should_continue: Callable[[], bool] | None = None,
    ) -> Flow[bool]:
        """Poll for a due group in `min_tier` or above, without consuming wake-up signals."""
        argument_validation.check_timeout(timeout_seconds)
        deadline = time.monotonic() + min(timeout_seconds, MAX_WAIT_SECONDS)
        # A fetch that settles and claims nothing still reports when the next group is due.
        poll = calls.worker.fetch(
            prefix or self.prefix,
            "",
            [],
            0,
            visibility_ms=1,
            preference=calls.worker.Preference(min_tier),
        )
        while True:
            result: FetchResult = yield poll
            if result.wait_ms == 0:
                return True
            remaining = deadline - time.monotonic()
            if remaining <= 0 or (should_continue and not should_continue()):
                return False
            yield min(remaining, POLL_SECONDS)


def raw_envelope(group: str, payload: bytes, priority: int) -> Envelope:
    """Validate a message with an already encoded payload, and wrap it in an envelope."""
    if not isinstance(payload, bytes):
        raise InvalidMessage(f"payload must be bytes, got {type(payload).__name__}")
    return Envelope(new_id(), validate_group(group), priority_to_tier(priority), payload)


def eval_arguments(call: ScriptCall[Any]) -> list[str | bytes]:
    """Return the key count, keys and arguments for EVAL or EVALSHA."""
    keys = call.keys
    return [str(len(keys)), *keys, *stringify_integers(call.arguments)]


def call_step(step: Any) -> Any:
    """Call a node method yielded by a flow. For an async node, the result is awaitable."""
    return step()


@fork_safety.after_fork
def _reset_after_fork() -> None:
    for transport in list(_transports):
        transport.begin_anew_after_fork()


class PublisherSequences:
    """A pool of publisher names and sequence numbers, which let the server detect retries.

    Each name is used by one call at a time. If a call gets no reply, its name is never reused,
    because the command may still arrive. Names are also discarded after a fork, so that parent and
    child don't share a sequence.
    """

    def __init__(self) -> None:
        self._free: deque[tuple[str, int]] = deque()

    def reset(self) -> None:
        """Discard the current publisher names. This is called in a forked child."""
        self._free.clear()

    def acquire(self) -> tuple[str, int]:
        """Return an unused publisher name and its next sequence number."""
        fork_safety.check()
        try:
            name, sequence = self._free.pop()
        except IndexError:
            return new_id(), 1
        return name, sequence + 1

    def release(self, name: str, sequence: int) -> None:
        """Return a publisher name to the pool once the call that used it has received a reply."""
        self._free.append((name, sequence))
