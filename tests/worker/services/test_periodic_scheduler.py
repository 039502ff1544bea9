"""Tests for periodic messages in running workers."""

from __future__ import annotations

import os
from datetime import datetime, timedelta

import pytest

from support.servers import wait_until
from tests.worker.fork_server import run_python
from tests.worker.harness import WorkerHarness

HANDLERS = """
from groupqueue import handler
from tests.worker.project.handlers import traces


@handler("tick", every="{every}", queue="{queue}")
def tick(delivery):
    traces.record("ticked", delivery, tick=delivery.payload["tick"])
"""


@pytest.mark.long
def test_two_workers_handle_each_tick_once_in_order(harness: WorkerHarness) -> None:
    harness.add_app("ticking", HANDLERS.format(every="1s", queue=harness.queue))
    harness.start_worker("--processes", 2)

    ticks = [datetime.fromisoformat(trace.tick) for trace in harness.traces.wait_for("ticked", 3)]

    assert ticks == [ticks[0] + timedelta(seconds=number) for number in range(len(ticks))]
    assert all(tick.microsecond == 0 and tick.utcoffset() == timedelta(0) for tick in ticks)


def test_burst_worker_handles_missed_tick(
    harness: WorkerHarness,
) -> None:
    harness.add_app("ticking", HANDLERS.format(every="1000d", queue=harness.queue))
    assert harness.start_worker("--burst").wait() == 0
    harness.client.hset(harness.keys.named("schedule:tick"), "tick", "1")  # Simulate a missed tick.

    assert harness.start_worker("--burst").wait() == 0

    assert len(harness.traces.wait_for("ticked", 1)) == 1


def test_system_check_reports_invalid_schedule(harness: WorkerHarness) -> None:
    harness.add_app("ticking", HANDLERS.format(every="15 months", queue=harness.queue))

    checked = run_python("-m", "django", "check", env=os.environ | harness.environment())

    assert checked.returncode != 0
    assert "'15 months'" in checked.stderr.splitlines()[-1]


def test_worker_logs_immediately_when_a_periodic_message_halts_its_group(
    harness: WorkerHarness,
) -> None:
    source = HANDLERS.format(every="1000d", queue=harness.queue)
    harness.add_app("ticking", source.replace("every=", "max_attempts=1, every="))
    worker = harness.start_worker()
    wait_until(lambda: harness.client.exists(harness.keys.named("schedule:tick")), "the first tick")

    harness.publish("tick", "tick")  # Fails, because its payload has no "tick".

    worker.wait_for_logged('on_exhausted="dead_letter"')


NO_SCHEDULER_THREAD = """
from groupqueue.worker.background_threads import PeriodicThread

run = PeriodicThread.run
PeriodicThread.run = lambda thread: thread.name == "groupqueue-scheduler" or run(thread)
"""


@pytest.mark.long
def test_scheduler_runs_at_startup_if_process_recycling_is_enabled(harness: WorkerHarness) -> None:
    harness.add_app("ticking", HANDLERS.format(every="1000d", queue=harness.queue))
    harness.configure(VISIBILITY_TIMEOUT=3600)
    harness.add_app("no_scheduler_thread", NO_SCHEDULER_THREAD)
    harness.publish("note", "g")

    harness.start_worker("--max-messages-per-child=1")

    harness.wait_for_ended(1)
    assert harness.client.exists(harness.keys.named("schedule:tick"))
