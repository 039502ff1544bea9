"""Tests that bulk actions only affect items that existed when the page was rendered."""

from __future__ import annotations

import pytest
import redis
from django.test import Client

from groupqueue.core.calls import Settlement
from support.servers import wait_for_next_ms
from tests.admin.conftest import admin_url, get_page
from tests.admin.html_parser import Form
from tests.management.conftest import QueueHelper, run_cli
from tests.management.job_runner import execute_job


@pytest.fixture
def helper(default_client: redis.Redis) -> QueueHelper:
    return QueueHelper(default_client)


def halt(helper: QueueHelper, group: str, error: str, topic: str = "mail", line: int = 7) -> None:
    helper.publish(group, topic=topic)
    traceback = '  File "outer.py", line 1, in run\n'
    traceback += f'  File "/{group}/shop/mail.py", line {line}, in send\n{error}'
    helper.transport.settle(
        Settlement.halt(helper.claim(), "why", error).with_details(topic, traceback)
    )


def submit_and_run(client: Client, helper: QueueHelper, form: Form) -> None:
    client.post(form.action, form.fields)
    [job] = helper.queue.jobs()
    execute_job(helper, job.id, pause=lambda _: helper.queue.stop_job(job.id))


def test_purge_keeps_messages_published_after_page_load(
    manager: Client, helper: QueueHelper
) -> None:
    helper.publish("g")
    form = get_page(manager, admin_url("group"), group="g").action("purge", "g")
    helper.publish("g", *range(50))

    for changes in ({"upto": ""}, {"upto": "junk"}, {}, {}):
        manager.post(form.action, form.fields | changes)

    assert helper.waiting("g") == list(range(50))
    assert [row["Count"].text for row in get_page(manager, admin_url("log")).tables["log"]] == ["1"]


def test_drop_keeps_dead_letters_added_after_page_load(
    manager: Client, helper: QueueHelper
) -> None:
    helper.dead_letter("g", 1, 2)
    entry = helper.queue.dead_letters().letters[0].entry
    _, form = get_page(manager, admin_url("dead"), entry=entry).controls()
    helper.dead_letter("g", 3)

    manager.post(form.action, form.fields | {"wanted": "group=g"})
    submit_and_run(manager, helper, form)

    assert helper.queue.dead_letters().total == 1
    assert [action.count for action in helper.queue.audit_log()] == [2, None]


@pytest.mark.parametrize(
    ("params", "resumed"), [({}, "ab"), ({"topic": "mail"}, "abcd"), ({"error": "ZOË@"}, "ae")]
)
def test_resume_ignores_groups_halted_after_page_load(
    manager: Client, helper: QueueHelper, params: dict[str, str], resumed: str
) -> None:
    halt(helper, "a", "OSError: zoë@example.com")
    halt(helper, "b", "OSError: bob@example.com " + "long " * 100)
    halt(helper, "c", "KeyError: bob@example.com")
    halt(helper, "d", "OSError: bob@example.com", line=8)
    halt(helper, "e", "OSError: zoë@example.com", topic="ship")
    wait_for_next_ms(helper.client)
    page = get_page(manager, admin_url("errors"), **params)
    halt(helper, "f", "OSError: zoë@example.com")

    submit_and_run(manager, helper, page.controls()[0])

    assert "OSError at shop/mail.py:7" in page.tables["errors"][0]["Error"].text
    assert "zoë@example.com" in page.tables["errors"][0]["Error"].text
    assert {view.group for view in helper.queue.halted()} == set("abcdef") - set(resumed)
    assert [action.count for action in helper.queue.audit_log()] == [len(resumed), None]


def test_error_summary_is_paginated(viewer: Client, helper: QueueHelper) -> None:
    for line in range(205):
        halt(helper, f"g{line}", "OSError: full", line=line)

    assert "start=25" in get_page(viewer, admin_url("errors")).html
    assert len(get_page(viewer, admin_url("errors"), start="200").tables["errors"]) == 5
    [kind] = run_cli("errors", "--start", 204, "--json").document["kinds"]
    assert kind["origin"] in run_cli("errors", "--start", 204).stdout
    assert run_cli("resume", "--origin", kind["origin"], "--yes", "--json").document["groups"] == 1


@pytest.mark.parametrize("action", ["purge", "skip"])
def test_reason_reaches_the_audit_log(manager: Client, helper: QueueHelper, action: str) -> None:
    helper.halt("g")
    form = get_page(manager, admin_url("group"), group="g").action(action, "g")
    assert "why" in form.fields

    manager.post(form.action, form.fields | {"why": "Test order"})

    [entry] = helper.queue.audit_log()
    assert (entry.action, entry.reason) == (action, "Test order")
