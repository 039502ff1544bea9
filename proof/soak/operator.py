"""Perform random operator actions: `python -m proof.soak.operator NAME`.

The operator pauses, resumes, reprioritises and inspects groups, skips failed messages, redrives
dead letters and occasionally stops the whole queue.
"""

from __future__ import annotations

import os
import random
import sys
from collections.abc import Callable
from typing import Any

import django

from groupqueue import get_queue
from groupqueue.core.inspection.dead_letters import DeadLetterFilter
from groupqueue.core.inspection.snapshot import GroupView
from groupqueue.exceptions import GroupQueueError
from groupqueue.queues import Queue
from proof.event_log import Recorder
from proof.soak.config import RunConfig, StopSignal, get_run_config
from proof.soak.workload import CONCURRENT_GROUPS, GROUPS

ROUND_SECONDS = 0.4
STOP_SECONDS = 0.5
MAX_REDRIVEN_GROUPS = 3


class Operator:
    """Performs random operator actions and logs them."""

    def __init__(self, config: RunConfig, name: str, stop_signal: StopSignal) -> None:
        self._stop_signal = stop_signal
        self._rng = random.Random(f"{config.seed}/{name}/{os.getpid()}")  # noqa: S311
        self._recorder = Recorder(config.records / f"{name}-{os.getpid()}.jsonl")
        self._queue: Queue = get_queue(config.queue, fail_fast=True)
        self._actions: list[Callable[[], None]] = [
            self._inspect,
            self._pause,
            self._set_tier,
            self._redrive,
            self._stop_briefly,
        ]

    def run(self) -> None:
        """Perform random operator actions until SIGTERM is received."""
        while not self._stop_signal.wait(ROUND_SECONDS):
            weights = [4, 2, 3, 1, 0.3]
            for action in (self._resume, *self._rng.choices(self._actions, weights)):
                # Errors are expected during faults. The next round tries again.
                try:
                    action()
                except GroupQueueError as error:
                    self._recorder.write("operator", phase="unknown", error=str(error)[:200])

    def _resume(self) -> None:
        """Restart a stopped queue, and resume blocked groups or skip their first messages."""
        if self._queue.snapshot(limit=1).stopped_since is not None:
            self._record("start", "", self._queue.start())
        page = self._queue.blocked_groups(limit=50)
        for view in page.groups:
            if view.state == "halted" and self._rng.random() < 0.15 and view.head_id:
                self._skip(view)
            elif view.state == "halted" or self._rng.random() < 0.5:
                self._record("resume", view.group, self._queue.resume(view.group))

    def _skip(self, view: GroupView) -> None:
        self._record("skip", view.group, self._queue.skip(view.group, view.head_id))

    def _inspect(self) -> None:
        explanation = self._queue.explain(self._random_group())
        self._record("explain", explanation.group.group, explanation.state)
        self._record("stats", "", sum(tier.messages for tier in self._queue.snapshot().tiers))

    def _pause(self) -> None:
        group = self._random_group()
        self._record("pause", group, self._queue.pause(group, "soak test"))

    def _set_tier(self) -> None:
        group, tier = self._random_group(), self._rng.randint(0, 4)
        self._record("set_tier", group, self._queue.set_tier(group, tier), tier=tier)

    def _redrive(self) -> None:
        dead_letters = self._queue.dead_letters(limit=20).letters
        groups = sorted({letter.group for letter in dead_letters})
        for group in groups[:MAX_REDRIVEN_GROUPS]:
            is_to_tail = self._rng.random() < 0.3
            count = self._queue.redrive(DeadLetterFilter(group=group), to_tail=is_to_tail)
            self._record("redrive", group, count, to_tail=is_to_tail)

    def _stop_briefly(self) -> None:
        self._record("stop", "", self._queue.stop("soak test"))
        self._stop_signal.wait(STOP_SECONDS)
        self._record("start", "", self._queue.start())

    def _random_group(self) -> str:
        if self._rng.random() < 0.1:
            return f"wide-{self._rng.randrange(CONCURRENT_GROUPS)}"
        return f"group-{int(GROUPS * self._rng.random() ** 2)}"

    def _record(self, action: str, group: str, result: Any, **fields: Any) -> None:
        self._recorder.write(
            "operator", phase="ok", act=action, group=group, answer=result, **fields
        )


def main(name: str) -> None:
    django.setup()
    config = get_run_config()
    if config is None:
        raise SystemExit("the operator must be started by `python -m proof.soak`")
    Operator(config, name, StopSignal()).run()


if __name__ == "__main__":
    main(sys.argv[1])
