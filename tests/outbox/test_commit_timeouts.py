"""Tests that a commit waits for at most one timeout if the server or replicas don't respond."""

from __future__ import annotations

import contextlib
import socket
from pathlib import Path
from typing import Any

import pytest
import redis
from django.db import transaction

from groupqueue import publish
from groupqueue.exceptions import NotConfirmed, ServerUnavailable
from groupqueue.outbox import commit_times
from groupqueue.outbox.models import OutgoingMessage
from groupqueue.transport.connections import get_transport
from groupqueue.transport.driver import client_cloning, write_confirmation
from support.clusters import HOST
from support.proxy import Proxy
from support.sentinel import NAME, sentinel
from support.servers import Server, free_port
from tests.outbox.conftest import Configure
from tests.outbox.row_helpers import payloads, relay
from tests.transport.driver.node_faults import count_waits, frozen
from tests.transport.shards import ONE_HOUR

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]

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


@pytest.fixture
def endless_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make a test hang unless the commit's own time limit ends its waits."""
    monkeypatch.setattr(client_cloning, "SOCKET_TIMEOUT_SECONDS", ONE_HOUR)
    monkeypatch.setattr(client_cloning, "CONNECT_TIMEOUT_SECONDS", ONE_HOUR)
    monkeypatch.setattr(commit_times, "MAX_SECONDS_AFTER_COMMIT", 0.2)


@pytest.mark.usefixtures("endless_timeouts")
@pytest.mark.parametrize("is_connected", [True, False])
@pytest.mark.parametrize("silent", ["primary", "sentinel and primary"])
@pytest.mark.failure_mode(row=46)
def test_commit_is_not_held_up_by_silent_connections(
    configure: Configure, own_server: Server, tmp_path: Path, silent: str, *, is_connected: bool
) -> None:
    with contextlib.ExitStack() as stack:
        proxy = stack.enter_context(Proxy(own_server.port))
        if silent == "primary":
            configure(CONNECTION=proxy.url)
        else:
            proxy.redirect_to(stack.enter_context(sentinel(own_server, tmp_path / "sentinel")))
            configure(CONNECTION=lambda: redis.Sentinel([(HOST, proxy.port)]).master_for(NAME))
        if is_connected:
            get_transport().publish("other", b"1")

        with proxy.silenced(), frozen(own_server):
            commit_with_savepoints()

        assert OutgoingMessage.objects.count() == len(GROUPS)


@pytest.mark.usefixtures("endless_timeouts")
def test_commit_is_not_held_up_by_a_server_that_accepts_no_connections(
    configure: Configure,
) -> None:
    # Once the listener's backlog is full, further attempts to connect get no answer.
    with (
        socket.create_server((HOST, free_port()), backlog=0) as listener,
        socket.create_connection(listener.getsockname()),
    ):
        configure(CONNECTION=f"redis://{HOST}:{listener.getsockname()[1]}")
        publish("t", 1, group="a")

    assert OutgoingMessage.objects.count() == 1


@pytest.mark.usefixtures("endless_timeouts", "configure")
def test_queues_share_the_time_limit_of_a_commit(settings: Any, default_server: Server) -> None:
    with Proxy(default_server.port) as first, Proxy(default_server.port) as second:
        settings.GROUPQUEUE = {
            "default": {"CONNECTION": first.url, "OUTBOX": True},
            "other": {"CONNECTION": second.url, "OUTBOX": True},
        }
        with first.silenced(), transaction.atomic():
            for queue in ("default", "other"):
                with transaction.atomic():
                    publish("t", 1, group="a", queue=queue)

    assert second.commands == []
    assert OutgoingMessage.objects.count() == 2


def test_time_limit_does_not_shorten_the_timeout_of_later_calls(
    configure: Configure, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client_cloning, "SOCKET_TIMEOUT_SECONDS", ONE_HOUR)
    monkeypatch.setattr(commit_times, "MAX_SECONDS_AFTER_COMMIT", ONE_HOUR / 2)
    configure()
    publish("t", 1, group="a")
    [connection] = get_transport()._default_node.direct._free
    assert connection._sock.gettimeout() <= ONE_HOUR / 2

    get_transport().publish("a", b"1")

    assert connection._sock.gettimeout() == ONE_HOUR
