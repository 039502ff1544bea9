"""Fixtures for the tests of durable queues."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import redis
from django.db import connections

from groupqueue import Outgoing, handlers, publish_many, registry
from groupqueue.core import calls
from groupqueue.outbox import queries
from groupqueue.outbox.durable import keeper
from groupqueue.outbox.durable.rows import KeptRows
from groupqueue.outbox.models import KeptCheckpoint, KeptMessage, OutgoingMessage
from groupqueue.outbox.relay import TableRelay
from groupqueue.outbox.senders import keeping
from groupqueue.queues import get_queue
from groupqueue.transport.connections import get_transport
from support.servers import Server
from tests.worker.databases import (
    MariaDB,
    MySQL,
    PostgreSQL,
    SQLite,
    as_default,
    migrate_outbox,
    requires_mariadb,
    requires_mysql,
    requires_postgresql,
)

Configure = Callable[..., None]

_POSTGRESQL = pytest.param(PostgreSQL, marks=requires_postgresql, id="postgresql")
_MYSQL = pytest.param(MySQL, marks=[requires_mysql, pytest.mark.long], id="mysql")
_MARIADB = pytest.param(MariaDB, marks=[requires_mariadb, pytest.mark.long], id="mariadb")
# MariaDB runs the same code as MySQL, so CI only repeats the tests that are about their dialect.
_SERVERS = [_POSTGRESQL, _MYSQL, _MARIADB._replace(marks=[*_MARIADB.marks, pytest.mark.extended])]

ALL_DATABASES = pytest.mark.parametrize(
    "database", [pytest.param(None, id="sqlite"), *_SERVERS], indirect=True
)
ALL_SERVERS = pytest.mark.parametrize("database", _SERVERS, indirect=True)
ON_POSTGRESQL = pytest.mark.parametrize("database", [_POSTGRESQL], indirect=True)
ON_MYSQL = pytest.mark.parametrize("database", [_MARIADB, _MYSQL], indirect=True)


@pytest.fixture(autouse=True)
def configure(
    settings: Any, default_server: Server, default_client: redis.Redis, monkeypatch: Any
) -> Configure:
    """Make the default queue durable, and return a function that sets more options."""

    def configure(**options: object) -> None:
        required = {"CONNECTION": default_server.url, "OUTBOX": True, "DURABLE": True}
        settings.GROUPQUEUE = {"default": required | options}

    monkeypatch.setattr(registry, "_handlers", {})
    monkeypatch.setattr(keeper, "SWEEP_DELAY_SECONDS", 0)
    configure()
    return configure


@pytest.fixture(autouse=True)
def database(
    request: Any, tmp_path: Path, django_db_setup: None, django_db_blocker: Any
) -> Iterator[None]:
    """Use SQLite, or the server that the test is parametrized with."""
    server = getattr(request, "param", None)
    created = server() if server else SQLite(tmp_path)
    queries._database_names.clear()
    with django_db_blocker.unblock(), as_default(created):
        migrate_outbox()
        yield
    created.drop()
    queries._database_names.clear()


@pytest.fixture
def kept_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make publishers move their rows, for tests that are about kept rows."""
    monkeypatch.setattr(keeping, "MAX_PREDECESSORS", 0)


class Snapshots:
    """Saves the state of a server, and returns the server to it."""

    def __init__(self, client: redis.Redis) -> None:
        self._client = client

    def save(self) -> dict[bytes, tuple[int, bytes]]:
        client = self._client
        dumps = {
            key: (max(0, client.pttl(key)), client.dump(key))
            for key in client.scan_iter(count=1000)
        }
        return {key: dump for key, dump in dumps.items() if dump[1]}

    def restore(self, saved: dict[bytes, tuple[int, bytes]], pattern: bytes = b"") -> None:
        """Restore the keys whose names contain `pattern`."""
        for key in set(self._client.scan_iter(count=1000)):
            if pattern in key:
                self._client.delete(key)
        for key, (ttl_ms, value) in saved.items():
            if pattern in key:
                self._client.restore(key, ttl_ms, value)

    def flush(self) -> None:
        self._client.flushdb()


@pytest.fixture
def snapshots(default_client: redis.Redis) -> Snapshots:
    return Snapshots(default_client)


@contextlib.contextmanager
def unavailable(using: str = "default") -> Iterator[None]:
    """Make queries for kept rows fail in all threads. Other tables still work."""
    table = KeptMessage._meta.db_table
    with connections[using].cursor() as cursor:
        cursor.execute(f"ALTER TABLE {table} RENAME TO hidden")
    try:
        yield
    finally:
        with connections[using].cursor() as cursor:
            cursor.execute(f"ALTER TABLE hidden RENAME TO {table}")


def relay(table: TableRelay | None = None) -> int:
    """Poll until there is nothing left to send, and return the number of rows sent or restored."""
    table = table or new_relay()
    total = 0
    while count := table.poll(leader_only=False):
        total += count
    assert not table.is_failing
    return total


def publish_range(count: int, group: str = "group", **options: Any) -> list[str]:
    return publish_many(Outgoing("t", number, group=group, **options) for number in range(count))


def publish_in_overlapping_transactions(
    snapshots: Snapshots, send: Callable[[int], object]
) -> None:
    """Leave the messages 2 and 1 in Redis, and their pending rows in the opposite order."""
    send(1)
    slow_row = OutgoingMessage.objects.get()
    OutgoingMessage.objects.all().delete()
    snapshots.flush()
    send(2)
    slow_row.save()
    with mock.patch.object(KeptRows, "keep", side_effect=SystemExit), pytest.raises(SystemExit):
        relay()  # The sender dies before it has kept the rows.
    assert count_rows() == (2, 0)


def record(topic: str = "t", **options: Any) -> list[Any]:
    """Declare a handler, and return the list of the payloads that it receives."""
    handled: list[Any] = []
    handlers.handler(topic, **options)(lambda delivery: handled.append(delivery.payload))
    return handled


def record_loss(shard: int = 0) -> None:
    """Make a shard detect a loss, as a worker's next heartbeat would."""
    queue = get_queue()
    prefix = queue.shards.prefix(shard)
    queue.perform(calls.worker.unregister(prefix, "worker", evidence="5 0 99 5"))


def new_relay(name: str = "relay") -> TableRelay:
    return TableRelay("default", "default", name, get_transport())


def logged_actions(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [vars(entry).get("action", "") for entry in caplog.records]


def payloads(group: str = "group") -> list[Any]:
    found: list[Any] = []
    while page := get_queue().peek(group, start=len(found), limit=200).messages:
        found += [message.payload for message in page]
    return found


def dead_payloads() -> list[Any]:
    return sorted(letter.message.payload for letter in get_queue().dead_letters().letters)


def count_rows() -> tuple[int, int]:
    """Return the numbers of pending and kept rows."""
    return OutgoingMessage.objects.count(), KeptMessage.objects.count()


def get_check_number() -> int:
    return KeptCheckpoint.objects.get().number
