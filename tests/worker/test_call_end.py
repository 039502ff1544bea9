"""Tests that a call ends only when its handler, its commit and its middleware have all ended."""

from __future__ import annotations

from typing import Any

import pytest

from groupqueue import get_queue, handler, registry
from groupqueue.core import calls
from support.servers import Server
from tests.fuzz.inline_worker import drain_queue
from tests.worker.harness import WorkerHarness
from tests.worker.lifecycle.scenario import (
    APP,
    GRACE_SECONDS,
    REQUIRED_MIDDLEWARE,
    TIMEOUT_SECONDS,
    Scenario,
    requires_tasks,
)
from tests.worker.local_worker import LocalWorker

KINDS = pytest.mark.parametrize("suffix", ["", ".async"], ids=["sync", "async"])
ONCE_TASKS = pytest.mark.parametrize("name", ["once", "once_async"])

FINISHED_RECEIVER = """
from groupqueue.tasks.compat import task_finished
from tests.worker.lifecycle import steps


def receive(task_result, **_):
    group = task_result.args[0]
    steps.traces.record("task_finished", group=group, status=task_result.status)
    steps.hang(group)


task_finished.connect(receive)
"""


@pytest.fixture(scope="module")
def shared(shared_harness: WorkerHarness) -> Scenario:
    """A running worker. Its queues "required", "optional" and "atomic" have such middleware."""
    scenario = Scenario(shared_harness)
    scenario.add_queue("required", MIDDLEWARE=REQUIRED_MIDDLEWARE)
    scenario.add_queue("optional", MIDDLEWARE=[f"{APP}.hooks.OptionalMiddleware"])
    scenario.add_queue("atomic", MIDDLEWARE=[f"{APP}.hooks.AtomicMiddleware"], MAX_ATTEMPTS=1)
    scenario.start_worker("--concurrency", 4)
    return scenario


def get_queue_name(scenario: Scenario, suffix: str) -> str:
    return f"{scenario.harness.queue}-{suffix}" if suffix else scenario.harness.queue


def resume_task(scenario: Scenario, group: str) -> dict[str, str | None]:
    """Let a leftover task query and publish, and return the error of each operation."""
    scenario.harness.open_gate(group)
    [ended] = scenario.traces.wait_for("task_ended", group=group)
    return ended.errors


def assert_call_ended(errors: dict[str, str | None]) -> None:
    for operation, error in errors.items():
        assert str(error).startswith("CallEnded("), operation
        assert "context=contextvars.Context()" in str(error)


# Shutdown ---------------------------------------------------------------------------------


def test_forced_shutdown_acknowledges_only_what_has_ended(harness: WorkerHarness) -> None:
    scenario = Scenario(harness, MIDDLEWARE=REQUIRED_MIDDLEWARE, HISTORY={"count": 100})
    plain = scenario.add_queue("plain", MIDDLEWARE=[])
    unfinished = ("steps", "steps.async", "batch", "batch.async")
    for topic in unfinished:
        scenario.publish(topic, topic, on_exit=["hang"])
    for group, name in {"explicit": plain, "uncommitted": harness.queue}.items():
        scenario.publish("batch", group, acknowledge=True, queue=name)
        scenario.publish("batch", group, "hang", n=1, queue=name)
    worker = scenario.start_worker("--concurrency", 6, "--shutdown-timeout", 0.01)
    scenario.traces.wait_for("hanging", 6)

    worker.signal()

    assert worker.wait() == 0
    queue = get_queue(harness.queue)
    for group in unfinished:
        view = harness.group(group)
        assert (view.state, view.depth, view.deliveries) == ("due", 1, 0)
        assert not queue.history(group).entries
    assert harness.group("uncommitted").depth == 2
    queue = get_queue(plain)
    assert [entry.outcome for entry in queue.history("explicit").entries] == ["handled"]
    assert [message.payload["n"] for message in queue.peek("explicit").messages] == [1]


@pytest.mark.long
def test_message_survives_shutdown_before_middleware_commits(harness: WorkerHarness) -> None:
    scenario = Scenario(harness, MIDDLEWARE=REQUIRED_MIDDLEWARE)
    harness.config.databases["default"]["AUTOCOMMIT"] = False
    scenario.publish("steps", "g", "write", times=2, on_exit=["hang", "commit"])
    worker = scenario.start_worker("--shutdown-timeout", 0.01)
    scenario.wait_for_hang("g")

    worker.signal()
    assert worker.wait() == 0
    assert (harness.backlog(), scenario.count_writes("g")) == (1, 0)

    harness.open_gate("g")
    assert scenario.start_worker("--burst").wait() == 0
    assert (harness.backlog(), scenario.count_writes("g")) == (0, 1)


def test_call_with_a_slot_does_not_begin_after_a_forced_exit_has_released_it(
    harness: WorkerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(registry, "_handlers", {})
    handled: list[object] = []
    handler("late")(handled.append)
    harness.publish("late")
    worker = LocalWorker(harness.queue)
    call = worker.start(*worker.claim())

    with worker.table.closing() as settlements:
        worker.run_call(call)

    assert ([settlement.outcome for settlement in settlements.values()], handled) == (
        ["release"],
        [],
    )


def test_once_call_has_not_committed_inside_a_transaction_of_middleware(
    shared: Scenario, group: str
) -> None:
    queue = get_queue_name(shared, "atomic")
    shared.publish("steps.once", group, "write", queue=queue)

    assert "left a transaction open" in shared.wait_until_halted(group, queue).last_error
    assert shared.count_writes(group) == 0


def test_graceful_shutdown_waits_for_middleware(harness: WorkerHarness) -> None:
    scenario = Scenario(harness, MIDDLEWARE=REQUIRED_MIDDLEWARE)
    for topic in ("steps", "steps.async"):
        scenario.publish(topic, topic, on_exit=["hang", "write"])
    worker = scenario.start_worker("--concurrency", 2, "--shutdown-timeout", 3600)
    scenario.traces.wait_for("hanging", 2)

    worker.signal()
    scenario.traces.wait_for("worker_stopping")
    assert harness.backlog() == 2
    harness.open_gate("every")

    assert worker.wait() == 0
    assert harness.backlog() == 0
    assert [scenario.count_writes(group) for group in ("steps", "steps.async")] == [1, 1]


# Middleware and commit hooks --------------------------------------------------------------


@pytest.mark.parametrize("topic", ["steps", "steps.async", "batch", "batch.async"])
def test_failure_in_required_middleware_fails_the_call(
    shared: Scenario, group: str, topic: str
) -> None:
    queue = get_queue_name(shared, "required")

    shared.publish(topic, group, on_exit=["fail"], queue=queue)

    shared.wait_until_empty(group, queue)
    assert shared.counts(group) == [(1, 0), (2, 0)]


@pytest.mark.long
@KINDS
def test_timeout_applies_to_middleware(shared: Scenario, group: str, suffix: str) -> None:
    queue = get_queue_name(shared, "required")
    shared.publish(f"steps{suffix}", group, on_exit=["hang"], queue=queue)
    shared.wait_for_hang(group)

    shared.advance(group, TIMEOUT_SECONDS + 2 * GRACE_SECONDS, wait=False)

    shared.wait_until_empty(group, queue)
    assert shared.counts(group) == [(1, 0), (1, 1)]


def test_async_timeout_does_not_cancel_middleware(shared: Scenario, group: str) -> None:
    queue = get_queue_name(shared, "required")
    shared.publish("steps.final.async", group, on_exit=["hang", "write"], queue=queue)
    shared.wait_for_hang(group)

    shared.advance(group, TIMEOUT_SECONDS + GRACE_SECONDS)
    shared.wait_for_round_trip(group)
    shared.harness.open_gate(group)

    shared.wait_until_empty(group, queue)
    assert (shared.counts(group), shared.count_writes(group)) == ([(1, 0)], 1)
    assert not shared.harness.dead_letters(group, queue)


@KINDS
@pytest.mark.quick
def test_once_call_is_not_repeated_if_a_commit_hook_fails(
    shared: Scenario, group: str, suffix: str
) -> None:
    shared.publish(f"steps.once{suffix}", group, "write", "fail_after_commit", times=9)

    shared.wait_until_empty(group)

    assert (len(shared.runs(group)), shared.count_writes(group)) == (1, 1)
    assert not shared.harness.dead_letters(group)


@pytest.mark.long
@KINDS
def test_once_call_that_hangs_after_its_commit_has_succeeded(
    shared: Scenario, group: str, suffix: str
) -> None:
    shared.publish(f"steps.once{suffix}", group, "write", "hang_after_commit", times=9)
    shared.wait_for_hang(group)

    shared.advance(group, TIMEOUT_SECONDS + 2 * GRACE_SECONDS, wait=False)

    shared.wait_until_empty(group)
    assert (len(shared.runs(group)), shared.count_writes(group)) == (1, 1)
    probe = shared.wait_for_round_trip(group)
    assert len(shared.traces.before(probe, "message_started", group=group)) == 1
    assert not shared.traces.before(probe, "message_failed", group=group)


# Tasks that outlive their call ------------------------------------------------------------


@pytest.mark.parametrize(
    ("topic", "middleware"), [("steps.once.async", ""), ("steps.async", "required")]
)
def test_remaining_branch_of_gather_cannot_query_or_publish(
    shared: Scenario, group: str, topic: str, middleware: str
) -> None:
    queue = get_queue_name(shared, middleware)
    shared.publish(topic, group, "gather_and_fail", queue=queue)
    shared.wait_until_empty(group, queue)

    assert_call_ended(resume_task(shared, group))

    probe = shared.wait_for_round_trip(group)
    assert shared.count_writes(group) == 0
    assert not shared.traces.before(probe, "message_published", group=f"{group}-published")
    assert not shared.traces.all("cancelled", group=group)


@requires_tasks
def test_remaining_branch_of_a_once_task_cannot_query_or_publish(
    shared: Scenario, group: str
) -> None:
    result = shared.wait_for_result(shared.enqueue("once_async", group, "write", "gather_and_fail"))

    assert_call_ended(resume_task(shared, group))

    assert (result.status, shared.count_writes(group)) == ("FAILED", 0)


@pytest.mark.parametrize(
    ("topic", "steps"), [("steps.once.async", ["write"]), ("steps.async", []), ("batch.async", [])]
)
def test_task_cannot_query_or_publish_after_its_call_timed_out(
    shared: Scenario, group: str, topic: str, steps: list[str]
) -> None:
    shared.publish(topic, group, *steps, "leave_task", "wait")
    shared.time_out(group, run=2)
    shared.wait_until_empty(group)

    assert_call_ended(resume_task(shared, group))

    assert shared.count_writes(group) == 0


@pytest.mark.parametrize("topic", ["steps.async", "steps.once.async", "batch.async"])
def test_task_cannot_query_or_publish_after_required_middleware_has_exited(
    shared: Scenario, group: str, topic: str
) -> None:
    queue = get_queue_name(shared, "required")
    shared.publish(topic, group, "leave_task", queue=queue)
    shared.wait_until_empty(group, queue)

    assert_call_ended(resume_task(shared, group))

    assert shared.count_writes(group) == 0


@pytest.mark.parametrize(
    ("topic", "middleware", "steps"),
    [
        ("steps.async", "", ["leave_task"]),
        ("steps.async", "", ["gather_and_fail"]),
        ("steps.async", "optional", ["leave_task"]),
        ("steps.once.async", "", ["leave_task"]),
        ("steps.once.async", "", ["leave_task", "fail_after_commit"]),
        ("steps.once.async", "", ["leave_fresh_task", "fail"]),
        ("steps.async", "required", ["leave_fresh_task"]),
    ],
    ids=lambda value: "+".join(value) if isinstance(value, list) else value,
)
def test_task_keeps_working_if_it_bypasses_no_rollback_or_required_middleware(
    shared: Scenario, group: str, topic: str, middleware: str, steps: list[str]
) -> None:
    queue = get_queue_name(shared, middleware)
    shared.publish(topic, group, *steps, queue=queue)
    shared.wait_until_empty(group, queue)

    errors = resume_task(shared, group)

    assert errors == dict.fromkeys(errors)
    assert shared.count_writes(group) == 2
    shared.harness.wait_for_ended(2, group=f"{group}-published")


# Task results -----------------------------------------------------------------------------


def assert_successful(result: Any) -> None:
    assert (result.status, result.errors) == ("SUCCESSFUL", [])
    assert result.return_value == "done"


@requires_tasks
@ONCE_TASKS
def test_committed_task_succeeds_if_a_commit_hook_fails(
    shared: Scenario, group: str, name: str
) -> None:
    result = shared.enqueue(name, group, "write", "fail_after_commit", times=9)

    shared.wait_until_empty(group)

    assert_successful(shared.wait_for_result(result))
    assert shared.count_writes(group) == 1


@requires_tasks
@pytest.mark.parametrize(("name", "runs"), [("once", 1), ("once_async", 1), ("plain", 2)])
def test_failure_in_required_middleware_fails_a_task_only_if_it_has_not_committed(
    shared: Scenario, group: str, name: str, runs: int
) -> None:
    queue = get_queue_name(shared, "required")

    result = shared.wait_for_result(shared.enqueue(name, group, "fail_in_middleware", queue=queue))

    assert (result.status, len(shared.runs(group))) == ("SUCCESSFUL", runs)
    assert len(result.errors) == runs - 1


@pytest.mark.long
@requires_tasks
@ONCE_TASKS
def test_committed_task_succeeds_if_it_times_out(shared: Scenario, group: str, name: str) -> None:
    result = shared.enqueue(name, group, "write", "hang_after_commit", times=9)
    shared.wait_for_hang(group)

    shared.advance(group, TIMEOUT_SECONDS + 2 * GRACE_SECONDS, wait=False)

    assert_successful(shared.wait_for_result(result))
    assert shared.count_writes(group) == 1


@pytest.mark.long
@requires_tasks
@ONCE_TASKS
def test_committed_task_succeeds_if_middleware_fails_on_its_redelivery(
    harness: WorkerHarness, name: str
) -> None:
    scenario, group = Scenario(harness, MIDDLEWARE=REQUIRED_MIDDLEWARE), "fail-on-redelivery"
    result = scenario.enqueue(name, group, "write", "crash_after_commit")

    scenario.start_worker()

    assert scenario.wait_for_result(result).status == "SUCCESSFUL"
    harness.wait_until_drained()
    assert (scenario.count_writes(group), harness.dead_letters()) == (1, [])


@pytest.mark.long
@requires_tasks
def test_committed_task_succeeds_if_its_crash_reaches_the_limit(harness: WorkerHarness) -> None:
    scenario = Scenario(harness, MAX_CRASHES=1)
    result = scenario.enqueue("once", "g", "write", "crash_after_commit", times=9)

    scenario.start_worker()

    assert scenario.wait_for_result(result).status == "SUCCESSFUL"
    harness.wait_until_drained()
    assert (scenario.count_writes("g"), harness.dead_letters()) == (1, [])


@pytest.mark.long
@requires_tasks
@pytest.mark.parametrize("has_receiver", [False, True])
def test_committed_task_succeeds_if_redis_restarts(
    valkey_harness: WorkerHarness, valkey: Server, *, has_receiver: bool
) -> None:
    harness = valkey_harness
    scenario = Scenario(harness, VISIBILITY_TIMEOUT=3600)
    if has_receiver:
        harness.add_app("receiving", FINISHED_RECEIVER)
    harness.client.config_set("save", "3600 1")
    result = scenario.enqueue("once", "g", "write", "hang_after_commit", times=9)
    scenario.start_worker()
    scenario.wait_for_hang("g")

    valkey.stop()
    harness.open_gate("g")
    scenario.traces.wait_for("message_succeeded")
    valkey.start()

    assert_successful(scenario.wait_for_result(result))
    assert scenario.count_writes("g") == 1
    harness.stop_workers()
    finished = scenario.traces.all("task_finished")
    assert [trace.status for trace in finished] == ["SUCCESSFUL"] * has_receiver


@requires_tasks
def test_result_is_stored_while_the_default_executor_is_full(shared: Scenario, group: str) -> None:
    busy = shared.enqueue("plain_async", group, "fill_default_executor")
    shared.wait_for_hang(group)

    for name in ("plain_async", "once_async"):
        assert_successful(shared.wait_for_result(shared.enqueue(name, f"{group}-{name}")))

    shared.harness.open_gate(group)
    assert_successful(shared.wait_for_result(busy))


@requires_tasks
def test_result_travels_with_the_settlement(
    harness: WorkerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    from tests.tasks.shop import charge, ship

    results = [
        task.using(queue_name=harness.queue).enqueue(n) for n, task in enumerate([charge, ship])
    ]
    monkeypatch.delattr(calls.tasks, "record_task")

    drain_queue(harness.queue)

    for result in results:
        result.refresh()
    assert [result.return_value for result in results] == [{"charged": 100}, "parcel 1"]


@requires_tasks
def test_result_does_not_wait_for_later_messages_of_its_lease(harness: WorkerHarness) -> None:
    scenario = Scenario(harness)
    first = scenario.enqueue("plain", "g")
    scenario.enqueue("plain", "g", "hang", times=2)

    scenario.start_worker("--batch", 10)
    scenario.wait_for_hang("g")

    assert_successful(scenario.wait_for_result(first))


@requires_tasks
def test_result_is_stored_before_task_finished_is_sent_inside_the_call(
    harness: WorkerHarness,
) -> None:
    scenario = Scenario(harness)
    harness.add_app("receiving", FINISHED_RECEIVER)
    results = {name: scenario.enqueue(name, name) for name in ("plain", "plain_async")}

    scenario.start_worker("--concurrency", 2)

    for group, result in results.items():
        scenario.wait_for_hang(group)
        result.refresh()
        assert_successful(result)
        assert harness.group(group).state == "leased"
    harness.open_gate("every")
    harness.wait_until_drained()
    harness.stop_workers()
    assert [trace.status for trace in scenario.traces.all("task_finished")] == ["SUCCESSFUL"] * 2


@pytest.mark.long
@requires_tasks
def test_committed_task_succeeds_if_a_receiver_keeps_crashing(harness: WorkerHarness) -> None:
    scenario = Scenario(harness, MAX_CRASHES=2)
    harness.add_app("receiver", FINISHED_RECEIVER.replace("steps.hang", "steps.crash"))
    result = scenario.enqueue("once", "g", "write")
    scenario.start_worker()

    scenario.wait_until_empty("g")

    harness.stop_workers()
    assert len(scenario.traces.all("task_finished")) == 2
    assert (scenario.wait_for_result(result).return_value, scenario.count_writes("g")) == (
        "done",
        1,
    )
