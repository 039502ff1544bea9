"""Tests for the isolation process, and for messages that other calls' timeouts interrupt."""

from __future__ import annotations

import time

import pytest

from groupqueue import get_queue
from tests.worker.harness import WorkerHarness
from tests.worker.lifecycle.scenario import GRACE, Scenario
from tests.worker.lost_hosts import ALWAYS, lose_host
from tests.worker.traces import wait_until

PARKED = "groupqueue.worker.dispatch.crash_isolation.PARKED_SECONDS"
UNRESPONSIVE = "groupqueue.worker.watchdog.UNRESPONSIVE_SECONDS"

pytestmark = pytest.mark.long


@pytest.fixture
def scenario(harness: WorkerHarness) -> Scenario:
    """A scenario in which neither leases nor the parking of quarantined groups expire."""
    scenario = Scenario(harness, VISIBILITY_TIMEOUT=3600)
    harness.config.constants[PARKED] = 3600
    return scenario


def test_suspects_run_oldest_first_in_one_extra_process(scenario: Scenario) -> None:
    harness = scenario.harness
    scenario.publish("steps", "busy", "hang")
    worker = scenario.start_worker("--concurrency", 2)
    busy = scenario.wait_for_hang("busy")
    queue = get_queue(harness.queue)
    for group in "abc":
        queue.pause(group)
        scenario.publish("steps", group, "hang")
        scenario.publish("steps", group, n=1)
        harness.client.hset(harness.keys.named("attempts"), group, "2")
        time.sleep(0.002)  # Publish times have a resolution of 1 ms.

    queue.resume("a")
    isolated = scenario.wait_for_hang("a").pid
    for count, group in enumerate("cb", 1):
        queue.resume(group)
        wait_until(
            lambda n=count: harness.client.zcard(harness.keys.named("quarantine")) == n, group
        )
    scenario.wait_for_round_trip("other")  # The ordinary process keeps claiming.
    assert len(scenario.traces.all("hanging")) == 2
    assert "quarantined" in queue.explain("c").reason
    for group in "abc":
        harness.open_gate(group)
    for group in "abc":
        scenario.wait_until_empty(group)

    runs = [run for run in scenario.traces.all("run") if run.pid == isolated]
    assert [(run.group, run.n, run.crashes) for run in runs] == [(g, 0, 2) for g in "abc"]
    assert {run.pid for run in scenario.traces.all("run", n=1)} == {busy.pid}
    harness.wait_until_reaped(isolated)
    harness.stop_workers()
    assert worker.log.count("will run alone") == 3


def test_burst_worker_finishes_quarantined_groups_on_all_shards(scenario: Scenario) -> None:
    harness = scenario.harness
    harness.configure(SHARDS=2, MAX_CRASHES=2, ON_EXHAUSTED="dead_letter")
    for group in "abcd":
        scenario.publish("steps", group, "crash", times=ALWAYS if group == "a" else 1)
        scenario.publish("steps", group, n=1)

    assert scenario.start_worker("--burst").wait() == 0

    assert harness.backlog() == 0
    assert [letter.group for letter in get_queue(harness.queue).dead_letters().letters] == ["a"]


def test_worker_survives_an_isolation_process_that_cannot_start(scenario: Scenario) -> None:
    harness = scenario.harness
    harness.config.constants["groupqueue.worker.supervisor.main.MAX_FAILED_STARTS"] = 0
    harness.config.constants[PARKED] = 0.5
    scenario.publish("steps", "suspect")
    lose_host(harness, "suspect", times=2)
    get_queue(harness.queue).pause("suspect")
    worker = scenario.start_worker()
    harness.wait_for_processes()
    harness.config.child_failure = "exit"
    harness.config.write()

    get_queue(harness.queue).resume("suspect")
    worker.wait_for_logged("Could not start the isolation process")
    scenario.wait_for_round_trip("other")

    harness.config.child_failure = ""
    harness.config.write()
    harness.wait_until_drained()


def test_message_that_keeps_losing_its_lease_is_exhausted(harness: WorkerHarness) -> None:
    scenario = Scenario(harness, MAX_CRASHES=2, VISIBILITY_TIMEOUT=3600)
    scenario.publish("steps", "g", "hang", times=ALWAYS)
    lose_host(harness, "g")
    worker = scenario.start_worker()

    queue = get_queue(harness.queue)
    for run in (1, 2):  # Only the second run has the whole worker to itself.
        scenario.wait_for_hang("g", run)
        queue.stop()
        harness.expire_lease("g")
        harness.open_gate("g")
        worker.wait_for_logged("outcome was discarded", times=run)
        (harness.directory / "gate-g").unlink()
        queue.start()

    assert scenario.wait_until_halted("g").held_reason == "poison"
    assert scenario.counts("g") == [(1, 1), (1, 2)]


# Interruptions ----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("topic", "step"),
    [("steps", "hang"), ("steps.async", "block_loop"), ("steps.coalesce", "hang")],
)
def test_long_call_is_isolated_after_two_interruptions(
    scenario: Scenario, topic: str, step: str
) -> None:
    harness = scenario.harness
    harness.configure(MAX_CRASHES=1)
    harness.config.constants[GRACE] = 0.1
    scenario.publish(topic, "export", step, times=ALWAYS)
    scenario.start_worker("--concurrency", 2)

    for run in (1, 2, 3):
        export = scenario.wait_for_hang("export", run)
        if "coalesce" in topic:
            scenario.publish(topic, "export", step, times=3)
        scenario.publish("steps.final", f"stuck-{run}", "hang")
        scenario.time_out(f"stuck-{run}")
        scenario.wait_until_empty(f"stuck-{run}")

    assert scenario.counts("export") == [(1, 0)] * 3
    harness.open_gate("export")
    scenario.wait_until_empty("export")
    assert scenario.traces.all("ended", group="export")[0].pid == export.pid


def test_message_stays_quarantined_when_a_shutdown_interrupts_it(scenario: Scenario) -> None:
    harness = scenario.harness
    scenario.publish("steps", "export", "hang", times=ALWAYS)
    [message] = get_queue(harness.queue).peek("export").messages
    harness.client.set(harness.keys.named("blame:export"), f"{message.id} 1 interrupted-2")

    for run in (1, 2):
        worker = scenario.start_worker("--shutdown-timeout", 0.1)
        isolated = scenario.wait_for_hang("export", run).pid
        scenario.wait_for_round_trip(f"other-{run}")
        assert scenario.runs(f"other-{run}-probe")[0].pid != isolated
        worker.request_stop()
        worker.wait()

    assert scenario.counts("export") == [(1, 0)] * 2


def test_outage_in_which_every_call_times_out(scenario: Scenario) -> None:
    harness, groups = scenario.harness, ["a", "b", "c"]
    harness.config.constants[GRACE] = 0.1
    for group in groups:
        scenario.publish("steps", group, "hang", times=ALWAYS)
        scenario.publish("steps", group, n=1)
    scenario.start_worker("--concurrency", 3)

    def time_out_calls() -> object:
        for group in groups:
            if not list(harness.directory.glob(f"advance,*,{group},*")):
                scenario.advance(group, 2000, wait=False)
        return len(scenario.traces.all("group_halted")) == len(groups)

    wait_until(time_out_calls, "all groups to be halted", seconds=120)

    for group in groups:  # Each was halted for its own three timeouts.
        assert harness.group(group).last_error.startswith("HandlerTimeout")
        assert sorted(set(scenario.counts(group))) == [(1, 0), (1, 1), (1, 2)]
    for request in harness.directory.glob("advance,*"):
        request.unlink()
    harness.open_gate("every")
    for group in groups:
        get_queue(harness.queue).resume(group)
    harness.wait_until_drained()


def test_neighbour_of_a_process_killed_for_a_timeout_is_not_charged(scenario: Scenario) -> None:
    scenario.harness.config.constants[UNRESPONSIVE] = 0.5
    scenario.publish("steps", "neighbour", "hang")
    scenario.start_worker("--concurrency", 2)
    scenario.wait_for_hang("neighbour")

    scenario.publish("steps.brief", "g", "hold_gil")

    scenario.wait_until_empty("neighbour")
    assert scenario.counts("neighbour") == [(1, 0), (1, 0)]
