"""Send heartbeats with a worker's status, running messages and metrics.

Each heartbeat also checks for lost data, and trims dead letters according to DEAD_RETENTION.
Periodic messages are published between heartbeats.

Shard 0 and any shard where the worker holds leases get every heartbeat. The other shards get
heartbeats in round-robin order; see `worker.dispatch.shard_assignment`.
"""

from __future__ import annotations

import contextlib
import logging
import math
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING

from groupqueue.common.time_formats import format_duration
from groupqueue.conf.schema import Retention
from groupqueue.core import calls
from groupqueue.core.display_names import to_label
from groupqueue.core.inspection.running_calls import MAX_RUNNING_IN_STATUS
from groupqueue.core.inspection.snapshot import encode_running
from groupqueue.core.inspection.snoozes import decode_snoozes
from groupqueue.core.topic_statistics import encode_stats
from groupqueue.core.validators import to_milliseconds
from groupqueue.exceptions import GroupQueueError, WrongShards
from groupqueue.handlers import registered
from groupqueue.transport.redis import RedisTransport
from groupqueue.worker.handler_metrics import HandlerMetrics
from groupqueue.worker.logs import OutageLogger, describe_shard
from groupqueue.worker.services.call_reports import build_report
from groupqueue.worker.services.data_loss import DataLossMonitor
from groupqueue.worker.services.periodic_scheduler import Scheduler
from groupqueue.worker.shard_threads import ShardThreads

if TYPE_CHECKING:
    from groupqueue.worker.dispatch.dispatcher import Dispatcher

log = logging.getLogger("groupqueue.worker")

HEARTBEAT_SECONDS = 5.0
# A worker is removed from the registry after twelve missed heartbeats.
REGISTRY_TTL_MS = 60_000
# Each trim deletes about 500 dead letters. The limit keeps it from delaying lease renewals.
MAX_TRIMS_PER_HEARTBEAT = 10


class HeartbeatSender:
    """Keeps this worker registered with each queue, and processes the heartbeat replies.

    Runs in the lease renewer's thread and shares its connections.
    """

    def __init__(
        self,
        worker_id: str,
        transports: Mapping[str, RedisTransport],
        outages: Mapping[tuple[str, int], OutageLogger],
        *,
        dispatcher: Dispatcher,
        describe: Callable[[], dict[str, str | int]],
        metrics: Mapping[str, HandlerMetrics],
        on_unknown_schema: Callable[[int | str], None],
        on_wrong_shards: Callable[[WrongShards], None],
        start_job: Callable[[str, str], None],
        send_signal: Callable[..., None],
        report: Callable[[dict[str, object]], None],
    ) -> None:
        """Initialise the sender. `report` is called to send status fields to the supervisor."""
        self._worker_id = worker_id
        self._transports = transports
        self._outages = outages
        self._dispatcher = dispatcher
        self._table = dispatcher.table
        self._describe = describe
        self._on_wrong_shards = on_wrong_shards
        self._metrics = metrics
        self._on_unknown_schema = on_unknown_schema
        self._start_job = start_job
        self._schedulers = {
            name: Scheduler(name, transport, send_signal=send_signal)
            for name, transport in transports.items()
        }
        self._report = report
        self._data_loss = DataLossMonitor(send_signal)
        self._clock_rollbacks_ms: dict[tuple[str, int], int] = {}
        self._threads = ShardThreads("heartbeat")
        self._shard_counts = dict.fromkeys(transports, 0)
        """The number of active shards of each queue at the last heartbeat."""
        self._peak_shard_counts: dict[str, int] = {}
        """The highest shard count seen for each queue that has exceeded its SHARDS setting."""
        self._next_heartbeat_at = 0.0

    def send_heartbeat_if_due(self) -> None:
        """Send heartbeats if they are due. Must be called at least once a second."""
        for metrics in self._metrics.values():
            metrics.aggregate()
        rotations = self._dispatcher.rotations
        has_changed = any(
            len(rotations[name].active) != count for name, count in self._shard_counts.items()
        )
        if has_changed or time.monotonic() >= self._next_heartbeat_at:
            self._send_heartbeats()
        self.tick(wait=False)

    def tick(self, *, wait: bool = True) -> None:
        """Publish the periodic messages that are due. Thread-safe."""
        for scheduler in list(self._schedulers.values()):
            scheduler.publish_due(wait=wait)

    def register(self) -> None:
        """Send the first heartbeats and wait for the replies."""
        self._send_heartbeats()
        self._threads.join()

    def deregister(self) -> None:
        """Unregister this worker from all queues."""
        self._threads.join()
        threads = ShardThreads("deregistration")
        for name, rotation in self._dispatcher.rotations.items():
            for shard in range(len(rotation.clients)):
                threads.run(name, shard, partial(self._deregister_from, name, shard))
        threads.join()

    def _send_heartbeats(self) -> None:
        """Register this worker in Redis, or refresh its registration."""
        self._next_heartbeat_at = time.monotonic() + HEARTBEAT_SECONDS
        leased = {(held.source.queue.name, held.source.shard) for held in self._table.all()}
        for name, rotation in self._dispatcher.rotations.items():
            previous, self._shard_counts[name] = self._shard_counts[name], len(rotation.active)
            self._report_added_shards(name)
            selected = rotation.assignment.next_heartbeat_shards()
            for shard in range(max(previous, self._shard_counts[name])):
                if shard >= self._shard_counts[name]:
                    self._threads.run(name, shard, partial(self._deregister_from, name, shard))
                elif not shard or shard in selected or (name, shard) in leased:
                    self._threads.run(name, shard, partial(self._send_heartbeat, name, shard))

    def _send_heartbeat(self, name: str, shard: int) -> None:
        transport, shards = self._transports[name], self._dispatcher.rotations[name].config.shards
        if shard >= shards.layout.in_use:
            return
        heartbeat = partial(
            calls.worker.heartbeat,
            worker_id=self._worker_id,
            fields=self._fields(name, shard),
            report=calls.worker.NO_REPORT
            if shard
            else build_report(self._table, self._dispatcher.pool.loop, name),
            kept_ms=REGISTRY_TTL_MS,
            evidence=self._data_loss.get_evidence(name, shard),
        )
        try:
            reply = calls.run_flow(shards.at(shard, heartbeat), transport.perform, time.sleep)
            self._data_loss.record_heartbeat(name, shard, reply)
            if not shard:
                self._send_metrics(name, transport)
            if reply.unhandled:
                self._adopt(transport, shards.prefix(shard))
        except WrongShards as error:
            self._on_wrong_shards(error)
            self._schedulers.pop(name, None)
            if len(self._table):  # A draining worker must not appear dead.
                with contextlib.suppress(GroupQueueError):
                    reply = transport.perform(heartbeat(shards.prefix(shard)))
                    self._data_loss.record_heartbeat(name, shard, reply)
        except GroupQueueError as error:
            self._outages[name, shard].record_failure(error)
        else:
            self._outages[name, shard].record_success()
            self._process_reply(reply, name, shard)

    def _fields(self, name: str, shard: int) -> dict[str, str | int]:
        """Return the fields of a heartbeat.

        The heartbeat for shard 0 lists the running messages of all shards.
        """
        source = self._dispatcher.rotations[name].clients[shard].source if shard else None
        longest = [item for item in self._table.get_running(source) if item[0].queue == name]
        fields = self._describe()
        fields["shards"] = self._shard_counts[name]
        fields["running"] = encode_running(
            (to_label(delivery.topic, delivery.name), delivery.group, seconds)
            for delivery, seconds in longest[:MAX_RUNNING_IN_STATUS]
        )
        if not shard:
            fields |= self._dispatcher.rotations[name].get_peer_fields(
                is_idle=self._dispatcher.has_free_thread
            )
        return fields

    def _process_reply(self, reply: calls.worker.Heartbeat, name: str, shard: int) -> None:
        rotation = self._dispatcher.rotations[name]
        self._check_clock(name, shard, reply.clock_rollback_ms)
        if snoozes := decode_snoozes(reply.snoozes):
            log.warning(
                "Group %r in %s has been snoozing for %s (snoozing groups: %s)",
                snoozes.longest_group,
                describe_shard(name, shard),
                format_duration(snoozes.longest_seconds),
                snoozes.groups if snoozes.is_complete else f"at least {snoozes.groups}",
                extra={
                    "action": "group_snoozing",
                    "queue": name,
                    "group": snoozes.longest_group,
                    "seconds": snoozes.longest_seconds,
                },
            )
        if isinstance(reply.schema, str) or reply.schema > calls.worker.SCHEMA_VERSION:
            self._on_unknown_schema(reply.schema)
            self._schedulers.pop(name, None)
            return
        if not shard:
            for job_id in reply.jobs:
                self._start_job(name, job_id)
            self._report_added_shards(name)
            for client in rotation.update_from_heartbeat(reply):
                self._dispatcher.wake(client)
            if rotation.config.shards.layout.in_use != len(rotation.active):
                self._dispatcher.wake()
        if rotation.config.dead_retention != Retention():
            self._trim(name, shard)

    def _report_added_shards(self, name: str) -> None:
        """Tell the supervisor about new shards, so it can expire leases on them after a crash."""
        shards = self._dispatcher.rotations[name].config.shards
        if shards.layout.in_use > self._peak_shard_counts.get(name, shards.setting):
            self._peak_shard_counts[name] = shards.layout.in_use
            self._report({"shards": dict(self._peak_shard_counts)})

    def _deregister_from(self, name: str, shard: int) -> None:
        transport, shards = self._transports[name], self._dispatcher.rotations[name].config.shards
        evidence = self._data_loss.pop_evidence(name, shard)
        try:
            if not shard:
                self._send_metrics(name, transport)
            call = calls.worker.depart(shards.prefix(shard), self._worker_id, evidence=evidence)
            self._data_loss.report(name, shard, transport.perform(call))
        except GroupQueueError as error:
            self._outages[name, shard].record_failure(error)

    def _send_metrics(self, name: str, transport: RedisTransport) -> None:
        """Send the latest metrics.

        A failed call isn't retried, because that could count the same messages twice.
        """
        metrics = self._metrics[name].take()
        for topic, stats in metrics:
            self._report({"work": (name, topic, encode_stats(stats))})
        for chunk in calls.common.chunked(metrics, calls.worker.MAX_TOPICS_PER_CALL):
            transport.perform(calls.worker.report(transport.prefix, chunk))

    def _adopt(self, transport: RedisTransport, prefix: str) -> None:
        """Unpark the groups that are waiting for a handler, if this worker has that handler."""
        topics, cursor = list(registered()), ""
        while topics and cursor != "0":
            step = transport.perform(calls.worker.adopt(prefix, topics, cursor or "0"))
            cursor = step.cursor

    def _check_clock(self, name: str, shard: int, rollback_ms: int) -> None:
        """Log one warning each time a server's clock moves backwards."""
        if rollback_ms and rollback_ms != self._clock_rollbacks_ms.get((name, shard)):
            log.warning(
                "The server clock for %s moved backwards by %.0f seconds",
                describe_shard(name, shard),
                rollback_ms / 1000,
                extra={
                    "action": "clock_went_back",
                    "queue": name,
                    "shard": shard,
                    "seconds": rollback_ms / 1000,
                },
            )
        self._clock_rollbacks_ms[name, shard] = rollback_ms

    def _trim(self, name: str, shard: int) -> None:
        """Delete the dead letters that exceed DEAD_RETENTION, and log how many."""
        config = self._dispatcher.rotations[name].config
        retention, layout = config.dead_retention, config.shards.layout
        # During resharding, allow each shard the larger of its old and new shares.
        shard_count = min(layout.shards, layout.former) if layout.is_changing else layout.shards
        max_count = retention.max_count
        transport, age, trimmed = self._transports[name], retention.max_age_seconds, 0
        call = calls.dead_letters.trim(
            config.shards.prefix(shard),
            max_age_ms=None if age is None else to_milliseconds(age, "age"),
            max_count=None if max_count is None else math.ceil(max_count / shard_count),
        )
        fields = {"action": "dead_letters_trimmed", "queue": name, "shard": shard}
        try:
            for _ in range(MAX_TRIMS_PER_HEARTBEAT):
                if not (deleted := transport.perform(call)):
                    break
                trimmed += deleted
        except GroupQueueError as error:
            log.warning("Could not trim dead letters: %s", error, extra=fields)
        if trimmed:
            log.warning(
                "Deleted %s dead letters from %s to stay within the DEAD_RETENTION limits",
                trimmed,
                describe_shard(name, shard),
                extra=fields | {"letters": trimmed},
            )
