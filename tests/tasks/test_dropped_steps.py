"""Test what is reported about a step that was dropped for its dedup key, or expired."""

from __future__ import annotations

import contextlib
import json
from typing import Any
from unittest import mock

import pytest
import redis
from asgiref.sync import async_to_sync
from django.db import connection, transaction
from django.test import Client
from django.test.utils import CaptureQueriesContext
from django.urls import reverse

from groupqueue import Snooze, apublish, get_queue, publish
from groupqueue.exceptions import DedupConflict
from groupqueue.outbox.senders.commit import CommitSender
from groupqueue.tasks import cancel, enqueue_many
from groupqueue.tasks.compat import TaskResultDoesNotExist
from groupqueue.testing import run_until_empty
from tests.configuration import configure_queues
from tests.management.conftest import run_cli
from tests.outbox.row_helpers import unsent
from tests.tasks.conftest import Define
from tests.tasks.settings_block import _block  # noqa: F401 - a fixture
from tests.tasks.step_helpers import define_steps, expire_head, read_warnings, run_queues

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]

Log = pytest.LogCaptureFixture
KEY = {"dedup_key": "{event_id}"}
BY_KEY = {"DEDUP_BY": "key"}


@pytest.mark.parametrize("sender", ["publisher", "commit", "relay"])
@pytest.mark.parametrize(
    "options",
    [{}, BY_KEY, BY_KEY | {"SHARDS": 2}, BY_KEY | {"OUTBOX": False, "DURABLE": False}],
    ids=str,
)
def test_call_with_another_tasks_key_fails(
    define: Define, settings: Any, caplog: Log, options: Any, sender: str
) -> None:
    configure_queues(settings, **options)
    jobs = define_steps(define, KEY, KEY)
    original = jobs.ship.enqueue()
    if sender == "relay":
        with mock.patch.object(CommitSender, "send", return_value={}):
            result = jobs.charge.enqueue(1)
    elif sender == "commit":
        result = transaction.atomic(jobs.charge.enqueue)(1)
    else:
        result = jobs.charge.enqueue(1)

    [failure] = run_until_empty().failures

    assert (failure.outcome, failure.message_id, failure.group) == (
        "rejected",
        result.id,
        "order-1",
    )
    assert isinstance(failure.error, DedupConflict)
    assert (failure.error.dedup_key, failure.error.first_id) == ("e1", original.id)
    assert "DEDUP_BY" not in str(failure.error)
    assert not run_until_empty().failures
    result.refresh()
    assert (result.status, result.errors[-1].exception_class) == ("FAILED", DedupConflict)
    assert jobs.charge.get_result(result.id).args == [1]
    assert read_warnings(caplog) == (["task_key_shared"] if options else [])
    assert ("[key-shared]" if options else "[outbox-refused]") in run_cli("doctor").stdout
    assert jobs.calls == ["ship"]


def test_displaced_call_is_not_the_other_task(define: Define, settings: Any) -> None:
    configure_queues(settings, **BY_KEY)
    jobs = define_steps(define, KEY, KEY | {"group": None})
    original = jobs.ship.enqueue()
    result = jobs.charge.enqueue()

    assert not cancel(result)
    assert run_until_empty().processed == 1
    assert f"another task, {original.id}" in run_cli("message", result.id).stdout
    assert not get_queue().check_integrity().faults


@pytest.mark.parametrize("sender", ["publisher", "commit", "relay", "without an outbox"])
@pytest.mark.parametrize("seconds", [600, 7 * 86_400])
def test_displaced_call_keeps_its_arguments_for_its_own_retention(
    define: Define, settings: Any, default_client: redis.Redis, sender: str, seconds: int
) -> None:
    configure_queues(settings, **BY_KEY)
    if sender == "without an outbox":
        configure_queues(settings, OUTBOX=False, DURABLE=False)
    jobs = define_steps(define, KEY | {"result_retention": seconds}, KEY)
    jobs.ship.enqueue()
    with unsent() if sender == "relay" else contextlib.nullcontext():
        enqueue = jobs.charge.enqueue
        result = (transaction.atomic(enqueue) if sender == "commit" else enqueue)()
    run_until_empty()
    key = f"{get_queue().prefix}:task:{result.id}"

    assert seconds / 2 < default_client.ttl(key) <= seconds
    jobs.charge.enqueue()  # A new link makes Redis check the earlier ones.
    assert seconds / 2 < default_client.ttl(key) <= seconds
    assert jobs.charge.get_result(result.id).status == "FAILED"


@pytest.mark.parametrize(("ttl", "expected"), [(600, 600), (30 * 86_400, 86_400)])
def test_listed_displaced_call_is_only_shortened(
    define: Define, settings: Any, default_client: redis.Redis, ttl: int, expected: int
) -> None:
    """Resharding lists such a call, and so did 0.7.0, which gave it 30 days."""
    configure_queues(settings, **BY_KEY)
    jobs = define_steps(define, KEY, KEY)
    jobs.ship.enqueue()
    result = jobs.charge.enqueue()
    key = f"{get_queue().prefix}:task:{result.id}"
    default_client.expire(key, ttl)
    default_client.rpush(f"{get_queue().prefix}:links", result.id)
    run_until_empty()

    jobs.charge.enqueue()

    assert expected / 2 < default_client.ttl(key) <= expected


def test_looking_for_rejected_calls_is_not_a_counted_query(
    define: Define, monkeypatch: pytest.MonkeyPatch
) -> None:
    jobs = define_steps(define, KEY, KEY)

    def run(event_id: str) -> tuple[int, int]:
        jobs.charge.enqueue(1, event_id)
        jobs.ship.enqueue(1, event_id)
        with CaptureQueriesContext(connection) as captured:
            failed = run_until_empty().failed
        return failed, len(captured)

    run("warm-up")
    failed, query_count = run("first")
    monkeypatch.setattr("groupqueue.testing.inline_worker.take_rejections", lambda _queue: [])

    assert failed == 1
    assert run("second") == (0, query_count)


def test_displaced_call_without_a_result_stores_nothing(
    define: Define, settings: Any, default_client: redis.Redis, caplog: Log
) -> None:
    configure_queues(settings, **BY_KEY)
    jobs = define_steps(define, KEY | {"result_retention": 0}, KEY)
    jobs.ship.enqueue()

    with pytest.raises(TaskResultDoesNotExist):
        jobs.charge.enqueue().refresh()
    assert not default_client.keys("*:task:*")
    assert read_warnings(caplog) == ["task_key_shared"]


@pytest.mark.parametrize(
    ("before", "after"), [("key", "key"), ("key", "content"), ("content", "key")]
)
def test_repeat_of_the_same_step_is_a_duplicate(
    define: Define, settings: Any, caplog: Log, before: str, after: str
) -> None:
    jobs = define_steps(define, KEY)
    ids = set()
    for dedup_by in (before, after):
        configure_queues(settings, DEDUP_BY=dedup_by)
        ids.add(jobs.charge.enqueue().id)

    assert len(ids) == 1
    assert "key-shared" not in run_cli("doctor").stdout
    assert not (run_queues())
    assert not (read_warnings(caplog))


@pytest.mark.parametrize(
    ("key", "dedup_by", "expected"),
    [
        ("{event_id}", "content", (1, 4, [])),
        ("{event_id}", "key", (1, 0, ["task_key_shared"])),
        ("send-{number}-{event_id}", "key", (5, 0, [])),
    ],
)
def test_one_event_for_five_groups(
    define: Define, settings: Any, caplog: Log, *, key: str, dedup_by: str, expected: Any
) -> None:
    configure_queues(settings, DEDUP_BY=dedup_by)
    enqueue_many(define_steps(define, {"dedup_key": key}).charge, [(n,) for n in range(5)])

    result = run_until_empty()

    assert (result.processed, result.failed, read_warnings(caplog)) == expected


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(
    ("change", "count"),
    [
        ({"payload": 2}, 0),
        ({"topic": "logged"}, 1),
        ({"group": "order-2"}, 1),
        ({"group": "order-2", "dedup_by": "key"}, 0),
    ],
)
def test_message_with_another_steps_key(
    settings: Any, caplog: Log, change: Any, count: int, *, is_async: bool
) -> None:
    configure_queues(settings, OUTBOX=False, DURABLE=False, **BY_KEY)
    message: Any = {"topic": "paid", "payload": 1, "group": "order-1", "dedup_key": "e1"}
    original_id = publish(**message)

    message_id = (async_to_sync(apublish) if is_async else publish)(**message | change)

    assert (message_id, type(message_id)) == (original_id, str)
    assert read_warnings(caplog) == ["task_key_shared"] * count
    assert run_cli("doctor").stdout.count("[key-shared]") == count


def fail_and_expire(define: Define, client: redis.Redis, error: Exception, **options: Any) -> Any:
    jobs = define_steps(define, {"expires_in": 3600, "backoff": (60, 60)} | options, error=error)
    result = jobs.charge.enqueue()
    jobs.ship.enqueue()
    run_queues()
    expire_head(client)
    if options:
        get_queue().resume("order-1")
    run_queues(advance=True)
    assert jobs.calls == ["ship"]
    return result


def read_expiry_log(caplog: Log) -> str:
    records = [
        item for item in caplog.records if getattr(item, "action", "") == "expired_after_failure"
    ]
    return "".join(item.getMessage() for item in records)


@pytest.mark.parametrize(("shards", "options"), [(1, {}), (2, {}), (1, {"max_attempts": 1})])
def test_step_that_fails_and_expires_is_reported(
    define: Define,
    settings: Any,
    default_client: redis.Redis,
    caplog: Log,
    *,
    shards: int,
    options: Any,
) -> None:
    configure_queues(settings, SHARDS=shards)
    result = fail_and_expire(define, default_client, ValueError("no funds"), **options)

    doctor = run_cli("doctor")
    reports = [doctor.stdout, run_cli("errors").stdout, run_cli("message", result.id).stdout]
    reports.append(read_expiry_log(caplog))
    for report in reports:
        assert "ValueError: no funds" in report
        assert "order-1" in report
        assert " continue" in report
        assert "add workers" not in report
    assert doctor.code == 0
    assert not get_queue().check_integrity().faults


def test_each_resumed_step_that_expires_is_logged(
    define: Define, default_client: redis.Redis, caplog: Log
) -> None:
    jobs = define_steps(define, {"expires_in": 3600, "max_attempts": 1}, error=ValueError("funds"))
    enqueue_many(jobs.charge, [(1,), (2,)])
    run_queues()
    for group in ("order-1", "order-2"):
        get_queue().resume(group)
        expire_head(default_client, group)

    run_queues()

    assert read_expiry_log(caplog).count("ValueError: funds") == 2


def test_errors_filters_expired_steps(define: Define, default_client: redis.Redis) -> None:
    result = fail_and_expire(define, default_client, ValueError("no funds"))

    def find(*arguments: str) -> list[str]:
        document = json.loads(run_cli("errors", "--json", *arguments).stdout)
        return [item["id"] for item in document["expired"]]

    assert find("--topic=tests.jobs.charge") == find("--error=FUNDS") == [result.id]
    assert find("--topic=tests.jobs.ship") == find("--error=other") == []
    with mock.patch("groupqueue.core.inspection.expired_failures.MAX_AGE_MS", -60_000):
        assert find() == []


@pytest.mark.parametrize("is_shown", [True, False])
def test_admin_only_shows_an_expired_steps_error_if_allowed(
    define: Define,
    settings: Any,
    default_client: redis.Redis,
    admin_client: Client,
    *,
    is_shown: bool,
) -> None:
    configure_queues(settings, SHOW_ERRORS=is_shown, SHOW_PAYLOADS=False)
    fail_and_expire(define, default_client, ValueError("<b>funds"))
    url = reverse("admin:groupqueue_groupqueue_changelist")

    dashboard, errors = (
        admin_client.get(url + page, {"queue": "default"}).content.decode()
        for page in ("", "errors/")
    )

    assert "continued without" in dashboard
    assert "funds" not in dashboard
    assert "continued without" in errors
    assert ("&lt;b&gt;funds" in errors) is is_shown


def test_snooze_is_not_a_failure(define: Define, default_client: redis.Redis, caplog: Log) -> None:
    fail_and_expire(define, default_client, Snooze(60))

    assert not read_expiry_log(caplog)
    assert "had failed" not in run_cli("doctor").stdout


@pytest.mark.parametrize("damage", ["type", "full"])
def test_damaged_record_of_expired_errors(
    define: Define, default_client: redis.Redis, caplog: Log, damage: str
) -> None:
    key = f"{get_queue().prefix}:work:0"
    if damage == "type":
        default_client.set(key, "damaged")
    else:
        default_client.hset(key, mapping={str(number): "damaged" for number in range(100)})

    fail_and_expire(define, default_client, ValueError("no funds"))

    assert "no funds" in read_expiry_log(caplog)
    assert ("wrong-type" if damage == "type" else "[expired]") in run_cli("doctor").stdout
    assert damage == "type" or default_client.hlen(key) == 1
