"""What do the executors for threads and for coroutines share: the shard, calls, call numbers?"""

from __future__ import annotations

import math
import time
import weakref
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Generic, TypeVar

from groupqueue import forks
from groupqueue.core import calls
from groupqueue.core.calls import Flow, ScriptCall, Settlement, Turned
from groupqueue.core.identifiers import new_id
from groupqueue.core.message_validation import priority_to_tier, validate_group
from groupqueue.core.messages import Envelope, Lease
from groupqueue.core.retries import FAILOVER_SECONDS
from groupqueue.exceptions import InvalidArgument, InvalidMessage, ServerUnavailable
from groupqueue.transport import scripts, validators
from groupqueue.transport.driver import replication
from groupqueue.transport.driver.clients import MAX_WAIT_SECONDS, has_sentinels, is_fake
from groupqueue.transport.driver.clusters import Address, Cluster, Search, cluster_of, shown
from groupqueue.transport.driver.interrupt_safety import without_numbers
from groupqueue.transport.driver.node_health import Health
from groupqueue.transport.driver.nodes import AsyncNode, Node
from groupqueue.transport.driver.replication import Confirmation
from groupqueue.transport.errors import ANY, ASK, NotReached, is_silence
from groupqueue.transport.retry import pauses_until, pauses_within, repeated

T = TypeVar("T")
N = TypeVar("N", bound=Node | AsyncNode)

# A call whose reply was lost is repeated after these pauses, if repeating is harmless.
RETRY_DELAYS_SECONDS = (0.0, 0.05, 0.2, 0.5)
# A server that only falls silent is not asked again after this time.
REPEAT_WITHIN_SECONDS = 3.0
# Once calls have waited this long for a node, impatient ones are retried without pauses.
BRIEF_OUTAGE_SECONDS = 0.7
# How long the search for a primary waits for one node before it tries the next.
DISCOVERY_TIMEOUT_SECONDS = 0.25
POLL_SECONDS = 0.05

# Workers send these from one thread per shard, and skipping one could cost a lease.
_LEASE_SCRIPTS = frozenset({"renew", "turn", "recover"})

# Every transport of this process.
_transports: weakref.WeakSet[Transport[Any]] = weakref.WeakSet()


class Transport(ABC, Generic[N]):
    """What both executors share: the shard, the scripts, the publishers' names."""

    def __init__(
        self,
        client: Any,
        prefix: str,
        *,
        arrival: str = "fair",
        max_group_depth: int = 0,
        patient: bool = True,
        failover_patience: float = FAILOVER_SECONDS,
        confirm: int = 0,
        health: Health | None = None,
    ) -> None:
        """`client` says where the server or the cluster is; nothing is connected to yet.

        `arrival`: where a new group queues up, "fair" (last) or "front". `max_group_depth` bounds
        what may wait in one group; 0 does not.

        In a cluster and with Sentinel, calls wait `failover_patience` seconds for a primary.
        `patient=False` gives up within two seconds when the server does not answer.

        A publish raises NotConfirmed unless `confirm` replicas have it. Transports with the same
        `health` share what they learn about unavailable nodes.
        """
        forks.check()
        self._patient = patient
        self._given_client = client
        self.cluster = cluster_of(client)
        self._health = health or Health()
        self._nodes: dict[tuple[Address, bool], N] = {}
        self._first = self._new_node(
            self.cluster.client_at(self.cluster.seeds[0]) if self.cluster else client
        )
        """The one server; of a cluster it only shows what connections are like."""
        validators.check_shard(prefix, arrival, max_group_depth)
        validators.check_failover(failover_patience, confirm)
        self.prefix = prefix
        self._arrival = arrival
        self._max_group_depth = max_group_depth
        self._shebang = not is_fake(self._first.client)
        self.confirm = confirm if self._shebang else 0  # fakeredis has no replicas
        fails_over = self.cluster or has_sentinels(self._first.client)
        self._patience_seconds = failover_patience if fails_over else 0
        self._numbers = CallNumbers()
        _transports.add(self)

    @property
    def connection_options(self) -> Mapping[str, Any]:
        """What each connection is opened with, such as `username`."""
        options: Mapping[str, Any] = self._first.client.connection_pool.connection_kwargs
        return options

    def node_of(self, prefix: str) -> Address | None:
        """Return the last known primary of a shard, without I/O; None outside a cluster."""
        return self.cluster.primary(prefix) if self.cluster else None

    def begin_anew_after_fork(self) -> None:
        """Leave the parent's connections to it, and a lock that one of its threads held."""
        self._numbers.reset()
        self._first, self._nodes = self._new_node(self._first.client), {}

    @abstractmethod
    def _new_node(self, client: Any) -> N:
        """Return connections of our own to where a client leads."""

    def _node(self, cluster: Cluster, address: Address, *, quick: bool = False) -> N:
        """Return the connections to a node; `quick` ones have the short discovery timeout."""
        if node := self._nodes.get((address, quick)):
            return node
        node = self._new_node(cluster.client_at(address))
        if quick:
            node.client.connection_pool.connection_kwargs.update(
                socket_timeout=DISCOVERY_TIMEOUT_SECONDS,
                socket_connect_timeout=DISCOVERY_TIMEOUT_SECONDS,
            )
        return self._nodes.setdefault((address, quick), node)

    def _departed(self, cluster: Cluster) -> list[N]:
        """Return the nodes that are part of the cluster no more."""
        nodes = self._nodes.copy()
        return [node for (address, _), node in nodes.items() if address not in cluster.addresses]

    @contextmanager
    def _visiting(self, cluster: Cluster, address: Address, prefix: str) -> Iterator[None]:
        """Like Cluster.visiting, and record the node's health."""
        began = time.monotonic()
        with cluster.visiting(address, prefix):
            try:
                yield
            except ASK:  # Only this slot is unavailable, not the node.
                self._health.record_success(address)
                raise
            except ANY as error:
                self._record_error(address, prefix, error, began)
                raise
            self._health.record_success(address)

    @contextmanager
    def _asking(self, search: Search, address: Address, *, quick: bool) -> Iterator[None]:
        """Like Search.asking, and record a full timeout."""
        began = time.monotonic()
        with search.asking(address):
            try:
                yield
            except ANY as error:
                if not quick:
                    self._record_error(address, self.prefix, error, began)
                raise

    def _record_error(
        self, address: Address | None, prefix: str, error: Exception, began: float
    ) -> None:
        if not is_silence(error):
            return
        if self.cluster is None:
            outage = self._health.record_timeout(None, began, self._given_client, prefix)
            outage.trial_shards.setdefault(self.prefix, prefix)
        elif address:
            self._health.record_timeout(address, began, self.cluster.client_at(address), prefix)

    def _reject_frozen_node(self, address: Address) -> None:
        if self._health.outages and self._health.is_frozen(address):
            raise NotReached(
                f"Redis is not available: node {shown(address)} does not answer"
            ) from TimeoutError()

    def _reject_frozen_server(self, call: ScriptCall[Any]) -> None:
        """Outside a cluster, raise NotReached if the call shouldn't wait for another timeout."""
        outage = self._health.outage(None)
        if outage is None or not outage.is_frozen or call.script in _LEASE_SCRIPTS:
            return
        if not self._patient:  # Pages and metrics try one shard, so they are never out of date.
            should_reject = outage.trial_shards.setdefault(self.prefix, call.prefix) != call.prefix
        else:
            should_reject = not call.patient or 0 < self._patience_seconds <= outage.waited_seconds
        if should_reject:
            raise NotReached(
                "Redis is not available: the server does not answer"
            ) from TimeoutError()

    def _script(self, call: ScriptCall[Any]) -> scripts.Script:
        return scripts.load(call.script, shebang=self._shebang)

    def _confirmation(self, call: ScriptCall[Any]) -> Confirmation | None:
        if call.replicas:
            replicas, patient = call.replicas, True
        elif self.confirm and call.confirmed and call.script in replication.SCRIPTS:
            replicas, patient = self.confirm, self._patient and call.patient
        else:
            return None
        return Confirmation(
            call,
            replicas,
            lambda: (self._health, self.node_of(call.prefix), replicas),
            patient=patient,
        )

    def _repeated(self, call: ScriptCall[T], error: ServerUnavailable, began: float) -> Flow[T]:
        """Return what follows a call's first attempt, which began then and has failed."""
        outage = self._health.record_wait(self.node_of(call.prefix), began)
        pauses: Iterable[float] = ()
        limit_seconds = math.inf
        if self._patient and call.patient and self._patience_seconds:
            limit_seconds = self._patience_seconds
            pauses = pauses_until(began + limit_seconds)
        elif (
            self._patient and call.repeatable and (call.patient or not is_silence(error.__cause__))
        ):
            pauses = pauses_within(RETRY_DELAYS_SECONDS, REPEAT_WITHIN_SECONDS)
            if not call.patient and outage.waited_seconds >= BRIEF_OUTAGE_SECONDS:
                pauses = (0.0,)
        return repeated(call, error, self._limit_pauses(call.prefix, pauses, limit_seconds))

    def _limit_pauses(
        self, prefix: str, pauses: Iterable[float], limit_seconds: float
    ) -> Iterator[float]:
        """Yield pauses until all calls together have waited that long for the shard's node."""
        for pause_seconds in pauses:
            began = time.monotonic()
            yield pause_seconds
            outage = self._health.record_wait(self.node_of(prefix), began)
            if outage.waited_seconds >= limit_seconds:
                return

    def _renew_calls(
        self, leases: Sequence[Lease], visibility: float, prefix: str = ""
    ) -> list[ScriptCall[list[Lease]]]:
        validators.check_list(leases, Lease, "leases")
        visibility_ms = calls.to_milliseconds(visibility, "visibility", positive=True)
        return [
            calls.renew(prefix or self.prefix, chunk, visibility_ms=visibility_ms)
            for chunk in calls.chunked(leases, calls.MAX_LEASES_PER_CALL)
        ]

    def _wait_command(self, timeout_seconds: float, prefix: str = "") -> tuple[str, str, str]:
        validators.check_timeout(timeout_seconds)
        # The wait ends well before the socket's own timeout, and 0 would mean for ever.
        bounded = min(max(timeout_seconds, 0.001), MAX_WAIT_SECONDS)
        return "BLPOP", f"{prefix or self.prefix}:wake", f"{bounded:.3f}"

    def _publish_call(
        self,
        envelopes: Sequence[Envelope],
        name: str,
        sequence: int,
        prefix: str,
        route: Sequence[str],
    ) -> ScriptCall[calls.Duplicates]:
        return calls.publish(
            prefix or self.prefix,
            envelopes,
            publisher=name,
            sequence=sequence,
            arrival=self._arrival,
            max_group_depth=self._max_group_depth,
            route=route,
        )

    def _claim_call(
        self, worker_id: str, visibility: float, min_priority: int
    ) -> ScriptCall[Lease | None]:
        validators.check_worker_id(worker_id)
        return calls.claim(
            self.prefix,
            worker_id,
            visibility_ms=calls.to_milliseconds(visibility, "visibility", positive=True),
            min_tier=calls.validate_min_priority(min_priority),
        )

    def _ack_call(self, lease: Lease) -> ScriptCall[int]:
        validators.check_lease(lease)
        return calls.ack(self.prefix, lease)

    def _nack_call(self, lease: Lease, delay: float, error: str) -> ScriptCall[int]:
        validators.check_lease(lease)
        calls.validate_string(error, "error")
        delay_ms = calls.to_milliseconds(delay, "delay")
        return calls.nack(self.prefix, lease, delay_ms=delay_ms, error=error)

    def _settle_call(self, settlement: Settlement) -> ScriptCall[int]:
        validators.check_settlement(settlement)
        return calls.settle(self.prefix, settlement)

    def _turn_flow(
        self,
        worker_id: str,
        settlements: Sequence[Settlement],
        want: int,
        *,
        visibility: float,
        hands: int | None,
        **options: Any,
    ) -> Flow[Turned]:
        validators.check_worker_id(worker_id)
        validators.check_list(settlements, Settlement, "settlements")
        validators.check_number(want, "want")
        if hands is not None:
            if options["free_threads"] is not None:
                raise InvalidArgument("pass either free_threads or its alias hands, not both")
            options["free_threads"] = hands
        options["visibility_ms"] = calls.to_milliseconds(visibility, "visibility", positive=True)
        turned: Turned = yield calls.turn(self.prefix, worker_id, settlements, want, **options)
        while turned.is_joining:
            later = yield calls.turn(self.prefix, worker_id, [], want, **options)
            turned = later._replace(settled=turned.settled)
        return turned

    def _poll_flow(
        self,
        timeout_seconds: float,
        min_tier: int,
        prefix: str,
        should_continue: Callable[[], bool] | None = None,
    ) -> Flow[bool]:
        """Poll for a due group from `min_tier` up, without consuming other workers' hints."""
        validators.check_timeout(timeout_seconds)
        deadline = time.monotonic() + min(timeout_seconds, MAX_WAIT_SECONDS)
        poll = calls.turn(
            prefix or self.prefix, "", [], 0, visibility_ms=1, preference=calls.Preference(min_tier)
        )
        while (yield poll).wait_ms != 0:
            remaining = deadline - time.monotonic()
            if remaining <= 0 or (should_continue and not should_continue()):
                return False
            yield min(remaining, POLL_SECONDS)
        return True


def raw_envelope(group: str, payload: bytes, priority: int) -> Envelope:
    """Return bytes of the caller's own making, checked and ready to be sent."""
    if not isinstance(payload, bytes):
        raise InvalidMessage(f"a transport's payload is bytes, not {type(payload).__name__}")
    return Envelope(new_id(), validate_group(group), priority_to_tier(priority), payload)


def operands(call: ScriptCall[Any]) -> list[str | bytes]:
    """Return what follows a script's name in the command that calls it."""
    keys = call.keys
    return [str(len(keys)), *keys, *without_numbers(call.arguments)]


@forks.after_fork
def _begin_anew_after_fork() -> None:
    for transport in list(_transports):
        transport.begin_anew_after_fork()


# Call numbers -----------------------------------------------------------------------------


class CallNumbers:
    """The names under which calls are numbered, so that a repetition is recognised.

    A name has one call under way at a time. A call that ended without an answer keeps
    its name out of use: its command may still arrive. So does a fork: parent and
    child must not count under one name.
    """

    def __init__(self) -> None:
        self._free: deque[tuple[str, int]] = deque()

    def reset(self) -> None:
        """Stop using the current names; called in a forked child."""
        self._free.clear()

    def next_call(self) -> tuple[str, int]:
        """Return a publisher's name and the number of its next call."""
        forks.check()
        try:
            name, sequence = self._free.pop()
        except IndexError:
            return new_id(), 1
        return name, sequence + 1

    def answered(self, name: str, sequence: int) -> None:
        """Put the name back into use."""
        self._free.append((name, sequence))
