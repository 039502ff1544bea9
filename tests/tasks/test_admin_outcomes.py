"""Tests that the admin says what an action will do to a task, and how a run has ended."""

from __future__ import annotations

import re
from html import unescape
from typing import Any

import pytest
from django.contrib.auth.models import Permission, User
from django.test import Client

from groupqueue import get_queue
from groupqueue.core import calls
from groupqueue.core.topic_statistics import TopicStats
from groupqueue.reports.topic_details import TopicDetails
from groupqueue.testing import run_until_empty
from groupqueue.transport.connections import get_transport
from tests.admin.conftest import admin_url, get_page
from tests.admin.html_parser import Page
from tests.configuration import configure_queues
from tests.management.conftest import run_cli
from tests.tasks.conftest import Define

pytestmark = [
    pytest.mark.slow,
    pytest.mark.django_db(transaction=True),
    pytest.mark.usefixtures("default_client"),
]

CHARGE = "tests.jobs.charge"
CONTINUES = "will run without"


@pytest.fixture
def jobs(define: Define, settings: Any) -> Any:
    configure_queues(settings, HISTORY={"count": 1000}, MAX_ATTEMPTS=1)
    return define("""
        class SoldOut(Exception): ...

        @task(group="order-{number}", on_error={SoldOut: "fail"})
        def charge(number, card=""):
            raise SoldOut(card) if number < 0 else OSError("no reply")

        @task(group="order-{number}")
        def ship(number): ...

        @task
        def notify(): ...
    """)


def sign_in(*permissions: str) -> Client:
    user = User.objects.create_user("operator", is_staff=True)
    user.user_permissions.set(Permission.objects.filter(codename__in=permissions))
    client = Client()
    client.force_login(user)
    return client


def get_dialog(page: Page, action: str) -> str:
    return unescape(re.findall(rf'action="[^"]*/{action}/">(.*?)</form>', page.html, re.DOTALL)[0])


def test_dialogs_of_a_halted_task_name_the_next_one(jobs: Any, admin_client: Client) -> None:
    charge = jobs.charge.enqueue(17)
    ship = jobs.ship.enqueue(17)
    jobs.charge.enqueue(17, "again")
    run_until_empty(raise_errors=False)

    task_page = get_page(admin_client, admin_url("message"), id=charge.id)
    group_page = get_page(admin_client, admin_url("group"), group="order-17")
    waiting_page = get_page(admin_client, admin_url("message"), id=ship.id)
    topic_page = get_page(admin_client, admin_url("topic"), topic=CHARGE)

    for page, action in ((task_page, "cancel"), (task_page, "skip"), (group_page, "skip")):
        assert CONTINUES in get_dialog(page, action)
        assert "starting with ship(17)." in get_dialog(page, action)
    dialog = get_dialog(waiting_page, "cancel")
    assert "Nothing will start now, because the group is halted at charge(17)." in dialog
    assert 'If that changes, charge(17, "again") and' in dialog
    assert "will still run" in get_dialog(group_page, "purge")
    assert CONTINUES in get_dialog(topic_page, "cancel-topic")
    assert "ship(17) in order-17" in get_dialog(topic_page, "cancel-topic")


def test_dialogs_of_a_running_task_name_the_next_one_without_hidden_arguments(jobs: Any) -> None:
    charge = jobs.charge.enqueue(17)
    jobs.ship.enqueue(17)
    assert get_transport().claim("worker", visibility=300)
    client = sign_in("view_groupqueue", "manage_groupqueue")

    page = get_page(client, admin_url("message"), id=charge.id)
    assert "starting with ship(…)." in get_dialog(page, "cancel")

    run_cli("cancel", charge.id, "--yes")
    page = get_page(client, admin_url("message"), id=charge.id)
    assert "starting with ship(…)." in get_dialog(page, "release")


def test_dialogs_that_retry_say_that_later_messages_follow(jobs: Any, admin_client: Client) -> None:
    charge = jobs.charge.enqueue(17)
    run_until_empty(raise_errors=False)
    editor = get_page(admin_client, admin_url("edit"), group="order-17", message=charge.id)
    [form] = [form for form in editor.forms if form.name() == "edit"]
    draft = form.fields | {"payload": '{"args": [17, "new"], "kwargs": {}}'}
    assert "later messages will run" in admin_client.post(form.action, draft).content.decode()

    jobs.charge.enqueue(19)
    transport = get_transport()
    lease = transport.claim("worker", visibility=300)
    assert lease
    transport.settle(calls.Settlement.retry(lease, 3600, "OSError: full").with_details(CHARGE))
    page = get_page(admin_client, admin_url("topic"), topic=CHARGE)
    assert "Later messages will follow" in get_dialog(page, "retry-topic")


def test_ungrouped_task_releases_nothing(jobs: Any, admin_client: Client) -> None:
    page = get_page(admin_client, admin_url("message"), id=jobs.notify.enqueue().id)

    assert CONTINUES not in get_dialog(page, "cancel") + get_dialog(page, "skip")


@pytest.mark.parametrize("has_run", [False, True])
@pytest.mark.parametrize("action", ["cancel", "purge", "drop"])
def test_drop_results_erases_the_arguments_of_a_removed_task(
    jobs: Any, admin_client: Client, action: str, *, has_run: bool
) -> None:
    charge = jobs.charge.enqueue(17, "card-4242")
    if has_run:
        run_until_empty(raise_errors=False)
    if action == "drop":
        get_queue().skip("order-17", charge.id)
    targets = {"cancel": charge.id, "purge": "order-17", "drop": "--all"}
    assert run_cli(action, targets[action], "--yes").code == 0

    def is_visible() -> bool:
        return "card-4242" in get_page(admin_client, admin_url("message"), id=charge.id).html

    assert is_visible()
    assert run_cli("drop-results", "--older-than=0", "--yes").code == 0
    assert not is_visible()


@pytest.mark.parametrize(
    ("show_errors", "reason"),
    [(True, "SoldOut: seat 4"), (False, "SoldOut: (hidden)"), (str.upper, "SOLDOUT: SEAT 4")],
)
def test_lists_say_why_runs_were_declined(
    jobs: Any, settings: Any, show_errors: object, reason: str
) -> None:
    configure_queues(settings, SHOW_ERRORS=show_errors)
    jobs.charge.enqueue(-1, "seat 4")
    run_until_empty(raise_errors=False)
    client = sign_in("view_groupqueue")

    for name in ("runs", "topic", "group"):
        page = get_page(client, admin_url(name), topic=CHARGE, group="order--1")
        texts = [row["Call"].text for row in page.tables.get("runs", [])]
        [text] = texts or [step.error for step in page.steps]
        assert text.endswith(reason)
        assert ("seat 4" in page.html) is (show_errors is True)

    run_cli("drop-results", "--older-than", "0", "--yes")
    [row] = get_page(client, admin_url("runs")).tables["runs"]
    assert (row["Call"].text, row["Outcome"].text) == ("charge(…)", "declined")


def test_graph_of_a_task_has_its_declined_runs(
    jobs: Any, admin_client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    get_intervals = TopicDetails.get_intervals

    def add_declined(details: TopicDetails, count: int, minutes: int) -> Any:
        # The graph omits the current minute, which has this test's run.
        return dict.fromkeys(get_intervals(details, count, minutes), TopicStats(declined=3))

    monkeypatch.setattr(TopicDetails, "get_intervals", add_declined)
    report = calls.worker.report_metrics(get_queue().prefix, [("note", TopicStats(declined=3))])
    get_queue().perform(report)

    page = get_page(admin_client, admin_url("topic"), topic="note")

    assert page.tables["trend-table"][0]["Declined"].text == "3"


def test_each_attempt_has_the_duration_of_its_history_entry(
    jobs: Any, admin_client: Client, settings: Any
) -> None:
    configure_queues(settings, ON_EXHAUSTED="dead_letter")
    charge = jobs.charge.enqueue(17)
    run_until_empty(raise_errors=False)
    get_queue().redrive()
    run_until_empty(raise_errors=False)

    tables = get_page(admin_client, admin_url("message"), id=charge.id).tables

    attempts, history = (
        [row["Duration"] for row in tables[name]] for name in ("attempts", "history")
    )
    assert len(attempts) == 2
    assert attempts == history


def test_complete_search_starts_with_its_results(jobs: Any, admin_client: Client) -> None:
    jobs.ship.enqueue(17)

    page = get_page(admin_client, admin_url("find"), text="order-17")

    assert "order-17" in page.texts["groups-default"]
    assert 'class="notice' not in page.html
