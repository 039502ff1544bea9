"""Does a worker wait for Redis for ever, and a supervisor replace processes for ever?"""

from __future__ import annotations

import signal
import time
from dataclasses import replace
from typing import Any, cast

import pytest

from groupqueue import conf
from groupqueue.exceptions import ServerUnavailable
from groupqueue.worker.dispatch.shard_client import LONGEST_PAUSE_SECONDS, Demand, ShardClient
from groupqueue.worker.metrics import HandlerMetrics
from groupqueue.worker.options import ClaimShares, WorkerOptions
from groupqueue.worker.supervisor import main
from groupqueue.worker.supervisor.main import LONGEST_RESTART_SECONDS, Supervisor

OPTIONS = WorkerOptions(queues=("default",))
TIMES = 2000  # 2.0 to that power is no float any more


class AwayTransport:
    """A transport whose server never answers."""

    prefix = "gq:{away:0}"

    def begin(self, _: Any) -> Any:
        return self.recover

    def recover(self, *_: Any) -> int:
        raise ServerUnavailable


def test_failure_28_a_source_goes_on_asking_however_long_redis_is_away() -> None:
    config = conf.get_config()
    client = ShardClient(
        config,
        cast(Any, AwayTransport()),
        cast(Any, None),
        worker_id="worker",
        shares=ClaimShares(OPTIONS, config),
        visibility_seconds=30,
        metrics=HandlerMetrics(),
    )

    demand = Demand(groups=1, free_threads=1, messages_left=None, is_stopping=lambda: False)

    for _ in range(TIMES):
        assert client.start_fetch(demand).result() == []

    assert client.paused_until <= time.monotonic() + LONGEST_PAUSE_SECONDS


def test_a_signal_keeps_further_processes_from_being_started(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    starts = []

    def start(*_: object) -> None:
        starts.append(1)
        signal.raise_signal(signal.SIGTERM)
        raise OSError("no process is left")

    monkeypatch.setattr(main, "_start_child", start)
    Supervisor(replace(OPTIONS, processes=3)).run(lambda: None)

    assert len(starts) == 1


def test_a_process_is_replaced_however_often_it_dies() -> None:
    replacing = Supervisor(OPTIONS)
    slot = replacing._slots[0]

    for _ in range(TIMES):
        slot.failed_starts_in_a_row = 0
        slot.started_at = time.monotonic()
        replacing._replace(slot, 1)

    assert slot.restart_at is not None
    assert slot.restart_at <= time.monotonic() + LONGEST_RESTART_SECONDS
