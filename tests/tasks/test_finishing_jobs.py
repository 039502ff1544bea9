"""Tests for the jobs that a command finishes: their numbers, takeovers and interruptions."""

# ruff: noqa: F811 - the fixture is imported

from __future__ import annotations

import contextlib
import itertools
import signal
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from django.core.management import call_command
from django.db import connection, transaction
from django.test import Client

from groupqueue import BulkJob, DeadLetterFilter, HaltFilter, publish
from groupqueue.actions import unfinished_jobs
from groupqueue.admin.pages import DASHBOARD
from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.operations import cancellation
from groupqueue.exceptions import ServerUnavailable, TaskCancelled
from groupqueue.outbox import own_connections
from groupqueue.reports import outbox_rows
from groupqueue.testing import run_until_empty
from groupqueue.transport.connections import get_transport
from support.servers import wait_for_next_ms
from tests.admin.conftest import admin_url, get_page
from tests.durable.conftest import relay
from tests.management.conftest import run_cli
from tests.management.job_runner import send_heartbeat
from tests.tasks.conftest import Define
from tests.tasks.mailing import MAIL, Mailing, mailing  # noqa: F401
from tests.tasks.operated_shop import answer

pytestmark = pytest.mark.django_db(transaction=True)

CANCEL = BulkJob(kind="cancel", filter=HaltFilter(topic=MAIL))
CANCEL_TOPIC = ("cancel-topic", MAIL, "--yes")


@pytest.fixture(autouse=True)
def sleep(monkeypatch: pytest.MonkeyPatch) -> mock.Mock:
    """The command's waits, each of which fails the test by default. Batches have two messages."""
    sleep = mock.Mock(side_effect=AssertionError("The command has waited"))
    clock = SimpleNamespace(sleep=sleep, monotonic=itertools.count().__next__)
    monkeypatch.setattr(unfinished_jobs, "time", clock)
    monkeypatch.setattr(unfinished_jobs, "CLAIM_MS", 3_600_000)
    monkeypatch.setattr(cancellation, "MAX_BATCH_SIZE", 2)
    return sleep


@contextlib.contextmanager
def after_call(script: str, number: int, action: Callable[[], object]) -> Iterator[None]:
    def perform_and_act(call: calls.ScriptCall[Any]) -> Any:
        reply = perform(call)
        if call.script == script and next(numbers) == number:
            action()
        return reply

    numbers = itertools.count(1)
    perform = get_transport().perform
    with mock.patch.object(get_transport(), "perform", perform_and_act):
        yield
    assert next(numbers) > number


def get_counts(site: Mailing) -> tuple[str, int, int, int]:
    job = site.queue.jobs()[-1]
    return job.state, job.total, job.done, job.failed


def press_ctrl_c() -> None:
    signal.raise_signal(signal.SIGINT)


@pytest.fixture
def _terminal_signals() -> Iterator[None]:
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    assert signal.signal(signal.SIGINT, previous) is signal.default_int_handler


# Numbers ---------------------------------------------------------------------------------


def test_command_keeps_its_json_and_logs_each_change_once(mailing: Mailing) -> None:
    mailing.create(shards=3)
    mailing.enqueue(5)

    result = run_cli(*CANCEL_TOPIC, "--json")

    [job] = mailing.queue.jobs()
    assert result.document == {"queue": "default", "done": True, "outcome": "ok", "job": job.id}
    assert (result.stderr, get_counts(mailing)) == ("", ("done", 5, 5, 0))
    assert (mailing.count_logged("cancel-topic"), mailing.count_logged("cancel")) == ([None], [5])


@pytest.mark.parametrize("options", [[], ["--yes"]])
def test_command_cancels_calls_that_no_worker_has_sent_from_the_outbox(
    mailing: Mailing, monkeypatch: pytest.MonkeyPatch, options: list[str]
) -> None:
    mailing.create(shards=3)
    with transaction.atomic():
        mailing.enqueue()
        connection.run_on_commit.clear()  # Leave the rows to the workers, as a large commit does.
    assert not mailing.helper.client.keys("*:q:*")

    answer(monkeypatch, "y\n", "cancel-topic", MAIL, *options)
    relay()
    run_until_empty()

    assert (mailing.sent, get_counts(mailing)) == ([], ("done", 3, 3, 0))


@pytest.mark.parametrize("state", ["running", "paused", "stopped", "no workers"])
def test_backlog_of_another_task_is_only_sent_while_no_call_can_start(
    mailing: Mailing, monkeypatch: pytest.MonkeyPatch, state: str
) -> None:
    monkeypatch.setattr(outbox_rows, "MAX_CHECKED_ROWS", 1)
    mailing.create()
    with transaction.atomic():
        mailing.tasks.prepare.enqueue()
        mailing.enqueue()
        connection.run_on_commit.clear()
    if state != "no workers":
        send_heartbeat(mailing.helper, "anna")
    if state == "paused":
        mailing.queue.pause_topic(MAIL)
    if state == "stopped":
        mailing.queue.stop()

    has_warned = "outbox" in run_cli(*CANCEL_TOPIC).stderr

    [job] = mailing.queue.jobs()
    assert (job.done, has_warned) == ((0, True) if state == "running" else (3, False))


def test_command_cancels_calls_that_redis_has_lost(mailing: Mailing) -> None:
    mailing.create()
    mailing.enqueue()
    relay()
    mailing.helper.client.flushdb()

    run_cli(*CANCEL_TOPIC)
    relay()
    run_until_empty()

    assert (mailing.sent, get_counts(mailing)) == ([], ("done", 3, 3, 0))


def test_repeated_command_reports_the_earlier_job(mailing: Mailing) -> None:
    mailing.create()
    mailing.enqueue()
    mailing.queue.submit(CANCEL)

    assert "3 of 3" in run_cli(*CANCEL_TOPIC).stderr


def test_terminal_shows_progress(mailing: Mailing, monkeypatch: pytest.MonkeyPatch) -> None:
    mailing.create()
    mailing.enqueue(5)

    assert "2 of 5" in answer(monkeypatch, "y\n", "cancel-topic", MAIL)


def test_stderr_needs_no_isatty(mailing: Mailing) -> None:
    mailing.create()
    mailing.enqueue()
    stream = mock.Mock(spec=["write", "flush"])
    mailing.queue.submit(CANCEL)

    call_command("group_queues", *CANCEL_TOPIC, stdout=stream, stderr=stream)

    assert [(job.state, job.done) for job in mailing.queue.jobs()] == [("done", 3), ("done", 0)]


@pytest.mark.usefixtures("_terminal_signals")
def test_command_finishes_a_job_outside_the_main_thread(mailing: Mailing) -> None:
    mailing.create()
    mailing.enqueue()

    own_connections.run(lambda: mailing.command(" ".join(CANCEL_TOPIC)), ["default"])

    assert get_counts(mailing) == ("done", 3, 3, 0)


def test_job_with_a_rate_stays_in_the_background(mailing: Mailing) -> None:
    mailing.create()
    mailing.enqueue()

    assert "can start meanwhile" in run_cli(*CANCEL_TOPIC, "--per-second", 1).stdout
    assert get_counts(mailing) == ("waiting", 0, 0, 0)


def test_calls_that_have_started_are_too_late(
    mailing: Mailing, sleep: mock.Mock, admin_client: Client
) -> None:
    mailing.create()
    mailing.enqueue(7)
    mailing.helper.claim()
    sleep.side_effect = None

    with after_call("changes", 2, run_until_empty):
        result = run_cli(*CANCEL_TOPIC)

    late = len(mailing.sent) + 1
    assert 1 < late < 7
    assert (result.code, get_counts(mailing)) == (0, ("done", 7, 7 - late, late))
    assert f"Cancelled {7 - late} message" in result.stdout
    [row] = get_page(admin_client, admin_url("jobs")).tables["jobs"]
    assert row["Progress"].text == f"{7 - late} / 7"
    for text in (result.stderr, run_cli("jobs").stdout, row["Error"].text):
        assert f"Too late to cancel: {late}." in text


# Leases ----------------------------------------------------------------------------------


@pytest.mark.parametrize("command", [CANCEL_TOPIC, ("purge", "--all", "--yes")])
@pytest.mark.parametrize("ending", ["parked", "crashed", "lost"])
@pytest.mark.parametrize("options", [{"group": "list"}, {"concurrency": 2}])
def test_call_that_was_claimed_to_be_parked_is_cancelled(
    mailing: Mailing, command: tuple[str, ...], ending: str, options: dict[str, Any]
) -> None:
    mailing.create(**options)
    first = mailing.enqueue()[0]
    relay()
    mailing.queue.pause_topic(MAIL)
    wait_for_next_ms(mailing.helper.client)
    lease = mailing.helper.claim()

    result = run_cli(*command)
    mailing.command(f"resume-topic {MAIL}")
    if ending == "parked":
        get_transport().settle(Settlement.paused(lease, 600, MAIL, MAIL))
    elif ending == "crashed":
        get_transport().recover("worker-1", 0, is_dead=True)
    else:
        mailing.helper.client.flushdb()
        relay()
        mailing.queue.resume_topic(MAIL)  # The database's copy of the pause may be restored.
    mailing.tasks.mail.enqueue(100)
    run_until_empty()

    assert (result.stderr, mailing.sent) == ("", [100])
    assert not mailing.queue.check_integrity().faults
    if ending != "lost":
        first.refresh()
        assert [error.exception_class for error in first.errors] == [TaskCancelled]
        assert first.started_at is None


def test_plain_message_that_was_claimed_to_be_parked_is_cancelled_once(mailing: Mailing) -> None:
    publish("note", 1, group="list")
    mailing.queue.pause_topic("note")
    wait_for_next_ms(mailing.helper.client)
    lease = mailing.helper.claim()

    for _ in range(2):
        mailing.command("cancel-topic note --yes")
    get_transport().settle(Settlement.paused(lease, 600, "note", "note"))

    assert (mailing.queue.peek("list").depth, mailing.count_logged("cancel")) == (0, [1])


@pytest.mark.parametrize("is_given_back", [False, True])
def test_call_that_was_claimed_before_the_pause_is_cancelled_if_it_is_given_back(
    mailing: Mailing, sleep: mock.Mock, *, is_given_back: bool
) -> None:
    mailing.create()
    mailing.enqueue(1)
    lease = mailing.helper.claim()
    wait_for_next_ms(mailing.helper.client)
    mailing.queue.pause_topic(MAIL)
    sleep.side_effect = lambda _seconds: is_given_back and get_transport().nack(lease, 0)

    run_cli(*CANCEL_TOPIC)

    assert get_counts(mailing) == ("done", 1, int(is_given_back), int(not is_given_back))


def test_running_call_is_undisturbed_and_can_still_halt_its_group(
    mailing: Mailing, define: Define, sleep: mock.Mock
) -> None:
    def cancel() -> None:
        wait_for_next_ms(mailing.helper.client)
        mailing.command(f"pause-topic {MAIL}")
        mailing.command(" ".join(CANCEL_TOPIC))

    source = """
        from groupqueue.tasks import raise_if_cancelled

        @task(group="list", max_attempts=1)
        def mail():
            cancel()
            raise_if_cancelled()
            raise KeyError
    """
    mailing.create()
    define(source, cancel=cancel).mail.enqueue()
    sleep.side_effect = None

    run_until_empty(raise_errors=False)

    assert get_counts(mailing) == ("done", 1, 0, 1)
    assert mailing.queue.explain("list").state == "halted"


def test_scan_finds_calls_that_a_worker_moves_to_subgroups(
    mailing: Mailing, monkeypatch: pytest.MonkeyPatch
) -> None:
    mailing.create(concurrency=1, concurrency_key="{number}" + "x" * 64)  # Scanned in pages.
    mailing.enqueue(31)
    mailing.queue.pause_topic(MAIL)
    monkeypatch.setattr(calls.common, "MAX_LISTED_PER_CALL", 6)

    with after_call("scan_messages", 3, run_until_empty):
        run_cli(*CANCEL_TOPIC)

    assert get_counts(mailing) == ("done", 31, 31, 0)


# Takeovers and interruptions -------------------------------------------------------------


def test_worker_leaves_a_job_to_a_live_command(mailing: Mailing) -> None:
    def try_to_take_over() -> None:
        assert send_heartbeat(mailing.helper, "anna") == []
        assert mailing.run_job(mailing.queue.jobs()[0].id).is_open

    mailing.create()
    mailing.enqueue(5)

    with after_call("cancel_message", 3, try_to_take_over):
        run_cli(*CANCEL_TOPIC)

    assert (get_counts(mailing), mailing.count_logged("cancel")) == (("done", 5, 5, 0), [5])


def test_command_waits_for_a_worker_that_takes_over_halfway(
    mailing: Mailing, sleep: mock.Mock
) -> None:
    def take_over() -> None:
        prefix, client = mailing.queue.prefix, mailing.helper.client
        [job] = mailing.queue.jobs()
        send_heartbeat(mailing.helper, "anna")
        client.hset(f"{prefix}:job:{job.id}", "worker", "anna")  # As an older worker would.
        sleep.side_effect = lambda _seconds: mailing.run_job(job.id)

    mailing.create(shards=3, concurrency=2)
    mailing.enqueue(7)

    with after_call("cancel_message", 3, take_over):
        assert run_cli(*CANCEL_TOPIC).code == 0
    run_until_empty()

    assert (mailing.sent, mailing.count_logged("cancel")) == ([], [5, 2])


def test_command_takes_the_job_of_a_worker_that_was_killed(mailing: Mailing) -> None:
    mailing.create()
    mailing.enqueue(5)
    mailing.queue.stop()
    job = mailing.run_job(mailing.queue.submit(CANCEL), should_hand_over=lambda: True)
    mailing.helper.client.zincrby(f"{mailing.queue.prefix}:workers", -15_000, "anna")

    result = run_cli("start", "--json")

    assert (job.done, get_counts(mailing)) == (2, ("done", 5, 5, 0))
    assert result.document["done"]
    assert job.id in result.stderr


@pytest.mark.usefixtures("_terminal_signals")
@pytest.mark.parametrize("command", [CANCEL_TOPIC, ("resume-topic", MAIL), ("start",)])
@pytest.mark.parametrize(("script", "done"), [("scan_messages", 0), ("cancel_message", 2)])
def test_ctrl_c_leaves_the_job_to_the_workers_and_releases_nothing(
    mailing: Mailing, command: tuple[str, ...], script: str, done: int
) -> None:
    mailing.create()
    mailing.enqueue(5)
    mailing.command("stop --yes" if command == ("start",) else f"pause-topic {MAIL}")
    if command != CANCEL_TOPIC:
        mailing.queue.submit(CANCEL)

    with after_call(script, 1, press_ctrl_c):
        result = run_cli(*command, "--json")

    [job] = mailing.queue.jobs()
    assert (result.code, result.document["outcome"], job.done) == (1, "interrupted", done)
    assert send_heartbeat(mailing.helper, "anna") == [job.id]
    mailing.work()
    assert (mailing.sent, get_counts(mailing)) == ([], ("done", 5, 5, 0))
    assert sum(filter(None, mailing.count_logged("cancel"))) == 5


def test_calls_that_run_during_a_handover_are_too_late(mailing: Mailing) -> None:
    mailing.create()
    mailing.enqueue(5)
    mailing.run_job(mailing.queue.submit(CANCEL), should_hand_over=lambda: True)

    mailing.work()

    assert (len(mailing.sent), get_counts(mailing)) == (3, ("done", 5, 2, 3))


def test_outage_leaves_the_queue_stopped(mailing: Mailing) -> None:
    mailing.create()
    mailing.enqueue(5)
    mailing.queue.stop()
    mailing.queue.submit(CANCEL)

    with after_call("cancel_message", 1, mock.Mock(side_effect=ServerUnavailable("down"))):
        assert run_cli("start").code == 3
    run_until_empty()
    mailing.command("start")
    run_until_empty()

    assert (mailing.sent, get_counts(mailing)) == ([], ("done", 5, 5, 0))


def test_stopped_job_is_not_reported_as_a_success(mailing: Mailing) -> None:
    mailing.create()
    mailing.enqueue(5)

    with after_call(
        "cancel_message", 1, lambda: mailing.queue.stop_job(mailing.queue.jobs()[0].id)
    ):
        assert run_cli(*CANCEL_TOPIC).code == 1

    assert get_counts(mailing) == ("stopped", 5, 2, 0)


# Which jobs come first -------------------------------------------------------------------


@pytest.mark.parametrize(
    ("commands", "sent"),
    [
        (["drop --all --yes"], [0]),
        (["drop --all --yes --background", "redrive --all"], [0]),
        ([f"cancel-topic {MAIL} --yes"], []),
        (["purge --all --yes"], []),
        (["purge list-0 --yes"], []),
    ],
)
def test_removal_follows_an_earlier_redrive(
    mailing: Mailing, commands: list[str], sent: list[int]
) -> None:
    mailing.create(group="list-{number}", max_attempts=1, on_exhausted="dead_letter")
    mailing.enqueue()
    mailing.fail()
    mailing.command("redrive --group list-0 --background")

    for command in commands:
        run_cli(*command.split())

    assert {job.state for job in mailing.queue.jobs()} == {"done"}
    mailing.work()
    assert mailing.sent == sent


@pytest.mark.parametrize("options", ["", "--background"])
def test_cancellation_spares_a_later_redrive(mailing: Mailing, options: str) -> None:
    mailing.create(max_attempts=1)
    mailing.enqueue(1)
    mailing.fail()
    mailing.queue.stop()
    mailing.queue.submit(CANCEL)

    mailing.command(f"redrive --all {options}")
    mailing.work()
    mailing.command("start")
    mailing.work()

    assert mailing.sent == [0]


def test_job_with_a_rate_delays_no_unrelated_action(mailing: Mailing) -> None:
    mailing.create(group="list")
    mailing.helper.dead_letter("dead")
    mailing.helper.halt("halted")
    first = mailing.enqueue()[0]
    mailing.queue.pause_topic("note")
    mailing.command(f"cancel-topic {MAIL} --yes --per-second 0.01")
    slow = BulkJob(kind="redrive", filter=DeadLetterFilter(topic="other"), per_second=0.01)
    mailing.queue.submit(slow)

    for command in ("resume-topic note", "retry halted", "redrive --topic note"):
        mailing.command(command)
    mailing.command(f"cancel {first.id} --yes")
    mailing.command(f"cancel-topic {MAIL} --yes")

    assert [job.state for job in mailing.queue.jobs()] == ["waiting", "waiting", "done"]


@pytest.mark.parametrize("source", ["command", "admin"])
@pytest.mark.parametrize("options", [{"group": "list"}, {"concurrency": 2, "shards": 3}])
def test_start_does_not_wait_for_the_slow_cancellation_of_a_paused_task(
    mailing: Mailing, source: str, options: dict[str, Any]
) -> None:
    def start(_seconds: float) -> None:
        if mailing.queue.snapshot().stopped_since:
            if source == "admin":
                mailing.submit(mailing.form("start", DASHBOARD))
            else:
                mailing.command("start")
        assert not mailing.queue.snapshot().stopped_since
        run_until_empty()

    mailing.create(**options)
    mailing.enqueue(5)
    mailing.command("stop --yes")
    mailing.command(f"pause-topic {MAIL}")
    mailing.command(f"cancel-topic {MAIL} --yes --per-second 1")

    mailing.run_job(mailing.queue.jobs()[0].id, pause=start)
    mailing.command(f"resume-topic {MAIL}")
    mailing.tasks.mail.enqueue(100)
    run_until_empty()

    assert (mailing.sent, get_counts(mailing)) == ([100], ("done", 5, 5, 0))


def test_start_waits_if_only_another_task_is_paused(mailing: Mailing, sleep: mock.Mock) -> None:
    mailing.create()
    mailing.enqueue()
    mailing.queue.stop()
    mailing.queue.pause_topic("note")
    mailing.command(f"cancel-topic {MAIL} --yes --per-second 1")
    advice = f"stop-job {mailing.queue.jobs()[0].id}"
    sleep.side_effect = None

    assert advice in mailing.submit(mailing.form("start", DASHBOARD))
    assert advice in run_cli("start").stderr
    assert get_counts(mailing) == ("done", 3, 3, 0)


def test_wait_for_the_commands_own_job_names_it(mailing: Mailing, sleep: mock.Mock) -> None:
    def run_one_batch(*_seconds: float) -> None:
        mailing.run_job(mailing.queue.jobs()[0].id, should_hand_over=lambda: True)

    mailing.create()
    mailing.enqueue(5)
    sleep.side_effect = run_one_batch

    with after_call("submit_job", 1, run_one_batch):
        result = run_cli(*CANCEL_TOPIC)

    assert f"stop-job {mailing.queue.jobs()[0].id}" in result.stderr


def test_job_behind_one_with_a_rate_does_not_delay_a_cancellation(mailing: Mailing) -> None:
    mailing.create()
    mailing.helper.dead_letter("dead")
    mailing.enqueue()
    mailing.command("redrive --topic note --background --per-second 0.01")
    mailing.command("redrive --group dead --background")

    mailing.command("stop --yes")
    warnings = run_cli(*CANCEL_TOPIC).stderr
    mailing.command("start")

    assert [job.id in warnings for job in mailing.queue.jobs()] == [False, True, False]
    assert [job.state for job in mailing.queue.jobs()] == ["waiting", "waiting", "done"]


def test_rate_does_not_apply_to_messages_that_a_later_job_has_cancelled(mailing: Mailing) -> None:
    mailing.create()
    mailing.enqueue()
    mailing.command(f"cancel-topic {MAIL} --yes --per-second 1")
    pause = mock.Mock(side_effect=lambda _seconds: run_cli(*CANCEL_TOPIC))

    job = mailing.run_job(mailing.queue.jobs()[0].id, pause=pause)

    assert (job.state, pause.call_count) == ("done", 1)


def test_admin_does_not_pause_for_an_invalid_form(mailing: Mailing) -> None:
    mailing.create()

    mailing.submit(mailing.form("cancel-topic", "topic", topic=MAIL), per_second="-1")

    assert not mailing.queue.snapshot().paused_topics
    assert not mailing.queue.jobs()
