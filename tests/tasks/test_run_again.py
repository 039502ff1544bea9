"""Tests for running a finished task again, from the admin and with `group_queues`."""

from __future__ import annotations

import datetime
from typing import Any

import pytest
from django.db import connection
from django.test import Client
from django.utils import timezone

from groupqueue import get_queue
from groupqueue.tasks import GroupQueueBackend, cancel
from groupqueue.tasks.compat import task_enqueued
from groupqueue.tasks.routing import get_message_group
from groupqueue.testing import run_until_empty
from tests.admin.conftest import admin_url, get_page
from tests.admin.html_parser import Form, Page
from tests.configuration import configure_queues
from tests.management.conftest import run_cli
from tests.tasks.conftest import Define
from tests.tasks.page_helpers import follow, sign_in

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.usefixtures("default_client")]


class TenantMiddleware:
    tenant = "customer"

    def publishing(self, message: Any, queue: str) -> dict[str, str]:
        return {"tenant": self.tenant}


class DoublingBackend(GroupQueueBackend):
    def enqueue(self, task: Any, args: Any, kwargs: Any) -> Any:
        return super().enqueue(task, [value * 2 for value in args], kwargs)


def get_forms(client: Client, message_id: str) -> list[Form]:
    page = get_page(client, admin_url("message"), id=message_id)
    return [form for form in page.forms if form.name() == "run-again"]


def run_again(message_id: str) -> Any:
    return run_cli("run-again", message_id, "--yes", "--json")


@pytest.mark.parametrize("is_durable", [False, True])
@pytest.mark.parametrize(
    "declaration",
    [
        "@task(dedup_key='{to}')\ndef",
        "@task(group='{to}', once=True)\ndef",
        "@task(coalesce=True, once=True, expires_in='1h')\ndef",
        "@task(concurrency=2)\nasync def",
    ],
)
def test_double_click_runs_the_task_once_more(
    define: Define,
    admin_client: Client,
    settings: Any,
    monkeypatch: pytest.MonkeyPatch,
    *,
    declaration: str,
    is_durable: bool,
) -> None:
    configure_queues(settings, OUTBOX=is_durable, DURABLE=is_durable, SHARDS=2)
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", is_durable)
    jobs = define(f"sent = []\n{declaration} send(to): sent.append(to)")
    original = jobs.send.enqueue("ada")
    run_until_empty()
    [form] = get_forms(admin_client, original.id)

    admin_client.post(form.action, form.fields)
    response = admin_client.post(form.action, form.fields | {"why": "Lost"})
    run_until_empty()

    assert jobs.sent == ["ada", "ada"]
    assert original.id not in response.url
    page = Page(admin_client.get(response.url))
    if is_durable:  # In a transaction, the second click gets an id of its own.
        page = follow(admin_client, page, "Show that task")
    assert "The task succeeded" in page.html
    entry = get_queue().audit_log()[0]
    assert (entry.action, entry.target, entry.reason) == ("run-again", original.id, "Lost")


def test_new_call_keeps_its_context_but_not_its_delay(
    define: Define, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    configure_queues(settings, MIDDLEWARE=[f"{__name__}.TenantMiddleware"], SHOW_PAYLOADS=False)
    send = define("@task(group='declared')\ndef send(to): ...").send
    tomorrow = timezone.now() + datetime.timedelta(days=1)
    original = send.using(group=lambda to: to, priority=90, run_after=tomorrow).enqueue("ada")
    cancel(original)
    monkeypatch.setattr(TenantMiddleware, "tenant", "operator")
    enqueued = []

    def record(task_result: Any, **_: object) -> None:
        enqueued.append(task_result.id)

    task_enqueued.connect(record)
    message_id = run_again(original.id).document["id"]
    task_enqueued.disconnect(record)

    [message] = get_queue().peek("ada").messages
    result = send.get_result(message_id)
    assert enqueued == [message.id] == [message_id]
    assert message.headers == {"tenant": "customer"}
    assert (result.args, result.task.priority, result.task.run_after) == (["ada"], 90, None)


def test_new_call_gets_no_headers_from_the_operator(define: Define, settings: Any) -> None:
    original = define("@task(group='mail')\ndef send(): ...").send.enqueue()
    run_until_empty()
    configure_queues(settings, MIDDLEWARE=[f"{__name__}.TenantMiddleware"])

    run_again(original.id)

    [message] = get_queue().peek("mail").messages
    assert not message.headers


def test_old_arguments_do_not_supersede_a_waiting_call(define: Define) -> None:
    jobs = define("sent = []\n@task(group='price', coalesce=True)\ndef push(n): sent.append(n)")
    original = jobs.push.enqueue(1)
    run_until_empty()

    jobs.push.enqueue(2)
    run_again(original.id)
    jobs.push.enqueue(3)
    run_until_empty()

    assert jobs.sent == [1, 2, 1, 3]


@pytest.mark.parametrize("options", ["", "concurrency=2"])
def test_new_call_shares_the_original_limit(define: Define, options: str) -> None:
    jobs = define(f"sent = []\n@task({options})\ndef send(n): sent.append(n)")
    limited = jobs.send.using(concurrency=2, concurrency_key="tenant-7")
    original = limited.enqueue(1)
    run_until_empty()
    limited.enqueue(2)

    run_again(original.id)

    view = get_queue().explain(get_message_group(original.task)).group
    assert (view.depth, view.width) == (2, 2)
    run_until_empty()
    run_again(original.id)
    run_until_empty()
    assert sorted(jobs.sent) == [1, 1, 1, 2]


def test_task_of_the_new_result_still_derives_its_group(define: Define) -> None:
    send = define("@task(group='{to}')\ndef send(to): ...").send
    original = send.enqueue("ada")
    run_until_empty()

    result = send.get_result(run_again(original.id).document["id"])

    assert result.task.enqueue("bob").task.group == "bob"


def test_backend_subclass_changes_the_arguments_only_once(define: Define, settings: Any) -> None:
    settings.TASKS = {"default": {"BACKEND": f"{__name__}.DoublingBackend"}}
    jobs = define("sent = []\n@task\ndef send(n): sent.append(n)")
    original = jobs.send.enqueue(1)
    run_until_empty()

    run_again(original.id)
    run_until_empty()

    assert jobs.sent == [2, 2]


def test_expired_call_can_be_run_again(define: Define, default_client: Any) -> None:
    jobs = define("sent = []\n@task(group='mail', expires_in='1h')\ndef send(n): sent.append(n)")
    original = jobs.send.enqueue(1)
    key = f"{get_queue().prefix}:q:mail"
    element = default_client.lindex(key, 0)
    default_client.lset(key, 0, element[:45] + b"1000000000000" + element[58:])  # Its expiry.
    run_until_empty(raise_errors=False)
    assert jobs.sent == []

    run_again(original.id)
    run_until_empty()

    assert jobs.sent == [1]


def test_permission_is_required(define: Define) -> None:
    jobs = define("@task\ndef send(to): ...")
    original = jobs.send.enqueue("secret")
    run_until_empty()
    operator = sign_in("act_in_bulk")
    [form] = get_forms(operator, original.id)

    for client in (sign_in("view_groupqueue", "see_payloads"), sign_in("act_on_groups")):
        assert get_forms(client, original.id) == []
        assert client.post(form.action, form.fields).status_code == 403
    assert get_queue().snapshot().counters["published"] == 1
    assert b"secret" not in operator.post(form.action, form.fields, follow=True).content
    assert get_queue().snapshot().counters["published"] == 2


def test_refusals(define: Define, admin_client: Client, default_client: Any) -> None:
    jobs = define("@task\ndef send(to): ...")
    original = jobs.send.enqueue("secret")
    assert get_forms(admin_client, original.id) == []
    assert run_again(original.id).document["outcome"] == "not a finished task"
    run_until_empty()

    for source, cause in (
        ("@task\ndef send(to, subject): ...", "subject"),
        ("@task(group=lambda to: {}[to])\ndef send(to): ...", "KeyError"),
        ("send = None", "not a task"),
    ):
        define(source)
        [form] = get_forms(admin_client, original.id)
        [message] = admin_client.post(form.action, form.fields, follow=True).context["messages"]
        assert cause in str(message)
        assert "secret" not in str(message)
    default_client.delete(f"{get_queue().prefix}:result:{original.id}")
    assert run_again(original.id).document["outcome"] == "not found"
    assert get_queue().snapshot().counters["published"] == 1
    assert not get_queue().audit_log()
