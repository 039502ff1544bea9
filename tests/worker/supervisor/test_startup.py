"""What does a worker check, say and refuse when it starts, and what if it cannot start at all?"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import uuid
from pathlib import Path

import pytest

from tests.servers import Server
from tests.worker.harness import REPOSITORY, WorkerHarness
from tests.worker.traces import wait_until

# Servers that are not as they should be ------------------------------------------------------


def test_failure_26_a_server_that_evicts_keys_is_refused_unless_it_is_asked_for(
    valkey_stage: WorkerHarness,
) -> None:
    valkey_stage.client.config_set("maxmemory-policy", "allkeys-lru")
    valkey_stage.publish("note")

    refused = valkey_stage.start_worker("--burst")
    assert refused.wait() == 1
    assert f"CommandError: queue {valkey_stage.queue!r}: maxmemory-policy is allk" in refused.log
    assert "Set maxmemory-policy to noeviction" in refused.log
    assert "--unsafe-server" in refused.log
    assert valkey_stage.traces.all("worker_started") == []

    unsafe = valkey_stage.start_worker("--burst", "--unsafe-server")
    assert unsafe.wait() == 0
    assert "maxmemory-policy is allkeys-lru" in unsafe.log
    assert len(valkey_stage.traces.all("ended")) == 1


def test_failure_24_a_user_without_a_permission_is_refused_by_its_name(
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
    worker.wait_for_logged("the Redis user may not send hmget for the keys gq:{restricted:0}:*")
    worker.wait_for_logged(f"ACL SETUSER {user} ~gq:* +hmget")
    assert "could lose messages" not in worker.log
    assert harness.traces.all("worker_started") == []


@pytest.mark.parametrize(("noted", "shown"), [(1000, "schema 1000"), ("abc", "schema 'abc'")])
def test_failure_36_a_layout_of_the_keys_that_is_not_known_is_left_alone(
    harness: WorkerHarness, noted: object, shown: str
) -> None:
    harness.client.hset(harness.keys.named("meta"), "schema", noted)
    harness.publish("note")
    worker = harness.start_worker()

    assert worker.wait() == 1
    assert shown in worker.log
    assert "Traceback" not in worker.log
    assert "0 restarts" in worker.printed
    assert harness.traces.all("started") == []


def test_failure_28_a_worker_waits_for_a_server_that_is_down_and_then_works(
    valkey_stage: WorkerHarness, valkey: Server
) -> None:
    valkey_stage.publish_numbered("note", ["g"], 3)
    valkey.stop()
    worker = valkey_stage.start_worker()
    valkey_stage.wait_for_processes()
    worker.wait_for_logged(f"queue {valkey_stage.queue!r} cannot be reached; trying again")
    worker.wait_for_logged("Redis is not available")

    valkey.start()

    assert [trace.n for trace in valkey_stage.wait_for_ended(3)] == [0, 1, 2]
    assert "replaced" not in worker.log


# Processes that do not start --------------------------------------------------------------------


def test_processes_that_never_start_end_the_worker_with_an_error(harness: WorkerHarness) -> None:
    harness.config.broken_children = "exit"
    harness.config.constants["groupqueue.worker.supervisor.main.FAILED_STARTS_TOLERATED"] = 1
    worker = harness.start_worker()

    assert worker.wait() == 1
    worker.wait_for_logged("a worker process died (exit code 3); it is replaced")
    worker.wait_for_logged("CommandError: a worker process died for good; see the log")
    assert "1 restart" in worker.printed


def test_processes_that_start_are_drained_when_another_never_does(harness: WorkerHarness) -> None:
    harness.config.constants["groupqueue.worker.supervisor.main.FAILED_STARTS_TOLERATED"] = 0
    harness.publish("gate")
    worker = harness.start_worker("--processes", 2)
    harness.wait_for_processes(2)
    [started] = harness.wait_for_started()
    harness.config.broken_children = "exit"
    harness.config.write()

    [other] = set(harness.wait_for_processes(2)) - {started.pid}
    os.kill(other, signal.SIGKILL)
    harness.traces.wait_for("worker_stopping")
    harness.open_gate()

    assert worker.wait() == 1
    assert len(harness.traces.all("ended")) == 1


@pytest.mark.parametrize(
    ("failure", "complaint"),
    [
        ("improper", "ImproperlyConfigured"),
        ("handler", "HandlerError"),
        ("setting", "['VISIBILITY_TIMEOUT'] must be"),
    ],
)
def test_a_wrong_configuration_in_a_process_ends_the_worker_at_once(
    harness: WorkerHarness, failure: str, complaint: str
) -> None:
    harness.config.broken_children = failure
    worker = harness.start_worker()

    assert worker.wait() == 1
    assert complaint in worker.log
    worker.wait_for_logged("died for good (exit code 78)")
    assert "0 restarts" in worker.printed


# Code that changes --------------------------------------------------------------------------


def test_when_code_is_edited_handlers_finish_and_a_new_worker_has_the_new_code(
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


def test_ctrl_c_while_edited_code_is_waited_for_ends_the_worker(harness: WorkerHarness) -> None:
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
    """Change the code until the worker notices: its first look is only for what there is."""
    handlers.write_text(EDITED_HANDLER.format(word="edited and longer"))

    def is_noticed() -> bool:
        handlers.touch()
        return bool(harness.traces.all("worker_stopping"))

    wait_until(is_noticed, "the end of the former code")


EDITED_HANDLER = """
from groupqueue import handler
from tests.worker.project.handlers import traces

@handler("edited")
def edited(delivery):
    traces.leave("edited", word={word!r})
"""


def test_a_worker_whose_output_nobody_reads_works_on(harness: WorkerHarness) -> None:
    harness.publish("note")
    reading, writing = os.pipe()
    os.close(reading)
    with os.fdopen(writing, "wb") as unread:
        worker = subprocess.run(
            [sys.executable, "-m", "django", "run_group_workers", harness.queue, "--burst"],
            stdout=unread,
            stderr=subprocess.PIPE,
            cwd=REPOSITORY,
            env={**os.environ, **harness.environment()},
            check=False,
        )

    assert worker.returncode == 0, worker.stderr
    assert b"BrokenPipe" not in worker.stderr
    assert len(harness.traces.all("ended")) == 1
