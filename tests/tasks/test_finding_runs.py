"""Tests for finding a task and its runs in the admin and with `group_queues`."""

from __future__ import annotations

import datetime
from typing import Any

import pytest
from django.test import Client
from django.utils import timezone
from django.utils.html import escape
from uuid_utils import uuid7

from groupqueue import Outgoing, get_queue, handler, handlers, publish, publish_many, registry
from groupqueue.core import calls
from groupqueue.core.display_names import to_label
from groupqueue.core.inspection import history_scan
from groupqueue.core.inspection.snapshot import encode_running
from groupqueue.core.message_history import RawEntry, encode_entry, encode_page
from groupqueue.reports import topic_details
from groupqueue.tasks import cancel
from groupqueue.testing import run_until_empty
from tests.admin.conftest import act_url, admin_url, control_url, get_page
from tests.configuration import configure_queues
from tests.management.conftest import run_cli
from tests.tasks.conftest import Define
from tests.tasks.page_helpers import column

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.usefixtures("default_client")]

SEND = "tests.jobs.sendMail"
HISTORY = {"count": 1000}


@pytest.fixture
def jobs(define: Define, settings: Any, monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setattr(registry, "_handlers", dict(handlers.registered()))
    settings.GROUPQUEUE = dict.fromkeys(("default", "slow"), settings.GROUPQUEUE["default"])
    return define("""
        @task(max_attempts=1, on_exhausted="halt_named")
        def sendMail(number, to=""): return 1 / number

        @task
        def sendMailLater(): ...

        @task(queue_name="slow", every="1h")
        def archive_mail(): ...
    """)


@pytest.mark.parametrize("queue", ["default", "slow"])
def test_finished_task_is_found_by_id_without_a_history(
    jobs: Any, admin_client: Client, queue: str
) -> None:
    message_id = jobs.sendMail.using(queue_name=queue).enqueue(1).id
    run_until_empty(queue)

    page = get_page(admin_client, admin_url("find"), text=message_id)
    found = run_cli("find", message_id.upper(), "--queue", queue, "--json").document

    [row] = page.tables[f"message-{queue}"]
    assert (row["Call"].text, row["Group"].text) == ("sendMail(1)", "—")
    assert "succeeded" in row["Status"].text
    assert escape(f"message/?queue={queue}&id={message_id}") in page.html
    assert found["message"] == {
        "id": message_id,
        "state": "handled",
        "name": SEND,
        "group": message_id,
    }
    assert SEND in run_cli("find", message_id, "--queue", queue).stdout
    assert run_cli("find", "0" * 32, "--json").document["message"] is None


def test_tasks_and_topics_are_found_by_part_of_their_name(jobs: Any, admin_client: Client) -> None:
    handler("mail.bounced")(lambda _: None)

    page = get_page(admin_client, admin_url("find"), text="MAIL")

    names = ["mail.bounced", SEND, f"{SEND}Later"]
    assert column(page.tables["topics-default"], "Name") == names
    assert column(page.tables["topics-slow"], "Name") == ["tests.jobs.archive_mail"]
    assert escape("topic/?queue=slow&topic=tests.jobs.archive_mail") in page.html
    assert run_cli("find", "mail", "--json").document["topics"] == names


@pytest.mark.parametrize("shards", [1, 3])
def test_topic_page_lists_only_its_own_runs_and_waiting_messages(
    jobs: Any, admin_client: Client, settings: Any, shards: int
) -> None:
    configure_queues(settings, HISTORY=HISTORY, SHARDS=shards)
    jobs.sendMail.using(group="order").enqueue(1)
    jobs.sendMail.enqueue(0)
    jobs.sendMail.using(group="halted").enqueue(0)
    jobs.sendMailLater.using(group=SEND).enqueue()
    run_until_empty(raise_errors=False)
    jobs.sendMail.enqueue(17, to="<é>")
    jobs.sendMail.using(run_after=timezone.now() + datetime.timedelta(days=1)).enqueue(2)
    jobs.sendMailLater.enqueue()

    page = get_page(admin_client, admin_url("topic"), topic=SEND)
    document = run_cli("topic", SEND, "--json").document

    runs = {(row["Group"].text, row["Outcome"].text) for row in page.tables["runs"]}
    assert runs == {("order", "succeeded"), ("—", "failed")}
    assert [
        [row[name].text for name in ("Status", "Group", "Call")] for row in page.tables["waiting"]
    ] == [
        ["halted", "halted", "sendMail(0)"],
        ["queued", "—", 'sendMail(17, to="<é>")'],
        ["scheduled", "—", "sendMail(2)"],
    ]
    assert "<é>" not in page.html
    assert (len(document["history"]["entries"]), len(document["waiting"])) == (2, 3)
    assert len(run_cli("topic", "django.tasks", "--json").document["history"]["entries"]) == 3


def test_topic_page_shows_the_newest_runs_and_admits_that_there_are_more(
    jobs: Any, admin_client: Client, settings: Any
) -> None:
    configure_queues(settings, HISTORY=HISTORY)
    ids = [jobs.sendMail.using(group="g").enqueue(1).id for _ in range(21)]
    page = get_page(admin_client, admin_url("topic"), topic=SEND)
    assert (len(page.tables["waiting"]), "There may be more" in page.html) == (20, True)
    run_until_empty()

    history = run_cli("topic", SEND, "--json").document["history"]

    assert [entry["id"] for entry in history["entries"]] == ids[:0:-1]
    assert not history["is_complete"]


@pytest.mark.parametrize("page_size", [500, 1])
def test_backlog_is_counted_even_if_the_scan_stops_early(
    jobs: Any, monkeypatch: pytest.MonkeyPatch, page_size: int
) -> None:
    monkeypatch.setattr(topic_details, "MAX_LISTED_PER_CALL", page_size)
    publish_many(Outgoing("note", 1, group="g") for _ in range(100))

    document = run_cli("topic", "note", "--json").document

    assert (document["backlog"], len(document["waiting"])) == (100, 20)


def test_old_run_is_found_behind_those_of_a_similar_name(
    jobs: Any, settings: Any, default_client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    configure_queues(settings, HISTORY=HISTORY)
    monkeypatch.setattr(history_scan, "FIRST_READ_BYTES", 1)
    message_id = jobs.sendMail.enqueue(1).id
    run_until_empty()
    key = f"{get_queue().prefix}:history"
    [(page, score)] = default_client.zrange(key, 0, -1, withscores=True)
    others = (page.replace(SEND.encode(), f"{SEND}{n}".encode()) for n in range(200))
    default_client.zadd(key, {other: score + n for n, other in enumerate(others, 1)})

    history = run_cli("topic", SEND, "--json").document["history"]

    assert ([entry["id"] for entry in history["entries"]], history["is_complete"]) == (
        [message_id],
        True,
    )


@pytest.mark.parametrize(
    ("show", "expected"),
    [
        (True, 'sendMail(17, to="secret")'),
        (lambda _, payload: payload | {"kwargs": {"to": "…"}}, 'sendMail(17, to="…")'),
        (
            lambda _, payload: payload | {"args": None, "kwargs": None, "using": None},
            'sendMail(…) {"task": ',
        ),
        (False, "sendMail(…)"),
    ],
)
def test_rows_show_calls_subject_to_redaction(
    jobs: Any, admin_client: Client, settings: Any, show: Any, expected: str
) -> None:
    configure_queues(settings, SHOW_PAYLOADS=show)
    message_id = jobs.sendMail.using(group="g").enqueue(17, to="secret").id
    publish("note", {"task": "a.b", "args": [], "kwargs": {}}, group="g")

    page = get_page(admin_client, admin_url("group"), group="g")
    search = get_page(admin_client, admin_url("find"), text=message_id[-8:])

    call, other = (step.call for step in page.steps)
    assert column(search.tables["messages-default"], "Call") == [call]
    assert call.startswith(expected)
    assert "b(" not in other
    assert ("secret" in page.html + search.html) == (show is True)
    assert 'sendMail(17, to="secret")' in run_cli("peek", "g", "--payloads").stdout


@pytest.mark.parametrize("shards", [1, 3])
def test_search_shows_the_call_of_a_dead_letter(
    jobs: Any, admin_client: Client, settings: Any, shards: int
) -> None:
    configure_queues(settings, SHARDS=shards)
    message_id = jobs.sendMail.enqueue(0).id
    run_until_empty(raise_errors=False)

    page = get_page(admin_client, admin_url("find"), text=message_id)

    assert column(page.tables["messages-default"], "Call") == ["sendMail(0)"]


def test_run_now_banner_links_to_the_message(jobs: Any, admin_client: Client) -> None:
    data = {"queue": "slow", "topic": "tests.jobs.archive_mail", "back": "periodic"}

    response = admin_client.post(control_url("run-now"), data, follow=True)

    [message] = get_queue("slow").peek("tests.jobs.archive_mail").messages
    link = f'message/?queue=slow&amp;id={message.id}">{message.id}</a>'
    assert link in response.content.decode()


def test_banner_with_a_link_escapes_the_group_name(jobs: Any, admin_client: Client) -> None:
    message_id = jobs.sendMail.using(group="<b>g").enqueue(1).id
    data = {"queue": "default", "group": "<b>g", "message": message_id}

    html = admin_client.post(act_url("skip"), data, follow=True).content.decode()

    assert (f'">{message_id}</a>' in html, "<b>g" in html) == (True, False)


def test_topic_page_finds_a_run_behind_newer_ones(
    jobs: Any, admin_client: Client, settings: Any, default_client: Any
) -> None:
    configure_queues(settings, HISTORY=HISTORY)
    settings.TIME_ZONE = "Asia/Tokyo"
    for _ in range(21):
        jobs.sendMail.enqueue(1)
    run_until_empty()
    before = timezone.localtime() - datetime.timedelta(hours=23)
    data = encode_entry("yesterday", "0" * 32, b"handled", 1, (to_label("django.tasks", SEND), 1))
    time_us = int((before.timestamp() - 3600) * 1e6)
    page = encode_page([RawEntry(time_us, b"worker", data[1:])])
    default_client.zadd(f"{get_queue().prefix}:history", {page: time_us})

    def get_runs(text: str) -> Any:
        return get_page(admin_client, admin_url("topic"), topic=SEND, before=text).tables["runs"]

    assert column(get_runs(f"{before:%Y-%m-%dT%H:%M}"), "Group") == ["yesterday"]
    for text in ("", "9999-12-31T23:59"):
        assert column(get_runs(text), "Group") == ["—"] * 20


@pytest.mark.parametrize("prefix", ["", "async "])
def test_tasks_that_never_ran_are_listed_under_their_name(
    define: Define, settings: Any, prefix: str
) -> None:
    configure_queues(settings, HISTORY=HISTORY)
    job = define(f"@task(group='g')\n{prefix}def job(): ...").job
    handled = job.enqueue()
    run_until_empty()
    skipped, cancelled = job.enqueue(), job.enqueue()
    cancel(cancelled)
    get_queue().skip("g", skipped.id)

    entries = run_cli("topic", job.module_path, "--json").document["history"]["entries"]

    assert {entry["id"]: entry["outcome"] for entry in entries} == {
        handled.id: "handled",
        skipped.id: "skipped",
        cancelled.id: "cancelled",
    }


def test_tables_do_not_show_the_group_of_an_ungrouped_task(jobs: Any, settings: Any) -> None:
    configure_queues(settings, HISTORY=HISTORY)
    dead = jobs.sendMail.enqueue(0).id
    run_until_empty(raise_errors=False)
    queued = jobs.sendMail.enqueue(17).id
    later = jobs.sendMail.using(run_after=timezone.now() + datetime.timedelta(days=1)).enqueue(2).id

    for arguments in (
        ("topic", SEND),
        ("scheduled",),
        ("dead",),
        ("doctor",),
        ("find", "17", "--payloads"),
        *(("find", message_id) for message_id in (dead, queued, later)),
    ):
        lines = run_cli(*arguments).stdout.splitlines()
        assert max(line.count(name) for line in lines for name in (dead, queued, later)) == (
            arguments[0] not in ("dead", "doctor")
        )
    assert run_cli("dead", "--json").document["letters"][0]["group"] == dead


def test_operator_can_get_from_an_abbreviated_id_to_its_group(define: Define) -> None:
    halted = define("@task(max_attempts=1)\ndef job(): 1 / 0").job.enqueue().id
    run_until_empty(raise_errors=False)
    named = uuid7().hex
    publish("note", 1, group=named)
    short = f"…{halted[-8:]}"

    for command in ("groups", "errors"):
        text = run_cli(command).stdout
        assert (halted in text, f"message {short}" in text) == (False, True)
        assert halted in run_cli(command, "--json").stdout
    assert named in run_cli("groups").stdout
    assert halted in run_cli("find", short).stdout
    run_cli("resume", halted)
    assert get_queue().explain(halted).state == "due"


def test_running_call_of_an_ungrouped_task_is_shown_as_its_message(
    jobs: Any, admin_client: Client
) -> None:
    message_id = jobs.sendMail.enqueue(1).id
    queue, label = get_queue(), to_label("django.tasks", SEND)
    fields = {"running": encode_running([(label, message_id, 3600)])}
    queue.perform(calls.worker.heartbeat(queue.prefix, "worker", fields, retention_ms=3_600_000))

    page = get_page(admin_client, admin_url("workers"))

    assert escape(f"message/?queue=default&id={message_id}") in page.html
    assert escape(f"group/?queue=default&group={message_id}") not in page.html
    for arguments in (("workers",), ("stats",), ("doctor",), ("topic", SEND)):
        text = run_cli(*arguments).stdout
        assert f"message …{message_id[-8:]}" in text
        assert text.count(message_id) == (arguments[0] == "topic")
