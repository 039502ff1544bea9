"""Tests for startup checks, startup failures and --reload."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import uuid
from pathlib import Path

import pytest

from support.servers import Server
from tests.worker.harness import REPOSITORY, WorkerHarness
from tests.worker.traces import wait_until

# Server checks ----------------------------------------------------------------------------


@pytest.mark.failure_mode(row=26)
def test_worker_rejects_eviction_policy_unless_unsafe_server_option_is_given(
    valkey_harness: WorkerHarness,
) -> None:
    valkey_harness.client.config_set("maxmemory-policy", "allkeys-lru")
    valkey_harness.publish("note")

    rejected = valkey_harness.start_worker("--burst")
    assert rejected.wait() == 1
    assert f"CommandError: queue {valkey_harness.queue!r}: maxmemory-policy is allk" in rejected.log
    assert "Set maxmemory-policy to noeviction" in rejected.log
    assert "--unsafe-server" in rejected.log
    assert valkey_harness.traces.all("worker_started") == []

    unsafe = valkey_harness.start_worker("--burst", "--unsafe-server")
    assert unsafe.wait() == 0
    assert "maxmemory-policy is allkeys-lru" in unsafe.log
    assert len(valkey_harness.traces.all("ended")) == 1


@pytest.mark.failure_mode(row=24)
def test_missing_acl_permission_is_reported(
    harness: WorkerHarness,
) -> None:
    user = f"user-{uuid.uuid4().hex}"
    rules = ("on", ">moonlight", "~gq:*", "+@all", "-hmget")
    harness.client.execute_command("ACL", "SETUSER", user, *rules)
    try:
        _, server = str(harness.config.queues[harness.queue]["CONNECTION"]).split("//")
        harness.add_queue("restricted", CONNECTION=f"redis://{user}:moonlight@{server}")
        worker = harness.start_worker("--unsafe-server", queues=["restricted"])

        assert worker.wait() == 1
    finally:
        harness.client.acl_deluser(user)
    worker.wait_for_logged("gq:{restricted:0}:*")
    worker.wait_for_logged(f"ACL SETUSER {user} +hmget")
    assert "--unsafe-server" not in worker.log
    assert harness.traces.all("worker_started") == []


@pytest.mark.parametrize(("schema", "expected"), [(1000, "version 1000"), ("abc", "version 'abc'")])
@pytest.mark.failure_mode(row=36)
def test_unknown_schema_version_stops_worker(
    harness: WorkerHarness, schema: object, expected: str
) -> None:
    harness.client.hset(harness.keys.named("meta"), "schema", schema)
    harness.publish("note")
    worker = harness.start_worker()

    assert worker.wait() == 1
    assert expected in worker.log
    assert "Traceback" not in worker.log
    assert "0 restarts" in worker.printed
    assert harness.traces.all("started") == []


@pytest.mark.failure_mode(row=28)
def test_worker_waits_for_server_at_startup(valkey_harness: WorkerHarness, valkey: Server) -> None:
    valkey_harness.publish_numbered("note", ["g"], 3)
    valkey.stop()
    worker = valkey_harness.start_worker()
    valkey_harness.wait_for_processes()
    worker.wait_for_logged(f"Cannot reach queue {valkey_harness.queue!r};")
    worker.wait_for_logged("Redis is not available")

    valkey.start()

    assert [trace.n for trace in valkey_harness.wait_for_ended(3)] == [0, 1, 2]
    assert "restarting" not in worker.stop().log


# Startup failures -------------------------------------------------------------------------


def test_repeated_startup_failures_stop_worker(harness: WorkerHarness) -> None:
    harness.config.child_failure = "exit"
    harness.config.constants["groupqueue.worker.supervisor.main.MAX_FAILED_STARTS"] = 1
    worker = harness.start_worker()

    assert worker.wait() == 1
    worker.wait_for_logged("died (exit code 3); restarting")
    worker.wait_for_logged("CommandError")
    assert "1 restart" in worker.printed


def test_permanent_startup_failure_of_one_process_stops_the_others_gracefully(
    harness: WorkerHarness,
) -> None:
    harness.config.constants["groupqueue.worker.supervisor.main.MAX_FAILED_STARTS"] = 0
    harness.publish("gate")
    worker = harness.start_worker("--processes", 2)
    harness.wait_for_processes(2)
    [started] = harness.wait_for_started()
    harness.config.child_failure = "exit"
    harness.config.write()

    [other] = set(harness.wait_for_processes(2)) - {started.pid}
    os.kill(other, signal.SIGKILL)
    harness.traces.wait_for("worker_stopping")
    harness.open_gate()

    assert worker.wait() == 1
    assert len(harness.traces.all("ended")) == 1


@pytest.mark.parametrize(
    ("failure", "expected"),
    [
        ("improper", "ImproperlyConfigured"),
        ("handler", "HandlerError"),
        ("setting", "['VISIBILITY_TIMEOUT'] must be"),
    ],
)
def test_configuration_error_is_not_retried(
    harness: WorkerHarness, failure: str, expected: str
) -> None:
    harness.config.child_failure = failure
    worker = harness.start_worker()

    assert worker.wait() == 1
    assert expected in worker.log
    worker.wait_for_logged("failed permanently (exit code 78)")
    assert "0 restarts" in worker.printed


# Autoreload -------------------------------------------------------------------------------


@pytest.mark.long
def test_reload_waits_for_running_handlers_and_loads_new_code(
    harness: WorkerHarness,
) -> None:
    handlers = harness.add_app("edited", EDITED_HANDLER.format(word="before"))
    harness.publish("gate")
    worker = harness.start_worker("--reload")
    [started] = harness.wait_for_started()

    edit(harness, handlers)
    harness.open_gate()
    harness.wait_for_processes(2)
    harness.publish("edited")

    [edited] = harness.traces.wait_for("edited")
    assert edited.word == "edited and longer"
    [ended] = harness.traces.all("ended")
    assert (ended.pid, ended.deliveries) == (started.pid, 1)
    worker.signal()
    assert worker.wait() == 0


def test_ctrl_c_cancels_pending_reload(harness: WorkerHarness) -> None:
    handlers = harness.add_app("edited", EDITED_HANDLER.format(word="before"))
    harness.publish("gate")
    worker = harness.start_worker("--reload")
    harness.wait_for_started()
    edit(harness, handlers)

    worker.signal_all(signal.SIGINT)
    harness.open_gate()

    assert worker.wait() == 0
    assert len(harness.traces.all("worker_started")) == 1


def edit(harness: WorkerHarness, handlers: Path) -> None:
    """Touch the file repeatedly until the file watcher reacts.

    One change may not be enough, because the watcher's first scan only records modification times.
    """
    handlers.write_text(EDITED_HANDLER.format(word="edited and longer"))

    def is_noticed() -> bool:
        handlers.touch()
        return bool(harness.traces.all("worker_stopping"))

    wait_until(is_noticed, "the reload to start")


EDITED_HANDLER = """
from groupqueue import handler
from tests.worker.project.handlers import traces

@handler("edited")
def edited(delivery):
    traces.record("edited", word={word!r})
"""


@pytest.mark.long
@pytest.mark.extended
def test_closed_stdout_does_not_stop_worker(harness: WorkerHarness) -> None:
    harness.publish("note")
    read_fd, write_fd = os.pipe()
    os.close(read_fd)
    with os.fdopen(write_fd, "wb") as broken_pipe:
        worker = subprocess.run(
            [sys.executable, "-m", "django", "run_group_workers", harness.queue, "--burst"],
            stdout=broken_pipe,
            stderr=subprocess.PIPE,
            cwd=REPOSITORY,
            env={**os.environ, **harness.environment()},
            check=False,
        )

    assert worker.returncode == 0, worker.stderr
    assert b"BrokenPipe" not in worker.stderr
    assert len(harness.traces.all("ended")) == 1
