"""Tests for BACKGROUND_SEND in one process. tests/web_servers runs real web servers."""

# ruff: noqa: F811 - fixtures are imported

from __future__ import annotations

import contextlib
import os
import sys
import threading
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from asgiref.sync import async_to_sync
from django.apps import apps
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler
from django.core.signals import request_started
from django.db import OperationalError, connection, connections, transaction
from django.test.client import ClientHandler
from django.test.utils import CaptureQueriesContext
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from groupqueue import apublish, get_queue, publish, registry
from groupqueue.common import key_prefix_for_tests
from groupqueue.exceptions import ServerUnavailable
from groupqueue.integrations.opentelemetry import OpenTelemetryMiddleware
from groupqueue.outbox import pending_rows, queries, row_inspector, web_process
from groupqueue.outbox.models import OutgoingMessage
from groupqueue.outbox.senders import background
from groupqueue.signals import message_published
from groupqueue.tasks import cancel, get_progress, task
from groupqueue.tasks.compat import task_enqueued
from groupqueue.testing import run_until_empty
from groupqueue.transport.connections import get_transport
from support.servers import DEADLINE_SECONDS, wait_for_next_ms, wait_until
from tests.durable.conftest import (
    ALL_SERVERS,
    ON_MYSQL,
    ON_POSTGRESQL,
    Configure,
    Snapshots,
    logged_actions,
    payloads,
    publish_range,
    record,
    relay,
)
from tests.durable.manual_sender import (
    Sender,
    coalescing,
    ordered,
    sender,  # noqa: F401 - a fixture
)
from tests.durable.task_handlers import HANDLERS
from tests.tasks.job_helpers import plan


@task(concurrency=2)
def limited(number: int) -> int:
    return number


@task(expires_in="1h")
def expiring(number: int) -> int:
    return number


def get_state(message_id: str, group: str = "group") -> str:
    return get_queue().message_status(group, message_id).state


def test_only_a_web_server_with_threads_counts_as_a_web_process(monkeypatch: Any):
    def is_serving(handler: object) -> bool:
        monkeypatch.setattr(web_process, "_server_pid", os.getppid())
        web_process.note_request(handler)
        return web_process.is_serving()

    assert not is_serving(WSGIHandler)  # As in a LiveServerTestCase.
    monkeypatch.setattr(key_prefix_for_tests, "is_django_test_run", lambda: False)
    assert is_serving(WSGIHandler)
    assert is_serving(ASGIHandler)
    assert not is_serving(ClientHandler)
    assert not is_serving(None)
    monkeypatch.setitem(sys.modules, "uwsgi", SimpleNamespace(has_threads=0))
    assert not is_serving(WSGIHandler)


@pytest.mark.parametrize("is_enabled", [True, False])
def test_requests_are_only_observed_with_the_setting(configure: Configure, *, is_enabled: bool):
    configure(BACKGROUND_SEND=is_enabled)
    apps.get_app_config("groupqueue_outbox").ready()

    assert request_started.disconnect(web_process.note_request) == is_enabled


def test_sqlite_sends_inline(sender: Sender):
    with sender.stuck():
        publish_range(1)
        assert payloads() == [0]


@ON_POSTGRESQL
def test_other_cases_that_send_inline(sender: Sender, configure: Configure):
    signalled = []

    def receive(**_: object) -> None:
        signalled.append(threading.current_thread())

    with sender.stuck():
        original = publish("t", 0, group="group", dedup_key="key")
        assert publish("t", 0, group="group", dedup_key="key") == original

        message_published.connect(receive)
        publish("t", 1, group="group")
        message_published.disconnect(receive)
        assert signalled == [threading.current_thread()]

        with mock.patch.object(web_process, "_server_pid", 0):
            publish("t", 2, group="group")
        assert payloads() == [0, 1, 2]

        configure()
        publish("t", 3, group="group")
        assert payloads() == [0, 1, 2, 3]


@ALL_SERVERS
def test_publisher_only_inserts(sender: Sender, snapshots: Snapshots, default_client: Any):
    with sender.stuck(), CaptureQueriesContext(connection) as captured:
        publish("t", 0, group="group")
        async_to_sync(apublish)("t", 1, group="group")
        publish("t", 2, group=None)
        assert not default_client.keys()

    assert len(captured) == 3
    assert not any("SELECT" in query["sql"] for query in captured)
    assert payloads() == [0, 1]
    snapshots.flush()
    relay()
    assert payloads() == [0, 1]


@ON_POSTGRESQL
@pytest.mark.parametrize("is_durable", [True, False])
def test_late_thread_neither_reorders_nor_repeats(
    sender: Sender, configure: Configure, *, is_durable: bool
):
    configure(BACKGROUND_SEND=True, DURABLE=is_durable, SHARDS=2)
    handled = record()
    with sender.stuck():
        publish("t", 0, group="group")
        publish("t", 1, group="group", dedup_key="inline")
        publish("t", 2, group="group")
        relay()
        run_until_empty()
        with transaction.atomic():
            publish("t", 3, group="group")
            savepoint = transaction.get_connection().savepoint()
            publish("t", "rolled back", group="group")
            transaction.savepoint_rollback(savepoint)

    assert handled == [0, 1, 2]
    assert payloads() == [3]


@ON_POSTGRESQL
@pytest.mark.parametrize(("name", "limit"), [("MAX_MESSAGES", 2), ("MAX_BYTES", 2500)])
def test_overflow_is_left_to_the_relay_and_logged_once(
    sender: Sender, monkeypatch: Any, caplog: Any, name: str, limit: int
):
    monkeypatch.setattr(background, name, limit)
    for _ in range(2):
        with sender.stuck():
            for group in "abcd":
                publish("t", "x" * 1000, group=group)
    with caplog.at_level("INFO", "groupqueue"):
        publish_range(400)
    sender.stop()

    assert [len(payloads(group)) for group in "abcd"] == [2, 2, 0, 0]
    assert payloads() == []
    assert logged_actions(caplog) == ["outbox_waits", "outbox_waits", "outbox_large_commit"]
    assert relay() == 404


@ON_POSTGRESQL
@pytest.mark.parametrize("error", [OperationalError, ZeroDivisionError])
def test_failure_is_logged_once(sender: Sender, caplog: Any, error: type[Exception]):
    with (
        mock.patch.object(pending_rows, "list_groups", side_effect=error),
        mock.patch.object(queries, "set_commit_times", side_effect=error),
    ):
        for number in range(2):
            publish("t", number, group="group", expires_in="1h")
            background.flush()
    publish("t", 2, group="group")
    sender.stop()

    assert payloads() == [0, 1, 2]
    actions = logged_actions(caplog)
    assert "outbox_waits" in actions
    assert len(actions) == len(set(actions))


@ON_POSTGRESQL
def test_dead_thread_is_replaced_as_soon_as_possible(sender: Sender, caplog: Any):
    publish("t", 0, group="group")
    sender.stop()
    with mock.patch.object(background, "try_start", return_value=None):
        publish("t", 1, group="group")
    assert payloads() == [0]
    assert logged_actions(caplog) == ["outbox_waits"]

    publish("t", 2, group="group")
    background.flush()

    assert payloads() == [0, 1, 2]


@ON_POSTGRESQL
def test_each_message_of_a_batch_has_its_own_commit_time(sender: Sender, default_client: Any):
    periods = {}
    outage = mock.patch.object(pending_rows, "list_groups", side_effect=OperationalError)
    with outage, sender.stuck():
        for block in (transaction.atomic, contextlib.nullcontext, transaction.atomic):
            with block():
                start_ms = queries.commit_time_ms()
                message_id = publish("t", 0, group="group", delay="1h")
            periods[message_id] = range(start_ms, queries.commit_time_ms() + 1)
            wait_for_next_ms(default_client)

    stored = dict(OutgoingMessage.objects.values_list("message_id", "published_ms"))
    assert all(stored[message_id] in period for message_id, period in periods.items())


@ON_POSTGRESQL
@pytest.mark.parametrize("is_durable", [True, False])
def test_unsent_messages_can_be_cancelled_and_rescheduled(
    sender: Sender, configure: Configure, caplog: Any, *, is_durable: bool
):
    configure(BACKGROUND_SEND=True, DURABLE=is_durable, SHARDS=2)
    queue = get_queue()
    actions = [
        queue.cancel,
        async_to_sync(queue.acancel),
        partial(queue.reschedule, delay="2h"),
        partial(async_to_sync(queue.areschedule), delay="2h"),
    ]
    with sender.stuck():
        for block in (contextlib.nullcontext, transaction.atomic):
            for action in actions:
                message_id = publish("t", 0, group="group", delay="1h")
                with block():
                    assert action(message_id)
                    assert not action("\0")
    sender.stop()
    relay()

    assert queue.scheduled().total == 4
    assert "outbox_waits" not in logged_actions(caplog)


@ALL_SERVERS
def test_sending_on_demand_keeps_the_order_and_omits_uncommitted_rows(sender: Sender):
    with sender.stuck():
        publish_range(2)
        message_id = publish("t", 2, group="group", delay="1h", hold=True)
        with transaction.atomic():
            publish("t", "rolled back", group="group")
            assert get_queue().reschedule(message_id, delay="2h")
            transaction.set_rollback(True)
        assert payloads() == [0, 1, 2]

    assert payloads() == [0, 1, 2]


@ON_POSTGRESQL
def test_unsent_coalescing_task_can_be_cancelled(sender: Sender):
    with sender.stuck():
        for block in (contextlib.nullcontext, transaction.atomic):
            result = coalescing.enqueue(0)
            with block():
                assert cancel(result)
    relay()

    assert get_transport().claim("worker", 60) is None


@ON_POSTGRESQL
@pytest.mark.parametrize("is_recorded", [True, False])
def test_cancelling_a_lost_survivor_leaves_one_call(
    snapshots: Snapshots, monkeypatch: Any, *, is_recorded: bool
):
    monkeypatch.setattr(registry, "_handlers", HANDLERS)
    coalescing.enqueue(0)
    survivor = coalescing.enqueue(0)
    background.flush()
    assert [call.deliveries[0].id for call in plan()] == [survivor.id]
    if is_recorded:
        relay()
    snapshots.flush()

    cancel(survivor)
    relay()

    assert run_until_empty().processed == 1


@ALL_SERVERS
def test_status_of_an_unsent_message_is_waiting(sender: Sender):
    with sender.stuck():
        [message_id] = publish_range(1)
        with mock.patch.object(pending_rows, "list_groups", side_effect=OperationalError):
            assert get_state(message_id) == "waiting"
        assert async_to_sync(get_queue().amessage_status)("group", message_id).state == "waiting"
        assert get_state(message_id, "other") == "gone"
        assert get_state("\0") == "gone"
    unwatched_id = publish("t", 1, group="group")
    background.flush()
    for _ in range(2):
        get_transport().ack(get_transport().claim("worker", 60))

    assert get_state(message_id) == "handled"
    assert OutgoingMessage.objects.filter(message_id=unwatched_id).exists()
    assert get_state(unwatched_id) == "gone"


@ON_POSTGRESQL
def test_status_finds_a_message_that_is_sent_meanwhile(sender: Sender, monkeypatch: Any):
    find_waiting = row_inspector.find_waiting

    def send_and_find(*arguments: Any) -> Any:
        relay()
        return find_waiting(*arguments)

    monkeypatch.setattr(row_inspector, "find_waiting", send_and_find)
    with sender.stuck():
        assert get_state(*publish_range(1)) == "waiting"


@ON_POSTGRESQL
def test_tasks_can_be_read_and_cancelled_before_they_are_sent(sender: Sender, monkeypatch: Any):
    monkeypatch.setattr(registry, "_handlers", HANDLERS)
    enqueued = []

    def receive(task_result: Any, **_: object) -> None:
        enqueued.append(task_result)

    declared = (ordered, limited, expiring)
    task_enqueued.connect(receive)
    with sender.stuck():
        with transaction.atomic():
            cancelled = [function.enqueue(0) for function in declared]
            kept = [function.enqueue(1) for function in declared]
        task_enqueued.disconnect(receive)
        assert enqueued == [*cancelled, *kept]
        assert payloads() == []
        for result in enqueued:
            assert result.task.get_result(result.id).status == "READY"
            assert get_progress(result) is None
        assert all(map(cancel, cancelled))
    run_until_empty()

    statuses = [result.task.get_result(result.id).status for result in enqueued]
    assert statuses == ["FAILED"] * 3 + ["SUCCESSFUL"] * 3


@ON_POSTGRESQL
def test_each_request_keeps_its_trace(sender: Sender, configure: Configure):
    exporter = InMemorySpanExporter()
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    configure(BACKGROUND_SEND=True, MIDDLEWARE=[OpenTelemetryMiddleware(provider)])
    record()
    with sender.stuck():
        for _ in range(2):
            with provider.get_tracer("site").start_as_current_span("request"):
                publish_range(1)
    run_until_empty()

    traces: dict[int, list[str]] = {}
    for span in exporter.get_finished_spans():
        traces.setdefault(span.context.trace_id, []).append(span.name)
    assert list(traces.values()) == [["create t", "send t", "request", "process t"]] * 2


@ON_POSTGRESQL
def test_connection_is_outside_the_pool_and_closed_when_idle(monkeypatch: Any):
    sessions = []
    list_groups = pending_rows.list_groups

    def note_session(*arguments: Any, **options: Any) -> Any:
        result = list_groups(*arguments, **options)
        sessions.append(connection.connection)
        return result

    monkeypatch.setattr(pending_rows, "list_groups", note_session)
    monkeypatch.setattr(background, "MAX_IDLE_SECONDS", 0)
    connection.close()
    connections.settings["default"]["OPTIONS"]["pool"] = {"min_size": 1, "max_size": 1}
    try:
        publish_range(1)  # This thread now has the pool's only connection.
        background.flush()
    finally:
        connection.close()
        connection.close_pool()

    assert payloads() == [0]
    wait_until(lambda: sessions[0].closed, "the connection to close")


@ON_POSTGRESQL
def test_pool_with_its_own_authentication_sends_inline(sender: Sender, monkeypatch: Any):
    settings = connections.settings["default"]
    user = connection.connection.info.user

    class Authenticating(connection.Database.Connection):
        @classmethod
        def connect(cls, *arguments: Any, **options: Any) -> Any:
            return super().connect(*arguments, **options | {"user": user})

    connection.close()
    with monkeypatch.context() as patch:
        patch.setitem(settings, "USER", "unknown")
        patch.setitem(settings["OPTIONS"], "pool", {"connection_class": Authenticating})
        try:
            publish_range(1)
            sender.stop()
        finally:
            connection.close()
            connection.close_pool()

    assert payloads() == [0]


@ON_MYSQL
@pytest.mark.extended
@pytest.mark.usefixtures("kept_at_once")
def test_thread_that_freezes_in_a_transaction_loses_its_locks(monkeypatch: Any):
    is_frozen = threading.Event()
    may_resume = threading.Event()
    lock_available = queries.lock_available

    def lock_and_freeze(*arguments: Any) -> set[int]:
        keys = lock_available(*arguments)
        if not is_frozen.is_set():
            is_frozen.set()
            may_resume.wait()
        return keys

    def is_relayed() -> bool:
        relay()
        return not OutgoingMessage.objects.exists()

    monkeypatch.setattr(queries, "lock_available", lock_and_freeze)
    monkeypatch.setattr(background, "MAX_IDLE_SECONDS", 1)
    # A frozen process can't enforce its own timeouts.
    monkeypatch.setattr("groupqueue.database.query_timeouts._Timeout.abort", lambda _: None)
    try:
        publish("t", 0, group="group")
        assert is_frozen.wait(DEADLINE_SECONDS)
        publish("t", 1, group="group")
        wait_until(is_relayed, "the relay to keep the rows")
    finally:
        may_resume.set()
    background.flush()

    assert payloads() == [0, 1]


@ON_POSTGRESQL
@pytest.mark.parametrize("is_durable", [True, False])
def test_database_outage_raises_the_public_error(configure: Configure, *, is_durable: bool):
    configure(BACKGROUND_SEND=True, DURABLE=is_durable)

    def refuse(*_: object) -> None:
        raise OperationalError("the server closed the connection")

    queue, message_id = get_queue(), "0" * 32
    for call in (
        partial(queue.cancel, message_id),
        partial(queue.reschedule, message_id, delay=1),
        partial(queue.message_status, "group", message_id),
    ):
        with connection.execute_wrapper(refuse), pytest.raises(ServerUnavailable, match="database"):
            call()
