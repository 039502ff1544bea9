"""Handlers that leave forks, tasks or statements behind, and project code outside calls."""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
import threading
from dataclasses import dataclass

from asgiref.sync import sync_to_async
from django.apps import apps
from django.db import connection, transaction
from django.dispatch import receiver

from groupqueue import Delivery, Reject, handler, signals
from groupqueue.worker.execution.sync_to_async_threads import THREADS_PER_CALL
from tests.worker.project.handlers import BLOCK_SECONDS, async_wait_until, is_open, traces
from tests.worker.traces import wait_until

HAS_INBOX = apps.is_installed("groupqueue.outbox")

_tasks: set[asyncio.Task[None]] = set()


def write(n: int) -> None:
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO notes VALUES (%s)", [n])


def record_session(event: str) -> None:
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid()")
        traces.record(event, session=cursor.fetchone()[0])


def hang(gate: str) -> None:
    traces.record("hanging", gate=gate)
    wait_until(lambda: is_open(gate), "the gate", seconds=BLOCK_SECONDS)


# Forks ------------------------------------------------------------------------------------


def fork_and_exit() -> None:
    if not (child := os.fork()):
        sys.exit(3)
    traces.record("forked", code=os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))


@handler("fork", once=HAS_INBOX)
def fork(delivery: Delivery) -> None:
    write(1)
    with transaction.atomic() if delivery.payload.get("nested") else contextlib.nullcontext():
        write(2)
        fork_and_exit()
    write(3)


@handler("fork.async", once=HAS_INBOX)
async def afork(delivery: Delivery) -> None:
    if delivery.payload.get("nested"):
        await sync_to_async(fork.function)(delivery)
        return
    await sync_to_async(write)(1)
    await sync_to_async(write)(2)
    fork_and_exit()
    await sync_to_async(write)(3)


# Code outside calls -----------------------------------------------------------------------


@handler("halt")
def halt(delivery: Delivery) -> None:
    raise Reject("simulated rejection")


@receiver(signals.group_halted, sender=halt)
def query_in_receiver(**_: object) -> None:
    record_session("receiver")


@dataclass
class Queried:
    def __post_init__(self) -> None:
        record_session("validator")


@handler("validator")
async def query_in_validator(delivery: Delivery[Queried]) -> None:
    pass


@handler("thread")
async def query_in_thread(delivery: Delivery) -> None:
    await asyncio.to_thread(record_session, "thread")


@handler("own_loop")
def query_in_own_loop(delivery: Delivery) -> None:
    asyncio.run(sync_to_async(record_session)("own_loop"))


@handler("own_loop.thread")
async def query_in_a_threads_loop(delivery: Delivery) -> None:
    query = sync_to_async(record_session)("own_loop.thread")
    await asyncio.get_running_loop().run_in_executor(None, asyncio.run, query)


# The event loop ---------------------------------------------------------------------------


@handler("fill")
async def fill_default_executor(delivery: Delivery) -> None:
    await asyncio.gather(*(asyncio.to_thread(hang, "fill") for _ in range(3 * THREADS_PER_CALL)))
    traces.record("ended", delivery)


@handler("fill.connections")
async def fill_connections(delivery: Delivery) -> None:
    def query() -> None:
        record_session("connected")
        hang("connections")

    async def query_in_threads() -> None:
        insensitive = sync_to_async(query, thread_sensitive=False)
        await asyncio.gather(insensitive(), asyncio.to_thread(query))

    await asyncio.gather(*(query_in_threads() for _ in range(10)))
    traces.record("ended", delivery)


@handler("lock.connections")
async def query_under_a_lock(delivery: Delivery) -> None:
    """Each function keeps its connection until all of the others have had the lock."""
    lock = threading.Lock()
    barrier = threading.Barrier(THREADS_PER_CALL)

    def query() -> None:
        with lock:
            record_session("locked")
        barrier.wait()

    await asyncio.gather(*(asyncio.to_thread(query) for _ in range(THREADS_PER_CALL)))
    traces.record("ended", delivery)


@handler("brief", timeout=0.2)
async def use_default_executor(delivery: Delivery) -> None:
    await asyncio.to_thread(traces.record, "ended", delivery)


@handler("leave_blocker")
async def leave_blocker(delivery: Delivery) -> None:
    async def block() -> None:
        await async_wait_until(lambda: is_open("start"))
        hang("blocker")

    _tasks.add(asyncio.create_task(block()))


# Statements -------------------------------------------------------------------------------


@handler("update")
def update(delivery: Delivery) -> None:
    """Wait for the test's lock the first time. After that, count the statements that wait."""
    is_first = not traces.all("started", group=delivery.group)
    traces.record("started", delivery)
    with connection.cursor() as cursor:
        cursor.execute(delivery.payload["update" if is_first else "count"])
        traces.record("ended", delivery, blocked=cursor.fetchone()[0])
