"""The invariants that `simulation` checks after each step."""

from __future__ import annotations

import contextlib
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

import redis

from groupqueue.conf import QueueConfig
from groupqueue.core.calls import FetchResult, Settlement
from groupqueue.core.delivery import Delivery
from groupqueue.handlers import registered
from groupqueue.worker.call import HandlerCall
from groupqueue.worker.dispatch.planner import Planner
from groupqueue.worker.lease_table import LeaseTable
from groupqueue.worker.leases import (
    CLAIMED,
    FINISHED,
    QUEUED,
    RUNNING,
    SETTLED,
    WAITING,
    OwnedLease,
)
from groupqueue.worker.scoreboard import Activity


def check_table(
    table: LeaseTable, planner: Planner, leases: Sequence[OwnedLease], begun: Collection[OwnedLease]
) -> None:
    """Check one process. `leases` are all that it has ever held."""
    assert table.all() == [owned for owned in leases if owned.state is not SETTLED]
    assert len(table.running) <= table.concurrency
    _check_containers(table, planner, leases)
    _check_counts(table, leases)
    _check_scoreboard(table, begun)
    _check_isolation(table)


@dataclass(eq=False)
class Message:
    """What has happened to a published message."""

    group: str
    topic: str
    kind: str
    is_handled: bool = False
    is_exhausted: bool = False
    has_crashed: bool = False
    has_crashed_alone: bool = False


@dataclass
class Ending:
    """The settlements that are being sent."""

    settlements: Mapping[OwnedLease, Settlement | None]
    has_run: bool = True
    reply: FetchResult | None = None


class Oracle:
    """Records what the handlers and faults did, and compares that with the data in Redis."""

    def __init__(self, client: redis.Redis, config: QueueConfig) -> None:
        self.begun: set[OwnedLease] = set()
        """The leases for which a handler has been called."""
        self._client, self._config = client, config
        self._messages: dict[str, Message] = {}
        self._groups: defaultdict[str, list[Message]] = defaultdict(list)
        self._settlements: dict[OwnedLease, Settlement] = {}
        self._suspects: set[tuple[str, int]] = set()
        self._ending = Ending({})

    @property
    def published(self) -> int:
        return len(self._messages)

    @property
    def unfinished(self) -> int:
        return sum(not self._is_finished(message) for message in self._messages.values())

    def is_valid(self, owned: OwnedLease) -> bool:
        return self._get_token(owned.source.prefix, owned.lease.group) == owned.lease.token

    def expire(self, prefix: str, group: str) -> None:
        """Delete a group's lock, which only expires in real time."""
        if token := self._get_token(prefix, group):
            self.record_crash(prefix, group, token)
            self._client.delete(f"{prefix}:lock:{group}")

    # Events ---------------------------------------------------------------------------------

    def record_publish(self, message_id: str, message: Message) -> None:
        self._messages[message_id] = message
        self._groups[message.group].append(message)

    def record_suspect(self, owned: OwnedLease) -> None:
        self._suspects.add((owned.source.prefix, owned.lease.token))

    def record_crash(self, prefix: str, group: str, token: int) -> None:
        """Record a counted crash. `token` is 0 if it must not be taken as evidence."""
        head = self._messages[self._get_ids(prefix, group)[0]]
        head.has_crashed = True
        head.has_crashed_alone |= (prefix, token) in self._suspects

    def record_handled(self, deliveries: Iterable[Delivery]) -> None:
        for delivery in deliveries:
            self._messages[delivery.id].is_handled = True

    def record_fetch(self, reply: FetchResult | None) -> None:
        """Record the server's reply to the current fetch, or None if the request was lost."""
        self._ending.has_run, self._ending.reply = reply is not None, reply

    def record_begin(self, call: HandlerCall) -> None:
        """Check that a call has the next messages of its groups, in order."""
        self.begun.update(call.leases)
        assert len(call.deliveries) <= (call.handler.batch or 1)
        assert {delivery.topic for delivery in call.deliveries} == {call.handler.topic}
        for owned in filter(self.is_valid, call.leases):
            group = owned.lease.group
            ids = [delivery.id for delivery in call.deliveries if delivery.group == group]
            assert ids == self._get_ids(owned.source.prefix, group)[owned.done :][: len(ids)]
            messages = self._groups[group]
            earlier = messages[: messages.index(self._messages[ids[0]])]
            assert all(map(self._is_finished, earlier)), "a message was overtaken"

    # Checks ---------------------------------------------------------------------------------

    def check_settlements(self, leases: Iterable[OwnedLease]) -> None:
        """Check that settlements never change, and only remove messages for a good reason."""
        for owned in leases:
            if owned in self._settlements:
                assert owned.settlement is self._settlements[owned], "a lease was settled twice"
            elif owned.settlement is not None:
                self._settlements[owned] = owned.settlement
                self._check_settlement(owned, owned.settlement)

    @contextlib.contextmanager
    def ending(self, leases: Sequence[OwnedLease]) -> Iterator[Ending]:
        """Check that the block ends the leases that are still valid, and what that costs them."""
        self.check_settlements(leases)
        valid = list(filter(self.is_valid, leases))
        ending = self._ending = Ending({owned: owned.settlement for owned in leases})
        yield ending
        for owned in valid if ending.has_run else ():
            if (settlement := ending.settlements.get(owned)) is None:
                continue
            assert not self.is_valid(owned), f"Redis rejected {settlement}"
            if owned.settlement is None:
                self._check_settlement(owned, settlement)
            if owned not in self.begun and settlement.outcome == "release":
                self.check_uncharged(owned)
                # A lease is delayed on purpose after a failed call to Redis, or if it is a suspect.
                if settlement.lease.id and not owned.lease.crashes:
                    assert self._get_place(owned, ending.reply) == float(owned.place)

    def check_uncharged(self, owned: OwnedLease) -> None:
        """Check that the delivery of a lease that has just ended wasn't counted."""
        prefix, group = owned.source.prefix, owned.lease.group
        assert not self.is_valid(owned)
        counted = int(self._client.hget(f"{prefix}:attempts", group) or 0)
        counted -= bool(self._get_token(prefix, group))  # The same fetch claimed it again.
        if self._get_ids(prefix, group)[0] == owned.lease.id:
            assert counted == owned.lease.deliveries - 1, "an unstarted lease was charged"
        else:  # The reply to `supersede` was lost.
            assert counted <= owned.lease.crashes

    def check_drained(self) -> None:
        assert all(map(self._is_finished, self._messages.values())), "a message was lost"
        for name in ("q", "lock", "holders", "attempts", "paused"):
            assert not self._client.keys(f"*}}:{name}") + self._client.keys(f"*}}:{name}:*")

    # Helpers --------------------------------------------------------------------------------

    def _check_settlement(self, owned: OwnedLease, settlement: Settlement) -> None:
        ids = [owned.lease.id, *(leased.id for leased in owned.lease.rest)]
        messages = [self._messages[message_id] for message_id in ids]
        assert all(message.is_handled for message in messages[: settlement.done])
        if owned not in self.begun and settlement.outcome == "release" and settlement.lease.id:
            assert settlement.unused == len(ids), "an unstarted lease used up rate allowance"
        if settlement.outcome == "crash":
            messages[settlement.done].has_crashed = True
        if settlement.outcome == "dead":
            message = messages[settlement.done]
            message.is_exhausted = True
            limit = registered()[message.topic].policy_for(self._config.policy).max_crashes
            is_excused = message.has_crashed_alone or (message.has_crashed and limit == 1)
            assert message.kind != "healthy" or (is_excused and settlement.value == "poison"), (
                f"a healthy message was exhausted: {message}, {settlement}"
            )

    def _is_finished(self, message: Message) -> bool:
        return message.is_handled or message.is_exhausted or self._has_successor(message)

    def _has_successor(self, message: Message) -> bool:
        """Return whether the next message in the group may supersede this one."""
        if not registered()[message.topic].coalesce:
            return False
        messages = self._groups[message.group]
        return any(m.topic == message.topic for m in messages[messages.index(message) + 1 :][:1])

    def _get_token(self, prefix: str, group: str) -> int:
        return int(self._client.get(f"{prefix}:lock:{group}") or 0)

    def _get_ids(self, prefix: str, group: str) -> list[str]:
        return [item[:32].decode() for item in self._client.lrange(f"{prefix}:q:{group}", 0, -1)]

    def _get_place(self, owned: OwnedLease, reply: FetchResult | None) -> float:
        for row, place in zip(reply.rows, reply.places, strict=True) if reply else ():
            if row[0] == owned.lease.key:
                return float(place)
        return self._client.zscore(f"{owned.source.prefix}:ready:0", owned.lease.group)


def _check_containers(table: LeaseTable, planner: Planner, leases: Sequence[OwnedLease]) -> None:
    containers = {
        CLAIMED: [table.claimed],
        WAITING: [
            *table.splits,
            *(call.leases for call in planner.batcher.waiting),
        ],
        QUEUED: [call.leases for call in table.queued],
        RUNNING: [call.leases for call in table.running],
        FINISHED: [source.finished for source in {owned.source for owned in leases}],
    }
    found = [(owned, state) for state, lists in containers.items() for c in lists for owned in c]
    assert Counter(found) == Counter((owned, owned.state) for owned in table.all())
    for owned in leases:
        is_parked = owned.state is SETTLED and owned.handler and owned.handler.window_ms
        assert is_parked or (owned.settlement is not None) == (owned.state >= FINISHED)


def _check_counts(table: LeaseTable, leases: Sequence[OwnedLease]) -> None:
    settlements = [owned.settlement for owned in leases if owned.settlement]
    assert table.processed == sum(settlement.done for settlement in settlements)
    assert table.failed == sum(s.outcome not in ("ack", "release") for s in settlements)
    claimed = sum(owned.state is CLAIMED for owned in leases)
    assert table.load == claimed + len(table.queued) + len(table.running)
    assert table.processed + table.failed <= table.charged
    if table.messages_left is not None:
        assert table.messages_left >= 0
    running = [
        delivery
        for call in table.running
        for delivery in call.deliveries
        if call.started_at and not delivery.is_acknowledged
    ]
    assert Counter(delivery for delivery, _ in table.get_running()) == Counter(running)


def _check_scoreboard(table: LeaseTable, begun: Collection[OwnedLease]) -> None:
    calls = {owned: call for call in table.running if call.started_at for owned in call.leases}
    started = [owned for owned in table.all() if owned in begun]
    assert len(table.scoreboard.read_all()) == len(started)
    for owned in started:
        entry, lease = table.scoreboard.read(owned.offset), owned.lease
        assert (entry.shard, entry.token) == (owned.source.shard, lease.token)
        assert (entry.key, entry.message_id) == (lease.key, lease.id)
        if call := calls.get(owned):
            is_only_head = [delivery.id for delivery in call.deliveries] == [lease.id]
            assert entry.activity is (Activity.RUNNING if is_only_head else Activity.RUNNING_OTHERS)
            assert (entry.started_at, entry.deadline) == (call.started_at, call.deadline)
            assert entry.label == call.handler.label
        elif owned.state is RUNNING and owned.done:  # Between two calls of a --batch lease.
            assert entry.activity in (Activity.PREPARING, Activity.RAN)
        else:
            assert entry.activity is Activity.RAN


def _check_isolation(table: LeaseTable) -> None:
    """While a message that is one crash from its limit runs, no other may be prepared or run."""
    for call in table.running:
        limit = call.handler.policy_for(call.queue.policy).max_crashes
        for suspect in (owned for owned in call.leases if owned.lease.crashes >= max(1, limit - 1)):
            assert len(call.deliveries) == 1
            others = [owned for owned in table.all() if owned is not suspect]
            assert all(owned.state is FINISHED for owned in others)
