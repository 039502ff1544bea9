"""Tests for the payloads and reasons of outbox rows, in the admin and on the command line."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import redis
from django.test import Client

from groupqueue import get_queue, publish
from groupqueue.core import calls
from groupqueue.outbox.models import OutgoingMessage
from tests.admin.conftest import SignIn, admin_url, get_page
from tests.management.conftest import run_cli, type_input

pytestmark = pytest.mark.django_db(transaction=True)

Configure = Callable[..., None]


@pytest.fixture
def outbox(settings: Any, default_client: redis.Redis) -> Configure:
    """Return a function that enables the outbox with the given options."""
    default = settings.GROUPQUEUE["default"]

    def configure(**options: object) -> None:
        settings.GROUPQUEUE = {"default": default | {"OUTBOX": True} | options}

    return configure


def test_rows_show_their_redacted_payloads(
    outbox: Configure, sign_in: SignIn, monkeypatch: pytest.MonkeyPatch
) -> None:
    outbox(SHOW_PAYLOADS=lambda _, payload: payload | {"card": "…"})
    for name in ("Ada", "Zoë"):
        publish("t", {"name": name, "card": "4242-4242"}, group="a", dedup_key="k")
    [row] = run_cli("outbox", "--payloads", "--json").document["messages"]
    type_input(monkeypatch, "n")
    trusted, untrusted = sign_in("view_groupqueue", "see_payloads"), sign_in("view_groupqueue")

    assert row["payload"] == {"name": "Zoë", "card": "…"}
    assert "payload" not in run_cli("outbox", "--json").document["messages"][0]
    for text in (
        run_cli("outbox", "--payloads").stdout,
        run_cli("outbox-delete", row["id"]).stderr,
        get_page(trusted, admin_url("outbox")).texts["rejected"],
        get_page(trusted, admin_url("group"), group="a").texts["steps"],
        get_page(trusted, admin_url("message"), id=row["id"]).texts["payload"],
    ):
        assert ("Zoë" in text, "4242-" in text) == (True, False)
    assert "Zoë" not in get_page(untrusted, admin_url("message"), id=row["id"]).html
    assert "Zoë" not in get_page(untrusted, admin_url("group"), group="a").html
    assert row["id"] in trusted.get(admin_url("outbox"), {"id": row["id"]})["Location"]


def test_dedup_key_is_hidden_with_the_errors(
    outbox: Configure, viewer: Client, admin_client: Client
) -> None:
    outbox(SHOW_ERRORS=lambda text: text)
    key = "ada@example.com was already used by message \n"
    *_, message_id = (publish("t", number, group="a", dedup_key=key) for number in range(2))

    for page, query in [
        ("outbox", {}),
        ("group", {"group": "a"}),
        ("group", {"group": "a", "format": "json"}),
        ("find", {"text": message_id}),
        ("message", {"id": message_id}),
    ]:
        hidden = viewer.get(admin_url(page), query).content
        assert b"dedup key (hidden) was already used" in hidden
        assert b"ada@" not in hidden
        assert b"ada@" in admin_client.get(admin_url(page), query).content


def test_waiting_rows_say_why_they_wait(outbox: Configure, admin_client: Client) -> None:
    def get_reason() -> str:
        [row] = get_page(admin_client, admin_url("outbox")).tables["waiting"]
        assert run_cli("outbox", "--json").document["messages"][0]["reason"] == row["Reason"].title
        return row["Reason"].title

    outbox(MAX_GROUP_DEPTH=1, SHARDS=2)
    for number in range(2):
        publish("t", number, group="full")
    assert "MAX_GROUP_DEPTH" in get_reason()
    outbox(SHARDS=2)
    assert "No worker" in get_reason()
    queue = get_queue()
    queue.perform(
        calls.worker.heartbeat(queue.prefix, "worker-1", {"host": "a"}, retention_ms=60_000)
    )
    OutgoingMessage.objects.update(published_ms=0)
    assert "Check their logs" in get_reason()
    outbox(SHARDS=3)
    assert "SHARDS" in get_reason()
