"""How are operations performed on a Redis or Valkey server, by threads?"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, TypeVar

import redis
import redis.asyncio

from groupqueue import forks
from groupqueue.core import calls
from groupqueue.core.calls import Preference, ScriptCall, Settlement, Turned
from groupqueue.core.calls.base import run_flow
from groupqueue.core.messages import Envelope, Lease
from groupqueue.core.rates import NO_RATES, Rates
from groupqueue.exceptions import GroupQueueError, ServerUnavailable
from groupqueue.transport import validators
from groupqueue.transport.base import Transport, operands, raw_envelope
from groupqueue.transport.driver.clients import SOCKET_TIMEOUT_SECONDS, own_client
from groupqueue.transport.driver.clusters import (
    MOST_REDIRECTIONS,
    NO_AGREEMENT,
    SLOTS,
    Address,
    Cluster,
    Search,
)
from groupqueue.transport.driver.nodes import Node
from groupqueue.transport.driver.replication import Command, Unconfirmed
from groupqueue.transport.errors import ANY, NO_SCRIPT, NotReached, of_publishing, translated
from groupqueue.transport.retry import REFUSALS

T = TypeVar("T")


class RedisTransport(Transport[Node]):
    """One shard of a queue on a server: `RedisTransport(redis.Redis(), "gq:{default:0}")`.

    The client tells where the server is; connections are the transport's own. Safe to
    share between threads. Times are seconds, payloads bytes.
    """

    @property
    def client(self) -> redis.Redis:
        """A plain client of the server that has the transport's own shard."""
        return self.client_of(self.prefix)

    def client_of(self, prefix: str) -> redis.Redis:
        """Return a plain client of a shard's primary, the same one for shards on the same node.

        It follows no failover. Raises ServerUnavailable when a cluster cannot be asked.
        """
        forks.check()
        if (cluster := self.cluster) is None:
            return self._first.client
        return self._node(cluster, self._primary(cluster, prefix, anew=True)).client

    def publish(self, group: str, payload: bytes, priority: int = 0) -> str:
        """Append one message to a group; return its id.

        The tier 0..4 holds when the group is new; other integers are clamped. Raises
        InvalidMessage, ServerOutOfMemory or ServerUnavailable.
        """
        envelope = raw_envelope(group, payload, priority)
        self.publish_envelopes([envelope])
        return envelope.id

    def publish_envelopes(
        self, envelopes: Sequence[Envelope], *, prefix: str = "", route: Sequence[str] = ()
    ) -> calls.Duplicates:
        """Store messages, all of them or none: up to 1,000, or 500 if any has options.

        Returns the first ids of those that were duplicates and left out, by their place
        in the sequence. Raises DedupConflict and GroupFull. `prefix` and `route` lead to another
        shard of the queue, see core.router.
        """
        name, sequence = self._numbers.next_call()
        try:
            duplicates = self.perform(self._publish_call(envelopes, name, sequence, prefix, route))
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

    def claim(self, worker_id: str, visibility: float, min_priority: int = 0) -> Lease | None:
        """Lease the head of the group that has waited longest, or return None.

        Only tiers from min_priority up are looked at. The lease ends by itself after
        `visibility` seconds.
        """
        return self.perform(self._claim_call(worker_id, visibility, min_priority))

    def ack(self, lease: Lease) -> int:
        """Finish the message; return how many are left in its group. Raises StaleLease."""
        return self.perform(self._ack_call(lease))

    def nack(self, lease: Lease, delay: float = 0, *, error: str = "") -> int:
        """Give the message back after a failure, to be tried again after `delay` seconds.

        Raises StaleLease.
        """
        return self.perform(self._nack_call(lease, delay, error))

    def settle(self, settlement: Settlement) -> int:
        """End one delivery in any way; return the messages left. Raises StaleLease."""
        return self.perform(self._settle_call(settlement))

    def turn(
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
        """Settle what is finished and claim up to `want` groups, in one round trip.

        It takes more when over a thousand scheduled messages are due: they join their groups first.

        After ServerUnavailable the turn may have happened, or may still: `recover` hands back
        what it claimed, and given the turn's `number` keeps it from claiming later.

        See core.calls.turn for the options. `hands` is an alias of `free_threads`.
        """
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
        return run_flow(flow, self.perform, time.sleep)

    def renew(self, leases: Sequence[Lease], visibility: float, *, prefix: str = "") -> list[Lease]:
        """Let leases last `visibility` seconds from now; return those that are lost."""
        return [
            lost
            for call in self._renew_calls(leases, visibility, prefix)
            for lost in self.perform(call)
        ]

    def recover(
        self,
        worker_id: str,
        after_token: int,
        upto_turn: int = 0,
        *,
        is_dead: bool = False,
        prefix: str = "",
    ) -> int:
        """Hand back the worker's leases with later tokens than the last one it knows.

        Its turns with numbers up to `upto_turn` claim nothing when they come after this. If the
        worker `is_dead`, the deliveries count as crashes.
        """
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
            step = self.perform(call)
            released += step.released
            cursor = step.cursor
            if cursor == "0":
                return released

    def wait_for_hint(
        self,
        timeout_seconds: float,
        *,
        min_priority: int = 0,
        goes_on: Callable[[], bool] | None = None,
        prefix: str = "",
    ) -> bool:
        """Wait until a publish or another worker hints at work; False after the timeout.

        Hints carry no tier, so with `min_priority` this polls for a due group of that tier or above
        instead. Where `breaks_off`, the wait also ends soon after `goes_on` returns False.
        """
        if calls.validate_min_priority(min_priority):
            flow = self._poll_flow(timeout_seconds, min_priority, prefix, goes_on)
            return run_flow(flow, self._attempt, time.sleep)
        command = self._wait_command(timeout_seconds, prefix)
        longest = float(command[-1]) + SOCKET_TIMEOUT_SECONDS
        try:
            hint = self._execute(prefix or self.prefix, Node.wait, command, longest, goes_on)
        except ANY as error:
            raise translated(error) from error
        return hint is not None

    @property
    def breaks_off(self) -> bool:
        """Whether a wait for hints can be broken off."""
        return self._first.direct is not None

    def perform(self, call: ScriptCall[T]) -> T:
        """Send a call and decode its reply; repeat it when a reply was lost, if harmless.

        It waits for the end of a failover. Raises OutcomeUnknown when a repeated settlement finds
        the lease gone.
        """
        began = time.monotonic()
        try:
            return self._attempt(call)
        except ServerUnavailable as error:
            return run_flow(self._repeated(call, error, began), self._attempt, time.sleep)

    def begin(self, call: ScriptCall[T]) -> Callable[[], T]:
        """Send a call; what is returned waits for its reply, decodes it, and raises any error.

        So the caller can do something else while the server is at it. Nothing is repeated, and no
        failover is waited for.
        """
        if self._confirmation(call):
            return partial(self._attempt, call)
        try:
            reply = self._begin(call.prefix, ("EVALSHA", self._script(call).sha, *operands(call)))
        except (*ANY, GroupQueueError) as error:  # an embedded server that does not start is ours
            reply = partial(_fail, error)
        return lambda: call.decode(self._evaluate(call, reply))

    def close(self) -> None:
        """Close the connections; the transport opens new ones if it is used again."""
        forks.check()
        for node in (self._first, *self._nodes.values()):
            node.close()

    def close_idle(self) -> None:
        """Close the connections that no call is using."""
        forks.check()
        for node in (self._first, *self._nodes.values()):
            node.close_idle()

    def _new_node(self, client: Any) -> Node:
        return Node(own_client(client, patient=self._patient), in_cluster=bool(self.cluster))

    def _attempt(self, call: ScriptCall[T]) -> T:
        return call.decode(self._evaluate(call))

    def _evaluate(self, call: ScriptCall[Any], reply: Callable[[], Any] | None = None) -> Any:
        """Return the server's reply to a script; `reply` gives that to what was sent before."""
        script, confirmation = self._script(call), self._confirmation(call)
        if self._health.outages and not reply:
            self._reject_frozen_server(call)
        began = time.monotonic()
        try:
            try:
                if reply:
                    result = reply()
                else:
                    command = ("EVALSHA", script.sha, *operands(call))
                    result = self._execute(call.prefix, Node.ask, command, confirmation)
            except NO_SCRIPT:
                command = ("EVAL", script.source, *operands(call))
                result = self._execute(call.prefix, Node.ask, command, confirmation)
        except Unconfirmed:
            self._health.record_success(self.node_of(call.prefix))
            raise
        except ANY as error:
            self._record_error(None, call.prefix, error, began)
            raise translated(error) from error
        if self._health.outages:
            self._health.record_success(None)
        return result

    def _execute(self, prefix: str, method: Callable[..., Any], *given: Any) -> Any:
        """Call a method of the node that has a shard."""
        forks.check()
        if (cluster := self.cluster) is None:
            return method(self._first, *given)
        for _ in range(MOST_REDIRECTIONS):
            address = self._primary(cluster, prefix)
            self._reject_frozen_node(address)
            with self._visiting(cluster, address, prefix):
                return method(self._node(cluster, address), *given)
        raise NotReached(NO_AGREEMENT)

    def _begin(self, prefix: str, command: Command) -> Callable[[], Any]:
        """Send a command to the node that has a shard; what is returned gives the reply."""
        forks.check()
        if (cluster := self.cluster) is None:
            return self._first.begin(command)
        address = self._primary(cluster, prefix)
        self._reject_frozen_node(address)
        began = time.monotonic()
        try:
            reply = self._node(cluster, address).begin(command)
        except ANY as error:
            cluster.note_failure(address, error)
            self._record_error(address, prefix, error, began)
            raise

        def finish() -> Any:
            with self._visiting(cluster, address, prefix):
                return reply()
            return self._execute(prefix, Node.ask, command)

        return finish

    def _primary(self, cluster: Cluster, prefix: str, *, anew: bool = False) -> Address:
        """Return where a shard is; ask the cluster if that is in doubt."""
        if address := cluster.trusted_primary(prefix, anew=anew):
            return address
        search = Search(cluster, prefix, self._health.is_frozen)
        for address, quick in search:
            with self._asking(search, address, quick=quick):
                cluster.learn(address, self._node(cluster, address, quick=quick).ask(SLOTS))
        for node in self._departed(cluster):
            node.close_idle()
        return search.result()


def _fail(error: Exception) -> Any:
    raise error
