"""Gather the evidence against messages that have crashed, and act on the verdicts of `blame`.

A suspect is quarantined: its group is parked, and listed in Redis for the isolation process. If no
such process has taken it when the group is due again, the next claim quarantines it again.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable
from functools import lru_cache
from typing import Any

from groupqueue import signals
from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.calls.worker import Blame
from groupqueue.core.settlements import Settlement
from groupqueue.exceptions import StaleLease
from groupqueue.handlers import Handler, registered
from groupqueue.worker import blame, timeouts
from groupqueue.worker.blame import CALL, COALESCE, DECODE, LOAD, TIMEOUT, Evidence, Verdict
from groupqueue.worker.call import HandlerCall
from groupqueue.worker.dispatch.message_coalescing import coalesce
from groupqueue.worker.execution import failures
from groupqueue.worker.execution.preparation import decode, load
from groupqueue.worker.lease_table import LeaseTable
from groupqueue.worker.leases import SETTLED, WAITING, OwnedLease
from groupqueue.worker.logs import get_log_fields

log = logging.getLogger("groupqueue.worker")

PARKED_SECONDS = 10.0

Reserve = Callable[[float], float]
"""Reserves the whole worker for some seconds, and returns the monotonic time when that ends."""


class Quarantine:
    """Reviews the messages that have crashed or been interrupted before."""

    def __init__(
        self, table: LeaseTable, ready: list[HandlerCall] | None, reserve: Reserve | None = None
    ) -> None:
        """If `ready` is given, suspects run in this process, and their calls are added to it."""
        self._table = table
        self._ready = ready
        self._reserve = reserve
        self._reserved_until = math.inf
        self._unconfirmed: list[OwnedLease] = []

    def take_confirmed(self) -> int:
        """Return how many more quarantined messages Redis has listed."""
        if count := self._unconfirmed and sum(h.state is SETTLED for h in self._unconfirmed):
            self._unconfirmed = [owned for owned in self._unconfirmed if owned.state is not SETTLED]
        return count or 0

    def review(self, owned: OwnedLease) -> Flow[bool]:
        """Prepare a lease. Return False if it was finished or its call was made ready instead."""
        stored = yield from self._blame(owned)
        policy = owned.source.queue.policy
        policies = [policy, *(handler.policy_for(policy) for handler in registered().values())]
        evidence = Evidence(
            stored.stage,
            is_proven=stored.ending == blame.PROVEN,
            crashes=owned.lease.crashes,
            has_timed_out=timeouts.is_recorded(stored),
        )
        highest = max(other.max_crashes for other in policies)
        verdict = blame.judge_undecoded(evidence, policy.max_crashes, highest)
        if verdict is Verdict.POISON:
            self._exhaust(owned, None)
            return False
        seconds = blame.get_reservation_seconds(evidence, highest)
        self._reserved_until = self._reserve(seconds) if self._reserve else math.inf
        if seconds and not self._reserved_until:  # This process was stopped while it waited.
            self._table.resolve(owned, _release_with_evidence(owned))
            return False
        if not (yield from self._enter(owned, verdict, DECODE)):
            return False
        if not (handler := decode(self._table, owned)):
            return False
        limit = handler.policy_for(policy).max_crashes
        verdict = blame.judge(evidence, limit, is_async=handler.is_async)
        if verdict is Verdict.POISON and stored.stage == LOAD:
            self._exhaust(owned, handler)
        elif (yield from self._enter(owned, verdict, LOAD)) and load(self._table, owned, handler):
            handler = owned.handler or handler  # Loading a task selects its own options.
            if verdict in (Verdict.POISON, Verdict.TIMED_OUT):
                self._convict(owned, stored)
            elif self._ready is not None and (
                verdict is Verdict.ISOLATE or owned.source.is_isolated
            ):
                self._ready += yield from self._prepare_call(owned, handler, stored)
            else:
                if handler.coalesce and owned.was_interrupted:  # The survivor inherits the count.
                    yield from coalesce(self._table, [owned])
                    if owned.state is WAITING:
                        yield from self._blame(owned, interruptions=stored.interruptions)
                return owned.state is WAITING
        return False

    def _prepare_call(
        self, owned: OwnedLease, handler: Handler[Any], stored: Blame
    ) -> Flow[list[HandlerCall]]:
        """Return the call of a suspect, unless coalescing has finished its lease."""
        # Coalescing decodes later messages, so a crash in that stage isn't this message's.
        if handler.coalesce and stored.stage != COALESCE:
            yield from self._blame(owned, COALESCE)
            yield from coalesce(self._table, [owned])
        if owned.state is not WAITING:
            return []
        yield from self._blame(owned, CALL, stored.interruptions)
        return [HandlerCall.of([owned])]

    def _enter(self, owned: OwnedLease, verdict: Verdict, stage: str) -> Flow[bool]:
        """Return whether a lease may enter a stage, and record that if it is running alone."""
        if self._ready is None and verdict is Verdict.ISOLATE:
            lease, parked = owned.lease, _release_with_evidence(owned, PARKED_SECONDS)
            self._table.resolve(owned, parked._replace(note="quarantine"))
            self._unconfirmed.append(owned)
            _log_quarantined(owned.source.queue.name, lease.group, lease.id, lease.crashes)
            return False
        if verdict is Verdict.ISOLATE or owned.source.is_isolated:
            _clear_evidence_when_settled(owned)
            yield from self._blame(owned, stage)
        return True

    def _blame(
        self, owned: OwnedLease, stage: str = "", interruptions: int | None = None
    ) -> Flow[Blame]:
        """Return the evidence against a message, and replace the parts that are given."""
        lease, is_reserved = owned.lease, time.monotonic() < self._reserved_until
        stored: Blame = yield calls.worker.blame(
            *(owned.source.prefix, lease.key, lease.token, lease.id, stage),
            ending="" if not stage else blame.PROVEN if is_reserved else blame.UNKNOWN,
            interruptions=interruptions,
        )
        if not stored.has_lease:
            raise StaleLease(lease)
        return stored

    def _convict(self, owned: OwnedLease, stored: Blame) -> None:
        """Apply the policy to a prepared message that crashed or timed out, unless it committed."""
        call, config = HandlerCall.of([owned]), owned.source.queue
        handler = call.handler
        try:
            is_committed = _is_committed(call) if handler.once else False
        except Exception as error:
            log.warning(
                "Could not check whether a message that crashed had committed: %s",
                error,
                extra={"action": "recount_failed", "group": owned.lease.group},
            )
            is_committed = None if config.policy.is_outage(error) else False
        if is_committed is None:
            log.warning(
                "Group %r is waiting until the database shows whether its message committed",
                owned.lease.group,
                extra={"action": "recount_failed", "group": owned.lease.group},
            )
            self._table.resolve(owned, Settlement.release(owned.lease, PARKED_SECONDS))
        elif is_committed:  # Run no more of the project's code, which may crash again.
            _clear_evidence_when_settled(owned)
            result = handler.get_result(call.deliveries[0]) if handler.get_result else None
            self._table.resolve(owned, Settlement.ack(owned.lease)._replace(result=result))
        elif stored.stage == TIMEOUT:
            self._report_timeout(owned, handler, stored)
        else:
            self._exhaust(owned, handler)

    def _report_timeout(self, owned: OwnedLease, handler: Handler[Any], stored: Blame) -> None:
        """Fail the earlier delivery, whose process had to exit before the call ended."""
        _clear_evidence_when_settled(owned)
        lease, config, error = owned.lease, owned.source.queue, timeouts.restore(stored)
        settlement = failures.timeout_settlement(lease, handler, config, lease.crashes, error)
        seconds, retry_seconds = handler.timeout_for(config) or 0.0, None
        if settlement.outcome == "crash":  # It has already been counted.
            retry_seconds = failures.get_retry_seconds(settlement)
            settlement = Settlement.release(lease, retry_seconds or 0)
        owned.source.metrics.failed[handler.label].append(seconds)
        signals.send(
            signals.message_failed,
            handler,
            delivery=owned.delivery,
            error=error,
            duration_seconds=seconds,
            retry_seconds=retry_seconds,
        )
        self._table.resolve(owned, settlement, error)

    def _exhaust(self, owned: OwnedLease, handler: Handler[Any] | None) -> None:
        _clear_evidence_when_settled(owned)
        lease, policy = owned.lease, owned.source.queue.policy
        text = (
            f"{lease.crashes} workers crashed, stopped responding or timed out while"
            f" {'handling' if handler else 'decoding'} this message"
        )
        policy = handler.policy_for(policy) if handler else policy
        queue, label = owned.source.queue.name, handler.label if handler else ""
        settlement = failures.exhausted_settlement(
            lease, policy, "poison", text, queue=queue, label=label
        )
        self._table.resolve(owned, settlement.with_details(label) if handler else settlement)


@lru_cache(maxsize=10_000)  # A message that is still waiting is quarantined again and again.
def _log_quarantined(queue: str, group: str, message_id: str, crashes: int) -> None:
    log.warning(
        "Message %s of group %r in queue %r will run alone in the isolation process (crashes: %s)",
        *(message_id, group, queue, crashes),
        extra=get_log_fields(
            "message_quarantined", None, message_id=message_id, group=group, queue=queue
        ),
    )


def _release_with_evidence(owned: OwnedLease, delay_seconds: float = 0) -> Settlement:
    return Settlement.release(owned.lease._replace(is_alone=False), delay_seconds)


def _clear_evidence_when_settled(owned: OwnedLease) -> None:
    owned.lease = owned.lease._replace(is_alone=True)


def _is_committed(call: HandlerCall) -> bool | None:
    from groupqueue.worker.execution.inbox import is_committed  # noqa: PLC0415 - optional app

    return is_committed(call.handler.once, call.deliveries[0])
