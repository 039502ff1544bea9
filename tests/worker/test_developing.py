"""Tests for breakpoints, reloading lazy imports, and repeated tracebacks on the console."""

import contextlib
import ctypes.util
import logging
import os
import readline
import sys
import termios
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from groupqueue.worker import console, debugging, log_escaping
from tests.worker.harness import WorkerHarness
from tests.worker.traces import wait_until

HANDLERS = """
import sys

from groupqueue import handler
from tests.worker.project.handlers import traces

@handler("sync")
def pause(delivery):
    number = 1234
    breakpoint()
    traces.record("ended", delivery, read=sys.stdin.read())

# It doesn't read standard input, which is the terminal while another thread is at its prompt.
@handler("shared")
def shared_pause(delivery):
    breakpoint()
    traces.record("ended", delivery)

@handler("async")
async def apause(delivery):
    number = 1234
    import pdb; pdb.set_trace()
    traces.record("ended", delivery, read=sys.stdin.read())

@handler("lazy")
def lazy(delivery):
    from debugged.helper import WORD
    traces.record("ended", delivery, word=WORD)

@handler("refused", max_attempts=2, on_exhausted="dead_letter")
def refused(delivery):
    raise ValueError(delivery.group)
"""
# Like a shell, this gives the terminal either to the worker or to another job.
LAUNCHER = """
import fcntl, os, subprocess, sys, termios
path, place, *command = sys.argv[1:]
fd = os.open(path, os.O_RDWR)
fcntl.ioctl(fd, termios.TIOCSCTTY, 0)
os.dup2(fd, 0)
os.dup2(fd, 1)
if place == "background":
    job = subprocess.Popen(["cat"], stdin=subprocess.PIPE, process_group=0)
    os.set_inheritable(job.stdin.fileno(), True)
    os.tcsetpgrp(fd, job.pid)
os.execv(command[0], command)
"""


class Terminal:
    """A pseudo-terminal for a worker's standard input and output."""

    def __init__(self) -> None:
        self.fd, self.device_fd = os.openpty()
        os.set_blocking(self.fd, False)
        self.screen = b""

    def get_launcher(self, place: str = "foreground") -> list[str]:
        return [sys.executable, "-c", LAUNCHER, os.ttyname(self.device_fd), place]

    def type(self, text: str) -> None:
        os.write(self.fd, text.encode())

    def wait_for(self, text: str, *, times: int = 1) -> None:
        def is_shown() -> bool:
            with contextlib.suppress(BlockingIOError):
                self.screen += os.read(self.fd, 65536)
            return self.screen.count(text.encode()) >= times

        wait_until(is_shown, f"{text!r} on the terminal")


@pytest.fixture
def terminal():
    terminal = Terminal()
    yield terminal
    sys.stdout.write(f"--- the terminal showed\n{terminal.screen!r}\n")
    os.close(terminal.fd)
    os.close(terminal.device_fd)


@pytest.fixture
def app(harness: WorkerHarness) -> Path:
    return harness.add_app("debugged", HANDLERS).parent


@pytest.mark.long
@pytest.mark.parametrize("topic", ["sync", pytest.param("async", marks=pytest.mark.extended)])
def test_prompt_outlasts_the_timeout_and_a_code_change(harness, app, terminal, topic):
    harness.configure(HANDLER_TIMEOUT=3)
    harness.config.constants |= {
        "groupqueue.worker.watchdog.GRACE_SECONDS": 0.1,
        "groupqueue.worker.supervisor.hang_detection.EXIT_SECONDS": 0.1,
    }
    harness.publish(topic)
    worker = harness.start_worker(
        "--reload", "--shutdown-timeout", 0.1, launcher=terminal.get_launcher()
    )
    terminal.wait_for("(Pdb)")

    for _ in range(3):  # Renewals are two seconds apart.
        harness.wait_for_renewal()
        (app / "handlers.py").touch()
    terminal.type("p number * 1001\n")
    terminal.wait_for("1235234")
    terminal.type("continue\n")

    [ended] = harness.wait_for_ended()
    assert (ended.deliveries, ended.read) == (1, "")
    harness.wait_for_processes(2)
    assert "timed out" not in worker.stop().log


@pytest.mark.long
@pytest.mark.extended
@pytest.mark.usefixtures("app")
@pytest.mark.parametrize("option", ["--concurrency", "--processes"])
def test_prompts_take_turns(harness, terminal, option):
    harness.publish("shared", "a")
    harness.start_worker(option, 2, launcher=terminal.get_launcher())
    terminal.wait_for("(Pdb)")  # Otherwise, the second call's output could split this prompt.
    harness.publish("shared", "b")
    if sys.version_info < (3, 13):  # In later versions, a waiting call prints nothing.
        terminal.wait_for("pause()", times=2)

    for count in (1, 2):
        terminal.wait_for("(Pdb)", times=count)
        terminal.type("continue\n")
        harness.wait_for_ended(count)


@pytest.mark.usefixtures("app")
def test_each_prompt_shows_its_own_variables(harness, terminal):
    harness.publish("shared", "first")
    harness.start_worker("--concurrency", 2, launcher=terminal.get_launcher())
    terminal.wait_for("(Pdb)")
    terminal.type("from groupqueue.worker.debugging import _prompting_threads as threads\n")
    terminal.wait_for("(Pdb)", times=2)
    # The second thread's output could split a prompt, so delay the next one until it waits.
    harness.publish("shared", "second")
    terminal.type("exec('while len(threads) < 2: pass')\n")
    terminal.wait_for("(Pdb)", times=3)

    terminal.type("p delivery.group.upper()\n")
    terminal.wait_for("FIRST")
    terminal.type("continue\n")
    terminal.wait_for("(Pdb)", times=5)
    terminal.type("p delivery.group.upper()\n")
    terminal.wait_for("SECOND")
    terminal.type("continue\n")

    assert [ended.deliveries for ended in harness.wait_for_ended(2)] == [1, 1]


@pytest.mark.parametrize(
    "project_import", ["", pytest.param("import readline", marks=pytest.mark.long)]
)
def test_prompt_works_with_libedit(harness, terminal, project_import):
    library = ctypes.util.find_library("edit")
    if not library:
        pytest.skip("libedit is not installed")
    harness.add_app("debugged", project_import + HANDLERS)
    harness.publish("sync")
    # On Linux, this replaces GNU readline.
    harness.start_worker(launcher=["env", f"LD_PRELOAD={library}", *terminal.get_launcher()])
    terminal.wait_for("(Pdb)")

    terminal.type("p number * 1001\n")
    terminal.wait_for("1235234")
    terminal.wait_for("(Pdb)", times=2)
    terminal.type("continue\n")

    [ended] = harness.wait_for_ended()
    assert (ended.deliveries, ended.read) == (1, "")


@pytest.mark.long
@pytest.mark.extended
@pytest.mark.usefixtures("app")
def test_exit_at_a_prompt_restores_the_terminal(harness, terminal):
    modes = termios.tcgetattr(terminal.fd)
    harness.publish("sync")
    worker = harness.start_worker(launcher=terminal.get_launcher())
    terminal.wait_for("(Pdb)")
    harness.wait_for_renewal()

    terminal.type("\x03")
    worker.wait_for_logged("is stopping")
    terminal.type("\x03")

    assert worker.wait() == 0
    assert termios.tcgetattr(terminal.fd)[:4] == modes[:4]


@pytest.mark.usefixtures("app")
@pytest.mark.parametrize("place", ["", pytest.param("background", marks=pytest.mark.long)])
def test_breakpoint_is_skipped_outside_the_foreground(harness, terminal, place):
    harness.publish("sync")
    worker = harness.start_worker(launcher=terminal.get_launcher(place) if place else ())

    [ended] = harness.wait_for_ended()

    assert ended.deliveries == 1
    assert "debugged/handlers.py:" in worker.wait_for_logged("Skipping the breakpoint")


@pytest.mark.long
@pytest.mark.usefixtures("app")
@pytest.mark.skipif("libedit" in readline.__doc__, reason="libedit ignores the failed read")
@pytest.mark.extended
def test_task_continues_if_its_prompt_moves_to_the_background(harness, terminal):
    harness.publish("sync")
    harness.start_worker(launcher=terminal.get_launcher())
    terminal.wait_for("(Pdb)")

    # Give the terminal to another job, as Ctrl-Z and `bg` do, and type a line for that job.
    terminal.type(
        "import os, subprocess;"
        " sys.job = subprocess.Popen(['cat'], stdin=subprocess.PIPE, process_group=0);"
        " os.tcsetpgrp(0, sys.job.pid)\n"
    )
    terminal.wait_for("(Pdb)", times=2)
    terminal.type("jobs\n")

    [ended] = harness.wait_for_ended()
    assert ended.deliveries == 1


@pytest.mark.parametrize("is_attached", [False, True])
def test_debugpy_is_only_active_with_a_client(monkeypatch, is_attached):
    monkeypatch.setitem(sys.modules, "pydevd", SimpleNamespace(_is_attached=lambda: is_attached))

    assert debugging.is_active() is is_attached


@pytest.mark.long
@pytest.mark.extended
def test_reload_notices_a_module_that_a_handler_imports(harness, app):
    (app / "helper.py").write_text("WORD = 'old'")
    harness.publish("lazy")
    harness.start_worker("--reload")
    harness.wait_for_ended(word="old")

    (app / "helper.py").write_text("WORD = 'edited'")
    now = time.time()  # The file system's own clock is coarser.
    os.utime(app / "helper.py", (now, now))
    harness.wait_for_processes(2)
    harness.publish("lazy")

    harness.wait_for_ended(word="edited")


@pytest.mark.usefixtures("app")
def test_console_prints_a_repeated_traceback_once(harness):
    harness.publish_numbered("refused", "abc", 1)
    worker = harness.start_worker()
    worker.wait_for_logged("was dead-lettered", times=3)

    log = worker.stop().log
    assert log.count("Traceback (most recent call last)") == 1
    assert log.count("ValueError: c") == 2


def make_record(error: Exception, created: float = 0.0) -> logging.LogRecord:
    try:
        raise error
    except Exception:
        fields = {"name": "groupqueue.worker", "exc_info": sys.exc_info(), "created": created}
    record = logging.makeLogRecord(fields | {"levelno": logging.ERROR})
    log_escaping.escape_record(record)
    return record


def test_only_recent_repeats_are_shortened_and_only_for_the_console():
    formatter = console.ConsoleFormatter()
    repeat = make_record(ValueError("two\nlines"))

    assert "Traceback" in formatter.format(make_record(ValueError()))
    assert "\n" not in formatter.format(repeat)
    assert "Traceback" in logging.Formatter().format(repeat)
    assert repeat.exc_info
    assert "Traceback" in formatter.format(make_record(KeyError()))
    assert "Traceback" in formatter.format(make_record(ValueError(), console.REPEAT_SECONDS))
