"""Tests for the outbox with concurrent senders, database failures and unavailable shards."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from typing import Any

import pytest
from asgiref.sync import ThreadSensitiveContext, sync_to_async
from django.core.checks import run_checks
from django.db import OperationalError, connection, connections, transaction
from django.db.models.signals import post_delete, post_save

from groupqueue import Outgoing, apublish, get_queue, handlers, publish, publish_many, registry
from groupqueue.checks import check_outbox_databases
from groupqueue.conf import get_config
from groupqueue.core import calls
from groupqueue.exceptions import ServerUnavailable
from groupqueue.outbox import queries
from groupqueue.outbox.backlog import Backlog, get_backlog
from groupqueue.outbox.inbox.pruning import InboxPruner
from groupqueue.outbox.models import OutgoingMessage
from groupqueue.outbox.relay import Relay, TableRelay
from groupqueue.outbox.senders import backlog
from groupqueue.transport.connections import new_transport
from tests.management.conftest import run_cli
from tests.outbox.conftest import Configure
from tests.outbox.outbox_databases import (
    SERVERS,
    database,  # noqa: F401 - a fixture
)
from tests.outbox.row_helpers import (
    HOUR,
    age_rows,
    payloads,
    publish_earlier,
    relay,
    unsent,
    worker,
)

pytestmark = pytest.mark.usefixtures("configure")
on_sqlite = pytest.mark.django_db(transaction=True)
# PgBouncer is excluded because a session setting would outlive the connection.
on_servers = pytest.mark.parametrize("database", SERVERS[:3], indirect=True)


def fail(*_: object, **__: object) -> None:
    raise OperationalError("connection lost")


@contextlib.contextmanager
def worker_without_shard(shard: int) -> Iterator[TableRelay]:
    transport = new_transport("default")
    perform = transport.perform

    def perform_or_fail(call: calls.ScriptCall[Any]) -> Any:
        if call.prefix == get_config().shards.prefix(shard):
            raise ServerUnavailable
        return perform(call)

    with contextlib.closing(transport), pytest.MonkeyPatch.context() as patch:
        patch.setattr(transport, "perform", perform_or_fail)
        yield TableRelay("default", "default", "partitioned", transport)


def groups_on(shard: int) -> list[str]:
    layout = get_config().shards.layout
    return [group for group in map(str, range(60)) if layout.shard_of(group) == shard]


def break_connection(failure: str) -> None:
    """Terminate this thread's database session, or make it read-only as on a demoted primary."""
    statement = {
        ("postgresql", "lost"): "SELECT pg_terminate_backend(pg_backend_pid())",
        ("postgresql", "read-only"): "SET default_transaction_read_only = on",
        ("mysql", "lost"): "KILL CONNECTION_ID()",
        ("mysql", "read-only"): "SET SESSION TRANSACTION READ ONLY",
    }[connection.vendor, failure]
    connection.ensure_connection()
    # The driver's cursor leaves Django unaware of the failure, and skips its health check.
    with contextlib.suppress(connection.Database.Error), connection.connection.cursor() as cursor:
        cursor.execute(statement)


@on_sqlite
def test_row_stays_rejected_when_two_senders_reject_it_concurrently(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    publish("t", 1, group="group", dedup_key="key")
    reject = queries.reject

    def lose_the_race(*arguments: Any) -> bool:
        monkeypatch.setattr(queries, "reject", reject)
        relay()
        return reject(*arguments)

    monkeypatch.setattr(queries, "reject", lose_the_race)
    publish("t", 2, group="group", dedup_key="key")

    assert OutgoingMessage.objects.get().refused


@on_sqlite
def test_duplicate_rows_are_delivered_once() -> None:
    with unsent():
        publish("t", 1, group="group")
    copy = OutgoingMessage.objects.get()
    copy.pk = None
    copy.save()
    relay()

    assert payloads() == [1]
    assert not OutgoingMessage.objects.exists()


@on_sqlite
def test_writes_send_no_model_signals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queries, "_database_names", {})
    senders = []

    def receiver(sender: object, **_: object) -> None:
        senders.append(sender)

    with contextlib.ExitStack() as stack:
        for signal in (post_save, post_delete):
            signal.connect(receiver)
            stack.callback(signal.disconnect, receiver)
        publish_many(Outgoing("t", n, group="group", dedup_key="key") for n in range(2))
        assert queries.delete_rejected("default", "default") == 1

    assert senders == []


@on_sqlite
@pytest.mark.parametrize("statement", ["SELECT", "DELETE"])
def test_relay_gives_up_leadership_after_database_error(statement: str) -> None:
    def execute_or_fail(execute: Any, sql: str, *arguments: Any) -> Any:
        return fail() if sql.startswith(statement) else execute(sql, *arguments)

    broken = worker("broken")
    broken.poll()
    with unsent():
        publish("t", 1, group="group")
    with connection.execute_wrapper(execute_or_fail):
        broken.poll()
        broken.poll()

    assert worker("healthy").poll() == 1
    assert payloads() == [1]


@on_sqlite
def test_pruning_error_does_not_fail_the_relay(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(InboxPruner, "prune", fail)
    with unsent():
        publish("t", 1, group="group")
    table = worker()

    assert (table.poll(), table.is_failing) == (1, False)
    assert vars(caplog.records[-1])["action"] == "prune_failed"


@on_sqlite
@pytest.mark.parametrize("shard", [0, 1])
def test_unreachable_shard_blocks_only_its_own_rows(
    shard: int, configure: Configure, monkeypatch: pytest.MonkeyPatch
) -> None:
    configure(SHARDS=2)
    monkeypatch.setattr(backlog, "MAX_LISTED_ROWS", 4)
    monkeypatch.setattr(backlog, "MAX_GROUPS_PER_QUERY", 3)
    monkeypatch.setattr("groupqueue.outbox.relay.MAX_POLL_SECONDS", 60)
    blocked, healthy = groups_on(shard), groups_on(1 - shard)[0]
    publish_many(Outgoing("t", 0, group=group) for group in (blocked[0], healthy))
    with unsent():
        publish_many(Outgoing("t", 1, group=group) for group in blocked)
        publish_many(Outgoing("t", n, group=healthy) for n in range(1, 10))

    with worker_without_shard(shard) as partitioned:
        partitioned.poll()

    assert payloads(healthy) == list(range(10))
    assert worker().poll() == len(blocked)


@on_servers
@pytest.mark.usefixtures("database")
@pytest.mark.parametrize("failure", ["lost", "read-only"])
def test_apublish_and_relay_reconnect_after_database_connection_breaks(failure: str) -> None:
    async def long_lived() -> None:
        async with ThreadSensitiveContext():  # The shared thread has another test's connection.
            await apublish("t", 1, group="group")
            await sync_to_async(break_connection)(failure)
            await apublish("t", 2, group="group")
            await sync_to_async(connections.close_all)()

    asyncio.run(long_lived())
    with unsent():
        publish("t", 3, group="group")
    break_connection(failure)
    table = worker()

    assert table.poll() + table.poll() == 1
    assert payloads() == [1, 2, 3]


@on_servers
@pytest.mark.usefixtures("database")
@pytest.mark.parametrize("sender", ["worker", "command"])
def test_relay_commits_with_autocommit_off(sender: str) -> None:
    connection.close()
    connection.settings_dict["AUTOCOMMIT"] = False
    table = worker()
    for number in range(2):
        with transaction.atomic():
            publish("t", number, group="group", expires_in=HOUR)
        transaction.commit()
        connection.close()
        if sender == "worker":
            table.poll()
        else:
            assert run_cli("relay").code == 0
        connection.close()
        assert not OutgoingMessage.objects.exists()

    assert payloads() == [0, 1]


@on_servers
@pytest.mark.usefixtures("database")
def test_queue_names_are_case_sensitive(settings: Any) -> None:
    settings.GROUPQUEUE = dict.fromkeys(("default", "Default"), settings.GROUPQUEUE["default"])
    publish_many((Outgoing("t", n, group="group", dedup_key="k") for n in (1, 2)), queue="Default")
    with unsent():
        publish("t", 3, group="group", queue="Default")

    publish("t", 4, group="group")

    assert (relay(), queries.delete_rejected("default", "default"), payloads()) == (0, 0, [4])
    assert get_backlog("default") == Backlog()
    assert run_cli("relay", "--queue", "Default", "--rejected", "drop").code == 0
    assert [message.payload for message in get_queue("Default").peek("group").messages] == [1, 3]


@on_servers
@pytest.mark.usefixtures("database")
def test_overdue_rows_are_relayed_in_order_of_due_time_even_if_read_in_several_pages(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(queries, "MAX_BATCH_ROWS", 2)
    with unsent(), transaction.atomic():
        for hours in (5, 3, 2, 1):
            publish_earlier(hours, delay=hours * HOUR, dedup_key="é" * 40 * hours)
    age_rows(4)
    relay()

    assert payloads() == [1, 2, 3]


def test_system_check_reports_outbox_app_listed_in_tenant_apps(settings: Any) -> None:
    settings.SHARED_APPS, settings.TENANT_APPS = ["groupqueue.outbox"], ["shop"]
    assert "groupqueue.E009" not in [message.id for message in run_checks(tags=["groupqueue"])]

    settings.TENANT_APPS = ["shop", "groupqueue.outbox"]
    assert "groupqueue.E009" in [message.id for message in run_checks(tags=["groupqueue"])]


@pytest.mark.parametrize("feature", ["outbox", "once", None])
def test_system_check_rejects_unsupported_database(
    feature: str | None, configure: Configure, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(registry, "_handlers", {})
    configure(OUTBOX=feature == "outbox")
    handlers.handler("t", once=feature == "once")(lambda delivery: None)
    assert check_outbox_databases() == []

    monkeypatch.setattr(connection, "vendor", "oracle")
    assert [error.id for error in check_outbox_databases()] == ["groupqueue.E010"] * bool(feature)


@on_servers
@pytest.mark.usefixtures("database")
def test_connection_that_was_dropped_between_rare_polls_is_not_an_outage(
    configure: Configure, caplog: pytest.LogCaptureFixture
) -> None:
    configure(RELAY_INTERVAL=30)
    with unsent():
        publish("t", 1, group="group")
    leader = Relay("worker")
    leader._poll(leader_only=True)
    session = connection.connection
    break_connection("lost")

    leader._poll(leader_only=True)

    assert connection.connection not in (session, None)
    assert (payloads(), caplog.records) == ([1], [])


@on_servers
@pytest.mark.usefixtures("database")
def test_health_check_between_rare_polls_works_without_autocommit(
    configure: Configure, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    configure(RELAY_INTERVAL=30)
    connection.close()
    monkeypatch.setitem(connection.settings_dict, "AUTOCOMMIT", False)
    leader = Relay("worker")
    try:
        for _ in range(2):
            leader._poll(leader_only=True)
    finally:
        connection.close()

    assert caplog.records == []
