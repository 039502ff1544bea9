"""Tests for the outbox relay in a burst worker."""

from __future__ import annotations

import pytest
from django.db import connection

from groupqueue.outbox import queries
from groupqueue.outbox.models import OutgoingMessage
from groupqueue.publishing import publish
from tests.worker.harness import WorkerHarness

HANDLERS = """
from groupqueue import handler
from tests.worker.project.handlers import traces


@handler("kept")
def kept(delivery):
    traces.record("kept", delivery)
"""


@pytest.mark.django_db(transaction=True)
def test_burst_drains_outbox_before_exiting(
    harness: WorkerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queries, "_database_names", {})
    harness.configure(OUTBOX=True, MAX_GROUP_DEPTH=1)
    harness.add_app("keeping", HANDLERS)
    harness.config.apps.append("groupqueue.outbox")
    shared = {key: str(connection.settings_dict[key]) for key in ("ENGINE", "NAME")}
    harness.config.databases = {"default": shared}
    for number in range(4):
        publish("kept", {"n": number}, group="g", queue=harness.queue)
    harness.client.set(
        harness.keys.named(f"relay:{queries.get_database_name('default')}"), "previous-relay", ex=60
    )

    assert harness.start_worker("--burst").wait() == 0

    assert (OutgoingMessage.objects.count(), harness.backlog()) == (0, 0)
    assert [trace.n for trace in harness.traces.wait_for("kept", 4)] == [0, 1, 2, 3]
