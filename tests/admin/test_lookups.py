"""Tests that admin pages and commands find messages wherever they are stored."""

from __future__ import annotations

from typing import Any

import pytest
import redis
from django.test import Client

from groupqueue import Outgoing, handler, publish, publish_many, registry
from groupqueue.core import calls
from groupqueue.outbox import row_inspector
from groupqueue.testing import run_until_empty
from tests.admin.conftest import admin_url, get_page
from tests.management.conftest import QueueHelper, run_cli

pytestmark = pytest.mark.django_db
GROUP = "<b>Order-17"


@pytest.fixture
def helper(default_client: redis.Redis, monkeypatch: pytest.MonkeyPatch) -> QueueHelper:
    monkeypatch.setattr(registry, "_handlers", {})
    handler("note")(lambda _: None)
    return QueueHelper(default_client)


def test_lookups_cover_outbox_scheduled_messages_dead_letters_and_history(
    helper: QueueHelper, viewer: Client, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    options = {"HISTORY": {"count": 100}, "OUTBOX": True}
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | options}
    helper.publish(GROUP)
    helper.publish("other")
    run_until_empty()
    for group in ("other", GROUP):
        helper.dead_letter(group)
        publish("note", 1, group=group, delay=600, on_commit=False)
        row_id = publish("note", 1, group=group)

    group_page = get_page(viewer, admin_url("group"), group=GROUP)
    search_page = get_page(viewer, admin_url("find"), text="oRDER-1")

    for source in ("outbox", "scheduled", "dead", "history"):
        assert [row["Group"].text for row in search_page.tables[f"{source}-default"]] == [GROUP]
    statuses = [step.status for step in group_page.steps]
    assert statuses == ["succeeded", "failed", "in the outbox", "scheduled"]
    for page in (group_page, search_page):
        assert "goes back" in page.html
        assert "incomplete" not in page.html
        assert GROUP not in page.html
    for arguments in (("find", "order"), ("explain", GROUP)):
        words = set(run_cli(*arguments).stdout.split())
        assert {"outbox", "scheduled", "dead-lettered", "succeeded"} <= words
    monkeypatch.setattr(row_inspector, "MAX_SCANNED_ROWS", 1)
    assert run_cli("find", "order", "--json").document["related"]["incomplete"] == ["outbox"]
    assert run_cli("find", row_id).code == 0


def test_incomplete_scan_is_reported(
    helper: QueueHelper, viewer: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(calls.inspection, "MAX_LOOKUP_BYTES", 1)
    helper.dead_letter("old")
    for _ in range(600):
        helper.client.xadd(f"{helper.queue.prefix}:dead", {"group": "new"})

    assert "incomplete" in get_page(viewer, admin_url("group"), group="old").html
    assert "incomplete" in get_page(viewer, admin_url("find"), text="old").html
    assert len(run_cli("find", "old", "--json").document["related"]["dead_letters"]) == 1


def test_search_finds_redriven_message_or_reports_incomplete_result(helper: QueueHelper) -> None:
    for group, depth in (("short", 5), ("long", 1000)):
        helper.dead_letter(group)
        [letter] = helper.queue.dead_letters().letters
        helper.queue.pause(group)
        publish_many([Outgoing("note", 1, group=group)] * depth, on_commit=False)
        helper.queue.redrive(to_tail=True)

        result = helper.queue.find(letter.message.id)

        assert bool(result.messages) == result.is_complete == (group == "short")


def test_message_is_shown_as_handled_only_if_it_was_acknowledged(
    helper: QueueHelper, viewer: Client
) -> None:
    ids = {"missing": "nonsense"}
    for group in ("purged", "handled"):
        helper.halt(group)
        ids[group] = helper.queue.explain(group).group.head_id
        helper.queue.retry(group)
        helper.queue.purge("purged")
        run_until_empty()

    for group, message_id in ids.items():
        query = {"group": group, "follow": message_id}
        html = viewer.get(admin_url("group"), query, follow=True).content.decode()
        assert ("message succeeded" in html) == (group == "handled")


def test_backlog_is_counted_by_topic(helper: QueueHelper, viewer: Client) -> None:
    messages = [Outgoing("deep", 1, group="one")] * 1000
    messages += (Outgoing(("even", "odd")[n % 2], 1, group=f"g{n}") for n in range(2000))
    publish_many([*messages, Outgoing("urgent", 1, group="u", priority=4)], on_commit=False)

    topics = run_cli("topics", "--json").document["topics"]
    rows = get_page(viewer, admin_url("now")).tables["topics"]

    expected = {"deep": 1000, "even": 1000, "odd": 1000, "urgent": 1}
    assert {row["topic"]: row["messages"] for row in topics} == pytest.approx(expected, rel=0.2)
    assert {row["Task or topic"].text: row["Backlog (estimate)"].text for row in rows}[
        "deep"
    ] == "1,000"
