"""Tests that neither a deploy nor the death of a whole worker halts a healthy message."""

from __future__ import annotations

import os
import signal

import pytest

from groupqueue import get_queue
from tests.worker.harness import Worker, WorkerHarness
from tests.worker.lifecycle.scenario import Scenario
from tests.worker.lost_hosts import ALWAYS, lose_host
from tests.worker.traces import wait_until

RESERVATION = "groupqueue.worker.blame.BASE_RESERVATION_SECONDS"


@pytest.fixture
def scenario(harness: WorkerHarness) -> Scenario:
    return Scenario(harness, VISIBILITY_TIMEOUT=3600, MAX_CRASHES=2)


def kill(scenario: Scenario, worker: Worker, *groups: str) -> None:
    """Kill all processes of a worker at once, and expire its leases."""
    worker.signal_all(signal.SIGKILL)
    worker.wait()
    for group in groups:
        scenario.harness.expire_lease(group)


def wait_for_ending(scenario: Scenario, group: str, ending: str) -> None:
    key = scenario.harness.keys.named(f"blame:{group}")
    wait_until(lambda: f"/{ending}".encode() in (scenario.harness.client.get(key) or b""), ending)


def test_kill_after_a_stop_request_is_an_interruption(scenario: Scenario) -> None:
    harness = scenario.harness
    harness.configure(MAX_CRASHES=1)
    scenario.publish("steps", "export", "hang", times=ALWAYS)
    worker = scenario.start_worker("--shutdown-timeout", 3600)
    scenario.wait_for_hang("export")

    worker.request_stop()
    wait_for_ending(scenario, "export", "stopping")
    kill(scenario, worker, "export")
    worker = scenario.start_worker("--shutdown-timeout", 0.1)
    scenario.wait_for_hang("export", 2)
    worker.request_stop()
    worker.wait()

    view = harness.group("export")
    assert (view.state, view.deliveries, view.interruptions) == ("due", 0, 2)
    assert scenario.counts("export") == [(1, 0)] * 2


def test_kill_just_before_a_stop_request_is_a_crash(scenario: Scenario) -> None:
    """By default, systemd stops a service as soon as one of its processes runs out of memory."""
    # Freeing this memory delays the supervisor's notice of the death.
    scenario.harness.add_app("large", "memory = b'x' * 50_000_000")
    scenario.publish("steps", "upload", "hang", times=ALWAYS)

    for run in (1, 2):  # The second run is in the isolation process.
        worker = scenario.start_worker()
        pid = scenario.wait_for_hang("upload", run).pid
        os.kill(pid, signal.SIGKILL)
        worker.stop()
        assert scenario.counts("upload")[-1] == (1, run - 1)
    scenario.start_worker()

    assert scenario.wait_until_halted("upload").held_reason == "poison"


def test_suspect_is_not_halted_when_its_worker_dies_beside_other_calls(scenario: Scenario) -> None:
    harness = scenario.harness
    scenario.publish("steps", "report", "hang")
    scenario.publish("steps", "report", n=1)
    lose_host(harness, "report")
    worker = scenario.start_worker()
    scenario.wait_for_hang("report")

    kill(scenario, worker, "report")
    scenario.start_worker()

    scenario.wait_until_empty("report")
    assert scenario.counts("report") == [(1, 1), (1, 2), (1, 0)]


@pytest.mark.long
def test_message_that_kills_its_worker_is_halted(scenario: Scenario) -> None:
    scenario.publish("steps", "upload", "hang", times=ALWAYS)
    lose_host(scenario.harness, "upload")
    worker = scenario.start_worker()
    scenario.wait_for_hang("upload")
    kill(scenario, worker, "upload")
    scenario.harness.config.constants[RESERVATION] = 3600
    queue = get_queue(scenario.harness.queue)
    queue.pause("upload")
    scenario.publish("steps", "neighbour", "hang")
    worker = scenario.start_worker("--shutdown-timeout", 0.1, "--concurrency", 2)
    scenario.wait_for_hang("neighbour")

    queue.resume("upload")
    scenario.wait_for_hang("upload", 2)
    wait_until(lambda: scenario.harness.group("neighbour").state == "due", "the release")
    kill(scenario, worker, "upload")
    scenario.harness.open_gate("neighbour")
    scenario.start_worker()

    assert scenario.wait_until_halted("upload").held_reason == "poison"
    scenario.wait_until_empty("neighbour")
    assert set(scenario.counts("neighbour")) == {(1, 0)}


@pytest.mark.long
def test_other_processes_return_when_a_reservation_runs_out(scenario: Scenario) -> None:
    scenario.harness.config.constants[RESERVATION] = 1
    scenario.publish("steps", "report", "hang", times=2)
    lose_host(scenario.harness, "report")

    for run in (1, 2):
        worker = scenario.start_worker()
        scenario.wait_for_hang("report", run)
        scenario.wait_for_round_trip(f"other-{run}")
        wait_for_ending(scenario, "report", "unknown")
        kill(scenario, worker, "report")
    scenario.start_worker()

    scenario.wait_until_empty("report")
    assert scenario.counts("report") == [(1, 1), (1, 2), (1, 3)]


@pytest.mark.long
def test_suspect_keeps_its_evidence_if_a_deploy_cancels_the_reservation(scenario: Scenario) -> None:
    harness, queue = scenario.harness, get_queue(scenario.harness.queue)
    scenario.publish("steps", "neighbour", "hang")
    worker = scenario.start_worker("--concurrency", 2, "--shutdown-timeout", 3600)
    scenario.wait_for_hang("neighbour")
    queue.pause("upload")
    key, message_id = harness.keys.named("blame:upload"), scenario.publish("steps", "upload")
    harness.client.hset(harness.keys.named("attempts"), "upload", "2")
    harness.client.set(key, record := f"{message_id} 1 call/unknown/0")
    queue.resume("upload")
    worker.wait_for_logged("is stopping")

    worker.request_stop()
    worker.wait_for_logged("is stopping", times=2)
    harness.open_gate("neighbour")
    worker.wait()

    assert (harness.client.get(key), scenario.runs("upload")) == (record.encode(), [])


@pytest.mark.long
def test_stop_request_is_recorded_after_an_error(scenario: Scenario) -> None:
    harness = scenario.harness
    scenario.publish("steps", "export", "hang")
    worker = scenario.start_worker("--shutdown-timeout", 3600)
    scenario.wait_for_hang("export")
    harness.client.set(errors := harness.keys.named("errors"), "wrong type")

    def count_errors() -> int:
        return sum(row["count"] for row in harness.client.info("errorstats").values())

    before = count_errors()
    worker.request_stop()
    wait_until(lambda: count_errors() > before + 3, "some failed calls")
    harness.client.delete(errors)

    wait_for_ending(scenario, "export", "stopping")


def test_retrying_an_import_does_not_interrupt_calls(scenario: Scenario) -> None:
    harness = scenario.harness
    harness.config.constants["groupqueue.worker.supervisor.recycler.BASE_IMPORT_RETRY_SECONDS"] = 1
    scenario.publish("steps", "first", "hang")
    tasks = harness.add_app("broken", "").with_name("tasks.py")
    tasks.write_text("from groupqueue import handler\nimport missing_module\n")
    worker = scenario.start_worker("--shutdown-timeout", 0.01, "--concurrency", 2)
    scenario.wait_for_hang("first")
    # The supervisor announces the replacement earlier, while the old process can still claim.
    worker.wait_for_logged("is stopping: it is being replaced")
    scenario.publish("steps", "second", "hang")
    second = scenario.wait_for_hang("second")

    worker.wait_for_logged("it will be replaced as soon as")

    scenario.publish("steps", "third")
    scenario.wait_until_empty("third")
    assert scenario.runs("third")[0].pid == second.pid
    assert (len(scenario.runs("first")), len(scenario.runs("second"))) == (1, 1)
