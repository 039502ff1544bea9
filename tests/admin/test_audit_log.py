"""Tests that the audit log records exports, and lists actions under the groups they changed."""

from __future__ import annotations

import pytest
import redis
from django.test import Client

from groupqueue import publish
from groupqueue.core import calls
from tests.admin.conftest import admin_url, get_page
from tests.admin.page_helpers import run_jobs
from tests.management.conftest import QueueHelper, run_cli

pytestmark = pytest.mark.django_db


@pytest.fixture
def helper(default_client: redis.Redis) -> QueueHelper:
    return QueueHelper(default_client)


def get_actions(helper: QueueHelper, group: str) -> list[str]:
    return [entry.action for entry in helper.queue.audit_log(group=group)]


def test_exports_are_logged(helper: QueueHelper, admin_client: Client, viewer: Client) -> None:
    helper.dead_letter("order")

    for client in (admin_client, viewer):
        client.get(admin_url("dead"), {"format": "jsonl", "topic": "note"})
    run_cli("dead", "--payloads")

    command, untrusted, trusted = helper.queue.audit_log()
    assert (command.action, command.source) == ("export", "command line")
    assert (trusted.user, trusted.source) == ("admin", "admin")
    assert "with payloads (topic 'note')" in trusted.detail
    assert "without payloads" in untrusted.detail


def test_group_log_includes_its_scheduled_messages(helper: QueueHelper, viewer: Client) -> None:
    for group, hold in (("plain", False), ("held", True)):
        message_id = publish("note", 1, group=group, delay=600, hold=hold, on_commit=False)
        run_cli("reschedule", message_id, "--delay", "1h")
        run_cli("cancel", message_id, "--yes")

        rows = get_page(viewer, admin_url("group"), group=group).tables["log"]
        assert [row["Action"].text for row in rows] == ["cancel", "reschedule"]
        assert get_actions(helper, message_id) == ["cancel", "reschedule"]


@pytest.mark.parametrize("background", [(), ("--background",)])
@pytest.mark.parametrize("command", [("drop", "--yes"), ("redrive",), ("resume", "--yes")])
def test_group_log_includes_bulk_actions(
    helper: QueueHelper, command: tuple[str, ...], background: tuple[str, ...]
) -> None:
    helper.dead_letter("other", topic="other")
    for group in ("first", "second"):
        helper.dead_letter(group)
        helper.halt(group)

    run_cli(*command, "--topic", "note", *background)
    run_jobs()
    run_jobs()  # Each run takes one step.

    assert get_actions(helper, "first") == get_actions(helper, "second") == [command[0]]
    assert get_actions(helper, "other") == []


def test_action_on_too_many_groups_is_in_every_log(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(calls.operations, "MAX_LOGGED_GROUPS", 1)
    for group in ("first", "second"):
        helper.dead_letter(group)

    run_cli("drop", "--all", "--yes")

    assert get_actions(helper, "second") == get_actions(helper, "other") == ["drop"]
