"""Tests for when the supervisor starts the isolation process."""

from __future__ import annotations

import contextlib
import math

from groupqueue.worker.options import WorkerOptions
from groupqueue.worker.scoreboard import Activity, Scoreboard
from groupqueue.worker.supervisor.child_process import ChildProcess
from groupqueue.worker.supervisor.isolation import Isolation
from groupqueue.worker.supervisor.lease_reaper import Reaper


def test_suspect_waits_however_long_another_has_been_running() -> None:
    options = WorkerOptions(queues=("default",))
    started: list[ChildProcess] = []
    isolation = Isolation([], options, Reaper(()), start=started.append, send=lambda *_: None)
    isolation.requests = 1
    isolation.step()
    [first] = started

    with contextlib.closing(Scoreboard()) as scoreboard:
        just_after_boot = 0.001
        scoreboard.write_status(
            scoreboard.allocate(), just_after_boot, math.inf, 0, "scan", Activity.RUNNING
        )
        first.scoreboard = scoreboard
        isolation.requests = 1
        isolation.step()
    assert started == [first]

    first.is_done = True
    isolation.step()
    assert len(started) == 2
