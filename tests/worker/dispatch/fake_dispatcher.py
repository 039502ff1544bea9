"""A dispatcher whose shard clients need no server."""

from __future__ import annotations

import dataclasses
import math
import threading
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from groupqueue import conf
from groupqueue.core.calls import Flow
from groupqueue.worker.call import HandlerCall
from groupqueue.worker.dispatch import prefetch
from groupqueue.worker.dispatch.dispatcher import Dispatcher
from groupqueue.worker.dispatch.shard_client import ShardClient
from groupqueue.worker.lease_table import Claims, LeaseTable
from groupqueue.worker.leases import OwnedLease, Source
from groupqueue.worker.options import WorkerOptions


class FakeClient(ShardClient):
    """A shard client that records its fetches, each of which claims one corrupt message."""

    def __init__(self, name: str, table: LeaseTable, events: list[str]) -> None:
        source = Source(dataclasses.replace(conf.get_config(), name=name), 0, 3600)
        super().__init__(source, Mock(), table, worker_id="worker", shares=Mock(min_priority=0))
        self.table, self.events = table, events
        self.demands: list[tuple[int, int]] = []
        """The number of groups and of free threads in each fetch."""

    def start_fetch(
        self, groups: int, free_threads: int = 0, max_messages: int | None = None, turns: int = 0
    ) -> Any:
        self.demands.append((groups, free_threads))
        self.events.append(f"{self._fetch_name} begins")
        return groups

    def finish_fetch(self, fetch: Any) -> None:
        self.events.append(f"{self._fetch_name} ends")
        self.claim(fetch)

    def run(self, flow: Flow[Any]) -> Any:
        self.events += [f"{owned.lease.group} dispatched" for owned in self.table.claimed]
        return super().run(flow)

    def claim(self, groups: int) -> None:
        self.add_lease()

    def add_lease(self) -> OwnedLease:
        row = [self._fetch_name.encode(), b"1", 1, b"0", b"0", b"1" * 32]
        self.table.add(Claims(self.source, [row], [b"7"], math.inf, 1))
        return self.table.claimed[-1]

    @property
    def _fetch_name(self) -> str:
        return f"{self.config.name}{len(self.demands)}"


class ScriptedWait(threading.Event):
    """Makes the next `Prefetch` run a test's steps instead of blocking in `wait_until_at_most`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        super().__init__()
        self.steps: list[Callable[[], object]] = []
        self.is_woken: list[bool] = []
        """For each step, whether a waiting thread would have been woken by its end."""
        monkeypatch.setattr(prefetch, "threading", SimpleNamespace(Event=lambda: self))

    def wait(self, timeout: float | None = None) -> bool:
        for step in self.steps:
            step()
            self.is_woken.append(self.is_set())
        return self.is_set()


def make_dispatcher(
    *kinds: type[FakeClient], on_claimed: Callable[[int], None] = lambda _: None, **options: Any
) -> tuple[Dispatcher, list[FakeClient]]:
    """Return an unstarted dispatcher that expects fast handlers, and a client for each queue."""
    worker_options = WorkerOptions(queues=("default",), **options)
    table = LeaseTable(
        concurrency=worker_options.concurrency, max_messages=worker_options.max_messages
    )
    events: list[str] = []
    clients = [kind(name, table, events) for kind, name in zip(kinds, "ab", strict=False)]
    dispatcher = Dispatcher(
        table,
        clients,
        worker_options,
        on_stopping=lambda _: None,
        on_claimed=on_claimed,
        on_loop_ended=lambda: None,
    )
    for _ in range(60):
        dispatcher._prefetch.record_duration(0.0)
    return dispatcher, clients


def queue_calls(client: FakeClient, count: int) -> list[HandlerCall]:
    """Queue sync calls that are waiting for a slot, and return them."""
    table, handler, calls = client.table, Mock(is_async=False, batch=None), []
    for _ in range(count):
        owned = client.add_lease()
        assert table.take_claimed() == [owned]
        table.prepare(owned, None)
        table.mark_waiting(owned)
        calls.append(HandlerCall(handler, [owned], [Mock(task_result=None)]))
    table.enqueue(calls)
    return calls
