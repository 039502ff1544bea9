"""Run middleware around a handler call and expose the outcome to it."""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping, Sequence
from typing import Any

from groupqueue import signals
from groupqueue.core.calls import Outcome
from groupqueue.handler_call import CallOutcome
from groupqueue.middleware import Call, MiddlewareStack, installed
from groupqueue.worker.cross_group_batch import CrossGroupBatch
from groupqueue.worker.execution.database_connections import with_commit_check
from groupqueue.worker.execution.failures import record_failure
from groupqueue.worker.in_flight import InFlight

log = logging.getLogger("groupqueue.worker")

_CALL_OUTCOMES: Mapping[Outcome, CallOutcome] = {
    "ack": "handled",
    "retry": "retried",
    "release": "snoozed",
    "halt": "exhausted",
    "dead": "exhausted",
    "dead_group": "exhausted",
}


def get_middleware_stack(in_flight: InFlight) -> MiddlewareStack | None:
    """Return the middleware to run around the next handler call, or None if there is none."""
    middleware = installed(in_flight.queue)
    if not middleware or in_flight.handler is None:
        return None
    in_flight.started_at = time.monotonic()  # The handler's timeout also covers stuck middleware.
    call = Call(handler=in_flight.handler, deliveries=tuple(in_flight.current_batch))
    return _ReportingStack(with_commit_check(middleware), call, in_flight)


class _ReportingStack(MiddlewareStack):
    """Passes the outcome of a handler call to middleware.

    The attempt fails if a required middleware raises an exception on exit.
    """

    def __init__(self, middleware: Sequence[Any], call: Call, in_flight: InFlight) -> None:
        super().__init__(middleware, call)
        self._call = call
        self._in_flight = in_flight
        self._done_before = in_flight.done
        self._failure: dict[str, Any] | None = None

    def __exit__(self, *_: object) -> None:
        _record_outcome(self._call, self._in_flight, self._done_before)
        super().__exit__()
        if self._failure:
            signals.send(signals.message_failed, self._call.handler, **self._failure)

    async def __aexit__(self, *_: object) -> None:
        _record_outcome(self._call, self._in_flight, self._done_before)
        await super().__aexit__()
        if self._failure:
            await signals.asend(signals.message_failed, self._call.handler, **self._failure)

    def _exit_failed(self, error: BaseException) -> None:
        if not self._call.done:
            log.error(
                "A required middleware raised an error after the attempt had already failed",
                exc_info=error,
                extra={"action": "middleware_failed"},
            )
            return
        for delivery in self._call.deliveries:
            delivery.take_back()
        self._in_flight.settlement = None
        self._in_flight.done = self._done_before
        self._failure = record_failure(self._in_flight, error)
        self._call.reason, self._call.retry_seconds = "", None
        _record_outcome(self._call, self._in_flight, self._done_before)


def _record_outcome(call: Call, in_flight: InFlight, done_before: int) -> None:
    call.done = in_flight.done - done_before
    if isinstance(in_flight, CrossGroupBatch):
        call.deliveries = tuple(in_flight.deliveries)  # The acknowledged ones now come first.
    settlement = in_flight.settlement
    if settlement is None:  # The program is exiting, e.g. on KeyboardInterrupt in a test.
        return
    if settlement.outcome == "release" and in_flight.error is None:  # The lease was lost.
        return
    call.error = in_flight.error
    call.outcome = _CALL_OUTCOMES[settlement.outcome]
    if call.outcome == "exhausted":
        call.reason = settlement.value
    elif call.outcome != "handled":
        call.retry_seconds = int(settlement.value) / 1000
