"""What does middleware see of a call of a handler, and of the way in which it ends?"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import Any

from groupqueue.core.calls import Outcome
from groupqueue.middleware import Call, Ending, MiddlewareStack, installed
from groupqueue.worker.in_flight import InFlight

_ENDINGS: Mapping[Outcome, Ending] = {
    "ack": "handled",
    "retry": "retried",
    "release": "snoozed",
    "halt": "exhausted",
    "dead": "exhausted",
    "dead_group": "exhausted",
}


def surroundings(in_flight: InFlight) -> MiddlewareStack | None:
    """Return the middleware to enter around the next handler call, or None if there is none."""
    middleware = installed(in_flight.queue)
    if not middleware or in_flight.handler is None:
        return None
    in_flight.started_at = time.monotonic()  # The handler's timeout also covers stuck middleware.
    call = Call(handler=in_flight.handler, deliveries=tuple(in_flight.at_hand))
    return _ReportingStack(middleware, call, in_flight)


class _ReportingStack(MiddlewareStack):
    """Records the outcome on the call before the middleware exits."""

    def __init__(self, middleware: Sequence[Any], call: Call, in_flight: InFlight) -> None:
        super().__init__(middleware, call)
        self._call = call
        self._in_flight = in_flight
        self._done_before = in_flight.done

    def __exit__(self, *_: object) -> None:
        _note_end(self._call, self._in_flight, self._done_before)
        super().__exit__()

    async def __aexit__(self, *_: object) -> None:
        _note_end(self._call, self._in_flight, self._done_before)
        await super().__aexit__()


def _note_end(call: Call, in_flight: InFlight, done_before: int) -> None:
    call.done = in_flight.done - done_before
    settlement = in_flight.settlement
    if settlement is None:  # the program is being ended, as by KeyboardInterrupt in a test
        return
    call.error = in_flight.error
    call.outcome = _ENDINGS[settlement.outcome]
    if call.outcome == "exhausted":
        call.reason = settlement.value
    elif call.outcome != "handled":
        call.retry_seconds = int(settlement.value) / 1000
