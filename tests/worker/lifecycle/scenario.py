"""Drive this app's handlers from a test."""

from __future__ import annotations

import contextlib
import itertools
import sqlite3
from pathlib import Path
from typing import Any

import pytest
from django.apps import apps
from django.db import connection

from groupqueue import get_queue
from groupqueue.core.inspection.snapshot import GroupView
from tests import settings
from tests.worker.harness import Worker, WorkerHarness
from tests.worker.traces import Trace, wait_until

APP = "tests.worker.lifecycle"
REQUIRED_MIDDLEWARE = [f"{APP}.hooks.RequiredMiddleware"]
# No test lasts this long, so a stage of a timeout only begins after `Scenario.advance`.
TIMEOUT_SECONDS = GRACE_SECONDS = 1000
GRACE = "groupqueue.worker.watchdog.GRACE_SECONDS"
CONSTANTS = {
    GRACE: GRACE_SECONDS,
    "groupqueue.worker.watchdog.TICK_SECONDS": 0.02,
    # A stall would postpone the deadline to which `advance` skips.
    "groupqueue.worker.watchdog.MIN_STALL_SECONDS": TIMEOUT_SECONDS,
    "groupqueue.worker.supervisor.hang_detection.CHECK_SECONDS": 0.05,
    "groupqueue.worker.supervisor.main.MAX_RESTART_SECONDS": 0.01,
    "groupqueue.worker.dispatch.crash_isolation.PARKED_SECONDS": 0.1,
}

requires_tasks = pytest.mark.skipif(
    not hasattr(settings, "TASKS"), reason="there is no Tasks framework"
)


class Scenario:
    """A harness with this app, a timeout for all handlers, and a database of its own."""

    def __init__(self, harness: WorkerHarness, **queue_settings: Any) -> None:
        self.harness, self.traces = harness, harness.traces
        self._database = harness.directory / "lifecycle.sqlite3"
        self._requests = itertools.count()
        harness.configure(HANDLER_TIMEOUT=TIMEOUT_SECONDS, **queue_settings)
        harness.config.apps += [APP, "groupqueue.outbox"]
        harness.config.constants |= CONSTANTS
        harness.config.databases = {"default": _create_database(self._database)}

    # Setup --------------------------------------------------------------------------------

    def add_queue(self, suffix: str, **keys: Any) -> str:
        """Add a variant of the main queue and return its name."""
        harness, name = self.harness, f"{self.harness.queue}-{suffix}"
        harness.add_queue(name, **harness.config.queues[harness.queue] | keys)
        return name

    def record_telemetry(self) -> None:
        """Trace the log records and Sentry events of workers started later."""
        self.harness.add_app("telemetry", f"import {APP}.telemetry")

    def start_worker(self, *options: object, **keys: Any) -> Worker:
        """Start a worker on all queues."""
        return self.harness.start_worker(*options, queues=self.harness.config.queues, **keys)

    # Actions ------------------------------------------------------------------------------

    def publish(
        self, topic: str, group: str, *steps: str, times: int = 1, n: int = 0, **keys: Any
    ) -> str:
        """Publish a message whose first `times` runs perform `steps`."""
        return self.harness.publish(topic, group, steps=steps, times=times, n=n, **keys)

    def enqueue(self, name: str, group: str, *steps: str, times: int = 1, queue: str = "") -> Any:
        """Enqueue a task from `jobs` and return its result."""
        from tests.worker.lifecycle import jobs

        task = getattr(jobs, name).using(queue_name=queue or self.harness.queue)
        return task.enqueue(group, list(steps), times)

    def advance(self, group: str, seconds: float, *, wait: bool = True) -> None:
        """Age a group's running call, and by default wait until the watchdog has checked it."""
        name = f"advance,{next(self._requests):04},{group},{seconds}"
        (self.harness.directory / name).touch()
        if wait:
            self.traces.wait_for("advanced", name=name)

    def time_out(self, group: str, *, run: int = 1) -> None:
        """Once a call hangs, skip to when it is cancelled or, if it is sync, its process exits."""
        self.wait_for_hang(group, run)
        self.advance(group, TIMEOUT_SECONDS + GRACE_SECONDS, wait=False)

    # Waits --------------------------------------------------------------------------------

    def wait_for_hang(self, group: str, run: int = 1) -> Trace:
        """Wait until a group's handlers have hung `run` times."""
        return self.traces.wait_for("hanging", run, group=group)[run - 1]

    def wait_until_empty(self, group: str, queue: str = "") -> None:
        """Wait until all messages of a group have been acknowledged or dead-lettered."""
        wait_until(lambda: not self._get_views(group, queue), f"{group!r} to be empty")

    def wait_until_halted(self, group: str, queue: str = "") -> GroupView:
        """Wait until a group is halted, and return its state."""
        self.traces.wait_for("group_halted", group=group)
        return self.harness.group(group, queue)

    def wait_for_result(self, result: Any) -> Any:
        """Wait until a task has finished, and return its refreshed result."""
        wait_until(lambda: result.refresh() or result.is_finished, "the task's result")
        return result

    def wait_for_round_trip(self, group: str) -> Trace:
        """Wait until the event loop has handled and settled a new message, and return its run."""
        self.publish("steps.async", f"{group}-probe")
        self.wait_until_empty(f"{group}-probe")
        return self.runs(f"{group}-probe")[-1]

    # Inspection ---------------------------------------------------------------------------

    def runs(self, group: str, **details: Any) -> list[Trace]:
        """Return a trace for each time that a handler started on one of a group's messages."""
        return self.traces.all("run", group=group, **details)

    def counts(self, group: str, **details: Any) -> list[tuple[int, int]]:
        """Return the attempt and the crash count of each run."""
        return [(run.attempt, run.crashes) for run in self.runs(group, **details)]

    def count_writes(self, group: str) -> int:
        """Return the number of committed rows that a group's steps wrote."""
        with contextlib.closing(sqlite3.connect(self._database, timeout=60)) as database:
            query = "SELECT COUNT(*) FROM writes WHERE name = ?"
            return int(database.execute(query, [group]).fetchone()[0])

    def _get_views(self, group: str, queue: str) -> list[GroupView]:
        snapshot = get_queue(queue or self.harness.queue).snapshot(limit=200)
        views = (*snapshot.waiting, *snapshot.leased, *snapshot.parked, *snapshot.held)
        return [view for view in views if view.group == group]


def _create_database(path: Path) -> dict[str, Any]:
    """Create the outbox's tables without migrations, and return an entry for DATABASES."""
    editor = connection.schema_editor(collect_sql=True)
    editor.deferred_sql = []
    for model in apps.get_app_config("groupqueue_outbox").get_models():
        editor.create_model(model)
    statements = [*editor.collected_sql, *map(str, editor.deferred_sql)]
    with contextlib.closing(sqlite3.connect(path)) as database:
        database.executescript(";".join([*statements, "CREATE TABLE writes (name TEXT)"]))
    options = {"timeout": 60, "transaction_mode": "IMMEDIATE"}
    return {"ENGINE": "django.db.backends.sqlite3", "NAME": str(path), "OPTIONS": options}
