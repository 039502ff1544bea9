"""What do the executors for threads and for coroutines share: the shard, calls, call numbers?"""

from __future__ import annotations

import os
import time
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Generic, TypeVar

from groupqueue.core import calls
from groupqueue.core.calls import Call, Flow, Settlement, Turned
from groupqueue.core.identifiers import new_id
from groupqueue.core.messages import Envelope, Lease, checked_group, checked_tier
from groupqueue.core.retries import FAILOVER_SECONDS
from groupqueue.exceptions import InvalidArgument, InvalidMessage, ServerUnavailable
from groupqueue.transport import arguments, confirming, scripts
from groupqueue.transport.call_numbers import CallNumbers
from groupqueue.transport.clients import LONGEST_WAIT_SECONDS, has_sentinels, is_fake
from groupqueue.transport.clusters import Address, Cluster, cluster_of
from groupqueue.transport.confirming import Confirmation
from groupqueue.transport.errors import is_silence
from groupqueue.transport.nodes import AsyncNode, Node
from groupqueue.transport.repeating import pauses_until, pauses_within, repeated
from groupqueue.transport.resynchronising import without_numbers

T = TypeVar("T")
N = TypeVar("N", bound=Node | AsyncNode)

# A call whose reply was lost is repeated after these pauses, if repeating is harmless.
REPEAT_PAUSES_SECONDS = (0.0, 0.05, 0.2, 0.5)
# A server that only falls silent is not asked again after this time.
REPEAT_WITHIN_SECONDS = 3.0
POLL_SECONDS = 0.05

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
    ) -> None:
        """`client` says where the server or the cluster is; nothing is connected to yet.

        `arrival`: where a new group queues up, "fair" (last) or "front". `max_group_depth` bounds
        what may wait in one group; 0 does not.

        In a cluster and with Sentinel, calls wait `failover_patience` seconds for a primary.
        `patient=False` gives up within two seconds when the server does not answer.

        A publish raises NotConfirmed unless `confirm` replicas have it.
        """
        self._patient = patient
        self.cluster = cluster_of(client)
        self._nodes: dict[Address, N] = {}
        self._first = self._new_node(
            self.cluster.client_at(self.cluster.seeds[0]) if self.cluster else client
        )
        """The one server; of a cluster it only shows what connections are like."""
        arguments.check_shard(prefix, arrival, max_group_depth)
        arguments.check_failover(failover_patience, confirm)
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

    def begin_anew_after_fork(self) -> None:
        """Leave the parent's connections to it, and a lock that one of its threads held."""
        self._first, self._nodes = self._new_node(self._first.client), {}

    @abstractmethod
    def _new_node(self, client: Any) -> N:
        """Return connections of our own to where a client leads."""

    def _node(self, cluster: Cluster, address: Address) -> N:
        return self._nodes.get(address) or self._nodes.setdefault(
            address, self._new_node(cluster.client_at(address))
        )

    def _departed(self, cluster: Cluster) -> list[N]:
        """Return the nodes that are part of the cluster no more."""
        return [self._nodes[address] for address in set(self._nodes) - cluster.addresses]

    def _script(self, call: Call[Any]) -> scripts.Script:
        return scripts.load(call.script, shebang=self._shebang)

    def _confirmation(self, call: Call[Any]) -> Confirmation | None:
        if call.replicas:
            return Confirmation(call, call.replicas, patient=True)
        if self.confirm and call.confirmed and call.script in confirming.SCRIPTS:
            return Confirmation(call, self.confirm, patient=self._patient and call.patient)
        return None

    def _repeated(self, call: Call[T], error: ServerUnavailable, began: float) -> Flow[T]:
        """Return what follows a call's first attempt, which began then and has failed."""
        pauses: Iterable[float] = ()
        if self._patient and call.patient and self._patience_seconds:
            pauses = pauses_until(began + self._patience_seconds)
        elif (
            self._patient and call.repeatable and (call.patient or not is_silence(error.__cause__))
        ):
            pauses = pauses_within(REPEAT_PAUSES_SECONDS, REPEAT_WITHIN_SECONDS)
        return repeated(call, error, pauses)

    def _renew_calls(
        self, leases: Sequence[Lease], visibility: float, prefix: str = ""
    ) -> list[Call[list[Lease]]]:
        arguments.check_list(leases, Lease, "leases")
        visibility_ms = calls.milliseconds(visibility, "visibility", positive=True)
        return [
            calls.renew(prefix or self.prefix, chunk, visibility_ms=visibility_ms)
            for chunk in calls.in_chunks(leases, calls.MAX_LEASES_PER_CALL)
        ]

    def _wait_command(self, timeout_seconds: float, prefix: str = "") -> tuple[str, str, str]:
        arguments.check_timeout(timeout_seconds)
        # The wait ends well before the socket's own timeout, and 0 would mean for ever.
        bounded = min(max(timeout_seconds, 0.001), LONGEST_WAIT_SECONDS)
        return "BLPOP", f"{prefix or self.prefix}:wake", f"{bounded:.3f}"

    def _publish_call(
        self,
        envelopes: Sequence[Envelope],
        name: str,
        sequence: int,
        prefix: str,
        route: Sequence[str],
    ) -> Call[calls.Duplicates]:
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
    ) -> Call[Lease | None]:
        arguments.check_worker_id(worker_id)
        return calls.claim(
            self.prefix,
            worker_id,
            visibility_ms=calls.milliseconds(visibility, "visibility", positive=True),
            min_tier=calls.checked_min_tier(min_priority),
        )

    def _ack_call(self, lease: Lease) -> Call[int]:
        arguments.check_lease(lease)
        return calls.ack(self.prefix, lease)

    def _nack_call(self, lease: Lease, delay: float, error: str) -> Call[int]:
        arguments.check_lease(lease)
        calls.check_text(error, "error")
        delay_ms = calls.milliseconds(delay, "delay")
        return calls.nack(self.prefix, lease, delay_ms=delay_ms, error=error)

    def _settle_call(self, settlement: Settlement) -> Call[int]:
        arguments.check_settlement(settlement)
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
        arguments.check_worker_id(worker_id)
        arguments.check_list(settlements, Settlement, "settlements")
        arguments.check_number(want, "want")
        if hands is not None:
            if options["free_threads"] is not None:
                raise InvalidArgument("pass either free_threads or its alias hands, not both")
            options["free_threads"] = hands
        options["visibility_ms"] = calls.milliseconds(visibility, "visibility", positive=True)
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
        arguments.check_timeout(timeout_seconds)
        deadline = time.monotonic() + min(timeout_seconds, LONGEST_WAIT_SECONDS)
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
    return Envelope(new_id(), checked_group(group), checked_tier(priority), payload)


def operands(call: Call[Any]) -> list[str | bytes]:
    """Return what follows a script's name in the command that calls it."""
    keys = call.keys
    return [str(len(keys)), *keys, *without_numbers(call.arguments)]


def _begin_anew_after_fork() -> None:
    for transport in list(_transports):
        transport.begin_anew_after_fork()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_begin_anew_after_fork)
