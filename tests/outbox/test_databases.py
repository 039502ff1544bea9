"""Are order and transactions kept on database servers, where many publish at once?"""

from __future__ import annotations

import asyncio
import contextlib
import random
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from asgiref.sync import sync_to_async
from django.core.management import call_command
from django.db import connection, connections, transaction

from groupqueue import Delivery, Outgoing, apublish, handler, handlers, publish, publish_many
from groupqueue.conf import get_config
from groupqueue.outbox import queries
from groupqueue.outbox.backlog import get_backlog
from groupqueue.outbox.models import HandledMessages, OutgoingMessage
from groupqueue.queues import get_queue
from groupqueue.testing import run_until_empty
from groupqueue.transport.connections import get_transport
from groupqueue.worker.execution.executor import prepare
from groupqueue.worker.execution.pool import EventLoop
from groupqueue.worker.in_flight import InFlight
from tests.database_servers import find_program
from tests.outbox.conftest import Configure
from tests.worker.databases import (
    Database,
    MariaDB,
    PgBouncer,
    PostgreSQL,
    as_default,
    requires_mariadb,
    requires_postgresql,
)

pytestmark = pytest.mark.usefixtures("configure")

SERVERS = [
    pytest.param(PostgreSQL, marks=requires_postgresql, id="postgresql"),
    pytest.param(MariaDB, marks=requires_mariadb, id="mariadb"),
]
if find_program("pgbouncer"):
    SERVERS.append(
        pytest.param(PgBouncer, marks=[requires_postgresql, pytest.mark.long], id="pgbouncer")
    )
# A statement that waits for another's transaction fails, and is told.
WAIT_FOR_NOBODY = {
    "postgresql": "SET lock_timeout = 500",
    "mysql": "SET innodb_lock_wait_timeout = 1",
}


@pytest.fixture(params=SERVERS)
def database(
    request: pytest.FixtureRequest, django_db_setup: None, django_db_blocker: Any
) -> Iterator[Database]:
    """A database on a server, with the tables of the outbox."""
    database: Database = request.param()
    queries._names.clear()
    try:
        with django_db_blocker.unblock(), as_default(database):
            call_command("migrate", "groupqueue_outbox", verbosity=0)
            yield database
    finally:
        queries._names.clear()
        database.drop()


@contextlib.contextmanager
def _own_connection() -> Iterator[None]:
    """Use a connection that waits for no other's locks, and close it."""
    try:
        with connection.cursor() as cursor:
            cursor.execute(WAIT_FOR_NOBODY[connection.vendor])
        yield
    finally:
        connections.close_all()


@pytest.mark.usefixtures("database")
def test_commits_decide_the_order_and_open_transactions_hold_up_nobody(
    caplog: pytest.LogCaptureFixture,
) -> None:
    groups, turns, last = "abc", threading.Lock(), {"a": 0, "b": 0, "c": 0}

    def work(number: int) -> None:
        """Publish in transactions that overlap, and now and then in one that all others see."""
        chance = random.Random(number)
        with _own_connection():
            for _ in range(12):
                with transaction.atomic():
                    for group in chance.sample(groups, 3):
                        publish("t", None, group=group)
                group = chance.choice(groups)
                with turns:
                    last[group] += 1
                    publish("t", last[group], group=group)

    with _own_connection(), transaction.atomic():
        publish("t", "open", group="a")
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(work, range(4)))
        # That no handler has the topic is told once per process, perhaps here.
        told = {vars(record).get("action") for record in caplog.records}
        assert told <= {"unknown_topic_published"}
        sent = {group: _payloads(group) for group in groups}
        assert OutgoingMessage.objects.count() == 1

    for group in groups:
        assert [each for each in sent[group] if each] == list(range(1, last[group] + 1))
        assert sent[group].count(None) == 48
    assert _payloads("a")[-1] == "open"
    assert not OutgoingMessage.objects.exists()


def test_async_handlers_that_run_at_once_have_transactions_of_their_own(
    database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(handlers, "_handlers", {})
    get_queue().pause("added")
    threads: list[int] = []
    loop = EventLoop(lambda: None)

    @sync_to_async
    def write() -> None:
        threads.append(threading.get_ident())
        with connection.cursor() as cursor:
            cursor.execute("INSERT INTO notes VALUES (1)")

    @handler("add", once=True)
    async def add(delivery: Delivery) -> None:
        await write()
        await apublish("added", delivery.payload, group="added")
        if delivery.payload is None:  # It fails after the other one has committed.
            while len(await sync_to_async(_payloads)("added")) < len(threads) / 2:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            raise ValueError

    for number in range(2):
        publish("add", number, group=f"works {number}")
        publish("add", None, group=f"fails {number}")
        leases = get_transport().turn("worker", [], 2, visibility=60).leases
        begun = [InFlight(get_config(), lease, time.monotonic() + 60, 0) for lease in leases]
        assert [prepare(in_flight) for in_flight in begun] == [True, True]
        for ended in [loop.run(in_flight) for in_flight in begun]:
            ended.result(20)
        assert [each.settlement and each.settlement.outcome for each in begun] == ["ack", "retry"]

    assert len(set(threads)) == 2
    assert _payloads("added") == [0, 1]
    assert (database.count_notes(), HandledMessages.objects.count()) == (2, 2)


@pytest.mark.long
@pytest.mark.usefixtures("database")
def test_large_messages_for_a_full_group_wait_in_rows_and_are_handled_once(
    configure: Configure, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(handlers, "_handlers", {})
    configure(MAX_GROUP_DEPTH=5)
    handled = []

    @handler("large", once=True)
    def note(delivery: Delivery) -> None:
        handled.append(delivery.payload)

    # Together more than MariaDB takes in one statement.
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
