"""Tests for the connection permits of a call's threads."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from groupqueue.worker.execution import connection_limits
from groupqueue.worker.execution.connection_limits import (
    CONNECTIONS_PER_CALL,
    STALL_SECONDS,
    CallPermits,
)


def test_each_stall_adds_one_permit_and_steady_releases_add_none(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(connection_limits, "time", clock)
    permits = CallPermits()
    waits = []

    def wait(seconds: float) -> None:
        waits.append(seconds)
        clock.now += seconds

    monkeypatch.setattr(permits._released, "wait", wait)
    for _ in range(CONNECTIONS_PER_CALL):
        permits.acquire()
    for _ in range(10):
        clock.now += STALL_SECONDS / 2
        permits.release()
        permits.acquire()
    assert waits == []

    permits.acquire()
    permits.acquire()
    assert waits == [STALL_SECONDS, STALL_SECONDS]
