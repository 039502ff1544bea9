"""Run a long flow in slices, so that the relay's thread can do other work in between."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from groupqueue.core.calls import Flow, ScriptCall
from groupqueue.exceptions import GroupQueueError
from groupqueue.transport.redis import RedisTransport


class SlicedFlow:
    """Runs the flows that `start` returns, one after another.

    A delay that a flow yields isn't waited for. It only marks a point at which to suspend the flow.
    """

    def __init__(self, start: Callable[[], Flow[None]]) -> None:
        self._start = start
        self._suspended: tuple[Flow[None], ScriptCall[Any] | float] | None = None

    @property
    def is_suspended(self) -> bool:
        """Whether the last slice ran out of time."""
        return self._suspended is not None

    def abandon(self) -> None:
        """Start a new flow next time."""
        self._suspended = None

    def run(self, transport: RedisTransport, deadline: float) -> None:
        """Continue the current flow or start one, until it ends or `deadline` has passed."""
        flow, step = self._suspended or (self._start(), 0.0)
        self._suspended = None
        try:
            while self._suspended is None:
                try:
                    reply = transport.perform(step) if isinstance(step, ScriptCall) else None
                except GroupQueueError as error:
                    step = flow.throw(error)
                else:
                    step = flow.send(reply)
                if time.monotonic() >= deadline:
                    self._suspended = flow, step
        except StopIteration:
            return
