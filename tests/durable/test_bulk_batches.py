"""Tests for cancelling, redriving and purging in batches, each of which is one recorded action."""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from django.db import connection, transaction
from django.db.backends.signals import connection_created
from django.test.utils import CaptureQueriesContext

from groupqueue import BulkJob, DeadLetterFilter, HaltFilter, get_queue, publish
from groupqueue.core import calls
from groupqueue.core.calls import ScriptCall, Settlement
from groupqueue.core.codec import JSONCodec
from groupqueue.core.operations import bulk_runner, cancellation
from groupqueue.core.operations.bulk_jobs import JobView
from groupqueue.core.operations.resharding import Resharding
from groupqueue.exceptions import ServerUnavailable
from groupqueue.outbox.models import KeptMessage
from groupqueue.queues.cancellation import cancel_message
from groupqueue.transport.connections import get_transport
from tests.durable.conftest import (
    ALL_DATABASES,
    ON_POSTGRESQL,
    Snapshots,
    count_rows,
    dead_payloads,
    payloads,
    publish_range,
    relay,
)
from tests.management.conftest import run_cli
from tests.shards.conftest import group_in_shard, reshard

GROUPS = [group_in_shard(0, 2), group_in_shard(1, 2), group_in_shard(1, 2, "other")]
JOBS = {
    "cancel": BulkJob(kind="cancel", filter=HaltFilter(topic="t")),
    "redrive": BulkJob(kind="redrive", filter=DeadLetterFilter()),
    "redrive to tail": BulkJob(kind="redrive", filter=DeadLetterFilter(), to_tail=True),
}
REMOVALS = ["cancel", "purge"]
REDRIVES = ["redrive", "redrive to tail"]
EMPTY: list[list[int]] = [[], [], []]
FULL = [[0, 1]] * 3


@pytest.fixture(autouse=True)
def _no_tracking(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk_runner, "MAX_TRACKING_SECONDS", 0)


def fill(kind: str) -> dict[str, list[str]]:
    """Give each group two messages or dead letters with kept rows, and return their ids."""
    ids = {group: publish_range(2, group) for group in GROUPS}
    if kind in REDRIVES:
        dead_letter_all()
    relay()
    return ids


def dead_letter_all() -> None:
    perform = get_transport().perform
    for prefix in get_queue().shards.prefixes:
        while lease := perform(calls.worker.claim(prefix, "worker", visibility_ms=60_000)):
            perform(calls.worker.settle(prefix, Settlement.dead(lease, "test")))


def run_job(job_id: str) -> JobView | None:
    queue = get_queue()
    with contextlib.suppress(ServerUnavailable):
        queue.run(bulk_runner.run_job(queue.shards, JSONCodec(), job_id, "worker"))
    return next((job for job in queue.jobs() if job.id == job_id), None)


def repair(kind: str) -> bool:
    """Run a bulk action, and return whether it has reported full success."""
    if kind == "purge":
        return run_cli("purge", "--all", "--yes").code == 0
    job = run_job(get_queue().submit(JOBS[kind]))
    return job is not None and (job.state, job.failed) == ("done", 0)


def read_groups() -> list[list[int]]:
    return [payloads(group) for group in GROUPS]


def restore_groups(snapshots: Snapshots) -> list[list[int]]:
    """Return what the rows alone say that the groups contain."""
    snapshots.flush()
    relay()
    return read_groups()


def count_logged() -> int:
    return sum(entry.count or 0 for entry in get_queue().audit_log())


@contextlib.contextmanager
def before_each_call(hook: Callable[[ScriptCall[Any]], object]) -> Iterator[None]:
    def perform_later(call: ScriptCall[Any]) -> Any:
        hook(call)
        return perform(call)

    perform = get_transport().perform
    with mock.patch.object(get_transport(), "perform", perform_later):
        yield


@contextlib.contextmanager
def before_call(script: str, number: int, action: Callable[[], object]) -> Iterator[None]:
    def hook(call: ScriptCall[Any]) -> None:
        if call.script == script and next(numbers) == number:
            action()

    numbers = itertools.count(1)
    with before_each_call(hook):
        yield
    assert next(numbers) > number


@ALL_DATABASES
@pytest.mark.parametrize("kind", REMOVALS + REDRIVES)
def test_batch_is_recorded_as_one_action(snapshots, kind) -> None:
    fill(kind)
    scripts: list[str] = []

    with before_each_call(lambda call: scripts.append(call.script)):
        assert repair(kind)

    assert (scripts.count("changes"), count_logged()) == (2, 6)  # One reads, and one removes.
    assert restore_groups(snapshots) == (EMPTY if kind in REMOVALS else FULL)


def test_redriven_row_is_updated_once() -> None:
    fill("redrive")

    with CaptureQueriesContext(connection) as statements:
        assert repair("redrive")

    assert sum(statement["sql"].startswith("UPDATE") for statement in statements) == 6


def test_many_failed_groups_in_a_slow_database_do_not_fail_an_action(
    monkeypatch, snapshots
) -> None:
    def execute_slowly(execute: Any, *arguments: Any) -> Any:
        nonlocal now
        now += 0.5
        return execute(*arguments)

    fill("cancel")
    while lease := get_transport().claim("worker", 60):
        get_transport().settle(Settlement.dead_group(lease, "test"))
    now = time.monotonic()
    for module in ("transport.deadlines", "database.query_timeouts"):
        monkeypatch.setattr(f"groupqueue.{module}.time", SimpleNamespace(monotonic=lambda: now))

    with connection.execute_wrapper(execute_slowly):
        assert get_queue().redrive() == 6

    assert restore_groups(snapshots) == FULL


def test_long_journal_is_not_mistaken_for_a_loss(default_client, snapshots) -> None:
    def pass_ten_seconds(call: ScriptCall[Any]) -> None:
        if call.script == "changes":
            for key in default_client.keys("*:marker:*"):
                default_client.pexpire(key, default_client.pttl(key) - 10_000)

    fill("cancel")
    dead_letter_all()
    [key] = default_client.keys("*:changes:*")
    finished = [b"F%016d%032x" % (number, number) for number in range(2500)]
    default_client.rpush(key, *finished)  # As if the relay were several pages behind.

    with before_each_call(pass_ten_seconds):
        assert get_queue().redrive() == 6

    assert restore_groups(snapshots) == FULL


@ON_POSTGRESQL
def test_search_of_a_long_group_opens_one_connection() -> None:
    message_id = publish_range(2100)[1]
    relay()
    scripts: list[str] = []
    opened = []

    def note_connection(**details: Any) -> None:
        opened.append(details["connection"])

    with transaction.atomic(), before_each_call(lambda call: scripts.append(call.script)):
        connection_created.connect(note_connection)
        try:
            assert cancel_message(get_queue(), message_id, is_task=False).is_cancelled
        finally:
            connection_created.disconnect(note_connection)

    assert (scripts.count("cancel_message"), len(opened), sum(count_rows())) == (2, 1, 2099)


# Losses


def extended(value: object) -> Any:
    return pytest.param(value, marks=[pytest.mark.long, pytest.mark.extended])


class Loss:
    """Makes Redis lose data before one of the calls that follow the start of the first batch."""

    def __init__(self, snapshots: Snapshots, extent: str, step: int) -> None:
        self.has_happened = False
        self._snapshots = snapshots
        self._extent = extent
        self._step = step
        self._calls = 0
        self._saved: Any = {}

    def __call__(self, call: ScriptCall[Any]) -> None:
        if not self._calls and call.script != "mark":
            return
        if self._calls == {"the batch": 0, "one call": self._step - 1}.get(self._extent):
            self._saved = self._snapshots.save()
        if self._calls == self._step:
            self._snapshots.restore(self._saved)
            self.has_happened = True
        self._calls += 1


@pytest.mark.parametrize("shards", [1, extended(2)])
@pytest.mark.parametrize("extent", ["one call", extended("the batch"), extended("everything")])
@pytest.mark.parametrize("kind", [*REMOVALS, "redrive"])
def test_loss_at_each_step_of_a_batch(configure, snapshots, kind, extent, shards) -> None:
    configure(SHARDS=shards)
    expected = EMPTY if kind in REMOVALS else FULL
    outcomes = set()
    for step in itertools.count(1):
        KeptMessage.objects.all().delete()
        snapshots.flush()
        fill(kind)
        loss = Loss(snapshots, extent, step)

        with before_each_call(loss):
            has_succeeded = repair(kind)

        if not loss.has_happened:
            break
        outcomes.add(has_succeeded)
        assert all(group in ([], [0], [0, 1]) for group in read_groups()), step  # No gaps.
        if not has_succeeded:
            for job in get_queue().jobs():
                run_job(job.id)  # Its worker restarts it.
            relay()
            repair(kind)
            assert read_groups() == expected, step
            relay()
        assert not get_queue().check_integrity().faults, step
        assert (restore_groups(snapshots), dead_payloads()) == (expected, []), step
    assert False in outcomes


@pytest.mark.parametrize("kind", REMOVALS)
def test_batch_restores_what_was_lost_after_the_listing(snapshots, kind) -> None:
    def lose_messages() -> None:
        jobs = {key: value for key, value in snapshots.save().items() if b":job" in key}
        snapshots.restore(saved | jobs)

    publish_range(2, GROUPS[0])
    relay()
    saved = snapshots.save()
    publish_range(2, GROUPS[1])
    relay()

    with before_call("mark", 1, lose_messages):
        assert repair(kind)

    assert (count_logged(), restore_groups(snapshots)) == (4, EMPTY)


def test_batch_is_repeated_after_a_loss_during_the_callers_transaction(snapshots) -> None:
    for group in GROUPS:
        publish("t", 0, group=group, delay=3600)
    relay()
    saved = snapshots.save()

    with transaction.atomic():
        assert repair("purge")
        snapshots.restore(saved)

    assert (get_queue().scheduled().total, count_rows()) == (0, (0, 0))


def test_restarted_job_logs_each_cancellation_once() -> None:
    fill("cancel")
    job_id = get_queue().submit(JOBS["cancel"])

    with before_call("cancel_message", 4, mock.Mock(side_effect=ServerUnavailable("timeout"))):
        run_job(job_id)

    assert (count_logged(), count_rows()) == (3, (0, 3))
    job = run_job(job_id)
    assert (job.total, job.done, count_logged(), count_rows()) == (6, 6, 6, (0, 0))


# Resharding


def force_resharding(shards: int, until: str = "") -> None:
    """Reshard as if the job had been submitted just after the check that rejects running jobs."""
    with mock.patch.object(Resharding, "_check_can_start", return_value=()):
        reshard(shards, until=until)


@pytest.mark.parametrize("kind", REMOVALS)
@pytest.mark.parametrize("number", [1, 2, 6])
@pytest.mark.parametrize(("old", "new"), [(1, 2), (2, 1)])
def test_cancellations_follow_groups_that_move(configure, kind, number, old, new) -> None:
    configure(SHARDS=old)
    fill(kind)

    with before_call("cancel_message", number, lambda: force_resharding(new)):
        assert repair(kind)

    assert get_queue().shards.layout.shards == new
    assert (read_groups(), count_rows(), count_logged()) == (EMPTY, (0, 0), 6)
    assert not get_queue().check_integrity().faults


@pytest.mark.parametrize("until", ["mark_migrating", "seal"])
def test_job_keeps_cancelling_while_resharding_is_unfinished(monkeypatch, until) -> None:
    monkeypatch.setattr(cancellation, "MAX_BATCH_SIZE", 4)
    fill("cancel")

    with before_call("cancel_message", 2, lambda: force_resharding(2, until)):
        assert repair("cancel")

    assert get_queue().shards.layout.is_changing
    reshard(2)
    assert (read_groups(), count_rows(), count_logged()) == (EMPTY, (0, 0), 6)


def test_job_waits_for_a_group_that_is_in_transit(monkeypatch) -> None:
    monkeypatch.setattr("groupqueue.core.shard_router.MAX_REJECTIONS", 3)
    fill("cancel")

    with before_call("cancel_message", 2, lambda: force_resharding(2, "pack")):
        job = run_job(get_queue().submit(JOBS["cancel"]))

    assert job.state == "running"
    reshard(2)
    assert run_job(job.id).state == "done"
    assert (read_groups(), count_rows(), count_logged()) == (EMPTY, (0, 0), 6)


def test_resharding_ends_a_redrive_job_between_whole_groups(monkeypatch) -> None:
    monkeypatch.setattr(calls.dead_letters, "MAX_REDRIVEN_PER_CALL", 5)
    fill("redrive")

    with before_call("redrive", 2, lambda: force_resharding(2)):
        assert not repair("redrive")

    assert get_queue().jobs()[0].state == "failed"
    assert (sorted(read_groups()), count_logged()) == ([[], [0, 1], [0, 1]], 4)
    assert repair("redrive")
    assert read_groups() == FULL


# Groups that fail


@pytest.mark.parametrize("kind", REMOVALS + REDRIVES)
@pytest.mark.parametrize("damaged", GROUPS)
def test_damaged_group_does_not_stop_the_others(snapshots, default_client, kind, damaged) -> None:
    ids = fill(kind)
    names = [f"q:{damaged}"] if kind in REDRIVES else [f"result:{key}" for key in ids[damaged]]
    for name in names:
        default_client.set(f"{get_queue().prefix}:{name}", "wrong type")

    assert not repair(kind)

    if kind in JOBS:
        [job] = get_queue().jobs()
        assert (job.state, job.done, job.failed) == ("done", 4, 2)
    assert count_logged() == 4
    unchanged, changed = ([], [0, 1]) if kind in REDRIVES else ([0, 1], [])
    expected = [unchanged if group == damaged else changed for group in GROUPS]
    assert restore_groups(snapshots) == expected


def test_purge_leaves_no_gap_in_a_damaged_group(default_client) -> None:
    ids = publish_range(3)
    default_client.set(f"{get_queue().prefix}:result:{ids[1]}", "wrong type")

    assert not repair("purge")

    assert payloads() == [0, 1]


def test_group_that_is_too_deep_does_not_hide_the_others_from_the_audit_log(configure) -> None:
    configure(DURABLE=False, OUTBOX=False)
    queue = get_queue()
    for _ in range(50):  # One call can't read this much.
        publish("large", "x" * 200_000, group="deep")
    publish("t", 0, group="deep")
    fill("cancel")
    dead_letter_all()
    queue.redrive(DeadLetterFilter(topic="large"))

    job = run_job(queue.submit(JOBS["redrive"]))

    assert (job.done, job.failed, read_groups(), count_logged()) == (6, 1, FULL, 6)
    is_logged = [bool(queue.audit_log(group=group)) for group in (*GROUPS, "deep")]
    assert is_logged == [True, True, True, False]
