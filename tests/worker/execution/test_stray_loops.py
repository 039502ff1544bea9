"""Tests for sync code that leaves an event loop running, as Playwright does without `stop()`."""

from __future__ import annotations

from typing import Any

import pytest
from django.db import connection

from tests import settings as suite
from tests.worker.databases import SQLite, as_default, migrate_outbox
from tests.worker.harness import WorkerHarness

pytestmark = pytest.mark.skipif(not hasattr(suite, "TASKS"), reason="requires the Tasks framework")

HANDLERS = """
import asyncio
import contextlib

from asgiref.sync import sync_to_async
from django.db import connection, transaction
from django.dispatch import receiver

from groupqueue import handler, signals
from groupqueue.tasks import compat, task
from tests.worker.project.handlers import gate, traces

def start_loop():
    asyncio._set_running_loop(asyncio.new_event_loop())

def stop_loop():
    assert asyncio.get_running_loop()
    asyncio._set_running_loop(None)

def write(name):
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO effects VALUES (%s)", [name])

def leave(_delivery=None):
    traces.record("left")
    write("culprit")
    start_loop()

async def aleave(_delivery=None):
    await sync_to_async(leave)()

for once in (False, True):
    handler(f"sync-{once}", once=once)(leave)
    handler(f"async-{once}", once=once)(aleave)
handler("batch", batch=2)(leave)

@task(group="g")
def job(): leave()

@task(group="g", once=True)
def once_job(): leave()

@task(group="g")
async def async_job(): await aleave()

@receiver(compat.task_finished)
def query_after_task(**_):
    connection.cursor().close()

@handler("enqueue")
def enqueue(delivery):
    globals()[delivery.payload["task"]].using(queue_name=delivery.queue).enqueue()
    for _ in range(2):
        later.publish({}, group="g", queue=delivery.queue)

@handler("to-thread")
async def to_thread(delivery):
    await asyncio.to_thread(leave)

@handler("hook", once=True)
def hook(delivery):
    transaction.on_commit(leave)

@handler("receiver")
def with_receiver(delivery): pass

@receiver(signals.message_succeeded)
def leave_in_receiver(delivery, **_):
    if delivery.topic == "receiver":
        leave()

@handler("middleware")
def middleware(delivery): pass

class Middleware:
    required = True
    uses_database = True

    @contextlib.contextmanager
    def handling(self, call):
        topic = call.delivery.topic
        if topic == "wrapped":
            start_loop()
        yield
        if topic == "wrapped":
            stop_loop()
        connection.cursor().close()
        if topic == "middleware":
            leave()

@handler("failing", once=True, on_exhausted="dead_letter")
def failing(delivery):
    leave()
    raise ValueError("no such element")

@handler("later")
def later(delivery):
    write("later")
    traces.record("later", delivery)

@handler("slow")
def slow(delivery):
    gate(delivery)
    write("slow")

@handler("wrapped")
def wrapped(delivery): pass

@handler("tidy")
async def tidy(delivery):
    await sync_to_async(start_loop)()
    await sync_to_async(stop_loop)()

@handler("shared-thread")
def shared_thread(delivery):
    asyncio.run(aleave())
    asyncio.run(sync_to_async(write)("shared"))

@receiver(signals.message_dead)
def leave_in_background(**_):
    traces.record("dead", has_loop=asyncio._get_running_loop() is not None)
    start_loop()
"""


@pytest.fixture
def read_effects(harness: WorkerHarness, tmp_path: Any, django_db_blocker: Any) -> Any:
    """Install the app, and return a function that lists its committed writes."""
    database = SQLite(tmp_path)
    harness.config.databases = {"default": database.settings()}
    harness.config.apps.append("groupqueue.outbox")
    harness.add_app("stray", HANDLERS)
    harness.configure(MAX_ATTEMPTS=1)

    def read() -> list[str]:
        with connection.cursor() as cursor:
            cursor.execute("SELECT name FROM effects")
            return [name for (name,) in cursor.fetchall()]

    with django_db_blocker.unblock(), as_default(database):
        migrate_outbox()
        with connection.cursor() as cursor:
            cursor.execute("CREATE TABLE effects (name text)")
        yield read


def use_middleware(harness: WorkerHarness) -> None:
    """Give the workers the app's middleware, which this process can't import."""
    keys = {"MIDDLEWARE": ["stray.handlers.Middleware"]}
    harness.config.queues[harness.queue] = harness.config.queues[harness.queue] | keys


def extended(*values: object) -> Any:
    return pytest.param(*values, marks=[pytest.mark.long, pytest.mark.extended])


@pytest.mark.parametrize(
    ("culprit", "options"),
    [
        ("once_job", "--concurrency=1"),
        ("async-True", "--concurrency=4"),
        extended("job", "--concurrency=4"),
        extended("async_job", "--concurrency=1"),
        extended("sync-False", "--batch=10"),
        extended("sync-True", "--concurrency=4"),
        extended("async-False", "--batch=10"),
        extended("batch", "--concurrency=1"),
        extended("to-thread", "--concurrency=1"),
        extended("hook", "--concurrency=1"),
        extended("receiver", "--concurrency=1"),
        extended("middleware", "--concurrency=1"),
    ],
)
def test_call_that_leaves_a_loop_running_harms_no_other(
    harness: WorkerHarness, read_effects: Any, culprit: str, options: str
) -> None:
    if culprit.endswith("job"):
        harness.publish("enqueue", task=culprit)
    else:
        for topic in (culprit, "later", "later"):
            harness.publish(topic)
    if culprit in ("receiver", "middleware"):
        use_middleware(harness)

    worker = harness.start_worker("--burst", options)

    assert worker.wait() == 0
    assert read_effects() == ["culprit", "later", "later"]
    [left] = harness.traces.all("left")
    for trace in harness.traces.all("later"):
        assert (trace.attempt, trace.crashes) == (1, 0)
        assert trace.pid != left.pid
    assert worker.log.count(f"{culprit} left an event loop running") == 1
    assert "died" not in worker.log


@pytest.mark.long
def test_failing_call_keeps_its_error_and_is_rolled_back(
    harness: WorkerHarness, read_effects: Any
) -> None:
    for topic in ("failing", "failing", "later"):
        harness.publish(topic)

    assert harness.start_worker("--burst").wait() == 0

    assert read_effects() == ["later"]
    assert [letter["error"] for letter in harness.dead_letters()] == [
        "ValueError: no such element"
    ] * 2


@pytest.mark.long
def test_running_calls_finish_while_processes_are_replaced(
    harness: WorkerHarness, read_effects: Any
) -> None:
    harness.publish("slow", group="slow")
    worker = harness.start_worker("--concurrency=2")
    harness.wait_for_started()

    # The second process can't be retired in turn, because the first is still draining.
    for topic in ("sync-False", "sync-False", "later"):
        harness.publish(topic)
    harness.traces.wait_for("later")
    harness.open_gate()
    harness.wait_until_drained()

    assert read_effects() == ["culprit", "culprit", "later", "slow"]
    assert len(harness.traces.all("started")) == 1
    assert "died" not in worker.stop().log


@pytest.mark.long
def test_loop_that_is_stopped_within_the_call_is_left_alone(
    harness: WorkerHarness, read_effects: Any
) -> None:
    for topic in ("wrapped", "tidy", "later"):
        harness.publish(topic)
    use_middleware(harness)

    worker = harness.start_worker("--burst")

    assert worker.wait() == 0
    assert read_effects() == ["later"]
    assert "left an event loop" not in worker.log


@pytest.mark.long
def test_loops_in_shared_threads_are_detached_without_recycling(
    harness: WorkerHarness, read_effects: Any
) -> None:
    harness.configure(ON_EXHAUSTED="dead_letter")
    harness.publish("shared-thread")
    for _ in range(2):
        harness.publish("enqueue", task="missing")

    worker = harness.start_worker("--burst")

    assert worker.wait() == 0
    assert read_effects() == ["culprit", "shared"]
    assert [trace.has_loop for trace in harness.traces.all("dead")] == [False, False]
    assert "replacing" not in worker.log


@pytest.mark.long
def test_loop_from_startup_causes_a_warning(harness: WorkerHarness, read_effects: Any) -> None:
    source = "from groupqueue import signals\nfrom stray.handlers import start_loop\n"
    source += "signals.worker_started.connect(lambda **_: start_loop(), weak=False)"
    harness.add_app("early", source)
    harness.publish("wrapped")

    worker = harness.start_worker("--burst", "--concurrency=1")

    assert worker.wait() == 0
    assert harness.backlog() == 0
    assert "startup code left an event loop running" in worker.log
    assert "replacing" not in worker.log
