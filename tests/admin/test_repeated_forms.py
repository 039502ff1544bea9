"""Tests that a form that is submitted twice acts once."""

from __future__ import annotations

import pytest
import redis
from django.test import Client

from groupqueue import handler, publish, registry
from groupqueue.actions.base import ActionContext
from groupqueue.actions.requests import is_repeated
from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.queues import get_queue
from support.servers import free_port
from tests.admin.conftest import Configure, admin_url, get_page
from tests.admin.html_parser import Form
from tests.management.conftest import QueueHelper

REPEATED = "This form was already submitted"


@pytest.fixture
def helper(default_client: redis.Redis, monkeypatch: pytest.MonkeyPatch) -> QueueHelper:
    monkeypatch.setattr(registry, "_handlers", {})
    return QueueHelper(default_client)


def find_form(client: Client, page: str, action: str, **query: str) -> Form:
    forms = get_page(client, admin_url(page), **query).forms
    return next(form for form in forms if form.name() == action)


def submit(client: Client, form: Form, **changes: str) -> str:
    return client.post(form.action, form.fields | changes, follow=True).content.decode()


def test_run_now_publishes_once_for_each_page_load(manager: Client, helper: QueueHelper) -> None:
    handler("report", every="365d")(lambda delivery: None)
    first, second = (find_form(manager, "periodic", "run-now") for _ in range(2))

    responses = [submit(manager, form) for form in (first, first, second, first)]

    assert [REPEATED in response for response in responses] == [False, True, False, True]
    assert helper.queue.peek("report").depth == len(helper.queue.audit_log()) == 2


@pytest.mark.parametrize(("page", "action"), [("group", "retry"), ("groups", "resume")])
def test_message_that_fails_again_at_once_is_not_retried_twice(
    manager: Client, helper: QueueHelper, page: str, action: str
) -> None:
    helper.halt("g")
    form = find_form(manager, page, action, group="g", order="held")
    submit(manager, form)
    helper.transport.settle(Settlement.halt(helper.claim(), "max_attempts", "OSError: again"))

    assert REPEATED in submit(manager, form)
    assert helper.queue.explain("g").state == "halted"


@pytest.mark.parametrize(
    ("page", "action"),
    [
        ("errors", "resume-many"),
        ("dead", "redrive"),
        ("dead", "drop"),
        ("topic", "retry-topic"),
        ("topic", "cancel-topic"),
    ],
)
def test_bulk_job_is_submitted_once(
    manager: Client, helper: QueueHelper, page: str, action: str
) -> None:
    helper.dead_letter("dead", 1)
    for group in ("halted", "retrying"):
        helper.publish(group, topic="note")
        lease = helper.claim()
        failure = Settlement.retry(lease, 3600, "OSError: full")
        if group == "halted":
            failure = Settlement.halt(lease, "max_attempts", "OSError: full")
        helper.transport.settle(failure.with_details("note"))
    form = find_form(manager, page, action, topic="note")

    submit(manager, form)
    submit(manager, form)

    assert len(helper.queue.jobs()) == 1


@pytest.mark.django_db(transaction=True)
def test_corrected_form_is_not_a_repeat(manager: Client, helper: QueueHelper) -> None:
    publish("note", 1, group="g", delay=60)
    form = find_form(manager, "scheduled", "reschedule")

    assert "Rescheduled" not in submit(manager, form, delay="soon")
    assert "Rescheduled" in submit(manager, form, delay="2h")
    assert REPEATED in submit(manager, form, delay="2h")


def test_repeat_of_a_failed_form_does_not_claim_success(
    manager: Client, helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    handler("report", every="365d")(lambda delivery: None)
    form = find_form(manager, "periodic", "run-now")
    with monkeypatch.context() as patch:
        patch.setattr(registry, "_handlers", {})
        assert "has no schedule" in submit(manager, form)

    assert "may have failed" in submit(manager, form)
    submit(manager, find_form(manager, "periodic", "run-now"))
    assert helper.queue.peek("report").depth == 1


def test_retry_of_a_claim_is_not_a_repeat(helper: QueueHelper) -> None:
    claims = [calls.operations.claim_request(helper.queue.prefix, "r", n) for n in (7, 7, 8, 7)]

    assert list(map(helper.queue.perform, claims)) == [True, True, False, True]


def test_unavailable_first_shard_does_not_prevent_the_action(configure: Configure) -> None:
    configure({"default": {"CONNECTION": f"redis://127.0.0.1:{free_port()}"}})
    queue = get_queue(fail_fast=True)

    assert not is_repeated(ActionContext(queue=queue, name="retry", user="a", source="admin"), {})
