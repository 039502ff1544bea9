"""Tests for cancelling and rescheduling on the Scheduled page."""

from __future__ import annotations

import datetime
from typing import Any

import pytest
from django.contrib.messages import get_messages
from django.test import Client

from groupqueue import get_queue, publish
from tests.admin.conftest import SignIn, admin_url, get_page
from tests.admin.html_parser import Form

pytestmark = pytest.mark.usefixtures("default_client")


def get_forms(client: Client) -> dict[str, Form]:
    return {form.name(): form for form in get_page(client, admin_url("scheduled")).controls()}


@pytest.mark.parametrize("hold", [False, True])
def test_reschedule_and_cancel(manager: Client, settings: Any, *, hold: bool) -> None:
    settings.TIME_ZONE, queue = "Europe/Berlin", get_queue()
    message_id = publish("t", 1, group="g", delay="1h", hold=hold, on_commit=False)
    reschedule, cancel = get_forms(manager).values()

    manager.post(reschedule.action, reschedule.fields | {"eta": "2099-01-02T09:30", "why": "Later"})
    [message] = queue.scheduled().messages
    assert message.due_at == datetime.datetime(2099, 1, 2, 8, 30, tzinfo=datetime.UTC)
    assert get_forms(manager)["reschedule"].fields["eta"] == "2099-01-02T09:30"
    assert "2099-01-02 09:30:00+01:00" in queue.audit_log()[0].detail

    manager.post(
        reschedule.action, reschedule.fields | {"eta": "2099-01-02T09:30", "delay": "90.5"}
    )
    assert queue.scheduled().messages[0].due_at.year < 2099

    for request in ("one tab", "another"):
        fields = cancel.fields | {"why": "Refunded", "request": request}
        response = manager.post(cancel.action, fields)
    assert "is not scheduled" in manager.get(response["Location"]).content.decode()
    assert [(entry.action, entry.target, entry.reason) for entry in queue.audit_log()] == [
        ("cancel", message_id, "Refunded"),
        ("reschedule", message_id, ""),
        ("reschedule", message_id, "Later"),
    ]


def test_invalid_times_are_rejected(manager: Client, settings: Any) -> None:
    settings.TIME_ZONE = "Europe/Berlin"
    publish("t", 1, group="g", delay="1h", on_commit=False)
    form, before = get_forms(manager)["reschedule"], get_queue().scheduled()
    skipped_hour = "2030-03-31T02:30"

    for fields in ({"eta": ""}, {"eta": skipped_hour}, {"delay": "soon"}, {"delay": "9" * 30}):
        response = manager.post(form.action, form.fields | fields)
        assert list(get_messages(response.wsgi_request))[-1].level_tag == "error"
    assert get_queue().scheduled() == before


def test_cancelling_needs_the_permission_to_delete(manager: Client, sign_in: SignIn) -> None:
    publish("t", 1, group="g", delay="1h", on_commit=False)
    forms = get_forms(manager)

    for permission, allowed in {"act_on_groups": "reschedule", "act_in_bulk": "cancel"}.items():
        client = sign_in(permission)
        [forbidden] = (form for name, form in forms.items() if name != allowed)
        assert list(get_forms(client)) == [allowed]
        assert client.post(forbidden.action, forbidden.fields).status_code == 403


@pytest.mark.usefixtures("two_queues")
def test_search_result_acts_on_its_own_queue(manager: Client) -> None:
    message_id = publish("t", 1, group="g", delay="1h", queue="invoices", on_commit=False)

    for form in get_page(manager, admin_url("find"), queue="default", text=message_id).controls():
        manager.post(form.action, form.fields)

    actions = [entry.action for entry in get_queue("invoices").audit_log()]
    assert actions == ["cancel", "reschedule", "reschedule"]
