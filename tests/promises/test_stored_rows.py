"""Tests for compatibility with outbox rows, inbox rows, task results and jobs of earlier releases.

`store_rows.py` (commit ce9bbe3), `store_records.py` (commit 1a460bf0), `store_kept.py` and
`store_recovery.py` (commit 10a58a04), `store_controls.py` (commit 6ef0ffe8), `store_tasks.py`
(commit f01d80dd), `store_links.py` (commit f5100a06), `store_types.py` (commit 405f494b),
`store_outcomes.py` (commit fad6cfcc), `store_endings.py` (commit bed942f6), `store_order.py`
(commit 8995a7f8), `store_purges.py` (commit 02d12732) and `store_positions.py` (commit 9d789803)
generated the data and describe each group.
"""

from __future__ import annotations

import io
import json
import pickle
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import django
import pytest
import redis
from django.core.management import call_command
from django.db import connection
from django.db.migrations.executor import MigrationExecutor

from groupqueue import (
    Delivery,
    JSONCodec,
    Settlement,
    conf,
    get_queue,
    handler,
    publish,
    registry,
)
from groupqueue.core import calls
from groupqueue.core.identifiers import get_timestamp_ms
from groupqueue.core.operations.audit_log import read_actions
from groupqueue.core.operations.bulk_runner import run_job
from groupqueue.exceptions import TaskCancelled
from groupqueue.outbox import queries
from groupqueue.outbox.durable.journal import apply_journal
from groupqueue.outbox.durable.rows import KeptRows
from groupqueue.outbox.inbox import queries as inbox_queries
from groupqueue.outbox.models import KeptMessage, OutgoingMessage, QueueState
from groupqueue.outbox.relay import TableRelay
from groupqueue.registry import tasks as task_registry
from groupqueue.reports.problems.reading import read_evidence
from groupqueue.tasks import cancel, get_progress, pickling
from groupqueue.tasks.compat import InvalidTask
from groupqueue.testing import run_until_empty
from groupqueue.transport.connections import get_transport
from groupqueue.worker import known_tasks
from support.servers import Server
from tests.management.conftest import run_cli
from tests.promises import accounts, catalogue, ledger
from tests.promises.store_endings import is_form_repeated
from tests.promises.store_links import EVICTED_AGE_SECONDS
from tests.promises.store_outcomes import Source
from tests.promises.store_purges import purge
from tests.promises.store_recovery import HISTORY, TIMEOUT_ERROR
from tests.promises.store_types import DEDUP_WINDOW_DAYS
from tests.promises.stored import restore
from tests.tasks import shop
from tests.worker.databases import (
    MariaDB,
    MySQL,
    PostgreSQL,
    SQLite,
    as_default,
    requires_mariadb,
    requires_mysql,
    requires_postgresql,
)

INITIAL, INBOX_RECORDS, KEPT_MESSAGES = "0001_initial", "0002_inbox_records", "0003_kept_messages"
FILES = {
    INITIAL: Path(__file__).with_name("migration-0001.json"),
    INBOX_RECORDS: Path(__file__).with_name("migration-0002.json"),
    KEPT_MESSAGES: Path(__file__).with_name("migration-0003.json"),
}
STORED = {migration: json.loads(file.read_text()) for migration, file in FILES.items()}
DAY_SECONDS = 86_400
APP = "groupqueue_outbox"
from_10a58a04 = pytest.mark.parametrize(
    ("migration", "file"),
    [pytest.param(KEPT_MESSAGES, Path(__file__).with_name("release-10a58a04.json"), id="10a58a04")],
)
from_6ef0ffe8 = pytest.mark.parametrize(
    ("migration", "file"),
    [
        pytest.param(
            "0005_waiting_indexes", Path(__file__).with_name("release-6ef0ffe8.json"), id="6ef0ffe8"
        )
    ],
)
from_f01d80dd = pytest.mark.parametrize(
    ("migration", "file"),
    [
        pytest.param(
            "0006_listing_function",
            Path(__file__).with_name("release-f01d80dd.json"),
            id="f01d80dd",
        )
    ],
)
from_f5100a06 = pytest.mark.parametrize(
    ("migration", "file"),
    [
        pytest.param(
            "0006_listing_function",
            Path(__file__).with_name("release-f5100a06.json"),
            id="f5100a06",
        )
    ],
)
FILE_405F494B = Path(__file__).with_name("release-405f494b.json")
from_405f494b = pytest.mark.parametrize(
    ("migration", "file"), [pytest.param("0006_listing_function", FILE_405F494B, id="405f494b")]
)
FILE_FAD6CFCC = Path(__file__).with_name("release-fad6cfcc.json")
from_fad6cfcc = pytest.mark.parametrize(
    ("migration", "file"), [pytest.param("0006_listing_function", FILE_FAD6CFCC, id="fad6cfcc")]
)
FILE_BED942F6 = Path(__file__).with_name("release-bed942f6.json")
from_bed942f6 = pytest.mark.parametrize(
    ("migration", "file"), [pytest.param("0007_inbox_endings", FILE_BED942F6, id="bed942f6")]
)
FILE_8995A7F8 = Path(__file__).with_name("release-8995a7f8.json")
from_8995a7f8 = pytest.mark.parametrize(
    ("migration", "file"), [pytest.param("0007_inbox_endings", FILE_8995A7F8, id="8995a7f8")]
)
FILE_02D12732 = Path(__file__).with_name("release-02d12732.json")
from_02d12732 = pytest.mark.parametrize(
    ("migration", "file"), [pytest.param("0007_inbox_endings", FILE_02D12732, id="02d12732")]
)
FILE_9D789803 = Path(__file__).with_name("release-9d789803.json")
from_9d789803 = pytest.mark.parametrize(
    ("migration", "file"), [pytest.param("0007_inbox_endings", FILE_9D789803, id="9d789803")]
)

Handled = dict[str, list[Any]]


@pytest.fixture
def migration() -> str:
    """The last migration of the release whose data is restored."""
    return INITIAL


@pytest.fixture
def file(migration: str) -> Path:
    """The data to restore."""
    return FILES[migration]


@pytest.fixture
def shift_ms(
    settings: Any, default_server: Server, default_client: redis.Redis, migration: str, file: Path
) -> int:
    """Restore the Redis keys as if they were old enough for all leases to have expired."""
    queue = {"CONNECTION": default_server.url}
    outbox = {"OUTBOX": True, "DURABLE": migration >= KEPT_MESSAGES}
    settings.GROUPQUEUE = {
        "default": queue | outbox,
        "tasks": queue,
        "jobs": queue,
        "workers": queue | {"HISTORY": HISTORY},
    }
    hours = 2 if migration == INITIAL else 0.25  # A lost worker is only listed for an hour.
    return restore(default_client, file, hours_ago=hours)


@pytest.fixture(
    params=[
        SQLite,
        pytest.param(PostgreSQL, marks=[requires_postgresql, pytest.mark.long]),
        pytest.param(MariaDB, marks=[requires_mariadb, pytest.mark.long]),
        pytest.param(MySQL, marks=[requires_mysql, pytest.mark.long]),
    ]
)
def migrated(
    *,
    request: pytest.FixtureRequest,
    migration: str,
    file: Path,
    shift_ms: int,
    tmp_path: Path,
    django_db_blocker: Any,
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[None]:
    """Load the rows into the tables of their release, then apply all later migrations."""
    database = SQLite(tmp_path) if request.param is SQLite else request.param()
    monkeypatch.setattr(queries, "_database_names", {})
    try:
        with django_db_blocker.unblock(), as_default(database):
            state = MigrationExecutor(connection).migrate([(APP, migration)])
            for model, stored in json.loads(file.read_text())["rows"].items():
                for row in stored:
                    state.apps.get_model(APP, model).objects.create(**load_row(row, shift_ms))
            call_command("migrate", APP, verbosity=0)
            yield
    finally:
        database.drop()


def load_row(row: dict[str, Any], shift_ms: int) -> dict[str, Any]:
    shifts = dict.fromkeys(("published_ms", "handled_ms", "seen_ms"), shift_ms)
    shifts |= dict.fromkeys(("token", "recorded_token"), shift_ms * 1000)
    binary = ["envelope", "place", "group_name"]
    if "joins" in row:  # A kept row. Its `place` is a number, and 0 stands for no time.
        times = dict.fromkeys(("place", "previous", "joins", "changed_us"), shift_ms * 1000)
        times |= dict.fromkeys(("committed_ms", "due_ms"), shift_ms)
        shifts = {name: shift for name, shift in times.items() if row[name]}
        binary = ["envelope", "group_name", *(["dead"] if row["dead"] else [])]
    if row.get("error"):  # An inbox record with an ending.
        binary.append("error")
    if "name_key" in row:  # A mirrored control.
        binary = ["name"]
        if row["name"].startswith("T"):  # The mirror token, followed by the time of the mirroring.
            token, mirrored_ms, *rest = json.loads(row["value"])
            row = row | {"value": json.dumps([token, mirrored_ms + shift_ms, *rest])}
    return (
        {name: value for name, value in row.items() if name != "id"}
        | {name: row[name] + shift for name, shift in shifts.items() if name in row}
        | {name: row[name].encode("latin-1") for name in binary if name in row}
    )


@pytest.fixture
def handled(migrated: None, monkeypatch: pytest.MonkeyPatch) -> Handled:
    """The payloads received by the handler, keyed by group."""
    monkeypatch.setattr(registry, "_handlers", {})
    payloads: Handled = defaultdict(list)

    @handler("promises.once", once=True)
    def handle(delivery: Delivery) -> None:
        if delivery.group == "unsent":
            assert (delivery.headers, delivery.message.priority) == ({"tenant": "münchen"}, 4)
        payloads[delivery.group].append(delivery.payload)

    return payloads


def test_outbox_rows_are_sent_once_in_order_and_with_their_options(handled: Handled) -> None:
    # Inspect the queue directly, because the inbox would hide duplicate messages.
    publish("promises.once", 3, group="sent")
    assert [message.payload for message in get_queue().peek("sent").messages] == [1, 2, 3]

    run_until_empty()

    assert handled["unsent"] == [1, 2, 3]
    assert handled["delayed"] == handled["duplicate"] == handled["rejected"] == [1]
    assert handled["expiring"] == [2]

    call_command("group_queues", "relay", "--refused=again", stdout=io.StringIO())
    run_until_empty(advance_parked=True)

    assert handled["delayed"] == handled["rejected"] == [1, 2]
    assert not OutgoingMessage.objects.exists()


@pytest.mark.parametrize("migration", [INITIAL, INBOX_RECORDS])
def test_inbox_rows_suppress_redeliveries(handled: Handled) -> None:
    assert get_queue().redrive() == 1

    run_until_empty()

    assert (handled["dead"], handled["single"], handled["batch"]) == ([], [2], [4])
    assert sorted(handled["wide"]) == [2, 3]
    assert get_queue().audit().groups == 0


@pytest.mark.usefixtures("shift_ms")
def test_task_results_are_readable_and_waiting_tasks_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shop, "calls", [])
    backend = shop.charge.get_backend()
    task_ids = STORED[INITIAL]["tasks"]
    results = {state: backend.get_result(task_id) for state, task_id in task_ids.items()}
    successful, failed = results.pop("successful"), results.pop("failed")

    assert (successful.args, successful.kwargs) == ([17], {"cents": 250})
    assert (successful.return_value, successful.task.group) == ({"charged": 250}, "order:17")
    assert (failed.status, failed.errors[0].exception_class) == ("FAILED", LookupError)
    assert {state: (result.status, result.attempts) for state, result in results.items()} == {
        "retried": ("READY", 1),
        "deferred": ("READY", 0),
        "ready": ("READY", 0),
    }

    run_until_empty("tasks", advance_parked=True)

    values = {state: backend.get_result(old.id).return_value for state, old in results.items()}
    assert values == {"retried": 2, "deferred": None, "ready": {"charged": 100}}
    assert shop.calls == [(18, 100), "later"]


@pytest.mark.parametrize("migration", [INBOX_RECORDS])
@pytest.mark.usefixtures("shift_ms")
def test_lost_worker_is_listed() -> None:
    queue = get_queue("jobs")
    snapshot = queue.snapshot()

    assert snapshot.workers == ()
    assert [(worker.id, worker.fields["host"]) for worker in snapshot.lost_workers] == [
        ("lost-worker", "old")
    ]
    assert queue.audit().faults == ()


@pytest.mark.parametrize("migration", [INBOX_RECORDS])
@pytest.mark.usefixtures("shift_ms")
def test_unfinished_job_is_taken_over_with_its_unlogged_changes() -> None:
    queue = get_queue("jobs")
    [job] = queue.jobs()
    assert (job.state, job.total, job.done) == ("running", 3, 3)

    queue.run(run_job(queue.shards, JSONCodec(), job.id, "new-worker"))

    [job] = queue.jobs()
    assert (job.state, job.total, job.done) == ("done", 3, 3)
    assert queue.dead_letters().letters == ()
    assert [(action.verb, action.count, action.who) for action in queue.actions()] == [
        ("drop", 3, "ada")
    ]


@pytest.mark.parametrize("migration", [KEPT_MESSAGES])
@pytest.mark.parametrize("is_flushed", [False, True])
def test_kept_rows_are_restored_only_if_lost_and_are_deleted_when_finished(
    handled: Handled, default_client: redis.Redis, *, is_flushed: bool
) -> None:
    queue, relay = get_queue(), TableRelay("default", "default", "relay", get_transport())
    assert relay.poll(leader_only=False) == 0
    assert KeptMessage.objects.count() == 8
    if is_flushed:
        default_client.flushdb()

    publish("promises.once", 4, group="waiting")
    relay.poll(leader_only=False)

    assert [message.payload for message in queue.peek("waiting").messages] == [1, 2, 3, 4]
    assert {message.group: message.is_held for message in queue.scheduled().messages} == {
        "delayed": False,
        "held": True,
    }
    assert {letter.group: letter.reason for letter in queue.dead_letters().letters} == {
        "dead": "rejected",
        "journalled": "poison",
    }

    queue.redrive()
    run_until_empty(advance_parked=True)
    relay.poll(leader_only=False)

    assert handled == {
        "waiting": [1, 2, 3, 4],
        "delayed": [1],
        "held": [1, 2],
        "dead": [1],
        "journalled": [1],
    }
    assert not KeptMessage.objects.exists()


@from_10a58a04
@pytest.mark.parametrize("is_flushed", [False, True])
def test_interrupted_restore_is_completed(
    handled: Handled, default_client: redis.Redis, *, is_flushed: bool
) -> None:
    queue, relay = get_queue(), TableRelay("default", "default", "relay", get_transport())
    snapshot = queue.snapshot()
    assert (snapshot.data_lost_at is not None, snapshot.replayed) == (True, 3)
    if is_flushed:
        default_client.flushdb()

    publish("promises.once", 6, group="partial")
    relay.poll(leader_only=False)

    assert [message.payload for message in queue.peek("partial").messages] == [1, 2, 3, 4, 5, 6]
    wide = queue.explain("wide").group
    assert (wide.width, wide.tier) == (2, 4)
    [letter] = queue.dead_letters().letters
    assert (letter.group, letter.reason, letter.redriven) == ("redriven", "max_attempts", 1)
    publish("promises.once", 1, group="keyed", dedup_key="payment-1")
    assert queue.peek("keyed").depth == 1

    queue.redrive()
    run_until_empty(advance_parked=True)
    relay.poll(leader_only=False)

    assert sorted(handled.pop("wide")) == [1, 2]
    assert handled == {"partial": [1, 2, 3, 4, 5, 6], "keyed": [1], "redriven": [1]}
    assert not KeptMessage.objects.exists()
    assert queue.audit().faults == ()


@from_10a58a04
@pytest.mark.usefixtures("shift_ms")
def test_running_calls_are_listed() -> None:
    output = io.StringIO()

    call_command("group_queues", "workers", "--queue=workers", "--json", stdout=output)

    workers = json.loads(output.getvalue())["workers"]
    assert [(worker["id"], worker["call_count"], worker["is_final"]) for worker in workers] == [
        ("busy-worker", 2, False),
        ("lost-worker", 1, True),
    ]
    expected = {
        "topic": "promises.once",
        "groups": ["crashed", "timed-out"],
        "group_count": 3,
        "messages": 4,
        "seconds": 75.5,
        "stack": [{"file": "shop/handlers.py", "line": 17, "function": "charge"}],
    }
    for worker in workers:
        [call] = worker["calls"]
        assert {name: call[name] for name in expected} == expected


@from_10a58a04
@pytest.mark.usefixtures("shift_ms")
def test_crash_evidence_and_parked_groups_are_readable() -> None:
    queue, transport = get_queue("workers"), get_transport("workers")
    assert queue.audit().faults == ()
    assert queue.explain("outage").group.last_error == "OSError: busy"
    states = [queue.explain(group).state for group in ("outage", "snoozed", "unhandled")]
    assert states == ["parked", "parked", "unhandled"]

    evidence = {}
    for lease in transport.fetch("new-worker", [], 5, visibility=3600).leases:
        blame = queue.perform(calls.worker.blame(queue.prefix, lease.key, lease.token, lease.id))
        evidence[lease.group] = (lease.crashes, blame.stage, blame.error)

    assert evidence == {"crashed": (1, "call", ""), "timed-out": (1, "timeout", TIMEOUT_ERROR)}


@from_10a58a04
@pytest.mark.usefixtures("shift_ms")
def test_history_and_audit_log_are_readable() -> None:
    queue = get_queue("workers")

    entries, [action] = queue.history("finished").entries, queue.audit_log()

    assert [(entry.topic, entry.outcome, entry.attempts) for entry in entries] == [
        ("promises.once", "handled", 1)
    ] * 2
    assert (action.action, action.target, action.count) == ("purge", "finished", 2)
    assert (action.user, action.reason) == ("ada", "obsolete")


@from_6ef0ffe8
@pytest.mark.parametrize("is_flushed", [False, True])
def test_paused_topics_and_groups_stay_paused(
    handled: Handled, default_client: redis.Redis, *, is_flushed: bool
) -> None:
    queue = get_queue()
    if is_flushed:  # The database is a new one too, so the rows look like a copy.
        default_client.flushdb()
        call_command("group_queues", "kept-rows", "adopt", "--yes", stdout=io.StringIO())
    TableRelay("default", "default", "relay", get_transport()).poll(leader_only=False)

    run_until_empty()
    assert not handled
    assert queue.explain("waiting").reason.endswith("has been paused by ada: outage")
    assert queue.explain("paused").group.held_reason == "audit"

    queue.resume_topic("promises.once")
    queue.resume("paused")
    run_until_empty()
    assert handled == {"waiting": [1, 2], "paused": [1]}


@from_6ef0ffe8
@pytest.mark.usefixtures("shift_ms")
def test_interruptions_are_readable() -> None:
    queue = get_queue("workers")

    views = [queue.explain(group).group for group in ("interrupted", "quarantined")]

    assert [(view.interruptions, view.is_quarantined) for view in views] == [(1, False), (2, True)]
    assert queue.audit().faults == ()


@from_f01d80dd
@pytest.mark.usefixtures("migrated")
def test_progress_errors_and_cancellations_are_readable(file: Path) -> None:
    ids = json.loads(file.read_text())["tasks"]
    get_result = shop.charge.get_backend().get_result
    queue = get_queue("jobs")
    [job] = queue.jobs()

    queue.run(run_job(queue.shards, JSONCodec(), job.id, "new", get_result_ms=conf.get_result_ms))
    run_until_empty()

    assert shop.calls == [(2, 100)]
    assert get_result(ids["waiting"]).return_value == {"charged": 100}
    assert get_progress(ids["reported"]) == (4, 4, "")
    halted = get_result(ids["halted"])
    assert halted.status == "FAILED"
    assert ["no such order" in error.traceback for error in halted.errors] == [True] * 5
    for state in ("asked", "cancelled", "in a job"):
        assert get_result(ids[state]).errors[-1].exception_class is TaskCancelled
    [entry] = get_queue("workers").history("order:3").entries
    assert (entry.outcome, entry.name) == ("cancelled", shop.charge.module_path)
    assert get_queue().check_integrity().faults == ()


@from_f01d80dd
@pytest.mark.usefixtures("shift_ms")
def test_count_of_interruptions_is_readable() -> None:
    queue = get_queue("workers")

    assert queue.explain("interrupted").group.interruptions == 3
    assert queue.check_integrity().faults == ()


@pytest.fixture
def ids(file: Path) -> dict[str, str]:
    """The ids of the stored tasks, keyed by state."""
    return dict(json.loads(file.read_text())["tasks"])


@from_f01d80dd
@pytest.mark.parametrize("is_flushed", [False, True])
@pytest.mark.usefixtures("migrated")
def test_pending_row_of_a_sent_task_runs_once_and_is_deleted(
    ids: dict[str, str], default_client: redis.Redis, *, is_flushed: bool
) -> None:
    if is_flushed:
        default_client.flushdb()
    # The data has no checkpoint token, so the test's new database looks like a copy.
    call_command("group_queues", "kept-rows", "adopt", "--yes", stdout=io.StringIO())
    relay = TableRelay("default", "default", "relay", get_transport())
    relay.poll(leader_only=False)

    run_until_empty(raise_errors=False)
    relay.poll(leader_only=False)

    assert shop.calls.count((2, 100)) == 1
    assert shop.charge.get_result(ids["waiting"]).return_value == {"charged": 100}
    assert not OutgoingMessage.objects.exists()
    assert KeptMessage.objects.get().message_id == ids["halted"]
    assert get_queue().check_integrity().faults == ()


@from_f5100a06
@pytest.mark.usefixtures("migrated")
def test_links_share_the_result_and_expiry_of_their_targets(
    ids: dict[str, str], default_client: redis.Redis
) -> None:
    queue = get_queue()
    assert queue.check_integrity().faults == ()
    assert not cancel(ids["survivor"])  # The superseded call depends on it.

    run_until_empty()

    assert Counter(shop.calls) == {("reindex", 7): 1, (3, 100): 1, "summarize": 1}
    assert catalogue.reindex.get_result(ids["superseded"]).return_value == 7
    assert shop.charge.get_result(ids["duplicate"]).return_value == {"charged": 100}

    keys = [
        f"{queue.prefix}:task:{ids[state]}" for state in ("superseded", "survivor", "duplicate")
    ]
    assert all(default_client.ttl(key) > DAY_SECONDS for key in keys)
    queue.perform(calls.worker.heartbeat(queue.prefix, "new", {"pid": 1}, retention_ms=60_000))
    assert all(0 < default_client.ttl(key) <= DAY_SECONDS for key in keys)
    assert not default_client.exists(f"{queue.prefix}:links")


@from_f5100a06
@pytest.mark.usefixtures("migrated")
def test_survivor_in_the_journal_is_kept_before_the_superseded_row_is_deleted(
    ids: dict[str, str],
) -> None:
    queue = get_queue()
    pair = {"message_id__in": [ids["superseded"], ids["survivor"]]}
    assert OutgoingMessage.objects.filter(**pair).count() == 2

    # A full poll would keep the survivor even if the journal didn't name it.
    queue.run(apply_journal(KeptRows("default", "default"), queue.prefix))

    assert not OutgoingMessage.objects.filter(**pair).exists()
    assert KeptMessage.objects.get(**pair).message_id == ids["survivor"]

    run_until_empty(advance_parked=True)
    TableRelay("default", "default", "relay", get_transport()).poll(leader_only=False)

    assert not OutgoingMessage.objects.exists()
    assert not KeptMessage.objects.exists()


@from_f5100a06
@pytest.mark.usefixtures("migrated")
def test_rows_of_coalescing_tasks_run_once_after_a_loss(default_client: redis.Redis) -> None:
    default_client.flushdb()
    call_command("group_queues", "kept-rows", "adopt", "--yes", stdout=io.StringIO())
    TableRelay("default", "default", "relay", get_transport()).poll(leader_only=False)

    run_until_empty()

    assert Counter(shop.calls) == {("reindex", 7): 1, (3, 100): 1, "summarize": 1}


@from_f5100a06
@pytest.mark.usefixtures("migrated")
def test_new_call_joins_an_open_window(ids: dict[str, str]) -> None:
    new = catalogue.summarize.enqueue()
    group = "groupqueue:coalesce:tests.promises.catalogue.summarize"
    assert get_queue().peek(group).depth == 2
    leases = get_transport().fetch("new-worker", [], 3, visibility=3600).leases
    assert {lease.id for lease in leases} == {ids["survivor"], ids["original"]}

    run_until_empty()  # This finds the open windows, and ends them.

    assert shop.calls == ["summarize"]
    for task_id in (ids["in a window"], new.id):
        assert catalogue.summarize.get_result(task_id).status == "SUCCESSFUL"


@from_f5100a06
@pytest.mark.usefixtures("shift_ms")
def test_old_and_new_calls_share_their_concurrency_limit() -> None:
    queue = get_queue("jobs")
    transport = get_transport("jobs")
    export = "groupqueue:concurrency:tests.promises.catalogue.export"
    resize = "groupqueue:concurrency:tests.promises.catalogue.resize"
    assert queue.check_integrity().faults == ()
    assert [queue.explain(group).group.width for group in (export, resize)] == [1, 2]
    catalogue.export.using(queue_name="jobs").enqueue(4)
    catalogue.resize.using(queue_name="jobs").enqueue(4)

    leases = transport.fetch("new-worker", [], 8, visibility=3600).leases
    assert Counter(lease.group for lease in leases) == {export: 1, resize: 2}

    # Even with a limit of 1, a call that waits for its retry doesn't block the other calls.
    for lease in leases:
        transport.settle(Settlement.retry(lease, 3600))
    assert run_until_empty("jobs").processed == 5

    run_until_empty("jobs", advance_parked=True)
    assert sorted(shop.calls) == [(name, n) for name in ("export", "resize") for n in (1, 2, 3, 4)]
    assert queue.check_integrity().groups == 0


@from_f5100a06
@pytest.mark.usefixtures("migrated")
def test_shortened_errors_are_readable(ids: dict[str, str]) -> None:
    errors = catalogue.fail_at_length.get_result(ids["shortened"]).errors

    assert {error.exception_class for error in errors} == {ValueError}
    assert "".join(error.traceback.rstrip()[-1] for error in errors) == catalogue.ERROR_LETTERS
    # The second and third errors were shortened. The second is completed from the equal last one.
    are_whole = [len(error.traceback) > catalogue.ERROR_LENGTH for error in errors]
    assert are_whole == [True, True, False, True]


@from_f5100a06
@pytest.mark.usefixtures("migrated")
def test_task_that_ended_after_a_request_to_stop_stays_cancelled(ids: dict[str, str]) -> None:
    result = shop.charge.get_result(ids["ended"])

    assert (result.status, result.errors[-1].exception_class) == ("FAILED", TaskCancelled)
    assert not cancel(result)  # It had started, so it may have taken effect.
    assert run_until_empty("tasks", advance_parked=True).processed == 0
    assert get_queue("tasks").check_integrity().faults == ()


@from_f5100a06
@pytest.mark.usefixtures("shift_ms")
def test_eviction_is_reported() -> None:
    snapshot = get_queue("tasks").snapshot()

    assert snapshot.results_evicted_at is not None
    assert int(snapshot.evicted_age_seconds) == EVICTED_AGE_SECONDS


@from_f5100a06
def test_unloaded_schedule_keeps_the_time_of_its_first_check(
    file: Path, shift_ms: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(registry, "_handlers", {})
    handler("promises.periodic", queue="jobs", every="5m")(lambda delivery: None)
    queue = get_queue("jobs")
    stored_ms = json.loads(file.read_text())["stored_ms"] + shift_ms

    since = read_evidence(queue.partial(), queue.snapshot()).unloaded_since["promises.periodic"]

    assert since.timestamp() == pytest.approx(stored_ms / 1000, abs=5)


@from_405f494b
@pytest.mark.parametrize("is_flushed", [False, True])
@pytest.mark.usefixtures("migrated")
def test_typed_arguments_keep_their_types(
    ids: dict[str, str], default_client: redis.Redis, *, is_flushed: bool
) -> None:
    if is_flushed:
        default_client.flushdb()
        # The rows name another database and server, so they look like a copy.
        call_command("group_queues", "kept-rows", "adopt", "--yes", stdout=io.StringIO())
    TableRelay("default", "default", "relay", get_transport()).poll(leader_only=False)

    run_until_empty(advance_parked=True)

    assert shop.calls.count((ledger.TYPED_ARGS, ledger.TYPED_KWARGS)) == 1
    assert ledger.book.get_result(ids["typed"]).status == "SUCCESSFUL"
    assert get_queue().check_integrity().faults == ()


@from_405f494b
@pytest.mark.usefixtures("migrated")
def test_survivor_records_the_id_that_it_superseded(ids: dict[str, str]) -> None:
    assert not inbox_queries.has_record("default", "default", ids["superseded"])

    run_until_empty(advance_parked=True)

    assert shop.calls.count("balance") == 1
    assert inbox_queries.has_record("default", "default", ids["superseded"])
    assert ledger.balance.get_result(ids["superseded"]).status == "SUCCESSFUL"


@from_405f494b
@pytest.mark.usefixtures("migrated")
def test_survivor_keeps_the_failures_of_the_call_that_it_superseded(
    ids: dict[str, str], shift_ms: int
) -> None:
    queue = get_queue()

    [failing] = read_evidence(queue.partial(), queue.snapshot()).failing

    assert failing.name == ledger.balance.module_path
    enqueued_ms = get_timestamp_ms(ids["survivor"]) + shift_ms
    assert 0 < enqueued_ms - failing.first_failed_at.timestamp() * 1000 < 5000


@from_405f494b
@pytest.mark.usefixtures("shift_ms")
def test_failure_of_an_expired_call_is_remembered() -> None:
    queue = get_queue("jobs")

    [expiry] = read_evidence(queue.partial(), queue.snapshot()).expiries

    assert expiry.name == ledger.notify.module_path
    assert queue.check_integrity().faults == ()


@from_405f494b
@pytest.mark.usefixtures("migrated")
def test_cancellation_lasts_as_long_as_its_dedup_key(
    ids: dict[str, str], default_client: redis.Redis
) -> None:
    key = f"{get_queue('tasks').prefix}:task:{ids['cancelled']}"

    again = shop.charge.using(queue_name="tasks", dedup_key="payment-1").enqueue(1)

    assert again.id != ids["cancelled"]
    assert default_client.ttl(key) > (DEDUP_WINDOW_DAYS - 1) * DAY_SECONDS
    assert run_until_empty("tasks").processed == 1


def test_tasks_in_the_heartbeat_of_405f494b_are_recognised(monkeypatch: pytest.MonkeyPatch) -> None:
    digests = json.loads(FILE_405F494B.read_text())["digests"]
    call: Any = SimpleNamespace(queue="default", name=ledger.book.module_path)
    monkeypatch.setattr(known_tasks, "_others", {})
    monkeypatch.setattr(task_registry, "_own", {})

    known_tasks.record_others("default", [digests])
    assert known_tasks.is_known_elsewhere(call)

    task_registry.record(call.name, ledger.book.func, "default")
    known_tasks.record_others("default", [digests])
    assert not known_tasks.is_known_elsewhere(call)  # Both releases have the same version.


def test_pickled_result_of_405f494b_can_be_loaded() -> None:
    stored = json.loads(FILE_405F494B.read_text())
    assert pickling.missing_rule.__module__ in stored["pickle"]
    if django.VERSION[:2] != (6, 1):
        pytest.skip("requires the version of Django that pickled the result")

    result = pickle.loads(stored["pickle"].encode("latin-1"))

    assert (result.id, result.task.func) == (stored["tasks"]["typed"], ledger.book.func)
    with pytest.raises(InvalidTask, match="pass it again"):
        result.task.enqueue()


@from_fad6cfcc
@pytest.mark.usefixtures("migrated")
def test_declined_call_keeps_its_outcome_and_message(ids: dict[str, str]) -> None:
    queue = get_queue("workers")

    [error] = shop.reserve.get_result(ids["declined"]).errors

    assert (error.exception_class, error.message) == (LookupError, "Sold out.")
    document = run_cli("message", ids["declined"], "--queue=workers", "--json").document
    assert (document["state"], document["attempts"][0]["outcome"]) == ("declined", "declined")
    assert queue.history("order:1").entries[-1].outcome == "declined"
    assert queue.snapshot().counters["declined"] == 1


@from_fad6cfcc
@pytest.mark.usefixtures("migrated")
def test_calls_that_were_asked_to_stop_do_not_run_again(ids: dict[str, str]) -> None:
    assert run_until_empty("workers").processed == 0

    for state in ("cancelled", "stopped", "interrupted"):
        assert shop.charge.get_result(ids[state]).errors[-1].exception_class is TaskCancelled
    assert shop.charge.get_result(ids["succeeded"]).return_value == "paid"
    assert get_queue("workers").history("order:4").entries[0].outcome == "handled"
    stopped = run_cli("message", ids["stopped"], "--queue=workers", "--json").document
    assert [attempt["outcome"] for attempt in stopped["attempts"]] == ["cancelled"]
    assert get_queue("workers").check_integrity().faults == ()


@from_fad6cfcc
@pytest.mark.usefixtures("shift_ms")
def test_audit_log_is_found_by_message(ids: dict[str, str]) -> None:
    def read(name: str, state: str) -> Any:
        queue = get_queue(name)
        return queue.run(read_actions(queue.prefix, ids[state], 10, is_message=True))

    [cancellation] = read("workers", "cancelled")
    [edit] = read("jobs", "edited")

    assert (cancellation.action, cancellation.user) == ("cancel", "ada")
    assert (edit.action, edit.target) == ("edit", "order:5")


@from_fad6cfcc
def test_edited_head_keeps_the_time_of_its_first_failure(shift_ms: int) -> None:
    transport = get_transport("jobs")
    [lease] = transport.fetch("new-worker", [], 1, visibility=3600).leases

    transport.settle(Settlement.halt(lease, "max_attempts", "no"))

    [kind] = get_queue("jobs").errors().kinds
    stored_ms = json.loads(FILE_FAD6CFCC.read_text())["stored_ms"] + shift_ms
    assert kind.first_at.timestamp() == pytest.approx(stored_ms / 1000, abs=5)


@from_fad6cfcc
@pytest.mark.usefixtures("shift_ms")
def test_jobs_select_dead_letters_by_origin_and_kind() -> None:
    queue = get_queue("jobs")

    for job in queue.jobs():
        queue.run(run_job(queue.shards, JSONCodec(), job.id, "new-worker"))

    errors = {letter.error.partition(":")[0] for letter in queue.dead_letters().letters}
    assert errors == {"TypeError", "no customer 17"}


@from_fad6cfcc
@pytest.mark.usefixtures("shift_ms")
def test_old_and_new_calls_with_an_enum_share_their_groups() -> None:
    shop.charge.using(queue_name="tasks").enqueue(Source.SHOP)
    catalogue.reindex.using(queue_name="tasks").enqueue({Source.SHOP: 1})
    assert get_queue("tasks").peek("order:shop").depth == 2

    run_until_empty("tasks")

    assert shop.calls.count(("reindex", {"shop": 1})) == 1


@from_fad6cfcc
@pytest.mark.usefixtures("migrated")
def test_removed_controls_are_not_restored(default_client: redis.Redis) -> None:
    queue = get_queue()
    # As after a failover to a replica that had received neither the pauses nor the mirror token.
    default_client.delete(f"{queue.prefix}:meta", f"{queue.prefix}:paused")
    call_command("group_queues", "kept-rows", "adopt", "--yes", stdout=io.StringIO())

    TableRelay("default", "default", "relay", get_transport()).poll(leader_only=False)

    assert [queue.resume(name) for name in ("paused", "resumed")] == [True, False]
    assert [queue.resume_topic(f"promises.{name}") for name in ("paused", "resumed")] == [
        True,
        False,
    ]


@from_bed942f6
@pytest.mark.usefixtures("migrated")
def test_calls_that_the_inbox_has_ended_end_in_the_same_way(ids: dict[str, str]) -> None:
    assert not cancel(ids["committed"])

    run_until_empty(raise_errors=False)

    assert shop.calls == []
    for prefix in ("", "superseded by "):
        declined, cancelled, committed = (
            accounts.debit.get_result(ids[prefix + state])
            for state in ("declined", "cancelled", "committed")
        )
        [error] = declined.errors
        assert (error.exception_class, error.message) == (LookupError, "No funds.")
        assert cancelled.errors[-1].exception_class is TaskCancelled
        assert committed.status == "SUCCESSFUL"
    assert get_queue().check_integrity().faults == ()


@from_bed942f6
@pytest.mark.usefixtures("migrated")
def test_attempts_of_calls_that_were_asked_to_stop_are_readable(ids: dict[str, str]) -> None:
    assert run_until_empty("workers").processed == 0

    failed = run_cli("message", ids["failed"], "--queue=workers", "--json").document
    assert [attempt["outcome"] for attempt in failed["attempts"]] == ["cancelled"]
    assert shop.charge.get_result(ids["failed"]).errors[0].message == "Stopped halfway."
    interrupted = shop.charge.get_result(ids["interrupted"])
    assert (interrupted.status, interrupted.worker_ids) == ("FAILED", ["lost-worker"])


@from_bed942f6
@pytest.mark.usefixtures("shift_ms")
def test_origin_is_the_projects_frame_at_the_end_of_the_traceback() -> None:
    [letter] = get_queue("jobs").dead_letters().letters

    assert "accounts.py" in letter.origin


@from_bed942f6
@pytest.mark.usefixtures("shift_ms")
def test_form_that_an_older_process_has_received_is_repeated(
    default_client: redis.Redis, file: Path
) -> None:
    default_client.flushdb()
    restore(default_client, file)  # The record only lasts for ten minutes.

    assert is_form_repeated()


@from_bed942f6
@pytest.mark.usefixtures("migrated")
def test_first_mirror_token_does_not_hide_the_loss_of_an_earlier_one(
    default_client: redis.Redis,
) -> None:
    queue = get_queue()
    # Another relay has saved an earlier token, and Redis has lost that token and the pause.
    saved = QueueState.objects.get(name_key=queries.get_digest(b"T0"))
    _token, *rest = json.loads(saved.value)
    saved.value = json.dumps([f"{1:012x}{0:012x}-0", *rest])
    saved.save()
    default_client.hdel(f"{queue.prefix}:paused", "paused")

    TableRelay("default", "default", "relay", get_transport()).poll(leader_only=False)

    assert queue.resume("paused")


def test_pickled_task_of_bed942f6_can_be_loaded() -> None:
    stored = json.loads(FILE_BED942F6.read_text())["pickle"]
    assert pickling.restore_task.__name__ in stored
    if django.VERSION >= (6, 0):
        pytest.skip("requires the version of Django that pickled the task")

    task = pickle.loads(stored.encode("latin-1"))

    assert (task.func, task.priority, task.once) == (accounts.debit.func, 5, True)


@from_8995a7f8
@pytest.mark.parametrize("is_flushed", [False, True])
@pytest.mark.usefixtures("migrated")
def test_redriven_messages_keep_their_original_order(
    default_client: redis.Redis, *, is_flushed: bool
) -> None:
    call_command("group_queues", "kept-rows", "adopt", "--yes", stdout=io.StringIO())
    assert get_queue().redrive() == 2
    if is_flushed:
        default_client.flushdb()
        TableRelay("default", "default", "relay", get_transport()).poll(leader_only=False)

    assert [message.payload for message in get_queue().peek("steps").messages] == [1, 2, 3, 4]


@from_8995a7f8
@pytest.mark.usefixtures("migrated")
def test_inbox_remembers_merges_and_cancellations(ids: dict[str, str]) -> None:
    get_queue().pause("steps")
    assert not cancel(ids["survivor"])

    run_until_empty(raise_errors=False)

    assert shop.calls == ["a"]
    assert accounts.debit.get_result(ids["superseded"]).status == "SUCCESSFUL"
    assert accounts.debit.get_result(ids["cancelled"]).errors[-1].exception_class is TaskCancelled


@from_02d12732
@pytest.mark.usefixtures("migrated")
def test_repeated_purge_gets_the_first_reply(default_client: redis.Redis, file: Path) -> None:
    default_client.flushdb()
    restore(default_client, file)  # The record only lasts for ten minutes.

    deleted, kept_ids = purge()

    leased, newer = get_queue().peek("steps").messages
    assert (leased.payload, newer.payload) == (1, 4)
    assert (deleted, kept_ids) == (2, {leased.id})


@from_02d12732
@pytest.mark.usefixtures("migrated")
def test_superseded_call_reports_the_survivor_that_its_record_names(ids: dict[str, str]) -> None:
    call_command("group_queues", "kept-rows", "adopt", "--yes", stdout=io.StringIO())
    get_queue().pause("steps")
    # Without the survivor, the calls can't merge again.
    call_command("group_queues", "cancel", ids["survivor"], "--yes", stdout=io.StringIO())

    run_until_empty(raise_errors=False)

    assert shop.calls == []
    assert accounts.debit.get_result(ids["superseded"]).errors[-1].exception_class is TaskCancelled


@from_9d789803
@pytest.mark.usefixtures("migrated")
def test_later_message_stays_behind_a_replaced_position(default_client: redis.Redis) -> None:
    call_command("group_queues", "kept-rows", "adopt", "--yes", stdout=io.StringIO())
    assert run_cli("relay").code == 0
    assert [message.payload for message in get_queue().peek("steps").messages] == [1, 2, 3]

    default_client.flushdb()
    assert run_cli("relay").code == 0

    assert [message.payload for message in get_queue().peek("steps").messages] == [2, 1, 3]


@from_9d789803
@pytest.mark.usefixtures("shift_ms")
def test_markers_with_long_ids_can_be_continued(default_client: redis.Redis, file: Path) -> None:
    default_client.flushdb()
    restore(default_client, file, hours_ago=-1)  # A marker only lasts for 30 seconds.
    queue = get_queue()
    statuses = []

    for key in default_client.keys("*:marker:*"):
        marker_id = key.decode().rpartition(":")[2]
        marker = calls.durable.Marker(marker_id, step=int(default_client.get(key)))
        statuses.append(queue.perform(calls.durable.mark(queue.prefix, marker)))

    assert statuses == ["ok", "ok"]
