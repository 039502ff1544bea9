"""Run a long flow in slices, so that the relay's thread can do other work in between."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from groupqueue.core.calls import Flow, ScriptCall
from groupqueue.exceptions import GroupQueueError
from groupqueue.transport.redis import RedisTransport

_Step = ScriptCall[Any] | float


class SlicedFlow:
    """Runs the flows that `start` returns, one after another.

    A flow is a generator that yields script calls and delays, and is sent each call's reply.
    A delay that a flow yields isn't waited for. It only marks a point at which to suspend the flow.
    """

    def __init__(self, start: Callable[[], Flow[None]]) -> None:
        self._start = start
        self._suspended: tuple[Flow[None], _Step] | None = None
        """The unfinished flow and its next step, which has not been performed yet."""

    @property
    def is_suspended(self) -> bool:
        """Whether the last slice ran out of time."""
        return self._suspended is not None

    def abandon(self) -> None:
        """Start a new flow next time."""
        self._suspended = None

    def run(self, transport: RedisTransport, deadline: float) -> None:
        """Continue the current flow or start one, until it ends or `deadline` has passed."""
        if self._suspended:
            flow, step = self._suspended
        else:
            flow = self._start()
            step = 0.0  # The reply to a delay is None, which also starts a generator.
        self._suspended = None  # A flow that ends or raises an error isn't continued.
        while True:
            try:
                step = _advance(flow, step, transport)
            except StopIteration:
                return
            if time.monotonic() >= deadline:
                self._suspended = (flow, step)
                return


def _advance(flow: Flow[None], step: _Step, transport: RedisTransport) -> _Step:
    """Perform a step, pass its reply or error to the flow, and return the flow's next step."""
    if not isinstance(step, ScriptCall):
        return flow.send(None)
    try:
        reply = transport.perform(step)
    except GroupQueueError as error:
        return flow.throw(error)
    return flow.send(reply)
