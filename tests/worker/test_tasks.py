"""Tests for Django tasks in a real worker."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from groupqueue import Delivery, get_queue, handler, publish
from groupqueue.core.settlements import TaskSuccess
from groupqueue.exceptions import TaskCancelled
from tests import settings
from tests.worker.harness import WorkerHarness
from tests.worker.lifecycle.scenario import GRACE
from tests.worker.local_worker import LocalWorker
from tests.worker.services.heartbeat_helpers import FAST_HEARTBEATS, get_workers
from tests.worker.traces import wait_until

if not hasattr(settings, "TASKS"):
    pytest.skip("there is no Tasks framework", allow_module_level=True)

NO_PROGRESS = """
from groupqueue.worker.execution import task_progress

task_progress.unsettled.interval_seconds = 3600
"""


@pytest.mark.long
def test_task_that_keeps_crashing_fails_when_max_crashes_is_reached(
    harness: WorkerHarness,
) -> None:
    from tests.tasks.shop import kill_worker

    harness.configure(VISIBILITY_TIMEOUT=3600, MAX_CRASHES=2)
    task = kill_worker.using(queue_name=harness.queue)
    survivor, killer = task.enqueue(1), task.enqueue(100)

    harness.start_worker()

    for result in (survivor, killer):
        wait_until(lambda result=result: result.refresh() or result.is_finished, "a result")
    assert (survivor.status, survivor.attempts) == ("SUCCESSFUL", 2)
    assert survivor.return_value == "survived"
    assert len(set(survivor.worker_ids)) == 2
    assert (killer.status, killer.attempts) == ("FAILED", 2)
    assert "2 workers crashed" in killer.errors[0].traceback


@pytest.mark.long
def test_task_has_its_own_timeout(harness: WorkerHarness) -> None:
    from tests.tasks.shop import hang

    harness.configure(MAX_CRASHES=1)
    result = hang.using(queue_name=harness.queue).enqueue()

    harness.start_worker()

    wait_until(lambda: result.refresh() or result.finished_at, "a result")
    assert (result.status, result.attempts) == ("FAILED", 1)
    # The result is stored before the message is settled.
    wait_until(lambda: get_queue(harness.queue).snapshot().dead_letters == 1, "a dead letter")


@pytest.mark.long
@pytest.mark.parametrize("name", ["cancel_and_hang", "async_cancel_and_hang"])
def test_cancelled_task_that_times_out_is_cancelled(harness: WorkerHarness, name: str) -> None:
    from tests.tasks import shop

    harness.configure(HISTORY={"count": 100}, MAX_CRASHES=1000)
    harness.config.constants[GRACE] = 0.5
    queue = get_queue(harness.queue)
    result = getattr(shop, name).using(queue_name=harness.queue).enqueue()

    harness.start_worker()

    [entry] = wait_until(lambda: queue.history(result.id).entries, "the end of the task")
    result.refresh()
    assert (entry.outcome, result.errors[-1].exception_class) == ("cancelled", TaskCancelled)
    assert (result.attempts, result.started_at is not None) == (1, True)
    assert not queue.snapshot().counters.get("expired")


@pytest.mark.long
def test_results_of_a_batch_lease_are_stored_with_its_settlement(harness: WorkerHarness) -> None:
    from tests.tasks.shop import async_step, step

    sync_task, async_task = (task.using(queue_name=harness.queue) for task in (step, async_step))
    values = [*range(1, 300), "x" * 10_000, 0, *range(1, 20)]
    results = [sync_task.enqueue(value) for value in values]
    results += [async_task.enqueue(value) for value in range(1, 321)]
    with harness.client as client:
        before = client.info("commandstats")["cmdstat_evalsha"]["calls"]

        assert harness.start_worker("--batch", 32, "--burst").wait() == 0

        scripts = client.info("commandstats")["cmdstat_evalsha"]["calls"] - before
    assert scripts / len(results) < 0.3
    for result in results:
        result.refresh()
        [value] = result.args
        assert (result.status, result.attempts) == ("SUCCESSFUL" if value else "FAILED", 1)
        assert not value or result.return_value == step.call(value)


@pytest.mark.long
def test_statuses_follow_a_batch_lease_while_a_slow_task_runs(
    harness: WorkerHarness, tmp_path: Path
) -> None:
    from tests.tasks.shop import step

    task, gate = step.using(queue_name=harness.queue), tmp_path / "gate"
    first = task.enqueue(2)
    reader = task.enqueue(1, previous=first.id)
    results = [first, reader, task.enqueue(4), task.enqueue(5, str(gate)), task.enqueue(8)]

    def get_statuses() -> list[str]:
        return [step.get_result(result.id).status for result in results]

    worker = harness.start_worker("--batch", 32, "--burst")

    expected = [*["SUCCESSFUL"] * 3, "RUNNING", "READY"]
    wait_until(lambda: get_statuses() == expected, "the statuses")
    gate.touch()
    assert worker.wait() == 0
    finished = [step.get_result(result.id) for result in results]
    assert [result.return_value for result in finished] == [0.5, 0.5, 0.25, 0.2, 0.125]
    assert {result.attempts for result in finished} == {1}


@pytest.mark.long
def test_settlement_restores_results_that_were_stored_early_and_lost(
    harness: WorkerHarness, tmp_path: Path
) -> None:
    from tests.tasks.shop import step

    task, gate = step.using(queue_name=harness.queue), tmp_path / "gate"
    small, large, slow = task.enqueue(2), task.enqueue("x" * 10_000), task.enqueue(5, str(gate))
    worker = harness.start_worker("--batch", 32, "--burst")
    wait_until(lambda: step.get_result(slow.id).status == "RUNNING", "the last task")

    for result in (small, large):  # A failover keeps the lease, but loses the later writes.
        assert step.get_result(result.id).status == "SUCCESSFUL"
        harness.client.ltrim(harness.keys.named(f"result:{result.id}"), 0, 1)
    gate.touch()

    assert worker.wait() == 0
    finished = [step.get_result(result.id) for result in (small, large, slow)]
    assert [result.status for result in finished] == ["SUCCESSFUL"] * 3
    assert [result.return_value for result in finished] == [0.5, None, 0.2]


@pytest.mark.usefixtures("groupqueue_server")
@pytest.mark.parametrize("age_seconds", [0, 3601])
def test_stored_result_is_sent_again_only_until_it_expires(age_seconds: int) -> None:
    @handler("task")
    def finish(delivery: Delivery) -> None:
        delivery.task_result = TaskSuccess(delivery.lease, b"value", 3_600_000)
        delivery.result_stored_at = time.monotonic() - age_seconds

    publish("task", None, group="group")
    worker = LocalWorker()

    worker.run_call(worker.start(*worker.claim()))

    assert worker.owned.settlement
    assert bool(worker.owned.settlement.result) is (age_seconds < 3600)


@pytest.mark.long
def test_interrupted_batch_lease_acknowledges_no_task_without_its_result(
    harness: WorkerHarness, tmp_path: Path
) -> None:
    from tests.tasks.shop import step

    harness.add_app("no_progress", NO_PROGRESS)
    task, gate = step.using(queue_name=harness.queue), tmp_path / "gate"
    results = [task.enqueue(2), task.enqueue(4), task.enqueue(8), task.enqueue(1, str(gate))]
    worker = harness.start_worker("--batch", 32, "--shutdown-timeout", 0.1)
    wait_until(gate.with_suffix(".reached").exists, "the last task")

    worker.request_stop()
    worker.wait()

    assert get_queue(harness.queue).peek("busy").depth == 1
    assert [step.get_result(result.id).return_value for result in results[:3]] == [0.5, 0.25, 0.125]
    assert step.get_result(results[3].id).status == "READY"


@pytest.mark.long
def test_new_task_and_deleted_schedule_during_a_deploy(harness: WorkerHarness) -> None:
    def release(name: str, options: str = "") -> str:
        decorator = f"@task(queue_name={harness.queue!r}{options})"
        return f"from groupqueue.tasks import task\n{decorator}\ndef {name}(): ...\n"

    harness.config.constants["groupqueue.worker.services.heartbeats.HEARTBEAT_SECONDS"] = 0.2
    harness.config.constants["groupqueue.worker.known_tasks.OBSERVATION_SECONDS"] = 4
    harness.configure(BACKOFF=(1, 2))
    queue, key = get_queue(harness.queue), f"{get_queue(harness.queue).prefix}:tasks"
    source = harness.add_app("deployed", release("nightly", ", every=1, overlap='skip', group='g'"))
    queue.pause("g")
    old = harness.start_worker()
    wait_until(lambda: queue.explain("g").group.depth, "a tick")
    source.write_text(release("added"))
    new = harness.start_worker()
    wait_until(lambda: harness.client.zcard(key) == 2, "both releases to report their tasks")
    payload = {"task": "deployed.handlers.added", "args": [], "kwargs": {}}
    for number in range(10):
        payload["using"] = {"backend": "default", "queue_name": harness.queue}
        publish("django.tasks", payload, group=f"{number}", queue=harness.queue, on_commit=False)
    harness.wait_until(lambda seen: sum(tier.messages for tier in seen.tiers) == 1, "the tasks")

    old.request_stop()
    old.wait()
    harness.client.delete(key)  # Instead of waiting for a minute.
    queue.resume("g")

    new.wait_for_logged("Dropped a tick of 'deployed.handlers.nightly'")
    wait_until(lambda: not queue.explain("g").group.depth, "the tick to be removed")


def test_progress_reaches_views_and_heartbeats_while_the_task_runs(
    harness: WorkerHarness, tmp_path: Path
) -> None:
    from groupqueue.tasks import get_progress
    from tests.tasks.shop import export

    harness.config.constants |= FAST_HEARTBEATS
    gate = tmp_path / "gate"
    result = export.using(queue_name=harness.queue).enqueue(str(gate))

    harness.start_worker()

    wait_until(lambda: get_progress(result) == (3, 4, "waiting"), "the report")
    wait_until(
        lambda: [c["done"] for w in get_workers(harness) for c in w["calls"]] == [3],
        "a heartbeat with the report",
    )
    gate.touch()
    wait_until(lambda: result.refresh() or result.is_finished, "the result")
    assert get_progress(result) == (4, 4, "")


@pytest.mark.parametrize("options", [(), ("--batch", 32)])
def test_cancelled_task_stops_and_its_group_continues(
    harness: WorkerHarness, tmp_path: Path, options: tuple[object, ...]
) -> None:
    from groupqueue.tasks import cancel, get_progress
    from tests.tasks.shop import export, step

    harness.configure(HISTORY={"count": 100})
    quick, slow = (task.using(queue_name=harness.queue) for task in (step, export))
    results = [quick.enqueue(1), slow.enqueue(str(tmp_path / "no")), *map(quick.enqueue, (2, 4))]
    worker = harness.start_worker("--burst", *options)
    wait_until(lambda: get_progress(results[1]), "the slow task")

    assert cancel(results[2]) is not bool(options)  # With --batch, the lease covers it.
    assert cancel(results[1]) is False

    assert worker.wait() == 0
    finished = [step.get_backend().get_result(result.id) for result in results]
    assert [(result.status, result.attempts) for result in finished] == [
        *(("SUCCESSFUL", 1), ("FAILED", 1), ("FAILED", 0), ("SUCCESSFUL", 1))
    ]
    errors = [error.exception_class for result in finished for error in result.errors]
    assert errors == [TaskCancelled] * 2
    history = get_queue(harness.queue).history("busy").entries
    assert {entry.id: entry.outcome for entry in history}[results[1].id] == "cancelled"
    assert len(history) == 4
