"""How does a worker leave: at once, in good order, and never without giving back what it holds?"""

from __future__ import annotations

import contextlib
import ctypes
import itertools
import os
import re
import signal
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from groupqueue import Delivery
from groupqueue.worker.logs import naming_interrupted
from tests.core.test_delivery import CONTENT, LEASE
from tests.servers import Server
from tests.worker.harness import Worker, WorkerHarness
from tests.worker.traces import wait_until

SIGNALS = (signal.SIGTERM, signal.SIGINT)


def expect_draining_then_leaving(
    harness: WorkerHarness, worker: Worker, send: Callable[[], object], *, processes: int = 1
) -> None:
    """Expect the first signal to let handlers finish, and the second to hand back the rest.

    The worker was just started, and handles two messages at once in so many processes.
    """
    harness.publish("gate", "finished", gate="first")
    harness.publish("note", "finished", n=1)
    unfinished = harness.publish("gate.async", "unfinished")
    harness.publish("note", "unfinished", n=1)
    harness.wait_for_started(2)

    send()
    harness.traces.wait_for("worker_stopping", processes)
    harness.publish("note", "new")
    harness.open_gate("first")
    harness.wait_until(lambda snapshot: snapshot.counters.get("acked"), "an acknowledgement")
    send()
    worker.wait_until_gone()

    assert [trace.group for trace in harness.traces.all("ended")] == ["finished"]
    assert harness.backlog() == 4
    view = harness.group("unfinished")
    assert (view.state, view.head_id, view.depth) == ("due", unfinished, 2)
    assert (view.deliveries, view.failures) == (0, 0)
    assert harness.snapshot().workers == ()


@pytest.mark.parametrize("number", SIGNALS)
def test_failure_35_the_first_signal_drains_and_the_second_hands_back_uncounted(
    harness: WorkerHarness, number: signal.Signals
) -> None:
    worker = harness.start_worker("--concurrency", 2)

    expect_draining_then_leaving(harness, worker, lambda: worker.signal(number))

    assert worker.wait() == 0
    assert (
        len(harness.traces.all("worker_stopping")) == len(harness.traces.all("worker_stopped")) == 1
    )
    worker.wait_for_logged("left at once; 1 lease was handed back")
    assert "1 processed, 0 failed, 0 restarts" in worker.printed
    assert "Traceback" not in worker.log


@pytest.mark.parametrize("number", SIGNALS)
def test_failure_35_a_signal_that_reaches_all_processes_counts_once(
    harness: WorkerHarness, number: signal.Signals
) -> None:
    worker = harness.start_worker("--processes", 2)

    expect_draining_then_leaving(harness, worker, lambda: worker.signal_all(number), processes=2)

    assert worker.wait() == 0
    assert "Traceback" not in worker.log


# Under a shell, and as process 1 ----------------------------------------------------------------


@pytest.mark.long
def test_failure_35_a_worker_under_a_shell_heeds_both_signals_when_all_get_them(
    harness: WorkerHarness,
) -> None:
    # As service managers send it; the shell itself is gone with the first.
    script = '"$@"; echo "the shell has something to do afterwards"'
    worker = harness.start_worker("--concurrency", 2, started_by=("sh", "-c", script, "sh"))

    expect_draining_then_leaving(harness, worker, lambda: worker.signal_all(signal.SIGTERM))


def as_process_1() -> tuple[str, ...] | None:
    """Return what starts a program as process 1 of a world of its own, where that is permitted."""
    for own_user in ((), ("--user", "--map-root-user")):
        command = ("unshare", *own_user, "--pid", "--fork", "--kill-child")
        try:
            subprocess.run([*command, "true"], check=True, capture_output=True)
        except (OSError, subprocess.CalledProcessError):
            continue
        return command
    return None


if (isolating := as_process_1()) is not None:

    def test_failure_35_a_worker_that_is_process_1_heeds_both_signals(
        harness: WorkerHarness,
    ) -> None:
        worker = harness.start_worker("--concurrency", 2, started_by=isolating)
        harness.wait_for_processes()
        children = Path(f"/proc/{worker.pid}/task/{worker.pid}/children")
        [first] = map(int, children.read_text().split())
        assert Path(f"/proc/{first}/status").read_text().split("NSpid:")[1].split()[1] == "1"

        expect_draining_then_leaving(harness, worker, lambda: os.kill(first, signal.SIGTERM))

        assert worker.wait() == 0


# One process of several ---------------------------------------------------------------------------


def test_sigterm_to_one_process_drains_and_replaces_it_and_leaves_the_others_at_work(
    harness: WorkerHarness,
) -> None:
    harness.publish("gate", "finished", gate="first")
    harness.publish("gate", "unfinished")
    worker = harness.start_worker("--concurrency", 2)
    [one, _] = harness.wait_for_started(2)
    other = harness.start_worker()
    harness.wait_for_processes(2)

    os.kill(one.pid, signal.SIGTERM)
    [stopping] = harness.traces.wait_for("worker_stopping")
    assert (stopping.pid, stopping.reason) == (one.pid, "SIGTERM")
    harness.publish("note", "new")
    assert harness.wait_for_ended(group="new")[0].pid != one.pid
    harness.open_gate("first")
    assert harness.wait_for_ended(group="finished")[0].pid == one.pid
    os.kill(one.pid, signal.SIGTERM)

    again = harness.wait_for_started(2, group="unfinished")[1]
    assert again.pid != one.pid
    assert (again.deliveries, again.crashes) == (1, 0)
    worker.wait_for_logged("INFO a worker process left on a SIGTERM of its own; it is replaced")
    harness.wait_for_processes(3)
    assert "replaced" not in other.log


@pytest.mark.parametrize("whose", ["supervisor", "process"])
def test_failure_35_a_signal_that_comes_just_before_the_main_thread_waits_is_heeded(
    harness: WorkerHarness, whose: str
) -> None:
    worker = harness.start_worker()
    [process] = harness.wait_for_processes()
    pid = worker.pid if whose == "supervisor" else process
    harness.wait_until_idle()

    # A signal that another thread takes does not interrupt that wait either.
    other = next(int(thread) for thread in os.listdir(f"/proc/{pid}/task") if int(thread) != pid)
    ctypes.CDLL(None).tgkill(pid, other, signal.SIGTERM)

    [stopping] = harness.traces.wait_for("worker_stopping")
    assert stopping.pid == process


# What leaves in the middle of something ----------------------------------------------------------


def test_failure_04_what_is_unfinished_when_the_shutdown_timeout_ends_is_handed_back(
    harness: WorkerHarness,
) -> None:
    for topic in ("gate", "gate.async"):
        harness.publish(topic, topic)
    worker = harness.start_worker("--concurrency", 2, "--shutdown-timeout", 0.2)
    harness.wait_for_started(2)

    worker.signal()

    assert worker.wait() == 0
    waiting = harness.snapshot().waiting
    assert {(view.group, view.deliveries) for view in waiting} == {("gate", 0), ("gate.async", 0)}
    worker.wait_for_logged("left at once; 2 leases were handed back")


def test_the_log_names_what_was_interrupted_up_to_a_readable_number(harness: WorkerHarness) -> None:
    ids = {
        harness.publish("gate.async", f"group {number}", secret="moonlight"): f"group {number}"
        for number in range(22)
    }
    worker = harness.start_worker("--concurrency", 22, "--shutdown-timeout", 0.2)
    harness.wait_for_started(22)

    worker.signal()

    assert worker.wait() == 0
    named = re.findall(
        r"interrupted after .* s: <.*'gate.async' (\w+) in group '(.*?)',.*; it is handed back",
        worker.log,
    )
    assert len(named) == 20
    assert set(named) <= set(ids.items())
    worker.wait_for_logged("2 more messages were interrupted")
    assert "moonlight" not in worker.log


def test_what_was_interrupted_after_it_had_lost_its_lease_is_not_called_handed_back(
    caplog: pytest.LogCaptureFixture,
) -> None:
    delivery = Delivery(LEASE, CONTENT, "default")
    delivery.mark_lost()

    with naming_interrupted([(delivery, 2.0)]):
        pass

    assert "its lease was lost before" in caplog.text
    assert "handed back" not in caplog.text


def test_the_second_signal_hands_back_what_a_turn_in_flight_has_claimed(
    harness: WorkerHarness,
) -> None:
    harness.configure(VISIBILITY_TIMEOUT=3600)
    harness.add_app("slow", SLOW_CLAIMS)
    harness.publish("note", "slow")
    worker = harness.start_worker()
    harness.traces.wait_for("claimed")

    worker.signal()
    harness.traces.wait_for("worker_stopping")
    worker.signal()

    assert worker.wait() == 0
    view = harness.group("slow")
    assert (view.state, view.deliveries) == ("due", 0)
    assert harness.traces.all("started") == []


def test_a_process_that_leaves_an_overdue_handler_hands_back_what_a_turn_in_flight_has_claimed(
    harness: WorkerHarness,
) -> None:
    harness.configure(VISIBILITY_TIMEOUT=3600)
    harness.add_app("slow", SLOW_CLAIMS + OVERDUE_ONCE_CLAIMED)
    harness.publish("gate", "overdue")
    harness.start_worker("--concurrency", 2)
    [started] = harness.wait_for_started(group="overdue")

    harness.publish("note", "slow")
    harness.bury(started.pid)
    harness.open_gate("claim")
    harness.open_gate()

    [note] = harness.wait_for_ended(group="slow")
    [overdue] = harness.wait_for_ended(group="overdue")
    assert harness.traces.all("claimed")[0].pid == started.pid != note.pid
    assert (note.deliveries, note.crashes) == (1, 0)
    assert (overdue.deliveries, overdue.crashes) == (2, 1)
    [failed] = harness.traces.all("message_failed")
    assert failed.retry_seconds <= 10  # its lease ends with its process


SLOW_CLAIMS = """
from groupqueue.transport.redis import RedisTransport
from tests.worker.project.handlers import is_open, traces
from tests.worker.traces import wait_until

begin = RedisTransport.begin

def begin_slow(transport, call):
    answer = begin(transport, call)

    def slow_answer():
        # A reply that takes long to arrive.
        turned = answer()
        if any(row[0] == b"slow" for row in turned.rows):
            traces.leave("claimed")
            wait_until(lambda: is_open("claim"), "the gate")
        return turned

    return slow_answer

RedisTransport.begin = begin_slow
"""

OVERDUE_ONCE_CLAIMED = """
import os

from groupqueue.handlers import Handler

def timeout_for(handler, queue):
    # The first process to claim has no time left from then on, however fast the machine is.
    return 0 if [claimed.pid for claimed in traces.all("claimed")][:1] == [os.getpid()] else None

Handler.timeout_for = timeout_for
"""


def test_a_process_that_dies_while_draining_is_not_replaced(harness: WorkerHarness) -> None:
    harness.publish("gate")
    worker = harness.start_worker()
    [started] = harness.wait_for_started()
    worker.signal()
    harness.traces.wait_for("worker_stopping")

    os.kill(started.pid, signal.SIGKILL)

    assert worker.wait() == 0
    assert len(harness.traces.all("worker_started")) == 1
    assert harness.backlog() == 1


def test_a_process_that_can_do_nothing_any_more_is_ended_by_the_supervisor(
    harness: WorkerHarness,
) -> None:
    harness.config.constants["groupqueue.worker.supervisor.main.EXIT_GRACE_SECONDS"] = 0.3
    worker = harness.start_worker("--shutdown-timeout", 0.2)
    [process] = harness.wait_for_processes()
    os.kill(process, signal.SIGSTOP)

    worker.signal()

    assert worker.wait() == 0
    worker.wait_for_logged("it is killed")


def test_signals_end_a_worker_whose_server_is_gone(
    valkey_stage: WorkerHarness, valkey: Server
) -> None:
    valkey_stage.publish("gate")
    worker = valkey_stage.start_worker("--shutdown-timeout", 1)
    valkey_stage.wait_for_started()
    valkey.kill()

    worker.signal()
    valkey_stage.open_gate()

    # The result cannot be delivered: it is kept for as long as the timeout allows.
    assert worker.wait() == 0
    valkey.start()
    view = valkey_stage.group()
    assert (view.depth, view.deliveries) == (1, 1)


# Around the start and the end ---------------------------------------------------------------------


@pytest.mark.parametrize("number", SIGNALS)
def test_a_signal_during_the_checks_before_the_start_ends_the_worker(
    harness: WorkerHarness, number: signal.Signals
) -> None:
    harness.add_app("checked", SLOW_CHECK)
    worker = harness.start_worker()
    harness.traces.wait_for("checking")

    worker.signal(number)

    assert worker.wait() == 0
    assert "Traceback" not in worker.log
    assert harness.traces.all("worker_started") == []


SLOW_CHECK = """
from django.core import checks

from tests.worker.project.handlers import is_open, traces
from tests.worker.traces import wait_until

@checks.register
def check(**_):
    traces.leave("checking")
    wait_until(lambda: is_open("checks"), "the gate")
    return []
"""


@pytest.mark.parametrize("number", SIGNALS)
def test_a_signal_before_the_processes_are_ready_is_heeded(
    harness: WorkerHarness, number: signal.Signals
) -> None:
    worker = harness.start_worker("--processes", 2)
    worker.wait_for_printed("stop with Ctrl-C")

    worker.signal_all(number)

    assert worker.wait() == 0
    assert "Traceback" not in worker.log


def test_signals_that_come_until_the_very_end_make_no_failure_of_it(harness: WorkerHarness) -> None:
    worker = harness.start_worker()
    harness.wait_for_processes()

    def has_ended() -> bool:
        with contextlib.suppress(ProcessLookupError):  # it ended just now
            worker.ask_to_end()
        return not worker.is_running

    wait_until(has_ended, "the worker's end")

    assert worker.wait() == 0


def test_signals_that_were_blocked_at_the_start_are_heeded(harness: WorkerHarness) -> None:
    before = signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
    try:
        worker = harness.start_worker()
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
    [process] = harness.wait_for_processes()

    os.kill(process, signal.SIGTERM)
    harness.wait_for_processes(2)
    worker.signal()

    assert worker.wait() == 0


# Handlers that have to do with signals, too -----------------------------------------------------


def test_processes_that_handlers_start_can_be_ended_by_signals(harness: WorkerHarness) -> None:
    worker = harness.start_worker()
    for number, by in itertools.product(SIGNALS, ("fork", "program")):
        group = f"{by} {number}"
        harness.publish("parent", group, by=by)
        [child] = harness.traces.wait_for("child", group=group)

        os.kill(child.details.get("child_pid", child.pid), number)

        assert harness.wait_for_ended(group=group)[0].exit_code != 0
    assert len(harness.traces.all("worker_started")) == 1
    worker.signal()
    assert worker.wait() == 0


@pytest.mark.parametrize("by", ["loop", "hand", "mask"])
def test_signals_are_heeded_again_after_a_handler_that_has_caught_them(
    harness: WorkerHarness, by: str
) -> None:
    harness.publish("catch", by=by)
    harness.publish("gate")
    worker = harness.start_worker()
    [started] = harness.wait_for_started(topic="gate")

    # Ctrl-C is the supervisor's alone, and fails no message.
    os.kill(started.pid, signal.SIGINT)
    os.kill(started.pid, signal.SIGTERM)
    [stopping] = harness.traces.wait_for("worker_stopping")
    harness.open_gate()

    [ended] = harness.wait_for_ended(topic="gate")
    assert (stopping.reason, ended.pid, ended.attempt) == ("SIGTERM", started.pid, 1)
    worker.signal()
    assert worker.wait() == 0


def test_ctrl_c_under_reload_drains_and_hands_back_as_without_it(harness: WorkerHarness) -> None:
    worker = harness.start_worker("--reload", "--concurrency", 2)

    expect_draining_then_leaving(harness, worker, lambda: worker.signal_all(signal.SIGINT))

    assert worker.wait() == 0
    assert len(harness.traces.all("worker_started")) == 1
