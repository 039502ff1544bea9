"""Tests for finding tasks by their arguments in the admin's search box."""

from __future__ import annotations

import datetime
import html
import re
from typing import Any

import pytest
from django.test import Client

from groupqueue import get_queue, publish
from groupqueue.admin import argument_finder
from groupqueue.admin.pages import search_results
from groupqueue.core.inspection import history_scan
from groupqueue.reports import payload_finder as payload_search
from groupqueue.reports import runs
from groupqueue.tasks import redact_arguments
from groupqueue.testing import run_until_empty
from tests.admin.conftest import admin_url, get_page
from tests.admin.html_parser import Page
from tests.configuration import configure_queues
from tests.tasks.conftest import Define
from tests.tasks.page_helpers import column, follow, get_calls, sign_in, store_page

pytestmark = [
    pytest.mark.slow,
    pytest.mark.django_db(transaction=True),
    pytest.mark.usefixtures("default_client"),
]


@pytest.fixture
def jobs(define: Define, settings: Any, monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setattr(runs, "MAX_SECONDS", 3600)
    monkeypatch.setattr(payload_search, "MAX_SECONDS", 3600)
    configure_queues(settings, HISTORY={"count": 1000})
    return define("""
        @task(group="order-{number}")
        def ship(number): ...

        @task
        def note(text): ...

        @task(max_attempts=1, on_exhausted="dead_letter")
        def mail(number): raise ValueError(f"no address for {number}")

        @task(group="invoices", max_attempts=1)
        def invoice(number): raise ValueError(f"no rate for {number}")
    """)


def find(client: Client, text: str) -> Page:
    return get_page(client, admin_url("find"), text=text)


def get_gaps(page: Page) -> str:
    return " ".join(column(page.tables.get("not-searched", []), "Left out"))


def enqueue_in_every_state(jobs: Any, number: int) -> None:
    for task in (jobs.note, jobs.mail, jobs.invoice, jobs.invoice):
        task.enqueue(number)
    run_until_empty(raise_errors=False)
    tomorrow = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=1)
    jobs.note.using(run_after=tomorrow).enqueue(number)


@pytest.mark.parametrize("shards", [1, 3])
def test_number_is_found_in_every_state(
    jobs: Any, admin_client: Client, settings: Any, shards: int
) -> None:
    configure_queues(settings, SHARDS=shards)
    jobs.ship.enqueue(4750)
    jobs.mail.enqueue(17)
    enqueue_in_every_state(jobs, 4750)

    page = find(admin_client, "4750")

    assert [(row["Call"].text, row["Status"].text) for row in page.tables["payloads-default"]] == [
        ("invoice(4750)", "halted"),
        ("mail(4750)", "dead-lettered"),
        ("invoice(4750)", "queued"),
        ("note(4750)", "scheduled"),
    ]
    assert sorted(column(page.tables["runs-default"], "Call")) == [
        "mail(4750) ValueError: no address for 4750",
        "note(4750)",
        "ship(4750)",
    ]
    assert "incomplete" not in page.html
    assert 'data-seconds="0"' in page.html


def test_match_by_group_and_arguments_is_listed_once(jobs: Any, admin_client: Client) -> None:
    result = jobs.ship.enqueue(475_047_504_750)
    run_until_empty()

    page = find(admin_client, "475047504750")

    assert column(page.tables["runs-default"], "Call") == ["ship(475047504750)"]
    assert "history-default" not in page.tables
    assert find(admin_client, result.id).tables["history-default"]


def test_exact_id_does_not_hide_other_queues(
    jobs: Any, admin_client: Client, settings: Any
) -> None:
    settings.GROUPQUEUE = {**settings.GROUPQUEUE, "other": settings.GROUPQUEUE["default"]}
    message_id = jobs.ship.enqueue(1).id
    publish("audit", {"task": message_id}, group="log", queue="other")

    page = find(admin_client, message_id)

    assert page.tables["messages-default"]
    assert page.tables["payloads-other"]


def test_short_number_does_not_match_the_ids_of_ungrouped_tasks(
    jobs: Any, admin_client: Client
) -> None:
    enqueue_in_every_state(jobs, 5)
    jobs.note.enqueue(5)

    assert find(admin_client, "01").tables.keys() == {"not-searched"}  # Every id starts with 01.


def test_outbox_rows_are_searched(
    jobs: Any, admin_client: Client, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    configure_queues(settings, OUTBOX=True, MAX_GROUP_DEPTH=1)
    for number in (1, 2, 475_047_504_750):
        jobs.invoice.enqueue(number)

    page = find(admin_client, "475047504750")

    assert column(page.tables["outbox-default"], "Call") == ["invoice(475047504750)"]
    monkeypatch.setattr(argument_finder, "MAX_OUTBOX_ROWS", 1)
    assert "outbox" in get_gaps(find(admin_client, "475047504750"))


def test_backlog_does_not_hide_dead_letters(
    jobs: Any, admin_client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(argument_finder, "MAX_SCANNED", 2)
    jobs.mail.enqueue(4750)
    for number in range(3):
        jobs.invoice.using(group=f"invoice-{number}").enqueue(number)
    run_until_empty(raise_errors=False)

    page = find(admin_client, "4750")

    assert column(page.tables["payloads-default"], "Call") == ["mail(4750)"]
    assert "incomplete" in page.html
    assert "halted messages" in get_gaps(page)


def test_search_continues_after_the_last_match(
    jobs: Any, admin_client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(search_results, "MAX_RESULTS", 1)
    for number in (1, 2):
        jobs.mail.enqueue(f"zoë {number}")
    run_until_empty(raise_errors=False)

    page = find(admin_client, "ZOË")

    links = re.findall(r'href="([^"]*)"\s*>Continue searching<', page.html)
    letters, older_runs = (Page(admin_client.get(html.unescape(link))) for link in links)
    rows = page.tables["payloads-default"] + letters.tables["payloads"]
    assert sorted(column(rows, "Call")) == ['mail("zoë 1")', 'mail("zoë 2")']
    assert len({*column(page.tables["runs-default"], "Call"), *get_calls(older_runs)}) == 2


def test_runs_beyond_the_limit_are_reported(
    jobs: Any, admin_client: Client, default_client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(history_scan, "FIRST_READ_BYTES", 1)
    monkeypatch.setattr(argument_finder, "MAX_HISTORY_CALLS", 1)
    jobs.note.enqueue("needle")
    run_until_empty()
    store_page(default_client, default_client.time()[0] + 60, 0)

    page = find(admin_client, "needle")

    assert "incomplete" in page.html
    assert get_calls(follow(admin_client, page, "Continue searching")) == ['note("needle")']


def test_missing_data_is_reported_beside_the_matches(
    jobs: Any, admin_client: Client, default_client: Any, settings: Any
) -> None:
    result = jobs.note.enqueue(4750)
    run_until_empty()
    default_client.delete(f"{get_queue().prefix}:result:{result.id}")
    jobs.ship.enqueue(4750)

    assert "have expired: 1" in get_gaps(find(admin_client, "4750"))
    configure_queues(settings, HISTORY=None)
    page = find(admin_client, "4750")
    assert page.tables["groups-default"]
    assert "HISTORY" in get_gaps(page)


@pytest.mark.parametrize(
    ("access", "reason"),
    [("viewer", "permission"), ("hidden", "SHOW_PAYLOADS"), ("redacted", "SHOW_PAYLOADS")],
)
def test_right_and_wrong_guesses_of_a_hidden_value_look_the_same(
    jobs: Any, settings: Any, access: str, reason: str
) -> None:
    def redact(_topic: str, payload: Any) -> Any:
        name = "text" if payload["task"].endswith("note") else "number"
        return redact_arguments(payload, payload["task"], name)

    show = {"hidden": False, "redacted": redact}.get(access, True)
    configure_queues(settings, SHOW_PAYLOADS=show, SHOW_ERRORS=False)
    client = sign_in("view_groupqueue", *([] if access == "viewer" else ["see_payloads"]))
    enqueue_in_every_state(jobs, 475_047_504_750)

    right, wrong = (
        get_page(client, admin_url("find"), text=guess, part="live").html.replace(guess, "")
        for guess in ("475047504750", "475047504751")
    )

    assert right == wrong
    assert reason in get_gaps(find(client, "475047504750"))


@pytest.mark.parametrize(
    ("argument", "text"),
    [("Straße", "STRASSE"), ("STRASSE", "straße"), ('a "b"\nc', '"b"\nc'), ([1, 22], "1, 22")],
)
def test_text_matches_however_it_is_stored(
    jobs: Any, admin_client: Client, argument: Any, text: str
) -> None:
    jobs.mail.enqueue(argument)
    run_until_empty(raise_errors=False)

    assert find(admin_client, text).tables.keys() >= {"payloads-default", "runs-default"}


def test_long_text_is_rejected(admin_client: Client) -> None:
    assert "The search text must be 1 to 512 bytes" in find(admin_client, "x" * 513).html


@pytest.mark.parametrize("shards", [1, 3])
def test_exact_matches_come_before_newer_partial_ones(
    jobs: Any, admin_client: Client, settings: Any, shards: int
) -> None:
    configure_queues(settings, SHARDS=shards)
    for number in (17, *range(1700, 1730), 117):
        jobs.ship.enqueue(number)
        enqueue_in_every_state(jobs, number)
        jobs.invoice.using(group=f"order-{number}").enqueue(0)
    run_until_empty(raise_errors=False)

    page = find(admin_client, "17")

    exact, _divider, others = page.html.partition("Other matches, which contain")
    calls = re.findall(r"<bdi>(\w+\(\d+\))</bdi>", exact)
    assert set(calls) == {"ship(17)", "note(17)", "mail(17)", "invoice(17)"}
    assert page.groups("groups-default") == ["order-17"]
    assert "ship(1729)" in others
    assert "(17)" not in others
    ids = [attributes["id"] for tag, attributes in page.tags if tag == "section"]
    assert len(ids) == len(set(ids))


def test_last_part_of_a_group_is_found_without_access_to_payloads(jobs: Any) -> None:
    tomorrow = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=1)
    for number in (17, *range(1700, 1730)):
        jobs.ship.enqueue(number)
        jobs.ship.using(run_after=tomorrow).enqueue(number)
        jobs.mail.using(group=f"order-{number}").enqueue(number)
        jobs.mail.using(group=f"other-{number}0").enqueue(17)
        run_until_empty(raise_errors=False)

    page = find(sign_in("view_groupqueue"), "17")

    for source in ("scheduled", "dead", "history"):
        assert set(column(page.tables[f"{source}-default"], "Group")) == {"order-17"}, source
