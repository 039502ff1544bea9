"""Assemble a worker process from the product's own threads."""

from __future__ import annotations

from collections.abc import Callable
from unittest import mock

from django.conf import settings  # noqa: TID251 - the simulated project's own settings

from groupqueue import conf, signals
from groupqueue.outbox.relay import Relay
from groupqueue.transport.connections import new_transport, new_transports
from groupqueue.worker.background_threads import PeriodicThread
from groupqueue.worker.dispatch.dispatcher import Dispatcher
from groupqueue.worker.dispatch.shard_client import ShardClient
from groupqueue.worker.lease_renewal import LeaseRenewer, expire_leases
from groupqueue.worker.lease_table import LeaseTable
from groupqueue.worker.leases import Source
from groupqueue.worker.logs import OutageLoggers
from groupqueue.worker.options import ClaimShares, WorkerOptions
from groupqueue.worker.process import TICK_SECONDS
from groupqueue.worker.services.evictor import Evictor
from groupqueue.worker.services.heartbeats import HeartbeatSender
from groupqueue.worker.services.maintenance import Maintenance
from proof.simulation.scheduler import Process
from proof.simulation.world import World

QUEUE = "default"


class Worker:
    """A worker process without its supervisor, watchdog, schedules and bulk jobs."""

    def __init__(self, world: World, process: Process, *, delay_seconds: float) -> None:
        self.process = process
        self._world = world
        self._table: LeaseTable | None = None
        world.scheduler.spawn(process, "startup", lambda: self._start(delay_seconds))

    @property
    def is_busy(self) -> bool:
        """Whether the worker has any leases."""
        return self._table is not None and len(self._table) > 0

    def _start(self, delay_seconds: float) -> None:
        self._world.scheduler.sleep(delay_seconds)
        worker_id = self.process.name
        is_durable = self.process.index >= self._world.setup.undurable
        with mock.patch.dict(settings.GROUPQUEUE[QUEUE], DURABLE=is_durable):
            config = conf.get_config(QUEUE)  # The process caches it.
        options = WorkerOptions(queues=(QUEUE,), concurrency=self._world.setup.concurrency)
        table = self._table = LeaseTable(concurrency=options.concurrency)
        source = Source(config, shard=0, visibility_seconds=config.visibility_timeout)
        shares = ClaimShares(options, config)
        client = ShardClient(
            source, new_transport(QUEUE), table, worker_id=worker_id, shares=shares
        )
        dispatcher = Dispatcher(
            table, [client], options, on_stopping=_ignore, on_claimed=_ignore, on_loop_ended=_ignore
        )
        outages = OutageLoggers()
        transports = new_transports([QUEUE], fail_fast=True)
        heartbeats = HeartbeatSender(
            worker_id,
            transports,
            outages,
            dispatcher=dispatcher,
            describe=dict,
            on_unknown_schema=_ignore,
            on_wrong_shards=_ignore,
            maintenance=Maintenance(transports, _ignore, Evictor(worker_id, transports)),
            send_signal=self._record_signal,
            report=_ignore,
            schedules={},
        )
        renewer = LeaseRenewer(
            table, [source], outages=outages, send_signal=_ignore, defer=lambda call: call()
        )

        def maintain() -> None:
            expire_leases(table, _ignore)  # Normally the watchdog's job.
            heartbeats.send_heartbeat_if_due()

        self._spawn("renewer", "heartbeat", PeriodicThread("heartbeat", maintain, TICK_SECONDS).run)
        self._spawn("renewer", "renewer", renewer.run)
        self._spawn("relay", "relay", Relay(worker_id).run)
        self._spawn("worker", "handler", dispatcher.pool.serve)
        self._spawn("worker", "dispatcher", dispatcher.run)

    def _spawn(self, role: str, name: str, function: Callable[[], object]) -> None:
        self._world.scheduler.spawn(self.process, role, function, name)

    def _record_signal(self, signal: object, *_args: object, **_kwargs: object) -> None:
        if signal is signals.data_lost:
            self._world.history.loss_detected_at.append(self._world.scheduler.tick())


def _ignore(*_args: object, **_kwargs: object) -> None:
    pass
