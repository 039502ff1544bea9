"""Tests for editing the payload of a halted message."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import pytest
import redis
from django.test import Client

from groupqueue import Delivery, Reject, get_queue, handler, publish, registry
from groupqueue.core import calls
from groupqueue.testing import fake_redis, reset_fake_redis, run_until_empty
from tests.admin.conftest import SignIn, admin_url, get_page
from tests.admin.html_parser import Page
from tests.configuration import configure_queue
from tests.management.conftest import run_cli

FIXED = '{"currency": "EUR"}'


@dataclass
class Payment:
    currency: str


@pytest.fixture(autouse=True)
def handled(default_client: redis.Redis, monkeypatch: pytest.MonkeyPatch) -> list[Delivery]:
    monkeypatch.setattr(registry, "_handlers", {})
    deliveries = []

    @handler("pay")
    def pay(delivery: Delivery[Payment]) -> None:
        if delivery.payload.currency != "EUR":
            raise Reject("currency")
        deliveries.append(delivery)

    return deliveries


def halt(**options: Any) -> str:
    message_id = publish(
        "pay", {"currency": "</textarea>\u202e"}, group="g", on_commit=False, **options
    )
    run_until_empty(raise_errors=False)
    return message_id


@pytest.mark.parametrize(
    ("width", "options"), [(None, {"SHARDS": 2}), (2, {"CONNECTION": fake_redis})]
)
def test_payload_is_edited_in_place(
    sign_in: SignIn,
    handled: list[Delivery],
    settings: Any,
    width: int | None,
    options: dict[str, Any],
) -> None:
    reset_fake_redis()
    configure_queue(settings, **options)
    client = sign_in("edit_payloads", "see_payloads")
    first = halt(width=width, headers={"tenant": "a"})
    second = publish("pay", Payment("EUR"), group="g", on_commit=False)
    assert admin_url("edit") in get_page(client, admin_url("group"), group="g").html
    page = get_page(client, admin_url("edit"), group="g")
    assert "&lt;/textarea&gt;\\u202e" in page.html
    [form] = page.actions()

    page = Page(client.post(form.action, form.fields | {"payload": "my draft"}))
    assert "my draft</textarea>" in page.html
    page = Page(client.post(form.action, page.actions()[0].fields | {"payload": FIXED}))
    assert '- currency: "</textarea>\\u202e"\n+ currency: "EUR"' in page.texts["diff"]
    assert get_queue().audit_log() == ()
    save, keep_editing = page.actions()
    assert "EUR&quot;}</textarea>" in Page(client.post(form.action, keep_editing.fields)).html
    response = client.post(save.action, save.fields)
    run_until_empty()

    assert "group/?queue=default&group=g" in response["Location"]
    assert [delivery.id for delivery in handled] == [first, second]
    assert handled[0].headers["tenant"] == "a"
    [entry] = get_queue().audit_log()
    assert form.fields["digest"] in entry.detail
    assert "EUR" not in entry.detail


def test_payload_that_changes_during_the_review_is_reviewed_again(admin_client: Client) -> None:
    halt()
    [form] = get_page(admin_client, admin_url("edit"), group="g").actions()
    save = Page(admin_client.post(form.action, form.fields | {"payload": FIXED})).actions()[0]
    run_cli("edit", "g", "--set", "note=urgent", "--yes")
    run_until_empty(raise_errors=False)

    page = Page(admin_client.post(save.action, save.fields))

    assert "This edit removes: note." in page.html
    assert get_queue().explain("g").state == "halted"
    assert admin_client.post(save.action, page.actions()[0].fields).status_code == 302
    assert get_queue().peek("g").messages[0].payload == {"currency": "EUR"}


def test_editing_requires_both_payload_permissions(admin_client: Client, sign_in: SignIn) -> None:
    halt()
    [form] = get_page(admin_client, admin_url("edit"), group="g").actions()

    for permission in ("see_payloads", "edit_payloads"):
        client = sign_in("manage_groupqueue", permission)
        assert "currency" not in get_page(client, admin_url("edit"), group="g").html
        assert client.post(form.action, form.fields | {"payload": FIXED}).status_code == 403


def test_invalid_payloads_are_rejected(settings: Any) -> None:
    halt()
    configure_queue(settings, MAX_PAYLOAD_BYTES=100)
    values = ("", "1", "NaN", '"\\ud800"', f'"{"x" * 100}"', '"a", "currency": "b"', "[" * 10**5)

    for value in values:
        assert run_cli("edit", "g", f'{{"currency": {value}}}', "--yes").code == 2, value[:20]
    assert get_queue().explain("g").state == "halted"


def test_stale_edit_is_rejected() -> None:
    message_id, queue = halt(), get_queue()
    digest = run_cli("edit", "g", "--json").document["digest"]
    command = ("edit", "g", '{"currency": "ERU"}', "--digest", digest, "--yes", "--json")

    assert [run_cli(*command).document["outcome"] for _ in range(2)] == ["ok", "not halted"]
    run_until_empty(raise_errors=False)
    assert run_cli(*command).document["outcome"] == "changed"
    assert (
        queue.perform(calls.operations.edit(queue.prefix, "g", message_id, b"old", b"new"))
        == "changed"
    )


def test_redacted_payload_cannot_be_edited(settings: Any, admin_client: Client) -> None:
    halt()
    [form] = get_page(admin_client, admin_url("edit"), group="g").actions()
    for show, outcome in [
        (False, "redacted"),
        (lambda _, payload: payload.update(currency="…") or payload, "redacted"),
        (lambda _, payload: payload["missing"], "redacted"),
        (lambda _, payload: payload, "ok"),
    ]:
        configure_queue(settings, SHOW_PAYLOADS=show)
        review = Page(admin_client.post(form.action, form.fields | {"payload": FIXED}))
        assert ("diff" in review.texts) == (outcome == "ok")
        result = run_cli("edit", "g", "--set", "note=x", "--yes", "--json")
        assert result.document["outcome"] == outcome


def test_logged_digests_cannot_be_computed_without_the_secret_key(settings: Any) -> None:
    halt()
    digests = set()

    for key in ("one key", "another key", ""):
        settings.SECRET_KEY = key
        digests.add(run_cli("edit", "g", "--json").document["digest"])

    assert len(digests) == 3
