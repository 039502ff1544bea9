"""Tests for crashed and unresponsive worker processes."""

from __future__ import annotations

import itertools
import os
import resource
import signal
from collections.abc import Iterable

import pytest

from tests.platforms import IS_LINUX, requires_linux
from tests.worker.harness import NO_POLLING, WorkerHarness
from tests.worker.traces import Trace, by_group

# Killed processes -------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.failure_mode(row=1)
def test_groups_are_reclaimed_after_lease_expiry(
    harness: WorkerHarness,
) -> None:
    # With polling disabled, the other worker relies on the wait time that the server returns.
    harness.config.constants |= NO_POLLING
    harness.configure(VISIBILITY_TIMEOUT=3)
    for topic in ("gate", "gate.async"):
        harness.publish(topic, topic, n=0)
        harness.publish_numbered("note", [topic], 2)
    worker = harness.start_worker("--concurrency", 2)
    first = {trace.group: trace for trace in harness.wait_for_started(2)}
    harness.start_worker("--concurrency", 2)
    harness.wait_for_processes(2)

    worker.signal_all(signal.SIGKILL)

    for group, lost in first.items():
        redelivered = harness.wait_for_started(2, group=group)[1]
        assert (
            redelivered.id,
            redelivered.deliveries,
            redelivered.crashes,
            redelivered.attempt,
        ) == (lost.id, 2, 1, 1)
        # Tokens are server times in µs, so this shows that the first lease had expired.
        assert redelivered.token >= lost.token + 3_000_000
    harness.open_gate()
    for group in first:
        assert [trace.n for trace in harness.wait_for_ended(3, group=group)] == [0, 0, 1]
    harness.wait_until_drained()


@pytest.mark.failure_mode(row=1)
def test_supervisor_releases_leases_of_crashed_process_immediately(
    harness: WorkerHarness,
) -> None:
    harness.configure(VISIBILITY_TIMEOUT=3600)
    harness.publish("gate", "killed", n=0)
    harness.publish("parent", "forked", by="fork")
    worker = harness.start_worker("--concurrency", 2)
    [first] = harness.wait_for_started(group="killed")
    # The forked child inherits the parent's pipes, which must not hide the parent's death.
    [orphan] = harness.traces.wait_for("child", group="forked")

    os.kill(first.pid, signal.SIGKILL)

    redelivered = harness.wait_for_started(2, group="killed")[1]
    assert (redelivered.id, redelivered.crashes, redelivered.attempt) == (first.id, 1, 1)
    replacement = harness.traces.wait_for("child", 2, group="forked")[1]
    assert (replacement.id, replacement.crashes) == (orphan.id, 1)
    harness.wait_until(
        lambda snapshot: (
            [view.fields["pid"] for view in snapshot.workers] == [str(redelivered.pid)]
        ),
        "the dead process to be deregistered",
    )
    if not IS_LINUX:  # On Linux, the supervisor has already killed it.
        os.kill(orphan.pid, signal.SIGKILL)
    os.kill(replacement.pid, signal.SIGKILL)
    harness.open_gate()
    harness.wait_until_drained()
    worker.wait_for_logged("Recovered 2 groups")


@pytest.mark.parametrize("kills", [2, pytest.param(8, marks=pytest.mark.long)])
@pytest.mark.failure_mode(row=1)
@pytest.mark.quick
def test_crashes_do_not_lose_or_reorder_messages(harness: WorkerHarness, kills: int) -> None:
    harness.configure(VISIBILITY_TIMEOUT=60, MAX_CRASHES=1000)
    # Each kill may come early enough to count as a failed start.
    harness.config.constants["groupqueue.worker.supervisor.main.MAX_FAILED_STARTS"] = kills
    groups, count = ("g1", "g2", "g3", "g4", "g5"), 20 * kills
    harness.publish_numbered("note", groups, count)
    harness.start_worker("--batch", 7, "--processes", 2, "--concurrency", 2)
    for killed in range(kills):
        harness.wait_for_ended((killed + 1) * 40)
        harness.kill(harness.wait_for_processes(2 + killed)[-1])

    harness.wait_until_drained()
    traces_by_group = by_group(harness.traces.all("ended"))
    assert set(traces_by_group) == set(groups)
    for traces in traces_by_group.values():
        handled = [trace.n for trace in traces]
        assert sorted(set(handled)) == list(range(count))
        # After a crash, leased messages may be redelivered but are never skipped.
        assert all(after <= before + 1 for before, after in itertools.pairwise(handled))


def test_process_is_restarted_after_any_exit(harness: WorkerHarness) -> None:
    # These exits must not count as failed starts.
    harness.config.constants["groupqueue.worker.supervisor.main.MAX_FAILED_STARTS"] = 0
    harness.publish("note")
    worker = harness.start_worker()
    [first] = harness.wait_for_ended()
    harness.kill(first.pid)
    [_, second] = harness.wait_for_processes(2)

    harness.publish("exit.once")
    harness.wait_until_reaped(second)

    [ended] = harness.wait_for_ended(topic="exit.once")
    assert (ended.pid, ended.crashes) == (harness.wait_for_processes(3)[2], 1)
    worker.signal()
    assert worker.wait() == 0
    worker.wait_for_logged("died (signal SIGKILL); restarting")
    worker.wait_for_logged("died (exit code 0); restarting")
    assert "1 processed, 0 failed, 2 restarts" in worker.printed
    assert "exclude 2 processes" in worker.printed


@requires_linux("changing the limits of another process")
def test_start_is_retried_when_out_of_file_descriptors(
    harness: WorkerHarness,
) -> None:
    harness.config.constants["groupqueue.worker.supervisor.main.MAX_FAILED_STARTS"] = 0
    # With a launcher, the worker gets a new interpreter, in which no modules are preloaded.
    worker = harness.start_worker(launcher=["env"])
    first = harness.wait_for_probe("g").pid  # An earlier kill would count as a failed start.
    limits = resource.prlimit(worker.pid, resource.RLIMIT_NOFILE)
    resource.prlimit(worker.pid, resource.RLIMIT_NOFILE, (3, limits[1]))

    os.kill(first, signal.SIGKILL)
    worker.wait_for_logged("Could not start")
    resource.prlimit(worker.pid, resource.RLIMIT_NOFILE, limits)

    harness.wait_for_processes(2)
    worker.signal()
    assert worker.wait() == 0


def test_processes_shut_down_gracefully_when_supervisor_dies(
    harness: WorkerHarness,
) -> None:
    harness.publish("gate")
    harness.publish("note")
    worker = harness.start_worker("--processes", 2)
    harness.wait_for_processes(2)
    harness.wait_for_started(topic="gate")

    worker.kill_supervisor()
    reasons = {trace.reason for trace in harness.traces.wait_for("worker_stopping", 2)}
    harness.open_gate()
    worker.wait_until_gone()

    assert reasons == {"supervisor gone"}
    assert [trace.topic for trace in harness.traces.all("ended")] == ["gate"]
    assert harness.backlog() == 1


# Misbehaving handlers ---------------------------------------------------------------------


def test_stopped_event_loop_counts_as_a_crash_and_restarts_the_process(
    harness: WorkerHarness,
) -> None:
    worker = harness.start_worker()
    for by in ("stopping", "exiting"):
        harness.publish("end_loop", by, by=by)
        [started] = harness.wait_for_started(group=by)
        harness.wait_until_reaped(started.pid)

        [ended] = harness.wait_for_ended(group=by)
        assert (ended.deliveries, ended.crashes) == (2, 1)
        assert ended.pid != started.pid
    worker.wait_for_logged("died (exit code 70, event loop ended); restarting")
    assert worker.stop().log.count("event loop stopped") == 2


def test_forked_child_exits_after_handler(harness: WorkerHarness) -> None:
    codes = {"returning": 0, "raising": 1, "exiting": 3}
    for by in codes:
        for topic in ("return_from_fork", "return_from_fork.async"):
            harness.publish(topic, f"{by} {topic}", by=by)
            harness.publish("note", f"{by} {topic}")

    assert harness.start_worker("--concurrency", 3, "--burst").wait() == 0

    ended = harness.traces.all("ended")
    assert len({trace.pid for trace in ended}) == 1
    for group, traces in by_group(ended).items():
        # Only the parent settles the message, after its child has exited.
        [parent, note] = traces
        assert (parent.code, note.topic) == (codes[group.split()[0]], "note")
    assert harness.snapshot().counters["acked"] == 12


@pytest.mark.long
@pytest.mark.failure_mode(row=7)
def test_handler_timeout_counts_as_a_crash_and_restarts_the_process(
    harness: WorkerHarness,
) -> None:
    harness.publish("gate", "neighbour")
    worker = harness.start_worker("--concurrency", 3)
    [neighbour] = harness.wait_for_started(group="neighbour")
    for topic in ("overrun", "overrun.async"):
        harness.publish(topic, topic)
    first = {trace.group: trace for trace in harness.wait_for_started(3)[1:]}
    worker.wait_for_logged("Handler timed out", times=2)

    # The other handler finishes and is acknowledged.
    harness.open_gate()
    harness.wait_until_reaped(neighbour.pid)

    failed = {trace.group: trace for trace in harness.traces.wait_for("message_failed", 2)}
    for group, timed_out in first.items():
        [ended] = harness.wait_for_ended(group=group)
        assert (ended.id, ended.crashes, ended.attempt) == (timed_out.id, 1, 1)
        assert ended.pid != neighbour.pid
        # A delivery in between reports the timeout, and isn't counted.
        assert timed_out.token < failed[group].token < ended.token
        assert (failed[group].id, ended.deliveries) == (timed_out.id, 2)
        assert "HandlerTimeout" in failed[group].error
        assert failed[group].duration_seconds >= 1
    [ended] = harness.wait_for_ended(group="neighbour")
    assert (ended.pid, ended.deliveries) == (neighbour.pid, 1)
    assert len(harness.traces.all("started", group="neighbour")) == 1
    harness.stop_workers()
    assert len(harness.traces.all("message_failed")) == 2


# Unresponsive processes -------------------------------------------------------------------


def suspend_and_take_over(harness: WorkerHarness, running: Iterable[Trace]) -> int:
    """Suspend the process that runs the given handlers, and start a worker to take over.

    Return the pid of the suspended process.
    """
    [pid] = {trace.pid for trace in running}
    os.kill(pid, signal.SIGSTOP)
    for trace in running:
        harness.expire_lease(trace.group)
    harness.start_worker("--concurrency", 2)
    return pid


@pytest.mark.long
@pytest.mark.failure_mode(row=2)
def test_result_from_stale_lease_does_not_affect_new_lease_holder(
    harness: WorkerHarness,
) -> None:
    harness.publish("late", "returns", fails=False)
    harness.publish("late", "raises", fails=True)
    suspended = harness.start_worker("--concurrency", 2)
    first = {trace.group: trace for trace in harness.wait_for_started(2)}
    pid = suspend_and_take_over(harness, first.values())
    second = {trace.group: trace for trace in harness.wait_for_started(4)[2:]}

    os.kill(pid, signal.SIGCONT)
    lost = harness.traces.wait_for("lease_lost", 2)
    harness.open_gate()
    suspended.wait_for_logged("outcome was discarded")

    assert {trace.token for trace in lost} == {trace.token for trace in first.values()}
    for group, holder in second.items():
        view = harness.group(group)
        assert (view.head_id, view.token) == (first[group].id, holder.token)
        assert (view.deliveries, view.failures) == (2, 0)
    harness.open_gate("second")
    harness.wait_until_drained()
    counters = harness.snapshot().counters
    assert (counters["acked"], counters.get("retried", 0)) == (2, 0)


@pytest.mark.failure_mode(row=2)
def test_late_ack_from_an_expired_lease_does_not_affect_the_next_message(
    harness: WorkerHarness,
) -> None:
    harness.publish("gate", n=0)
    harness.publish("gate", n=1, gate="second")
    suspended = harness.start_worker()
    pid = suspend_and_take_over(harness, harness.wait_for_started(n=0))
    harness.wait_for_started(2, n=0)
    harness.open_gate()
    [head] = harness.wait_for_started(n=1)

    os.kill(pid, signal.SIGCONT)
    suspended.wait_for_logged("outcome was discarded")

    view = harness.group()
    assert (view.head_id, view.token, view.failures) == (head.id, head.token, 0)
    assert harness.snapshot().counters.get("retried", 0) == 0


# Poison messages --------------------------------------------------------------------------


@pytest.mark.parametrize("on_exhausted", ["halt", "dead_letter"])
@pytest.mark.failure_mode(row=8)
def test_only_crashing_message_is_marked_poison(harness: WorkerHarness, on_exhausted: str) -> None:
    harness.configure(MAX_CRASHES=2, ON_EXHAUSTED=on_exhausted, VISIBILITY_TIMEOUT=3600)
    poison = harness.publish("crash", "poisoned", neighbours=2)
    harness.publish("note", "poisoned")
    for group in ("innocent", "another"):
        harness.publish("gate", group)
    harness.start_worker("--concurrency", 3)
    harness.wait_for_started(3)
    harness.open_gate()
    for crashes in (1, 2):
        [*_, victim] = harness.wait_for_started(crashes, id=poison)
        harness.wait_until_reaped(victim.pid)

    if on_exhausted == "halt":
        [reported] = harness.traces.wait_for("group_halted")
        view = harness.group("poisoned")
        assert (view.state, view.held_reason, view.head_id) == ("halted", "poison", poison)
        assert "2 workers crashed" in view.last_error
    else:
        [reported] = harness.traces.wait_for("message_dead")
        harness.wait_for_ended(group="poisoned", topic="note")
        [letter] = harness.dead_letters()
        assert letter["reason"] == "poison"
    assert (reported.id, reported.reason) == (poison, "poison")
    assert [trace.crashes for trace in harness.traces.all("started", id=poison)] == [0, 1]
    for group in ("innocent", "another"):
        harness.wait_for_ended(group=group)
    harness.wait_until(lambda snapshot: not snapshot.leased, "all leases to be settled")
    harness.stop_workers()
    assert len(harness.traces.all("group_halted")) + len(harness.traces.all("message_dead")) == 1
