"""Tests that a commit waits for at most one timeout if the server or replicas don't respond."""

from __future__ import annotations

from typing import Any

import pytest
from django.db import transaction

from groupqueue import publish
from groupqueue.exceptions import NotConfirmed, ServerUnavailable
from groupqueue.outbox.models import OutgoingMessage
from groupqueue.transport.connections import get_transport
from groupqueue.transport.driver import client_cloning, write_confirmation
from tests.outbox.conftest import Configure
from tests.outbox.test_sender import payloads, relay
from tests.servers import Server
from tests.transport.driver.test_node_health import count_waits, frozen

pytestmark = pytest.mark.django_db(transaction=True)

GROUPS = "abcdefgh"


def commit_with_savepoints() -> None:
    with transaction.atomic():
        for group in GROUPS:
            with transaction.atomic():
                publish("t", 1, group=group)
        with transaction.atomic():
            publish("t", "rolled back", group="a")
            transaction.set_rollback(True)


@pytest.mark.parametrize("outbox", [True, False])
def test_missing_replicas_cause_one_timeout_per_commit(
    configure: Configure, default_server: Server, monkeypatch: pytest.MonkeyPatch, *, outbox: bool
) -> None:
    monkeypatch.setattr(write_confirmation, "WAIT_MS", 1)
    configure(SHARDS=4, OUTBOX=outbox)
    commit_with_savepoints()
    configure(SHARDS=4, OUTBOX=outbox, CONFIRM=1)
    count_waits(default_server)

    if outbox:
        commit_with_savepoints()
        assert OutgoingMessage.objects.count() == len(GROUPS)
    else:
        with pytest.raises(NotConfirmed) as raised:
            commit_with_savepoints()
        assert len(raised.value.ids) == len(GROUPS)

    assert count_waits(default_server) == 1
    assert [payloads(group) for group in GROUPS] == [[1, 1]] * len(GROUPS)


def test_unresponsive_server_causes_one_timeout_per_commit(
    configure: Configure, default_server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    errors = []

    def record_errors(call: Any) -> Any:
        try:
            return attempt(call)
        except ServerUnavailable as error:
            errors.append(str(error))
            raise

    with monkeypatch.context() as patch:
        patch.setattr(client_cloning, "SOCKET_TIMEOUT_SECONDS", 0.1)
        configure(SHARDS=4)
        attempt = get_transport()._attempt
        patch.setattr(get_transport(), "_attempt", record_errors)
        with frozen(default_server):
            commit_with_savepoints()
    configure(SHARDS=4)

    assert sum("Timeout" in error for error in errors) == 1
    assert relay() == len(GROUPS)
