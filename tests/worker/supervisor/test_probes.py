"""Do probes learn whether a worker is alive and ready, and Prometheus what it does?"""

from __future__ import annotations

import os
import signal
import socket
import urllib.error
import urllib.request
from typing import NamedTuple

from tests.servers import Server, free_port
from tests.worker.harness import WorkerHarness
from tests.worker.traces import wait_until


class HttpResponse(NamedTuple):
    """What came back."""

    status: int
    text: str


class Probed:
    """A worker that answers on a port."""

    def __init__(self, harness: WorkerHarness, *options: object) -> None:
        self.port = free_port()
        self.worker = harness.start_worker("--http", f"127.0.0.1:{self.port}", *options)

    def get(self, path: str) -> HttpResponse:
        """Ask for a path; status 0 while nothing listens there."""
        try:
            url = f"http://127.0.0.1:{self.port}{path}"
            with urllib.request.urlopen(url, timeout=30) as response:
                return HttpResponse(response.status, response.read().decode())
        except urllib.error.HTTPError as error:
            return HttpResponse(error.code, error.read().decode())
        except urllib.error.URLError:
            return HttpResponse(0, "")

    def wait_for(self, path: str, status: int, text: str = "") -> None:
        """Return once a path answers so."""

        def answers() -> bool:
            answer = self.get(path)
            return answer.status == status and text in answer.text

        wait_until(answers, f"{status} {text!r} at {path}")


def test_a_worker_is_alive_without_redis_but_ready_only_while_it_can_claim(
    valkey_stage: WorkerHarness, valkey: Server
) -> None:
    probed = Probed(valkey_stage, "--processes", 2)
    probed.wait_for("/readyz", 200)

    valkey.stop()
    probed.wait_for("/readyz", 503, f"no answer from the server of {valkey_stage.queue}")
    assert probed.get("/healthz") == (200, "ok\n")

    valkey.start()
    probed.wait_for("/readyz", 200)


def test_a_process_that_stands_still_makes_the_worker_dead(harness: WorkerHarness) -> None:
    harness.config.constants |= {
        "groupqueue.worker.supervisor.health.LONGEST_SILENCE_SECONDS": 1,
        "groupqueue.worker.services.liveness.PULSE_SECONDS": 0.05,
    }
    probed = Probed(harness)
    probed.wait_for("/readyz", 200)
    [pid] = harness.wait_for_processes()

    os.kill(pid, signal.SIGSTOP)
    try:
        probed.wait_for("/healthz", 503, "process 1: silent for ")
        assert probed.get("/readyz").status == 503
    finally:
        os.kill(pid, signal.SIGCONT)
    probed.wait_for("/healthz", 200)


def test_metrics_add_up_over_processes_that_come_and_go(harness: WorkerHarness) -> None:
    harness.config.constants |= {
        "groupqueue.worker.services.heartbeats.HEARTBEAT_SECONDS": 0.1,
        "groupqueue.worker.services.liveness.PULSE_SECONDS": 0.05,
    }
    probed = Probed(harness)
    labels = f'{{queue="{harness.queue}",topic="%s"}}'
    handled = f"groupqueue_worker_handled_messages_total{labels}"
    harness.publish_numbered("note", ["g1"], 3)
    probed.wait_for("/metrics", 200, handled % "note" + " 3.0")
    [pid] = harness.wait_for_processes()
    harness.kill(pid)
    harness.wait_for_processes(2)

    harness.publish("note", "g2")
    harness.publish("gate", "g3")

    probed.wait_for("/metrics", 200, handled % "note" + " 4.0")
    longest = f"groupqueue_worker_longest_running_seconds{labels}"
    probed.wait_for("/metrics", 200, longest % "gate")
    assert "g3" not in probed.get("/metrics").text


def test_a_port_that_is_taken_is_refused(harness: WorkerHarness) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        worker = harness.start_worker("--http", f"127.0.0.1:{port}")

        assert worker.wait() == 1

    worker.wait_for_logged(f"CommandError: argument --http: 127.0.0.1:{port}: Address already in")
    assert harness.traces.all("worker_started") == []
