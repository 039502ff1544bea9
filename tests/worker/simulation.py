"""A seeded simulation of worker processes that uses no threads and never sleeps.

The lease table, the planner, the shard clients and the Lua scripts are real. This module replaces
the dispatcher's loop and the handler threads with small steps that run in random order. The worker
and the scripts both read simulated clocks, so a seed always produces the same run.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable
from functools import partial
from typing import Any

import redis

from groupqueue import conf, publish
from groupqueue.core import calls
from groupqueue.exceptions import HandlerTimeout, Reject, Retry, ServerUnavailable, Snooze
from groupqueue.transport.connections import get_transport
from groupqueue.worker import shutdown, timeouts
from groupqueue.worker.call import HandlerCall
from groupqueue.worker.dispatch.planner import Planner
from groupqueue.worker.dispatch.shard_client import ShardClient
from groupqueue.worker.execution import executor
from groupqueue.worker.execution.preparation import finish_call
from groupqueue.worker.lease_renewal import mark_lost, release_all
from groupqueue.worker.lease_table import LeaseTable
from groupqueue.worker.leases import FINISHED, PREPARING, OwnedLease, Source
from groupqueue.worker.options import ClaimShares, WorkerOptions
from groupqueue.worker.scoreboard import Activity
from tests.worker.simulation_checks import Message, Oracle, check_table

CLOCK_KEY = "simulated-clock"
START_US = 4_000_000_000_000_000
# Locks also expire in real time, so this must be longer than a run on a slow machine.
VISIBILITY_SECONDS = 600.0
MAX_DRAIN_STEPS = 5_000
# Messages that may be superseded don't slow down publishing, so hundreds can pile up. If some of
# them kill the decoder, most of the others are only handled after crashes, and one at a time.
MAX_DRAIN_STEPS_PER_MESSAGE = 50


class Broken(Exception):
    """The error that a "failing" message always raises."""


class ProcessEnded(BaseException):
    """Ends the current step, because the simulated process no longer exists."""


HANDLER_OPTIONS: dict[str, dict[str, Any]] = {
    "plain": {},
    "batch": {"batch": 3},
    "batch_window": {"batch": 3, "window": 300},
    "across": {"batch": 6, "across_groups": True},
    "across_window": {"batch": 4, "across_groups": True, "window": 300},
    "coalesce": {"coalesce": True},
    "coalesce_window": {"coalesce": True, "window": 300},
    "one_crash": {"max_crashes": 1},
    "one_crash_batch": {"max_crashes": 1, "batch": 3},
}
BAD_KINDS = (
    *("rejecting", "failing", "corrupt", "hanging"),
    *("kills_decoding", "kills_validation", "kills_handler"),
)


class Clock:
    """Replaces the `time` module in the worker's modules."""

    now = 1000.0

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        raise AssertionError(f"the worker slept for {seconds} s")


class Simulation:
    """A queue, its worker processes and the faults that affect them."""

    def __init__(self, seed: int, client: redis.Redis, clock: Clock, shards: int) -> None:
        self.random = rng = random.Random(seed)
        self.client, self.clock = client, clock
        self.config, self.transport = conf.get_config("default"), get_transport("default")
        self.prefixes = [self.config.shards.prefix(shard) for shard in range(shards)]
        self.oracle = Oracle(client, self.config)
        self.has_faults = True
        self.trace: list[str] = []
        # Each run uses only some of the features, so that their rarer combinations occur.
        self._topics = rng.sample(sorted(HANDLER_OPTIONS), rng.choice([1, 1, 2, 3, 9]))
        self._bad_kinds = rng.sample(BAD_KINDS, rng.choice([1, 2, 7]))
        self._groups = [f"g{number}" for number in range(rng.choice([2, 5, 8]))]
        self._fault_rate = rng.choice([0.3, 1, 3])
        self._numbers = itertools.count()
        client.set(CLOCK_KEY, START_US)
        self.processes = [self._start_process() for _ in range(rng.choice([1, 1, 2]))]
        self.processes.append(self._start_process(is_isolated=True))
        self.current = self.processes[0]

    def run(self, steps: int) -> None:
        """Run random steps with faults, then without faults until the queue is empty."""
        try:
            for _ in range(steps):
                self._step()
            self.has_faults = False
            limit = max(MAX_DRAIN_STEPS, MAX_DRAIN_STEPS_PER_MESSAGE * self.oracle.published)
            for _ in range(limit):
                if not any(len(process.table) for process in self.processes):
                    if not any(self.client.exists(f"{p}:ready:0") for p in self.prefixes):
                        self.oracle.check_drained()
                        return
                    if not self._is_any_group_due():
                        self.pass_time(400)
                self._step()
            raise AssertionError(f"the queue did not drain in {limit} steps")
        finally:
            for process in self.processes:
                process.table.scoreboard.close()

    def is_fault(self, probability: float) -> bool:
        return self.has_faults and self.random.random() < probability * self._fault_rate

    def choose(self, weights: dict[Callable[[], None], float]) -> None:
        """Run one of the steps."""
        [step] = self.random.choices(list(weights), list(weights.values()))
        self.trace.append(f"{self.current.worker_id} {step.__name__}")
        step()

    # Steps ----------------------------------------------------------------------------------

    def publish(self) -> None:
        rng, topic = self.random, self.random.choice(self._topics)
        for group in rng.sample(self._groups, rng.randint(1, min(4, len(self._groups)))):
            for _ in range(rng.choice([1, 1, 2, 4])):
                kind = rng.choice(self._bad_kinds) if rng.random() < 0.12 else "healthy"
                message_id = publish(topic, kind, group=group, on_commit=False)
                self.oracle.record_publish(message_id, Message(group, topic, kind))
        for process in self.processes:
            process.wake()

    def pass_time(self, seconds: float = 0) -> None:
        """Renew the leases, then advance both clocks. A long stall makes all leases expire."""
        is_stall = self.is_fault(0.02)
        seconds = 700 if is_stall else seconds or self.random.choice([0.5, 0.5, 1, 2.5, 10, 400])
        for process in self.processes:
            process.renew()
        self.clock.now += seconds
        now_ms = self.client.incrby(CLOCK_KEY, int(seconds * 1_000_000)) / 1000
        for prefix in self.prefixes:
            for group in self.client.hkeys(f"{prefix}:holders"):
                if self.client.zscore(f"{prefix}:ready:0", group) <= now_ms:
                    self.oracle.expire(prefix, group.decode())

    def expire_lease(self, owned: OwnedLease | None = None) -> None:
        """End a lease in Redis, without its holder noticing."""
        owned = owned or self.random.choice(self.current.table.all())
        if self.oracle.is_valid(owned):
            prefix, now_ms = owned.source.prefix, int(self.client.get(CLOCK_KEY)) / 1000
            self.oracle.expire(prefix, owned.lease.group)
            self.client.zadd(f"{prefix}:ready:0", {owned.lease.group: now_ms})

    # The project's code ---------------------------------------------------------------------

    def decode(self, kind: str) -> None:
        if kind == "kills_decoding":
            self.current.kill(is_poison=True)
        if kind == "corrupt":
            raise ValueError("corrupt")

    def validate(self, kind: str) -> str:
        if kind == "kills_validation":
            self.current.kill(is_poison=True)
        return kind

    def handle(self, argument: Any) -> None:
        """Handle messages either in one transaction, or acknowledging each in turn."""
        rng, is_batch = self.random, isinstance(argument, list)
        deliveries = argument if is_batch else [argument]
        acknowledges = is_batch and (deliveries[0].is_acknowledged or rng.random() < 0.4)
        for delivery in (delivery for delivery in deliveries if not delivery.is_acknowledged):
            if delivery.lease_lost:
                return
            if self.is_fault(0.04):
                raise rng.choice([ValueError(), ConnectionError(), Retry(delay=1), Snooze(1)])
            if error := {"rejecting": Reject, "failing": Broken, "hanging": HandlerTimeout}.get(
                delivery.payload
            ):
                raise error("as expected")
            if acknowledges:
                delivery.acknowledge()
                self.oracle.record_handled([delivery])
        self.oracle.record_handled(deliveries)

    # Helpers --------------------------------------------------------------------------------

    def _step(self) -> None:
        steps = {p: p.get_dispatcher_steps() | p.get_handler_steps() for p in self.processes}
        activity = [1 + sum(weights.values()) for weights in steps.values()]
        [process] = self.random.choices(self.processes, activity)
        self.current, weights = process, steps[process]
        weights[self.pass_time] = 0.5
        if self.has_faults:
            weights[self.publish] = 1 if self.oracle.unfinished < 15 else 0.1
            rate = self._fault_rate
            weights |= {process.stop: rate / 20, process.close: rate / 15}
            if len(process.table):
                weights |= {process.kill: rate / 6, process.lose_host: rate / 12}
                weights |= {self.expire_lease: rate / 8, process.give_up_lease: rate / 10}
        try:
            self.choose(weights)
        except ProcessEnded:
            process.table.scoreboard.close()
            self.processes[self.processes.index(process)] = self._start_process(
                is_isolated=process.is_isolated
            )
        else:
            check_table(process.table, process.planner, process.leases, self.oracle.begun)
            self.oracle.check_settlements(process.table.all())

    def _start_process(self, *, is_isolated: bool = False) -> Process:
        return Process(self, f"worker-{next(self._numbers)}", is_isolated=is_isolated)

    def _is_any_group_due(self) -> bool:
        now_ms = int(self.client.get(CLOCK_KEY)) / 1000
        return any(self.client.zcount(f"{p}:ready:0", "-inf", now_ms) for p in self.prefixes)


class Process:
    """A worker process. Its steps call the table and planner under the dispatcher's conditions."""

    def __init__(self, simulation: Simulation, worker_id: str, *, is_isolated: bool) -> None:
        self.worker_id, self.is_isolated = worker_id, is_isolated
        self.leases: list[OwnedLease] = []
        """Every lease that the process has held."""
        self._simulation, self._oracle = simulation, simulation.oracle
        self._random = rng = simulation.random
        self.table = LeaseTable(
            concurrency=1 if is_isolated else rng.choice([1, 2, 4]),
            max_messages=rng.choice([None, None, None, 7]),
        )
        self.planner = Planner(
            self.table, use_windows=rng.random() < 0.8, runs_suspects=is_isolated
        )
        self._spare = 0 if is_isolated else rng.choice([0, 2, 6])
        self._is_stopping = self._keeps_splits = False
        config, max_batch = simulation.config, rng.choice([None, None, 4])
        self._clients = [
            ShardClient(
                Source(
                    config, shard, VISIBILITY_SECONDS, max_batch=max_batch, is_isolated=is_isolated
                ),
                self,
                self.table,
                worker_id=worker_id,
                shares=ClaimShares(WorkerOptions(queues=(config.name,)), config),
            )
            for shard in range(len(simulation.prefixes))
        ]

    def get_dispatcher_steps(self) -> dict[Callable[[], None], float]:
        table = self.table
        if not len(table) and (self._is_stopping or table.messages_left == 0):
            return {self.close: 10}
        return {
            self.fetch: 6 if self._get_due_clients() else 0,
            self.plan: 8 if table.claimed else 0,
            self.update: 5 if self._is_planning() else 0.3 * bool(len(table)),
            self.give_back_queued: 0.5 if table.queued else 0,
            self.reconnect: 4 if any(client.is_unavailable for client in self._clients) else 0,
        }

    def get_handler_steps(self) -> dict[Callable[[], None], float]:
        table, begun = self.table, sum(bool(call.started_at) for call in self.table.running)
        return {
            self.start_call: (10 if len(table.running) < table.concurrency else 1)
            * bool(table.queued),
            self.begin_call: 10 if begun < len(table.running) else 0,
            self.acknowledge: 1 if begun else 0,
            self.finish_call: 7 if begun else 0,
        }

    # The dispatcher -------------------------------------------------------------------------

    def fetch(self) -> None:
        client = self._random.choice(self._get_due_clients())
        self._fetch(client, self._get_groups_wanted(), self.table.messages_left)

    def plan(self) -> None:
        if self.table.claimed:
            client = self._clients[self.table.claimed[0].source.shard]
            for owned in self.table.claimed if self.is_isolated else ():
                self._oracle.record_suspect(owned)
            client.run(self.planner.plan(client.extender))
            self._queue_calls()

    def update(self) -> None:
        table, planner = self.table, self.planner
        if planner.batcher.gathering_from:
            self._gather()
        if planner.update(self._simulation.clock.now):
            for client in self._get_due_clients():
                self._fetch(client, 0, table.messages_left)
        if self._is_stopping:
            planner.give_back(keep_splits=self._keeps_splits)
            table.give_back_queued(keep_splits=self._keeps_splits)
        self._queue_calls()

    def give_back_queued(self) -> None:
        self.table.give_back_queued(keep_splits=True)

    def reconnect(self) -> None:
        for client in self._clients:
            if client.is_unavailable:
                client.recover()
                client.is_unavailable = False

    def stop(self) -> None:
        self._is_stopping, self._keeps_splits = True, self._random.random() < 0.5

    def wake(self) -> None:
        for client in self._clients:
            client.next_due = 0.0

    def _is_planning(self) -> bool:
        return (
            self._is_stopping
            or bool(self.planner.batcher.gathering_from)
            or not self.planner.may_claim
        )

    def _get_groups_wanted(self) -> int:
        if self._is_stopping or not self.planner.may_claim:
            return 0
        if self.is_isolated and any(c.source.finished for c in self._clients if c.is_connected):
            return 0
        return self.table.clamp(self.table.concurrency + self._spare - self.table.load)

    def _get_due_clients(self) -> list[ShardClient]:
        now, groups = self._simulation.clock.now, self._get_groups_wanted()
        return [
            client
            for client in self._clients
            if not client.is_unavailable
            if client.source.finished or (groups and self._has_work(client, now))
        ]

    def _has_work(self, client: ShardClient, now: float) -> bool:
        if self.is_isolated:
            return bool(self._simulation.client.exists(f"{client.source.prefix}:quarantine"))
        return client.next_due <= now

    def _fetch(self, client: ShardClient, groups: int, max_messages: int | None) -> None:
        table = self.table
        if client.is_unavailable:
            return
        if table.claimed and table.claimed[0].source is not client.source:
            self.plan()
        with self._oracle.ending(list(client.source.finished)):
            fetch = client.start_fetch(groups, groups, max_messages)
        self.plan()  # The previous leases are planned while the reply is in transit.
        client.finish_fetch(fetch)
        self.leases += table.claimed
        if table.messages_left is not None:
            self.plan()

    def _gather(self) -> None:
        table, batcher = self.table, self.planner.batcher
        while not self._is_stopping:
            if groups := table.clamp(batcher.next_claim(table.claimed)):
                room, count = table.clamp(batcher.room - len(table.claimed)), len(self.leases)
                for client in self._clients:
                    if len(self.leases) == count:
                        self._fetch(client, groups, room)
                if len(self.leases) == count:
                    break
            elif table.claimed:
                self.plan()
            else:
                break
        self.plan()
        batcher.stop_gathering()

    def _queue_calls(self) -> None:
        self.table.enqueue(self.planner.take_ready(self._spare))

    # The handler threads --------------------------------------------------------------------

    def start_call(self) -> None:
        call = self.table.start_next()
        if call and not call.may_start(is_stopping=self._is_stopping):
            self.table.withdraw(call)

    def begin_call(self) -> None:
        call = self._random.choice([call for call in self.table.running if not call.started_at])
        self._oracle.record_begin(call)
        self.table.begin(call)

    def acknowledge(self) -> None:
        call = self._pick_begun()
        delivery = next((item for item in call.deliveries if not item.is_acknowledged), None)
        if call.handler.batch and delivery and delivery.payload == "healthy":
            delivery.acknowledge()
            self._oracle.record_handled([delivery])

    def finish_call(self) -> None:
        call = self._pick_begun()
        kinds = (delivery.payload for delivery in call.deliveries)
        kind = next((kind for kind in kinds if kind != "healthy"), "")
        if kind == "kills_handler":
            self.kill(is_poison=True)
        if kind == "hanging":
            call.timeout = HandlerTimeout()
            if self._random.random() < 0.6:  # Otherwise it is cancelled, like an async handler.
                self.close()
        result = executor.invoke(call, None, lambda: None, (Exception,))
        finish_call(self.table, call, result, is_stopping=self._is_stopping)

    def _pick_begun(self) -> HandlerCall:
        return self._random.choice([call for call in self.table.running if call.started_at])

    # Renewal and exit -----------------------------------------------------------------------

    def renew(self) -> None:
        for client in self._clients:
            source = client.source
            due = [h for h in self.table.all() if h.source is source and not h.is_lost]
            ended = due and self._simulation.transport.renew(
                [owned.lease for owned in due], VISIBILITY_SECONDS, prefix=source.prefix
            )
            lost = [owned for owned in due if owned.lease in ended]
            self.table.renew(set(due).difference(lost), self._simulation.clock.now)
            mark_lost(self.table, [owned for owned in lost if owned.state < FINISHED])

    def give_up_lease(self) -> None:
        """Lose a lease that Redis still holds, as when the replies to its renewals are lost."""
        mark_lost(self.table, [self._random.choice(self.table.all())])

    def close(self) -> None:
        """Exit at once, as after a timeout or a second signal. The supervisor then cleans up."""
        table, transport = self.table, self._simulation.transport
        sources = [client.source for client in self._clients]
        stuck = [owned for call in table.running if call.timeout for owned in call.leases]
        with self._oracle.ending(table.all()) as ending, table.closing() as settlements:
            assert table.start_next() is None
            finished = {owned: owned.settlement for owned in settlements if owned.settlement}
            ending.settlements = {
                owned: settlement
                for owned, settlement in settlements.items()
                if owned in finished or (owned.started and owned not in stuck)
            }
            records = []
            for owned in stuck:
                entry = table.scoreboard.read(owned.offset)
                record = partial(timeouts.record, is_cause=entry.activity is Activity.RUNNING)
                records.append((owned.source, record(owned.source.prefix, entry, HandlerTimeout())))
            release_all(self.worker_id, {"default": transport}, sources, finished, records)
            for owned, settlement in ending.settlements.items():
                interruption = shutdown._describe_interruption(owned, settlement)
                rates = owned.source.queue.rates
                transport.perform(interruption.settle(owned.source.prefix, self.worker_id, rates))
        self.kill()

    def kill(self, *, is_poison: bool = False) -> None:
        """Die, and let the supervisor end the leases according to the scoreboard."""
        simulation, oracle, leases = self._simulation, self._oracle, self.table.all()
        simulation.trace.append(f"{self.worker_id} died")
        oracle.check_settlements(leases)
        entries = self.table.scoreboard.read_all()
        started = [owned for owned in leases if owned in oracle.begun or owned.state is PREPARING]
        unstarted = [owned for owned in leases if owned not in started and oracle.is_valid(owned)]
        for owned in filter(oracle.is_valid, started):
            # Another message may only run beside a suspect that can't be settled during an outage.
            token = 0 if is_poison and owned.state is not FINISHED else owned.lease.token
            oracle.record_crash(owned.source.prefix, owned.lease.group, token)
        for shard, prefix in enumerate(simulation.prefixes):
            tokens = [entry.token for entry in entries if entry.shard == shard]
            simulation.transport.recover(
                self.worker_id,
                0,
                calls.worker.ALL_FETCHES,
                is_dead=True,
                prefix=prefix,
                started=tokens,
            )
        for owned in unstarted:
            oracle.check_uncharged(owned)
        raise ProcessEnded

    def lose_host(self) -> None:
        """Die together with the supervisor, so that the leases have to expire."""
        if self._random.random() < 0.8:  # Otherwise the groups are blocked for most of the run.
            for owned in self.table.all():
                self._simulation.expire_lease(owned)
        raise ProcessEnded

    # The transport of the shard clients -----------------------------------------------------

    def begin(self, call: calls.ScriptCall[Any]) -> Callable[[], Any]:
        """Run a script, unless the request is lost. Return a function that waits for the reply."""
        simulation, reply = self._simulation, None
        is_lost = simulation.is_fault(0.015 if call.script == "fetch" else 0.05)
        if not is_lost or self._random.random() < 0.7:
            reply = simulation.transport.perform(call)
        simulation.trace.append(f"    {call.script}{' (lost)' if is_lost else ''}")
        if call.script == "fetch":
            self._oracle.record_fetch(reply)

        def get_reply() -> Any:
            weights = self.get_handler_steps()
            if any(weights.values()) and self._random.random() < 0.3:
                simulation.choose(weights)
            if simulation.is_fault(0.002 if call.script == "fetch" else 0.015):
                self._random.choice([self.kill, self.lose_host, self.close])()
            if is_lost:
                raise ServerUnavailable("simulated network failure")
            return reply

        return get_reply

    def recover(self, *arguments: Any, **options: Any) -> int:
        return self._simulation.transport.recover(*arguments, **options)
