"""Stop a worker process, gracefully or by force.

A thread can't be killed, so a forced exit is the only way to end a sync call. The process records
its evidence, settles the calls that have ended, and exits. It never releases the group of a call
that is still running: the supervisor does that, as it does after a crash.

Each started lease is reported to the supervisor as *crashed*, which counts against its message, or
as *interrupted*. A call is *committed* once the transaction of `once` has recorded its messages.
To *recycle* a process is to replace it routinely, for example because of its memory use.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import sys
import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import NoReturn

from groupqueue import integrations, signals
from groupqueue.common.service_threads import ServiceThread, try_start
from groupqueue.common.system import system
from groupqueue.core import calls
from groupqueue.core.settlements import Settlement
from groupqueue.transport.redis import RedisTransport
from groupqueue.worker import blame, log_thread, timeouts
from groupqueue.worker.call import AttemptOutcome, CallResult, HandlerCall, call_abandoned
from groupqueue.worker.dispatch.dispatcher import Dispatcher
from groupqueue.worker.execution.database_connections import has_manual_commits
from groupqueue.worker.execution.failures import get_failure_signal
from groupqueue.worker.execution.session_termination import SessionTerminator
from groupqueue.worker.exit_codes import EXIT_INTERNAL_ERROR, EXIT_TIMEOUT, RECYCLING
from groupqueue.worker.interruptions import FinishedTask, ForcedExit, Interruption, LeaseId
from groupqueue.worker.lease_renewal import release_all
from groupqueue.worker.leases import PREPARING, OwnedLease, Source
from groupqueue.worker.logs import InterruptedMessage, log_interrupted
from groupqueue.worker.message_history import encode_history
from groupqueue.worker.options import WorkerOptions
from groupqueue.worker.services.signal_thread import SignalThread

log = logging.getLogger("groupqueue.worker")

# How long a forced exit waits for a pending fetch and for signal receivers.
FINAL_FETCH_SECONDS = 1.0
SIGNAL_FLUSH_SECONDS = 1.0
# Telemetry is flushed twice. The last flush is short, because the leases are no longer renewed.
TELEMETRY_FLUSH_SECONDS = 2.0
LAST_FLUSH_SECONDS = 0.2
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
        self.tag = system.tag_process()
        """Identifies the subprocesses that handlers start, so that they can be killed."""
        self._worker_id = worker_id
        self._timeout_seconds = options.shutdown_timeout
        self._dispatcher = dispatcher
        self._table = dispatcher.table
        self._transports = transports
        self._signal_thread = signal_thread
        self._send_signal = partial(
            signal_thread.send_signal, sender=sender, worker_id=worker_id, queues=options.queues
        )
        self._deregister = deregister
        self._report = report
        self._is_draining = False
        self._is_restarting = False
        """Whether the process is exiting because of a timeout."""
        self._has_stopped = False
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
            # An explicit limit may be shorter than a running timer. The earliest timer wins.
            needs_timer = seconds is not None or not self.has_deadline
            if reason != RECYCLING and needs_timer:
                self.has_deadline = True
                self._force_after(timeout)

            # A process can be told to stop several times. The remaining steps only run once.
            if self._is_draining:
                return
            self._is_draining = True
            if reason == RECYCLING and self._dispatcher.deadline < math.inf:
                # --max-seconds still applies to a process that is being recycled.
                seconds_left = self._dispatcher.deadline - time.monotonic()
                self._force_after(seconds_left + timeout)
            self._send_signal(signals.worker_stopping, reason=reason)

    def restart(self, seconds: float) -> None:
        """Restart the process after a timeout. Other handlers have `seconds` to finish."""
        self.exit_code = self.exit_code or EXIT_TIMEOUT
        self._is_restarting = True
        self.drain("handler overdue", seconds=seconds)

    def abort(self, reason: str, has_crashed: Callable[[OwnedLease], bool]) -> NoReturn:
        """Exit after a fatal error. `has_crashed` selects the leases that may have caused it."""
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
            # Any step of the exit can block, so run it in a thread that can be abandoned.
            thread = ServiceThread("groupqueue-exit", partial(self._exit, has_crashed))
            if try_start(thread):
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
        """Flush telemetry, hand over the leases and exit, without waiting for the handlers."""
        self._exit_lock.acquire()  # Never released, so that no other thread repeats these steps.
        try:
            self._dispatcher.close(FINAL_FETCH_SECONDS)
            causes = self._judge_timeouts()
            self._signal_thread.flush(SIGNAL_FLUSH_SECONDS)
            log_thread.flush(SIGNAL_FLUSH_SECONDS)  # The log thread sends timeouts to Sentry.
            integrations.flush(TELEMETRY_FLUSH_SECONDS)
            self._leave_leases(has_crashed, causes)
            self._deregister()
            self._report_stopped()
        except BaseException:
            log.exception("Error during forced shutdown", extra={"action": "hand_back_failed"})
        # Send what has been reported since the first flush, including any error logged above.
        integrations.flush(LAST_FLUSH_SECONDS)
        # Without a supervisor, the process must end its own SQL statements and subprocesses. Its
        # remaining leases expire, as when a host dies.
        if self.is_orphaned:
            with contextlib.suppress(Exception):
                SessionTerminator(self._table.scoreboard, self._worker_id).wait()
        # Close the logs after the last step that may log, but before killing the subprocesses,
        # because a log handler may write to a subprocess.
        log_thread.call(_close_output)
        if self.is_orphaned:
            system.kill_tagged(self.tag, is_own=True)
        os._exit(self.exit_code)

    def _judge_timeouts(self) -> list[HandlerCall]:
        """Return the timed-out calls whose message is known to be the cause, and report the rest.

        A message that caused its timeout is reported as failed by its next delivery, which applies
        the handler's policy.
        """
        causes = []
        for call in list(self._table.running):
            if not call.timeout or call.is_committed:  # A committed call is acknowledged.
                continue
            is_cause = blame.caused_timeout(
                is_sole_message=len(call.deliveries) == 1 and call.deliveries[0].is_head,
                is_delayed=call.is_delayed or self._dispatcher.pool.loop.is_blocked_for(call),
                is_isolated=call.leases[0].source.is_isolated,
            )
            if is_cause:
                causes.append(call)
            else:
                self._report_failure(call)
        return causes

    def _report_failure(self, call: HandlerCall) -> None:
        """Count a timed-out call in the metrics, and send `message_failed` for it."""
        seconds = time.monotonic() - call.started_at
        metrics = call.leases[0].source.metrics
        metrics.failed[call.handler.label].append(seconds)
        # The message isn't known to be the cause, so no limit or backoff applies.
        release = Settlement.release(call.leases[0].lease)
        result = CallResult((), seconds, AttemptOutcome.TIMED_OUT, release, call.timeout)
        if failure := get_failure_signal(call, result):
            signal, arguments = failure
            self._signal_thread.send_signal(signal, call.handler, **arguments)
        self._signal_thread.send_signal(call_abandoned, None, call=call, result=result)

    def _leave_leases(
        self, has_crashed: Callable[[OwnedLease], bool], causes: Sequence[HandlerCall]
    ) -> None:
        """Settle the finished leases, and leave the others to the supervisor.

        `causes` are the timed-out calls whose own message is known to be the cause.
        """
        # Closing the table marks every lease as lost, so first note which were really lost.
        running = [
            InterruptedMessage(delivery, seconds, is_lost=delivery.lease_lost)
            for delivery, seconds in self._table.get_running()
        ]
        # No call can end within this block. `settlements` covers every lease that was still valid,
        # whereas `owned.settlement` is only set if the lease has finished.
        with self._table.closing(has_manual_commits=has_manual_commits()) as settlements:
            finished = {owned: owned.settlement for owned in settlements if owned.settlement}
            timeout_records = self._build_timeout_records(causes)
            crashed, interrupted = self._classify_leases(
                settlements, timed_out=timeout_records.keys(), has_crashed=has_crashed
            )

        # Tell the supervisor first, because logging and Redis may block until the time is up.
        crashed_ids = [_get_lease_id(owned) for owned in crashed]
        self._report({"exit": ForcedExit(crashed_ids, interrupted, is_timeout=self._is_restarting)})
        # The log says that the messages are being released, which only a supervisor can do.
        if not self.is_orphaned:
            # Lost leases count as crashes too, but aren't suspected of causing this exit.
            suspects = [owned for owned in crashed if owned in settlements]
            _log_interrupted_except(running, suspects)

        records = [(owned.source, record) for owned, record in timeout_records.items()]
        release_all(self._worker_id, self._transports, self._get_sources(), finished, records)

    def _get_sources(self) -> list[Source]:
        """Return a source for each shard of each queue."""
        rotations = self._dispatcher.rotations.values()
        return [client.source for rotation in rotations for client in rotation.clients]

    def _build_timeout_records(
        self, causes: Sequence[HandlerCall]
    ) -> dict[OwnedLease, calls.ScriptCall[calls.worker.Blame]]:
        """Return, for each lease of a timed-out call, the script call that stores the timeout."""
        records = {}
        for call in self._table.running:
            error = call.timeout
            if error is None or call.is_committed:  # A committed call is acknowledged.
                continue
            for owned in call.leases:
                entry = self._table.scoreboard.read(owned.offset)
                records[owned] = timeouts.record(
                    owned.source.prefix, entry, error, is_cause=call in causes
                )
        return records

    def _classify_leases(
        self,
        settlements: Mapping[OwnedLease, Settlement],
        *,
        timed_out: Collection[OwnedLease],
        has_crashed: Callable[[OwnedLease], bool],
    ) -> tuple[list[OwnedLease], list[Interruption]]:
        """Divide the started leases into those that count as crashes and those that don't."""
        # Preparation counts as a start, because decoding and importing run the project's code.
        started = [
            owned for owned in self._table.all() if owned.started or owned.state is PREPARING
        ]
        crashed = []
        interrupted = []
        for owned in started:
            if owned not in settlements:  # The lease was lost, which counts like any expiry.
                crashed.append(owned)
            elif owned.settlement:
                # The lease has finished. List it in case this process's settlement doesn't arrive.
                interrupted.append(_describe_interruption(owned, settlements[owned]))
            elif owned in timed_out or has_crashed(owned):
                crashed.append(owned)
            else:
                interrupted.append(_describe_interruption(owned, settlements[owned]))
        return crashed, interrupted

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


def _close_output() -> None:
    logging.shutdown()
    with contextlib.suppress(AttributeError, OSError, ValueError):  # It is missing or closed.
        sys.stdout.flush()  # A handler may have printed part of a line.


def _get_lease_id(owned: OwnedLease) -> LeaseId:
    return LeaseId(owned.source.queue_index, owned.source.shard, owned.lease.token)


def _log_interrupted_except(
    running: Sequence[InterruptedMessage], suspects: Sequence[OwnedLease]
) -> None:
    """Log the running messages as interrupted, except those that may have caused the exit."""
    excluded = {delivery for owned in suspects for delivery in owned.deliveries}
    messages = [message for message in running if message.delivery not in excluded]
    log_thread.call(partial(log_interrupted, messages))


def _describe_interruption(owned: OwnedLease, settlement: Settlement) -> Interruption:
    """Return what the supervisor needs to settle a lease in this process's place."""
    source = owned.source
    lease = owned.lease
    # The supervisor only acknowledges and releases, so only finished messages enter the history.
    acknowledgement = Settlement.ack(lease, settlement.done)
    history = encode_history(source.queue.history, [owned], [acknowledgement])
    result = None
    other_results = []
    if settlement.result:
        result = FinishedTask.from_success(settlement.result)
        other_results = [FinishedTask.from_success(other) for other in settlement.result.others]
    return Interruption(
        queue=source.queue_index,
        shard=source.shard,
        token=lease.token,
        ids=[lease.id, *(leased.id for leased in lease.rest)],
        key=lease.key.decode("latin-1"),  # The report is JSON, and Latin-1 preserves any bytes.
        done=settlement.done,
        unused=settlement.unused,
        is_alone=lease.is_alone,
        history=history.decode("latin-1"),
        result=result,
        other_results=other_results,
    )
