"""Tests that reconnects and process restarts are retried indefinitely."""

from __future__ import annotations

import signal
import time
from dataclasses import replace
from typing import Any, cast

import pytest

from groupqueue.exceptions import ServerUnavailable
from groupqueue.worker.dispatch.shard_client import MAX_BACKOFF_SECONDS
from groupqueue.worker.options import WorkerOptions
from groupqueue.worker.supervisor import main
from groupqueue.worker.supervisor.main import MAX_RESTART_SECONDS, Supervisor
from tests.worker.local_worker import LocalWorker

OPTIONS = WorkerOptions(queues=("default",))
ATTEMPTS = 2000  # 2.0 ** 2000 overflows a float.


class UnavailableTransport:
    """A transport whose server is always unavailable."""

    prefix = "gq:{away:0}"

    def begin(self, _: Any) -> Any:
        return self.recover

    def recover(self, *_: Any) -> int:
        raise ServerUnavailable


@pytest.mark.failure_mode(row=28)
def test_reconnect_backoff_is_capped() -> None:
    worker = LocalWorker()
    client = worker.create_client()
    client.transport = cast(Any, UnavailableTransport())

    for _ in range(ATTEMPTS):
        client.finish_fetch(client.start_fetch(1, 1))
        assert worker.table.all() == []

    assert client.paused_until <= time.monotonic() + MAX_BACKOFF_SECONDS


def test_no_processes_are_started_after_shutdown_signal(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    starts = []

    def start(*_: object) -> None:
        starts.append(1)
        signal.raise_signal(signal.SIGTERM)
        raise OSError("process limit reached")

    monkeypatch.setattr(main, "spawn", start)
    Supervisor(replace(OPTIONS, processes=3)).run(lambda: None)

    assert len(starts) == 1


def test_restart_backoff_is_capped() -> None:
    supervisor = Supervisor(OPTIONS)
    child = supervisor._children[0]

    for _ in range(ATTEMPTS):
        child.consecutive_failed_starts = 0
        child.started_at = time.monotonic()
        supervisor._schedule_restart(child, 1)

    assert child.restart_at is not None
    assert child.restart_at <= time.monotonic() + MAX_RESTART_SECONDS
