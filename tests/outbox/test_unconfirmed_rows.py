"""Tests that the outbox keeps delivering, and keeps its rows, while CONFIRM has no replica."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest
import redis

from groupqueue import Outgoing, publish, publish_many
from groupqueue.core import calls
from groupqueue.exceptions import NotConfirmed
from groupqueue.outbox import queries, relay
from groupqueue.outbox.models import OutgoingMessage
from groupqueue.outbox.relay import TableRelay
from groupqueue.outbox.senders import backlog, commit
from groupqueue.outbox.senders.backlog import BacklogSender
from groupqueue.transport.connections import get_transport
from groupqueue.transport.driver import write_confirmation
from support.clusters import HOST, is_in_sync, send_command
from support.servers import DEADLINE_SECONDS, Server, start_server, wait_until
from tests.outbox.conftest import Configure
from tests.outbox.row_helpers import payloads
from tests.transport.driver.node_faults import rejecting_writes

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]


@pytest.fixture(autouse=True)
def _small_pages_without_replicas(configure: Configure, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(write_confirmation, "WAIT_MS", 1)
    monkeypatch.setattr(queries, "MAX_BATCH_ROWS", 3)
    monkeypatch.setattr(backlog, "MAX_LISTED_ROWS", 5)
    monkeypatch.setattr(relay, "MAX_POLL_SECONDS", DEADLINE_SECONDS)
    configure(CONFIRM=1)


@pytest.fixture
def sent_ids(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The id of every row that is sent to Redis, as often as it is sent."""
    ids, publish_rows = [], calls.publish.publish_rows

    def record(prefix: str, envelopes: Any, **options: Any) -> Any:
        ids.extend(envelope.id for envelope in envelopes)
        return publish_rows(prefix, envelopes, **options)

    monkeypatch.setattr(calls.publish, "publish_rows", record)
    return ids


def write_rows(numbers: Iterable[int], group: str = "group") -> None:
    """Commit messages, and leave them to the relay."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(commit, "MAX_PAGES", 0)
        publish_many([Outgoing("t", number, group=group) for number in numbers])


def new_relay() -> TableRelay:
    return TableRelay("default", "default", "worker", get_transport())


@pytest.mark.long
@pytest.mark.parametrize("shards", [1, 3])
@pytest.mark.failure_mode(row=47)
def test_whole_backlog_is_delivered_and_kept_but_not_sent_again(
    configure: Configure, sent_ids: list[str], caplog: pytest.LogCaptureFixture, shards: int
) -> None:
    configure(CONFIRM=1, SHARDS=shards)
    for group in "abcd":
        write_rows(range(8), group)
    worker = new_relay()
    assert worker.poll() == 32
    worker.poll()  # The first poll has only just read the shard layout.
    write_rows([8], "a")
    sent_ids.clear()

    assert worker.poll() == 1

    assert len(sent_ids) <= 1 + shards
    assert [payloads(group) for group in "abcd"] == [list(range(9)), *[list(range(8))] * 3]
    assert OutgoingMessage.objects.count() == 33
    assert caplog.text.count("CONFIRM requirement") == 1


@pytest.mark.long
def test_missing_replicas_are_logged_right_after_an_outage(
    default_server: Server, caplog: pytest.LogCaptureFixture
) -> None:
    write_rows([0])
    worker = new_relay()
    with rejecting_writes(default_server):
        worker.poll()
    assert worker.is_failing

    worker.poll()

    assert "CONFIRM requirement" in caplog.text


def test_relay_remembers_kept_rows_while_another_worker_has_the_lease(
    default_client: redis.Redis, sent_ids: list[str]
) -> None:
    write_rows(range(8))
    worker = new_relay()
    worker.poll()
    lease = f"{get_transport().prefix}:relay:{queries.get_database_name('default')}"
    default_client.set(lease, "other")
    worker.poll()
    default_client.delete(lease)
    sent_ids.clear()

    worker.poll()

    assert len(sent_ids) == 1
    default_client.set(lease, "other")
    OutgoingMessage.objects.all().delete()
    worker.poll()
    assert not worker._progress.unconfirmed.ids


def test_command_reports_unconfirmed_rows_after_sending_all_of_them() -> None:
    write_rows(range(8))

    with pytest.raises(NotConfirmed):
        BacklogSender("default", "default", get_transport()).send_all(DEADLINE_SECONDS)

    assert payloads() == list(range(8))


def test_row_that_commits_late_is_not_skipped() -> None:
    write_rows([0], "late")
    row = OutgoingMessage.objects.get()
    OutgoingMessage.objects.all().delete()
    write_rows(range(8))
    worker = new_relay()
    worker.poll()

    row.save()
    write_rows([1], "late")
    worker.poll()

    assert payloads("late") == [0, 1]


@pytest.mark.parametrize("later", [[], [8, 9]])
def test_lost_rows_are_sent_again_ahead_of_later_ones(
    default_client: redis.Redis, later: list[int]
) -> None:
    write_rows(range(8))
    worker = new_relay()
    worker.poll()

    default_client.flushall()
    write_rows(later)
    worker.poll()

    assert payloads() == [*range(8), *later]


def test_loss_between_two_pages_does_not_reorder_a_group(
    default_client: redis.Redis, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_rows(range(8))
    publish_rows, pages = calls.publish.publish_rows, []

    def lose_first_page(*arguments: Any, **options: Any) -> Any:
        pages.append(arguments)
        if len(pages) == 2:
            default_client.flushall()
        return publish_rows(*arguments, **options)

    monkeypatch.setattr(calls.publish, "publish_rows", lose_first_page)
    new_relay().poll()

    assert payloads() == list(range(8))


@pytest.mark.long
def test_full_group_continues_in_order(configure: Configure) -> None:
    configure(CONFIRM=1, MAX_GROUP_DEPTH=4)
    write_rows(range(8))
    worker = new_relay()
    worker.poll()

    get_transport().ack(get_transport().claim("worker", 60))
    worker.poll()

    assert payloads() == [1, 2, 3, 4]


@pytest.mark.long
def test_request_leaves_a_group_with_kept_rows_to_the_relay(sent_ids: list[str]) -> None:
    write_rows(range(8))
    worker = new_relay()
    worker.poll()
    sent_ids.clear()

    publish("t", 8, group="group")
    other = publish("t", 0, group="other")

    assert sent_ids == [other]
    worker.poll()
    assert (payloads(), payloads("other")) == (list(range(9)), [0])


@pytest.mark.long
def test_rows_are_deleted_once_a_replica_has_them(
    configure: Configure, own_server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    configure(CONNECTION=own_server.url, CONFIRM=1)
    write_rows(range(8))
    worker = new_relay()
    worker.poll()
    send_command(own_server, "CONFIG", "SET", "repl-diskless-sync", "no")
    options = ("--replicaof", HOST, str(own_server.port))
    replica = start_server(own_server.kind, tmp_path / "replica", extra_args=options)
    try:
        wait_until(lambda: is_in_sync(replica), "the replica")
        monkeypatch.setattr(write_confirmation, "WAIT_MS", 2000)

        wait_until(lambda: (worker.poll(), not worker.is_failing)[1], "a confirmed poll")

        assert not OutgoingMessage.objects.exists()
        assert payloads() == list(range(8))
        assert send_command(replica, "LLEN", f"{get_transport().prefix}:q:group") == 8
    finally:
        replica.kill()
