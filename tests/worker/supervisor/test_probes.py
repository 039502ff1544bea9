"""Tests for the liveness, readiness and metrics endpoints."""

from __future__ import annotations

import os
import signal
import socket

import pytest

from support.proxy import Proxy
from support.servers import Server, free_port
from tests.worker.harness import WorkerHarness
from tests.worker.supervisor.http_worker import HttpWorker
from tests.worker.traces import wait_until


@pytest.mark.long
def test_redis_outage_fails_readiness_probe_but_not_liveness_probe(
    valkey_harness: WorkerHarness, valkey: Server
) -> None:
    worker = HttpWorker(valkey_harness, "--processes", 2)
    worker.wait_for("/readyz", 200)

    valkey.stop()
    worker.wait_for("/readyz", 503, f"server for {valkey_harness.queue}")
    assert worker.get("/healthz") == (200, "ok\n")

    valkey.start()
    worker.wait_for("/readyz", 200)


def test_busy_worker_fails_readiness_probe_while_cut_off_from_redis(harness: WorkerHarness) -> None:
    harness.config.constants |= {
        "groupqueue.worker.services.heartbeats.HEARTBEAT_SECONDS": 0.1,
        "groupqueue.worker.services.health_reporter.REPORT_SECONDS": 0.05,
    }
    harness.configure(VISIBILITY_TIMEOUT=3600)
    port = harness.client.connection_pool.connection_kwargs["port"]
    with Proxy(port, raw=True) as proxy:
        harness.connect_workers_via(proxy.url)
        harness.publish("gate", "g1")
        worker = HttpWorker(harness, "--concurrency", 1)
        harness.traces.wait_for("started")
        worker.wait_for("/readyz", 200)

        proxy.redirect_to(free_port())
        proxy.disconnect()
        worker.wait_for("/readyz", 503, f"server for {harness.queue}")
        assert worker.get("/healthz").status == 200

        proxy.redirect_to(port)
        proxy.disconnect()
        worker.wait_for("/readyz", 200)
        harness.open_gate()
        worker.worker.signal()
        worker.worker.wait()


@pytest.mark.long
@pytest.mark.parametrize(
    ("fault", "text"), [("sys.exit()", "has died"), ("time.sleep(600)", "has been stalled")]
)
@pytest.mark.failure_mode(row=44)
def test_failed_relay_fails_liveness_probe(harness: WorkerHarness, fault: str, text: str) -> None:
    harness.config.constants["groupqueue.worker.services.health_reporter.MAX_STALL_SECONDS"] = 0.5
    harness.configure(OUTBOX=True)
    harness.config.apps.append("groupqueue.outbox")
    source = "import sys, time\nfrom groupqueue.outbox.relay import TableRelay\n"
    harness.add_app("faulty", f"{source}TableRelay.poll = lambda *_, **__: {fault}")

    HttpWorker(harness).wait_for("/healthz", 503, f"the relay thread {text}")


def test_suspended_process_fails_liveness_probe(harness: WorkerHarness) -> None:
    harness.config.constants |= {
        "groupqueue.worker.supervisor.health.REPORT_TIMEOUT_SECONDS": 1,
        "groupqueue.worker.services.health_reporter.REPORT_SECONDS": 0.05,
    }
    worker = HttpWorker(harness)
    worker.wait_for("/readyz", 200)
    [pid] = harness.wait_for_processes()

    os.kill(pid, signal.SIGSTOP)
    try:
        worker.wait_for("/healthz", 503, "process 1: unresponsive")
        assert worker.get("/readyz").status == 503
    finally:
        os.kill(pid, signal.SIGCONT)
    worker.wait_for("/healthz", 200)


@pytest.mark.long
def test_metrics_survive_process_restarts(harness: WorkerHarness) -> None:
    harness.config.constants |= {
        "groupqueue.worker.services.heartbeats.HEARTBEAT_SECONDS": 0.1,
        "groupqueue.worker.services.health_reporter.REPORT_SECONDS": 0.05,
    }
    worker = HttpWorker(harness)
    labels = f'{{queue="{harness.queue}",topic="%s"}}'
    handled = f"groupqueue_worker_handled_messages_total{labels}"
    harness.publish_numbered("note", ["g1"], 3)
    worker.wait_for("/metrics", 200, handled % "note" + " 3.0")
    [pid] = harness.wait_for_processes()
    harness.kill(pid)
    harness.wait_for_processes(2)

    harness.publish("note", "g2")
    harness.publish("gate", "g3")

    worker.wait_for("/metrics", 200, handled % "note" + " 4.0")
    longest = f"groupqueue_worker_longest_running_seconds{labels}"
    assert "g3" not in worker.wait_for("/metrics", 200, longest % "gate")


def test_port_in_use_is_an_error(harness: WorkerHarness) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        worker = harness.start_worker("--http", f"127.0.0.1:{port}")

        assert worker.wait() == 1

    worker.wait_for_logged(f"CommandError: argument --http: 127.0.0.1:{port}: Address already in")
    assert harness.traces.all("worker_started") == []


NEEDS_DATABASE = """
import sys
from groupqueue import handler
from tests.worker.project.handlers import is_open, traces

assert not hasattr(sys, "has_run"), "like a metric, this can't be registered twice"
sys.has_run = True

@handler("shop.import")
def handle(delivery):
    traces.record("shop.import")

if not is_open("database"):
    raise OSError("the database is starting")
"""


@pytest.mark.long
def test_worker_is_not_ready_until_a_retry_has_imported_its_tasks(harness: WorkerHarness) -> None:
    harness.config.constants["groupqueue.worker.supervisor.recycler.MAX_IMPORT_RETRY_SECONDS"] = 0.5
    harness.add_app("shop", "").with_name("tasks.py").write_text(NEEDS_DATABASE)
    harness.add_app("legacy", "").with_name("tasks.py").write_text("raise OSError('Celery')")
    harness.publish("shop.import", "waiting")
    harness.publish("note", "other")
    worker = HttpWorker(harness)
    worker.wait_for("/readyz", 503, "could not import shop.tasks")

    def has_retried_twice() -> bool:
        assert worker.get("/readyz") == (503, "process 1: could not import shop.tasks\n")
        assert worker.get("/healthz").status == 200
        return len(harness.traces.all("worker_started")) > 2

    wait_until(has_retried_twice, "two retries")
    harness.traces.wait_for("message_succeeded", group="other")
    harness.open_gate("database")

    harness.traces.wait_for("shop.import")
    worker.wait_for("/readyz", 200)
    worker.worker.signal()
    assert worker.worker.wait() == 0
    assert "0 restarts" in worker.worker.printed
