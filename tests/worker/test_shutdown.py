"""Tests for graceful and forced shutdown."""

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
from groupqueue.worker.logs import InterruptedMessage, log_interrupted
from support.servers import Server
from tests.core.sample_messages import CONTENT, LEASE
from tests.platforms import requires_linux
from tests.worker.fork_server import FULL_SHUTDOWN_ENV_VAR
from tests.worker.harness import COUNT_EVERY_SIGTERM, Worker, WorkerHarness
from tests.worker.traces import wait_until

SIGNALS = (signal.SIGTERM, signal.SIGINT)


@pytest.fixture
def full_shutdown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(FULL_SHUTDOWN_ENV_VAR, "1")


def assert_drains_then_exits(
    harness: WorkerHarness, worker: Worker, send: Callable[[], object], *, processes: int = 1
) -> None:
    """Assert that the first signal drains the worker and the second releases its leases.

    The worker must be newly started. Its processes must have a combined concurrency of 2.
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
@pytest.mark.failure_mode(row=35)
@pytest.mark.usefixtures("full_shutdown")
def test_first_signal_starts_graceful_shutdown_and_second_releases_leases(
    harness: WorkerHarness, number: signal.Signals
) -> None:
    harness.config.constants |= COUNT_EVERY_SIGTERM
    worker = harness.start_worker("--concurrency", 2)

    assert_drains_then_exits(harness, worker, lambda: worker.signal(number))

    assert worker.wait() == 0
    assert (
        len(harness.traces.all("worker_stopping")) == len(harness.traces.all("worker_stopped")) == 1
    )
    worker.wait_for_logged("Recovered 1 group")
    assert "1 processed, 0 failed, 0 restarts" in worker.printed
    assert f"second stop signal ({number.name})" in worker.log
    assert "Traceback" not in worker.log


@pytest.mark.parametrize("number", SIGNALS)
@pytest.mark.failure_mode(row=35)
def test_signal_sent_to_whole_process_group_counts_as_one_signal(
    harness: WorkerHarness, number: signal.Signals
) -> None:
    harness.config.constants |= COUNT_EVERY_SIGTERM
    worker = harness.start_worker("--processes", 2)

    assert_drains_then_exits(harness, worker, lambda: worker.signal_all(number), processes=2)

    assert worker.wait() == 0
    assert "Traceback" not in worker.log


@pytest.mark.parametrize("options", [(), ("--reload",)])
@pytest.mark.failure_mode(row=35)
def test_duplicate_sigterm_lets_the_handler_finish(
    harness: WorkerHarness, options: tuple[str, ...]
) -> None:
    harness.config.constants |= {
        "groupqueue.common.os_signals.DUPLICATE_SIGTERM_SECONDS": 3600,
        "groupqueue.worker.services.heartbeats.HEARTBEAT_SECONDS": 0.1,
    }
    harness.publish("gate")
    worker = harness.start_worker("--shutdown-timeout", 3600, *options)
    harness.wait_for_started()

    for _ in range(3):
        worker.signal_all(signal.SIGTERM)
        # Signals that are sent too close together are merged.
        since = harness.snapshot().taken_at
        harness.wait_until(
            lambda snapshot, since=since: all(view.seen_at > since for view in snapshot.workers),
            "a heartbeat or the worker's exit",
        )
    harness.open_gate()

    assert worker.wait() == 0
    assert harness.backlog() == 0
    assert "second stop signal" not in worker.log


# Under a shell and as PID 1 ---------------------------------------------------------------


@pytest.mark.long
@pytest.mark.failure_mode(row=35)
def test_worker_started_by_a_shell_shuts_down_gracefully(
    harness: WorkerHarness,
) -> None:
    harness.config.constants |= COUNT_EVERY_SIGTERM
    # Signal the whole group, as service managers do. The first signal kills the shell.
    script = '"$@"; echo "the shell has something to do afterwards"'
    worker = harness.start_worker("--concurrency", 2, launcher=("sh", "-c", script, "sh"))

    assert_drains_then_exits(harness, worker, lambda: worker.signal_all(signal.SIGTERM))


def get_pid_1_launcher() -> tuple[str, ...] | None:
    """Return a command prefix that runs a program as PID 1, or None if that isn't permitted."""
    for user_options in ((), ("--user", "--map-root-user")):
        command = ("unshare", *user_options, "--pid", "--fork", "--kill-child")
        try:
            subprocess.run([*command, "true"], check=True, capture_output=True)
        except (OSError, subprocess.CalledProcessError):
            continue
        return command
    return None


ORPHAN_HANDLER = """
import os

from groupqueue import handler

handler("orphan")(lambda delivery: os.system("true &"))
"""


@pytest.mark.long
@pytest.mark.failure_mode(row=35)
@requires_linux("PID namespaces")
def test_worker_running_as_pid_1_shuts_down_gracefully(
    harness: WorkerHarness,
) -> None:
    harness.config.constants |= COUNT_EVERY_SIGTERM
    pid_1_launcher = get_pid_1_launcher()
    if pid_1_launcher is None:
        pytest.skip("requires permission to create a PID namespace")
    harness.add_app("orphans", ORPHAN_HANDLER)
    worker = harness.start_worker("--concurrency", 2, launcher=pid_1_launcher)
    harness.wait_for_processes()
    children = Path(f"/proc/{worker.pid}/task/{worker.pid}/children")
    [first] = map(int, children.read_text().split())
    assert Path(f"/proc/{first}/status").read_text().split("NSpid:")[1].split()[1] == "1"

    harness.publish("orphan", "orphan")
    harness.wait_until_drained()
    adopted = Path(f"/proc/{first}/task/{first}/children")
    wait_until(lambda: len(adopted.read_text().split()) == 1, "the zombie to be collected")
    harness.client.delete(harness.keys.named("stats"))

    assert_drains_then_exits(harness, worker, lambda: os.kill(first, signal.SIGTERM))

    assert worker.wait() == 0


# Signals to a single process --------------------------------------------------------------


@pytest.mark.long
def test_sigterm_to_child_restarts_only_that_process(
    harness: WorkerHarness,
) -> None:
    harness.config.constants |= COUNT_EVERY_SIGTERM
    harness.publish("gate", "finished", gate="first")
    harness.publish("gate", "unfinished")
    worker = harness.start_worker("--concurrency", 2)
    [first, _] = harness.wait_for_started(2)
    other = harness.start_worker()
    harness.wait_for_processes(2)

    os.kill(first.pid, signal.SIGTERM)
    [stopping] = harness.traces.wait_for("worker_stopping")
    assert (stopping.pid, stopping.reason) == (first.pid, "SIGTERM")
    harness.publish("note", "new")
    assert harness.wait_for_ended(group="new")[0].pid != first.pid
    harness.open_gate("first")
    assert harness.wait_for_ended(group="finished")[0].pid == first.pid
    os.kill(first.pid, signal.SIGTERM)

    redelivered = harness.wait_for_started(2, group="unfinished")[1]
    assert redelivered.pid != first.pid
    assert (redelivered.deliveries, redelivered.crashes) == (1, 0)
    worker.wait_for_logged("Worker process received a second stop signal (SIGTERM)")
    worker.wait_for_logged("INFO Worker process exited on SIGTERM; restarting")
    harness.wait_for_processes(3)
    harness.stop_workers()
    assert "restarting" not in other.log


@pytest.mark.parametrize("target", ["supervisor", "process"])
@pytest.mark.failure_mode(row=35)
@requires_linux("signalling one thread")
def test_sigterm_is_handled_if_it_arrives_just_before_the_worker_starts_waiting(
    harness: WorkerHarness, target: str
) -> None:
    worker = harness.start_worker()
    [process] = harness.wait_for_processes()
    pid = worker.pid if target == "supervisor" else process
    harness.wait_until_idle()

    # Simulate the race by signalling another thread, which doesn't interrupt the wait either.
    other = next(int(thread) for thread in os.listdir(f"/proc/{pid}/task") if int(thread) != pid)
    ctypes.CDLL(None).tgkill(pid, other, signal.SIGTERM)

    [stopping] = harness.traces.wait_for("worker_stopping")
    assert stopping.pid == process


# Interrupted work -------------------------------------------------------------------------


@pytest.mark.failure_mode(row=4)
@pytest.mark.usefixtures("full_shutdown")
def test_shutdown_timeout_releases_unfinished_messages(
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
    worker.wait_for_logged("Recovered 2 groups")


def test_at_most_20_interrupted_messages_are_logged_individually(harness: WorkerHarness) -> None:
    ids = {
        harness.publish("gate.async", f"group {number}", secret="moonlight"): f"group {number}"
        for number in range(22)
    }
    worker = harness.start_worker("--concurrency", 22, "--shutdown-timeout", 0.2)
    harness.wait_for_started(22)

    worker.signal()

    assert worker.wait() == 0
    logged = re.findall(
        r"interrupted after .* s: gate.async (\w+) in group '(.*?)',.*; releasing",
        worker.log,
    )
    assert len(logged) == 20
    assert set(logged) <= set(ids.items())
    worker.wait_for_logged("2 more messages were interrupted")
    assert "moonlight" not in worker.log


def test_lost_lease_is_not_logged_as_released_at_shutdown(
    caplog: pytest.LogCaptureFixture,
) -> None:
    delivery = Delivery(LEASE, CONTENT, "default")

    log_interrupted([InterruptedMessage(delivery, 2.0, is_lost=True)])

    assert "already lost" in caplog.text
    assert "releasing" not in caplog.text


def test_second_signal_releases_leases_claimed_by_pending_fetch(
    harness: WorkerHarness,
) -> None:
    harness.config.constants |= COUNT_EVERY_SIGTERM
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


def test_leases_from_a_pending_fetch_are_released_when_a_handler_times_out(
    harness: WorkerHarness,
) -> None:
    harness.configure(VISIBILITY_TIMEOUT=3600, HANDLER_TIMEOUT=3600)
    harness.add_app("slow", SLOW_CLAIMS + TIMEOUT_AFTER_CLAIM)
    harness.publish("gate", "overdue")
    harness.start_worker("--concurrency", 2)
    [started] = harness.wait_for_started(group="overdue")

    harness.publish("note", "slow")
    harness.wait_until_reaped(started.pid)
    harness.open_gate("claim")
    harness.open_gate()

    [note] = harness.wait_for_ended(group="slow")
    [overdue] = harness.wait_for_ended(group="overdue")
    assert harness.traces.all("claimed")[0].pid == started.pid != note.pid
    assert (note.deliveries, note.crashes) == (1, 0)
    assert (overdue.deliveries, overdue.crashes) == (2, 1)
    harness.stop_workers()
    [failed] = harness.traces.all("message_failed")
    assert failed.retry_seconds <= 0.2  # The backoff, not the visibility timeout.


SLOW_CLAIMS = """
from groupqueue.transport.redis import RedisTransport
from tests.worker.project.handlers import is_open, traces
from tests.worker.traces import wait_until

begin = RedisTransport.begin

def begin_slow(transport, call):
    get_reply = begin(transport, call)

    def slow_reply():
        # Delay the reply.
        reply = get_reply()
        if call.script == "fetch" and any(row[0] == b"slow" for row in reply.rows):
            traces.record("claimed")
            wait_until(lambda: is_open("claim"), "the gate")
        return reply

    return slow_reply

RedisTransport.begin = begin_slow
"""

TIMEOUT_AFTER_CLAIM = """
import os

from groupqueue.worker.watchdog import Watchdog

check = Watchdog.check

def check_later(watchdog, now):
    # Time out in the first process as soon as it has claimed, regardless of machine speed.
    has_claimed = [claimed.pid for claimed in traces.all("claimed")][:1] == [os.getpid()]
    check(watchdog, now + 3600 * has_claimed)

Watchdog.check = check_later
"""


def test_process_is_not_restarted_during_graceful_shutdown(harness: WorkerHarness) -> None:
    harness.publish("gate")
    worker = harness.start_worker()
    [started] = harness.wait_for_started()
    worker.signal()
    harness.traces.wait_for("worker_stopping")

    os.kill(started.pid, signal.SIGKILL)

    assert worker.wait() == 0
    assert len(harness.traces.all("worker_started")) == 1
    assert harness.backlog() == 1


def test_supervisor_kills_unresponsive_process(
    harness: WorkerHarness,
) -> None:
    harness.config.constants["groupqueue.worker.supervisor.main.EXIT_GRACE_SECONDS"] = 0.3
    worker = harness.start_worker("--shutdown-timeout", 0.2)
    [process] = harness.wait_for_processes()
    os.kill(process, signal.SIGSTOP)

    worker.signal()

    assert worker.wait() == 0
    worker.wait_for_logged("killing it")


@pytest.mark.usefixtures("full_shutdown")
def test_worker_shuts_down_while_server_is_down(
    valkey_harness: WorkerHarness, valkey: Server
) -> None:
    valkey_harness.publish("gate")
    worker = valkey_harness.start_worker("--shutdown-timeout", 1)
    valkey_harness.wait_for_started()
    valkey.kill()

    worker.signal()
    valkey_harness.open_gate()

    # The settlement is retried until the shutdown timeout.
    assert worker.wait() == 0
    valkey.start()
    view = valkey_harness.group()
    assert (view.depth, view.deliveries) == (1, 1)


# Signals during startup and exit ----------------------------------------------------------


@pytest.mark.parametrize("number", SIGNALS)
def test_worker_exits_cleanly_on_signal_during_system_checks(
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
    traces.record("checking")
    wait_until(lambda: is_open("checks"), "the gate")
    return []
"""


@pytest.mark.parametrize("number", SIGNALS)
def test_worker_exits_cleanly_on_signal_during_process_startup(
    harness: WorkerHarness, number: signal.Signals
) -> None:
    worker = harness.start_worker("--processes", 2)
    worker.wait_for_printed("stop with Ctrl-C")

    worker.signal_all(number)

    assert worker.wait() == 0
    assert "Traceback" not in worker.log


@pytest.mark.usefixtures("full_shutdown")
def test_worker_exits_cleanly_after_repeated_signals(harness: WorkerHarness) -> None:
    worker = harness.start_worker()
    harness.wait_for_processes()

    def has_ended() -> bool:
        with contextlib.suppress(ProcessLookupError):  # The process has just exited.
            worker.request_stop()
        return not worker.is_running

    wait_until(has_ended, "the worker to exit")

    assert worker.wait() == 0


def test_inherited_signal_mask_is_cleared(harness: WorkerHarness) -> None:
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


# Handlers that use signals ----------------------------------------------------------------


def test_handler_subprocesses_respond_to_signals(harness: WorkerHarness) -> None:
    worker = harness.start_worker()
    for number, by in itertools.product(SIGNALS, ("fork", "program")):
        group = f"{by} {number}"
        harness.publish("parent", group, by=by)
        [child] = harness.traces.wait_for("child", group=group)

        os.kill(child.details.get("child_pid", child.pid), number)

        assert harness.wait_for_ended(group=group)[0].exit_code != 0
    worker.signal()
    assert worker.wait() == 0
    assert len(harness.traces.all("worker_started")) == 1


@pytest.mark.parametrize("by", ["loop", "signal", "mask"])
def test_os_signal_handlers_are_restored_after_message_handler_changes_them(
    harness: WorkerHarness, by: str
) -> None:
    harness.publish("catch", by=by)
    harness.publish("gate")
    worker = harness.start_worker()
    [started] = harness.wait_for_started(topic="gate")

    # Only the supervisor acts on SIGINT, so it must not fail the message.
    os.kill(started.pid, signal.SIGINT)
    os.kill(started.pid, signal.SIGTERM)
    [stopping] = harness.traces.wait_for("worker_stopping")
    harness.open_gate()

    [ended] = harness.wait_for_ended(topic="gate")
    assert (stopping.reason, ended.pid, ended.attempt) == ("SIGTERM", started.pid, 1)
    worker.signal()
    assert worker.wait() == 0


def test_second_ctrl_c_ends_graceful_shutdown_when_reload_is_enabled(
    harness: WorkerHarness,
) -> None:
    worker = harness.start_worker("--reload", "--concurrency", 2)

    assert_drains_then_exits(harness, worker, lambda: worker.signal_all(signal.SIGINT))

    assert worker.wait() == 0
    assert len(harness.traces.all("worker_started")) == 1
