"""Tests for --max-messages-per-child, --max-memory-per-child and the project's own metrics."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from unittest import mock

import pytest
from django.core.management import CommandError, call_command
from prometheus_client import Counter as CounterMetric
from prometheus_client import Histogram, Summary, values

from groupqueue.worker.options import WorkerOptions
from groupqueue.worker.supervisor import prometheus_multiprocess
from groupqueue.worker.supervisor.child_process import ChildProcess
from groupqueue.worker.supervisor.health import Health
from groupqueue.worker.supervisor.recycler import Recycler
from tests.worker.harness import WorkerHarness
from tests.worker.supervisor.http_worker import HttpWorker

LEAKING = """
from prometheus_client import Counter, Gauge, values
from groupqueue import handler

values.ValueClass = values.get_value_class()  # The fork server may have imported it already.
calls = Counter("shop_calls", "Calls")
live = Gauge("shop_live", "Calls in live processes", multiprocess_mode="livesum")
leaked = []

@handler("leak")
def leak(delivery):
    calls.inc()
    live.inc()
    leaked.append(b"x" * delivery.payload["megabytes"] * 2**20)
"""

THREADED = """
import threading
from groupqueue import handler

@handler("thread")
def start_thread(delivery):
    threading.Thread(target=threading.Event().wait, daemon=False).start()
"""


def test_processes_are_replaced_one_at_a_time() -> None:
    options, start, send = WorkerOptions(queues=()), mock.Mock(), mock.Mock()
    status = {"started": True, "recycle": "limit", "hindrance": ""}
    children = [ChildProcess(n, options, mock.Mock()) for n in range(2)]
    for child in children:
        child.status.update(status)
    first, second = children
    recycler = Recycler(children, start=start, send=send)

    def step() -> list[object]:
        send.reset_mock()
        recycler.step()
        return [call.args for call in send.call_args_list]

    assert step() == [(first, "recycle"), (second, "defer")]
    assert step() == []
    assert Health(children).readiness_errors() == []

    third = children[2]
    third.process = mock.Mock()
    third.status.update(status)
    assert step() == [(second, "recycle"), (third, "defer")]
    children[3].status.has_started = True
    assert step() == []  # The process being replaced is still running.
    first.is_done = True
    assert step() == [(third, "recycle")]
    assert first not in children


def test_metric_files_of_exited_processes_are_merged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PROMETHEUS_MULTIPROC_DIR", str(tmp_path))
    pids = range(1, 5)
    for pid in pids:
        monkeypatch.setattr(values, "ValueClass", values.MultiProcessValue(lambda pid=pid: pid))
        CounterMetric("calls", "Calls", ["parity"], registry=None).labels(pid % 2).inc(pid)
        Histogram("seconds", "Seconds", registry=None).observe(pid)
        Summary("sizes", "Sizes", registry=None).observe(pid)
    before = sorted(prometheus_multiprocess.render().splitlines())

    for pid in pids:
        prometheus_multiprocess.clean_up_process(pid)

    assert 'calls_total{parity="0"} 6.0' in before
    assert sorted(prometheus_multiprocess.render().splitlines()) == before
    assert len(list(tmp_path.iterdir())) == 3


def test_invalid_limits_are_rejected() -> None:
    for size in ("512", "0M", "lots", "5T"):
        with pytest.raises(CommandError, match=f"512M.*'{size}'"):
            call_command("run_group_workers", max_memory_per_child=size)


@pytest.mark.long
@pytest.mark.parametrize("limit", ["--burst", "--max-messages=5"])
def test_recycling_works_with_the_burst_and_max_messages_options(
    harness: WorkerHarness, limit: str
) -> None:
    harness.publish_numbered("note", "ab" if limit != "--burst" else "a", 5)

    worker = harness.start_worker(limit, "--max-messages-per-child=2", "--max-memory-per-child=1M")

    assert worker.wait() == 0
    assert list(Counter(trace.pid for trace in harness.wait_for_ended(5)).values()) == [2, 2, 1]
    assert worker.log.count("Ignoring --max-memory-per-child") == 1
    assert "ERROR" not in worker.log


@pytest.mark.long
def test_shutdown_timeout_applies_to_worker_shutdown_but_not_to_recycling(
    harness: WorkerHarness,
) -> None:
    harness.publish("gate", "finishes")
    harness.publish("gate.async", "interrupted", gate="never")
    worker = harness.start_worker(
        "--concurrency=3", "--max-messages-per-child=1", "--shutdown-timeout=0.001s"
    )
    harness.wait_for_started(2)
    harness.publish("note", "other")
    old, new = harness.wait_for_processes(2)
    harness.publish_numbered("note", ["later"], 3)
    assert {trace.pid for trace in harness.wait_for_ended(3, group="later")} == {new}

    harness.open_gate()
    assert harness.wait_for_ended(group="finishes")[0].pid == old

    worker.signal()
    assert worker.wait() == 0
    assert harness.group("interrupted").deliveries == 0
    assert "ERROR" not in worker.log


@pytest.mark.long
def test_custom_metrics_are_kept_when_a_process_is_recycled_for_its_memory_use(
    harness: WorkerHarness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PROMETHEUS_MULTIPROC_DIR", str(tmp_path))
    harness.add_app("leaking", LEAKING)
    harness.publish("leak", "g", megabytes=200)
    worker = HttpWorker(harness, "--max-memory-per-child=200M")
    harness.wait_for_processes(2)

    harness.publish("leak", "g", megabytes=0)

    worker.wait_for("/metrics", 200, "shop_calls_total 2.0")
    worker.wait_for("/metrics", 200, "shop_live 1.0")
    worker.wait_for("/metrics", 200, "groupqueue_worker_ready 1.0")


@pytest.mark.long
def test_non_daemon_thread_does_not_keep_recycled_process_alive(harness: WorkerHarness) -> None:
    harness.add_app("threaded", THREADED)
    harness.publish("thread")

    harness.start_worker("--max-messages-per-child=1", "--shutdown-timeout=0.001s")

    old, _ = harness.wait_for_processes(2)
    harness.wait_until_reaped(old)
