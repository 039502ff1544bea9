"""Run workers in a console, through failures, reloads, breakpoints and Ctrl-C."""

from __future__ import annotations

import _winapi
import contextlib
import ctypes
import http.client
import re
from collections.abc import Iterator

import pytest

from support.servers import free_port, wait_until
from tests.windows.site import TIMEOUT_SECONDS, Console, Site
from tests.worker.databases import PostgreSQL, requires_postgresql

pytestmark = pytest.mark.timeout(900)

WORKER = "python manage.py run_group_workers"
BANNER = "stop with Ctrl-C"

not_under_wine = pytest.mark.skipif(
    hasattr(ctypes.WinDLL("ntdll"), "wine_get_version"), reason="wine can't send Ctrl-Break"
)


def is_running(pid: int) -> bool:
    try:
        handle = _winapi.OpenProcess(_winapi.SYNCHRONIZE, False, pid)
    except OSError:
        return False
    try:
        return _winapi.WaitForSingleObject(handle, 0) == _winapi.WAIT_TIMEOUT
    finally:
        _winapi.CloseHandle(handle)


def find_number(console: Console, label: str) -> int:
    """Wait for a task to print a number after a label, and return the number."""
    console.wait_for(label, "\n")
    return int(re.search(rf"{label}(\d+)", console.output)[1])


@contextlib.contextmanager
def run_worker(site: Site, *arguments: str) -> Iterator[Console]:
    """Run a worker within the block, and then check that Ctrl-C stops it.

    The block must wait until every new process runs, because wine deadlocks if Ctrl-C reaches a
    process that it is still creating.
    """
    with site.start(WORKER, *arguments) as worker:
        yield worker
        worker.type("Ctrl-C")
        assert worker.wait() == 0
        assert "KeyboardInterrupt" not in worker.output


def test_retries_async_tasks_crashes_and_schedules(site: Site):
    site.append("shop/tasks.py", '@task(every=1)\ndef tick(): print("ticked")')
    site.enqueue_at_start("flaky.enqueue(); pause.enqueue(); crash.enqueue()")
    site.append("shop/tasks.py", 'worker_started.connect(lambda **_: print("is up"), weak=False)')

    with run_worker(site, "--processes", "2") as worker:
        for text in ("retried", "awaited", "survived the crash", "ticked"):
            worker.wait_for(text)
        worker.wait_for(*["is up"] * 3)  # The crashed process has been replaced.


def test_timeout_kills_subprocesses(site: Site):
    site.enqueue_at_start("hang.enqueue('subprocess')")

    with run_worker(site) as worker:
        pid = find_number(worker, "subprocess=")
        worker.wait_for("survived the timeout")

        assert not is_running(pid)


def test_timeout_ends_a_task_that_holds_the_gil(site: Site):
    site.enqueue_at_start("hang.enqueue('gil')")

    with run_worker(site) as worker:
        worker.wait_for("killed its unresponsive process", "survived the timeout")


@requires_postgresql
def test_timeout_ends_a_running_query(site: Site, postgresql: PostgreSQL):
    site.run("python manage.py migrate")
    site.enqueue_at_start("hang.enqueue('query')")

    with run_worker(site) as worker:
        session = find_number(worker, "session=")
        worker.wait_for("survived the timeout")

        wait_until(lambda: not postgresql.count_sessions([session]), "the end of the session")


def test_memory_limit_replaces_the_process(site: Site):
    site.enqueue_at_start("grow.enqueue()")

    with run_worker(site, "--max-memory-per-child", "350M") as worker:
        worker.wait_for("of memory, which exceeds --max-memory-per-child")
        site.run("python manage.py shell -c", "from shop.tasks import pause; pause.enqueue()")
        worker.wait_for("awaited")


def test_reload_survives_an_error_and_keeps_the_http_port(site: Site):
    port = free_port()
    settings = site.folder / "mysite/settings.py"
    original = settings.read_bytes()
    site.enqueue_at_start("pause.enqueue()")

    with run_worker(site, "--reload", "--http", f"127.0.0.1:{port}") as worker:
        worker.wait_for("awaited")
        site.append("shop/tasks.py", '@task(every=1)\ndef added(): print("ran the new task")')
        worker.wait_for("ran the new task")

        site.append("mysite/settings.py", "syntax error")
        worker.wait_for("waiting for a code change")
        settings.write_bytes(original)
        worker.wait_for("waiting for a code change", BANNER, "ran the new task")

        probe = http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_SECONDS)
        with contextlib.closing(probe):
            probe.request("GET", "/metrics")
            assert probe.getresponse().status == 200


@pytest.mark.parametrize("key", ["Ctrl-C", pytest.param("Ctrl-Break", marks=not_under_wine)])
def test_stop_key_lets_the_running_task_finish(site: Site, key: str):
    site.enqueue_at_start("wait_for_file.enqueue()")

    with site.start(WORKER) as worker:
        worker.wait_for("waiting in")
        worker.type(key)
        worker.wait_for("waiting in", "stopping")
        (site.folder / "finish").touch()

        assert worker.wait() == 0
        assert "1 processed, 0 failed, 0 restarts" in worker.output


def test_second_ctrl_c_interrupts_the_running_task(site: Site):
    site.enqueue_at_start("wait_for_file.enqueue()")

    with run_worker(site, "--shutdown-timeout", "3600") as worker:
        pid = find_number(worker, "waiting in ")
        worker.type("Ctrl-C")
        worker.wait_for("waiting in", "stopping")

    assert not is_running(pid)


def test_process_exits_after_its_supervisor_is_killed(site: Site):
    site.enqueue_at_start("wait_for_file.enqueue()")
    with site.start(WORKER) as worker:
        pid = find_number(worker, "waiting in ")

    (site.folder / "finish").touch()

    wait_until(lambda: not is_running(pid), "the process's exit", seconds=TIMEOUT_SECONDS)


def test_processes_take_turns_at_breakpoints(site: Site):
    site.enqueue_at_start("debug.enqueue(1); debug.enqueue(2)")

    with run_worker(site, "--processes", "2") as worker:
        for turn in (1, 2):
            worker.wait_for(*["(Pdb)", "value", "resumed"] * (turn - 1), "(Pdb)")
            worker.type("print('val' + 'ue', number * 11)")
            worker.type("continue")
        for number in (1, 2):
            worker.wait_for(f"value {number * 11}", f"resumed {number}")


def test_breakpoint_is_skipped_without_a_console(site: Site):
    site.enqueue_at_start("debug.enqueue(1)")

    output = site.run(WORKER, "--burst")

    assert "Skipping the breakpoint" in output
    assert "resumed 1" in output
