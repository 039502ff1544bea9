"""Do operators see what waits in a database, and can they send it?"""

from __future__ import annotations

from pathlib import Path

import pytest
from django.test import Client

from groupqueue import publish
from groupqueue.outbox import backlog
from groupqueue.outbox.models import OutgoingMessage
from groupqueue.queues import get_queue
from tests.admin.conftest import admin_url, get_page
from tests.management.conftest import run_cli
from tests.outbox.conftest import Configure
from tests.servers import Server

pytestmark = pytest.mark.django_db(transaction=True)


def test_what_waits_and_what_is_refused_is_shown_and_sent(
    configure: Configure, admin_client: Client
) -> None:
    assert run_cli("stats", "--json").document["outbox"]["waiting"] == 0
    configure(MAX_GROUP_DEPTH=1)
    publish("t", 1, group="full")
    publish("t", 2, group="full")
    publish("t", 1, group="one", dedup_key="key")
    publish("t", 2, group="other", dedup_key="key")
    OutgoingMessage.objects.update(published_ms=0)

    assert "waiting in the database: 1, refused there: 1" in run_cli("stats").stdout
    assert "longest wait in the database: " in run_cli("stats").stdout
    found = run_cli("doctor", "--json").document["queues"][0]["server"]
    assert {"outbox-waits", "outbox-refused"} <= {each["id"] for each in found}
    page = get_page(admin_client, admin_url("now"))
    assert "Messages waiting in the database for up to" in page.html
    assert page.counters["In the database"] == "1"

    assert run_cli("relay").code == 1
    configure()
    assert run_cli("relay", "--refused", "drop").stdout == "messages sent: 1, thrown away: 1\n"
    assert len(get_queue().peek("full").messages) == 2


@pytest.mark.usefixtures("configure")
def test_a_missing_table_is_told_with_what_to_do(monkeypatch: pytest.MonkeyPatch) -> None:
    found = backlog.Backlog(trouble="database 'default' cannot be asked: no such table")
    monkeypatch.setattr(backlog, "_ask", lambda *_: found)

    said = run_cli("relay")

    assert (said.code, "Was migrate run?" in said.error) == (3, True)


def test_purge_tells_of_the_rows_that_it_leaves(configure: Configure) -> None:
    configure(MAX_GROUP_DEPTH=1)
    for group in "aaabb":
        publish("t", 1, group=group)

    assert "not thrown away: 2 in the outbox" in run_cli("purge", "a", "--yes").stdout
    assert "not thrown away: 2 in the outbox" in run_cli("purge", "a", "--yes").error


@pytest.mark.usefixtures("configure")
def test_a_file_is_not_taken_for_new_while_redis_is_away(
    default_server: Server, tmp_path: Path
) -> None:
    (tmp_path / "a.jsonl").write_text("1")
    default_server.stop()
    try:
        said = run_cli("publish", "t", "--group", "g", "--file", tmp_path / "a.jsonl")
    finally:
        default_server.start()

    assert "Run the same command again" in said.error
    assert not OutgoingMessage.objects.exists()
