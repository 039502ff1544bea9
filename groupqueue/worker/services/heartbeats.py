"""How does a worker tell its queues that it is alive, what it is at and what it has handled?

With each heartbeat dead letters are thrown away that DEAD_RETENTION does not keep. Between them
periodic messages are published.

Shard 0 gets every heartbeat, and so does a shard where the worker has leases. The others get them
in turn: see worker.dispatch.shard_assignment.
"""

from __future__ import annotations

import contextlib
import logging
import math
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING

from groupqueue.conf.schema import Retention
from groupqueue.core import calls
from groupqueue.core.histogram import encode_stats
from groupqueue.core.inspection.snapshot import encode_running
from groupqueue.exceptions import GroupQueueError, WrongShards
from groupqueue.handlers import registered
from groupqueue.transport.redis import RedisTransport
from groupqueue.worker.leases import LeaseRenewer
from groupqueue.worker.logs import OutageLogger, place
from groupqueue.worker.metrics import HandlerMetrics
from groupqueue.worker.services.scheduler import Scheduler
from groupqueue.worker.shard_threads import ShardThreads

if TYPE_CHECKING:
    from groupqueue.worker.dispatch.dispatcher import Dispatcher

log = logging.getLogger("groupqueue.worker")

HEARTBEAT_SECONDS = 5.0
# A worker that has been silent for twelve heartbeats is forgotten.
REGISTRY_TTL_MS = 60_000
# Of the messages that handlers are at: the longest running ones are worth a look.
MOST_RUNNING = 10
# Of 500 letters or so each: renewals must not wait for long.
MOST_TRIMS_PER_BEAT = 10


class HeartbeatSender:
    """Says in every queue's registry that this worker is alive, and does what the answers ask for.

    Called by the lease keeper's thread, so on its connections.
    """

    def __init__(
        self,
        worker_id: str,
        transports: Mapping[str, RedisTransport],
        outages: Mapping[tuple[str, int], OutageLogger],
        *,
        dispatcher: Dispatcher,
        renewer: LeaseRenewer,
        describe: Callable[[], dict[str, str | int]],
        metrics: Mapping[str, HandlerMetrics],
        on_unknown_schema: Callable[[int | str], None],
        on_wrong_shards: Callable[[WrongShards], None],
        begin_job: Callable[[str, str], None],
        send_signal: Callable[..., None],
        report: Callable[[dict[str, object]], None],
    ) -> None:
        """`report` tells the supervisor."""
        self._worker_id = worker_id
        self._transports = transports
        self._outages = outages
        self._pump = dispatcher
        self._keeper = renewer
        self._describe = describe
        self._on_wrong_shards = on_wrong_shards
        self._work = metrics
        self._on_unknown_schema = on_unknown_schema
        self._begin_job = begin_job
        self._ticking = {
            name: Scheduler(name, transport, send_signal=send_signal)
            for name, transport in transports.items()
        }
        self._report = report
        self._clocks_back_ms: dict[tuple[str, int], int] = {}
        self._errands = ShardThreads("heartbeat")
        self._served = dict.fromkeys(transports, 0)
        """How many shards of each queue were served at the last heartbeat."""
        self._grown: dict[str, int] = {}
        """The most shards that a queue has had, where that is more than its setting."""
        self._due = 0.0

    def beat_if_due(self) -> None:
        """Beat if the last time is long enough ago; to be called at least once a second."""
        for metrics in self._work.values():
            metrics.add_up()
        rounds = self._pump.rounds
        has_changed = any(len(rounds[name].active) != told for name, told in self._served.items())
        if has_changed or time.monotonic() >= self._due:
            self._beat()
        self.tick(wait=False)

    def tick(self, *, wait: bool = True) -> None:
        """Publish the periodic messages that are due; any thread may call this."""
        for ticking in list(self._ticking.values()):
            ticking.publish_due(wait=wait)

    def enter(self) -> None:
        """Send the first heartbeats, and wait for what the answers say."""
        self._beat()
        self._errands.finish()

    def depart(self) -> None:
        """Take this worker out of the registries."""
        self._errands.finish()
        errands = ShardThreads("deregistration")
        for name, queue in self._pump.rounds.items():
            for shard in range(len(queue.clients)):
                errands.run(name, shard, partial(self._depart_from, name, shard))
        errands.finish()

    def _beat(self) -> None:
        """Enter this worker in the registries, or keep it there."""
        self._due = time.monotonic() + HEARTBEAT_SECONDS
        leased = self._keeper.by_shard()
        for name, queue in self._pump.rounds.items():
            former, self._served[name] = self._served[name], len(queue.active)
            self._note_growth(name)
            visits = queue.assignment.next_heartbeat_shards()
            for shard in range(max(former, self._served[name])):
                if shard >= self._served[name]:
                    self._errands.run(name, shard, partial(self._depart_from, name, shard))
                elif not shard or shard in visits or (name, shard) in leased:
                    self._errands.run(name, shard, partial(self._beat_in, name, shard))

    def _beat_in(self, name: str, shard: int) -> None:
        transport, shards = self._transports[name], self._pump.rounds[name].config.shards
        if shard >= shards.layout.in_use:
            return
        fields = self._fields(name, shard)
        heartbeat = partial(
            calls.heartbeat, worker_id=self._worker_id, fields=fields, kept_ms=REGISTRY_TTL_MS
        )
        try:
            answer = calls.run_flow(shards.at(shard, heartbeat), transport.perform, time.sleep)
            if not shard:
                self._tell_work(name, transport)
            if answer.unhandled:
                self._adopt(transport, shards.prefix(shard))
        except WrongShards as error:
            self._on_wrong_shards(error)
            self._ticking.pop(name, None)
            if not self._keeper.is_idle:  # While it drains, it must not pass for dead.
                with contextlib.suppress(GroupQueueError):
                    transport.perform(heartbeat(shards.prefix(shard)))
        except GroupQueueError as error:
            self._outages[name, shard].failed(error)
        else:
            self._outages[name, shard].answered()
            self._act_on(answer, name, shard)

    def _fields(self, name: str, shard: int) -> dict[str, str | int]:
        """Describe this worker; shard 0 hears of the running handlers of all shards."""
        among = self._keeper.by_shard().get((name, shard), []) if shard else None
        longest = [each for each in self._keeper.running(among) if each[0].queue == name]
        fields = self._describe()
        fields["shards"] = self._served[name]
        fields["running"] = encode_running(
            (delivery.topic, delivery.group, seconds)
            for delivery, seconds in longest[:MOST_RUNNING]
        )
        if not shard:
            fields |= self._pump.rounds[name].get_peer_fields(is_idle=self._pump.has_free_thread)
        return fields

    def _act_on(self, answer: calls.Heartbeat, name: str, shard: int) -> None:
        queue = self._pump.rounds[name]
        self._watch_clock(name, shard, answer.clock_back_ms)
        if isinstance(answer.schema, str) or answer.schema > calls.SCHEMA_VERSION:
            self._on_unknown_schema(answer.schema)
            self._ticking.pop(name, None)
            return
        if not shard:
            for job_id in answer.jobs:
                self._begin_job(name, job_id)
            self._note_growth(name)
            for client in queue.update_from_heartbeat(answer):
                self._pump.wake(client)
            if queue.config.shards.layout.in_use != len(queue.active):
                self._pump.wake()
        if queue.config.dead_retention != Retention():
            self._trim(name, shard)

    def _note_growth(self, name: str) -> None:
        """Tell the supervisor of further shards, where it would have to end leases."""
        shards = self._pump.rounds[name].config.shards
        if shards.layout.in_use > self._grown.get(name, shards.setting):
            self._grown[name] = shards.layout.in_use
            self._report({"shards": dict(self._grown)})

    def _depart_from(self, name: str, shard: int) -> None:
        transport, shards = self._transports[name], self._pump.rounds[name].config.shards
        try:
            if not shard:
                self._tell_work(name, transport)
            transport.perform(calls.depart(shards.prefix(shard), self._worker_id))
        except GroupQueueError as error:
            self._outages[name, shard].failed(error)

    def _tell_work(self, name: str, transport: RedisTransport) -> None:
        """Tell what was handled since the last time; if the server does not answer, it is not told
        again: it might count twice."""
        metrics = self._work[name].take()
        for topic, figures in metrics:
            self._report({"work": (name, topic, encode_stats(figures))})
        for chunk in calls.chunked(metrics, calls.MAX_TOPICS_PER_CALL):
            transport.perform(calls.report(transport.prefix, chunk))

    def _adopt(self, transport: RedisTransport, prefix: str) -> None:
        """Let groups go on that other workers have parked for want of a handler that is here."""
        topics, cursor = list(registered()), ""
        while topics and cursor != "0":
            step = transport.perform(calls.adopt(prefix, topics, cursor or "0"))
            cursor = step.cursor

    def _watch_clock(self, name: str, shard: int, back_ms: int) -> None:
        """Tell once of each time that a server's clock goes back."""
        if back_ms and back_ms != self._clocks_back_ms.get((name, shard)):
            log.warning(
                "the clock of the server of %s went back by %.0f seconds",
                place(name, shard),
                back_ms / 1000,
                extra={
                    "action": "clock_went_back",
                    "queue": name,
                    "shard": shard,
                    "seconds": back_ms / 1000,
                },
            )
        self._clocks_back_ms[name, shard] = back_ms

    def _trim(self, name: str, shard: int) -> None:
        """Throw the dead letters of a shard away that it is not to keep, never silently."""
        config = self._pump.rounds[name].config
        retention, layout = config.dead_retention, config.shards.layout
        # While letters move, a shard may have its part by either number.
        parts = min(layout.shards, layout.former) if layout.is_changing else layout.shards
        most = retention.max_count
        transport, age, trimmed = self._transports[name], retention.max_age_seconds, 0
        call = calls.trim(
            config.shards.prefix(shard),
            max_age_ms=None if age is None else calls.to_milliseconds(age, "age"),
            max_count=None if most is None else math.ceil(most / parts),
        )
        fields = {"action": "dead_letters_trimmed", "queue": name, "shard": shard}
        try:
            for _ in range(MOST_TRIMS_PER_BEAT):
                if not (gone := transport.perform(call)):
                    break
                trimmed += gone
        except GroupQueueError as error:
            log.warning("dead letters could not be thrown away: %s", error, extra=fields)
        if trimmed:
            log.warning(
                "%s dead letters of %s were thrown away, as DEAD_RETENTION says",
                trimmed,
                place(name, shard),
                extra=fields | {"letters": trimmed},
            )
