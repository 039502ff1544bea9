"""The steps that a payload can list. Each is a function of the group, which also names its gate."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import ctypes
import inspect
import os
import re
import signal
import subprocess
from collections.abc import Callable, Coroutine, Iterable
from multiprocessing.shared_memory import SharedMemory
from pathlib import Path
from typing import Any

from asgiref.sync import sync_to_async
from django.db import connection, transaction

from groupqueue import Reject, apublish, publish
from tests.worker.lifecycle.clock import watchdogs
from tests.worker.lifecycle.hooks import exit_steps
from tests.worker.project.handlers import BLOCK_SECONDS, CONFIG, async_wait_until, is_open, traces
from tests.worker.traces import wait_until

QUEUE = next(iter(CONFIG.queues))

_background: set[asyncio.Task[None]] = set()


def start(group: str, steps: list[str], times: int, n: int = 0, **details: Any) -> list[str]:
    """Record a run of a message and return its steps. Only the first `times` runs have any."""
    earlier = len(traces.all("run", group=group, n=n))
    alive = [child.kind for child in traces.all("child", group=group) if _is_alive(child.child_pid)]
    traces.record("run", group=group, n=n, children=alive, **details)
    return steps if earlier < times else []


def run(group: str, steps: Iterable[str]) -> None:
    for step in steps:
        globals()[step](group)


async def arun(group: str, steps: Iterable[str]) -> None:
    for step in steps:
        function = globals()[step]
        await (function if inspect.iscoroutinefunction(function) else sync_to_async(function))(
            group
        )


# Sync steps. Async handlers run them with sync_to_async(). --------------------------------


def write(group: str) -> None:
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO writes VALUES (%s)", [group])


def commit(group: str) -> None:
    transaction.commit()


def hang(group: str) -> None:
    traces.record("hanging", group=group)
    wait_until(lambda: is_open(group), "the gate", seconds=BLOCK_SECONDS)
    traces.record("resumed", group=group)


def hang_deep(group: str, depth: int = 40) -> None:
    if depth:
        hang_deep(group, depth - 1)
    else:
        hang(group)


def fail(group: str) -> None:
    raise RuntimeError("simulated failure")


def reject(group: str) -> None:
    raise Reject("simulated rejection")


def crash(group: str) -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def exit_python(group: str) -> None:
    raise SystemExit(1)


def hang_after_commit(group: str) -> None:
    transaction.on_commit(lambda: hang(group))


def fail_after_commit(group: str) -> None:
    transaction.on_commit(lambda: fail(group))


def crash_after_commit(group: str) -> None:
    transaction.on_commit(lambda: crash(group))


def fail_in_middleware(group: str) -> None:
    exit_steps[group] = ["fail"]


def hold_gil(group: str) -> None:
    """Deadlock in C code. Unlike a sleep, this isn't interrupted by signals."""
    libc, mutex = ctypes.PyDLL(None), ctypes.create_string_buffer(128)
    libc.pthread_mutex_init(mutex, None)
    libc.pthread_mutex_lock(mutex)
    traces.record("hanging", group=group)
    libc.pthread_mutex_lock(mutex)


def backtrack(group: str) -> None:
    re.match(r"(\w+\s?)+$", "word" * 12 + "!")


def wait_for_prefetch(group: str) -> None:
    """Wait until the process has prefetched three messages."""
    wait_until(lambda: len(watchdogs[0]._table.queued) == 3, "prefetched messages")


def wait_for_pulses(group: str) -> None:
    """Wait until the process has shown twice more that it is responsive."""
    scoreboard, seen = watchdogs[0]._table.scoreboard, set()
    wait_until(lambda: seen.add(scoreboard.pulsed_at) or len(seen) > 2, "two pulses")


def spawn(group: str) -> None:
    """Start one subprocess of each kind."""
    kinds: dict[str, dict[str, Any]] = {
        "plain": {},
        "empty environment": {"env": {}},
        "own process group": {"process_group": 0},
        "own session": {"start_new_session": True},
    }
    quiet: dict[str, Any] = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    sleep = f"/bin/sleep {BLOCK_SECONDS:.0f}"
    pids = {
        kind: subprocess.Popen(sleep.split(), **quiet, **options).pid
        for kind, options in kinds.items()
    }
    pids["daemonized"] = int(subprocess.check_output(f"{sleep} >&- 2>&- & echo $!", shell=True))
    for kind, pid in pids.items():
        traces.record("child", group=group, kind=kind, child_pid=pid)


def share_memory(group: str) -> None:
    """Create shared memory, which only Python's resource tracker will free."""
    traces.record("shared_memory", group=group, name=SharedMemory(create=True, size=1).name)


def run_program(group: str) -> None:
    """Run a subprocess, and fail if it is killed."""
    with subprocess.Popen(["/bin/sleep", f"{BLOCK_SECONDS:.0f}"]) as process:
        traces.record("hanging", group=group)
    traces.record("program_ended", group=group, code=process.returncode)
    if process.returncode:
        fail(group)


# Async steps ------------------------------------------------------------------------------


async def wait(group: str) -> None:
    traces.record("hanging", group=group)
    try:
        await async_wait_until(lambda: is_open(group))
    except asyncio.CancelledError:
        traces.record("cancelled", group=group)
        raise


async def ignore_cancellation(group: str) -> None:
    while not is_open(group):
        with contextlib.suppress(asyncio.CancelledError):
            await wait(group)


async def hang_in_thread(group: str) -> None:
    try:
        await asyncio.to_thread(hang, group)
    except asyncio.CancelledError:
        traces.record("cancelled", group=group)
        raise


async def block_loop(group: str) -> None:
    hang(group)


async def fill_default_executor(group: str) -> None:
    """Occupy all threads of `to_thread()`, of which there are at most 32."""
    threads = [asyncio.to_thread(wait_until, lambda: is_open(group), "the gate") for _ in range(32)]
    await asyncio.gather(*threads, wait(group))


async def gather_and_fail(group: str) -> None:
    """Fail in one branch of `gather()` while another is waiting."""
    await asyncio.gather(_use_services(group), sync_to_async(fail)(group))


async def leave_task(group: str) -> None:
    _keep(asyncio.create_task(_use_services(group)))


async def leave_fresh_task(group: str) -> None:
    _keep(asyncio.create_task(_use_services(group), context=contextvars.Context()))


async def _use_services(group: str) -> None:
    """Once the gate is open, query and publish in every way, and record the errors."""
    await wait(group)
    options: dict[str, Any] = {"group": f"{group}-published", "queue": QUEUE}
    operations: dict[str, Callable[[], Coroutine[Any, Any, object]]] = {
        "query": lambda: sync_to_async(write)(group),
        "query in a thread": lambda: asyncio.to_thread(write, group),
        "apublish": lambda: apublish("note", {}, **options),
        "publish": lambda: sync_to_async(publish)("note", {}, **options),
    }
    errors: dict[str, str | None] = dict.fromkeys(operations)
    for name, operation in operations.items():
        try:
            await operation()
        except Exception as error:
            errors[name] = repr(error)
    traces.record("task_ended", group=group, errors=errors)


def _keep(task: asyncio.Task[None]) -> None:
    _background.add(task)
    task.add_done_callback(_background.discard)


def _is_alive(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False
