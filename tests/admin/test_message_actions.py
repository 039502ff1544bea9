"""Tests for what a message's page says about cancellations and other actions."""

from __future__ import annotations

from typing import Any

import pytest
import redis
from django.test import Client, TestCase

from groupqueue import Action, get_queue, publish
from groupqueue.core import calls
from groupqueue.core.identifiers import new_id
from groupqueue.core.operations.audit_log import read_actions, record_action
from groupqueue.transport.connections import get_transport
from tests.admin.conftest import SignIn, admin_url, get_page
from tests.admin.html_parser import Page
from tests.admin.page_helpers import run_jobs
from tests.management.conftest import QueueHelper, run_cli
from tests.shards.conftest import Configure, configure, group_in_shard  # noqa: F401

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("default_client")]


@pytest.fixture
def helper(default_client: redis.Redis) -> QueueHelper:
    return QueueHelper(default_client)


def show(client: Client, message_id: str) -> Page:
    return get_page(client, admin_url("message"), id=message_id)


def press(client: Client, message_id: str, label: str, **fields: str) -> None:
    [form] = (form for form in show(client, message_id).forms if form.button == label)
    assert client.post(form.action, form.fields | fields).status_code == 302


def get_log(client: Client, message_id: str) -> list[tuple[str, str]]:
    rows = show(client, message_id).tables.get("log", [])
    return [(row["Action"].text, row["Source"].text) for row in reversed(rows)]


@pytest.mark.parametrize(
    ("timeout", "expected"),
    [(None, "It has no timeout. If it hangs, release"), ("1h", "ends it in about")],
)
def test_hung_task_is_cancelled_and_released(
    admin_client: Client, viewer: Client, settings: Any, timeout: str | None, expected: str
) -> None:
    from tests.tasks import shop

    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | {"HANDLER_TIMEOUT": timeout}}
    with TestCase.captureOnCommitCallbacks(execute=True):
        task_id = shop.charge.enqueue(17).id
    assert get_transport().claim("worker", 3600)

    press(admin_client, task_id, "Cancel message", why="it hangs")

    page = show(viewer, task_id)
    assert "was asked to stop" in page.html
    assert expected in page.html
    assert expected in run_cli("message", task_id).stdout
    [row] = page.tables["log"]
    assert (row["User"].text, row["Reason"].text) == ("admin", "it hangs")
    assert "Cancel message" not in show(admin_client, task_id).html

    press(admin_client, task_id, "Release lease")

    page = show(viewer, task_id)
    assert "The task was cancelled." in page.html
    assert "may have taken effect" in page.html
    [attempt] = page.tables["attempts"]
    assert (attempt["Worker"].text, attempt["Outcome"].text) == ("worker", "cancelled")
    assert get_log(viewer, task_id) == [("cancel", "admin"), ("release", "admin")]


def test_log_has_only_the_actions_on_the_message(helper: QueueHelper, admin_client: Client) -> None:
    first, second = helper.publish("order", 1, 2)
    helper.halt("order")
    press(admin_client, first, "Retry now")
    helper.halt("order")
    run_cli("resume", "order")
    press(admin_client, first, "Skip")
    press(admin_client, first, "Redrive")
    run_jobs()
    run_cli("pause", "order")
    queue = helper.queue
    queue.log_action(Action(action="refund", target=first, user="shop", source="api"))
    many = [str(number) for number in range(1001)]
    queue.perform(record_action(queue.prefix, Action(action="drop", user="other"), many))

    actions = [action for action, _source in get_log(admin_client, first)]

    assert actions == ["retry", "resume", "skip", "redrive", "refund"]
    assert get_log(admin_client, second) == []


def test_log_lists_the_commands_on_a_dead_letter(helper: QueueHelper, viewer: Client) -> None:
    first, second = helper.publish("order", 1, 2)
    for message_id in (first, second):
        helper.queue.skip("order", message_id)
    letters = {letter.message.id: letter.entry for letter in helper.queue.dead_letters().letters}

    assert run_cli("drop", letters[first], "--yes").code == 0
    assert run_cli("redrive", letters[second]).code == 0

    assert [action for action, _source in get_log(viewer, first)] == ["drop"]
    assert [action for action, _source in get_log(viewer, second)] == ["redrive"]


def test_delayed_message_of_any_shard_runs_now(
    configure: Configure,  # noqa: F811
    sign_in: SignIn,
    viewer: Client,
) -> None:
    configure(3)
    queue = get_queue()
    group = group_in_shard(2, 3)
    with TestCase.captureOnCommitCallbacks(execute=True):
        message_id = publish("note", 1, group=group, delay=3600)
    assert "Run now" not in show(viewer, message_id).html

    press(sign_in("act_on_groups"), message_id, "Run now")

    assert all(item.due_at <= queue.snapshot().taken_at for item in queue.scheduled().messages)
    [row] = show(viewer, message_id).tables["log"]
    assert (row["Action"].text, row["Details"].text[-9:]) == ("reschedule", "Due: now.")


def test_large_entries_are_read_in_short_calls(calls_made: list[str]) -> None:
    queue = get_queue()
    message_id = new_id()
    queue.log_action(Action(action="cancel", target=message_id, user="first"))
    groups = [str(number) for number in range(calls.operations.MAX_LOGGED_GROUPS)]
    for _ in range(100):
        queue.perform(record_action(queue.prefix, Action(action="drop", user="other"), groups))

    [action] = queue.run(read_actions(queue.prefix, message_id, 10, is_message=True))

    assert action.user == "first"
    assert calls_made.count("audit_log") == 3
