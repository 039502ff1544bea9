"""Find out whether a message is the cause of the crashes that were counted against it.

A crash may count against any message in the process. The count alone therefore only makes a message
a suspect, which must run alone. Before each stage of that run, the stage is stored in Redis, and
any settlement deletes it. A timeout is stored in the same way. A message is exhausted only if its
next delivery finds such evidence, or if its limit is one crash.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from typing import Any

from groupqueue import signals
from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.calls.worker import Blame
from groupqueue.core.settlements import Settlement
from groupqueue.exceptions import StaleLease
from groupqueue.handlers import Handler, registered
from groupqueue.worker import timeouts
from groupqueue.worker.call import HandlerCall
from groupqueue.worker.dispatch.message_coalescing import coalesce
from groupqueue.worker.execution import failures
from groupqueue.worker.execution.preparation import decode, load
from groupqueue.worker.lease_table import LeaseTable
from groupqueue.worker.leases import FINISHED, SETTLED, WAITING, HeldLease

log = logging.getLogger("groupqueue.worker")

# How long a suspect waits for other handlers to finish. It is then parked, so that one slow handler
# doesn't keep the rest of the process idle.
MAX_WAIT_SECONDS = 2.0
PARKED_SECONDS = 10.0

DECODE, LOAD, COALESCE, CALL = "decode", "load", "coalesce", "call"


class Quarantine:
    """Reviews the messages that have crashed before, and runs suspects one at a time."""

    def __init__(self, table: LeaseTable, ready: list[HandlerCall]) -> None:
        """Initialise an empty quarantine, which appends its calls to `ready`."""
        self.suspects: deque[tuple[HeldLease, float]] = deque()
        """The leases that are waiting to run alone, with their deadlines."""
        self._current: HeldLease | None = None
        self._table = table
        self._ready = ready

    @property
    def is_empty(self) -> bool:
        """Whether new messages may be claimed.

        A suspect stays until it is settled, or the next crash would leave evidence against it.
        """
        return not self.suspects and (self._current is None or self._current.state is SETTLED)

    @property
    def next_suspect(self) -> HeldLease | None:
        """The suspect to pass to `run_alone` now, if any."""
        is_alone = self.suspects and len(self._table) == len(self.suspects)
        return self.suspects[0][0] if is_alone else None

    def review(self, held: HeldLease) -> Flow[bool]:
        """Prepare a lease whose message has crashed before.

        Return True if it is an ordinary lease. Otherwise it was finished or quarantined.
        """
        blame = yield from _blame(held)
        crashes, policy = held.lease.crashes, held.source.queue.policy
        if blame.stage == DECODE and policy.is_poison(crashes):
            self._exhaust(held, None)
            return False
        highest = max(
            (handler.policy_for(policy).max_crashes for handler in registered().values()), default=0
        )
        highest = max(highest, policy.max_crashes)
        has_timed_out = timeouts.is_recorded(blame) and crashes < highest
        is_decodable = has_timed_out or blame.stage in (LOAD, CALL, timeouts.TIMEOUT_STAGE)
        if not is_decodable and crashes >= max(2, highest - 1):
            self._add(held)  # Decoding may be what crashes.
            return False
        if not (handler := decode(self._table, held)):
            return False
        limit = handler.policy_for(policy).max_crashes
        if blame.stage == LOAD and crashes >= limit:
            self._exhaust(held, handler)
        elif blame.stage == timeouts.TIMEOUT_STAGE or (
            crashes >= limit and (blame.stage == CALL or limit == 1)
        ):
            if load(self._table, held, handler):
                self._convict(held, blame)
        elif crashes < limit - 1 or (crashes < limit and has_timed_out and handler.is_async):
            # Another timeout would be evidence enough, and cancelling it disturbs no other call.
            return load(self._table, held, handler)
        else:
            self._add(held)
        return False

    def run_alone(self) -> Flow[None]:
        """Prepare `next_suspect` in stages, and make its call ready."""
        held = self._current = self.suspects.popleft()[0]
        _clear_evidence_when_settled(held)
        previous = yield from _blame(held, DECODE)
        if not (handler := decode(self._table, held)):
            return
        yield from _blame(held, LOAD)
        if not load(self._table, held, handler):
            return
        if handler.policy_for(held.source.queue.policy).is_poison(1):
            self._convict(held, previous)
            return
        # Coalescing decodes the later messages, so a crash in that stage isn't this message's.
        if handler.coalesce and previous.stage != COALESCE:
            yield from _blame(held, COALESCE)
            yield from coalesce(self._table, [held])
        if held.state is WAITING:
            yield from _blame(held, CALL)
            self._ready.append(HandlerCall.of([held]))

    def release_overdue(self, now: float) -> None:
        """Release the suspects that have waited too long."""
        while self.suspects and self.suspects[0][1] <= now:
            held = self.suspects.popleft()[0]
            if self._current is not None and self._current.state < FINISHED:
                self._table.give_back([held])  # This process claims nothing, so another takes it.
            else:
                self._table.resolve(held, Settlement.release(held.lease, PARKED_SECONDS))

    def give_back(self) -> None:
        """Give back all waiting suspects."""
        self._table.give_back([held for held, _ in self.suspects])
        self.suspects.clear()

    def forget_unsettled(self) -> None:
        """Stop waiting for a finished suspect's settlement, because its shard is unavailable."""
        if self._current is not None and self._current.state is FINISHED:
            self._current = None

    def _add(self, held: HeldLease) -> None:
        self._table.hold(held)
        self.suspects.append((held, time.monotonic() + MAX_WAIT_SECONDS))

    def _convict(self, held: HeldLease, blame: Blame) -> None:
        """Apply the policy to a prepared message that crashed or timed out, unless it committed."""
        call, config = HandlerCall.of([held]), held.source.queue
        handler = call.handler
        try:
            is_committed = _is_committed(call) if handler.once else False
        except Exception as error:
            log.warning(
                "Could not check whether a message that crashed had committed: %s",
                error,
                extra={"action": "recount_failed", "group": held.lease.group},
            )
            is_committed = None if config.policy.is_outage(error) else False
        if is_committed is None:
            log.warning(
                "Group %r is waiting until the database shows whether its message committed",
                held.lease.group,
                extra={"action": "recount_failed", "group": held.lease.group},
            )
            self._table.resolve(held, Settlement.release(held.lease, PARKED_SECONDS))
        elif is_committed:  # Run no more of the project's code, which may crash again.
            _clear_evidence_when_settled(held)
            result = handler.get_result(call.deliveries[0]) if handler.get_result else None
            self._table.resolve(held, Settlement.ack(held.lease)._replace(result=result))
        elif blame.stage == timeouts.TIMEOUT_STAGE:
            self._report_timeout(held, handler, blame)
        else:
            self._exhaust(held, handler)

    def _report_timeout(self, held: HeldLease, handler: Handler[Any], blame: Blame) -> None:
        """Fail the earlier delivery, whose process had to exit before the call ended."""
        _clear_evidence_when_settled(held)
        lease, config, error = held.lease, held.source.queue, timeouts.restore(blame)
        settlement = failures.timeout_settlement(
            lease, handler, config.policy, lease.crashes, error
        )
        seconds, retry_seconds = handler.timeout_for(config) or 0.0, None
        if settlement.outcome == "crash":  # It has already been counted.
            retry_seconds = failures.get_retry_seconds(settlement)
            settlement = Settlement.release(lease, retry_seconds or 0)
        held.source.metrics.failed[handler.label].append(seconds)
        signals.send(
            signals.message_failed,
            handler,
            delivery=held.delivery,
            error=error,
            duration_seconds=seconds,
            retry_seconds=retry_seconds,
        )
        self._table.resolve(held, settlement, error)

    def _exhaust(self, held: HeldLease, handler: Handler[Any] | None) -> None:
        _clear_evidence_when_settled(held)
        lease, policy = held.lease, held.source.queue.policy
        text = (
            f"{lease.crashes} workers crashed, stopped responding or timed out while"
            f" {'handling' if handler else 'decoding'} this message"
        )
        policy = handler.policy_for(policy) if handler else policy
        settlement = failures.exhausted_settlement(lease, policy, "poison", text)
        self._table.resolve(held, settlement.with_details(handler.label) if handler else settlement)


def _blame(held: HeldLease, stage: str = "") -> Flow[Blame]:
    """Return the evidence against a message, and replace it if `stage` is given."""
    lease = held.lease
    blame: Blame = yield calls.worker.blame(
        held.source.prefix, lease.key, lease.token, lease.id, stage
    )
    if not blame.is_held:
        raise StaleLease(lease)
    return blame


def _clear_evidence_when_settled(held: HeldLease) -> None:
    held.lease = held.lease._replace(is_alone=True)


def _is_committed(call: HandlerCall) -> bool | None:
    from groupqueue.worker.execution.inbox import is_committed  # noqa: PLC0415 - optional app

    return is_committed(call.handler.once, call.deliveries[0])
