"""Tests for enforcing and reporting timeouts, and for cleaning up after a process."""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Iterator
from typing import Any

import pytest

from groupqueue import HandlerTimeout, get_queue, handler, registry
from groupqueue.conf import get_config
from groupqueue.core.shard_layout import Layout
from groupqueue.exceptions import HandlerError
from groupqueue.transport.connections import get_transport
from tests.platforms import requires_linux
from tests.worker.harness import WorkerHarness
from tests.worker.lifecycle.scenario import (
    APP,
    GRACE,
    GRACE_SECONDS,
    TIMEOUT_SECONDS,
    Scenario,
    requires_tasks,
)
from tests.worker.traces import Trace, wait_until

ALWAYS = 1000
UNRESPONSIVE = "groupqueue.worker.watchdog.UNRESPONSIVE_SECONDS"
# A sync timeout restarts the process.
KINDS = pytest.mark.parametrize(
    ("suffix", "step"),
    [pytest.param("", "hang", marks=pytest.mark.long), (".async", "wait")],
    ids=["sync", "async"],
)


@pytest.fixture(scope="module")
def shared(shared_harness: WorkerHarness) -> Scenario:
    """A running worker with Sentry. Its second queue has two shards."""
    scenario = Scenario(shared_harness, VISIBILITY_TIMEOUT=3600)
    scenario.add_queue("shards", SHARDS=2)
    scenario.record_telemetry()
    shared_harness.config.constants[UNRESPONSIVE] = 0.5
    scenario.start_worker("--concurrency", 4)
    return scenario


@pytest.fixture
def scenario(harness: WorkerHarness) -> Iterator[Scenario]:
    """A scenario without a worker. Leases don't expire, so a redelivery shows a release."""
    yield Scenario(harness, VISIBILITY_TIMEOUT=3600)
    for child in harness.traces.all("child", kind="own session"):
        with contextlib.suppress(ProcessLookupError):
            os.kill(child.child_pid, signal.SIGKILL)


def get_dead_letters(scenario: Scenario, group: str, queue: str = "") -> list[Any]:
    letters = get_queue(queue or scenario.harness.queue).dead_letters(limit=100).letters
    return [letter for letter in letters if letter.group == group]


def wait_for_stack_events(scenario: Scenario, group: str) -> list[Trace]:
    """Return a group's Sentry events that have a stack. The log thread may send them late."""

    def get_events() -> list[Trace]:
        return [e for e in scenario.traces.all("sentry_event", group=group) if e.functions]

    return wait_until(get_events, "a Sentry event")


def assert_reported(scenario: Scenario, group: str, name: str, function: str) -> None:
    """Assert that the log, Sentry and the dead letter have a timeout's name, group and stack."""
    scenario.wait_until_empty(group)
    [record] = scenario.traces.wait_for("log", action="handler_overdue", group=group)
    [event] = wait_for_stack_events(scenario, group)
    [letter] = get_dead_letters(scenario, group)
    assert (record.message_name, event.name, event.errors) == (name, name, ["HandlerTimeout"])
    assert function in event.functions
    assert letter.reason == "timeout"
    assert letter.error.startswith("HandlerTimeout")
    for text in (record.text, f"{letter.error}\n{letter.traceback}"):
        assert repr(name) in text
        assert repr(group) in text
        assert f"in {function}\n" in text


# Unresponsive processes -------------------------------------------------------------------


@pytest.mark.long
def test_timeout_holds_when_the_handler_keeps_the_gil(shared: Scenario, group: str) -> None:
    shared.publish("steps.brief", group, "backtrack")
    shared.publish("steps", group, n=1)

    assert_reported(shared, group, "steps.brief", "backtrack")

    assert [run.n for run in shared.runs(group)] == [0, 1]


@pytest.mark.long
@pytest.mark.extended
def test_neighbour_of_a_handler_that_keeps_the_gil_is_not_exhausted(
    shared: Scenario, group: str
) -> None:
    neighbour = f"{group}-neighbour"
    shared.publish("steps.final", neighbour, "hang")
    shared.wait_for_hang(neighbour)

    shared.publish("steps.brief", group, "hold_gil", times=ALWAYS)

    shared.wait_until_empty(neighbour)
    shared.wait_until_empty(group)
    assert not get_dead_letters(shared, neighbour)
    assert [letter.reason for letter in get_dead_letters(shared, group)] == ["timeout"]


@pytest.mark.long
def test_timeout_applies_to_decoding(harness: WorkerHarness) -> None:
    scenario = Scenario(harness, CODEC=f"{APP}.hooks.StepsCodec", MAX_CRASHES=1)
    harness.configure(HANDLER_TIMEOUT=0.1, VISIBILITY_TIMEOUT=1)
    scenario.publish("steps", "g", on_decode=["hang"])

    worker = scenario.start_worker()

    assert scenario.wait_until_halted("g").held_reason == "poison"
    worker.wait_for_logged("decoding a message in group 'g' timed out")


# Shutdown and orphaned processes ----------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize(("topic", "step"), [("steps", "hang"), ("steps.async", "wait")])
def test_timeout_holds_during_a_long_shutdown(scenario: Scenario, topic: str, step: str) -> None:
    first = scenario.publish(topic, "g", step)
    scenario.publish(topic, "g", n=1)
    stopping = scenario.start_worker("--shutdown-timeout", 3600)
    scenario.wait_for_hang("g")
    stopping.signal()
    scenario.traces.wait_for("worker_stopping")

    scenario.time_out("g")

    stopping.wait()
    assert "timed out" in stopping.log
    lease = get_transport(scenario.harness.queue).claim("next-worker", 60)
    assert lease is not None
    assert (lease.id, lease.crashes, len(scenario.runs("g"))) == (first, 1, 1)


@pytest.mark.long
def test_supervisor_enforces_a_timeout_during_a_long_shutdown(scenario: Scenario) -> None:
    scenario.harness.config.constants[UNRESPONSIVE] = 0.5
    scenario.publish("steps.brief", "g", "hold_gil")
    worker = scenario.start_worker("--shutdown-timeout", 3600)
    scenario.wait_for_hang("g")

    worker.signal()

    worker.wait()
    assert "timed out" in worker.log


@pytest.mark.long
@requires_linux("finding subprocesses in /proc")
def test_orphaned_process_enforces_its_own_timeout(scenario: Scenario) -> None:
    scenario.publish("steps.final", "g", "spawn", "hang")
    worker = scenario.start_worker("--shutdown-timeout", 3600)
    scenario.wait_for_hang("g")
    worker.kill_supervisor()
    scenario.traces.wait_for("worker_stopping")

    scenario.time_out("g")

    worker.wait_until_gone()
    assert "timed out" in worker.log
    scenario.publish("steps", "g", n=1)
    scenario.harness.expire_lease("g")
    assert scenario.start_worker("--burst").wait() == 0
    assert [(run.n, run.children) for run in scenario.runs("g")] == [(0, []), (1, ["own session"])]
    assert [letter.reason for letter in get_dead_letters(scenario, "g")] == ["timeout"]


@pytest.mark.long
def test_orphaned_process_exits_when_a_handler_keeps_the_gil(scenario: Scenario) -> None:
    scenario.harness.config.constants[GRACE] = 0.2
    scenario.harness.configure(HANDLER_TIMEOUT=1)
    scenario.publish("steps", "g", "hang", "hold_gil", times=ALWAYS)
    worker = scenario.start_worker("--shutdown-timeout", 3600)
    scenario.wait_for_hang("g")
    worker.kill_supervisor()
    scenario.traces.wait_for("worker_stopping")

    scenario.harness.open_gate("g")

    worker.wait_until_gone()


# Subprocesses -----------------------------------------------------------------------------


@pytest.mark.long
@requires_linux("finding subprocesses in /proc")
@pytest.mark.parametrize("cause", ["timeout", "crash", "forced shutdown"])
def test_subprocesses_are_ended_before_the_group_is_released(
    scenario: Scenario, cause: str
) -> None:
    scenario.start_worker("--processes", 2, "--shutdown-timeout", 0.01)
    scenario.harness.wait_for_processes(2)
    scenario.publish("steps", "g", "spawn", "share_memory", "hang")
    pid = scenario.wait_for_hang("g").pid
    scenario.publish("steps", "other", "spawn", "hang")
    scenario.wait_for_hang("other")
    scenario.harness.open_gate("other")  # The second process is free to take over at once.
    scenario.wait_until_empty("other")

    if cause == "timeout":
        scenario.time_out("g")
    else:
        os.kill(pid, signal.SIGKILL if cause == "crash" else signal.SIGTERM)

    scenario.wait_until_empty("g")
    [memory] = scenario.traces.all("shared_memory")
    wait_until(lambda: not os.path.exists(f"/dev/shm/{memory.name}"), "the resource tracker")
    assert scenario.runs("g")[1].children == ["own session"]
    scenario.publish("steps", "other", n=1)
    [run] = scenario.traces.wait_for("run", group="other", n=1)
    for child in scenario.traces.all("child", group="other"):
        if child.kind in run.children:
            os.kill(child.child_pid, signal.SIGKILL)
    assert len(run.children) == 5


@pytest.mark.long
@requires_linux("finding subprocesses in /proc")
def test_killing_a_subprocess_does_not_turn_a_timeout_into_a_failure(
    shared: Scenario, group: str
) -> None:
    shared.publish("steps", group, "run_program")

    shared.time_out(group)

    shared.wait_until_empty(group)
    assert shared.counts(group) == [(1, 0), (1, 1)]


@pytest.mark.long
def test_blocked_log_handler_does_not_delay_a_restart(scenario: Scenario) -> None:
    scenario.harness.add_app("blocked", BLOCKED_LOG_HANDLER)
    scenario.harness.config.constants |= {
        GRACE: 0.1,
        "groupqueue.worker.log_thread.WAIT_SECONDS": 0.05,
        "groupqueue.worker.log_thread.FLUSH_SECONDS": 0.05,
        "groupqueue.worker.shutdown.MAX_EXIT_SECONDS": 3600,
    }
    for group in ("neighbour", "g"):
        scenario.publish("steps", group, "hang")
    worker = scenario.start_worker("--concurrency", 2)
    scenario.wait_for_hang("neighbour")

    scenario.time_out("g")

    scenario.harness.wait_until_drained()
    assert scenario.counts("neighbour") == [(1, 0), (1, 0)]
    worker.signal()
    assert worker.wait() == 0


BLOCKED_LOG_HANDLER = """
import logging
import threading


class Blocked(logging.Handler):
    def emit(self, record):
        if record.action in ("handler_overdue", "process_replaced"):
            threading.Event().wait()


logging.getLogger("groupqueue").addHandler(Blocked(logging.ERROR))
"""


def test_ctrl_c_reaches_subprocesses(scenario: Scenario) -> None:
    scenario.publish("steps", "g", "run_program")
    worker = scenario.start_worker()
    scenario.wait_for_hang("g")

    worker.signal_all(signal.SIGINT)

    assert worker.wait() == 0
    assert [trace.code for trace in scenario.traces.all("program_ended")] == [-signal.SIGINT]


# Async handlers ---------------------------------------------------------------------------


def test_async_handler_may_finish_within_the_grace_period(shared: Scenario, group: str) -> None:
    shared.publish("steps.final.async", group, "wait")
    shared.wait_for_hang(group)

    shared.advance(group, TIMEOUT_SECONDS)
    shared.wait_for_round_trip(group)
    shared.harness.open_gate(group)

    shared.wait_until_empty(group)
    shared.traces.wait_for("log", action="handler_overdue", group=group)
    assert not shared.traces.all("cancelled", group=group)
    assert (shared.counts(group), get_dead_letters(shared, group)) == ([(1, 0)], [])


def test_async_handler_is_cancelled_and_its_neighbours_keep_running(
    shared: Scenario, group: str
) -> None:
    neighbours = {f"{group}-sync": ("steps", "hang"), f"{group}-async": ("steps.async", "wait")}
    for neighbour, (topic, step) in neighbours.items():
        shared.publish(topic, neighbour, step)
        shared.wait_for_hang(neighbour)
    shared.publish("steps.async", group, "wait")

    shared.time_out(group)

    shared.wait_until_empty(group)
    assert shared.traces.all("cancelled", group=group)
    assert shared.counts(group) == [(1, 0), (1, 1)]
    assert len({run.pid for run in shared.runs(group)}) == 1
    for neighbour in neighbours:
        shared.harness.open_gate(neighbour)
        shared.wait_until_empty(neighbour)
        assert shared.counts(neighbour) == [(1, 0)]


@pytest.mark.long
def test_lease_is_renewed_until_the_threads_of_a_cancelled_handler_end(
    harness: WorkerHarness,
) -> None:
    scenario = Scenario(harness)
    steps = ("hang_in_thread", "hang")  # to_thread() and sync_to_async()
    scenario.start_worker("--concurrency", 4)
    for step in steps:
        scenario.publish("steps.async", step, step)
        scenario.time_out(step)
    scenario.traces.wait_for("advanced", 2)
    scenario.traces.wait_for("cancelled", group="hang_in_thread")

    harness.wait_for_renewal("hang")
    for step in steps:
        assert (harness.group(step).state, len(scenario.runs(step))) == ("leased", 1)
        harness.open_gate(step)

    harness.wait_until_drained()
    assert [scenario.counts(step) for step in steps] == [[(1, 0), (1, 1)]] * 2
    assert len(harness.wait_for_processes()) == 1


@pytest.mark.long
@pytest.mark.parametrize("step", ["hang_in_thread", "ignore_cancellation"])
def test_process_restarts_if_a_cancelled_handler_does_not_end(
    shared: Scenario, group: str, step: str
) -> None:
    shared.publish("steps.async", group, step)
    shared.wait_for_hang(group)
    shared.advance(group, TIMEOUT_SECONDS + GRACE_SECONDS)

    shared.advance(group, GRACE_SECONDS, wait=False)

    shared.wait_until_empty(group)
    assert shared.counts(group) == [(1, 0), (1, 1)]
    assert len({run.pid for run in shared.runs(group)}) == 2


@pytest.mark.long
def test_handler_that_blocks_the_loop_does_not_exhaust_its_neighbour(
    shared: Scenario, group: str
) -> None:
    steps = {f"{group}-neighbour": "wait", group: "block_loop"}
    for name, step in steps.items():
        shared.publish("steps.final.async", name, step)
        shared.wait_for_hang(name)

    for name in steps:
        shared.advance(name, TIMEOUT_SECONDS + GRACE_SECONDS)
    shared.advance(group, GRACE_SECONDS, wait=False)

    for name in steps:
        shared.wait_until_empty(name)
    assert [len(get_dead_letters(shared, name)) for name in steps] == [0, 1]


def test_grace_period_is_extended_while_the_loop_is_blocked(shared: Scenario, group: str) -> None:
    blocker = f"{group}-blocker"
    shared.publish("steps.final.async", group, "wait")
    shared.wait_for_hang(group)
    shared.publish("steps.async", blocker, "block_loop")
    shared.wait_for_hang(blocker)

    shared.advance(group, TIMEOUT_SECONDS + GRACE_SECONDS)
    for name in (group, blocker):
        shared.harness.open_gate(name)

    shared.wait_until_empty(group)
    assert (shared.counts(group), get_dead_letters(shared, group)) == ([(1, 0)], [])


def test_grace_period_is_extended_if_the_loop_is_blocked_later(
    shared: Scenario, group: str
) -> None:
    blocker = f"{group}-blocker"
    shared.publish("steps.final.async", group, "wait")
    shared.wait_for_hang(group)
    shared.advance(group, TIMEOUT_SECONDS)
    shared.publish("steps.async", blocker, "block_loop")
    shared.wait_for_hang(blocker)
    shared.advance(group, 0)  # The watchdog notices that the loop is blocked.

    shared.advance(group, GRACE_SECONDS)

    shared.advance(group, -GRACE_SECONDS)
    for name in (group, blocker):
        shared.harness.open_gate(name)
    shared.wait_until_empty(group)
    assert (shared.counts(group), get_dead_letters(shared, group)) == ([(1, 0)], [])


@pytest.mark.long
def test_timeout_of_a_call_that_was_held_up_is_only_final_when_it_runs_alone(
    scenario: Scenario,
) -> None:
    scenario.harness.config.constants["groupqueue.worker.execution.event_loop.MAX_LAG_SECONDS"] = 0
    scenario.publish("steps.final.async", "g", "wait", times=9)
    scenario.start_worker()

    for run in (1, 2, 3, 4):
        scenario.time_out("g", run=run)

    scenario.wait_until_empty("g")
    assert scenario.counts("g") == [(1, 0), (1, 1), (1, 2), (1, 3)]
    assert len(get_dead_letters(scenario, "g")) == 1
    assert len({run.pid for run in scenario.runs("g")[:3]}) == 1


def test_async_message_that_keeps_timing_out_is_not_quarantined(
    shared: Scenario, group: str
) -> None:
    neighbour = f"{group}-neighbour"
    shared.publish("steps.async", neighbour, "wait")
    shared.publish("steps.async", group, "wait", times=2)

    for run in (1, 2):
        shared.time_out(group, run=run)

    shared.wait_until_empty(group)
    assert len({run.pid for run in shared.runs(group)}) == 1
    assert shared.counts(group) == [(1, 0), (1, 1), (1, 2)]
    shared.harness.open_gate(neighbour)
    shared.wait_until_empty(neighbour)


def test_batch_timeout_is_not_blamed_on_the_message_after_the_acknowledged_ones(
    shared: Scenario, group: str
) -> None:
    queue = get_queue(shared.harness.queue)
    queue.stop()
    shared.publish("batch.final.async", group, n=0, acknowledge=True)
    shared.publish("batch.final.async", group, "wait", n=1)
    queue.start()

    shared.time_out(group)

    shared.wait_until_empty(group)
    assert [(run.n, run.size) for run in shared.runs(group)] == [(0, 2), (1, 2), (1, 1)]
    assert not get_dead_letters(shared, group)


@pytest.mark.long
def test_process_stays_responsive_while_a_timeout_is_being_logged(scenario: Scenario) -> None:
    scenario.record_telemetry()
    scenario.harness.open_gate("slow-log")
    scenario.publish("steps.async", "g", "wait", "wait_for_pulses")
    scenario.start_worker()
    scenario.wait_for_hang("g")

    scenario.advance("g", TIMEOUT_SECONDS, wait=False)
    scenario.traces.wait_for("log", action="handler_overdue")
    scenario.harness.open_gate("g")

    scenario.wait_until_empty("g")
    assert scenario.counts("g") == [(1, 0)]


def test_async_once_call_is_not_cancelled_after_its_commit(shared: Scenario, group: str) -> None:
    shared.publish("steps.once.async", group, "write", "hang_after_commit")
    shared.wait_for_hang(group)

    shared.advance(group, TIMEOUT_SECONDS + GRACE_SECONDS)
    shared.wait_for_round_trip(group)
    shared.harness.open_gate(group)

    shared.wait_until_empty(group)
    assert (shared.counts(group), shared.count_writes(group)) == ([(1, 0)], 1)
    assert not shared.traces.before(
        shared.wait_for_round_trip(group), "message_failed", group=group
    )


# Sync handlers ----------------------------------------------------------------------------


@pytest.mark.long
def test_neighbours_may_finish_before_a_restart(shared: Scenario, group: str) -> None:
    neighbour = f"{group}-neighbour"
    shared.publish("steps", neighbour, "hang")
    pid = shared.wait_for_hang(neighbour).pid
    shared.publish("steps", group, "hang")

    shared.time_out(group)
    wait_until(lambda: pid in {t.pid for t in shared.traces.all("worker_stopping")}, "a drain")
    assert shared.harness.group(group).state == "leased"
    shared.harness.open_gate(neighbour)

    shared.wait_until_empty(group)
    assert (shared.counts(group), shared.counts(neighbour)) == ([(1, 0), (1, 1)], [(1, 0)])


@pytest.mark.long
def test_neighbour_that_is_interrupted_by_a_restart_is_not_charged(scenario: Scenario) -> None:
    scenario.harness.config.constants[GRACE] = 0.1
    scenario.publish("steps.final", "neighbour", "hang")
    scenario.publish("steps", "g", "hang")
    scenario.start_worker("--concurrency", 2)
    scenario.wait_for_hang("neighbour")

    scenario.time_out("g")

    scenario.harness.wait_until_drained()
    assert scenario.counts("neighbour") == [(1, 0), (1, 0)]
    assert scenario.counts("g") == [(1, 0), (1, 1)]


# Reports ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("topic", "step"),
    [
        pytest.param("steps.final", "hang", marks=pytest.mark.long),
        ("steps.final.async", "wait"),
    ],
)
def test_timeout_is_reported_with_topic_group_and_stack(
    shared: Scenario, group: str, topic: str, step: str
) -> None:
    shared.publish(topic, group, step)

    shared.time_out(group)

    assert_reported(shared, group, topic, step)
    assert len(shared.runs(group)) == 1


@pytest.mark.parametrize("step", ["hang_in_thread", "hang_deep", "block_loop"])
def test_stack_of_an_async_handler_shows_blocking_code(
    shared: Scenario, group: str, step: str
) -> None:
    shared.publish("steps.final.async", group, step, "wait")
    shared.wait_for_hang(group)

    shared.advance(group, TIMEOUT_SECONDS)
    shared.harness.open_gate(group)

    shared.wait_until_empty(group)
    [event] = shared.traces.wait_for("sentry_event", group=group)
    assert {"ahandle", "hang"} <= set(event.functions)


@requires_tasks
@pytest.mark.parametrize(
    ("name", "step"),
    [pytest.param("final", "hang", marks=pytest.mark.long), ("final_async", "wait")],
)
def test_task_timeout_can_be_final_and_is_reported_with_the_task_name(
    shared: Scenario, group: str, name: str, step: str
) -> None:
    result = shared.enqueue(name, group, step)

    shared.time_out(group)

    assert_reported(shared, group, f"{APP}.jobs.{name}", step)
    shared.wait_for_result(result)
    assert (result.status, result.attempts, len(shared.runs(group))) == ("FAILED", 1, 1)
    [error] = result.errors
    assert error.exception_class is HandlerTimeout
    assert f"in {step}\n" in error.traceback


@pytest.mark.long
def test_log_names_the_groups_that_a_dead_process_was_running(shared: Scenario, group: str) -> None:
    running = {f"{group}-1": "steps", f"{group}-2": "steps.async"}
    shared.publish("steps", f"{group}-finished")
    shared.wait_until_empty(f"{group}-finished")
    for name, topic in running.items():
        shared.publish(topic, name, "hang")
        pid = shared.wait_for_hang(name).pid

    shared.harness.kill(pid)

    def get_texts() -> list[str]:
        records = shared.traces.all("log", action="calls_crashed")
        return [record.text for record in records if f":{pid}:" in record.text]

    [text] = wait_until(get_texts, "the supervisor's log record")
    for name, topic in running.items():
        assert f"group {name!r} of queue {shared.harness.queue!r} ({topic})" in text
        shared.wait_until_empty(name)
    assert "finished" not in text


@pytest.mark.long
@pytest.mark.parametrize("cause", ["timeout", "shutdown with a stuck exporter"])
@pytest.mark.extended
def test_telemetry_is_flushed_before_a_forced_exit(scenario: Scenario, cause: str) -> None:
    harness = scenario.harness
    scenario.record_telemetry()
    harness.config.constants["groupqueue.worker.supervisor.main.EXIT_GRACE_SECONDS"] = 3600
    if "stuck" in cause:
        harness.config.constants["groupqueue.worker.shutdown.TELEMETRY_FLUSH_SECONDS"] = 0.5
        harness.open_gate("stuck-exporter")
    scenario.publish("steps", "g", "hang")
    harness.config.constants["groupqueue.worker.log_thread.WAIT_SECONDS"] = 60  # Keep the order.
    worker = scenario.start_worker("--shutdown-timeout", 0.01)
    pid = scenario.wait_for_hang("g").pid

    if cause == "timeout":
        scenario.time_out("g")
    else:
        worker.signal()

    harness.wait_until_reaped(pid)
    traces = wait_until(scenario.traces.all, "the traces of the process that has exited")
    events = [trace.event for trace in traces if trace.pid == pid and "sentry" in trace.event]
    assert events[-1] == "sentry_flush"
    assert cause != "timeout" or "sentry_event" in events


# Policies ---------------------------------------------------------------------------------


@KINDS
def test_timeout_counts_as_a_crash(shared: Scenario, group: str, suffix: str, step: str) -> None:
    shared.publish(f"steps.bases{suffix}", group, step, times=ALWAYS)

    for run in (1, 2, 3):
        shared.time_out(group, run=run)

    view = shared.wait_until_halted(group)
    assert shared.counts(group) == [(1, 0), (1, 1), (1, 2)]
    assert view.held_reason == "poison"
    assert view.last_error.startswith("HandlerTimeout")
    assert not get_dead_letters(shared, group)  # The entries for base classes don't match.


@KINDS
def test_on_error_can_limit_the_number_of_timeouts(
    shared: Scenario, group: str, suffix: str, step: str
) -> None:
    shared.publish(f"steps.twice{suffix}", group, step, times=ALWAYS)

    for run in (1, 2):
        shared.time_out(group, run=run)

    assert shared.wait_until_halted(group).held_reason == "timeout"
    failed = shared.traces.wait_for("message_failed", 2, group=group)
    assert [trace.retry_seconds is None for trace in failed] == [False, True]
    assert len(shared.runs(group)) == 2


@requires_tasks
@KINDS
@pytest.mark.quick
def test_task_is_retried_after_a_timeout(
    shared: Scenario, group: str, suffix: str, step: str
) -> None:
    result = shared.enqueue(f"plain{suffix.replace('.', '_')}", group, step)

    shared.time_out(group)

    shared.wait_for_result(result)
    assert (result.status, result.attempts) == ("SUCCESSFUL", 2)
    assert [error.exception_class for error in result.errors] == [HandlerTimeout]


@KINDS
@pytest.mark.parametrize("variant", ["shards", "concurrent"])
def test_final_timeout_in_sharded_queue_or_concurrent_group(
    shared: Scenario, group: str, variant: str, suffix: str, step: str
) -> None:
    queue, width = shared.harness.queue, 2
    if variant == "shards":
        queue, width = f"{queue}-shards", None
        shards = Layout(2)
        group = next(name for n in range(99) if shards.shard_of(name := f"{group}-{n}") == 1)
    cause = shared.publish(f"steps.final{suffix}", group, step, queue=queue, width=width)

    shared.time_out(group)
    shared.wait_until_empty(group, queue)

    [letter] = get_dead_letters(shared, group, queue)
    assert (letter.message.id, letter.reason, len(shared.runs(group))) == (cause, "timeout", 1)


@KINDS
@pytest.mark.parametrize("topic", ["batch.final", "across.final"])
def test_timeout_of_a_batch_exhausts_only_its_cause(
    shared: Scenario, group: str, topic: str, suffix: str, step: str
) -> None:
    first = f"{group}-first" if topic == "across.final" else group
    queue = get_queue(shared.harness.queue)
    queue.stop()
    shared.publish(f"{topic}{suffix}", first, n=0)
    cause = shared.publish(f"{topic}{suffix}", group, step, times=ALWAYS, n=1)
    queue.start()

    for run in (1, 2):
        shared.time_out(group, run=run)

    shared.wait_until_empty(group)
    shared.wait_until_empty(first)
    assert [run.size for run in shared.runs(group, n=1)] == [2, 1]
    letters = {letter.message.id for g in (first, group) for letter in get_dead_letters(shared, g)}
    assert letters == {cause}


def test_timeout_is_never_transient(harness: WorkerHarness) -> None:
    harness.configure(TRANSIENT_ERRORS=[TimeoutError, HandlerTimeout])
    policy = get_config(harness.queue).policy

    assert policy.is_outage(TimeoutError())
    assert not policy.is_outage(HandlerTimeout())


@pytest.mark.parametrize("option", ["max_block", "retry_for"])
def test_time_limits_are_rejected_for_timeouts(
    monkeypatch: pytest.MonkeyPatch, option: str
) -> None:
    monkeypatch.setattr(registry, "_handlers", {})
    on_error: Any = {HandlerTimeout: {option: 60}}

    with pytest.raises(HandlerError, match="use max_attempts"):
        handler("t", on_error=on_error)(print)


@requires_tasks
@pytest.mark.parametrize("key", [HandlerTimeout, "groupqueue.HandlerTimeout"])
def test_time_limits_are_rejected_for_timeouts_of_tasks(key: object) -> None:
    from groupqueue.tasks import task
    from groupqueue.tasks.compat import InvalidTask
    from tests.worker.lifecycle.jobs import plain

    with pytest.raises(InvalidTask, match="use max_attempts"):
        task(on_error={key: {"retry_for": 60}})(plain.func)


# SIGHUP -----------------------------------------------------------------------------------


def test_sighup_drains(scenario: Scenario) -> None:
    scenario.publish("steps", "g", "hang")
    scenario.publish("steps", "g", n=1)
    worker = scenario.start_worker("--shutdown-timeout", 3600)
    scenario.wait_for_hang("g")

    worker.signal_all(signal.SIGHUP)
    scenario.traces.wait_for("worker_stopping")
    worker.signal_all(signal.SIGHUP)  # A closing terminal sends it twice.
    scenario.advance("g", 0)
    scenario.harness.open_gate("g")

    assert worker.wait() == 0
    assert [trace.n for trace in scenario.traces.all("ended")] == [0]
    assert scenario.harness.backlog() == 1


@pytest.mark.long
def test_sighup_to_one_process_drains_and_replaces_it(shared: Scenario, group: str) -> None:
    shared.publish("steps", group, "hang")
    shared.publish("steps", group, n=1)
    pid = shared.wait_for_hang(group).pid

    os.kill(pid, signal.SIGHUP)
    shared.traces.wait_for("worker_stopping", reason="SIGHUP")
    shared.harness.open_gate(group)

    shared.wait_until_empty(group)
    assert [(run.n, run.pid == pid) for run in shared.runs(group)] == [(0, True), (1, False)]


@pytest.mark.long
@pytest.mark.extended
def test_sighup_stays_ignored_under_nohup(scenario: Scenario) -> None:
    scenario.publish("steps", "g", "hang")
    worker = scenario.start_worker(launcher=["nohup"])
    scenario.wait_for_hang("g")

    worker.signal_all(signal.SIGHUP)
    scenario.harness.open_gate("g")

    scenario.wait_until_empty("g")
    assert not scenario.traces.before(scenario.wait_for_round_trip("g"), "worker_stopping")
    assert len(scenario.harness.wait_for_processes()) == 1
    worker.signal()
    assert worker.wait() == 0
