"""Tests for copied and replaced databases, two Redis servers, and missing settings or relays."""

# ruff: noqa: F811 - fixtures are imported

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterator
from typing import Any

import pytest
import redis
from django.db import connection, transaction

from groupqueue import get_queue, publish
from groupqueue.exceptions import ServerUnavailable
from groupqueue.outbox import queries
from groupqueue.outbox.durable import checking, keeper, provenances, status
from groupqueue.outbox.durable.controls import Mirror
from groupqueue.outbox.durable.restoring import Restorer
from groupqueue.outbox.durable.rows import KeptRows
from groupqueue.outbox.inbox.pruning import InboxPruner
from groupqueue.outbox.models import DatabaseName, InboxRecord, KeptMessage
from groupqueue.outbox.relay import TableRelay
from groupqueue.outbox.senders.keeping import KeepingDisposal
from groupqueue.outbox.sliced_flows import SlicedFlow
from groupqueue.testing import run_until_empty
from groupqueue.transport.connections import get_transport
from tests.durable.conftest import (
    ALL_DATABASES,
    ON_POSTGRESQL,
    count_rows,
    logged_actions,
    new_relay,
    payloads,
    publish_range,
    record,
    relay,
)
from tests.durable.database_copies import (
    MODELS,
    copy_database,  # noqa: F401 - a fixture
    dump,
    load,
)
from tests.management.conftest import run_cli
from tests.markdown import DOCS, section
from tests.outbox.row_helpers import unsent


@pytest.fixture
def other_redis(default_server: Any) -> Iterator[str]:
    """The URL of another, empty Redis database."""
    url = default_server.url.removesuffix("/0") + "/1"
    yield url
    with redis.Redis.from_url(url) as client:
        client.flushdb()


def find_problems() -> dict[str, str]:
    [report] = json.loads(run_cli("doctor", "--json").stdout)["queues"]
    return {finding["id"]: finding["level"] for finding in report["server"]}


@ALL_DATABASES
@pytest.mark.parametrize("choice", ["adopt", "discard"])
@pytest.mark.parametrize("first", ["relay", "publisher"])
@pytest.mark.usefixtures("kept_at_once")
def test_copy_waits_for_an_operator(configure, copy_database, caplog, choice, first) -> None:
    handled = record()
    publish("t", "kept", group="a")
    get_queue().pause("paused")
    if first == "relay":
        relay()
    with unsent():
        publish("t", "pending", group="b")
    copy_database()
    configure(PREFIX="staging")
    assert find_problems()["rows-inherited"] == "error"
    assert run_cli("doctor").code == 4

    if first == "relay":
        relay()
    for group in "abc":
        publish("t", f"new {group}", group=group)
    table = new_relay()
    relay(table)
    run_until_empty()
    with pytest.raises(ServerUnavailable, match=r"nothing was changed.*kept-rows"):
        get_queue().purge("a")

    assert (handled, count_rows()) == (["new c"], (3, 1))
    assert not get_queue().blocked_groups().groups
    assert logged_actions(caplog).count("rows_inherited") == 1
    assert run_cli("kept-rows", choice, "--yes").code == 0
    relay(table)
    run_until_empty()
    expected = {"new a", "new b", "new c"} | ({"kept", "pending"} if choice == "adopt" else set())
    assert (sorted(handled), count_rows()) == (sorted(expected), (0, 0))
    assert bool(get_queue().blocked_groups().groups) == (choice == "adopt" and first == "relay")
    assert "rows-inherited" not in find_problems()


def test_copy_restores_its_own_messages_meanwhile(configure, copy_database, snapshots) -> None:
    publish_range(1, "inherited")
    copy_database()
    configure(PREFIX="staging")
    publish_range(2)
    relay()
    snapshots.flush()

    relay()

    assert (payloads(), payloads("inherited")) == ([0, 1], [])


def test_copy_without_rows_needs_no_operator(configure, copy_database) -> None:
    publish_range(1)
    get_queue().purge("group")
    copy_database()
    configure(PREFIX="staging")

    with transaction.atomic():
        publish("t", 0, group="group")
        transaction.on_commit(lambda: None)  # The messages are then sent separately.
        publish("t", 1, group="group")

    assert payloads() == [0, 1]
    assert "rows-inherited" not in find_problems()


@ALL_DATABASES
@pytest.mark.parametrize("change", ["redis", "database", "one after the other", "both, with data"])
def test_other_changes_need_no_operator(
    configure, copy_database, snapshots, other_redis, change
) -> None:
    publish_range(2)
    relay()
    if change != "redis":
        copy_database()
    if change == "one after the other":
        relay()
    if change == "both, with data":
        with redis.Redis.from_url(other_redis) as client:
            for key, (ttl_ms, value) in snapshots.save().items():
                client.restore(key, ttl_ms, value)
    snapshots.flush()
    if change != "database":
        configure(CONNECTION=other_redis)

    publish("t", 2, group="group")
    relay()

    assert payloads() == [0, 1, 2]
    assert "rows-inherited" not in find_problems()


@ON_POSTGRESQL
def test_database_has_the_same_identity_at_another_address(configure, other_redis) -> None:
    publish_range(1)
    connection.close()
    connection.settings_dict["HOST"] = "localhost"
    configure(CONNECTION=other_redis)

    assert relay() == 1


def test_undetectable_copy_can_be_discarded(copy_database, snapshots) -> None:
    publish_range(2)
    get_queue().stop()
    relay()
    with unsent():
        publish_range(1)
    copy_database()
    snapshots.flush()

    assert (run_cli("kept-rows", "discard", "--yes").code, count_rows()) == (1, (1, 2))
    assert "3" in run_cli("kept-rows", "discard", "--all", "--yes").stdout

    assert (relay(), count_rows(), get_queue().snapshot().stopped_since) == (0, (0, 0), None)


def test_rows_from_a_backup_can_be_adopted() -> None:
    handled = record()
    publish("t", "finished since", group="a")
    relay()
    backup = dump()
    run_until_empty()
    publish("t", "not in the backup", group="b")
    load(backup)

    assert run_cli("kept-rows", "adopt", "--yes").code == 0
    relay()

    assert (handled, payloads("b")) == (["finished since"], ["not in the backup"])


@pytest.mark.usefixtures("kept_at_once")
def test_command_needs_confirmation_and_a_known_database() -> None:
    publish_range(1)

    assert run_cli("kept-rows", "discard").code != 0
    assert run_cli("kept-rows", "discard", "--database", "other", "--yes").code == 2
    assert count_rows() == (0, 1)


@ALL_DATABASES
@pytest.mark.parametrize("is_durable", [True, False])
def test_running_relay_follows_a_replaced_database(configure, monkeypatch, is_durable) -> None:
    configure(DURABLE=is_durable)
    table = new_relay()
    relay(table)
    DatabaseName.objects.all().delete()
    relay(table)
    assert not DatabaseName.objects.exists()  # It would collide with the dump's row.
    DatabaseName.objects.create(pk=1, name="b" * 32)
    with monkeypatch.context() as patch:  # A process that has just started.
        patch.setattr(queries, "_database_names", {})
        publish("t", 0, group="group")
        patch.setattr(queries, "delete", lambda *_: None)
        publish("t", 1, group="group")

    for _ in range(2):
        relay(table)

    assert (payloads(), count_rows()[0]) == ([0, 1], 0)


def test_relays_on_two_servers_are_reported(configure, other_redis, caplog, monkeypatch) -> None:
    monkeypatch.setattr(checking, "CONFLICT_WINDOW_SECONDS", 3600)
    publish_range(1)
    old = new_relay()
    configure(CONNECTION=other_redis)
    new = new_relay()

    for _ in range(4):
        old.poll()
        new.poll()

    assert "relays_conflict" in logged_actions(caplog)
    assert find_problems()["relays-conflict"] == "error"


@pytest.mark.parametrize("staging_queue", ["default", "staging"])
def test_sites_that_differ_in_prefix_need_different_queue_names(
    settings, caplog, monkeypatch, staging_queue
) -> None:
    monkeypatch.setattr(checking, "CONFLICT_WINDOW_SECONDS", 3600)
    publish_range(1)
    production = new_relay()
    options = settings.GROUPQUEUE["default"] | {"PREFIX": "staging"}
    # Production's relay runs in this process too, so its queue must stay configured.
    settings.GROUPQUEUE = settings.GROUPQUEUE | {staging_queue: options}
    staging = TableRelay(staging_queue, "default", "relay", get_transport(staging_queue))

    for _ in range(4):
        production.poll()
        staging.poll()

    copies = get_queue(staging_queue).peek("group").messages
    report = run_cli("doctor", "--json").stdout
    if staging_queue == "default":
        assert len(copies) == 1
        assert "relays_conflict" in logged_actions(caplog)
        assert "relays-conflict" in report
        for output in (caplog.text, report):
            assert re.search(r"PREFIX.*queue names", output, re.DOTALL)
    else:
        assert not copies
        assert "relays_conflict" not in logged_actions(caplog)
        assert "relays-conflict" not in report


def test_repeated_losses_are_not_taken_for_two_servers(snapshots, caplog) -> None:
    publish_range(1)
    relays = new_relay("a"), new_relay("b")

    for table in relays * 5:
        snapshots.flush()
        relay(table)

    assert "relays_conflict" not in logged_actions(caplog)


def test_moving_to_a_new_redis_as_documented(configure, other_redis) -> None:
    def change_connection() -> None:
        configure(CONNECTION=other_redis)
        publish("t", "new", group="new")

    def claim_before_the_first_poll() -> None:
        reply = get_transport().fetch("worker", [], 10, visibility=60)
        assert (len(reply.leases), list(reply.paused_topics)) == (2, ["t"])
        for lease in reply.leases:
            get_queue().release(lease.group)

    handled = record()
    publish("t", "old", group="old")
    get_queue().pause_topic("t")
    steps = {
        "Stop all workers": lambda: None,
        "Run `group_queues relay`": lambda: run_cli("relay"),
        "Run `group_queues groups": lambda: None,
        "Change `CONNECTION`": change_connection,
        "Run `group_queues pause GROUP`": lambda: None,  # No group is halted.
        "Start the workers": claim_before_the_first_poll,
    }
    moving = section(DOCS / "operations/moving-data.md", "Moving to a new Redis")
    _, fallback = moving.split("### Without replication")
    for line in re.findall(r"^\d\. (.*)", fallback, re.MULTILINE):
        [step] = [step for text, step in steps.items() if line.startswith(text)]
        step()

    run_until_empty()
    assert handled == []
    get_queue().resume_topic("t")
    run_until_empty()
    assert (sorted(handled), count_rows()) == (["new", "old"], (0, 0))


@ALL_DATABASES
@pytest.mark.usefixtures("kept_at_once")
def test_relay_without_the_setting_keeps_rows_until_they_finish(
    configure, snapshots, default_client, caplog
) -> None:
    handled = record()
    publish_range(2)
    publish_range(1, "purged")
    get_queue().pause("group")
    configure(DURABLE=False)
    table = new_relay()
    get_queue().purge("purged")
    for _ in range(2):
        relay(table)
    assert count_rows() == (0, 2)
    assert find_problems()["durable-off"] == "warning"
    snapshots.flush()

    assert relay(table) == 2
    assert get_queue().resume("group")
    run_until_empty()
    for _ in range(2):
        relay(table)

    assert (handled, count_rows()) == ([0, 1], (0, 0))
    assert not default_client.keys("*:kept:*") + default_client.keys("*:durable")
    assert logged_actions(caplog).count("durable_off") == 1


def test_relay_without_the_setting_finds_rows_that_no_shard_knows_of(
    configure, snapshots, monkeypatch
) -> None:
    monkeypatch.setattr(keeper, "LOOKUP_INTERVAL_SECONDS", 0)
    configure(DURABLE=False)
    table = new_relay()
    relay(table)
    configure()
    publish_range(2)
    snapshots.flush()

    assert relay(table) == 2


def test_inbox_records_outlive_rows_without_the_setting(configure, snapshots, monkeypatch) -> None:
    monkeypatch.setattr("groupqueue.testing.simulated_commits._apply_journals", lambda *_: None)
    record(once=True)
    publish_range(1)
    run_until_empty()
    snapshots.flush()
    configure(DURABLE=False)
    InboxRecord.objects.update(seen_ms=0)

    get_queue().run(InboxPruner("default", "default").full_pass())

    assert InboxRecord.objects.count() == 1


def test_discarding_without_the_setting_deletes_no_message(configure, default_client) -> None:
    publish_range(1)
    configure(DURABLE=False)
    with unsent():
        publish("t", 1, group="group")

    assert run_cli("kept-rows", "discard", "--yes").code == 0
    relay()

    assert (payloads(), count_rows()) == ([0, 1], (0, 0))
    assert not default_client.keys("*:kept:*") + default_client.keys("*:durable")


def test_project_without_a_relay_is_reported(default_client, monkeypatch) -> None:
    publish_range(2)
    get_transport().ack(get_transport().claim("another project's worker", 60))
    assert find_problems()["no-relay"] == "warning"

    assert run_cli("relay").code == 0

    assert count_rows() == (0, 1)
    assert not default_client.keys("*:changes:*")
    assert "no-relay" not in find_problems()
    monkeypatch.setattr(status, "RECENT_MS", -1000)
    assert "no-relay" not in find_problems()  # The only row is that of an unfinished message.
    get_transport().ack(get_transport().claim("another project's worker", 60))
    assert "no-relay" in find_problems()


def test_running_relay_waits_while_a_dump_is_loaded(configure, copy_database, caplog) -> None:
    publish_range(2)
    relay()
    production = dump()
    copy_database()
    load([[] for _ in MODELS])
    configure(PREFIX="staging")
    table = new_relay()
    relay(table)

    for loaded in ([], [KeptMessage]):
        load([rows * (model in loaded) for model, rows in zip(MODELS, production, strict=True)])
        relay(table)
        assert [model for model in MODELS if model.objects.exists()] == loaded
    load(production)
    relay(table)

    assert payloads() == []
    assert "rows_inherited" in logged_actions(caplog)


def test_flows_that_were_suspended_while_a_dump_was_loaded_restore_nothing_from_it(
    configure, copy_database, snapshots
) -> None:
    publish("t", "production", group="group")
    get_queue().stop()
    relay()
    production = dump()
    copy_database()
    configure(PREFIX="staging")
    assert run_cli("kept-rows", "discard", "--all", "--yes").code == 0
    publish("t", "staging", group="group")
    relay()
    snapshots.flush()
    rows = KeptRows("default", "default")
    mirror_pass = SlicedFlow(Mirror(rows).run_pass)
    restore = SlicedFlow(lambda: Restorer(rows).restore(["group"]))
    for flow in (mirror_pass, restore):
        flow.run(get_transport(), deadline=0)
    load(production)

    mirror_pass.run(get_transport(), deadline=math.inf)
    with pytest.raises(ServerUnavailable, match="replaced"):
        restore.run(get_transport(), deadline=math.inf)

    assert (payloads(), get_queue().snapshot().stopped_since) == ([], None)


@pytest.mark.usefixtures("kept_at_once")
def test_restore_continues_after_the_relay_has_recorded_a_new_redis(configure) -> None:
    publish_range(2)
    relay()
    configure(PREFIX="moved")
    rows = KeptRows("default", "default")
    restore = SlicedFlow(lambda: Restorer(rows).restore(["group"]))
    restore.run(get_transport(), deadline=0)
    provenances.refresh(rows, provenances.read(rows))

    restore.run(get_transport(), deadline=math.inf)

    assert payloads() == [0, 1]


@pytest.mark.usefixtures("kept_at_once")
def test_relay_without_the_setting_leaves_a_copy_waiting(configure, copy_database) -> None:
    publish("t", "kept", group="group")
    with unsent():
        publish("t", "pending", group="group")
    copy_database()
    configure(PREFIX="staging", DURABLE=False)

    relay()

    assert (payloads(), count_rows()) == ([], (1, 1))


def test_relay_without_the_setting_maintains_the_mirror(configure, snapshots) -> None:
    get_queue().stop()
    get_queue().pause("group")
    relay()
    configure(DURABLE=False)
    get_queue().resume("group")
    relay()
    configure()
    publish_range(1)
    snapshots.flush()

    relay()

    assert get_queue().snapshot().stopped_since
    assert not get_queue().blocked_groups().groups


def test_relay_command_restores_controls_first_even_if_a_worker_has_the_lease(
    snapshots, default_client, monkeypatch
) -> None:
    def give_lease_away() -> None:
        name = queries.get_database_name("default")
        default_client.set(f"{get_queue().prefix}:relay:{name}", "killed worker")

    def record_stop(*arguments: Any) -> Any:
        stops.append(get_queue().snapshot().stopped_since)
        return send(*arguments)

    get_queue().stop()
    give_lease_away()
    assert run_cli("relay").code == 0
    with unsent():
        publish_range(1)
    snapshots.flush()
    give_lease_away()
    stops, send = [], KeepingDisposal.send
    monkeypatch.setattr(KeepingDisposal, "send", record_stop)

    assert run_cli("relay", "--json").document["sent"] == 1
    assert stops[0]
