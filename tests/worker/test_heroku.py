"""Run the documented Procfile line, and stop it as Heroku does."""

from __future__ import annotations

import shlex
import signal

import pytest

from groupqueue.management.commands.run_group_workers import Command
from groupqueue.worker.supervisor.main import EXIT_GRACE_SECONDS, REAPER_TIMEOUT_SECONDS
from tests.markdown import DOCS, blocks, section
from tests.worker.harness import COUNT_EVERY_SIGTERM, Worker, WorkerHarness

HEROKU_GRACE_SECONDS = 30
[PROCFILE] = blocks(section(DOCS / "operations/managed-services.md", "Heroku"), "text")
OPTIONS = shlex.split(PROCFILE.text.removeprefix("worker: python manage.py run_group_workers "))
# The last value of an option wins. This keeps a slow machine from reaching the timeout.
NO_TIMEOUT = ("--shutdown-timeout", 3600)


def start_and_stop_repeatedly(harness: WorkerHarness, *options: object) -> Worker:
    """Start a worker with a running handler, then send SIGTERM to all its processes three times."""
    harness.config.constants |= COUNT_EVERY_SIGTERM
    harness.config.constants |= {"groupqueue.worker.services.heartbeats.HEARTBEAT_SECONDS": 0.1}
    harness.publish("gate")
    worker = harness.start_worker(*OPTIONS, *options)
    harness.wait_for_started()
    for _ in range(3):
        worker.signal_all(signal.SIGTERM)
        harness.traces.wait_for("worker_stopping")
        # Signals that are sent too close together are merged.
        since = harness.snapshot().taken_at
        harness.wait_until(
            lambda snapshot, since=since: all(view.seen_at > since for view in snapshot.workers),
            "a heartbeat or the worker's exit",
        )
    return worker


def test_slowest_shutdown_fits_the_grace_period() -> None:
    options = Command().create_parser("manage.py", "run_group_workers").parse_args(OPTIONS)

    seconds = options.shutdown_timeout + EXIT_GRACE_SECONDS + REAPER_TIMEOUT_SECONDS

    assert seconds < HEROKU_GRACE_SECONDS


def test_handler_finishes_despite_repeated_sigterm(harness: WorkerHarness) -> None:
    worker = start_and_stop_repeatedly(harness, *NO_TIMEOUT)

    harness.open_gate()

    assert worker.wait() == 0
    assert harness.backlog() == 0
    assert "interrupted" not in worker.log


def test_ctrl_c_still_forces_an_exit(harness: WorkerHarness) -> None:
    worker = start_and_stop_repeatedly(harness, *NO_TIMEOUT)

    worker.signal_all(signal.SIGINT)

    assert worker.wait() == 0
    assert (harness.group().state, harness.group().deliveries) == ("due", 0)


@pytest.mark.long
def test_unfinished_message_is_released_after_the_timeout(harness: WorkerHarness) -> None:
    worker = start_and_stop_repeatedly(harness)

    assert worker.wait(seconds=80) == 0
    assert (harness.group().state, harness.group().deliveries) == ("due", 0)


def test_worker_uses_at_most_three_connections(valkey_harness: WorkerHarness) -> None:
    harness = valkey_harness
    harness.publish_numbered("note", [f"g{number}" for number in range(10)], 2)
    harness.snapshot()
    before = len(harness.client.client_list())

    harness.start_worker(*OPTIONS)
    harness.wait_until_drained()
    harness.wait_until_idle()

    assert len(harness.client.client_list()) - before <= 3
