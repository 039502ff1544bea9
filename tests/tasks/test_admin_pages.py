"""Tests that the admin shows tasks as calls, with their parameters and options."""

from __future__ import annotations

import re
import sys
from datetime import timedelta
from decimal import Decimal
from html import unescape
from typing import Any

import pytest
from django.contrib.auth.models import Permission, User
from django.test import Client
from django.utils import timezone
from django.utils.html import strip_tags

from groupqueue import get_queue
from groupqueue.core import calls
from groupqueue.core.generated_groups import CONCURRENCY_PREFIX
from groupqueue.core.inspection import recent_dead_letters, topic_messages
from groupqueue.core.inspection.running_calls import RunningCall, encode_report
from groupqueue.reports import topic_details
from groupqueue.testing import run_until_empty
from groupqueue.transport.connections import get_transport
from tests.admin.conftest import admin_url, get_page
from tests.admin.html_parser import Page
from tests.configuration import configure_queues
from tests.tasks.conftest import Define
from tests.tasks.page_helpers import column

pytestmark = [
    pytest.mark.slow,
    pytest.mark.django_db(transaction=True),
    pytest.mark.usefixtures("default_client"),
]

SEND = "tests.jobs.send"
SEND_GROUP = CONCURRENCY_PREFIX + SEND


@pytest.fixture
def jobs(define: Define, settings: Any) -> Any:
    configure_queues(settings, HISTORY={"count": 1000}, ON_EXHAUSTED="halt_named", MAX_ATTEMPTS=1)
    return define("""
        @task(concurrency=2)
        def send(number, to=""):
            if number < 0:
                raise ValueError(to)

        @task(concurrency=1, concurrency_key="imports:{tenant}", takes_context=True)
        def load(context, tenant, *files, **options): return len(files)

        @task(coalesce=True, window=3, every="1h")
        def reindex(product=0): ...
    """)


def get_title(page: Page) -> str:
    return unescape(re.findall(r"<h1>(.*)</h1>", page.html)[0])


def start_calls(count: int, *, seconds: float = 0, reporter: str = "w") -> None:
    """Lease calls of `send` to the worker "w", and report that they are running."""
    transport = get_transport()
    for _ in range(count):
        assert transport.claim("w", visibility=300)
    call = RunningCall(
        topic="django.tasks", name=SEND, groups=(SEND_GROUP,), group_count=1, seconds=seconds
    )
    report_calls([call] * count, reporter)


def report_calls(running: list[RunningCall], reporter: str = "w") -> None:
    transport = get_transport()
    report = (len(running), encode_report(running))
    transport.perform(
        calls.worker.heartbeat(
            transport.prefix, reporter, {"pid": 1}, retention_ms=600_000, report=report
        )
    )


def test_run_shows_its_call_arguments_and_return_value(jobs: Any, admin_client: Client) -> None:
    result = jobs.load.enqueue("<i>", "a", "b", force=True)
    run_until_empty()

    page = get_page(admin_client, admin_url("message"), id=result.id)

    assert get_title(page) == 'load("<i>", "a", "b", force=true)'
    assert "The task succeeded." in page.html
    assert 'tenant = "<i>"\nfiles = ["a", "b"]\nforce = true' in page.texts["arguments"]
    assert list(page.texts)[:2] == ["arguments", "result"]
    assert '<summary id="payload-heading">' in page.html
    assert "<i>" not in page.html


@pytest.mark.parametrize("source", ["", "@task\ndef send(other): ..."], ids=["deleted", "changed"])
def test_arguments_that_no_longer_fit_are_numbered(
    jobs: Any, define: Define, admin_client: Client, source: str
) -> None:
    result = jobs.send.enqueue(7, to="eve")
    define(source)

    page = get_page(admin_client, admin_url("message"), id=result.id)

    assert 'argument 1 = 7\nto = "eve"' in page.texts["arguments"]


def test_typed_arguments_are_shown_as_their_text(jobs: Any, admin_client: Client) -> None:
    result = jobs.send.enqueue(Decimal("9.90"))

    page = get_page(admin_client, admin_url("message"), id=result.id)

    assert get_title(page) == 'send("9.90")'
    assert 'number = "9.90"' in page.texts["arguments"]


def test_traceback_starts_at_the_task(jobs: Any, admin_client: Client) -> None:
    result = jobs.send.enqueue(-1)
    run_until_empty(raise_errors=False)

    page = get_page(admin_client, admin_url("message"), id=result.id)

    assert re.findall(r"line \d+, in (\w+)", page.texts["traceback-1"]) == ["send"]
    assert "groupqueue/worker/tasks/" in page.texts["traceback-1-full"]
    assert "Reason: no attempts left." in page.html


@pytest.mark.parametrize("shards", [1, 3])
def test_failed_runs_show_their_own_errors(
    jobs: Any, admin_client: Client, settings: Any, monkeypatch: pytest.MonkeyPatch, shards: int
) -> None:
    configure_queues(settings, SHARDS=shards)
    monkeypatch.setattr(recent_dead_letters, "MAX_READ_PER_CALL", 2)
    for name in "abcde":
        jobs.send.enqueue(-1, name)
    jobs.send.enqueue(1)
    run_until_empty(raise_errors=False)

    rows = get_page(admin_client, admin_url("runs")).tables["runs"]

    expected = {f'send(-1, "{name}") ValueError: {name}': "failed" for name in "abcde"}
    expected["send(1)"] = "succeeded"
    assert {row["Call"].text: row["Outcome"].text for row in rows} == expected


def test_limited_task_says_why_it_waits_and_lists_the_next_calls(
    jobs: Any, admin_client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(topic_details, "MAX_LISTED_PER_CALL", 20)  # The scan reads 100 messages.
    results = [jobs.send.enqueue(number) for number in range(130)]
    reason = "at its concurrency limit of 2"
    assert reason not in get_page(admin_client, admin_url("topic"), topic=SEND).html
    start_calls(2)

    page = get_page(admin_client, admin_url("topic"), topic=SEND)

    assert get_title(page) == f"Task {SEND}"
    assert reason in page.html
    assert reason in get_page(admin_client, admin_url("message"), id=results[5].id).html
    assert column(page.tables["waiting"], "Call") == [f"send({number})" for number in range(20)]
    assert column(page.tables["calls"], "Call") == ["send(0)", "send(1)"]
    [limit] = page.tables["limits"]
    assert (limit["Running"].text, limit["Waiting"].text) == ("2 / 2", "128")
    group = get_page(admin_client, admin_url("group"), group=SEND_GROUP)
    assert group.counters["Name for commands"] == SEND_GROUP
    assert not any(label.startswith("Waiting") for label in group.counters)


def test_next_calls_of_a_long_keyed_group_are_listed(
    jobs: Any, admin_client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(topic_details, "MAX_LISTED_PER_CALL", 20)
    for number in range(110):
        jobs.load.enqueue("acme", number)

    page = get_page(admin_client, admin_url("topic"), topic="tests.jobs.load")

    assert page.tables["waiting"][0]["Call"].text == 'load("acme", 0)'
    assert column(page.tables["limits"], "Group") == ["imports:acme"]
    assert page.counters["Concurrency key"] == "imports:{tenant}"


def test_running_keys_are_listed_even_if_the_scan_misses_them(
    jobs: Any, admin_client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(topic_details, "MAX_LISTED_PER_CALL", 20)
    monkeypatch.setattr("groupqueue.admin.pages.topic_detail.MAX_CALLS", 1)  # 20 messages.
    name = "tests.jobs.load"
    running = []
    for tenant in "ab":
        group = f"{CONCURRENCY_PREFIX}imports:{tenant}"
        running.append(
            RunningCall(topic="django.tasks", name=name, groups=(group,), group_count=1, seconds=0)
        )
    for tenant in "ab" * 25:
        jobs.load.enqueue(tenant)
    report_calls(running)

    page = get_page(admin_client, admin_url("topic"), topic=name)

    assert column(page.tables["limits"], "Group") == ["imports:a", "imports:b"]


def test_scheduled_calls_do_not_displace_the_next_ones(jobs: Any, admin_client: Client) -> None:
    tomorrow = jobs.send.using(run_after=timezone.now() + timedelta(days=1))
    for _ in range(topic_messages.MAX_ROWS):
        tomorrow.enqueue(0)
    jobs.send.enqueue(1)

    page = get_page(admin_client, admin_url("topic"), topic=SEND)

    assert "send(1)" in column(page.tables["waiting"], "Call")


def test_filtering_by_a_label_points_to_the_full_name(jobs: Any, admin_client: Client) -> None:
    jobs.send.enqueue(-1)
    run_until_empty(raise_errors=False)
    hint = "Name for commands"

    assert hint in get_page(admin_client, admin_url("dead"), group="send (limited)").html
    assert hint not in get_page(admin_client, admin_url("dead"), group=SEND_GROUP).html


@pytest.mark.parametrize("report", [{"seconds": 3600}, {"reporter": "another"}])
def test_ended_call_does_not_get_the_arguments_of_another(
    jobs: Any, admin_client: Client, report: dict[str, Any]
) -> None:
    jobs.send.enqueue(1)
    start_calls(1, **report)

    page = get_page(admin_client, admin_url("workers"))

    assert column(page.tables["calls"], "Call") == ["send(…)"]


def test_rate_of_an_idle_task_can_be_set(jobs: Any, admin_client: Client) -> None:
    [form] = get_page(admin_client, admin_url("topic"), topic=SEND).actions()

    page = Page(admin_client.post(form.action, form.fields | {"rate": "1/h"}, follow=True))

    assert column(page.tables["limits"], "Rate") == ["1/h"]
    assert CONCURRENCY_PREFIX not in strip_tags(page.html)
    for number in range(3):
        jobs.send.enqueue(number)
    assert get_transport().claim("w", visibility=300)
    assert not get_transport().claim("w", visibility=300)
    assert "at its rate limit" in get_page(admin_client, admin_url("topic"), topic=SEND).html
    assert CONCURRENCY_PREFIX not in get_page(admin_client, admin_url("log")).texts["log"]


@pytest.mark.usefixtures("jobs")
def test_coalescing_and_schedule_are_shown(admin_client: Client) -> None:
    page = get_page(admin_client, admin_url("topic"), topic="tests.jobs.reindex")

    assert (page.counters["Window"], page.counters["Schedule"]) == ("3 s", "every 1h")
    assert "Coalescing" in page.counters
    assert "limits" not in page.tables


def test_name_in_a_url_is_not_imported(
    admin_client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delitem(sys.modules, "django.contrib.auth.mixins", raising=False)

    get_page(admin_client, admin_url("topic"), topic="django.contrib.auth.mixins.AccessMixin")

    assert "django.contrib.auth.mixins" not in sys.modules


def test_search_box_finds_an_email_address(jobs: Any, admin_client: Client) -> None:
    jobs.send.enqueue(1, "ada@example.com")
    jobs.send.enqueue(2, "eve@example.com")
    run_until_empty()
    jobs.send.enqueue(3, "ada@example.com")

    page = get_page(admin_client, admin_url("find"), text="Ada@example.com")

    assert column(page.tables["runs-default"], "Call") == ['send(1, "ada@example.com")']
    assert column(page.tables["payloads-default"], "Call") == ['send(3, "ada@example.com")']
    assert 'data-seconds="0"' in page.html


@pytest.mark.parametrize("access", ["full", "viewer", "hidden", "redacted"])
def test_pages_show_no_generated_names_markup_or_hidden_text(
    jobs: Any, client: Client, settings: Any, access: str
) -> None:
    show = {"hidden": False, "redacted": lambda _topic, payload: payload | {"kwargs": {}}}
    configure_queues(settings, SHOW_ERRORS=False, SHOW_PAYLOADS=show.get(access, True))
    user = User.objects.create_user("ann", is_staff=True, is_superuser=access != "viewer")
    user.user_permissions.add(Permission.objects.get(codename="view_groupqueue"))
    client.force_login(user)
    failed = jobs.send.enqueue(-1, to="<i>secret@example.com")
    run_until_empty(raise_errors=False)
    jobs.send.enqueue(1, to="<i>secret@example.com")
    start_calls(1)
    jobs.reindex.enqueue(5)
    get_queue().pause(SEND_GROUP)
    pages = {
        **{name: {} for name in ("errors", "dead", "runs", "workers")},
        "topic": {"topic": SEND},
        "message": {"id": failed.id},
        "find": {"text": "@example.com"},
    }

    for name, query in pages.items():
        html = get_page(client, admin_url(name), **query).html
        assert ("secret" in html) == (access == "full"), name
        assert "<i>" not in html, name
        assert not re.search("groupqueue:co", strip_tags(html)), name
    assert "groupqueue:co" not in get_page(client, admin_url("now")).texts["problems"]
    found = get_page(client, admin_url("find"), text="secret@")
    assert (found.tables.keys() != {"not-searched"}) == (access == "full")
    groups = get_page(client, admin_url("groups"), order="messages").texts["largest"]
    assert "reindex (coalesced)" in groups
    assert "groupqueue:co" not in groups
