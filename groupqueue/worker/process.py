"""What runs in one worker process, from its first claim to its last settlement."""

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
from io import FileIO
from queue import SimpleQueue
from typing import NoReturn

from django.apps import apps

from groupqueue import conf, signals
from groupqueue.core import calls
from groupqueue.exceptions import GroupQueueError, WrongShards
from groupqueue.transport.connections import new_transport
from groupqueue.worker.dispatch.dispatcher import Dispatcher
from groupqueue.worker.dispatch.shard_client import ShardClient
from groupqueue.worker.execution import contexts
from groupqueue.worker.execution.databases import check_pooled_connections, watch_connections
from groupqueue.worker.exit_codes import EXIT_BROKEN, EXIT_CONFIGURATION, EXIT_OVERDUE
from groupqueue.worker.in_flight import InFlight
from groupqueue.worker.leases import LeaseRenewer
from groupqueue.worker.logs import OutageLoggers, configure_logging, naming_interrupted
from groupqueue.worker.metrics import HandlerMetrics
from groupqueue.worker.options import ClaimShares, WorkerOptions
from groupqueue.worker.os_signals import react_to
from groupqueue.worker.services.bulk_jobs import BulkJobService
from groupqueue.worker.services.heartbeats import HeartbeatSender
from groupqueue.worker.services.liveness import LivenessReporter
from groupqueue.worker.services.signal_thread import SignalThread

log = logging.getLogger("groupqueue.worker")

# How long the handlers beside an overdue one may take to finish.
OVERDUE_GRACE_SECONDS = 10.0
SETTLED_CHECK_SECONDS = 0.05
# How long the end waits for the reply of a turn, and for receivers of signals.
LAST_TURN_SECONDS = 1.0
LAST_RECEIVERS_SECONDS = 1.0


def run(options_json: str, orders: FileIO, *, report_to: int) -> int:
    """Work as the options say until told to stop; return the process's exit code."""
    options = WorkerOptions.from_json(options_json)
    configure_logging(options.verbosity)
    try:
        process = WorkerProcess(options, report_to=report_to)
    except GroupQueueError as error:
        log.error("the worker cannot start: %s", error, extra={"action": "start_failed"})
        return EXIT_CONFIGURATION
    return process.run(orders)


class WorkerProcess:
    """What runs in one worker process."""

    def __init__(self, options: WorkerOptions, *, report_to: int) -> None:
        self._options = options
        self._report_to = report_to
        self._host = socket.gethostname()
        self._name = options.name or self._host
        self.worker_id = f"{self._name}:{os.getpid()}:{secrets.token_hex(4)}"
        self._started_at = int(time.time())
        configs = [conf.get_config(queue) for queue in options.queues]
        visibility = {config.name: options.visibility_for(config) for config in configs}
        self._signal_thread = SignalThread()
        metrics = {config.name: HandlerMetrics() for config in configs}
        # The lease keeper's and those of the heartbeats, which come from the same thread.
        transports = {config.name: new_transport(config.name, patient=False) for config in configs}
        outages = OutageLoggers()
        self._keeper = LeaseRenewer(
            self.worker_id,
            transports,
            visibility,
            outages=outages,
            on_timeout=self._overdue,
            send_signal=self._signal_thread.send_signal,
            beat_if_due=self._beat_if_due,
        )
        clients = [
            ShardClient(
                config,
                new_transport(config.name),
                self._keeper,
                worker_id=self.worker_id,
                shares=ClaimShares(options, config),
                visibility_seconds=visibility[config.name],
                metrics=metrics[config.name],
                batch=options.batch,
            )
            for config in configs
        ]
        self._pump = Dispatcher(
            clients,
            self._keeper,
            options,
            on_stopping=self.drain,
            on_claimed=lambda left: self._report({"claims_left": left}),
            on_loop_ended=self._loop_ended,
        )
        self._heartbeats = HeartbeatSender(
            self.worker_id,
            transports,
            outages,
            dispatcher=self._pump,
            renewer=self._keeper,
            describe=self._describe,
            metrics=metrics,
            on_unknown_schema=self._unknown_schema,
            on_wrong_shards=self._wrong_shards,
            begin_job=BulkJobService(self.worker_id).begin,
            send_signal=self._signal_thread.send_signal,
            report=self._report,
        )
        self._exit_code = 0
        self._is_leaving = self._has_stopped = False
        self._begin_leaving = threading.Lock()
        # Taken by the thread that ends the process.
        self._last_word = threading.Lock()
        self._orders: SimpleQueue[str] = SimpleQueue()

    def run(self, orders: FileIO) -> int:
        """Work until told to stop; return the exit code."""
        # Only noted there: a signal may come in the middle of anything.
        react_to(signal.SIGTERM, lambda *_: self._orders.put("SIGTERM"))
        react_to(signal.SIGINT, lambda *_: None)  # Ctrl-C reaches us through the supervisor
        threading.Thread(target=self._listen, args=(orders,), daemon=True).start()
        threading.Thread(target=self._obey, name="groupqueue-commands", daemon=True).start()
        # What the project has loaded stays: the collector need not go through it again and again.
        gc.collect()
        gc.freeze()
        # From here on it may leave something behind, which the supervisor has to end.
        self._report({"worker_id": self.worker_id})
        self._heartbeats.enter()
        self._keeper.start()
        self._begin_relaying()
        queues = self._options.queues
        signals.send(signals.worker_started, type(self), worker_id=self.worker_id, queues=queues)
        self._report({"started": True})
        # After the receivers: what they have set up is there for every message.
        watch_connections()
        check_pooled_connections()
        contexts.note_set_up()
        if self._options.burst:  # it may be over before the lease keeper looks
            self._heartbeats.tick()
        pumping = threading.Thread(
            target=self._pump_messages, name="groupqueue-dispatcher", daemon=True
        )
        pumping.start()
        if self._options.http:
            LivenessReporter(self._pump, self._keeper, self._report).start()
        with self._breaking_off():
            # Handlers may do here what only the main thread can, above all catch signals.
            self._pump.handle()
        pumping.join()
        with self._last_word:
            self._keeper.stop()
            self._heartbeats.depart()
            self._tell_stopped()
        return self._exit_code

    def _begin_relaying(self) -> None:
        """Send what waits in databases, where the project has such tables."""
        if apps.is_installed("groupqueue.outbox"):
            from groupqueue.outbox.relay import Relay  # noqa: PLC0415 - its app has tables

            relay = Relay(self.worker_id)
            relay.start()
            self._pump.refill = relay.catch_up

    def _pump_messages(self) -> None:
        with self._breaking_off():
            self._pump.run()

    @contextlib.contextmanager
    def _breaking_off(self) -> Iterator[None]:
        """Leave on any error: a fault of ours, or SystemExit from a receiver of a signal."""
        try:
            yield
        except BaseException:
            log.exception("the pump broke", extra={"action": "pump_failed"})
            self._break_off("pump failed")

    def drain(self, reason: str, *, seconds: float | None = None) -> None:
        """Claim nothing more and leave when the running handlers are settled.

        What is unfinished after `seconds`, else --shutdown-timeout, is handed back. Only
        the first call counts.
        """
        self._pump.stop(reason)
        with self._begin_leaving:
            if self._is_leaving:
                return
            self._is_leaving = True
            timeout = self._options.shutdown_timeout if seconds is None else seconds
            timer = threading.Timer(timeout, self.hand_back)
            timer.daemon = True
            timer.start()
            # The lease keeper drains as well, and must not wait for receivers.
            self._signal_thread.send_signal(
                signals.worker_stopping,
                type(self),
                worker_id=self.worker_id,
                queues=self._options.queues,
                reason=reason,
            )

    def hand_back(self) -> NoReturn:
        """Release every lease, uncounted and at the head of its group, and leave at once."""
        self._last_word.acquire()
        try:
            self._pump.close(LAST_TURN_SECONDS)
            self._signal_thread.finish(LAST_RECEIVERS_SECONDS)
            self._keeper.stop()
            self._heartbeats.depart()
            with naming_interrupted(self._keeper.running()):
                # Last before the end: from here on others may handle the same messages.
                handed_back = self._keeper.hand_back()
            log.warning(
                "left at once; %s handed back",
                "1 lease was" if handed_back == 1 else f"{handed_back} leases were",
                extra={"action": "handed_back", "leases": handed_back},
            )
            self._tell_stopped()
            logging.shutdown()
        except BaseException:
            log.exception("handing back broke off", extra={"action": "hand_back_failed"})
        finally:
            # Handlers may still be running: nothing but this ends their threads.
            os._exit(self._exit_code)

    def _loop_ended(self) -> NoReturn:
        """A handler has ended the event loop, and it is not known which one: for all that ran on it
        this is a crash, as their leases run out."""
        self._keeper.let_run_out(
            lambda in_flight: in_flight.handler is not None and in_flight.handler.is_async
        )
        self._break_off("event loop ended")

    def _break_off(self, reason: str) -> NoReturn:
        """Leave because messages cannot be handled any more: others take over at once what
        this process holds, and another process its place."""
        self._exit_code = self._exit_code or EXIT_BROKEN
        self.drain(reason)
        self.hand_back()

    def _tell_stopped(self) -> None:
        if self._has_stopped:
            return
        self._has_stopped = True
        queues = self._options.queues
        self._signal_thread.send_signal(
            signals.worker_stopped, type(self), worker_id=self.worker_id, queues=queues
        )
        self._signal_thread.finish(LAST_RECEIVERS_SECONDS)
        self._report(
            {
                "processed": self._pump.processed,
                "failed": self._pump.failed,
                "reason": self._pump.stop_reason,
            }
        )

    def _listen(self, orders: FileIO) -> None:
        """Take in the supervisor's orders; when it is gone, that is one too."""
        for order in orders:
            self._orders.put(order.decode().strip())
        self._orders.put("supervisor gone")

    def _obey(self) -> None:
        """Drain on the first order, whatever it says; hand back on "stop" or a second SIGTERM."""
        signals_seen = 0
        while True:
            order = self._orders.get()
            signals_seen += order == "SIGTERM"
            if order == "stop" or signals_seen > 1:
                self.hand_back()
            self.drain("asked to" if order == "drain" else order)

    def _overdue(self, in_flight: InFlight) -> None:
        """A handler has run out of time. No thread can be ended from outside, so its
        process goes: the others finish, this message counts a crash."""
        self._keeper.untrack(in_flight)
        seconds = 0.0 if in_flight.started_at is None else time.monotonic() - in_flight.started_at
        log.error(
            "a handler ran out of time; its process drains and is replaced",
            extra={
                "action": "handler_overdue",
                "group": in_flight.lease.group,
                "topic": in_flight.handler.topic if in_flight.handler else "",
            },
        )
        if in_flight.handler:
            in_flight.metrics.failed[in_flight.handler.topic].append(seconds)
        self._signal_thread.send_signal(
            signals.message_failed,
            in_flight.handler,
            delivery=in_flight.delivery,
            error=TimeoutError(f"the handler ran out of time after {seconds:.1f} seconds"),
            duration_seconds=seconds,
            # Its lease is not renewed any more, and ends with this process if not before.
            retry_seconds=min(
                OVERDUE_GRACE_SECONDS, max(0.0, in_flight.expires_at - time.monotonic())
            ),
        )
        if not self._exit_code:
            self._exit_code = EXIT_OVERDUE
            self.drain("handler overdue", seconds=OVERDUE_GRACE_SECONDS)
            threading.Thread(target=self._leave_when_settled, daemon=True).start()

    def _leave_when_settled(self) -> None:
        """End the process once only overdue handlers are left, which are not waited for."""
        time.sleep(SETTLED_CHECK_SECONDS)
        while not self._keeper.is_idle:
            time.sleep(SETTLED_CHECK_SECONDS)
        self.hand_back()

    def _unknown_schema(self, schema: int | str) -> None:
        """Newer workers have changed the layout of the keys, or the field was edited by hand: this
        worker must not touch them."""
        log.error(
            "the queue's keys have schema %r, this version knows %s: upgrade groupqueue, or, if no"
            " version wrote that, put the field schema of the queue's key meta right",
            schema,
            calls.SCHEMA_VERSION,
            extra={"action": "newer_schema"},
        )
        self._exit_code = EXIT_CONFIGURATION
        self._pump.stop("newer schema")

    def _wrong_shards(self, error: WrongShards) -> None:
        """The queue has another number of shards: handlers could not publish to it."""
        if self._exit_code != EXIT_CONFIGURATION:
            log.error("%s", error, extra={"action": "wrong_shards"})
        self._exit_code = EXIT_CONFIGURATION
        self._pump.stop("wrong number of shards")

    def _describe(self) -> dict[str, str | int]:
        return {
            "host": self._host,
            "pid": os.getpid(),
            "name": self._name,
            "queues": ",".join(self._options.queues),
            "concurrency": self._options.concurrency,
            "started_at": self._started_at,
            "state": self._pump.stop_reason or "working",
            "processed": self._pump.processed,
            "failed": self._pump.failed,
        }

    def _beat_if_due(self) -> None:
        self._heartbeats.beat_if_due()

    def _report(self, facts: dict[str, object]) -> None:
        """Leave a line in the supervisor's pipe."""
        # Short enough to come in one piece, whatever other threads report. The supervisor may be
        # gone, and nothing else reads this.
        with contextlib.suppress(OSError):
            os.write(self._report_to, (json.dumps(facts) + "\n").encode())
