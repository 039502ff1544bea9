"""Tests that the admin's actions on a durable queue survive a loss, or fail with a message."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import redis
from django.contrib.messages import get_messages
from django.db import connection
from django.test import Client

from groupqueue import Delivery, Reject, get_queue, handler, publish, registry
from groupqueue.actions import edit_payload
from groupqueue.testing import run_until_empty
from tests.admin.conftest import SignIn, act_url, control_url
from tests.admin.page_helpers import run_jobs
from tests.durable.conftest import dead_payloads, payloads, relay, unavailable
from tests.outbox.row_helpers import unsent

pytestmark = pytest.mark.django_db(transaction=True)

Post = Callable[[str], Any]
UNCHANGED = ([0], [1, 2])


@pytest.fixture(params=[False, True], ids=["autocommit", "atomic_requests"])
def post(
    request: Any,
    settings: Any,
    default_client: redis.Redis,
    sign_in: SignIn,
    monkeypatch: pytest.MonkeyPatch,
) -> Post:
    """Return a function that acts on a group with a dead letter and a halted message."""
    options = {"OUTBOX": True, "DURABLE": True, "SHARDS": 2}
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | options}
    monkeypatch.setattr(registry, "_handlers", {})
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", request.param)

    @handler("t")
    def reject(delivery: Delivery) -> None:
        raise Reject("bad")

    queue, ids = get_queue(), [publish("t", number, group="group") for number in range(3)]
    queue.skip("group", ids[0])
    run_until_empty(raise_errors=False)
    fields = {
        "queue": "default",
        "group": "group",
        "message": ids[1],
        "upto": queue.explain("group").cutoff,
        "digest": edit_payload.read(queue, "group").digest,
        "payload": "7",
        "wanted": f"entry={queue.dead_letters().letters[0].entry}",
    }
    client: Client = sign_in("manage_groupqueue", "edit_payloads", "see_payloads")

    def post(action: str) -> Any:
        url = control_url(action) if action in ("redrive", "drop") else act_url(action)
        return client.post(url, fields)

    return post


@pytest.mark.parametrize(
    ("action", "expected"),
    [
        ("purge", ([0], [])),
        ("skip", ([0, 1], [2])),
        ("edit", ([0], [7, 2])),
        ("redrive", ([], [0, 1, 2])),
        ("drop", ([], [1, 2])),
    ],
)
def test_action_survives_a_loss(post: Post, default_client: redis.Redis, action, expected) -> None:
    assert post(action).status_code == 302
    run_jobs()
    default_client.flushdb()

    relay()

    assert (dead_payloads(), payloads()) == expected


@pytest.mark.parametrize("action", ["purge", "skip", "edit"])
def test_action_reports_an_unavailable_database(post: Post, action: str) -> None:
    with unavailable():
        response = post(action)

    [message] = get_messages(response.wsgi_request)
    assert (message.level_tag, "nothing was changed" in message.message) == ("error", True)
    assert (dead_payloads(), payloads()) == UNCHANGED


def test_rescheduling_and_cancelling_survive_a_loss(
    post: Post, admin_client: Client, default_client: redis.Redis
) -> None:
    kept, cancelled = (publish("t", number, group="later", delay="1h") for number in range(2))

    fields = {"queue": "default", "eta": "2099-06-01T12:00"}
    admin_client.post(control_url("reschedule"), fields | {"id": kept})
    admin_client.post(control_url("cancel"), fields | {"id": cancelled})
    default_client.flushdb()
    relay()

    [message] = get_queue().scheduled().messages
    assert (message.id, message.due_at.year) == (kept, 2099)


def test_unsent_message_is_not_reported_as_unscheduled(post: Post, admin_client: Client) -> None:
    with unsent():
        fields = {"queue": "default", "id": publish("t", 0, group="later", delay="1h")}
        response = admin_client.post(control_url("reschedule"), fields | {"delay": "2h"})
        [message] = get_messages(response.wsgi_request)
        admin_client.post(control_url("cancel"), fields)
    relay()

    assert (message.level_tag, "could not be sent" in message.message) == ("error", True)
    assert get_queue().scheduled().total == 0
