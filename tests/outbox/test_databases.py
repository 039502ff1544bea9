"""Tests for ordering and transactions with concurrent publishers on database servers."""

# ruff: noqa: F811 - fixtures are imported

from __future__ import annotations

import asyncio
import contextlib
import random
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from queue import SimpleQueue
from typing import Any

import pytest
from asgiref.sync import sync_to_async
from django.db import connection, connections, transaction

from groupqueue import (
    Delivery,
    Outgoing,
    apublish,
    handler,
    publish,
    publish_many,
    registry,
)
from groupqueue.outbox.backlog import get_backlog
from groupqueue.outbox.models import HandledMessages, OutgoingMessage
from groupqueue.queues import get_queue
from groupqueue.testing import run_until_empty
from groupqueue.worker.call import CallResult, HandlerCall
from groupqueue.worker.execution.event_loop import EventLoop
from tests.outbox.conftest import Configure
from tests.outbox.outbox_databases import (
    database,  # noqa: F401 - a fixture
)
from tests.worker.databases import (
    Database,
)
from tests.worker.local_worker import LocalWorker

pytestmark = pytest.mark.usefixtures("configure")

# A statement that blocks on another transaction times out, which shows up in the log.
SET_LOCK_TIMEOUT = {
    "postgresql": "SET lock_timeout = 500",
    "mysql": "SET innodb_lock_wait_timeout = 1",
}


@contextlib.contextmanager
def _short_lock_timeout() -> Iterator[None]:
    """Use a connection with a short lock timeout, and close it afterwards."""
    try:
        with connection.cursor() as cursor:
            cursor.execute(SET_LOCK_TIMEOUT[connection.vendor])
        yield
    finally:
        connections.close_all()


@pytest.mark.long
@pytest.mark.usefixtures("database")
def test_messages_are_queued_in_commit_order_without_blocking_other_transactions(
    caplog: pytest.LogCaptureFixture,
) -> None:
    groups, lock, last = "abc", threading.Lock(), {"a": 0, "b": 0, "c": 0}

    def work(number: int) -> None:
        """Alternate between two ways of publishing.

        The first uses a transaction that may overlap with those of other threads. The second
        publishes a numbered message while holding a lock.
        """
        rng = random.Random(number)
        with _short_lock_timeout():
            for _ in range(12):
                with transaction.atomic():
                    for group in rng.sample(groups, 3):
                        publish("t", None, group=group)
                group = rng.choice(groups)
                with lock:
                    last[group] += 1
                    publish("t", last[group], group=group)

    with _short_lock_timeout(), transaction.atomic():
        publish("t", "open", group="a")
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(work, range(4)))
        assert caplog.records == []
        sent = {group: _payloads(group) for group in groups}
        assert OutgoingMessage.objects.count() == 1

    for group in groups:
        assert [payload for payload in sent[group] if payload] == list(range(1, last[group] + 1))
        assert sent[group].count(None) == 48
    assert _payloads("a")[-1] == "open"
    assert not OutgoingMessage.objects.exists()


def test_concurrent_async_handlers_use_separate_transactions(
    database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(registry, "_handlers", {})
    get_queue().pause("added")
    threads: list[int] = []
    results: SimpleQueue[tuple[HandlerCall, CallResult]] = SimpleQueue()
    worker = LocalWorker(concurrency=2)
    loop = EventLoop(
        on_begin=worker.table.begin,
        on_result=lambda call, result: results.put((call, result)),
        on_ended=lambda: None,
    )

    @sync_to_async
    def write() -> None:
        threads.append(threading.get_ident())
        with connection.cursor() as cursor:
            cursor.execute("INSERT INTO notes VALUES (1)")

    @handler("add", once=True)
    async def add(delivery: Delivery) -> None:
        await write()
        await apublish("added", delivery.payload, group="added")
        if delivery.payload is None:  # Fail after the other handler has committed.
            while len(await sync_to_async(_payloads)("added")) < len(threads) / 2:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            raise ValueError

    for number in range(2):
        publish("add", number, group=f"works {number}")
        publish("add", None, group=f"fails {number}")
        leases = worker.claim(2)
        for held in leases:
            loop.start(worker.start(held))
        for _ in leases:
            worker.table.finish(*results.get(timeout=20))
        assert worker.outcomes == ["ack", "retry"]
        worker.table.remove(leases)

    assert len(set(threads)) == 2
    assert _payloads("added") == [0, 1]
    assert (database.count_notes(), HandledMessages.objects.count()) == (2, 2)


@pytest.mark.long
@pytest.mark.usefixtures("database")
@pytest.mark.extended
def test_large_messages_stay_in_outbox_while_group_is_full(
    configure: Configure, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(registry, "_handlers", {})
    configure(MAX_GROUP_DEPTH=5)
    handled = []

    @handler("large", once=True)
    def record(delivery: Delivery) -> None:
        handled.append(delivery.payload)

    # Together these exceed MariaDB's statement size limit.
    payloads = [[number, "é" + "x" * 1_000_000] for number in range(20)]
    publish_many([Outgoing("large", payload, group="group") for payload in payloads[:-1]])
    publish("large", payloads[-1], group="group")
    backlog = get_backlog("default")
    assert backlog is not None
    assert backlog.waiting == 15

    run_until_empty()

    assert handled == payloads
    assert (OutgoingMessage.objects.count(), HandledMessages.objects.count()) == (0, 1)


def _payloads(group: str) -> list[Any]:
    return [message.payload for message in get_queue().peek(group, limit=200).messages]
