"""Tests for a durable queue whose messages are kept in two databases."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from django.db import connections, transaction

from groupqueue import Delivery, handler, publish
from groupqueue.core.inspection.dead_letters import ALL_DEAD_LETTERS
from groupqueue.exceptions import ServerUnavailable
from groupqueue.outbox.models import KeptMessage
from groupqueue.outbox.relay import TableRelay
from groupqueue.queues import get_queue
from groupqueue.testing import run_until_empty
from groupqueue.transport.connections import get_transport
from tests.durable.conftest import Configure, dead_payloads, payloads, relay, unavailable
from tests.worker.databases import migrate_outbox

DATABASES = ("default", "billing")


@pytest.fixture(autouse=True)
def _billing(database: None, configure: Configure, tmp_path: Path) -> Iterator[None]:
    connections.settings["billing"] = connections.settings["default"] | {"NAME": tmp_path / "db"}
    try:
        migrate_outbox("billing")
        configure(OUTBOX=DATABASES)
        yield
    finally:
        connections["billing"].close()
        del connections["billing"], connections.settings["billing"]


def get_relay(using: str) -> TableRelay:
    return TableRelay("default", using, "relay", get_transport())


def relay_both() -> list[int]:
    return [relay(get_relay(using)) for using in DATABASES]


def count_kept() -> list[int]:
    return [KeptMessage.objects.using(using).count() for using in DATABASES]


def test_each_database_restores_and_finishes_its_own_messages(snapshots) -> None:
    handled = []

    @handler("t", once="billing")
    def record(delivery: Delivery) -> None:
        handled.append((delivery.group, delivery.payload))

    for using, number in [("default", 0), ("billing", 0), ("billing", 1)]:
        publish("t", number, group=using, using=using)
    relay_both()
    snapshots.flush()

    assert relay_both() == [1, 2]
    saved = snapshots.save()
    run_until_empty()
    snapshots.restore(saved)
    run_until_empty()
    relay_both()

    assert sorted(handled, key=lambda item: item[0]) == [
        ("billing", 0),
        ("billing", 1),
        ("default", 0),
    ]
    assert count_kept() == [0, 0]
    assert not get_queue().check_integrity().faults


def test_unavailable_database_only_delays_its_own_messages(snapshots) -> None:
    for using in DATABASES:
        publish("t", 0, group=using, using=using)
    relay_both()
    snapshots.flush()
    billing = get_relay("billing")

    with unavailable("billing"):
        assert (billing.poll(), billing.is_failing, relay()) == (0, True, 1)

    assert relay(billing) == 1
    assert payloads("default") == payloads("billing") == [0]


@pytest.mark.parametrize("atomic", DATABASES)
def test_actions_are_recorded_in_both_databases(snapshots, atomic) -> None:
    queue = get_queue()
    for using in DATABASES:
        publish("t", using, group="purged", using=using)
    skipped = [publish("t", using, group="skipped", using=using) for using in DATABASES]
    cancelled = publish("t", 0, group="cancelled", delay=3600, using="billing")
    snapshots.flush()

    with transaction.atomic(using=atomic):
        assert queue.purge("purged") == 2
        assert queue.cancel(cancelled)
    relay_both()
    for message_id in skipped:
        assert queue.skip("skipped", message_id) == "ok"
    snapshots.flush()
    relay_both()

    assert (payloads("purged"), queue.scheduled().total) == ([], 0)
    assert (dead_payloads(), count_kept()) == (["billing", "default"], [1, 1])
    assert queue.drop(ALL_DEAD_LETTERS) == 2
    assert count_kept() == [0, 0]


@pytest.mark.parametrize("using", DATABASES)
def test_action_changes_nothing_if_either_database_is_unavailable(using) -> None:
    publish("t", 0, group="group")

    with (
        unavailable(using),
        pytest.raises(ServerUnavailable, match=f"nothing was changed.*{using}"),
    ):
        get_queue().purge("group")

    assert payloads() == [0]
