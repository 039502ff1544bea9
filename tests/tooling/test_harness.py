"""Tests that the harness refuses racy reads and addresses that no test has set up."""

from __future__ import annotations

import logging
import socket
import threading
from pathlib import Path
from unittest.mock import Mock

import pytest

from groupqueue.common.service_threads import ServiceThread
from support.servers import PORTS, Server, UnsafeRead, free_port, wait_until
from tests import network_guard
from tests.table_rows import row
from tests.worker.fork_server import run_python
from tests.worker.harness import WorkerHarness


def test_running_worker_can_only_be_read_by_waiting(
    default_server: Server, tmp_path: Path, settings: object, request: pytest.FixtureRequest
) -> None:
    harness = WorkerHarness(default_server.url, tmp_path, settings)
    request.addfinalizer(harness.close)
    worker = harness.start_worker()
    probe = harness.wait_for_probe("g")

    for read in (
        lambda: worker.log,
        lambda: worker.printed,
        lambda: harness.traces.all("worker_started"),
        harness.traces.all,
    ):
        assert wait_until(read, "the worker's output")
        with pytest.raises(UnsafeRead):
            read()
    harness.traces.wait_for("message_succeeded")
    assert harness.traces.before(probe, "message_started")
    assert not harness.traces.before(probe, "message_succeeded")

    assert "is stopping" in worker.stop().log
    assert harness.traces.all("worker_stopped")


def test_caplog_can_only_be_waited_for_while_a_background_thread_runs(
    caplog: pytest.LogCaptureFixture,
) -> None:
    stopped = threading.Event()
    thread = ServiceThread("groupqueue-test", stopped.wait)
    thread.start()
    logging.getLogger("groupqueue").warning("Example")

    try:
        wait_until(lambda: "Example" in caplog.text, "the record")
        with pytest.raises(UnsafeRead):
            _ = caplog.text
    finally:
        stopped.set()
        thread.join()

    assert caplog.messages == ["Example"]


def test_unknown_addresses_are_refused_before_the_call() -> None:
    reserved = free_port()
    for family, address in (
        (socket.AF_INET, ("127.0.0.1", PORTS.stop)),
        (socket.AF_INET, ("redis.invalid", reserved)),
        (socket.AF_UNIX, "/nonexistent/redis.sock"),
    ):
        connect = Mock()
        guarded = network_guard.guard(connect, network_guard.check_connection)

        with row(address), pytest.raises(network_guard.Refused):
            guarded(Mock(family=family), address)

        assert (connect.call_count, len(network_guard.take_refusals())) == (0, 1)

    guarded(Mock(family=socket.AF_INET), ("127.0.0.1", reserved))
    assert connect.call_count == 1


def test_guard_covers_the_socket_module_here_and_in_subprocesses() -> None:
    # Even without the guard, these reach nothing: the port is ours, and the flag forbids a lookup.
    with socket.socket() as closed, socket.socket() as client:
        closed.bind(("127.0.0.1", 0))
        port = closed.getsockname()[1]
        with pytest.raises(network_guard.Refused):
            client.connect(("127.0.0.1", port))
    lookup = "socket.getaddrinfo('redis.invalid', 0, flags=socket.AI_NUMERICHOST)"
    run_python("-c", f"import socket, tests.settings; {lookup}", cwd=Path(__file__).parents[2])

    assert network_guard.take_refusals() == [f"127.0.0.1:{port}", "redis.invalid"]
