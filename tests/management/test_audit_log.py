"""Tests for the audit log."""

from __future__ import annotations

import getpass

from groupqueue.core import calls
from groupqueue.core.operations.audit_log import Action
from tests.management.conftest import QueueHelper, run_cli
from tests.management.test_doctor import create_orphaned_groups


def test_only_commands_that_make_changes_are_logged(helper: QueueHelper) -> None:
    helper.dead_letter("b", topic="orders.paid")
    [head] = helper.publish("a")
    for argv in (
        ("pause", "a", "--why", "no supplies"),
        ("pause", "a", "--why", "already paused"),
        ("explain", "a"),
        ("skip", "a", head, "--yes"),
        ("rate", "10/m"),
        ("redrive", "--topic", "orders.paid", "--why", "the bank is back"),
    ):
        run_cli(*argv)

    entries = helper.queue.actions()

    assert [(entry.verb, entry.target, entry.why) for entry in entries] == [
        ("redrive", "", "the bank is back"),
        ("rate", "", ""),
        ("skip", "a", ""),
        ("pause", "a", "no supplies"),
    ]
    for entry, value in zip(entries, ("orders.paid", "10/m", head, "group a"), strict=True):
        assert value in entry.detail
    assert {(entry.who, entry.via) for entry in entries} == {(getpass.getuser(), "command line")}
    assert entries[0].at is not None
    assert entries[-1].at is not None
    assert entries[0].at >= entries[-1].at
    result = run_cli("log", "--group", "a", "--limit", 1)
    assert head in result.stdout
    assert "no supplies" not in result.stdout


def test_log_is_filtered_by_group_and_trimmed(helper: QueueHelper) -> None:
    unusual = Action(verb="pause", target="Ä\n\x1b", who="eve", why="two\nlines", via="admin")
    helper.queue.note(unusual)
    for number in range(1500):
        helper.transport.perform(calls.note(helper.queue.prefix, {"target": str(number)}))

    [entry] = helper.queue.actions(group=unusual.target)

    assert (entry.target, entry.who, entry.why, entry.via) == (
        unusual.target,
        "eve",
        unusual.why,
        "admin",
    )
    newest = helper.queue.actions(limit=700)
    assert [entry.target for entry in newest] == [str(number) for number in range(1499, 799, -1)]
    with helper.client.pipeline(transaction=False) as pipeline:
        for _ in range(4000):
            pipeline.xadd(f"{helper.queue.prefix}:log", {"verb": "stop"})
        pipeline.execute()
    helper.queue.note(unusual)
    assert helper.client.xlen(f"{helper.queue.prefix}:log") <= 5100


def test_audit_log_failure_causes_a_warning(helper: QueueHelper) -> None:
    helper.client.set(f"{helper.queue.prefix}:log", "wrong type")

    result = run_cli("pause", "a")

    assert (result.code, helper.queue.explain("a").state) == (0, "paused")
    assert "audit log" in result.stderr


async def test_async_api_writes_and_reads_audit_log(helper: QueueHelper) -> None:
    await helper.queue.anote(Action(verb="purge", target="a", who="eve"))

    assert [entry.verb for entry in await helper.queue.aactions(group="a")] == ["purge"]
    assert await helper.queue.aactions(group="b") == ()


def test_publish_repair_and_reshard_are_recorded(helper: QueueHelper) -> None:
    create_orphaned_groups(helper, "orphan")

    run_cli("publish", "orders", "1", "--group", "a", "--dry-run")
    run_cli("publish", "orders", "1", "--group", "a")
    run_cli("doctor", "--repair", "--yes")
    run_cli("reshard", "--to", 2, "--allow-former")

    entries = [(entry.verb, entry.target) for entry in helper.queue.actions()]
    assert entries == [("reshard", ""), ("doctor", ""), ("publish", "a")]
