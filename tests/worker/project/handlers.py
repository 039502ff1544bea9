"""Handlers for worker tests.

They record a trace when they start and another when they succeed. A gate is a file that a test
creates to unblock a waiting handler.
"""

from __future__ import annotations

import asyncio
import ctypes
import datetime
import gc
import multiprocessing
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from asgiref.sync import sync_to_async
from django.db import connection, transaction

from groupqueue import Delivery, Reject, Retry, handler, publish, signals
from groupqueue.exceptions import Snooze
from tests import delays
from tests.worker.process_config import load_config
from tests.worker.project.connections import one_connection
from tests.worker.traces import Traces, wait_until

ALL_GATES = "every"
CONFIG = load_config()
delays.install()
CONFIG.apply_constants()
traces = Traces(CONFIG.directory)

# Longer than any test timeout, so a blocked handler stays blocked until teardown.
BLOCK_SECONDS = 100.0


def is_gate_open(delivery: Delivery) -> bool:
    """Return whether the gate file named in the payload exists."""
    return is_open(delivery.payload.get("gate", "gate"))


def is_open(gate: str) -> bool:
    return any((Path(CONFIG.directory) / f"gate-{name}").exists() for name in (gate, ALL_GATES))


async def async_wait_until(condition: Callable[[], bool]) -> None:
    """Wait for a condition without blocking the event loop."""
    while not condition():  # noqa: ASYNC110 - the condition is set by another process
        await asyncio.sleep(0.01)


# Successful handlers ----------------------------------------------------------------------


@handler("note")
def note(delivery: Delivery) -> None:
    """Record the start and end of the call, and do nothing else."""
    traces.record("started", delivery)
    traces.record("ended", delivery)


@handler("note.async")
async def note_async(delivery: Delivery) -> None:
    """Record the start and end of the call, yielding to the event loop in between."""
    traces.record("started", delivery)
    await asyncio.sleep(0)
    traces.record("ended", delivery)


@handler("gate")
def gate(delivery: Delivery) -> None:
    """Block until the test creates the gate file."""
    traces.record("started", delivery)
    wait_until(lambda: is_gate_open(delivery), "the gate", seconds=BLOCK_SECONDS)
    traces.record("ended", delivery, lease_lost=delivery.lease_lost)


@handler("late")
def late(delivery: Delivery) -> None:
    """Wait for the gate file, then optionally fail. Redeliveries wait for a second gate file."""
    traces.record("started", delivery)
    gate = "gate" if delivery.crashes == 0 else "second"
    wait_until(lambda: is_open(gate), f"the gate {gate}", seconds=BLOCK_SECONDS)
    if delivery.crashes == 0 and delivery.payload["fails"]:
        raise RuntimeError("simulated failure")
    traces.record("ended", delivery)


@handler("gate.async")
async def gate_async(delivery: Delivery) -> None:
    """Wait asynchronously until the test creates the gate file."""
    traces.record("started", delivery)
    await async_wait_until(lambda: is_gate_open(delivery))
    traces.record("ended", delivery, lease_lost=delivery.lease_lost)


@handler("barrier")
def barrier(delivery: Delivery) -> None:
    """Wait until `parties` handlers are running, and record whether this is the main thread."""
    is_main = True
    try:
        signal.signal(signal.SIGUSR2, signal.SIG_IGN)
    except ValueError:
        is_main = False
    traces.record("started", delivery, is_main=is_main)
    traces.wait_for("started", delivery.payload["parties"], topic="barrier")
    traces.record("ended", delivery)


@handler("catch")
def catch_signals(delivery: Delivery) -> None:
    """Replace or block the worker's signal handlers without restoring them."""

    async def listen() -> None:
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, int)

    match delivery.payload["by"]:
        case "loop":
            asyncio.run(listen())
        case "signal":
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
        case "mask":
            signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    traces.record("ended", delivery)


@handler("collector")
def record_gc_counts(delivery: Delivery) -> None:
    """Record the numbers of tracked and frozen objects in the garbage collector."""
    traces.record("ended", delivery, seen=len(gc.get_objects()), frozen=gc.get_freeze_count())


@handler("barrier.async")
async def barrier_async(delivery: Delivery) -> None:
    traces.record("started", delivery)
    parties = delivery.payload["parties"]
    await async_wait_until(lambda: len(traces.all("started", topic="barrier.async")) >= parties)
    traces.record("ended", delivery)


@handler("work")
def work(delivery: Delivery) -> None:
    """Sleep to simulate work."""
    traces.record("started", delivery)
    time.sleep(delivery.payload["seconds"])
    traces.record("ended", delivery, lease_lost=delivery.lease_lost)


@handler("watch_lease")
def watch_lease(delivery: Delivery) -> None:
    """Run until the lease is lost or the gate file exists."""
    traces.record("started", delivery)
    wait_until(
        lambda: delivery.lease_lost or is_gate_open(delivery),
        "the lease to be lost",
        seconds=BLOCK_SECONDS,
    )
    traces.record("aborted" if delivery.lease_lost else "ended", delivery)


@handler("hold_connection")
def hold_connection(delivery: Delivery) -> None:
    """Hold the only connection of the project's Redis client until the gate file exists."""
    pool = one_connection().connection_pool
    held = pool.get_connection()
    traces.record("started", delivery)
    wait_until(lambda: is_gate_open(delivery), "the gate", seconds=BLOCK_SECONDS)
    pool.release(held)
    traces.record("ended", delivery, lease_lost=delivery.lease_lost)


@handler("relay")
def relay(delivery: Delivery) -> None:
    """Publish a message to another queue."""
    traces.record("started", delivery)
    publish("note", {"n": delivery.payload["n"]}, group="relayed", queue=delivery.payload["to"])
    traces.record("ended", delivery)


@handler("republish")
def republish(delivery: Delivery) -> None:
    """Keep the queue busy by republishing the message until the gate file exists."""
    if not is_gate_open(delivery):
        to = delivery.payload["to"]
        publish("republish", {"to": to}, group=delivery.group, queue=to)
    traces.record("ended", delivery)


@handler("read_input")
def read_input(delivery: Delivery) -> None:
    """Record the contents of standard input."""
    traces.record("ended", delivery, read=sys.stdin.read())


@handler("parent")
def parent(delivery: Delivery) -> None:
    """Fork or spawn a subprocess and wait for it to exit."""
    starters = {"fork": fork, "program": start_program}
    wait_for_end = starters[delivery.payload["by"]](delivery)
    traces.record("ended", delivery, exit_code=wait_for_end())


def fork(delivery: Delivery) -> Callable[[], int | None]:
    """Fork an idle process and return a function that waits for it."""

    def idle() -> None:
        traces.record("child", delivery)
        for _ in range(int(BLOCK_SECONDS * 10)):  # See start_program().
            time.sleep(0.1)

    process = multiprocessing.get_context("fork").Process(target=idle)
    process.start()

    def wait() -> int | None:
        process.join()
        return process.exitcode

    return wait


def start_program(delivery: Delivery) -> Callable[[], int]:
    """Spawn an idle program and return a function that waits for it."""
    # A signal that arrives just before a sleep starts is only handled when that sleep ends.
    steps = int(BLOCK_SECONDS * 10)
    program = f"import time\nprint(flush=True)\nfor _ in range({steps}): time.sleep(0.1)"
    process = subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE)
    assert process.stdout is not None
    process.stdout.readline()
    traces.record("child", delivery, child_pid=process.pid)
    return process.wait


# Failing handlers -------------------------------------------------------------------------


def should_fail(delivery: Delivery) -> bool:
    """Return whether this attempt should fail.

    The first `times` attempts fail. If `times` isn't set, every attempt fails.
    """
    return bool(delivery.attempt <= delivery.payload.get("times", sys.maxsize))


@handler("fail")
def fail(delivery: Delivery) -> None:
    """Raise an error."""
    traces.record("started", delivery)
    if should_fail(delivery):
        raise RuntimeError("simulated failure")
    traces.record("ended", delivery)


@handler("fail.async")
async def fail_async(delivery: Delivery) -> None:
    """Raise an error on the event loop."""
    traces.record("started", delivery)
    await asyncio.sleep(0)
    if should_fail(delivery):
        raise RuntimeError("simulated failure")
    traces.record("ended", delivery)


@handler("recover")
def recover(delivery: Delivery) -> None:
    """Fail until the test creates the gate file."""
    traces.record("started", delivery)
    if not is_gate_open(delivery):
        raise RuntimeError("simulated failure")
    traces.record("ended", delivery)


@handler("fail.briefly", max_attempts=1000, max_block=0.5)
def fail_briefly(delivery: Delivery) -> None:
    """Fail on every attempt, so that the handler's `max_block` limit is exceeded."""
    fail.function(delivery)


@handler("steer.slowly", backoff=(3600, 3600))
def raise_with_long_backoff(delivery: Delivery) -> None:
    """Raise the exception named in the payload, with a one-hour backoff."""
    raise_requested.function(delivery)


def raise_named(delivery: Delivery) -> None:
    """Raise the exception named in the payload until the test creates the gate file."""
    traces.record("started", delivery)
    errors = {"value": UnicodeError, "os": TimeoutError, "key": KeyError}
    if delivery.payload.get("error") and not is_gate_open(delivery):
        raise errors[delivery.payload["error"]]("simulated failure")
    traces.record("ended", delivery)


BY_ERROR: Any = {
    ValueError: "dead_letter",
    OSError: {"max_attempts": 3, "on_exhausted": "dead_letter_group"},
    KeyError: "retry",
}


@handler("fail.by_class", on_error=BY_ERROR)
def fail_by_class(delivery: Delivery) -> None:
    """Raise an exception whose class determines the failure policy."""
    raise_named(delivery)


@handler("steer")
def raise_requested(delivery: Delivery) -> None:
    """Raise the exception named in the payload."""
    traces.record("started", delivery)
    if should_fail(delivery):
        raise build_exception(delivery.payload)
    traces.record("ended", delivery)


@handler("steer.async")
async def raise_requested_async(delivery: Delivery) -> None:
    traces.record("started", delivery)
    if should_fail(delivery):
        raise build_exception(delivery.payload)
    traces.record("ended", delivery)


class Unprintable(Exception):
    """An exception whose `__str__` raises."""

    def __str__(self) -> str:
        raise ValueError("cannot be formatted")


def build_exception(payload: dict[str, Any]) -> BaseException:
    """Return the exception named in the payload."""
    kinds: dict[str, Callable[[], BaseException]] = {
        "plain": lambda: RuntimeError("simulated failure"),
        "exit": lambda: SystemExit(3),
        "reject": lambda: Reject("no such order"),
        "retry": lambda: Retry(delay=payload.get("delay")),
        "cancelled": lambda: asyncio.CancelledError("from inside"),
        "interrupt": KeyboardInterrupt,
        "unprintable": Unprintable,
        "too_long": lambda: Retry(delay=1e12),
        "naive": lambda: Snooze(datetime.datetime(2100, 1, 1)),  # noqa: DTZ001 - deliberately naive
        "no_reason": lambda: Reject(None),  # type: ignore[arg-type] # deliberately invalid
    }
    return kinds[payload["error"]]()


def fail_then_snooze(delivery: Delivery) -> None:
    """Fail `failures` times, then snooze until the test creates the gate file."""
    if delivery.attempt <= delivery.payload.get("failures", 0):
        raise RuntimeError("simulated failure")
    if not is_gate_open(delivery):
        raise Snooze(delivery.payload.get("seconds", 0.05))


@handler("snooze")
def snooze(delivery: Delivery) -> None:
    traces.record("started", delivery)
    fail_then_snooze(delivery)
    traces.record("ended", delivery)


@handler("snooze.async")
async def snooze_async(delivery: Delivery) -> None:
    traces.record("started", delivery)
    await asyncio.sleep(0)
    fail_then_snooze(delivery)
    traces.record("ended", delivery)


@handler("crash")
def crash(delivery: Delivery) -> None:
    """Kill the process.

    On the first delivery, wait for other handlers to start before killing it. The payload's
    `neighbours` field gives the number of handlers to wait for.
    """
    traces.record("started", delivery)
    if delivery.crashes == 0:
        traces.wait_for("started", delivery.payload.get("neighbours", 0), topic="gate")
    os.kill(os.getpid(), signal.SIGKILL)


@handler("crash.once")
def crash_once(delivery: Delivery) -> None:
    """Kill the process on the first delivery."""
    traces.record("started", delivery)
    if delivery.crashes == 0:
        os.kill(os.getpid(), signal.SIGKILL)
    traces.record("ended", delivery)


@handler("exit.once")
def exit_once(delivery: Delivery) -> None:
    """Exit the process with code 0 on the first delivery."""
    traces.record("started", delivery)
    if delivery.crashes == 0:
        os._exit(0)
    traces.record("ended", delivery)


@handler("end_loop")
async def end_loop(delivery: Delivery) -> None:
    """Stop the shared event loop on the first delivery."""
    traces.record("started", delivery)
    if delivery.crashes == 0:
        if delivery.payload["by"] == "stopping":
            asyncio.get_running_loop().stop()
        else:
            _background.add(asyncio.create_task(exit_in_background()))
        await asyncio.Event().wait()
    traces.record("ended", delivery)


_background: set[asyncio.Task[None]] = set()


async def exit_in_background() -> None:
    raise SystemExit(0)


def fork_and_wait(delivery: Delivery) -> int | None:
    """Fork a child that returns, raises an error or exits.

    In the parent process, wait for the child and return its exit code.
    """
    child = os.fork()
    if child:
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    if delivery.payload["by"] == "raising":
        raise RuntimeError("error in the child")
    if delivery.payload["by"] == "exiting":
        sys.exit(3)
    return None


@handler("return_from_fork")
def return_from_fork(delivery: Delivery) -> None:
    """Fork, and let the child return from the handler."""
    traces.record("started", delivery)
    if (code := fork_and_wait(delivery)) is not None:
        traces.record("ended", delivery, code=code)


@handler("return_from_fork.async")
async def return_from_fork_async(delivery: Delivery) -> None:
    traces.record("started", delivery)
    if (code := fork_and_wait(delivery)) is not None:
        traces.record("ended", delivery, code=code)


@handler("overrun", timeout=1)
def overrun(delivery: Delivery) -> None:
    """Time out on the first delivery."""
    traces.record("started", delivery)
    if delivery.crashes == 0:
        time.sleep(BLOCK_SECONDS)
    traces.record("ended", delivery)


@handler("overrun.async", timeout=1)
async def overrun_async(delivery: Delivery) -> None:
    traces.record("started", delivery)
    if delivery.crashes == 0:
        await asyncio.sleep(BLOCK_SECONDS)
    traces.record("ended", delivery)


@handler("freeze")
def freeze(delivery: Delivery) -> None:
    """Sleep `times` times while holding the GIL. Release the GIL briefly between sleeps."""
    traces.record("started", delivery)
    for _ in range(delivery.payload.get("times", 1)):
        ctypes.PyDLL(None).sleep(delivery.payload["seconds"])
        time.sleep(0.01)
    traces.record("ended", delivery, lease_lost=delivery.lease_lost)


# With a database -----------------------------------------------------------------------------


def query(sql: str) -> Any:
    """Run a query and return the first value of its result."""
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchone()[0]


def write_note() -> None:
    """Insert a row."""
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO notes (n) VALUES (1)")


def leave_open(delivery: Delivery) -> None:
    """Leave a transaction open with an uncommitted row."""
    transaction.atomic().__enter__()
    write_note()
    traces.record("ended", delivery)


def autocommit_off(delivery: Delivery) -> None:
    """Turn autocommit off, write a row and return without committing."""
    transaction.set_autocommit(False)
    write_note()
    traces.record("ended", delivery)


def fail_in_transaction(delivery: Delivery) -> None:
    """Fail inside a manually entered atomic block."""
    transaction.atomic().__enter__()
    write_note()
    query("SELECT n FROM no_such_table")


def record_state(delivery: Delivery) -> None:
    """Record the connection's transaction state and the row count."""
    traces.record(
        "ended",
        delivery,
        in_transaction=connection.in_atomic_block,
        autocommit=connection.get_autocommit(),
        rows=query("SELECT COUNT(*) FROM notes"),
    )


def record_connection(delivery: Delivery) -> None:
    """Record whether a connection was already open, then open one."""
    was_connected = connection.connection is not None
    query("SELECT COUNT(*) FROM notes")
    traces.record("ended", delivery, was_connected=was_connected)


def record_session(delivery: Delivery) -> None:
    """Record the PostgreSQL backend pid."""
    traces.record("ended", delivery, session=query("SELECT pg_backend_pid()"))


def write_at_gate(delivery: Delivery) -> None:
    """Insert a row, and keep the transaction open until the gate file exists."""
    with transaction.atomic():
        write_note()
        session = query("SELECT pg_backend_pid()")
        traces.record("started", delivery, session=session)
        wait_until(lambda: is_gate_open(delivery), "the gate", seconds=BLOCK_SECONDS)
        query("SELECT COUNT(*) FROM notes")
    traces.record("ended", delivery, session=session)


def register_sync_and_async(topic: str, function: Callable[[Delivery], None]) -> None:
    """Register a function as both a sync and an async handler."""

    async def async_wrapper(delivery: Delivery) -> None:
        await sync_to_async(function)(delivery)

    async_wrapper.__qualname__ = f"{function.__qualname__}_async_wrapper"
    handler(topic)(function)
    handler(f"{topic}.async")(async_wrapper)


register_sync_and_async("database.leave_open", leave_open)
register_sync_and_async("database.autocommit_off", autocommit_off)
register_sync_and_async("database.break", fail_in_transaction)
register_sync_and_async("database.state", record_state)
register_sync_and_async("database.connections", record_connection)
register_sync_and_async("database.identify", record_session)
register_sync_and_async("database.write_at_gate", write_at_gate)


# Signal receivers -------------------------------------------------------------------------


def make_receiver(event: str) -> Any:
    """Return a receiver that records the signal's arguments as a trace."""

    def receiver(sender: Any, signal: Any, delivery: Any = None, **arguments: Any) -> None:
        plain = {
            name: value if isinstance(value, int | float | str | None) else repr(value)
            for name, value in arguments.items()
        }
        sender_name = getattr(sender, "topic", None) or getattr(sender, "__name__", repr(sender))
        names = sorted(arguments) + ["delivery"] * (delivery is not None)
        traces.record(event, delivery, sender=sender_name, arguments=names, **plain)

    return receiver


RECEIVERS = {
    name: make_receiver(name)
    for name in (
        "message_published",
        "message_started",
        "message_succeeded",
        "message_failed",
        "message_expired",
        "message_dead",
        "group_halted",
        "lease_lost",
        "data_lost",
        "worker_started",
        "worker_stopping",
        "worker_stopped",
    )
}
for signal_name, signal_receiver in RECEIVERS.items():
    getattr(signals, signal_name).connect(signal_receiver)
