"""Tests for workers in restricted or unusual environments."""

from __future__ import annotations

import contextlib
import json
import os
import resource
import signal
from dataclasses import replace
from unittest import mock

import pytest

from groupqueue.worker.options import WorkerOptions
from groupqueue.worker.scoreboard import Scoreboard
from tests.platforms import requires_linux
from tests.worker.harness import WorkerHarness


@pytest.mark.long
@requires_linux("real-time signals")
@pytest.mark.parametrize(
    "blocks", [0, 51_200], ids=["no room for a scoreboard", "small scoreboard"]
)
@pytest.mark.extended
def test_worker_with_a_file_size_limit_survives_a_real_time_signal(
    harness: WorkerHarness, blocks: int
) -> None:
    harness.configure(VISIBILITY_TIMEOUT=3600)
    harness.publish("gate")
    script = f'ulimit -f {blocks + 1024}; exec "$@"'
    worker = harness.start_worker(launcher=("sh", "-c", script, "sh"))
    [started] = harness.wait_for_started()

    os.kill(started.pid, signal.SIGRTMIN + 1)

    assert harness.wait_for_started(2)[1].crashes == 1
    worker.wait_for_logged(f"died (signal {signal.SIGRTMIN + 1})")


def test_scoreboard_fits_the_file_size_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (50 << 20, -1))

    with contextlib.closing(Scoreboard.create()) as scoreboard:
        assert os.fstat(scoreboard.fd).st_size < 50 << 20
        assert Scoreboard(scoreboard.fd).capacity == scoreboard.capacity > 40_000


def test_scoreboard_needs_neither_memfd_create_nor_a_file(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "memfd_create", mock.Mock(side_effect=OSError), raising=False)
    with contextlib.closing(Scoreboard.create()) as scoreboard:
        assert scoreboard.fd >= 0

    with (
        mock.patch.object(os, "open", side_effect=OSError),
        contextlib.closing(Scoreboard.create()) as scoreboard,
    ):
        assert scoreboard.fd == -1


def test_process_ignores_unknown_options() -> None:
    options = WorkerOptions(queues=("default",), concurrency=3)
    values = json.loads(replace(options, schedules={"report": "every 1m"}).to_json())
    assert not {"schedules", "is_isolated"} & values.keys()  # Earlier releases reject them.

    assert WorkerOptions.from_json(json.dumps(values | {"from_the_future": 1})) == options
    assert "is_isolated" not in values
