"""Tests that output which can't be written is lost without failing a task."""

from __future__ import annotations

import contextlib
import errno
import io
import os
import re
import shlex
import signal
import sys
import threading
import tracemalloc
from collections.abc import Iterator
from pathlib import Path

import pytest

from groupqueue.worker import child
from tests.markdown import Block
from tests.platforms import requires_linux
from tests.worker.developer_site import Site
from tests.worker.harness import Worker
from tests.worker.traces import wait_until

TASKS = """# shop/tasks.py
import os, sys, time
from django.conf import settings
from groupqueue.tasks import task

def record(effect):
    with open(settings.BASE_DIR / "effects", "a") as file:
        file.write(f"{effect}\\n")

@task(group="order-{number}")
def charge(number):
    record(f"charge-{number}")
    while (settings.BASE_DIR / "hold").exists():
        time.sleep(0.01)
    print("charged", number)
    print("charged", number, file=sys.stderr)
    sys.stdout.writelines(["x" * 100, "\\n"])
    sys.stdout.flush()

@task(group="order-{number}")
async def ship(number):
    print("shipped", number, flush=True)
    record(f"ship-{number}")

@task
def greet():
    print("é ✓ \\ud83d")

@task(timeout=0.5)
def flood():
    while True:
        print("x" * 1000)

@task(group="export", max_attempts=1)
def export():
    read_fd, write_fd = os.pipe()
    os.close(read_fd)
    with open(write_fd, "w") as pipe:
        print("row", file=pipe)
"""
SETUPS = {
    "plain": "pass",
    "print on import": "print('importing')",
    "new stdout": "sys.stdout = open(1, 'w', buffering=1, closefd=False)",
}

with_each_buffering = pytest.mark.parametrize(
    "buffering", ["-u PYTHONUNBUFFERED", "PYTHONUNBUFFERED=1"], ids=["buffered", "unbuffered"]
)


@pytest.fixture
def shop(site: Site) -> Site:
    site.create(debug=False)
    site.project.write(Block("python", TASKS), Block("python", "# shop/handlers.py\n"))
    (site.project.directory / "effects").touch()
    return site


@pytest.fixture
def fifo(tmp_path: Path) -> Path:
    """A named pipe, which can get a new reader after it has broken."""
    os.mkfifo(tmp_path / "log")
    return tmp_path / "log"


def start(shop: Site, variables: str, redirection: str, *options: str) -> Worker:
    script = f'exec env {variables} "$@" {redirection}'
    return shop.start(*options, launcher=("sh", "-c", script, "sh"))


def order(shop: Site, *numbers: int) -> None:
    shop.call(f"[step.enqueue(number) for number in {numbers} for step in (charge, ship)]")


def read_effects(shop: Site) -> list[str]:
    return sorted(shop.read("effects").split())


def wait_for_effects(shop: Site, count: int) -> None:
    wait_until(lambda: len(read_effects(shop)) >= count, f"{count} effects")


@contextlib.contextmanager
def open_reader(fifo: Path) -> Iterator[io.FileIO]:
    with io.FileIO(os.open(fifo, os.O_RDONLY | os.O_NONBLOCK)) as reader:
        yield reader


def wait_for_output(reader: io.FileIO, text: bytes) -> None:
    output = bytearray()

    def has_arrived() -> bool:
        output.extend(reader.read() or b"")
        return text in output

    wait_until(has_arrived, f"{text!r} in the output")


# Workers ---------------------------------------------------------------------------------


@pytest.mark.long
@requires_linux("/dev/full")
@with_each_buffering
@pytest.mark.parametrize("setup", SETUPS.values(), ids=SETUPS)
def test_full_disk_does_not_repeat_a_task(shop: Site, buffering: str, setup: str) -> None:
    order(shop, 1, 2)
    shop.append("shop/handlers.py", "import os, sys")
    shop.append("shop/handlers.py", f"if 'GROUPQUEUE_WORKER_PROCESS' in os.environ: {setup}")

    worker = start(shop, buffering, ">/dev/full 2>&1", "--burst", "--verbosity=0")

    exit_code = worker.wait()
    assert read_effects(shop) == ["charge-1", "charge-2", "ship-1", "ship-2"]
    assert exit_code == 0


@pytest.mark.long
@with_each_buffering
def test_ctrl_c_that_also_ends_the_reader_does_not_repeat_a_task(
    shop: Site, fifo: Path, buffering: str
) -> None:
    hold = shop.project.directory / "hold"
    hold.touch()
    order(shop, 1, 2)
    with open_reader(fifo):
        worker = start(shop, buffering, f">{shlex.quote(str(fifo))} 2>&1", "--concurrency=2")
        wait_for_effects(shop, 2)

    worker.signal_all(signal.SIGINT)
    hold.unlink()
    exit_code = worker.wait()
    shop.burst()

    assert read_effects(shop) == ["charge-1", "charge-2", "ship-1", "ship-2"]
    assert exit_code == 0


@pytest.mark.long
@with_each_buffering
def test_output_resumes_even_if_the_worker_started_without_it(
    shop: Site, fifo: Path, buffering: str
) -> None:
    order(shop, 1)
    path = shlex.quote(str(fifo))
    # Opening a named pipe waits for a reader, so the shell is one for a moment.
    worker = start(shop, buffering, f"3<>{path} >{path} 3<&-")
    wait_for_effects(shop, 2)

    with open_reader(fifo) as reader:
        order(shop, 2)
        wait_for_output(reader, b"shipped 2\n")
        worker.stop()

    assert read_effects(shop) == ["charge-1", "charge-2", "ship-1", "ship-2"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("encoding", "expected"),
    [
        ("ascii", r"\xe9 \u2713 \ud83d"),
        ("utf-8:surrogateescape", r"é ✓ \ud83d"),
        ("ascii:replace", "? ? ?"),
    ],
)
def test_characters_that_cannot_be_encoded_do_not_fail_a_task(
    shop: Site, encoding: str, expected: str
) -> None:
    shop.call("greet.enqueue()")

    worker = start(shop, f"PYTHONIOENCODING={encoding}", "", "--burst")

    assert worker.wait() == 0
    assert worker.printed.count(f"{expected}\n") == 1


@pytest.mark.long
def test_timeout_in_a_blocked_print_names_the_task(shop: Site, fifo: Path) -> None:
    shop.call("flood.enqueue()")
    with open_reader(fifo):
        worker = start(shop, "", f">{shlex.quote(str(fifo))}")
        log = worker.wait_for_logged("timed out after")

    assert re.search(r"timed out after .*shop/tasks.py:\d+ in flood", log)


@pytest.mark.long
def test_broken_pipe_of_the_task_itself_still_fails_it(shop: Site) -> None:
    shop.call("export.enqueue()")

    assert "BrokenPipeError" in shop.burst().log
    assert "is halted" in shop.project.run("django-admin group_queues explain export")


# Streams ---------------------------------------------------------------------------------


def protect(stream: io.TextIOWrapper) -> None:
    """Treat a stream as a worker process treats its standard streams."""
    with pytest.MonkeyPatch.context() as patch:
        for name in ("stdout", "stderr", "__stdout__", "__stderr__"):
            patch.setattr(sys, name, stream)
        child.ignore_output_errors()
        assert sys.stdout is stream


def test_lost_output_does_not_accumulate(fifo: Path) -> None:
    with open_reader(fifo):
        stream = fifo.open("w", buffering=1)
    protect(stream)
    line = "x" * 1000
    tracemalloc.start()
    try:
        for _ in range(10_000):
            print(line, file=stream)
        retained, _peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
        with contextlib.suppress(BrokenPipeError):
            stream.close()

    assert retained < 2_000_000


def test_other_threads_cannot_write_inside_a_line(tmp_path: Path) -> None:
    log = tmp_path / "log"
    stream = log.open("w", buffering=1, encoding="utf-8")
    protect(stream)

    def interrupt(_frame: object, event: str, _argument: object) -> None:
        if event == "call":  # Another thread can run whenever Python code does.
            stream.write("other\n")

    sys.setprofile(interrupt)
    try:
        print("charging", 250, "cents", file=stream)
    finally:
        sys.setprofile(None)
        stream.close()

    assert "charging 250 cents" in log.read_text().splitlines()


@pytest.mark.parametrize("buffering", [0, -1])
def test_error_of_a_signal_handler_is_not_ignored(buffering: int) -> None:
    def time_out(*_: object) -> None:
        raise TimeoutError(errno.ETIMEDOUT, "The task's alarm has gone off.")

    def interrupt() -> None:
        os.read(read_fd, 1)  # The write has begun, and is too long for the pipe.
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    read_fd, write_fd = os.pipe()
    stream = io.TextIOWrapper(os.fdopen(write_fd, "wb", buffering), "utf-8", write_through=True)
    protect(stream)
    previous = signal.signal(signal.SIGUSR1, time_out)
    thread = threading.Thread(target=interrupt)
    thread.start()
    try:
        with pytest.raises(TimeoutError):
            stream.write("x" * 10_000_000)
    finally:
        thread.join()
        signal.signal(signal.SIGUSR1, previous)
        os.close(read_fd)
        stream.close()


def test_error_without_an_errno_is_not_ignored(tmp_path: Path) -> None:
    # Like an error that another thread injects, this one has no errno and no frame of its own.
    (tmp_path / "log").touch()
    with (tmp_path / "log").open() as stream:
        protect(stream)

        with pytest.raises(io.UnsupportedOperation):
            stream.buffer.write(b"text")


def test_stream_that_the_project_has_created_escapes_characters() -> None:
    stream = io.TextIOWrapper(io.BytesIO(), "utf-8", write_through=True)
    protect(stream)

    stream.write("\ud83d")

    assert stream.buffer.getvalue() == rb"\ud83d"


def test_detached_stream_is_skipped() -> None:
    stream = io.TextIOWrapper(io.BytesIO(), "utf-8")
    buffer = stream.detach()

    protect(stream)

    assert not vars(buffer)
