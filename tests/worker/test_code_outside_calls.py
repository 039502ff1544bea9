"""Tests that forks, leftover tasks, receivers and middleware can't break the worker."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from groupqueue.worker.execution.connection_limits import CONNECTIONS_PER_CALL
from groupqueue.worker.execution.sync_to_async_threads import THREADS_PER_CALL
from tests.worker.databases import PostgreSQL, as_default, migrate_outbox, requires_postgresql
from tests.worker.harness import WorkerHarness
from tests.worker.supervisor.http_worker import HttpWorker
from tests.worker.traces import wait_until

APP = "tests.worker.bystanders"
STALL = "groupqueue.worker.execution.connection_limits.STALL_SECONDS"

BLOCKED_SCHEDULER = """
from groupqueue import handler
from groupqueue.worker.services import periodic_scheduler
from tests.worker.bystanders.handlers import hang

# Publishing middleware runs in this function.
periodic_scheduler.build_tick_envelope = lambda *_: hang("scheduler")


@handler("tick", every="1000d", queue="{queue}")
def tick(delivery):
    pass
"""

BLOCKED_LOGGING = """
import logging

from groupqueue.exceptions import ServerUnavailable
from groupqueue.transport.redis import RedisTransport
from tests.worker.bystanders.handlers import hang

renew = RedisTransport.renew


def fail_once(*arguments, **options):
    RedisTransport.renew = renew
    raise ServerUnavailable("simulated outage")


def block(record):
    if record.msg.startswith("Cannot reach"):
        hang("logging")
    return True


RedisTransport.renew = fail_once
logging.getLogger("groupqueue.worker").addFilter(block)
"""

SLOW_RECEIVER = """
import time

from groupqueue import signals
from tests.worker.project.handlers import traces


def receive(**_):
    time.sleep({seconds})
    traces.record("received")


signals.worker_stopping.connect(receive)
signals.worker_stopped.connect(receive)
"""


@pytest.fixture(scope="module")
def database(django_db_setup: None, django_db_blocker: Any) -> Iterator[PostgreSQL]:
    database = PostgreSQL()
    with django_db_blocker.unblock(), as_default(database):
        migrate_outbox()
    yield database
    database.drop()


@pytest.fixture(scope="module")
def shared(database: PostgreSQL, shared_harness: WorkerHarness) -> WorkerHarness:
    """A running worker with persistent connections."""
    settings = database.settings(CONN_MAX_AGE=None)
    shared_harness.config.databases["default"] = settings
    shared_harness.config.apps += [APP, "groupqueue.outbox"]
    shared_harness.start_worker("--concurrency", 2)
    return shared_harness


@requires_postgresql
@pytest.mark.parametrize("topic", ["fork", "fork.async"])
@pytest.mark.parametrize("nested", [False, True])
def test_forked_child_that_exits_leaves_the_transaction_alone(
    shared: WorkerHarness, database: PostgreSQL, group: str, topic: str, *, nested: bool
) -> None:
    notes, forks = database.count_notes(), len(shared.traces.all("forked"))

    shared.publish(topic, group, nested=nested)
    shared.publish("note", group)

    shared.wait_for_ended(group=group)
    assert [trace.code for trace in shared.traces.all("forked")[forks:]] == [3]
    assert database.count_notes() - notes == 3


@requires_postgresql
@pytest.mark.parametrize(
    ("topic", "event"),
    [
        ("validator", "validator"),
        ("thread", "thread"),
        ("halt", "receiver"),
        ("own_loop", "own_loop"),
        ("own_loop.thread", "own_loop.thread"),
    ],
)
def test_broken_connection_is_discarded_before_project_code_runs(
    shared: WorkerHarness, database: PostgreSQL, group: str, topic: str, event: str
) -> None:
    for number in range(1, 4):
        shared.publish(topic, f"{group}-{number}")
        trace = shared.traces.wait_for(event, number)[-1]
        database.terminate_session(trace.session)

    probe = shared.wait_for_probe(group)
    if topic != "halt":
        assert not shared.traces.before(probe, "message_failed", topic=topic)


@requires_postgresql
def test_connection_limit_does_not_deadlock_threads_that_wait_for_each_other(
    harness: WorkerHarness, database: PostgreSQL
) -> None:
    harness.config.databases["default"] = database.settings(CONN_MAX_AGE=None)
    harness.config.apps += [APP]
    harness.config.constants[STALL] = 0.01
    harness.publish("lock.connections")

    harness.start_worker()

    [ended] = harness.wait_for_ended()
    assert len(harness.traces.before(ended, "locked")) == THREADS_PER_CALL


@requires_postgresql
def test_threads_have_few_connections_and_a_neighbour_gets_its_own(
    harness: WorkerHarness, database: PostgreSQL
) -> None:
    harness.config.databases["default"] = database.settings(CONN_MAX_AGE=None)
    harness.config.apps += [APP]
    harness.config.constants[STALL] = 3600
    harness.publish("fill.connections", "neighbour")
    harness.start_worker("--concurrency", 2)
    harness.traces.wait_for("connected", 2 + CONNECTIONS_PER_CALL)

    harness.publish("thread", "healthy")

    [healthy] = harness.traces.wait_for("thread")
    assert len(harness.traces.before(healthy, "connected")) == 2 + CONNECTIONS_PER_CALL
    harness.open_gate("connections")
    [ended] = harness.wait_for_ended(group="neighbour")
    sessions = [trace.session for trace in harness.traces.before(ended, "connected")]
    wait_until(lambda: database.count_sessions(sessions) == 2, "the other connections to close")


def test_call_does_not_wait_for_a_neighbours_work_in_the_default_executor(
    harness: WorkerHarness,
) -> None:
    harness.config.apps += [APP]
    harness.publish("fill", "neighbour")
    harness.start_worker("--concurrency", 2)
    harness.traces.wait_for("hanging", THREADS_PER_CALL)

    harness.publish("brief", "healthy")

    harness.wait_for_ended(group="healthy")
    assert len(harness.traces.all("hanging")) == THREADS_PER_CALL
    harness.open_gate("fill")
    harness.wait_for_ended(group="neighbour")


@pytest.mark.long
def test_leftover_task_that_blocks_the_loop_fails_the_probe_and_is_not_charged_to_a_call(
    harness: WorkerHarness,
) -> None:
    harness.config.apps += [APP]
    harness.config.constants |= {
        "groupqueue.worker.watchdog.GRACE_SECONDS": 0.1,
        "groupqueue.worker.services.health_reporter.MAX_STALL_SECONDS": 0.2,
        "groupqueue.worker.services.health_reporter.REPORT_SECONDS": 0.05,
    }
    harness.publish("leave_blocker")
    http = HttpWorker(harness)
    harness.wait_until_drained()
    harness.open_gate("start")
    [blocker] = harness.traces.wait_for("hanging")
    http.wait_for("/healthz", 503, "the event loop has been blocked")

    harness.publish("brief")

    ended = harness.wait_for_ended()[0]
    assert (ended.deliveries, ended.crashes) == (1, 0)
    assert ended.pid != blocker.pid
    http.worker.wait_for_logged('hang("blocker")')


@pytest.mark.long
@pytest.mark.parametrize("source", [BLOCKED_SCHEDULER, BLOCKED_LOGGING], ids=["tick", "logging"])
def test_blocked_project_code_does_not_delay_renewals(harness: WorkerHarness, source: str) -> None:
    harness.config.apps += [APP]
    harness.add_app("blocking", source.replace("{queue}", harness.queue))
    harness.publish("gate")
    harness.start_worker()
    harness.wait_for_started()
    harness.traces.wait_for("hanging")

    harness.wait_for_renewal()


def test_graceful_exit_delivers_every_queued_signal(harness: WorkerHarness) -> None:
    harness.config.constants["groupqueue.worker.shutdown.SIGNAL_FLUSH_SECONDS"] = 0
    harness.add_app("slow", SLOW_RECEIVER.format(seconds=0.3))

    assert harness.start_worker("--burst").wait() == 0

    assert len(harness.traces.all("received")) == 2


@pytest.mark.long
def test_shutdown_timeout_limits_the_wait_for_receivers(harness: WorkerHarness) -> None:
    harness.add_app("slow", SLOW_RECEIVER.format(seconds=3600))

    assert harness.start_worker("--burst", "--shutdown-timeout", 1.5).wait() == 0
