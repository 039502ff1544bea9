"""Tests for the outbox relay in short-lived worker processes."""

from __future__ import annotations

import pytest
from django.db import connection

from groupqueue.outbox import queries
from groupqueue.outbox.models import InboxRecord, OutgoingMessage
from groupqueue.publishing import publish
from tests.worker.harness import WorkerHarness
from tests.worker.traces import wait_until

HANDLERS = """
from groupqueue import handler
from tests.worker.project.handlers import traces


@handler("kept")
def kept(delivery):
    traces.record("kept", delivery)
"""


pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture(autouse=True)
def shared_outbox(harness: WorkerHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queries, "_database_names", {})
    harness.configure(OUTBOX=True, MAX_GROUP_DEPTH=1)
    harness.add_app("keeping", HANDLERS)
    harness.config.apps.append("groupqueue.outbox")
    shared = {key: str(connection.settings_dict[key]) for key in ("ENGINE", "NAME")}
    harness.config.databases = {"default": shared}


@pytest.mark.long
def test_burst_worker_drains_outbox_before_exiting(harness: WorkerHarness) -> None:
    for number in range(4):
        publish("kept", {"n": number}, group="g", queue=harness.queue)
    harness.client.set(
        harness.keys.named(f"relay:{queries.get_database_name('default')}"), "previous-relay", ex=60
    )

    assert harness.start_worker("--burst").wait() == 0

    assert (OutgoingMessage.objects.count(), harness.backlog()) == (0, 0)
    assert [trace.n for trace in harness.traces.wait_for("kept", 4)] == [0, 1, 2, 3]


@pytest.mark.long
def test_outbox_is_relayed_if_process_is_recycled_before_first_poll(harness: WorkerHarness) -> None:
    harness.configure(RELAY_INTERVAL=3600)
    harness.add_app(
        "slow", "from groupqueue.outbox import relay\nrelay.RENEWAL_INTERVAL_SECONDS = 3600"
    )
    for number in range(2):
        publish("kept", {"n": number}, group="g", queue=harness.queue)

    harness.start_worker("--max-messages-per-child=1")

    assert [trace.n for trace in harness.traces.wait_for("kept", 2)] == [0, 1]


@pytest.mark.long
def test_recycled_process_finishes_pruning_the_inbox(harness: WorkerHarness) -> None:
    harness.configure(RELAY_INTERVAL=3600)
    harness.add_app(
        "slow",
        "from groupqueue.outbox import relay\n"
        "from groupqueue.outbox.inbox import pruning as inbox_pruning\n"
        "relay.RENEWAL_INTERVAL_SECONDS, inbox_pruning.MAX_SLICE_SECONDS = 3600, 0",
    )
    queue_key = queries.get_digest(harness.queue.encode())
    InboxRecord.objects.create(message_id="0" * 32, queue_key=queue_key, group_name=b"g", seen_ms=0)
    harness.publish("kept")

    harness.start_worker("--max-messages-per-child=1")

    wait_until(lambda: not InboxRecord.objects.exists(), "the inbox to be pruned")
