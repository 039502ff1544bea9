"""Send heartbeats with a worker's status, running messages and metrics.

Shard 0 and any shard where the worker holds leases get every heartbeat. The other shards get
heartbeats in round-robin order; see `worker.dispatch.shard_assignment`. Whatever concerns the
queue as a whole, such as metrics and the report of running calls, is only sent to shard 0.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING

from groupqueue.core import calls
from groupqueue.core.display_names import split_label, to_label
from groupqueue.core.inspection import topic_pauses
from groupqueue.core.inspection.snapshot import encode_running
from groupqueue.core.inspection.worker_status import TIMED_FIELD
from groupqueue.core.topic_statistics import encode_stats
from groupqueue.exceptions import GroupQueueError, WrongShards
from groupqueue.periodic import DIFFERING_FIELD, describe_schedules
from groupqueue.registry import has_variants
from groupqueue.transport.flows import perform_flow
from groupqueue.transport.redis import RedisTransport
from groupqueue.worker import known_tasks
from groupqueue.worker.background_threads import ShardThreads
from groupqueue.worker.logs import OutageLogger
from groupqueue.worker.services.call_reports import build_report, select_running
from groupqueue.worker.services.data_loss import DataLossMonitor
from groupqueue.worker.services.maintenance import Maintenance

if TYPE_CHECKING:
    from groupqueue.worker.dispatch.dispatcher import Dispatcher


HEARTBEAT_SECONDS = 5.0
# A worker is removed from the registry after twelve missed heartbeats.
REGISTRY_TTL_MS = 60_000


class HeartbeatSender:
    """Keeps this worker registered with each queue.

    Runs in the maintenance thread. If a queue has several shards, each heartbeat is sent and
    processed in a thread of its own; see `ShardThreads`.
    """

    def __init__(
        self,
        worker_id: str,
        transports: Mapping[str, RedisTransport],
        outages: Mapping[tuple[str, int], OutageLogger],
        *,
        dispatcher: Dispatcher,
        describe: Callable[[], dict[str, str | int]],
        on_unknown_schema: Callable[[str, int | str], None],
        on_wrong_shards: Callable[[str, WrongShards], None],
        maintenance: Maintenance,
        send_signal: Callable[..., None],
        report: Callable[[dict[str, object]], None],
        schedules: Mapping[str, str],
    ) -> None:
        """Initialise the sender. `report` is called to send status fields to the supervisor."""
        self._worker_id = worker_id
        self._transports = transports
        self._outages = outages
        self._dispatcher = dispatcher
        self._table = dispatcher.table
        self._describe = describe
        self._on_wrong_shards = on_wrong_shards
        self._metrics = {client.config.name: client.source.metrics for client in dispatcher.clients}
        self._on_unknown_schema = on_unknown_schema
        self._maintenance = maintenance
        self._report = report
        self._supervisor_schedules = schedules
        self._data_loss = DataLossMonitor(send_signal)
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
        leased = {(owned.source.queue.name, owned.source.shard) for owned in self._table.all()}
        for name, rotation in self._dispatcher.rotations.items():
            previous_count = self._shard_counts[name]
            count = len(rotation.active)
            self._shard_counts[name] = count
            self._report_added_shards(name)
            selected = rotation.assignment.next_heartbeat_shards()
            for shard in range(count):
                if shard == 0 or shard in selected or (name, shard) in leased:
                    self._threads.run(name, shard, partial(self._send_heartbeat, name, shard))
            for shard in range(count, previous_count):  # Resharding has retired these shards.
                self._threads.run(name, shard, partial(self._deregister_from, name, shard))

    def _send_heartbeat(self, name: str, shard: int) -> None:
        """Send a heartbeat to one shard of a queue, and act on the reply."""
        transport = self._transports[name]
        shards = self._dispatcher.rotations[name].config.shards
        if shard >= shards.layout.in_use:  # The shard has just been retired.
            return
        shares_tasks = shard == 0 and has_variants()
        build_call = self._prepare_heartbeat(name, shard, shares_tasks=shares_tasks)
        try:
            reply = perform_flow(shards.at(shard, build_call), transport.perform)
            self._data_loss.record_heartbeat(name, shard, reply)
            if shares_tasks and reply.other_tasks is not None:
                known_tasks.record_others(name, reply.other_tasks)
            if shard == 0:
                self._send_metrics(name, transport)
            if reply.unhandled:
                self._maintenance.adopt(transport, shards.prefix(shard))
        except WrongShards as error:
            self._on_wrong_shards(name, error)
            # A worker that still has leases must not appear dead, so send the heartbeat again
            # without checking the shard layout.
            if len(self._table):
                with contextlib.suppress(GroupQueueError):
                    reply = transport.perform(build_call(shards.prefix(shard)))
                    self._data_loss.record_heartbeat(name, shard, reply)
        except GroupQueueError as error:
            self._outages[name, shard].record_failure(error)
        else:
            self._outages[name, shard].record_success()
            self._process_reply(reply, name, shard)

    def _prepare_heartbeat(
        self, name: str, shard: int, *, shares_tasks: bool
    ) -> Callable[[str], calls.ScriptCall[calls.worker.Heartbeat]]:
        """Return a function that takes the shard's prefix and builds the heartbeat's call."""
        loop = self._dispatcher.pool.loop
        return partial(
            calls.worker.heartbeat,
            worker_id=self._worker_id,
            fields=self._fields(name, shard),
            report=build_report(self._table, loop, name) if shard == 0 else calls.worker.NO_REPORT,
            retention_ms=REGISTRY_TTL_MS,
            evidence=self._data_loss.get_evidence(name, shard),
            tasks=known_tasks.encode_own() if shares_tasks else "",
            with_memory=self._dispatcher.rotations[name].config.evict_results,
        )

    def _fields(self, name: str, shard: int) -> dict[str, str | int]:
        """Return the fields of a heartbeat."""
        running = self._list_running(name, shard)
        fields = self._describe()
        fields["shards"] = self._shard_counts[name]
        fields[topic_pauses.WORKER_FIELD] = 1  # This worker honours paused topics.
        if differing := self._compare_schedules(name):
            fields[DIFFERING_FIELD] = ", ".join(differing)
        fields["running"] = running
        fields[TIMED_FIELD] = self._list_own_timeouts(name)
        if shard == 0:
            rotation = self._dispatcher.rotations[name]
            fields |= rotation.get_peer_fields(is_idle=self._dispatcher.has_free_thread)
        return fields

    def _list_running(self, name: str, shard: int) -> str:
        """Encode a shard's longest-running messages. Shard 0 lists the messages of all shards."""
        source = None if shard == 0 else self._dispatcher.rotations[name].clients[shard].source
        running = [
            (delivery, seconds)
            for delivery, seconds in self._table.get_running(source)
            if delivery.queue == name
        ]
        return encode_running(
            (to_label(delivery.topic, delivery.name), delivery.group, seconds)
            for delivery, seconds in select_running(running)
        )

    def _list_own_timeouts(self, name: str) -> str:
        """Return a queue's running topics and tasks that set their own timeout, one per line."""
        display_names = set()
        for call in list(self._table.running):
            if call.queue.name == name and call.handler.timeout_seconds:
                _topic, display_name = split_label(call.handler.label)
                display_names.add(display_name)
        return "\n".join(sorted(display_names))

    def _compare_schedules(self, name: str) -> list[str]:
        """Report and return a queue's schedules that differ from the supervisor's."""
        differing = []
        for topic, text in describe_schedules([name]).items():
            if topic in self._supervisor_schedules and text != self._supervisor_schedules[topic]:
                differing.append(topic)
                self._report({"schedule": (topic, text)})
        return differing

    def _process_reply(self, reply: calls.worker.Heartbeat, name: str, shard: int) -> None:
        rotation = self._dispatcher.rotations[name]
        self._maintenance.log_warnings(reply, name, shard)
        # The schema version is a string if the stored value isn't a number.
        if isinstance(reply.schema, str) or reply.schema > calls.worker.SCHEMA_VERSION:
            self._on_unknown_schema(name, reply.schema)
            return
        if shard == 0:
            self._report_added_shards(name)
            clients_with_backlog = rotation.update_from_heartbeat(reply)
            for client in clients_with_backlog:
                self._dispatcher.wake(client)
            if rotation.config.shards.layout.in_use != len(rotation.active):
                self._dispatcher.wake()  # Its next step adds or retires shards.
        self._maintenance.run(reply, name, shard)

    def _report_added_shards(self, name: str) -> None:
        """Tell the supervisor about new shards, so it can expire leases on them after a crash."""
        shards = self._dispatcher.rotations[name].config.shards
        if shards.layout.in_use > self._peak_shard_counts.get(name, shards.setting):
            self._peak_shard_counts[name] = shards.layout.in_use
            self._report({"shards": dict(self._peak_shard_counts)})

    def _deregister_from(self, name: str, shard: int) -> None:
        transport = self._transports[name]
        shards = self._dispatcher.rotations[name].config.shards
        evidence = self._data_loss.pop_evidence(name, shard)
        try:
            if shard == 0:
                self._send_metrics(name, transport)
            call = calls.worker.unregister(shards.prefix(shard), self._worker_id, evidence=evidence)
            data_lost_ms = transport.perform(call)
            self._data_loss.report(name, shard, data_lost_ms)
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
            transport.perform(calls.worker.report_metrics(transport.prefix, chunk))
