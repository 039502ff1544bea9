"""Do running workers publish periodic messages and handle them, and is a wrong schedule refused?"""

from __future__ import annotations

import os
import subprocess
import sys
from datetime import datetime, timedelta

from tests.servers import wait_until
from tests.worker.harness import WorkerHarness

HANDLERS = """
from groupqueue import handler
from tests.worker.project.handlers import traces


@handler("tick", every="{every}", queue="{queue}")
def tick(delivery):
    traces.leave("ticked", delivery, tick=delivery.payload["tick"])
"""


def test_each_tick_is_handled_once_and_in_order_by_two_workers(harness: WorkerHarness) -> None:
    harness.add_app("ticking", HANDLERS.format(every="1s", queue=harness.queue))
    harness.start_worker("--processes", 2)

    ticks = [datetime.fromisoformat(trace.tick) for trace in harness.traces.wait_for("ticked", 3)]

    assert ticks == [ticks[0] + timedelta(seconds=number) for number in range(len(ticks))]
    assert all(tick.microsecond == 0 and tick.utcoffset() == timedelta(0) for tick in ticks)


def test_a_burst_publishes_and_handles_what_became_due_since_the_last_one(
    harness: WorkerHarness,
) -> None:
    harness.add_app("ticking", HANDLERS.format(every="1000d", queue=harness.queue))
    assert harness.start_worker("--burst").wait() == 0
    harness.client.hset(harness.keys.named("schedule:tick"), "tick", "1")  # a tick later

    assert harness.start_worker("--burst").wait() == 0

    assert len(harness.traces.wait_for("ticked", 1)) == 1


def test_the_check_of_a_project_names_a_schedule_that_is_wrong(harness: WorkerHarness) -> None:
    harness.add_app("ticking", HANDLERS.format(every="15 minutes", queue=harness.queue))

    checked = subprocess.run(
        [sys.executable, "-m", "django", "check"],
        env=os.environ | harness.environment(),
        capture_output=True,
        text=True,
        check=False,
    )

    assert checked.returncode != 0
    assert "@handler('tick', every=…) must be a length of time such as '90s'" in checked.stderr


def test_a_schedule_is_logged_as_halted_as_soon_as_its_run_fails(harness: WorkerHarness) -> None:
    source = HANDLERS.format(every="1000d", queue=harness.queue)
    harness.add_app("ticking", source.replace("every=", "max_attempts=1, every="))
    worker = harness.start_worker()
    wait_until(lambda: harness.client.exists(harness.keys.named("schedule:tick")), "the first tick")

    harness.publish("tick", "tick")  # Fails, because its payload has no "tick".

    worker.wait_for_logged('on_exhausted="dead_letter"')
