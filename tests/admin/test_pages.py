"""Tests for the group, error, search, dead letter and schedule pages."""

from __future__ import annotations

import datetime
from typing import Any

import pytest
from django.test import Client
from django.utils.html import strip_tags

from groupqueue import Delivery, handler, publish, registry
from groupqueue.admin.pages import search_results
from groupqueue.core.calls import Settlement
from groupqueue.core.inspection.dead_letters import DeadLetterFilter
from groupqueue.core.inspection.halted_group_finder import HaltFilter
from groupqueue.core.operations.bulk_jobs import BulkJob
from groupqueue.queues import get_queue
from groupqueue.transport.redis import RedisTransport
from support.servers import Server
from tests.admin.conftest import Configure, SignIn, admin_url, get_page

pytestmark = pytest.mark.django_db

HOSTILE = "a/b?c=<script>&\n\u202e"


@pytest.fixture
def halted(shard: RedisTransport) -> str:
    """A halted group with three messages."""
    for number in range(3):
        publish("orders.paid", {"n": number, "card": "4111"}, group=HOSTILE, on_commit=False)
    lease = shard.claim("worker-1", visibility=300)
    assert lease is not None
    details = "Traceback:\n  line 17\nValueError: no rate\x1b[0m"
    halt = Settlement.halt(lease, "max_attempts", "ValueError: no rate")
    shard.settle(halt.with_details("orders.paid", details))
    return HOSTILE


def test_group_page_shows_halt_reason(admin_client: Client, halted: str) -> None:
    link = next(
        attributes["href"] or ""
        for tag, attributes in get_page(admin_client, admin_url("groups"), order="held").tags
        if tag == "a" and "group=" in (attributes.get("href") or "")
    )

    page = get_page(admin_client, link)

    assert "no attempts left" in page.steps[0].facts
    assert "ValueError: no rate" in page.steps[0].error
    assert '"card": "4111"' in page.texts["payload"]
    assert "line 17\nValueError: no rate\\x1b[0m" in page.texts["traceback"]
    assert [step.call.split()[0] for step in page.steps] == ["orders.paid"] * 3
    assert "<script>" not in page.html


def test_group_page_is_available_as_json(sign_in: SignIn, halted: str) -> None:
    def get_json(*permissions: str) -> dict[str, Any]:
        params = {"group": halted, "format": "json"}
        data: dict[str, Any] = sign_in(*permissions).get(admin_url("group"), params).json()
        return data

    document = get_json("view_groupqueue", "see_payloads")
    assert (document["group"], document["state"], document["depth"]) == (halted, "halted", 3)
    assert document["messages"][0]["payload"] == {"n": 0, "card": "4111"}
    assert "payload" not in get_json("view_groupqueue")["messages"][0]


def test_errors_page_submits_resume_job(
    manager: Client, halted: str, shard: RedisTransport
) -> None:
    page = get_page(manager, admin_url("errors"))
    [row] = page.tables["errors"]
    assert (row["Error"].text, row["Halted"].text) == ("ValueError: no rate", "1")
    [resume] = page.controls()

    for rate, expected in [("fast", "must be a number"), ("-1", "must be"), ("10", "Submitted")]:
        data = resume.fields | {"per_second": rate, "why": "fixed"}
        assert expected in manager.post(resume.action, data, follow=True).content.decode()

    [job] = get_queue().jobs()
    assert job.request == BulkJob(
        kind="resume",
        filter=HaltFilter(
            topic="orders.paid",
            error_kind="ValueError: no rate",
            origin="",
            until=job.request.filter.until,
        ),
        per_second=10,
        user="operator-0",
        reason="fixed",
    )
    jobs = get_page(manager, admin_url("jobs"))
    description = jobs.tables["jobs"][0]["Bulk action"].title
    assert "orders.paid" in description
    assert "ValueError: no rate" in description
    [entry] = get_queue().audit_log()
    assert description in entry.detail
    [stop] = jobs.controls()
    manager.post(stop.action, stop.fields)
    assert get_queue().jobs()[0].state == "stopped"


def test_search_finds_groups_and_messages(admin_client: Client, halted: str) -> None:
    [head, *_] = get_queue().peek(halted).messages

    assert get_page(admin_client, admin_url("find"), text="A/B").groups("groups-default")
    page = get_page(admin_client, admin_url("find"), text=head.id[:20])
    row = page.tables["messages-default"][0]
    assert (row["Message"].text, row["Status"].text) == (head.id, "first in its group")
    assert (
        "No matching groups" in get_page(admin_client, admin_url("find"), text="no such name").html
    )
    assert "Enter a message id" in get_page(admin_client, admin_url("find"), text=" ").html


def test_incomplete_search_is_flagged(
    viewer: Client, halted: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    last = get_queue().peek(halted).messages[-1].id
    assert get_page(viewer, admin_url("find"), text=last).tables["messages-default"]

    monkeypatch.setattr(search_results, "MAX_CALLS", 2)
    page = get_page(viewer, admin_url("find"), text=last)

    assert "incomplete" in page.html
    assert "No matching groups" not in page.html


def test_invalid_parameters_are_not_reported_as_outage(
    viewer: Client, shard: RedisTransport
) -> None:
    for page, params in [("groups", {"cursor": "zzz"}), ("group", {"group": "x" * 600})]:
        assert "cannot be read" not in get_page(viewer, admin_url(page), **params).html


def test_payload_visibility_depends_on_permission_and_show_payloads_setting(
    sign_in: SignIn, configure: Configure, default_server: Server, halted: str
) -> None:
    def get_payload_text(*permissions: str) -> str:
        return get_page(sign_in(*permissions), admin_url("group"), group=halted).texts["payload"]

    assert "4111" in get_payload_text("view_groupqueue", "see_payloads")
    assert "4111" not in get_payload_text("manage_groupqueue")
    for show, expected in [
        (False, "hidden"),
        (lambda topic, payload: [topic, payload["n"]], '"orders.paid",\n  0'),
        (lambda topic, payload: payload["none"], "hidden"),
    ]:
        configure({"default": {"CONNECTION": default_server.url, "SHOW_PAYLOADS": show}})
        assert expected in get_payload_text("view_groupqueue", "see_payloads")


def test_dead_letter_page_filters_entries_and_submits_bulk_jobs(
    admin_client: Client, shard: RedisTransport
) -> None:
    for number, topic in enumerate(("mail", "mail", "stock")):
        publish(topic, {"n": number}, group=f"g-{number}", on_commit=False)
        lease = shard.claim("worker-1", visibility=300)
        assert lease is not None
        shard.settle(Settlement.dead(lease, "rejected", f"OSError: mailbox {number} is full"))
    today = datetime.datetime.now(datetime.UTC).date().isoformat()

    def groups(**params: str) -> list[str]:
        return get_page(admin_client, admin_url("dead"), **params).groups("dead")

    assert groups() == ["g-2", "g-1", "g-0"]
    assert groups(topic=" mail ", since=today, until=today) == ["g-1", "g-0"]
    assert groups(error="mailbox 1") == ["g-1"]
    assert groups(until="2026-01-31") == groups(topic="Mail") == []
    for invalid in ("31.1.2026", "2026-02-31"):
        assert "YYYY-MM-DD" in get_page(admin_client, admin_url("dead"), since=invalid).html
    [dead_letter] = get_queue().dead_letters(limit=1).letters
    page = get_page(admin_client, admin_url("letter"), entry=dead_letter.entry)
    assert "OSError: mailbox 2 is full" in page.html
    assert '"n": 2' in page.texts["payload"]
    redrive, _ = page.controls()
    admin_client.post(redrive.action, redrive.fields)
    [job] = get_queue().jobs()
    assert job.request is not None
    assert job.request.filter == DeadLetterFilter(
        entries=(dead_letter.entry,), group="g-2", cutoff=dead_letter.entry
    )
    _, drop = get_page(admin_client, admin_url("dead"), topic="stock").controls()
    admin_client.post(drop.action, drop.fields)
    [*_, job] = get_queue().jobs()
    assert job.request is not None
    # The job excludes messages dead-lettered after the page was rendered.
    assert job.request.filter == DeadLetterFilter(topic="stock", cutoff=dead_letter.entry)
    for entry, status in [("1-1", 200), ("nonsense", 404), ("", 404)]:
        assert admin_client.get(admin_url("letter"), {"entry": entry}).status_code == status


def test_scheduled_messages_are_paginated(admin_client: Client, shard: RedisTransport) -> None:
    for number in range(51):
        publish("later", None, group=f"g-{number}", delay=3600 + number, on_commit=False)

    first = get_page(admin_client, admin_url("scheduled"))
    rest = get_page(admin_client, admin_url("scheduled"), start="50")

    assert len(first.tables["scheduled"]) == 50
    assert [row["Group"].text for row in rest.tables["scheduled"]] == ["g-50"]
    assert any("start=50" in (attributes.get("href") or "") for _, attributes in first.tags)


def test_running_a_schedule_requires_permission(
    sign_in: SignIn, shard: RedisTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(registry, "_handlers", {})

    @handler("reports.daily", every="1d", group="reports")
    def report(delivery: Delivery) -> None: ...

    viewer, operator = sign_in("view_groupqueue"), sign_in("act_on_groups")

    assert get_page(viewer, admin_url("periodic")).controls() == []
    page = get_page(operator, admin_url("periodic"))
    [row] = page.tables["periodic"]
    assert (row["Task or topic"].text, row["Schedule"].text) == ("reports.daily", "every 1d")
    [run] = page.controls()
    html = operator.post(run.action, run.fields, follow=True).content.decode()

    [message] = get_queue().peek("reports").messages
    assert f"Published message {message.id}" in strip_tags(html)


def test_payload_previews_honour_permissions_and_redaction(
    admin_client: Client, viewer: Client, halted: str, settings: Any
) -> None:
    def get_previews(client: Client) -> list[str]:
        steps = get_page(client, admin_url("group"), group=halted).steps
        return [step.call.partition(" ")[2] for step in steps]

    assert get_previews(admin_client)[2] == '{"n": 2, "card": "4111"}'
    assert get_previews(viewer) == [""] * 3

    redact = {"SHOW_PAYLOADS": lambda _topic, payload: payload["n"]}
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | redact}
    assert get_previews(admin_client) == ["0", "1", "2"]
