"""What becomes of messages, groups and processes when a worker dies or falls silent?"""

from __future__ import annotations

import itertools
import os
import resource
import signal
from collections.abc import Iterable

import pytest

from tests.worker.harness import PATIENT, WorkerHarness
from tests.worker.traces import Trace, by_group

# Processes that are killed -----------------------------------------------------------------------


def test_failure_01_all_groups_of_a_killed_worker_go_on_elsewhere_when_their_leases_end(
    harness: WorkerHarness,
) -> None:
    # The other worker looks by itself in an hour: the server has told it when to look sooner.
    harness.config.constants |= PATIENT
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
        again = harness.wait_for_started(2, group=group)[1]
        assert (again.id, again.deliveries, again.crashes, again.attempt) == (lost.id, 2, 1, 1)
        # A token is the server's clock in µs: no worker was given the group before its lease ended.
        assert again.token >= lost.token + 3_000_000
    harness.open_gate()
    for group in first:
        assert [trace.n for trace in harness.wait_for_ended(3, group=group)] == [0, 0, 1]
    harness.wait_until_drained()


def test_failure_01_groups_of_a_process_go_on_at_once_if_its_supervisor_lives(
    harness: WorkerHarness,
) -> None:
    harness.configure(VISIBILITY_TIMEOUT=3600)
    harness.publish("gate", "killed", n=0)
    harness.publish("parent", "forked", by="fork")
    worker = harness.start_worker("--concurrency", 2)
    [first] = harness.wait_for_started(group="killed")
    # It survives the process that has forked it, and cannot settle in its name.
    [orphan] = harness.traces.wait_for("child", group="forked")

    os.kill(first.pid, signal.SIGKILL)

    again = harness.wait_for_started(2, group="killed")[1]
    assert (again.id, again.crashes, again.attempt) == (first.id, 1, 1)
    heir = harness.traces.wait_for("child", 2, group="forked")[1]
    assert (heir.id, heir.crashes) == (orphan.id, 1)
    harness.wait_until(
        lambda snapshot: [view.fields["pid"] for view in snapshot.workers] == [str(again.pid)],
        "a registry without the dead",
    )
    for forked in (orphan, heir):
        os.kill(forked.pid, signal.SIGKILL)
    harness.open_gate()
    harness.wait_until_drained()
    worker.wait_for_logged("2 groups of queue")


@pytest.mark.parametrize("kills", [2, pytest.param(8, marks=pytest.mark.long)])
def test_failure_01_no_message_is_lost_or_overtaken_while_processes_are_killed(
    harness: WorkerHarness, kills: int
) -> None:
    harness.configure(VISIBILITY_TIMEOUT=60, MAX_CRASHES=1000)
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
        # A crash repeats what its lease had finished, from the head on, and skips nothing.
        assert all(after <= before + 1 for before, after in itertools.pairwise(handled))


def test_processes_that_die_are_replaced_however_they_end(harness: WorkerHarness) -> None:
    # None of them has failed to start.
    harness.config.constants["groupqueue.worker.supervisor.main.FAILED_STARTS_TOLERATED"] = 0
    harness.publish("note")
    worker = harness.start_worker()
    [noted] = harness.wait_for_ended()
    harness.kill(noted.pid)
    [_, second] = harness.wait_for_processes(2)

    harness.publish("exit.once")
    harness.bury(second)

    [ended] = harness.wait_for_ended(topic="exit.once")
    assert (ended.pid, ended.crashes) == (harness.wait_for_processes(3)[2], 1)
    worker.signal()
    assert worker.wait() == 0
    worker.wait_for_logged("a worker process died (signal SIGKILL); it is replaced")
    worker.wait_for_logged("a worker process died (exit code 0); it is replaced")
    assert "1 processed, 0 failed, 2 restarts" in worker.printed
    assert "; the figures of 2 processes that died are missing" in worker.printed


def test_a_process_that_cannot_be_started_for_want_of_files_is_started_later(
    harness: WorkerHarness,
) -> None:
    worker = harness.start_worker()
    [first] = harness.wait_for_processes()
    limits = resource.prlimit(worker.pid, resource.RLIMIT_NOFILE)
    resource.prlimit(worker.pid, resource.RLIMIT_NOFILE, (3, limits[1]))

    os.kill(first, signal.SIGKILL)
    worker.wait_for_logged("a worker process cannot be started; trying again")
    resource.prlimit(worker.pid, resource.RLIMIT_NOFILE, limits)

    harness.wait_for_processes(2)
    worker.signal()
    assert worker.wait() == 0


def test_without_their_supervisor_processes_finish_what_they_have_and_leave(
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


# Processes that handlers bring into trouble -------------------------------------------------------


def test_a_process_without_its_event_loop_is_replaced_and_its_message_counts_a_crash(
    harness: WorkerHarness,
) -> None:
    worker = harness.start_worker()
    for number, by in enumerate(("stopping", "exiting")):
        harness.publish("end_loop", by, by=by)
        [started] = harness.wait_for_started(group=by)
        harness.bury(started.pid)

        [ended] = harness.wait_for_ended(group=by)
        assert (ended.deliveries, ended.crashes) == (2, 1)
        assert ended.pid != started.pid
        assert worker.log.count("the event loop was ended from outside") == number + 1
    worker.wait_for_logged("a worker process died (exit code 70, event loop ended); it is replaced")


def test_a_forked_child_that_comes_back_is_no_second_worker(harness: WorkerHarness) -> None:
    codes = {"returning": 0, "raising": 1, "exiting": 3}
    for by in codes:
        for topic in ("come_back", "come_back.async"):
            harness.publish(topic, f"{by} {topic}", by=by)
            harness.publish("note", f"{by} {topic}")

    assert harness.start_worker("--concurrency", 3, "--burst").wait() == 0

    ended = harness.traces.all("ended")
    assert len({trace.pid for trace in ended}) == 1
    for group, traces in by_group(ended).items():
        # The parent waits for its child, and only then is the message settled, once.
        [parent, note] = traces
        assert (parent.code, note.topic) == (codes[group.split()[0]], "note")
    assert harness.snapshot().counters["acked"] == 12


def test_failure_07_a_handler_out_of_time_costs_its_process_and_counts_a_crash(
    harness: WorkerHarness,
) -> None:
    harness.publish("gate", "patient")
    worker = harness.start_worker("--concurrency", 3)
    [patient] = harness.wait_for_started(group="patient")
    for topic in ("overrun", "overrun.async"):
        harness.publish(topic, topic)
    first = {trace.group: trace for trace in harness.wait_for_started(3)[1:]}
    failed = {trace.group: trace for trace in harness.traces.wait_for("message_failed", 2)}

    # Those beside them finish, and are acknowledged.
    harness.open_gate()
    harness.bury(patient.pid)

    for group, overdue in first.items():
        [ended] = harness.wait_for_ended(group=group)
        assert (ended.id, ended.crashes, ended.attempt) == (overdue.id, 1, 1)
        assert ended.pid != patient.pid
        assert failed[group].token == overdue.token
        assert "TimeoutError" in failed[group].error
        assert failed[group].duration_seconds >= 1
    [ended] = harness.wait_for_ended(group="patient")
    assert (ended.pid, ended.deliveries) == (patient.pid, 1)
    assert len(harness.traces.all("started", group="patient")) == 1
    worker.wait_for_logged("a handler ran out of time")


# Processes that fall silent ----------------------------------------------------------------------


def fall_silent(harness: WorkerHarness, running: Iterable[Trace]) -> int:
    """Stop the process of these handlers; let another worker have their groups. Return its pid."""
    [pid] = {trace.pid for trace in running}
    os.kill(pid, signal.SIGSTOP)
    for trace in running:
        harness.let_go(trace.group)
    harness.start_worker("--concurrency", 2)
    return pid


def test_failure_02_a_late_result_changes_nothing_while_another_worker_has_the_message(
    harness: WorkerHarness,
) -> None:
    harness.publish("late", "returns", fails=False)
    harness.publish("late", "raises", fails=True)
    sleeper = harness.start_worker("--concurrency", 2)
    first = {trace.group: trace for trace in harness.wait_for_started(2)}
    pid = fall_silent(harness, first.values())
    second = {trace.group: trace for trace in harness.wait_for_started(4)[2:]}

    os.kill(pid, signal.SIGCONT)
    lost = harness.traces.wait_for("lease_lost", 2)
    harness.open_gate()
    sleeper.wait_for_logged("the result was dropped")

    assert {trace.token for trace in lost} == {trace.token for trace in first.values()}
    for group, holder in second.items():
        view = harness.group(group)
        assert (view.head_id, view.token) == (first[group].id, holder.token)
        assert (view.deliveries, view.failures) == (2, 0)
    harness.open_gate("second")
    harness.wait_until_drained()
    counters = harness.snapshot().counters
    assert (counters["acked"], counters.get("retried", 0)) == (2, 0)


def test_failure_02_a_late_result_pops_nothing_from_a_group_that_has_moved_on(
    harness: WorkerHarness,
) -> None:
    harness.publish("gate", n=0)
    harness.publish("gate", n=1, gate="second")
    sleeper = harness.start_worker()
    pid = fall_silent(harness, harness.wait_for_started(n=0))
    harness.wait_for_started(2, n=0)
    harness.open_gate()
    [head] = harness.wait_for_started(n=1)

    os.kill(pid, signal.SIGCONT)
    sleeper.wait_for_logged("the result was dropped")

    view = harness.group()
    assert (view.head_id, view.token, view.failures) == (head.id, head.token, 0)
    assert harness.snapshot().counters.get("retried", 0) == 0


# Messages that bring processes down ---------------------------------------------------------------


@pytest.mark.parametrize("on_exhausted", ["halt", "dead_letter"])
def test_failure_08_a_message_that_kills_every_process_is_poison_and_those_beside_it_are_not(
    harness: WorkerHarness, on_exhausted: str
) -> None:
    harness.configure(MAX_CRASHES=2, ON_EXHAUSTED=on_exhausted, VISIBILITY_TIMEOUT=3600)
    poison = harness.publish("crash", "poisoned", beside=2)
    harness.publish("note", "poisoned")
    for group in ("innocent", "another"):
        harness.publish("gate", group)
    harness.start_worker("--concurrency", 3)
    harness.wait_for_started(3)
    harness.open_gate()
    for crashes in (1, 2):
        [*_, victim] = harness.wait_for_started(crashes, id=poison)
        harness.bury(victim.pid)

    if on_exhausted == "halt":
        [told] = harness.traces.wait_for("group_halted")
        view = harness.group("poisoned")
        assert (view.state, view.held_reason, view.head_id) == ("halted", "poison", poison)
        assert "2 workers died, fell silent or ran out of time" in view.last_error
    else:
        [told] = harness.traces.wait_for("message_dead")
        harness.wait_for_ended(group="poisoned", topic="note")
        [letter] = harness.dead_letters()
        assert letter["reason"] == "poison"
    assert (told.id, told.reason) == (poison, "poison")
    assert [trace.crashes for trace in harness.traces.all("started", id=poison)] == [0, 1]
    for group in ("innocent", "another"):
        harness.wait_for_ended(group=group)
    harness.wait_until(lambda snapshot: not snapshot.leased, "the end of all")
    assert len(harness.traces.all("group_halted")) + len(harness.traces.all("message_dead")) == 1


# Messages that one more crash would exhaust ------------------------------------------------------


def test_a_suspect_that_waits_is_not_blamed_for_the_death_of_its_process(
    harness: WorkerHarness,
) -> None:
    harness.configure(MAX_CRASHES=2)
    harness.config.constants["groupqueue.worker.dispatch.quarantine.PATIENCE_SECONDS"] = 3600
    harness.publish_suspect("note", "suspect")
    harness.publish("gate", "long")
    harness.start_worker("--concurrency", 2)
    [running] = harness.wait_for_started(group="long")
    harness.let_go("suspect")

    def waits(_: object) -> bool:
        view = harness.group("suspect")
        return (view.state, view.deliveries) == ("leased", 1)

    harness.wait_until(waits, "a suspect that waits, uncounted")

    harness.kill(running.pid)
    harness.open_gate()

    [started] = harness.wait_for_started(group="suspect")
    assert (started.deliveries, started.crashes) == (2, 1)


def test_a_suspect_is_handled_with_nothing_beside_it_and_does_not_idle_its_process(
    harness: WorkerHarness,
) -> None:
    harness.configure(MAX_CRASHES=2)
    harness.config.constants |= {
        "groupqueue.worker.dispatch.quarantine.PATIENCE_SECONDS": 0.1,
        "groupqueue.worker.dispatch.quarantine.PARKED_SECONDS": 0.5,
    }
    harness.publish_suspect("gate", "suspect", gate="second")
    harness.publish("gate", "long")
    harness.start_worker("--concurrency", 2)
    harness.wait_for_started(group="long")

    harness.let_go("suspect")
    parked = harness.wait_until(lambda snapshot: snapshot.parked, "the suspect handed back").parked
    assert [(view.group, view.deliveries) for view in parked] == [("suspect", 1)]
    # The other hand has its work meanwhile.
    harness.publish("note", "other")
    harness.wait_for_ended(group="other")
    assert harness.traces.all("started", group="suspect") == []

    harness.open_gate()
    [started] = harness.wait_for_started(group="suspect")
    harness.publish("note", "later")
    harness.open_gate("second")
    [ended] = harness.wait_for_ended(group="suspect")
    [later] = harness.wait_for_started(group="later")
    assert started.crashes == 1
    assert later.at > ended.at
