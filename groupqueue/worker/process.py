"""Start, run and shut down a single worker process."""

from __future__ import annotations

import contextlib
import gc
import json
import logging
import math
import os
import secrets
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from io import FileIO
from queue import SimpleQueue
from typing import TYPE_CHECKING, NoReturn

from django.apps import apps

from groupqueue import conf, handlers, integrations, signals
from groupqueue.common.service_threads import ServiceThread
from groupqueue.core import calls
from groupqueue.exceptions import GroupQueueError, WrongShards
from groupqueue.transport.connections import new_transport
from groupqueue.worker import subprocesses, timeouts
from groupqueue.worker.board import Board
from groupqueue.worker.call import HandlerCall
from groupqueue.worker.dispatch.batching_windows import WindowSweeper
from groupqueue.worker.dispatch.dispatcher import Dispatcher
from groupqueue.worker.dispatch.shard_client import ShardClient
from groupqueue.worker.execution import context_variables
from groupqueue.worker.execution.database_connection_reuse import (
    ReconnectDetector,
    set_conn_max_age,
)
from groupqueue.worker.execution.database_connections import (
    check_pooled_connections,
    watch_connections,
)
from groupqueue.worker.exit_codes import (
    EXIT_CONFIGURATION,
    EXIT_INTERNAL_ERROR,
    EXIT_TIMEOUT,
    RECYCLING,
)
from groupqueue.worker.lease_renewal import LeaseRenewer, expire_leases, release_all
from groupqueue.worker.lease_table import LeaseTable
from groupqueue.worker.leases import RUNNING, Source
from groupqueue.worker.logs import OutageLoggers, configure_logging, log_interrupted
from groupqueue.worker.options import ClaimShares, WorkerOptions
from groupqueue.worker.os_signals import get_stop_signals, install_signal_handler
from groupqueue.worker.process_limits import RecyclingLimits
from groupqueue.worker.services.bulk_jobs import BulkJobService
from groupqueue.worker.services.health_reporter import LivenessReporter
from groupqueue.worker.services.heartbeats import HeartbeatSender
from groupqueue.worker.services.maintenance import Maintenance
from groupqueue.worker.services.periodic_scheduler import Scheduler
from groupqueue.worker.services.signal_thread import SignalThread
from groupqueue.worker.watchdog import Watchdog

if TYPE_CHECKING:
    from groupqueue.outbox.relay import Relay

log = logging.getLogger("groupqueue.worker")

SETTLED_CHECK_SECONDS = 0.05
# How long shutdown waits for a pending fetch and for signal receivers.
FINAL_FETCH_SECONDS = 1.0
SIGNAL_FLUSH_SECONDS = 1.0
# The second flush is short, because the handlers keep running after their leases are released.
TELEMETRY_FLUSH_SECONDS, LAST_FLUSH_SECONDS = 2.0, 0.2
# How long a recycled process waits for bulk jobs and inbox pruning.
MAX_HANDOVER_SECONDS = 300.0


def run(options_json: str, commands: FileIO, *, report_to: int, board_fd: int = -1) -> int:
    """Run a worker process until it is stopped, and return the exit code."""
    options = WorkerOptions.from_json(options_json)
    configure_logging(options.verbosity)
    handlers.discover()
    if options.conn_max_age is not None:
        set_conn_max_age(float(options.conn_max_age))
    try:
        process = WorkerProcess(options, Board(board_fd), report_to=report_to)
    except GroupQueueError as error:
        log.error("Worker failed to start: %s", error, extra={"action": "start_failed"})
        return EXIT_CONFIGURATION
    return process.run(commands)


def _has_timed_out(call: HandlerCall) -> bool:
    return call.timeout is not None


class WorkerProcess:
    """Owns the lease table, the dispatcher and the background services of one process."""

    def __init__(self, options: WorkerOptions, board: Board, *, report_to: int) -> None:
        self._options = options
        self._report_to = report_to
        self._host = socket.gethostname()
        self._name = options.name or self._host
        self.worker_id = f"{self._name}:{os.getpid()}:{secrets.token_hex(4)}"
        self._started_at = int(time.time())
        configs = [conf.get_config(queue) for queue in options.queues]
        self._table = LeaseTable(
            slots=options.concurrency, max_messages=options.max_messages, board=board
        )
        sources = [
            Source(
                config,
                0,
                options.visibility_for(config),
                queue_index=index,
                max_batch=options.batch,
            )
            for index, config in enumerate(configs)
        ]
        self._signal_thread = SignalThread()
        # Shared by lease renewals and heartbeats, which run in the same thread.
        self._transports = {name: new_transport(name, fail_fast=True) for name in options.queues}
        self._outages = outages = OutageLoggers()
        clients = [
            ShardClient(
                source,
                new_transport(source.queue.name),
                self._table,
                worker_id=self.worker_id,
                shares=ClaimShares(options, source.queue),
            )
            for source in sources
        ]
        self._dispatcher = Dispatcher(
            self._table,
            clients,
            options,
            on_stopping=self.drain,
            on_claimed=lambda remaining: self._report({"claims_left": remaining}),
            on_loop_ended=self._on_loop_ended,
        )
        self._bulk_jobs = BulkJobService(self.worker_id)
        self._schedulers = {
            name: Scheduler(name, transport, send_signal=self._signal_thread.send_signal)
            for name, transport in self._transports.items()
        }
        self._heartbeats = HeartbeatSender(
            self.worker_id,
            self._transports,
            outages,
            dispatcher=self._dispatcher,
            describe=self._describe,
            metrics={source.queue.name: source.metrics for source in sources},
            on_unknown_schema=self._on_unknown_schema,
            on_wrong_shards=self._on_wrong_shards,
            maintenance=Maintenance(self._transports, self._bulk_jobs.start),
            send_signal=self._signal_thread.send_signal,
            report=self._report,
        )
        self._renewer = LeaseRenewer(
            self._table,
            self._transports,
            min(source.visibility_seconds for source in sources),
            outages=outages,
            send_signal=self._signal_thread.send_signal,
            on_tick=self._run_periodic_work,
        )
        self._watchdog = Watchdog(
            self._table,
            self._dispatcher.pool.loop,
            restart=self._restart,
            exit_now=self.force_exit,
            expire_leases=lambda: expire_leases(self._table, self._signal_thread.send_signal),
        )
        self._tag = subprocesses.tag_process()
        self._recycling: RecyclingLimits | None = None
        self._reconnects = ReconnectDetector(lambda *details: self._report({"reconnects": details}))
        self._relay: Relay | None = None
        self._exit_code = 0
        self._is_draining = self._has_exit_deadline = self._has_stopped = False
        self._drain_lock = threading.Lock()
        # Held by whichever thread exits the process.
        self._exit_lock = threading.Lock()
        self._commands: SimpleQueue[str] = SimpleQueue()

    def run(self, commands: FileIO) -> int:
        """Handle messages until stopped, and return the exit code."""
        context_variables.capture_startup_context()  # For the threads that start first.
        # Only queue the signal, because it can interrupt any code.
        for signum in set(get_stop_signals()) - {signal.SIGINT}:
            install_signal_handler(
                signum, lambda number, _: self._commands.put(signal.Signals(number).name)
            )
        install_signal_handler(signal.SIGINT, lambda *_: None)  # The supervisor forwards Ctrl-C.
        ServiceThread("groupqueue-command-reader", partial(self._read_commands, commands)).start()
        ServiceThread("groupqueue-commands", self._process_commands).start()
        # Objects loaded at startup are permanent, so exclude them from garbage collection.
        gc.collect()
        gc.freeze()
        # This line can be too long to write atomically, so send it before other threads report.
        self._report({"topics": list(handlers.registered())})
        # From here on, the supervisor needs the id to clean up after a crash.
        self._report({"worker_id": self.worker_id, "tag": self._tag})
        self._table.board.enable_dumps()
        self._table.board.pulse()
        self._watchdog.start()
        self._heartbeats.register()
        self._renewer.start()
        queues = self._options.queues
        signals.send(signals.worker_started, type(self), worker_id=self.worker_id, queues=queues)
        self._start_relay()
        self._report({"started": True})
        # Do this after worker_started, so that every message sees what its receivers set up.
        watch_connections()
        check_pooled_connections()
        if self._options.conn_max_age != 0:  # Otherwise reconnecting is intended.
            self._reconnects.start()
        context_variables.capture_startup_context()
        if self._options.max_messages_per_child or self._options.max_memory_per_child:
            self._recycling = RecyclingLimits(self._options, self._table, self._report)
        if self._options.burst or self._recycling:
            self._publish_periodic(wait=True)  # The process may end before the renewer does this.
        WindowSweeper(self._options).start()
        dispatcher_thread = ServiceThread(
            "groupqueue-dispatcher", self._run_dispatcher, activity=self._dispatcher
        )
        dispatcher_thread.start()
        if self._options.http:
            LivenessReporter(self._dispatcher, self._outages, self._report).start()
        with self._abort_on_error():
            # Run handlers in the main thread so that they can install signal handlers.
            self._dispatcher.pool.serve()
        dispatcher_thread.join()
        if self._dispatcher.stop_reason == RECYCLING:
            self._hand_over_background_work()
        self._bulk_jobs.stop()
        with self._exit_lock:
            self._renewer.stop()
            self._heartbeats.deregister()
            self._report_stopped()
        if self._dispatcher.stop_reason == RECYCLING:
            # Python waits for any non-daemon threads that handlers have started, possibly forever.
            self._force_exit_after(self._options.shutdown_timeout)
        return self._exit_code

    def _run_periodic_work(self) -> None:
        self._heartbeats.send_heartbeat_if_due()
        self._publish_periodic(wait=False)

    def _publish_periodic(self, *, wait: bool) -> None:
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
        while not self._has_exit_deadline and time.monotonic() < deadline:
            if self._bulk_jobs.is_idle and not (self._relay and self._relay.is_alive()):
                return
            time.sleep(SETTLED_CHECK_SECONDS)

    def _start_relay(self) -> None:
        """Start the outbox relay if the outbox app is installed."""
        if apps.is_installed("groupqueue.outbox"):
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
            self._abort("pump failed")

    def drain(self, reason: str, *, seconds: float | None = None) -> None:
        """Stop claiming messages, and exit once the running handlers' leases are settled.

        Unfinished messages are released after `seconds`, which defaults to --shutdown-timeout.
        Recycling doesn't start that timer. It starts when the process is told to stop for any other
        reason.
        """
        self._dispatcher.stop(reason)
        with self._drain_lock:
            timeout = self._options.shutdown_timeout if seconds is None else seconds
            if reason != RECYCLING and (seconds is not None or not self._has_exit_deadline):
                self._has_exit_deadline = True
                self._force_exit_after(timeout)
            if self._is_draining:
                return
            self._is_draining = True
            if reason == RECYCLING and self._dispatcher.deadline < math.inf:
                self._force_exit_after(self._dispatcher.deadline - time.monotonic() + timeout)
            # The watchdog also calls this method, and must not wait for receivers.
            self._signal_thread.send_signal(
                signals.worker_stopping,
                type(self),
                worker_id=self.worker_id,
                queues=self._options.queues,
                reason=reason,
            )

    def _force_exit_after(self, seconds: float) -> None:
        timer = threading.Timer(seconds, self.force_exit)
        timer.daemon = True
        timer.start()

    def force_exit(self, has_crashed: Callable[[HandlerCall], bool] = _has_timed_out) -> NoReturn:
        """Release all leases without counting their deliveries, and exit immediately.

        The leases of the calls that have crashed are left for the supervisor, which ends them once
        this process is gone.
        """
        self._exit_lock.acquire()
        try:
            self._dispatcher.close(FINAL_FETCH_SECONDS)
            causes = self._find_causes()
            self._signal_thread.flush(SIGNAL_FLUSH_SECONDS)
            integrations.flush(TELEMETRY_FLUSH_SECONDS)
            self._renewer.stop()
            self._heartbeats.deregister()
            running = self._table.get_running()
            stuck = filter(has_crashed, list(self._table.running))
            crashed = {delivery for call in stuck for delivery in call.deliveries}
            with log_interrupted([item for item in running if item[0] not in crashed]):
                # Do this last, because other workers can then claim the same messages.
                released = self._release_all(has_crashed, causes)
            log.warning(
                "Forced shutdown; %s released",
                "1 lease was" if released == 1 else f"{released} leases were",
                extra={"action": "handed_back", "leases": released},
            )
            self._report_stopped()
        except BaseException:
            log.exception("Error during forced shutdown", extra={"action": "hand_back_failed"})
        try:
            integrations.flush(LAST_FLUSH_SECONDS)
            logging.shutdown()
        finally:
            # This is the only way to stop handler threads that are still running.
            os._exit(self._exit_code)

    def _find_causes(self) -> list[HandlerCall]:
        """Return the timed-out calls whose message is known to be the cause.

        Their next deliveries send `message_failed`. For the other calls, it is sent now.
        """
        causes = []
        for call in filter(_has_timed_out, list(self._table.running)):
            is_single = len(call.deliveries) == 1 and call.deliveries[0].is_head
            if is_single and not self._dispatcher.pool.loop.is_blocked_for(call):
                causes.append(call)
            elif not call.is_committed:
                seconds = time.monotonic() - call.started_at
                call.leases[0].source.metrics.failed[call.handler.label].append(seconds)
                self._signal_thread.send_signal(
                    signals.message_failed,
                    call.handler,
                    delivery=call.deliveries[0],
                    error=call.timeout,
                    duration_seconds=seconds,
                    retry_seconds=0.0,
                )
        return causes

    def _release_all(
        self, has_crashed: Callable[[HandlerCall], bool], causes: list[HandlerCall]
    ) -> int:
        is_aborted = self._exit_code == EXIT_INTERNAL_ERROR
        settlements, crashed = self._table.close(has_crashed, is_aborted=is_aborted)
        if crashed:
            self._exit_code = self._exit_code or EXIT_TIMEOUT
        records = [
            (
                held.source,
                timeouts.record(
                    held.source.prefix,
                    self._table.board.read(held.slot),
                    call.timeout,
                    is_cause=call in causes,
                ),
            )
            for call in crashed
            if call.timeout is not None
            for held in call.leases
        ]
        if self._exit_code in (EXIT_TIMEOUT, EXIT_INTERNAL_ERROR):
            # Subprocesses must end before their groups are released. Prefer to leave both to the
            # supervisor, since a handler that outlives its subprocess may act on partial output.
            running = [held for held in settlements if held.state is RUNNING and held.started]
            has_progress = any(
                settlements[held].done or settlements[held].result for held in running
            )
            if has_progress or self._watchdog.is_orphaned or self._table.board.fd < 0:
                subprocesses.kill_tagged(self._tag)
            else:
                for held in running:
                    del settlements[held]
        rotations = self._dispatcher.rotations.values()
        sources = [client.source for rotation in rotations for client in rotation.clients]
        return release_all(self.worker_id, self._transports, sources, settlements, records)

    def _restart(self, seconds: float) -> None:
        """Restart the process after a handler timeout, because a thread can't be killed."""
        self._exit_code = self._exit_code or EXIT_TIMEOUT
        self.drain("handler overdue", seconds=seconds)

    def _on_loop_ended(self) -> NoReturn:
        """Exit after a handler has stopped the event loop.

        It isn't known which handler stopped the loop, so all async calls count as crashed.
        """
        self._abort("event loop ended", lambda call: call.handler.is_async or _has_timed_out(call))

    def _abort(
        self, reason: str, has_crashed: Callable[[HandlerCall], bool] = _has_timed_out
    ) -> NoReturn:
        """Release all leases and exit after a fatal error, so that the process is restarted."""
        self._exit_code = self._exit_code or EXIT_INTERNAL_ERROR
        self.drain(reason)
        self.force_exit(has_crashed)

    def _report_stopped(self) -> None:
        if self._has_stopped:
            return
        self._has_stopped = True
        queues = self._options.queues
        self._signal_thread.send_signal(
            signals.worker_stopped, type(self), worker_id=self.worker_id, queues=queues
        )
        self._signal_thread.flush(SIGNAL_FLUSH_SECONDS)
        self._report(
            {
                "processed": self._table.processed,
                "failed": self._table.failed,
                "reason": self._dispatcher.stop_reason,
            }
        )

    def _read_commands(self, commands: FileIO) -> None:
        """Read the supervisor's commands and queue them. EOF is treated as a "drain" command."""
        for command in commands:
            self._commands.put(command.decode().strip())
        self._watchdog.take_over()
        self._commands.put("supervisor gone")

    def _process_commands(self) -> None:
        """Process the supervisor's commands, SIGTERM and SIGHUP.

        Exit immediately on "stop" or, by default, a second SIGTERM. Any other command except
        "defer" makes the process drain.
        """
        signals_seen = 0
        while True:
            command = self._commands.get()
            signals_seen += command == "SIGTERM" and not self._options.ignore_repeated_sigterm
            if command == "stop" or signals_seen > 1:
                self.force_exit()
            if command == "defer" and self._recycling:
                self._recycling.is_deferred = True
                self._dispatcher.wake()
            else:
                self.drain({"drain": "asked to", "recycle": RECYCLING}.get(command, command))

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
        self._exit_code = EXIT_CONFIGURATION
        self._dispatcher.stop("newer schema")
        self._schedulers.pop(queue, None)

    def _on_wrong_shards(self, queue: str, error: WrongShards) -> None:
        """Stop the worker because the queue's shard count differs from the settings."""
        if self._exit_code != EXIT_CONFIGURATION:
            log.error("%s", error, extra={"action": "wrong_shards"})
        self._exit_code = EXIT_CONFIGURATION
        self._dispatcher.stop("wrong number of shards")
        self._schedulers.pop(queue, None)

    def _describe(self) -> dict[str, str | int]:
        return {
            "host": self._host,
            "pid": os.getpid(),
            "name": self._name,
            "queues": ",".join(self._options.queues),
            "concurrency": self._options.concurrency,
            "started_at": self._started_at,
            "state": self._dispatcher.stop_reason or "working",
            "processed": self._table.processed,
            "failed": self._table.failed,
        }

    def _report(self, fields: dict[str, object]) -> None:
        """Send a line of JSON to the supervisor."""
        # Lines are short enough to be written atomically. The write fails if the supervisor has
        # exited, in which case nobody needs the report.
        with contextlib.suppress(OSError):
            os.write(self._report_to, (json.dumps(fields) + "\n").encode())
