"""Tests for publishing inside database transactions."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
import redis
from asgiref.sync import async_to_sync, sync_to_async
from django.contrib.auth.models import Group
from django.core.management import call_command
from django.db import connection, connections, transaction
from django.db.transaction import TransactionManagementError
from django.http import HttpRequest, HttpResponse
from django.test import Client, TestCase
from django.urls import path

from groupqueue import Outgoing, apublish, apublish_many, publish, publish_many
from groupqueue.core.codec import JSONCodec
from groupqueue.core.messages import split_element
from groupqueue.exceptions import (
    ConfigurationError,
    InvalidMessage,
    PartlyPublished,
    ServerUnavailable,
)
from groupqueue.signals import message_published
from groupqueue.transport.connections import get_async_transport
from support.servers import ALL, Server, free_port
from tests.recording_transport import Recorder, recording
from tests.worker.databases import DATABASE_PARAMS, PostgreSQL, as_default

if TYPE_CHECKING:
    from pytest_django import Settings

URL = f"redis://127.0.0.1:{free_port()}/0"


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Run each test on SQLite, or on every database under `make test-all`.

    TestCase classes always use SQLite.
    """
    metafunc.parametrize("database", DATABASE_PARAMS if ALL else DATABASE_PARAMS[:1], indirect=True)


@pytest.fixture(scope="session")
def postgresql(django_db_setup: None, django_db_blocker: Any) -> Iterator[PostgreSQL]:
    """A migrated PostgreSQL schema."""
    database = PostgreSQL()
    try:
        with django_db_blocker.unblock(), as_default(database):
            call_command("migrate", verbosity=0)
        yield database
    finally:
        database.drop()


@pytest.fixture(autouse=True)
def database(
    request: pytest.FixtureRequest, django_db_setup: None, django_db_blocker: Any
) -> Iterator[str]:
    """Set up a database for tests that really commit, and delete their rows afterwards."""
    vendor = getattr(request, "param", "sqlite")
    override = contextlib.nullcontext()
    if vendor == "postgresql":
        override = as_default(request.getfixturevalue("postgresql"))
    with django_db_blocker.unblock(), override:
        assert connection.vendor == vendor
        yield vendor
        Group.objects.all().delete()


@pytest.fixture
def recorder(monkeypatch: pytest.MonkeyPatch) -> Recorder:
    return recording(monkeypatch)


@pytest.fixture
def two_queues(settings: Settings) -> None:
    settings.GROUPQUEUE = {"default": {"CONNECTION": URL}, "billing": {"CONNECTION": URL}}


@pytest.fixture
def other_database(database: str, tmp_path: Path) -> Iterator[str]:
    """A second database alias. On PostgreSQL, both aliases refer to the same database."""
    other = connection.copy(alias="other")
    if database == "sqlite":
        other.settings_dict["NAME"] = tmp_path / "other.sqlite3"
    connections["other"] = other
    yield "other"
    other.close()
    del connections["other"]


def send(number: object, **options: Any) -> str:
    return publish("number", number, group="g", **options)


class Rollback(Exception):
    """Raised to roll back an atomic block."""


@contextlib.contextmanager
def rolled_back(**options: Any) -> Iterator[None]:
    """An atomic block that is always rolled back."""
    with contextlib.suppress(Rollback), transaction.atomic(**options):
        yield
        raise Rollback


# One transaction, one call ---------------------------------------------------------------


def test_nothing_is_sent_before_commit(recorder: Recorder) -> None:
    with transaction.atomic():
        message_id = send(1)
        assert recorder.calls == []

    ((queue, (envelope,)),) = recorder.calls
    assert (queue, envelope.id) == ("default", message_id)


def test_messages_in_a_transaction_are_sent_in_order_in_one_call(recorder: Recorder) -> None:
    with transaction.atomic():
        first = send(1)
        others = publish_many([Outgoing("number", n, group=f"g{n}") for n in (2, 3)])
        last = send(4)

    assert recorder.payloads == [[1, 2, 3, 4]]
    assert [envelope.id for envelope in recorder.calls[0][1]] == [first, *others, last]


def test_messages_from_separate_transactions_are_sent_separately(recorder: Recorder) -> None:
    with transaction.atomic():
        send(1)
    with transaction.atomic():
        send(2)

    assert recorder.payloads == [[1], [2]]


def test_large_transaction_is_chunked(recorder: Recorder) -> None:
    with transaction.atomic():
        for number in range(501):
            send(number)

    assert [len(call) for call in recorder.payloads] == [500, 1]


def test_rollback_discards_messages(recorder: Recorder) -> None:
    with rolled_back():
        send(1)
    with transaction.atomic():
        send(2)
        transaction.set_rollback(True)
    with transaction.atomic():
        send(3)

    assert recorder.payloads == [[3]]


def test_empty_publish_registers_no_commit_hook(recorder: Recorder) -> None:
    with transaction.atomic():
        publish_many([])
        assert connection.run_on_commit == []

    assert recorder.calls == []


def test_on_commit_false_sends_immediately(recorder: Recorder) -> None:
    with rolled_back():
        send(1)
        send(2, on_commit=False)
        publish_many([Outgoing("number", 3, group="g")], on_commit=False)
        assert recorder.payloads == [[2], [3]]

    assert recorder.payloads == [[2], [3]]


def test_invalid_on_commit_and_using_arguments_are_rejected(recorder: Recorder) -> None:
    for invalid, expected in [
        ({"on_commit": "no"}, "on_commit.*'no'"),
        ({"using": "archive"}, "using.*'default'.*'archive'"),
        ({"using": 1}, "using.*'default'.* 1"),
    ]:
        options: dict[str, Any] = invalid
        with pytest.raises(InvalidMessage, match=expected):
            publish("a", 1, group="g", **options)

    assert recorder.calls == []


def test_payload_is_encoded_before_commit(recorder: Recorder) -> None:
    payload = {"id": 17}
    with transaction.atomic():
        send(payload)
        payload["id"] = 18

    assert recorder.payloads == [[{"id": 17}]]


def test_invalid_message_does_not_affect_other_messages_in_the_transaction(
    recorder: Recorder,
) -> None:
    with transaction.atomic():
        send(1)
        with pytest.raises(InvalidMessage):
            send(object())
        with pytest.raises(InvalidMessage):
            publish_many([Outgoing("number", 2, group="g"), Outgoing("number", 3, group="")])
        send(4)

    assert recorder.payloads == [[1, 4]]


def test_invalid_connection_fails_before_commit(settings: Settings) -> None:
    settings.GROUPQUEUE = {"default": {"CONNECTION": "nowhere.client"}}

    with transaction.atomic(), pytest.raises(ConfigurationError, match="nowhere"):
        send(1)


# Savepoints ------------------------------------------------------------------------------


def publish_around_savepoint(
    *, outcome: str, before: object, after: object, inside: Callable[[], object]
) -> None:
    """Publish before and after a nested atomic block that is committed or rolled back."""
    send(before)
    with rolled_back() if outcome == "rolled back" else transaction.atomic():
        inside()
    send(after)


def test_savepoint_rollback_discards_its_messages(
    recorder: Recorder,
) -> None:
    def in_middle(inner: str) -> None:
        publish_around_savepoint(outcome=inner, before=3, after=5, inside=lambda: send(4))

    def in_outer(middle: str, inner: str) -> None:
        publish_around_savepoint(
            outcome=middle, before=2, after=6, inside=partial(in_middle, inner)
        )

    for outer, middle, inner in product(["kept", "rolled back"], repeat=3):
        recorder.calls.clear()
        with transaction.atomic():
            publish_around_savepoint(
                outcome=outer, before=1, after=7, inside=partial(in_outer, middle, inner)
            )

        kept = {1, 7}
        if outer == "kept":
            kept |= {2, 6}
            if middle == "kept":
                kept |= {3, 5}
                if inner == "kept":
                    kept |= {4}
        assert recorder.all_payloads == sorted(kept), (outer, middle, inner)


def test_rolled_back_savepoint_does_not_split_the_batch(recorder: Recorder) -> None:
    with transaction.atomic():
        publish_around_savepoint(outcome="rolled back", before=1, after=3, inside=lambda: send(2))

    assert recorder.payloads == [[1, 3]]


def test_messages_are_batched_per_savepoint(recorder: Recorder) -> None:
    with transaction.atomic():
        send(1)
        send(2)
        with transaction.atomic():
            send(3)
            send(4)
        with transaction.atomic():
            send(5)
        send(6)

    assert recorder.payloads == [[1, 2], [3, 4], [5], [6]]


def test_messages_in_atomic_block_without_savepoint_join_the_outer_batch(
    recorder: Recorder,
) -> None:
    with transaction.atomic():
        send(1)
        with transaction.atomic(savepoint=False):
            send(2)
        send(3)

    assert recorder.payloads == [[1, 2, 3]]


def test_error_in_block_without_savepoint_discards_messages_of_the_enclosing_block(
    recorder: Recorder,
) -> None:
    with transaction.atomic():
        send(1)
        with transaction.atomic():
            send(2)
            with rolled_back(savepoint=False):
                send(3)
        send(4)

    assert recorder.payloads == [[1, 4]]


def test_durable_atomic_block_sends_its_messages_on_exit(recorder: Recorder) -> None:
    with transaction.atomic(durable=True):
        send(1)

    assert recorder.payloads == [[1]]


def test_messages_are_sent_only_for_committed_rows(
    recorder: Recorder, default_client: redis.Redis
) -> None:
    def save(name: str) -> None:
        Group.objects.create(name=name)
        send(name)

    with transaction.atomic():
        save("one")
        with rolled_back():
            save("two")
        save("three")

    names = list(Group.objects.order_by("pk").values_list("name", flat=True))
    assert recorder.payloads == [names] == [["one", "three"]]


# Other commit hooks ------------------------------------------------------------


def test_messages_and_commit_hooks_keep_their_registration_order(recorder: Recorder) -> None:
    def hook(name: str) -> Callable[[], None]:
        return lambda: recorder.calls.append((name, []))

    with transaction.atomic():
        transaction.on_commit(hook("first"))
        send(1)
        send(2)
        transaction.on_commit(hook("second"), robust=True)
        send(3)
        transaction.on_commit(hook("third"))

    assert recorder.payloads_by_queue == [
        ("first", []),
        ("default", [1, 2]),
        ("second", []),
        ("default", [3]),
        ("third", []),
    ]


def test_failing_robust_commit_hook_does_not_prevent_sending(
    recorder: Recorder, caplog: pytest.LogCaptureFixture
) -> None:
    def fail() -> None:
        raise ZeroDivisionError

    with transaction.atomic():
        transaction.on_commit(fail, robust=True)
        send(1)

    assert recorder.payloads == [[1]]
    assert [record.name for record in caplog.records] == ["django.db.backends.base"]


def test_messages_published_after_a_failing_commit_hook_are_not_sent(
    recorder: Recorder,
) -> None:
    def fail() -> None:
        raise ZeroDivisionError

    @transaction.atomic
    def work() -> None:
        send(1)
        transaction.on_commit(fail)
        send(2)

    with pytest.raises(ZeroDivisionError):
        work()

    assert recorder.payloads == [[1]]


def test_publish_from_a_commit_hook_sends_immediately(recorder: Recorder) -> None:
    with transaction.atomic():
        transaction.on_commit(lambda: send("hook"))
        send(1)

    assert recorder.payloads == [["hook"], [1]]


def test_transaction_in_a_commit_hook_commits_separately(recorder: Recorder) -> None:
    def hook() -> None:
        with transaction.atomic():
            send("a")
            send("b")

    with transaction.atomic():
        transaction.on_commit(hook)
        send(1)

    assert recorder.payloads == [["a", "b"], [1]]


def test_publishing_from_a_signal_receiver_does_not_split_the_batch(recorder: Recorder) -> None:
    def receive(topic: str, **kwargs: object) -> None:
        if topic == "number":
            publish("echo", "echo", group="g")

    message_published.connect(receive)
    try:
        with transaction.atomic():
            send(1)
            send(2)
    finally:
        message_published.disconnect(receive)

    assert recorder.payloads == [[1, 2], ["echo"], ["echo"]]


def test_message_published_signal_is_sent_after_commit(recorder: Recorder) -> None:
    received: list[str] = []

    def receive(message_id: str, **kwargs: object) -> None:
        received.append(message_id)

    message_published.connect(receive)
    try:
        with transaction.atomic():
            message_ids = [send(1), send(2)]
            assert received == []
    finally:
        message_published.disconnect(receive)

    assert received == message_ids


# Errors at the commit --------------------------------------------------------------------


def test_redis_error_is_raised_after_the_transaction_has_committed(recorder: Recorder) -> None:
    recorder.errors["default"] = ServerUnavailable("gone")
    hooks_run: list[str] = []

    @transaction.atomic
    def work() -> None:
        Group.objects.create(name="one")
        transaction.on_commit(lambda: hooks_run.append("before"))
        send(1)
        transaction.on_commit(lambda: hooks_run.append("after"))

    with pytest.raises(ServerUnavailable, match="gone"):
        work()

    assert hooks_run == ["before"]
    assert Group.objects.filter(name="one").exists()


def test_unsent_messages_do_not_leak_into_the_next_transaction(recorder: Recorder) -> None:
    recorder.error_at_call[0] = ServerUnavailable("gone")

    @transaction.atomic
    def work() -> None:
        send(1)
        send(2)

    with pytest.raises(ServerUnavailable):
        work()
    with transaction.atomic():
        send(3)

    assert recorder.payloads == [[3]]


def test_partial_failure_reports_stored_ids(recorder: Recorder) -> None:
    recorder.error_at_call[1] = ServerUnavailable("gone")

    with pytest.raises(PartlyPublished) as excinfo, transaction.atomic():
        message_ids = [send(number) for number in range(700)]

    assert excinfo.value.published_ids == message_ids[:500]


@pytest.mark.usefixtures("two_queues")
def test_failing_queue_does_not_block_other_queues(recorder: Recorder) -> None:
    recorder.errors["default"] = ServerUnavailable("gone")

    @transaction.atomic
    def work() -> None:
        send(1)
        send(2, queue="billing")

    with pytest.raises(ServerUnavailable, match="gone"):
        work()

    assert recorder.payloads_by_queue == [("billing", [2])]


@pytest.mark.usefixtures("two_queues")
def test_errors_from_all_queues_are_reported(recorder: Recorder) -> None:
    recorder.errors["default"] = ServerUnavailable("gone")
    recorder.errors["billing"] = ServerUnavailable("full")

    @transaction.atomic
    def work() -> None:
        send(1)
        send(2, queue="billing")

    with pytest.raises(ServerUnavailable, match="gone") as excinfo:
        work()

    [note] = excinfo.value.__notes__
    assert "full" in note


# Queues and databases --------------------------------------------------------------------


@pytest.mark.usefixtures("two_queues")
def test_messages_are_batched_per_queue(recorder: Recorder) -> None:
    with transaction.atomic():
        send(1)
        send(2, queue="billing")
        send(3)
        send(4, queue="billing")

    assert recorder.payloads_by_queue == [("default", [1, 3]), ("billing", [2, 4])]


def test_using_argument_selects_the_database(recorder: Recorder, other_database: str) -> None:
    with transaction.atomic(using=other_database):
        send("immediate")
        send("other", using=other_database)
        publish_many([Outgoing("number", "other too", group="g")], using=other_database)
        with transaction.atomic():
            send("default")
            assert recorder.payloads == [["immediate"]]
        assert recorder.payloads == [["immediate"], ["default"]]

    assert recorder.payloads == [["immediate"], ["default"], ["other", "other too"]]


def test_rollback_only_affects_its_database(recorder: Recorder, other_database: str) -> None:
    with transaction.atomic(), rolled_back(using=other_database):
        send("other", using=other_database)
        send("default")

    assert recorder.payloads == [["default"]]


def test_transactions_are_thread_local(recorder: Recorder) -> None:
    def publish_in_thread() -> None:
        send("thread")

    with transaction.atomic():
        send("main")
        thread = threading.Thread(target=publish_in_thread)
        thread.start()
        thread.join()
        assert recorder.payloads == [["thread"]]

    assert recorder.payloads == [["thread"], ["main"]]


# Without autocommit ----------------------------------------------------------------------


@pytest.fixture
def without_autocommit(database: str) -> Iterator[None]:
    transaction.set_autocommit(False)
    yield
    transaction.rollback()
    transaction.set_autocommit(True)


@pytest.mark.usefixtures("without_autocommit")
def test_publish_fails_with_autocommit_off(recorder: Recorder) -> None:
    with pytest.raises(TransactionManagementError, match="on_commit=False"):
        send(1)
    send(2, on_commit=False)

    assert recorder.payloads == [[2]]


@pytest.mark.usefixtures("without_autocommit")
def test_publish_in_atomic_block_waits_for_manual_commit_if_autocommit_is_off(
    recorder: Recorder,
) -> None:
    with transaction.atomic():
        send(1)
    assert recorder.calls == []

    transaction.commit()
    transaction.set_autocommit(True)

    assert recorder.payloads == [[1]]


def test_autocommit_setting_is_checked_without_connecting(
    recorder: Recorder, other_database: str
) -> None:
    connections[other_database].settings_dict["AUTOCOMMIT"] = False

    with pytest.raises(TransactionManagementError, match="on_commit=False"):
        send(1, using=other_database)

    assert connections[other_database].connection is None


def test_publishing_does_not_connect_to_the_database(
    recorder: Recorder, other_database: str
) -> None:
    send(1, using=other_database)

    assert connections[other_database].connection is None
    assert recorder.payloads == [[1]]


# Requests --------------------------------------------------------------------------------


def view(request: HttpRequest) -> HttpResponse:
    """Publish in the request's transaction and in a nested atomic block."""
    send(1)
    with transaction.atomic():
        send(2)
    if "fail" in request.GET:
        raise Rollback
    return HttpResponse(str(connection.in_atomic_block))


urlpatterns = [path("view/", view)]


@pytest.fixture
def request_client(settings: Settings) -> Iterator[Client]:
    """A test client with ATOMIC_REQUESTS enabled."""
    settings.ROOT_URLCONF = __name__
    connection.settings_dict["ATOMIC_REQUESTS"] = True
    yield Client(raise_request_exception=False)
    connection.settings_dict["ATOMIC_REQUESTS"] = False


def test_message_published_in_an_atomic_request_is_sent_on_commit(
    recorder: Recorder, request_client: Client
) -> None:
    response = request_client.get("/view/")

    assert response.content == b"True"
    assert recorder.payloads == [[1], [2]]


def test_failed_atomic_request_sends_no_messages(
    recorder: Recorder, request_client: Client
) -> None:
    response = request_client.get("/view/?fail")

    assert response.status_code == 500
    assert recorder.calls == []


# Coroutines ------------------------------------------------------------------------------


def test_apublish_inside_async_to_sync_waits_for_the_outer_commit(recorder: Recorder) -> None:
    async def work() -> None:
        await apublish("number", 2, group="g")
        await apublish_many([Outgoing("number", 3, group="g")])
        await apublish("number", "immediate", group="g", on_commit=False)

    with transaction.atomic():
        send(1)
        async_to_sync(work)()
        assert recorder.payloads == [["immediate"]]

    assert recorder.payloads == [["immediate"], [1, 2, 3]]


def test_apublish_inside_async_to_sync_is_discarded_on_outer_rollback(recorder: Recorder) -> None:
    with rolled_back():
        async_to_sync(apublish)("number", 1, group="g")

    assert recorder.calls == []


def test_apublish_via_async_to_sync_sends_immediately_if_no_transaction_is_open(
    recorder: Recorder,
) -> None:
    async_to_sync(apublish)("number", 1, group="g")

    assert recorder.payloads == [[1]]
    # The event loop ends after this call, so an async connection couldn't be reused.
    assert recorder.awaited == 0


async def test_apublish_sends_immediately(recorder: Recorder) -> None:
    await apublish("number", 1, group="g")

    assert recorder.payloads == [[1]]
    assert recorder.awaited == 1


async def test_transaction_inside_sync_to_async_sends_messages_in_one_call(
    recorder: Recorder,
) -> None:
    def work() -> None:
        with transaction.atomic():
            send(1)
            send(2)

    await sync_to_async(work)()

    assert recorder.payloads == [[1, 2]]


async def test_apublish_waits_for_commit_when_async_unsafe_is_allowed(
    recorder: Recorder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DJANGO_ALLOW_ASYNC_UNSAFE", "true")

    with transaction.atomic():
        await apublish("number", 1, group="g")
        await apublish_many([Outgoing("number", 2, group="g")])
        assert recorder.calls == []

    assert recorder.payloads == [[1, 2]]
    connection.close()


# captureOnCommitCallbacks ------------------------------------------------------------


class CaptureOnCommitTest(TestCase):
    """Tests for publishing inside a TestCase, whose transaction is never committed."""

    def setUp(self) -> None:
        monkeypatch = pytest.MonkeyPatch()
        self.addCleanup(monkeypatch.undo)
        self.recorder = recording(monkeypatch)
        send("set up")

    def test_captured_commit_callbacks_send_messages(self) -> None:
        with self.captureOnCommitCallbacks(execute=True) as callbacks:
            send(1)
            send(2)
            assert self.recorder.calls == []

        assert self.recorder.payloads == [[1, 2]]
        assert len(callbacks) == 2

    def test_capture_on_commit_callbacks_sends_only_messages_published_inside_its_block(
        self,
    ) -> None:
        with self.captureOnCommitCallbacks(execute=True):
            send(1)
        send("between")
        with self.captureOnCommitCallbacks(execute=True):
            send(2)
            send(3)

        assert self.recorder.payloads == [[1], [2, 3]]

    def test_captured_callbacks_can_run_later(self) -> None:
        with self.captureOnCommitCallbacks() as callbacks:
            send(1)
            send(2)
        assert self.recorder.calls == []

        for callback in callbacks:
            callback()

        assert self.recorder.payloads == [[1, 2]]

    def test_message_published_by_a_captured_commit_callback_is_sent(self) -> None:
        with self.captureOnCommitCallbacks(execute=True):
            transaction.on_commit(lambda: send("hook"))
            send(1)

        assert self.recorder.payloads == [[1, "hook"]]

    def test_messages_from_rolled_back_savepoint_are_not_sent(self) -> None:
        with self.captureOnCommitCallbacks(execute=True):
            send(1)
            with rolled_back():
                send(2)

        assert self.recorder.payloads == [[1]]

    async def test_capture_on_commit_callbacks_works_in_async_test(self) -> None:
        @sync_to_async
        def capture() -> list[Callable[[], Any]]:
            with self.captureOnCommitCallbacks(execute=True) as callbacks:
                async_to_sync(apublish)("number", 1, group="g")
            return callbacks

        await capture()
        await apublish("number", "after", group="g")

        assert self.recorder.payloads == [[1]]


# On a real server ------------------------------------------------------------------------


@pytest.fixture
async def async_connections() -> AsyncIterator[None]:
    """Close the connections of the test's event loop before it ends."""
    yield
    await get_async_transport().close()


def stored(client: redis.Redis) -> list[object]:
    elements: Any = client.lrange("gq:{default:0}:q:g", 0, -1)
    return [JSONCodec().decode(split_element(element)[3]).payload for element in elements]


def script_calls(client: redis.Redis) -> int:
    statistics = client.info("commandstats")
    return sum(
        int(statistics.get(f"cmdstat_{name}", {}).get("calls", 0)) for name in ("eval", "evalsha")
    )


def test_messages_from_one_transaction_are_sent_in_one_script_call(
    default_client: redis.Redis,
) -> None:
    send("warm up")
    before = script_calls(default_client)

    with transaction.atomic():
        for number in range(10):
            send(number)
        assert stored(default_client) == ["warm up"]

    assert stored(default_client) == ["warm up", *range(10)]
    assert script_calls(default_client) == before + 1


@pytest.mark.failure_mode(row=33)
def test_rollback_writes_nothing_to_redis(default_client: redis.Redis) -> None:
    with rolled_back():
        send(1)

    assert default_client.dbsize() == 0


def test_only_messages_from_committed_savepoints_are_stored(default_client: redis.Redis) -> None:
    with transaction.atomic():
        send(1)
        with transaction.atomic():
            send(2)
        with rolled_back():
            send(3)
        send(4)

    assert stored(default_client) == [1, 2, 4]


@pytest.mark.usefixtures("async_connections")
async def test_apublish_stores_message_before_returning(
    default_client: redis.Redis,
) -> None:
    await apublish("number", 1, group="g")

    assert stored(default_client) == [1]


@pytest.fixture
def private_server(own_server: Server, settings: Settings) -> Server:
    """Point the default queue at a private server."""
    settings.GROUPQUEUE = {"default": {"CONNECTION": own_server.url}}
    return own_server


@pytest.mark.failure_mode(row=33)
def test_outage_at_commit_raises_error_and_skips_later_commit_hooks(
    private_server: Server,
) -> None:
    send("before")
    hooks_run: list[str] = []

    @transaction.atomic
    def work() -> None:
        Group.objects.create(name="one")
        transaction.on_commit(lambda: hooks_run.append("before"))
        message_ids.append(send("during"))
        # Django skips the hooks that follow a failed one.
        transaction.on_commit(lambda: hooks_run.append("behind"))
        private_server.kill()

    message_ids: list[str] = []
    with pytest.raises(ServerUnavailable, match="nothing was stored"):
        work()

    assert hooks_run == ["before"]
    assert Group.objects.filter(name="one").exists()
    assert message_ids  # The caller has the ids and can publish again.
    private_server.start()
    with transaction.atomic():
        transaction.on_commit(lambda: hooks_run.append("after"))
        send("after")
    assert hooks_run == ["before", "after"]
    client = redis.Redis.from_url(private_server.url, retry=None)
    assert stored(client) == ["before", "after"]
    client.close()
