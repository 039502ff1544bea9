"""Tests for the outbox in management commands and the admin."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import DEFAULT, Mock

import pytest
from django.test import Client

from groupqueue import publish
from groupqueue.core import calls
from groupqueue.exceptions import ServerUnavailable
from groupqueue.outbox import backlog
from groupqueue.outbox.models import OutgoingMessage
from groupqueue.outbox.relay import TableRelay
from groupqueue.queues import get_queue
from support.servers import Server
from tests.admin.conftest import admin_url, get_page
from tests.management.conftest import run_cli
from tests.outbox.conftest import Configure

pytestmark = pytest.mark.django_db(transaction=True)


def test_commands_report_and_relay_pending_and_rejected_outbox_rows(
    configure: Configure, admin_client: Client
) -> None:
    assert run_cli("stats", "--json").document["outbox"]["waiting"] == 0
    configure(MAX_GROUP_DEPTH=1)
    publish("t", 1, group="full")
    publish("t", 2, group="full")
    publish("t", 1, group="one", dedup_key="key")
    publish("t", 2, group="other", dedup_key="key")
    OutgoingMessage.objects.update(published_ms=0)

    assert "outbox: 1, outbox messages rejected by the queue: 1" in run_cli("stats").stdout
    assert "longest wait" in run_cli("stats").stdout
    findings = run_cli("doctor", "--json").document["queues"][0]["server"]
    assert {"outbox-waits", "outbox-refused"} <= {finding["id"] for finding in findings}
    page = get_page(admin_client, admin_url("now"))
    assert "waiting in the outbox" in page.html
    assert page.counters["In the outbox"] == "1"

    assert run_cli("relay").code == 1
    configure()
    assert run_cli("relay", "--rejected", "drop", "--json").document["sent"] == 1
    assert not OutgoingMessage.objects.exists()
    assert len(get_queue().peek("full").messages) == 2


@pytest.mark.usefixtures("configure")
def test_missing_table_suggests_migrate(monkeypatch: pytest.MonkeyPatch) -> None:
    failure = backlog.Backlog(trouble="database 'default' could not be queried: no such table")
    monkeypatch.setattr(backlog, "_query_backlog", lambda *_: failure)

    result = run_cli("relay")

    assert (result.code, "migrate" in result.error) == (3, True)


def test_admin_purge_warns_about_outbox_rows(configure: Configure, admin_client: Client) -> None:
    configure(MAX_GROUP_DEPTH=1)
    for group in "aaabb":
        publish("t", 1, group=group)

    form = get_page(admin_client, admin_url("group"), group="a").action("purge", "a")
    response = admin_client.post(form.action, form.fields, follow=True)

    success, warning = response.context["messages"]
    assert (success.level_tag, warning.level_tag) == ("success", "warning")
    assert "2 messages in the outbox" in str(warning)


def test_purge_warns_about_outbox_rows(configure: Configure) -> None:
    configure(MAX_GROUP_DEPTH=1)
    for group in "aaabb":
        publish("t", 1, group=group)

    for _ in range(2):  # The second time, the group only exists in the outbox.
        assert "2 messages in the outbox" in run_cli("purge", "a", "--yes").stderr


@pytest.mark.usefixtures("configure")
def test_publishing_a_file_does_not_fall_back_to_outbox(
    default_server: Server, tmp_path: Path
) -> None:
    (tmp_path / "a.jsonl").write_text("1")
    default_server.stop()
    try:
        result = run_cli("publish", "t", "--group", "g", "--file", tmp_path / "a.jsonl")
    finally:
        default_server.start()

    assert "Run the same command again" in result.error
    assert not OutgoingMessage.objects.exists()


@pytest.mark.usefixtures("configure")
def test_purge_warns_about_rejected_rows() -> None:
    for number in range(2):
        publish("t", number, group="a", dedup_key="k")

    assert "Rejected messages" in run_cli("purge", "a", "--yes").stderr


@pytest.mark.usefixtures("configure")
def test_relay_retries_rejected_rows_only_on_request(default_client) -> None:
    ids = [publish("t", number, group="group", dedup_key="key") for number in range(2)]
    default_client.delete(f"{get_queue().prefix}:dedup:key")

    assert run_cli("relay", "--json").document["sent"] == 0
    assert run_cli("relay", "--rejected", "retry", "--json").document["sent"] == 1
    assert [message.id for message in get_queue().peek("group").messages] == ids


@pytest.mark.usefixtures("configure")
def test_relay_command_polls_until_a_poll_has_no_work(monkeypatch: pytest.MonkeyPatch) -> None:
    counts = [2, 1, 0]

    def poll(self: TableRelay, *, leader_only: bool) -> int:
        self.is_busy = True
        return counts.pop(0)

    monkeypatch.setattr(TableRelay, "poll", poll)

    assert run_cli("relay").code == 0
    assert not counts


def test_outbox_delete_reports_and_logs_a_partial_failure(
    configure: Configure, monkeypatch: pytest.MonkeyPatch
) -> None:
    configure(MAX_GROUP_DEPTH=1)
    _sent, *unsent = [publish("t", number, group="full") for number in range(3)]
    failure = ServerUnavailable("connection refused")
    withdraw = Mock(wraps=calls.publish.withdraw, side_effect=[DEFAULT, failure])
    monkeypatch.setattr(calls.publish, "withdraw", withdraw)

    document = run_cli("outbox-delete", *unsent, "--yes", "--json").document

    assert (document["outcome"], document["messages"]) == ("interrupted", 1)
    assert OutgoingMessage.objects.count() == 1
    [entry] = get_queue().audit_log()
    assert entry.count == 1
    assert "connection refused" in entry.detail
