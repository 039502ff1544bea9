"""Gather the evidence against messages that have crashed, and act on the verdicts of `blame`.

A *suspect* is a message that may have caused a crash. An ordinary process quarantines it: its group
is parked, and listed in Redis for the isolation process. If no such process has taken the suspect
when the group is due again, the next claim quarantines it again.

The isolation process takes the suspect through the *stages* DECODE, LOAD, COALESCE and CALL, and
stores each stage in Redis before entering it. After a crash, the stored stage is the *evidence* of
what the process was doing. Settling the lease deletes the evidence.

From the evidence and the number of crashes, `blame` derives one of four *verdicts*:

    RUN        Continue as with any other message.
    ISOLATE    The message is a suspect, and must run alone.
    TIMED_OUT  The message caused its timeout. Apply the handler's policy for timeouts.
    POISON     The message has reached its crash limit, and must not run again.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Literal, cast

from groupqueue import conf, signals
from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.calls.worker import Blame
from groupqueue.core.settlements import Note, Settlement, TaskSuccess
from groupqueue.exceptions import StaleLease
from groupqueue.handlers import Handler, registered
from groupqueue.queues import get_queue
from groupqueue.worker import blame, timeouts
from groupqueue.worker.blame import CALL, COALESCE, DECODE, LOAD, TIMEOUT, Evidence, Verdict
from groupqueue.worker.call import HandlerCall, call_abandoned
from groupqueue.worker.dispatch.message_coalescing import coalesce
from groupqueue.worker.execution import failures
from groupqueue.worker.execution.preparation import decode, load
from groupqueue.worker.lease_table import LeaseTable
from groupqueue.worker.leases import SETTLED, WAITING, OwnedLease
from groupqueue.worker.logs import get_log_fields

if TYPE_CHECKING:
    from groupqueue.outbox.inbox.queries import Ending

log = logging.getLogger("groupqueue.worker")

PARKED_SECONDS = 10.0

Reserve = Callable[[float], float]
"""Reserves the whole worker for some seconds, so that no other message can cause a crash.

Returns the monotonic time at which the reservation ends, or 0 if none was made.
"""


class Quarantine:
    """Reviews the messages that have crashed or been interrupted before."""

    def __init__(
        self,
        table: LeaseTable,
        ready: list[HandlerCall],
        reserve: Reserve | None,
        *,
        runs_suspects: bool,
    ) -> None:
        self._table = table
        self._runs_suspects = runs_suspects
        """Whether this process runs suspects itself, instead of quarantining them."""
        self._ready = ready
        """The planner's list of calls to start, to which the calls of suspects are added."""
        self._reserve = reserve
        self._reserved_until = math.inf
        """The monotonic time until which a suspect is assumed to have the worker to itself."""
        self._unconfirmed: list[OwnedLease] = []
        """The quarantined leases that `take_confirmed` hasn't counted yet."""

    def take_confirmed(self) -> int:
        """Return how many quarantined messages Redis has listed since the last call."""
        if not self._unconfirmed:
            return 0
        count_before = len(self._unconfirmed)
        self._unconfirmed = [owned for owned in self._unconfirmed if owned.state is not SETTLED]
        return count_before - len(self._unconfirmed)

    def review(self, owned: OwnedLease) -> Flow[bool]:
        """Prepare a lease, checking the evidence before each step that could crash again.

        Return True if the planner should continue with the lease as usual. Otherwise the lease has
        been finished, or its call has been added to `ready`.
        """
        stored = yield from self._read_evidence(owned)
        evidence = Evidence(
            stored.stage,
            is_proven=stored.ending == blame.PROVEN,
            crashes=owned.lease.crashes,
            has_timed_out=timeouts.is_recorded(stored),
        )
        handler = yield from self._decode(owned, evidence)
        if handler is None:
            return False
        limit = handler.policy_for(owned.source.queue.policy).max_crashes
        verdict = blame.judge(evidence, limit, is_async=handler.is_async)
        if verdict is Verdict.POISON and stored.stage == LOAD:  # Loading would crash again.
            self._exhaust(owned, handler)
            return False
        may_load = yield from self._enter(owned, verdict, LOAD)
        if not may_load:
            return False
        is_valid = load(self._table, owned, handler)
        if not is_valid:
            return False
        handler = owned.handler or handler  # Loading a task selects its own options.
        return (yield from self._apply_verdict(owned, handler, verdict, stored))

    def _decode(self, owned: OwnedLease, evidence: Evidence) -> Flow[Handler[Any] | None]:
        """Decode a message if that is safe, and return its handler. Otherwise finish the lease."""
        # The handler isn't known yet, so any handler's crash limit could apply.
        policy = owned.source.queue.policy
        policies = [policy, *(handler.policy_for(policy) for handler in registered().values())]
        highest_limit = max(other.max_crashes for other in policies)
        verdict = blame.judge_undecoded(evidence, policy.max_crashes, highest_limit)
        if verdict is Verdict.POISON:
            self._exhaust(owned, None)
            return None
        if self._reserve:
            # This is 0 unless the message may have killed the whole worker. Reserving 0 seconds
            # ends any earlier reservation.
            seconds = blame.get_reservation_seconds(evidence, highest_limit)
            self._reserved_until = self._reserve(seconds)
            if seconds and not self._reserved_until:  # This process was stopped while it waited.
                self._table.resolve(owned, _release_with_evidence(owned))
                return None
        may_decode = yield from self._enter(owned, verdict, DECODE)
        return decode(self._table, owned) if may_decode else None

    def _apply_verdict(
        self, owned: OwnedLease, handler: Handler[Any], verdict: Verdict, stored: Blame
    ) -> Flow[bool]:
        """Act on a prepared lease's verdict. Return whether the planner must build its call."""
        if verdict in (Verdict.POISON, Verdict.TIMED_OUT):
            self._finish_without_call(owned, stored)
            return False
        if self._runs_suspects and _must_run_alone(owned, verdict):
            yield from self._queue_call_alone(owned, handler, stored)
            return False
        if handler.coalesce and owned.was_interrupted:
            # Coalesce here, so that the new head inherits the number of interruptions.
            yield from coalesce(self._table, [owned])
            if owned.state is not WAITING:  # Coalescing has finished the lease.
                return False
            yield from self._update_evidence(owned, interruptions=stored.interruptions)
        return owned.state is WAITING

    def _queue_call_alone(
        self, owned: OwnedLease, handler: Handler[Any], stored: Blame
    ) -> Flow[None]:
        """Take a suspect through its last stages, and add a call of its own to `_ready`."""
        # Coalescing decodes later messages. If that crashed last time, this message isn't the
        # cause, and runs without coalescing.
        if handler.coalesce and stored.stage != COALESCE:
            yield from self._update_evidence(owned, COALESCE)
            yield from coalesce(self._table, [owned])
        if owned.state is not WAITING:  # Coalescing has finished the lease.
            return
        yield from self._update_evidence(owned, CALL, stored.interruptions)
        self._ready.append(HandlerCall.of([owned]))

    def _enter(self, owned: OwnedLease, verdict: Verdict, stage: str) -> Flow[bool]:
        """Return whether a lease may enter a stage in this process, and quarantine it if not.

        If the message is running alone, store the stage as evidence in case the process crashes.
        """
        if verdict is Verdict.ISOLATE and not self._runs_suspects:
            self._quarantine(owned)
            return False
        if _must_run_alone(owned, verdict):
            _clear_evidence_when_settled(owned)
            yield from self._update_evidence(owned, stage)
        return True

    def _quarantine(self, owned: OwnedLease) -> None:
        """Park a suspect's group, and list it for the isolation process."""
        lease = owned.lease
        parked = _release_with_evidence(owned, PARKED_SECONDS)
        self._table.resolve(owned, parked._replace(note=Note.QUARANTINE.value))
        self._unconfirmed.append(owned)
        _log_quarantined(owned.source.queue.name, lease.group, lease.id, lease.crashes)

    def _read_evidence(self, owned: OwnedLease) -> Flow[Blame]:
        return self._update_evidence(owned)  # An update without values only reads.

    def _update_evidence(
        self, owned: OwnedLease, stage: str = "", interruptions: int | None = None
    ) -> Flow[Blame]:
        """Return the evidence against a message, and replace the parts that are given."""
        ending: Literal["", "proven", "unknown"] = ""  # An empty string keeps the stored value.
        if stage:
            # While nothing else runs in the worker, any crash proves that this stage is the cause.
            is_reserved = time.monotonic() < self._reserved_until
            ending = blame.PROVEN if is_reserved else blame.UNKNOWN
        lease = owned.lease
        stored: Blame = yield calls.worker.blame(
            owned.source.prefix,
            lease.key,
            lease.token,
            lease.id,
            stage,
            ending=ending,
            interruptions=interruptions,
        )
        if not stored.has_lease:
            raise StaleLease(lease)
        return stored

    def _finish_without_call(self, owned: OwnedLease, stored: Blame) -> None:
        """Apply the policy to a prepared message that crashed or timed out, unless it committed."""
        call = HandlerCall.of([owned])
        handler = call.handler
        is_recorded, ending = _read_inbox(call)
        if is_recorded is None:
            log.warning(
                "Group %r is waiting until the database shows whether its message committed",
                owned.lease.group,
                extra={"action": "recount_failed", "group": owned.lease.group},
            )
            self._table.resolve(owned, Settlement.release(owned.lease, PARKED_SECONDS))
        elif ending:  # As for a success, run no more of the project's code, which may crash again.
            _clear_evidence_when_settled(owned)
            self._table.resolve(owned, _repeat_ending(call, ending))
        elif is_recorded:
            _clear_evidence_when_settled(owned)
            # Only tasks have `get_result`. Their acknowledgement also stores a result.
            result = handler.get_result(call.deliveries[0]) if handler.get_result else None
            self._table.resolve(owned, Settlement.ack(owned.lease)._replace(result=result))
        elif stored.stage == TIMEOUT:
            self._report_timeout(call, stored)
        else:
            self._exhaust(owned, handler)

    def _report_timeout(self, call: HandlerCall, stored: Blame) -> None:
        """Fail the earlier delivery, whose process had to exit before the call ended."""
        owned = call.leases[0]
        _clear_evidence_when_settled(owned)
        lease = owned.lease
        error = timeouts.restore(stored)
        seconds = call.handler.timeout_for(call.queue) or 0.0
        result = failures.get_timeout_result(call, lease, error, seconds, crashes=lease.crashes)
        owned.source.metrics.failed[call.handler.label].append(seconds)
        if failure := failures.get_failure_signal(call, result):
            signal, arguments = failure
            signals.send(signal, call.handler, **arguments)
        signals.send(call_abandoned, None, call=call, result=result)
        settlement = cast(Settlement, result.settlement)
        if result.retry_seconds is not None:
            # The earlier delivery already counts as a crash, so only apply the delay.
            settlement = Settlement.release(lease, result.retry_seconds)
            settlement = settlement._replace(note=Note.SLOW.value)
        self._table.resolve(owned, settlement, error)

    def _exhaust(self, owned: OwnedLease, handler: Handler[Any] | None) -> None:
        """Finish a message as poison. `handler` is None if decoding the message crashes."""
        _clear_evidence_when_settled(owned)
        lease = owned.lease
        config = owned.source.queue
        text = (
            f"{lease.crashes} workers crashed, stopped responding or timed out while"
            f" {'handling' if handler else 'decoding'} this message"
        )
        policy = handler.policy_for(config.policy) if handler else config.policy
        label = handler.label if handler else ""
        settlement = failures.exhausted_settlement(
            lease, policy, "poison", text, queue=config.name, label=label
        )
        if handler:
            settlement = settlement.with_details(label)
        self._table.resolve(owned, settlement)


# The cache suppresses duplicates: a message that is still waiting is quarantined again and again.
@lru_cache(maxsize=10_000)
def _log_quarantined(queue: str, group: str, message_id: str, crashes: int) -> None:
    log.warning(
        "Message %s of group %r in queue %r will run alone in the isolation process (crashes: %s)",
        message_id,
        group,
        queue,
        crashes,
        extra=get_log_fields(
            "message_quarantined", None, message_id=message_id, group=group, queue=queue
        ),
    )


def _must_run_alone(owned: OwnedLease, verdict: Verdict) -> bool:
    # The isolation process runs every message that it claims alone, whatever the verdict.
    return verdict is Verdict.ISOLATE or owned.source.is_isolated


def _release_with_evidence(owned: OwnedLease, delay_seconds: float = 0) -> Settlement:
    """Return a release that keeps the evidence. See `_clear_evidence_when_settled`."""
    return Settlement.release(owned.lease._replace(is_alone=False), delay_seconds)


def _clear_evidence_when_settled(owned: OwnedLease) -> None:
    """Set the lease's `is_alone` flag, which makes its settlement delete the evidence in Redis."""
    owned.lease = owned.lease._replace(is_alone=True)


def _repeat_ending(call: HandlerCall, ending: Ending) -> Settlement:
    """Return the settlement that ends a message, and its result, as an earlier delivery did."""
    delivery = call.deliveries[0]
    lease = call.leases[0].lease
    retention_ms = conf.get_result_ms(delivery.topic, delivery.payload)
    if ending.outcome == "declined":
        result = TaskSuccess(lease, ending.error, retention_ms) if retention_ms else None
        return Settlement.decline(lease)._replace(result=result)
    if retention_ms:  # A cancellation's settlement carries no result.
        prefix = call.leases[0].source.prefix
        record = calls.tasks.record_task(
            prefix, lease, "FAILED", ending.error, retention_ms=retention_ms, unrecorded="crash"
        )
        get_queue(delivery.queue).perform(record)
    return Settlement.release(lease)._replace(note=Note.CANCEL.value)


def _read_inbox(call: HandlerCall) -> tuple[bool | None, Ending | None]:
    """Return whether `once` has recorded a call's message, or None if unknown, and any ending."""
    using = call.handler.once
    if not using:
        return False, None
    try:
        from groupqueue.worker.execution import inbox  # noqa: PLC0415 - optional app

        is_recorded = inbox.is_recorded(using, call.deliveries[0])
        return is_recorded, inbox.read_ending(using, call.deliveries[0]) if is_recorded else None
    except Exception as error:
        log.warning(
            "Could not check whether a message that crashed had committed: %s",
            error,
            extra={"action": "recount_failed", "group": call.leases[0].lease.group},
        )
        # Waiting only helps if the error is transient.
        return (None if call.queue.policy.is_outage(error) else False), None
