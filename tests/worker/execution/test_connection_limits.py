"""Tests for the connection permits of a call's threads."""

from __future__ import annotations

import threading
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import pytest

from groupqueue.transport.deadlines import time_limit
from groupqueue.worker.execution import connection_limits
from groupqueue.worker.execution.connection_limits import (
    CONNECTIONS_PER_CALL,
    STALL_SECONDS,
    CallPermits,
    ConnectionLimit,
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


def test_thread_with_a_deadline_connects_without_a_permit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection_limits, "connections", Mock(settings={}))
    limit = ConnectionLimit(persistent_permits=threading.Semaphore(0))
    permits = Mock(CallPermits)

    def connect() -> None:
        limit._connect(Mock(), {})

    with time_limit(3600):
        limit.run(permits, connect)
    permits.acquire.assert_not_called()

    limit.run(permits, connect)
    permits.acquire.assert_called_once()


def test_each_function_holds_one_permit_until_it_has_disconnected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    events = Mock()
    connection = SimpleNamespace(vendor="postgresql", get_new_connection=events.connect)
    connections = MagicMock(settings={"default": {"OPTIONS": {}}}, close_all=events.close_all)
    connections.__getitem__.return_value = connection
    monkeypatch.setattr(connection_limits, "connections", connections)
    limit = ConnectionLimit(persistent_permits=threading.Semaphore(0))

    def connect_twice() -> None:
        connection.get_new_connection({})
        connection.get_new_connection({})

    limit.run(events.permits, connect_twice)
    limit.run(events.permits, connect_twice)

    names = [name for name, _args, _kwargs in events.mock_calls]
    assert names == ["permits.acquire", "connect", "connect", "close_all", "permits.release"] * 2
