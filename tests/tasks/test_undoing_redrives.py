"""What `drop`, *Delete* and the commands that wait do while a job is redriving dead letters."""

# ruff: noqa: F811 - the fixture is imported

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from django.test import Client

from groupqueue import BulkJob, DeadLetterFilter, HaltFilter, publish
from groupqueue.actions import open_redrives, unfinished_jobs
from groupqueue.core import calls
from groupqueue.testing import run_until_empty
from support.servers import wait_for_next_ms
from tests.admin.conftest import admin_url, get_page
from tests.docs.project import ROOT
from tests.management.conftest import run_cli
from tests.tasks.mailing import MAIL, PREPARE, Mailing, mailing  # noqa: F401
from tests.tasks.operated_shop import answer

pytestmark = pytest.mark.django_db(transaction=True)

PAGE = (ROOT / "docs/operations/dead-letters.md").read_text()
SECTION = PAGE.partition("## Taking back a redrive")[2].partition("\n## ")[0]
RECIPE = re.findall(r"python manage\.py group_queues (.*)", SECTION)
ALL_MAILS = [0, 1, 2, 3]
REDRIVE = f"--topic {MAIL}"


@pytest.fixture(autouse=True)
def sleep(monkeypatch: pytest.MonkeyPatch) -> mock.Mock:
    """The command's waits, each of which fails the test by default. Batches have one message."""
    sleep = mock.Mock(side_effect=AssertionError("The command has waited"))
    clock = SimpleNamespace(sleep=sleep, monotonic=time.monotonic)
    monkeypatch.setattr(unfinished_jobs, "time", clock)
    monkeypatch.setattr(calls.dead_letters, "MAX_REDRIVEN_PER_CALL", 1)
    return sleep


def fail_mails(site: Mailing, **options: Any) -> None:
    """Dead-letter a note, and then four mails."""
    site.create(
        **{"group": "list-{number}", "max_attempts": 1, "on_exhausted": "dead_letter"} | options
    )
    note = publish("note", 1, group="notes")
    site.queue.skip("notes", note)
    wait_for_next_ms(site.helper.client)
    site.enqueue(4)
    site.fail()


def redrive(site: Mailing, options: str = REDRIVE, *, is_started: bool = False) -> str:
    """Submit a job. If it is started, a worker has redriven one mail, and still has the job."""
    site.command(f"redrive {options} --background")
    job_id = site.queue.jobs()[-1].id
    if is_started:
        assert site.run_job(job_id, should_hand_over=lambda: True).done == 1
    return job_id


def count_dead(site: Mailing) -> int:
    return site.queue.dead_letters().total


@contextlib.contextmanager
def full_redis(site: Mailing) -> Iterator[None]:
    site.helper.client.config_set("maxmemory", 1)
    try:
        yield
    finally:
        site.helper.client.config_set("maxmemory", 0)


# The command -----------------------------------------------------------------------------


@pytest.mark.parametrize("shards", [1, 3])
@pytest.mark.parametrize("selection", [REDRIVE, "{entry}", "--since {since}", "--error KeyError"])
def test_drop_of_only_the_jobs_dead_letters_is_refused(
    mailing: Mailing, selection: str, shards: int
) -> None:
    fail_mails(mailing, shards=shards)
    job_id = redrive(mailing, is_started=True)
    letter = mailing.queue.dead_letters(DeadLetterFilter(topic=MAIL)).letters[-1]
    selection = selection.format(entry=letter.entry, since=letter.died_at.isoformat())
    before = mailing.queue.jobs(), mailing.queue.audit_log()

    result = run_cli("drop", *selection.split(), "--yes", "--json")

    assert (result.code, result.document["done"], count_dead(mailing)) == (1, False, 4)
    assert result.document["letters"] == 0
    assert (mailing.queue.jobs(), mailing.queue.audit_log()) == before
    for text in (f"stop-job {job_id}", "--background", "back in the queue: 1."):
        assert text in result.error


def test_wider_drop_is_refused_on_a_terminal(
    mailing: Mailing, monkeypatch: pytest.MonkeyPatch
) -> None:
    fail_mails(mailing)
    job_id = redrive(mailing)

    output = answer(monkeypatch, "y\n", "drop", "--all")

    assert f"stop-job {job_id}" in output
    assert "[y/N]" not in output
    assert count_dead(mailing) == 5


@pytest.mark.parametrize(
    ("options", "left"),
    [("--all --yes", 0), ("--all --background", 0), (f"{REDRIVE} --yes --background", 1)],
)
def test_drop_of_the_rest_follows_the_job(
    mailing: Mailing, monkeypatch: pytest.MonkeyPatch, options: str, left: int
) -> None:
    fail_mails(mailing, shards=3)
    redrive(mailing)

    answer(monkeypatch, "y\n", "drop", *options.split())
    mailing.work()

    assert (sorted(mailing.sent), count_dead(mailing)) == (ALL_MAILS, left)


@pytest.mark.parametrize("selection", ["--group notes", "{entry}", "--cutoff {entry}"])
def test_unrelated_drop_leaves_the_job_alone_even_on_a_full_redis(
    mailing: Mailing, monkeypatch: pytest.MonkeyPatch, selection: str
) -> None:
    fail_mails(mailing)
    redrive(mailing)
    note = mailing.queue.dead_letters().letters[-1]

    with full_redis(mailing):
        answer(monkeypatch, "y\n", "drop", *selection.format(entry=note.entry).split())

    assert (count_dead(mailing), mailing.queue.jobs()[0].state) == (4, "waiting")


@pytest.mark.parametrize("is_redriven", [False, True])
def test_later_failure_neither_widens_a_drop_nor_belongs_to_the_job(
    mailing: Mailing, *, is_redriven: bool
) -> None:
    fail_mails(mailing)
    if is_redriven:
        letters = mailing.queue.dead_letters(DeadLetterFilter(topic=MAIL)).letters
        redrive(mailing, " ".join(letter.entry for letter in letters), is_started=True)
    else:
        redrive(mailing, f"{REDRIVE} --cutoff {mailing.queue.newest_entries()}")
        mailing.tasks.mail.enqueue(100)
    mailing.fail()

    assert run_cli("drop", "--topic", MAIL, "--yes").code == 1
    assert run_cli("drop", mailing.queue.newest_entries(), "--yes").code == 0


def test_refusal_names_each_job_that_shares_a_dead_letter(mailing: Mailing) -> None:
    fail_mails(mailing)
    redrive(mailing, "--group notes")
    ids = [redrive(mailing, f"--group list-{number}") for number in ALL_MAILS]

    result = run_cli("drop", "--topic", MAIL, "--yes")

    assert (result.code, re.findall(r"stop-job (\w+)", result.error)) == (1, ids[::-1])


def test_drop_does_not_free_steps_for_an_earlier_job(mailing: Mailing) -> None:
    fail_mails(mailing, group="list", on_exhausted="dead_letter_group")
    redrive(mailing, "--reason group")

    mailing.command("drop --reason max_attempts --yes")
    mailing.work()

    assert (mailing.sent, count_dead(mailing)) == ([], 4)


@pytest.mark.parametrize("shards", [1, 3])
@pytest.mark.parametrize(("topic", "state"), [(MAIL, "done"), ("note", "waiting")])
def test_drop_of_a_failed_step_only_waits_for_a_redrive_of_its_later_steps(
    mailing: Mailing, settings: Any, topic: str, state: str, shards: int
) -> None:
    settings.GROUPQUEUE = {
        "default": settings.GROUPQUEUE["default"] | {"ON_EXHAUSTED": "dead_letter_group"}
    }
    mailing.create(shards, group="list")
    mailing.tasks.prepare.enqueue()
    mailing.enqueue()
    mailing.fail()
    redrive(mailing, f"--topic {topic}")

    mailing.command(f"drop --topic {PREPARE} --yes")

    assert mailing.queue.jobs()[0].state == state
    mailing.work()
    assert (mailing.sent, count_dead(mailing)) == ([], 3)


@pytest.mark.parametrize(
    ("selection", "sent"), [("{third} --cutoff {third}", []), ("{second}", [1])]
)
def test_drop_of_a_failed_step_does_not_wait_if_that_changes_nothing(
    mailing: Mailing, selection: str, sent: list[int]
) -> None:
    fail_mails(mailing, group="list", on_exhausted="dead_letter_group")
    _fourth, third, second, first, _note = mailing.queue.dead_letters().letters
    redrive(mailing, selection.format(second=second.entry, third=third.entry))

    mailing.command(f"drop {first.entry} --yes")

    assert mailing.queue.jobs()[0].state == "waiting"
    mailing.work()
    assert mailing.sent == sent


def test_nothing_is_compared_without_an_unfinished_redrive(
    mailing: Mailing, monkeypatch: pytest.MonkeyPatch
) -> None:
    fail_mails(mailing)
    mailing.queue.stop_job(redrive(mailing))
    monkeypatch.delattr(open_redrives, "DeadLetterReader")

    mailing.submit(mailing.form("drop", "dead"))
    mailing.command("drop --all --yes")

    assert count_dead(mailing) == 0


@pytest.mark.parametrize("workers", ["stopped", "running"])
@pytest.mark.parametrize(
    "options",
    [{"group": None}, {"shards": 3, "once": True}, {"group": None, "concurrency": 2}],
    ids=str,
)
def test_recipe_takes_a_job_back_halfway(
    mailing: Mailing, options: dict[str, Any], workers: str
) -> None:
    fail_mails(mailing, **options)
    job_id = redrive(mailing, f"{REDRIVE} --to-tail", is_started=True)

    for line in RECIPE:
        command = line.replace("shop.tasks.refund", MAIL).replace("JOB_ID", job_id)
        if command.startswith(("drop", "cancel-topic")):
            command += " --yes"
        mailing.command(command)
        if workers == "running":
            mailing.run_job(job_id, should_hand_over=lambda: True)
            run_until_empty()
    mailing.tasks.mail.enqueue(100)
    mailing.work()

    assert (mailing.sent, count_dead(mailing)) == ([100], 1)


# The admin -------------------------------------------------------------------------------


@pytest.mark.parametrize("page", ["list", "selection", "message"])
def test_delete_dialog_stops_the_job(mailing: Mailing, admin_client: Client, page: str) -> None:
    fail_mails(mailing, shards=3)
    job_id = redrive(mailing, is_started=True)
    letter = mailing.queue.dead_letters().letters[0]
    name, params = {
        "list": ("dead", {}),
        "selection": ("dead", {"action": "drop", "selected": letter.entry}),
        "message": ("message", {"id": letter.message.id}),
    }[page]
    assert "back in the queue: 1." in admin_client.get(admin_url(name), params).text
    forms = get_page(admin_client, admin_url(name), **params).forms

    text = mailing.submit(next(form for form in forms if form.name() == "drop"))
    mailing.work()

    assert f"Stopped job {job_id}" in text
    assert (len(mailing.sent), count_dead(mailing)) == (1, 4)
    assert (mailing.count_logged("stop-job"), mailing.count_logged("drop")) == ([None], [])


def test_delete_dialog_can_let_the_job_finish(mailing: Mailing) -> None:
    fail_mails(mailing)
    redrive(mailing)

    mailing.submit(mailing.form("drop", "dead"), stop="")
    mailing.work()

    assert (sorted(mailing.sent), count_dead(mailing)) == (ALL_MAILS, 0)


def test_dialog_from_before_the_job_is_refused_unless_it_is_unrelated(mailing: Mailing) -> None:
    fail_mails(mailing)
    related, unrelated = mailing.form("drop", "dead"), mailing.form("drop", "dead", group="notes")
    job_id = redrive(mailing)

    assert job_id in mailing.submit(related)
    assert len(mailing.queue.jobs()) == 1
    mailing.submit(unrelated)
    assert len(mailing.queue.jobs()) == 2


def test_dialog_asks_if_it_cannot_compare_every_dead_letter(
    mailing: Mailing, monkeypatch: pytest.MonkeyPatch
) -> None:
    fail_mails(mailing)
    redrive(mailing)
    assert not mailing.form("drop", "dead", group="notes").default_choice

    monkeypatch.setattr(open_redrives, "MAX_SCANNED", 0)

    assert "stop" in mailing.form("drop", "dead", group="notes").default_choice


def test_dialog_compares_a_hidden_filter_without_showing_it(
    mailing: Mailing, settings: Any, admin_client: Client
) -> None:
    fail_mails(mailing)
    hidden = {"SHOW_ERRORS": False, "SHOW_PAYLOADS": False}
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | hidden}
    old_form = mailing.form("drop", "dead")
    job_id = mailing.queue.submit(BulkJob(kind="redrive", filter=DeadLetterFilter(error="ror: 2")))

    for text in (admin_client.get(admin_url("dead")).text, mailing.submit(old_form)):
        assert job_id in text
        assert "ror: 2" not in text


# Commands that wait ----------------------------------------------------------------------

WAITING_COMMANDS = (
    *("drop --all --yes", "purge list-3 --yes", "purge --all --yes", "cancel {id} --yes"),
    *(f"cancel-topic {MAIL} --yes", f"resume-topic {MAIL}", "start", "resume --all --yes"),
    *("resume list-3", "retry list-3", "skip list-3 {id} --yes", "release list-3 --yes"),
    *("edit list-3 --set args.0=7 --yes", "reschedule {id} --delay 0s"),
)


@pytest.mark.parametrize("has_worker", [False, True])
@pytest.mark.parametrize("command", WAITING_COMMANDS)
def test_wait_for_a_redrive_ends_on_a_full_redis_and_on_a_stopped_queue(
    mailing: Mailing, sleep: mock.Mock, command: str, *, has_worker: bool
) -> None:
    def apply_changes(_seconds: float) -> None:
        pause = mock.Mock(side_effect=TimeoutError)
        with pytest.raises(TimeoutError):  # The job stays open, because no mail can be attempted.
            mailing.run_job(job_id, pause=pause, waits_for_outcomes=True)
        sleep.side_effect = AssertionError("The command has waited for the outcomes")

    fail_mails(mailing)
    mailing.queue.stop()
    job_id = redrive(mailing, is_started=has_worker)
    arguments = command.format(id=mailing.queue.dead_letters().letters[0].message.id).split()

    with full_redis(mailing):
        result = run_cli(*arguments)
    assert (result.code, count_dead(mailing)) == (3, 5 - has_worker)
    assert f"stop-job {job_id}" in result.error

    sleep.side_effect = apply_changes
    result = run_cli(*arguments)
    assert result.code in (0, 1)
    assert f"stop-job {job_id}" in result.stderr
    assert "can start meanwhile" in result.stderr
    assert mailing.queue.jobs()[0].done == 4


@pytest.mark.parametrize(
    ("job", "command", "code"),
    [
        ("drop", "redrive --all", 1),
        ("cancel", "rate 5/s", 0),
        ("cancel", "start", 0),
    ],
)
def test_removal_is_finished_on_a_full_redis_and_a_stopped_queue(
    mailing: Mailing, job: Any, command: str, code: int
) -> None:
    fail_mails(mailing)
    mailing.enqueue(5)
    mailing.queue.stop()
    selection = DeadLetterFilter() if job == "drop" else HaltFilter(topic=MAIL)
    mailing.queue.submit(BulkJob(kind=job, filter=selection))

    with full_redis(mailing):
        assert run_cli(*command.split()).code == code

    assert [(job.state, job.done) for job in mailing.queue.jobs()] == [("done", 5)]


def test_redrive_can_be_taken_back_on_a_full_redis(mailing: Mailing) -> None:
    fail_mails(mailing)
    job_id = redrive(mailing, is_started=True)

    with full_redis(mailing):
        mailing.command(f"stop-job {job_id}")
        mailing.command("drop --all --yes")
        mailing.command(f"cancel-topic {MAIL} --yes")
    mailing.work()

    assert (mailing.sent, count_dead(mailing)) == ([], 0)
