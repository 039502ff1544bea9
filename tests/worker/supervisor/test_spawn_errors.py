"""Tests for worker processes that the operating system refuses to start."""

from __future__ import annotations

import errno
import signal
import sys
from pathlib import Path
from typing import Any, NoReturn

import pytest

from groupqueue.worker.options import WorkerOptions
from groupqueue.worker.supervisor import main
from groupqueue.worker.supervisor.main import MAX_FAILED_STARTS, Supervisor

OPTIONS = WorkerOptions(queues=("default",))


@pytest.fixture(autouse=True)
def _no_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(main, "BASE_RESTART_SECONDS", 0)


@pytest.fixture
def interpreter(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The supervisor's interpreter, which doesn't exist."""
    path = tmp_path / "python"
    monkeypatch.setattr(sys, "executable", str(path))
    monkeypatch.setattr(sys, "_base_executable", str(path))
    return path


def get_actions(caplog: Any) -> list[str]:
    return [record.action for record in caplog.records if record.levelname == "ERROR"]


@pytest.mark.parametrize("mode", [None, 0o644, 0o755], ids=["deleted", "denied", "truncated"])
def test_worker_exits_if_its_interpreter_cannot_be_run(
    interpreter: Path, caplog: Any, mode: int | None
) -> None:
    if mode:
        interpreter.touch(mode)

    summary = Supervisor(OPTIONS).run(lambda: None)

    assert summary.has_permanent_failure
    assert get_actions(caplog) == ["start_failed"] * MAX_FAILED_STARTS + ["process_given_up"]


@pytest.mark.usefixtures("interpreter")
def test_worker_exits_if_a_recycled_process_cannot_be_replaced() -> None:
    supervisor = Supervisor(OPTIONS)
    [recycled] = supervisor._children
    recycled.is_retiring = True
    recycled.is_done = True

    supervisor._recycler.replace(recycled)
    for _ in range(MAX_FAILED_STARTS):
        supervisor._step()

    assert all(child.is_done for child in supervisor._children)
    assert supervisor._summary.has_permanent_failure


@pytest.mark.usefixtures("interpreter")
def test_isolation_process_is_given_up_without_stopping_the_worker(caplog: Any) -> None:
    supervisor = Supervisor(OPTIONS)
    supervisor._isolation.requests = 1

    for _ in range(MAX_FAILED_STARTS + 3):
        supervisor._step()

    assert get_actions(caplog) == ["start_failed"] * (MAX_FAILED_STARTS + 1)
    assert [child.is_done for child in supervisor._children] == [False]
    assert not supervisor._summary.has_permanent_failure


@pytest.mark.parametrize(
    "error",
    [
        *(OSError(code, "") for code in (errno.EAGAIN, errno.EMFILE, errno.ENFILE, errno.ENOMEM)),
        RuntimeError("can't start new thread"),
    ],
    ids=repr,
)
def test_shortage_is_retried_without_a_limit(
    monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    def spawn(*_: object) -> NoReturn:
        starts.append(None)
        if len(starts) == 3 * MAX_FAILED_STARTS:
            signal.raise_signal(signal.SIGTERM)
        raise error

    starts: list[None] = []
    monkeypatch.setattr(main, "spawn", spawn)

    summary = Supervisor(OPTIONS).run(lambda: None)

    assert (len(starts), summary.has_permanent_failure) == (3 * MAX_FAILED_STARTS, False)
