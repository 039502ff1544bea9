"""Start and run a single worker process."""

from __future__ import annotations

import contextlib
import gc
import json
import logging
import os
import secrets
import signal
import socket
import threading
import time
from collections.abc import Iterator
from functools import partial
from io import FileIO
from queue import SimpleQueue
from typing import TYPE_CHECKING, NoReturn

from django.apps import apps
from django.db import connections

from groupqueue import conf, handlers, registry, signals
from groupqueue.common.os_signals import install_signal_handler, is_duplicate_sigterm
from groupqueue.common.service_threads import ServiceThread
from groupqueue.common.system import system
from groupqueue.core import calls
from groupqueue.database.connection_reuse import (
    ReconnectDetector,
    set_conn_max_age,
)
from groupqueue.database.schema_changes import record_migration_files
from groupqueue.exceptions import GroupQueueError, WrongShards
from groupqueue.handlers import exits
from groupqueue.registry.middleware import get_automatic_middleware
from groupqueue.transport.connections import new_transport, new_transports
from groupqueue.worker import debugging, log_thread, tasks
from groupqueue.worker.background_threads import PeriodicThread
from groupqueue.worker.dispatch.dispatcher import Dispatcher
from groupqueue.worker.dispatch.shard_client import ShardClient
from groupqueue.worker.execution import context_variables, stray_loops
from groupqueue.worker.execution.database_connections import (
    check_pooled_connections,
    watch_connections,
)
from groupqueue.worker.execution.shared_thread import watch_shared_thread
from groupqueue.worker.exit_codes import (
    DISPATCHER_FAILED,
    EXIT_CONFIGURATION,
    RECYCLING,
)
from groupqueue.worker.lease_renewal import LeaseRenewer, expire_leases
from groupqueue.worker.lease_table import LeaseTable
from groupqueue.worker.leases import PREPARING, Source
from groupqueue.worker.logs import (
    OutageLoggers,
    configure_logging,
    log_forced_exit,
    omit_stop_record,
)
from groupqueue.worker.options import ClaimShares, WorkerOptions
from groupqueue.worker.process_limits import RecyclingLimits
from groupqueue.worker.scoreboard import NO_FILE, Scoreboard
from groupqueue.worker.services.bulk_jobs import BulkJobService
from groupqueue.worker.services.code_watcher import CodeWatcher
from groupqueue.worker.services.evictor import Evictor
from groupqueue.worker.services.health_reporter import LivenessReporter
from groupqueue.worker.services.heartbeats import HeartbeatSender
from groupqueue.worker.services.maintenance import Maintenance
from groupqueue.worker.services.periodic_scheduler import Scheduler
from groupqueue.worker.services.signal_thread import SignalThread
from groupqueue.worker.shutdown import Shutdown
from groupqueue.worker.watchdog import Watchdog

if TYPE_CHECKING:
    from groupqueue.outbox.relay import Relay
    from groupqueue.worker.attempt_lines import AttemptLines

log = logging.getLogger("groupqueue.worker")

POLL_SECONDS = 0.05
# Half the shortest schedule interval, so that each tick is published before the next is due.
TICK_SECONDS = 0.5
# How long shutdown waits for a pending heartbeat or tick.
LAST_STEP_SECONDS = 1.0
# How long a recycled process waits for bulk jobs and inbox pruning.
MAX_HANDOVER_SECONDS = 300.0


def run(
    options_json: str, commands: FileIO, *, report_to: int, scoreboard_fd: int = NO_FILE
) -> int:
    """Run a worker process until it is stopped, and return the exit code."""
    options = WorkerOptions.from_json(options_json)
    configure_logging(options)
    debugging.install(options.terminal)
    registry.discover()
    _import_optional_modules()
    lines = _install_attempt_lines(options)
    if options.conn_max_age is not None:
        set_conn_max_age(float(options.conn_max_age))
    try:
        process = WorkerProcess(
            options, Scoreboard(scoreboard_fd), report_to=report_to, lines=lines
        )
    except GroupQueueError as error:
        log.error("Worker failed to start: %s", error, extra={"action": "start_failed"})
        return EXIT_CONFIGURATION
    with exits.RollbackWatcher(), log_thread.divert_records(is_supervisor=False):
        return process.run(commands)


class WorkerProcess:
    """Owns the lease table, the dispatcher and the background services of one process.

    The isolation process runs no schedules, bulk jobs or outbox relay. If any of them crashed it,
    the quarantined message would be blamed.
    """

    def __init__(
        self,
        options: WorkerOptions,
        scoreboard: Scoreboard,
        *,
        report_to: int,
        lines: AttemptLines | None = None,
    ) -> None:
        self._options = options
        self._report_to = report_to
        self._host = socket.gethostname()
        self._name = options.name or self._host
        self.worker_id = f"{self._name}:{os.getpid()}:{secrets.token_hex(4)}"
        self._started_at = int(time.time())
        self._report_lock = threading.Lock()
        self._commands: SimpleQueue[str] = SimpleQueue()
        """The supervisor's commands and the names of OS signals, in order of arrival."""
        self._is_reserved = threading.Event()
        """Set when the supervisor confirms that the worker's other processes have exited."""

        # Claiming messages.
        # Without the lines, nothing would say that a call is waiting for a reload.
        sources = _create_sources(options, reloads=options.reload and lines is not None)
        self._table = LeaseTable(
            concurrency=options.concurrency,
            max_messages=options.max_messages,
            scoreboard=scoreboard,
        )
        self._signal_thread = SignalThread()
        self._transports = new_transports(options.queues, fail_fast=True)
        self._outages = OutageLoggers()
        self._dispatcher = self._create_dispatcher(sources)

        # Background services.
        self._bulk_jobs = BulkJobService(self.worker_id)
        self._schedulers = self._create_schedulers()
        self._evictor = Evictor(self.worker_id, self._transports)
        self._heartbeats = self._create_heartbeat_sender()
        self._renewer = LeaseRenewer(
            self._table,
            sources,
            outages=self._outages,
            send_signal=self._signal_thread.send_signal,
            defer=self._signal_thread.put,
        )
        self._maintenance = PeriodicThread(
            "maintenance", self._heartbeats.send_heartbeat_if_due, TICK_SECONDS
        )
        # Publishing runs middleware, which must not delay renewals or heartbeats.
        self._scheduler = PeriodicThread("scheduler", self._publish_periodic, TICK_SECONDS)
        self._reconnects = ReconnectDetector(
            lambda alias, fix: self._report({"reconnects": (alias, fix)})
        )
        self._relay: Relay | None = None

        # Stopping the process.
        self._shutdown: Shutdown = Shutdown(
            self.worker_id,
            options,
            self._dispatcher,
            self._transports,
            signal_thread=self._signal_thread,
            sender=type(self),
            deregister=self._deregister,
            report=self._report,
        )
        self._watchdog = Watchdog(
            self._table,
            self._dispatcher.pool.loop,
            restart=self._shutdown.restart,
            exit_now=self._shutdown.force,
            report=self._report,
            on_check=lines.print_long_calls if lines else None,
            expire_leases=lambda: expire_leases(self._table, self._signal_thread.send_signal),
        )
        self._recycling: RecyclingLimits | None = None

    def run(self, commands: FileIO) -> int:
        """Handle messages until stopped, and return the exit code."""
        context_variables.capture_startup_context()  # For the threads that start first.
        self._listen_for_commands(commands)
        # Objects loaded at startup are permanent, so exclude them from garbage collection.
        gc.collect()
        gc.freeze()
        self._start_up()
        # Do this after worker_started, so that every message sees what its receivers set up.
        self._prepare_for_handlers()
        if self._options.max_messages_per_child or self._options.max_memory_per_child:
            self._recycling = RecyclingLimits(self._options, self._table, self._report)
        self._start_scheduler()
        dispatcher_thread = self._start_dispatcher()
        if self._options.http:
            LivenessReporter(self._dispatcher, self._outages, self._report).start()

        with self._abort_on_error():
            # Run handlers in the main thread so that they can install signal handlers.
            self._dispatcher.pool.serve()

        dispatcher_thread.join()
        self._stop_services()
        self._shutdown.finish()
        return self._shutdown.exit_code

    def _create_dispatcher(self, sources: list[Source]) -> Dispatcher:
        clients = [
            ShardClient(
                source,
                new_transport(source.queue.name),
                self._table,
                worker_id=self.worker_id,
                shares=ClaimShares(self._options, source.queue),
            )
            for source in sources
        ]
        return Dispatcher(
            self._table,
            clients,
            self._options,
            # `_shutdown` doesn't exist yet, because it needs the dispatcher.
            on_stopping=lambda reason: self._shutdown.drain(reason),  # noqa: PLW0108
            on_claimed=lambda remaining: self._report({"claims_left": remaining}),
            on_loop_ended=self._on_loop_ended,
            on_quarantined=lambda count: self._report({"quarantined": count}),
            reserve=self._reserve if self._options.is_isolated else None,
        )

    def _create_schedulers(self) -> dict[str, Scheduler]:
        if self._options.is_isolated:
            return {}
        return {
            queue: Scheduler(queue, transport, send_signal=self._signal_thread.send_signal)
            for queue, transport in self._transports.items()
        }

    def _create_heartbeat_sender(self) -> HeartbeatSender:
        return HeartbeatSender(
            self.worker_id,
            self._transports,
            self._outages,
            dispatcher=self._dispatcher,
            describe=self._describe,
            on_unknown_schema=self._on_unknown_schema,
            on_wrong_shards=self._on_wrong_shards,
            maintenance=Maintenance(self._transports, self._start_bulk_job, self._evictor),
            send_signal=self._signal_thread.send_signal,
            report=self._report,
            schedules=self._options.schedules,
        )

    def _start_bulk_job(self, queue: str, job_id: str) -> None:
        if not self._options.is_isolated:
            self._bulk_jobs.start(queue, job_id)

    def _listen_for_commands(self, commands: FileIO) -> None:
        """Pass the supervisor's commands and the OS's stop signals to `_process_commands`."""
        first_sigterm_at: float | None = None

        def queue_signal(number: int, _frame: object) -> None:
            nonlocal first_sigterm_at
            if number == signal.SIGTERM:
                now = time.monotonic()  # The thread that obeys the signal may only get to it later.
                if first_sigterm_at is None:
                    first_sigterm_at = now
                elif is_duplicate_sigterm(now - first_sigterm_at):
                    return
            # Only queue the signal, because it can interrupt any code.
            self._commands.put(signal.Signals(number).name)

        for signum in system.get_stop_signals():
            if signum != signal.SIGINT:
                install_signal_handler(signum, queue_signal)
        install_signal_handler(signal.SIGINT, lambda *_: None)  # The supervisor forwards Ctrl-C.
        ServiceThread("groupqueue-command-reader", partial(self._read_commands, commands)).start()
        ServiceThread("groupqueue-commands", self._process_commands).start()

    def _start_up(self) -> None:
        """Register with the supervisor and Redis, start the services and send `worker_started`."""
        self._report({"topics": list(handlers.registered())})
        self._report({"unimported": registry.get_unimported_modules()})
        # From here on, the supervisor needs the id to clean up after a crash.
        self._report({"worker_id": self.worker_id, "tag": self._shutdown.tag})
        self._table.scoreboard.enable_dumps()
        self._table.scoreboard.pulse()
        self._watchdog.start()
        self._heartbeats.register()
        self._start_periodic_threads()
        queues = self._options.queues
        signals.send(signals.worker_started, type(self), worker_id=self.worker_id, queues=queues)
        self._start_relay()
        self._report({"started": True})

    def _prepare_for_handlers(self) -> None:
        """Install the database hooks, and capture the context in which handlers start."""
        stray_loops.watch(self._recycle)
        watch_connections(self._table.scoreboard)
        watch_shared_thread()
        check_pooled_connections()
        record_migration_files()
        if self._options.conn_max_age != 0:  # Otherwise reconnecting is intended.
            self._reconnects.start()
        context_variables.capture_startup_context()

    def _start_scheduler(self) -> None:
        if self._options.burst or self._recycling:
            # The process may end before the thread's first step, so publish the due ticks here.
            self._evictor.wait_for_room()
            self._publish_periodic(wait=True)
        self._scheduler.start()

    def _start_dispatcher(self) -> ServiceThread:
        if not self._options.is_isolated:
            self._dispatcher.window_sweeper.start()
        thread = ServiceThread(
            "groupqueue-dispatcher", self._run_dispatcher, activity=self._dispatcher
        )
        thread.start()
        return thread

    def _stop_services(self) -> None:
        if self._dispatcher.stop_reason == RECYCLING:
            self._hand_over_background_work()
        self._bulk_jobs.stop()
        self._evictor.stop()
        self._stop_periodic_threads()
        for thread in (self._maintenance, self._scheduler):  # They may be about to queue a signal.
            thread.join(LAST_STEP_SECONDS)

    def _start_periodic_threads(self) -> None:
        self._renewer.start()
        self._maintenance.start()
        if self._options.reload:
            CodeWatcher(lambda path: self._report({"code_changed": str(path)})).start()

    def _stop_periodic_threads(self) -> None:
        for thread in (self._renewer, self._maintenance, self._scheduler):
            thread.stop()

    def _publish_periodic(self, *, wait: bool = False) -> None:
        for scheduler in list(self._schedulers.values()):
            scheduler.publish_due(wait=wait)

    def _hand_over_background_work(self) -> None:
        """Wait for the bulk jobs and the outbox relay to stop, so that their work isn't repeated.

        The wait ends early if this process is told to stop.
        """
        self._bulk_jobs.hand_over()
        if self._relay:
            self._relay.stop()
        deadline = min(time.monotonic() + MAX_HANDOVER_SECONDS, self._dispatcher.deadline)
        while not self._shutdown.has_deadline and time.monotonic() < deadline:
            is_relay_running = self._relay is not None and self._relay.is_alive()
            if self._bulk_jobs.is_idle and not is_relay_running:
                return
            time.sleep(POLL_SECONDS)

    def _start_relay(self) -> None:
        """Start the outbox relay if the outbox app is installed."""
        if apps.is_installed("groupqueue.outbox") and not self._options.is_isolated:
            from groupqueue.outbox.relay import Relay  # noqa: PLC0415 - optional app with models

            self._relay = Relay(self.worker_id)
            self._relay.start()

    def _run_dispatcher(self) -> None:
        with self._abort_on_error():
            self._dispatcher.run(self._recycling, self._relay.catch_up if self._relay else None)

    @contextlib.contextmanager
    def _abort_on_error(self) -> Iterator[None]:
        """Exit the process if the block raises any exception.

        The exception could be an internal error, or SystemExit raised by a signal receiver.
        """
        try:
            yield
        except BaseException:
            log.exception("Dispatcher crashed", extra={"action": "pump_failed"})
            # A message that was being decoded or imported may have caused the error.
            self._shutdown.abort(
                DISPATCHER_FAILED, has_crashed=lambda owned: owned.state is PREPARING
            )

    def _on_loop_ended(self) -> NoReturn:
        """Exit after a handler has stopped the event loop. Any async call may have done so."""
        self._shutdown.abort(
            "event loop ended",
            has_crashed=lambda owned: bool(owned.handler and owned.handler.is_async),
        )

    def _recycle(self, reason: str) -> None:
        """Ask to be replaced. Unlike at a limit, start no further call while waiting for that."""
        if not self._dispatcher.stop_reason:
            self._report({"recycle": reason})
            self._shutdown.drain(RECYCLING)

    def _reserve(self, seconds: float) -> float:
        """Ask the supervisor to run no other process for `seconds`, and wait until none is running.

        Asking for 0 seconds ends any earlier reservation. See `supervisor.isolation`.

        Returns:
            The monotonic time at which the reservation ends. This is 0 if `seconds` is 0, or if
            the process was told to stop while it waited.
        """
        self._is_reserved.clear()
        self._report({"reservation": seconds})
        if not seconds:
            return 0.0
        while not self._dispatcher.stop_reason:
            if self._is_reserved.wait(POLL_SECONDS):
                return time.monotonic() + seconds
            # This wait blocks the dispatcher, which the liveness probe must not take for a stall.
            self._dispatcher.last_active_at = time.monotonic()
        return 0.0

    def _deregister(self) -> None:
        self._stop_periodic_threads()
        self._heartbeats.deregister()

    def _read_commands(self, commands: FileIO) -> None:
        """Read the supervisor's commands and queue them. EOF is treated as a "drain" command."""
        for command in commands:
            self._commands.put(command.decode().strip())
        self._shutdown.is_orphaned = True
        self._watchdog.take_over()
        self._commands.put("supervisor gone")

    def _process_commands(self) -> None:
        """Obey SIGTERM, SIGHUP and the supervisor's commands, which `supervisor.main` lists."""
        has_seen_sigterm = False
        while True:
            command = self._commands.get()
            if command == "stop":
                self._shutdown.force()
            elif command == "drain":
                self._shutdown.drain("asked to")
            elif command == "reloading":
                omit_stop_record()
            elif command == "recycle":
                self._shutdown.drain(RECYCLING)
            elif command == "defer":
                # A process without limits can be recycled too, to retry a failed import.
                if self._recycling:
                    self._recycling.is_deferred = True
                    self._dispatcher.wake()
            elif command == "reserved":
                self._is_reserved.set()
            elif command == "SIGTERM":
                if has_seen_sigterm and not self._options.ignore_repeated_sigterm:
                    log_forced_exit("Worker process", command)
                    self._shutdown.force()
                has_seen_sigterm = True
                self._shutdown.drain(reason=command)
            else:  # "SIGHUP", "SIGBREAK" or "supervisor gone".
                self._shutdown.drain(reason=command)

    def _on_unknown_schema(self, queue: str, schema: int | str) -> None:
        """Stop the worker because the queue's schema version is not supported."""
        log.error(
            "The queue's data has schema version %r, but this worker supports schema version %s;"
            " upgrade groupqueue. If the 'schema' field of the queue's 'meta' key in Redis was"
            " edited manually, correct that field instead",
            schema,
            calls.worker.SCHEMA_VERSION,
            extra={"action": "newer_schema"},
        )
        self._shutdown.exit_code = EXIT_CONFIGURATION
        self._dispatcher.stop("newer schema")
        self._schedulers.pop(queue, None)

    def _on_wrong_shards(self, queue: str, error: WrongShards) -> None:
        """Stop the worker because the queue's shard count differs from the settings."""
        if self._shutdown.exit_code != EXIT_CONFIGURATION:  # Later heartbeats repeat the error.
            log.error("%s", error, extra={"action": "wrong_shards"})
        self._shutdown.exit_code = EXIT_CONFIGURATION
        self._dispatcher.stop("wrong number of shards")
        self._schedulers.pop(queue, None)

    def _describe(self) -> dict[str, str | int]:
        """Return the fields that describe this process in its heartbeats."""
        return {
            "host": self._host,
            "pid": os.getpid(),
            "name": self._name,
            "queues": ",".join(self._options.queues),
            "concurrency": self._options.concurrency,
            "min_priority": self._options.min_priority,
            "started_at": self._started_at,
            "state": self._dispatcher.stop_reason or "working",
            "processed": self._table.processed,
            "failed": self._table.failed,
        }

    def _report(self, fields: dict[str, object]) -> None:
        """Send a line of JSON to the supervisor. See `supervisor.process_status`."""
        line = (json.dumps(fields) + "\n").encode()
        # The write fails if the supervisor has exited, in which case nobody needs the report.
        with self._report_lock, contextlib.suppress(OSError):
            while line:
                written = os.write(self._report_to, line)
                line = line[written:]


def _create_sources(options: WorkerOptions, *, reloads: bool) -> list[Source]:
    """Return a source for the first shard of each queue. The dispatcher adds the other shards."""
    configs = [conf.get_config(queue) for queue in options.queues]
    return [
        Source(
            config,
            shard=0,
            visibility_seconds=options.visibility_for(config),
            queue_index=index,
            max_batch=options.batch,
            is_isolated=options.is_isolated,
            reloads=reloads,
        )
        for index, config in enumerate(configs)
    ]


def _import_optional_modules() -> None:
    """Import now, since no file descriptor may be free later, or a deploy may replace the files."""
    tasks.install()
    get_automatic_middleware()
    for alias in connections:
        with contextlib.suppress(Exception):  # A misconfigured database fails when it's used.
            connections.create_connection(alias).ops.compiler("SQLCompiler")
    if apps.is_installed("groupqueue.outbox"):
        from groupqueue.worker import outbox_modules  # noqa: F401, PLC0415 - optional app


def _install_attempt_lines(options: WorkerOptions) -> AttemptLines | None:
    if not conf.is_debug():
        return None
    from groupqueue.worker import attempt_lines  # noqa: PLC0415 - only for development

    return attempt_lines.install(options)
