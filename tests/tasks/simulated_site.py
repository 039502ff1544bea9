"""Run tasks through the worker's code and a real server, on a simulated clock."""

from __future__ import annotations

import math
from types import SimpleNamespace
from typing import Any

import pytest
import redis

from groupqueue.core import calls
from groupqueue.testing import inline_worker
from groupqueue.worker.call import HandlerCall
from groupqueue.worker.dispatch.batch_leasing import LeaseExtender
from groupqueue.worker.execution import failures
from tests.reports.problem_site import HOUR, MINUTE, Site

STEP_SECONDS = 20
THREADS = 4


class HandlerThread(inline_worker._InlineWorker):
    """Holds the lease of one call until the simulation ends that call."""

    def __init__(self) -> None:
        super().__init__("default", limit=10**6, raise_errors=False)
        self.call: HandlerCall | None = None
        self.started_at = 0.0

    def start(self, now: float) -> bool:
        """Start a call, and return whether one was due."""
        while self.call is None:
            if not self._claim():
                return False
            self._run(self._planner.plan(LeaseExtender(self._table)))
            self._planner.update(-math.inf)
            self._table.enqueue(self._planner.take_ready())
            self.call = self._table.start_next()
            self._settle_finished()
        self._table.begin(self.call)
        self.started_at = now
        return True

    def finish(self, now: float) -> None:
        """Run the task, as if it had been running since its start."""
        result = inline_worker._handle(self.call)
        self._table.finish(self.call, result._replace(seconds=now - self.started_at))
        self.call = None
        self._settle_finished()

    def _settle_finished(self) -> None:
        for source in self._sources:
            for owned in list(source.finished):
                self._settle(owned)
            if stats := source.metrics.take():
                self._transport.perform(calls.worker.report_metrics(self._config.prefix, stats))


class SimulatedSite(Site):
    """A site with the production preset, except for its outbox, and one worker."""

    def __init__(self, client: redis.Redis, settings: Any, patch: pytest.MonkeyPatch) -> None:
        super().__init__(client, settings, patch)
        self.configure(PRESET="production", OUTBOX=False)
        patch.setattr(failures, "random", SimpleNamespace(random=lambda: 0.5))
        self.now = math.ceil(self.now / HOUR) * HOUR + 1
        self.minute = 0
        self.call_seconds = STEP_SECONDS
        self._threads: list[HandlerThread] = []
        self._set_clock()
        self.replace_clock('{ 0, redis.call("GET", "clock") }')

    def run_minute(self) -> None:
        """Let the worker run for a minute."""
        self._threads = self._threads or [HandlerThread() for _ in range(THREADS)]
        self.tick()
        for _ in range(MINUTE // STEP_SECONDS):
            self._start_calls()
            self.now += STEP_SECONDS
            self._set_clock()
            for thread in self._threads:
                if thread.call and self.now - thread.started_at >= self.call_seconds:
                    thread.finish(self.now)
        self._start_calls()
        self.beat()
        self.minute += 1

    def wait(self, seconds: int) -> None:
        """Skip a period in which the worker is idle."""
        self.now += seconds
        self._set_clock()
        self.beat()

    def _start_calls(self) -> None:
        for thread in self._threads:
            if thread.call is None and not thread.start(self.now):
                return

    def _set_clock(self) -> None:
        self.client.set("clock", self.ms_ago(0) * 1000)
