"""Stop a worker process, gracefully or by force.

A thread can't be killed, so a forced exit is the only way to end a sync call. The process records
its evidence, settles the calls that have ended, and exits. It never releases the group of a call
that is still running: the supervisor does that, as it does after a crash.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import NoReturn

from groupqueue import integrations, signals
from groupqueue.common.service_threads import ServiceThread, try_start
from groupqueue.core.settlements import Settlement
from groupqueue.transport.redis import RedisTransport
from groupqueue.worker import blame, log_thread, subprocesses, timeouts
from groupqueue.worker.call import HandlerCall
from groupqueue.worker.dispatch.dispatcher import Dispatcher
from groupqueue.worker.execution.database_connections import has_manual_commits
from groupqueue.worker.execution.session_termination import SessionTerminator
from groupqueue.worker.exit_codes import EXIT_INTERNAL_ERROR, EXIT_TIMEOUT, RECYCLING
from groupqueue.worker.interruptions import ForcedExit, Interruption
from groupqueue.worker.lease_renewal import release_all
from groupqueue.worker.leases import PREPARING, OwnedLease
from groupqueue.worker.logs import log_interrupted
from groupqueue.worker.message_history import encode_history
from groupqueue.worker.options import WorkerOptions
from groupqueue.worker.services.signal_thread import SignalThread

log = logging.getLogger("groupqueue.worker")

# How long a forced exit waits for a pending fetch and for signal receivers.
FINAL_FETCH_SECONDS = 1.0
SIGNAL_FLUSH_SECONDS = 1.0
# The second flush is short, because the leases are no longer renewed.
TELEMETRY_FLUSH_SECONDS, LAST_FLUSH_SECONDS = 2.0, 0.2
MAX_EXIT_SECONDS = 15.0


class Shutdown:
    """Drains a process, and ends it if that takes too long. Thread-safe."""

    def __init__(
        self,
        worker_id: str,
        options: WorkerOptions,
        dispatcher: Dispatcher,
        transports: Mapping[str, RedisTransport],
        *,
        signal_thread: SignalThread,
        sender: type,
        deregister: Callable[[], None],
        report: Callable[[dict[str, object]], None],
    ) -> None:
        """Initialise the shutdown. `deregister` must also stop the renewals and heartbeats."""
        self.exit_code = 0
        self.has_deadline = False
        """Whether the process has been told to stop for a reason other than recycling."""
        self.is_orphaned = False
        """Whether the supervisor has exited."""
        self.tag = subprocesses.tag_process()
        self._worker_id = worker_id
        self._timeout_seconds = options.shutdown_timeout
        self._dispatcher, self._table = dispatcher, dispatcher.table
        self._transports = transports
        self._signal_thread = signal_thread
        self._send_signal = partial(
            signal_thread.send_signal, sender=sender, worker_id=worker_id, queues=options.queues
        )
        self._deregister = deregister
        self._report = report
        self._is_draining = self._is_restarting = self._has_stopped = False
        self._drain_lock = threading.Lock()
        # Held by whichever thread exits the process.
        self._exit_lock = threading.Lock()

    def drain(self, reason: str, *, seconds: float | None = None) -> None:
        """Stop claiming messages, and exit once the running handlers' leases are settled.

        The exit is forced after `seconds`, which defaults to --shutdown-timeout. Recycling doesn't
        start that timer. It starts when the process is told to stop for any other reason.
        """
        self._dispatcher.stop(reason)
        with self._drain_lock:
            timeout = self._timeout_seconds if seconds is None else seconds
            if reason != RECYCLING and (seconds is not None or not self.has_deadline):
                self.has_deadline = True
                self._force_after(timeout)
            if self._is_draining:
                return
            self._is_draining = True
            if reason == RECYCLING and self._dispatcher.deadline < math.inf:
                self._force_after(self._dispatcher.deadline - time.monotonic() + timeout)
            self._send_signal(signals.worker_stopping, reason=reason)

    def restart(self, seconds: float) -> None:
        """Restart the process after a timeout. Other handlers have `seconds` to finish."""
        self.exit_code, self._is_restarting = self.exit_code or EXIT_TIMEOUT, True
        self.drain("handler overdue", seconds=seconds)

    def abort(self, reason: str, has_crashed: Callable[[OwnedLease], bool]) -> NoReturn:
        """Exit after a fatal error, which may have been caused by the leases that `has_crashed`."""
        self.exit_code = self.exit_code or EXIT_INTERNAL_ERROR
        try:
            self.drain(reason)
        finally:
            self.force(has_crashed)

    def finish(self) -> None:
        """End a graceful shutdown, after the last lease has been settled."""
        if self._dispatcher.stop_reason == RECYCLING:
            # Receivers can hang, and Python waits for non-daemon threads that handlers started.
            self._force_after(self._timeout_seconds)
        with self._exit_lock:
            self._deregister()
            self._report_stopped()
        self._signal_thread.flush()  # The shutdown timeout limits this.

    def force(self, has_crashed: Callable[[OwnedLease], bool] = lambda _: False) -> NoReturn:
        """Exit within `MAX_EXIT_SECONDS`, whatever the handlers and the servers do."""
        try:
            if thread := try_start(
                ServiceThread("groupqueue-exit", partial(self._exit, has_crashed))
            ):
                thread.join(MAX_EXIT_SECONDS)
            else:
                self._exit(has_crashed)
        finally:
            os._exit(self.exit_code)

    def _force_after(self, seconds: float) -> None:
        timer = threading.Timer(seconds, self.force)
        timer.daemon = True
        timer.start()

    def _exit(self, has_crashed: Callable[[OwnedLease], bool]) -> None:
        self._exit_lock.acquire()
        try:
            self._dispatcher.close(FINAL_FETCH_SECONDS)
            causes = self._find_causes()
            self._signal_thread.flush(SIGNAL_FLUSH_SECONDS)
            log_thread.flush(SIGNAL_FLUSH_SECONDS)  # It reports timeouts.
            integrations.flush(TELEMETRY_FLUSH_SECONDS)
            self._leave_leases(has_crashed, causes)
            self._deregister()
            self._report_stopped()
        except BaseException:
            log.exception("Error during forced shutdown", extra={"action": "hand_back_failed"})
        integrations.flush(LAST_FLUSH_SECONDS)
        if self.is_orphaned:  # The remaining leases expire, as when a host dies.
            with contextlib.suppress(Exception):
                SessionTerminator(self._table.board, self._worker_id).wait()
        log_thread.call(logging.shutdown)
        if self.is_orphaned:
            subprocesses.kill_tagged(self.tag, is_own=True)
        os._exit(self.exit_code)

    def _find_causes(self) -> list[HandlerCall]:
        """Return the timed-out calls whose message is known to be the cause.

        Their next deliveries send `message_failed`. For the other calls, it is sent now.
        """
        causes = []
        for call in list(self._table.running):
            if not call.timeout or call.is_committed:
                continue
            if blame.caused_timeout(
                is_sole_message=len(call.deliveries) == 1 and call.deliveries[0].is_head,
                is_delayed=call.is_delayed or self._dispatcher.pool.loop.is_blocked_for(call),
                is_isolated=call.leases[0].source.is_isolated,
            ):
                causes.append(call)
            else:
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

    def _leave_leases(
        self, has_crashed: Callable[[OwnedLease], bool], causes: Sequence[HandlerCall]
    ) -> None:
        """Settle the finished leases, and leave the others to the supervisor."""
        table = self._table
        running = [(item, seconds, item.lease_lost) for item, seconds in table.get_running()]
        with table.closing(has_manual_commits=has_manual_commits()) as settlements:
            finished = {owned: owned.settlement for owned in settlements if owned.settlement}
            timed_out = {
                owned: timeouts.record(
                    owned.source.prefix,
                    table.board.read(owned.offset),
                    error,
                    is_cause=call in causes,
                )
                for call in table.running
                if (error := call.timeout) and not call.is_committed
                for owned in call.leases
            }
            started = [owned for owned in table.all() if owned.started or owned.state is PREPARING]
            crashed = [
                owned
                for owned in started
                if owned not in finished
                if owned in timed_out or owned not in settlements or has_crashed(owned)
            ]
            # Finished leases are listed too, in case their settlements don't arrive.
            interrupted = [
                _describe(owned, settlements[owned]) for owned in started if owned not in crashed
            ]
        leases = [(h.source.queue_index, h.source.shard, h.lease.token) for h in crashed]
        self._report({"exit": ForcedExit(leases, interrupted, self._is_restarting)})
        left_out = {item for owned in crashed if owned in settlements for item in owned.deliveries}
        if not self.is_orphaned:
            log_thread.call(partial(log_interrupted, [r for r in running if r[0] not in left_out]))
        rotations = self._dispatcher.rotations.values()
        sources = [client.source for rotation in rotations for client in rotation.clients]
        records = [(owned.source, record) for owned, record in timed_out.items()]
        release_all(self._worker_id, self._transports, sources, finished, records)

    def _report_stopped(self) -> None:
        if self._has_stopped:
            return
        self._has_stopped = True
        self._send_signal(signals.worker_stopped)
        self._signal_thread.flush(SIGNAL_FLUSH_SECONDS)
        self._report(
            {
                "processed": self._table.processed,
                "failed": self._table.failed,
                "reason": self._dispatcher.stop_reason,
            }
        )


def _describe(owned: OwnedLease, settlement: Settlement) -> Interruption:
    source, lease, result = owned.source, owned.lease, settlement.result
    history = encode_history(
        source.queue.history, [owned], [Settlement.ack(lease, settlement.done)]
    )
    results = [
        (item.lease.id, item.detail.decode("latin-1"), item.retention_ms)
        for item in ((result, *result.others) if result else ())
    ]
    return Interruption(
        source.queue_index,
        source.shard,
        lease.token,
        [lease.id, *(leased.id for leased in lease.rest)],
        lease.key.decode("latin-1"),
        settlement.done,
        settlement.unused,
        lease.is_alone,
        history.decode("latin-1"),
        results[0] if results else None,
        results[1:],
    )
