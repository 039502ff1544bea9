"""Tests for the audit log."""

from __future__ import annotations

import contextlib
import getpass
from typing import Any

import pytest

from groupqueue.core import calls
from groupqueue.core.operations.audit_log import Action
from groupqueue.exceptions import ServerUnavailable
from groupqueue.transport.redis import RedisTransport
from support.servers import wait_for_next_ms
from tests.management.conftest import QueueHelper, run_cli, type_input
from tests.management.job_runner import execute_job
from tests.management.queue_states import create_orphaned_groups


def test_only_commands_that_make_changes_are_logged(helper: QueueHelper) -> None:
    helper.dead_letter("b", topic="orders.paid")
    [head] = helper.publish("a")
    for argv in (
        ("pause", "a", "--comment", "no supplies"),
        ("pause", "a", "--comment", "already paused"),
        ("explain", "a"),
        ("skip", "a", head, "--yes"),
        ("rate", "10/m"),
        ("redrive", "--topic", "orders.paid", "--comment", "the bank is back"),
    ):
        run_cli(*argv)

    entries = helper.queue.audit_log()

    assert [(entry.action, entry.target, entry.reason) for entry in entries] == [
        ("redrive", "", "the bank is back"),
        ("rate", "", ""),
        ("skip", "a", ""),
        ("pause", "a", "no supplies"),
    ]
    for entry, value in zip(entries, ("orders.paid", "10/m", head, "group a"), strict=True):
        assert value in entry.detail
    assert {(entry.user, entry.source) for entry in entries} == {
        (getpass.getuser(), "command line")
    }
    assert entries[0].at is not None
    assert entries[-1].at is not None
    assert entries[0].at >= entries[-1].at
    result = run_cli("log", "--group", "a", "--limit", 1)
    assert head in result.stdout
    assert "no supplies" not in result.stdout


@pytest.mark.long
def test_log_is_filtered_by_group_and_trimmed(helper: QueueHelper) -> None:
    unusual = Action(
        action="pause", target="Ä\n\x1b", user="eve", reason="two\nlines", source="admin"
    )
    helper.queue.log_action(unusual)
    for number in range(1500):
        helper.transport.perform(
            calls.operations.log_action(helper.queue.prefix, {"target": str(number)})
        )

    [entry] = helper.queue.audit_log(group=unusual.target)

    assert (entry.target, entry.user, entry.reason, entry.source) == (
        unusual.target,
        "eve",
        unusual.reason,
        "admin",
    )
    newest = helper.queue.audit_log(limit=700)
    assert [entry.target for entry in newest] == [str(number) for number in range(1499, 799, -1)]
    with helper.client.pipeline(transaction=False) as pipeline:
        for _ in range(4000):
            pipeline.xadd(f"{helper.queue.prefix}:log", {"verb": "stop"})
        pipeline.execute()
    helper.queue.log_action(unusual)
    assert helper.client.xlen(f"{helper.queue.prefix}:log") <= 5100


def test_audit_log_failure_causes_a_warning(helper: QueueHelper) -> None:
    helper.client.set(f"{helper.queue.prefix}:log", "wrong type")

    result = run_cli("pause", "a")

    assert (result.code, helper.queue.explain("a").state) == (0, "paused")
    assert "audit log" in result.stderr


async def test_async_api_writes_and_reads_audit_log(helper: QueueHelper) -> None:
    await helper.queue.alog_action(Action(action="purge", target="a", user="eve"))

    assert [entry.action for entry in await helper.queue.aaudit_log(group="a")] == ["purge"]
    assert await helper.queue.aaudit_log(group="b") == ()


def test_publish_repair_and_reshard_commands_are_recorded_in_audit_log(helper: QueueHelper) -> None:
    create_orphaned_groups(helper, "orphan")

    run_cli("publish", "orders", "1", "--group", "a", "--dry-run")
    run_cli("publish", "orders", "1", "--group", "a")
    run_cli("doctor", "--repair", "--yes")
    run_cli("reshard", "--to", 2, "--allow-previous")

    entries = [(entry.action, entry.target) for entry in helper.queue.audit_log()]
    assert entries == [("reshard", ""), ("doctor", ""), ("publish", "a")]


def test_publish_resume_and_retry_commands_are_logged_with_a_count(helper: QueueHelper) -> None:
    helper.halt("a")
    helper.halt("b")

    for argv in (("resume", "a"), ("retry", "b"), ("publish", "orders", "1", "--group", "a")):
        run_cli(*argv)

    assert [entry.count for entry in helper.queue.audit_log()] == [1, 1, 1]


@pytest.mark.parametrize("failure", [None, KeyboardInterrupt, ServerUnavailable])
def test_audit_log_counts_each_change_of_a_bulk_job_once(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch, failure: type[BaseException] | None
) -> None:
    for group in "abcde":
        helper.halt(group)
    wait_for_next_ms(helper.client)
    type_input(monkeypatch, "y\n")
    job_id = run_cli("resume", "--all", "--background", "--per-second", 1, "--json").document["job"]

    def acknowledge(_: float) -> None:
        while lease := helper.transport.claim("worker", 60):
            helper.transport.ack(lease)

    def fail_halfway(_: float) -> None:
        if failure and len(helper.queue.halted()) == 3:
            raise failure

    if failure:
        with pytest.raises(failure):
            execute_job(helper, job_id, "anna", pause=fail_halfway)
        helper.transport.perform(calls.worker.unregister(helper.queue.prefix, "anna"))
    assert execute_job(helper, job_id, "bert", pause=acknowledge).state == "done"

    assert sum(entry.count or 0 for entry in helper.queue.audit_log()) == 5


@pytest.mark.parametrize(("failure", "code"), [(KeyboardInterrupt, 1), (ServerUnavailable, 3)])
@pytest.mark.parametrize("verb", ["redrive", "drop"])
def test_interrupted_bulk_action_logs_the_changes_made_so_far(
    helper: QueueHelper,
    monkeypatch: pytest.MonkeyPatch,
    verb: str,
    failure: type[BaseException],
    code: int,
) -> None:
    helper.dead_letter("a")
    helper.dead_letter("b")
    perform, scripts = RedisTransport.perform, []

    def fail_second_step(self: RedisTransport, call: calls.ScriptCall[Any]) -> Any:
        scripts.append(call.script)
        if call.script == verb and scripts.count(verb) == 2:
            raise failure
        return perform(self, call)

    monkeypatch.setattr(RedisTransport, "perform", fail_second_step)
    monkeypatch.setattr(calls.dead_letters, "MAX_DROPPED_PER_CALL", 1)
    monkeypatch.setattr(calls.dead_letters, "MAX_REDRIVEN_PER_CALL", 1)

    assert run_cli(verb, "--all", *(["--yes"] if verb == "drop" else [])).code == code
    assert [(entry.action, entry.count) for entry in helper.queue.audit_log()] == [(verb, 1)]


def test_interrupt_while_a_failure_is_logged_does_not_log_the_changes_twice(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    helper.dead_letter("a")
    helper.dead_letter("b")
    perform = RedisTransport.perform
    scripts: list[str] = []

    def fail_then_interrupt(self: RedisTransport, call: calls.ScriptCall[Any]) -> Any:
        is_logging_failure = scripts.count("drop") == 2
        scripts.append(call.script)
        if is_logging_failure:
            monkeypatch.setattr(RedisTransport, "perform", perform)
            perform(self, call)
            raise KeyboardInterrupt
        if scripts.count("drop") == 2:
            raise ServerUnavailable
        return perform(self, call)

    monkeypatch.setattr(RedisTransport, "perform", fail_then_interrupt)
    monkeypatch.setattr(calls.dead_letters, "MAX_DROPPED_PER_CALL", 1)

    with contextlib.suppress(KeyboardInterrupt):
        run_cli("drop", "--all", "--yes")

    assert [(entry.action, entry.count) for entry in helper.queue.audit_log()] == [("drop", 1)]


@pytest.mark.parametrize(("command", "verb"), [("redrive", "Redrove"), ("drop", "Deleted")])
def test_audit_log_says_what_happened_to_dead_letters(
    helper: QueueHelper, command: str, verb: str
) -> None:
    helper.dead_letter("a")
    options = ["--yes"] if command == "drop" else []

    run_cli(command, "--all", *options)

    [entry] = helper.queue.audit_log()
    assert entry.detail.startswith(verb)
