"""Tests for listing, retrying and deleting outbox rows."""

from __future__ import annotations

import pytest
import redis
from django.test import Client

from groupqueue import get_queue, publish
from groupqueue.outbox.models import OutgoingMessage
from tests.admin.conftest import admin_url, get_page
from tests.management.conftest import run_cli
from tests.outbox.conftest import Configure

pytestmark = pytest.mark.django_db(transaction=True)


def test_admin_page_deletes_only_displayed_rows(configure: Configure, admin_client: Client) -> None:
    configure(MAX_GROUP_DEPTH=1)
    ids = [publish("t", number, group="<g>") for number in range(3)]
    page = get_page(admin_client, admin_url("outbox"))
    later = publish("t", 3, group="<g>")
    assert [row["Message"].title for row in page.tables["waiting"]] == ids[1:]
    assert "<g>" not in page.html
    [row] = run_cli("outbox", "--start", 1, "--limit", 1, "--json").document["messages"]
    assert row["id"] == ids[2]

    form = page.controls()[-1]
    admin_client.post(form.action, form.fields)

    assert OutgoingMessage.objects.get().message_id == later
    assert get_queue().audit_log()[0].count == 2


@pytest.mark.usefixtures("configure")
def test_rejected_rows_can_be_listed_retried_and_deleted(
    admin_client: Client, default_client: redis.Redis
) -> None:
    _, first, second = (publish("t", number, group="g", dedup_key="k") for number in range(3))
    assert admin_url("outbox") in get_page(admin_client, admin_url("overview")).html
    assert first in run_cli("outbox", "--state", "rejected").stdout
    assert run_cli("outbox-retry", first).code == 1
    default_client.delete(f"{get_queue().prefix}:dedup:k")

    form = get_page(admin_client, admin_url("outbox")).controls()[0]
    admin_client.post(form.action, form.fields)

    assert get_queue().peek("g").messages[-1].id == first
    assert (
        run_cli("outbox-delete", first, second, "\0", "--yes", "--json").document["messages"] == 1
    )


@pytest.mark.usefixtures("configure")
def test_counts_are_reported_if_no_row_matches() -> None:
    retried = run_cli("outbox-retry", "unknown", "--json").document
    deleted = run_cli("outbox-delete", "unknown", "--yes", "--json").document

    assert [retried[name] for name in ("sent", "rejected", "waiting")] == [0, 0, 0]
    assert (deleted["outcome"], deleted["messages"]) == ("none", 0)


def test_deleted_row_is_never_sent_and_sent_row_cannot_be_deleted(configure: Configure) -> None:
    configure(MAX_GROUP_DEPTH=1, SHARDS=2)
    for number in range(3):
        publish("t", number, group="g")
    deleted, sent = OutgoingMessage.objects.order_by("pk")
    configure(SHARDS=2)

    assert run_cli("outbox-delete", deleted.message_id, "--yes").code == 0
    deleted.save()  # Simulate a sender that read the row before it was deleted.
    run_cli("relay")
    sent.save()  # Simulate a sender that has sent the row but not yet deleted it.

    assert run_cli("outbox-delete", sent.message_id, "--yes").code == 1
    assert [message.payload for message in get_queue().peek("g").messages] == [0, 2]
