"""Tests for the subcommands that change a queue."""

from __future__ import annotations

import datetime
import sys
from collections.abc import Callable
from typing import Any

import pytest

from groupqueue import get_queue, publish
from groupqueue.core.calls import Settlement
from groupqueue.transport.connections import get_transport
from tests.management.conftest import QueueHelper, Terminal, run_cli, type_input

pytestmark = pytest.mark.quick


def test_pause_and_resume(helper: QueueHelper) -> None:
    helper.publish("group")

    paused = run_cli("pause", "group", "--comment", "data fix", "--json")
    assert (paused.code, paused.document) == (
        0,
        {"queue": "default", "done": True, "outcome": "ok", "group": "group"},
    )
    assert helper.queue.explain("group").group.held_reason == "data fix"
    again = run_cli("pause", "group", "--json")
    assert (again.code, again.document["outcome"]) == (1, "held")
    assert "already paused" in again.error

    assert run_cli("resume", "group").code == 0
    repeated = run_cli("resume", "group", "--json")
    assert (repeated.code, repeated.document["done"]) == (1, False)
    assert repeated.document["outcome"] == "not held"


def test_queue_can_be_stopped_and_started(helper: QueueHelper) -> None:
    helper.publish("group")

    stopped = run_cli("stop", "--comment", "planned maintenance", "--yes", "--json")
    assert (stopped.code, stopped.document) == (
        0,
        {"queue": "default", "done": True, "outcome": "ok"},
    )
    assert helper.transport.claim("worker", 60) is None
    again = run_cli("stop", "--yes", "--json")
    assert (again.code, again.document["outcome"]) == (1, "stopped")
    assert "already stopped" in again.error

    assert run_cli("start").code == 0
    assert helper.claim().group == "group"
    repeated = run_cli("start", "--json")
    assert (repeated.code, repeated.document["outcome"]) == (1, "not stopped")


def test_rate_limit_can_be_set_for_group_and_queue(helper: QueueHelper) -> None:
    result = run_cli("rate", "10/m:2", "--group", "group", "--json")
    assert (result.code, result.document) == (
        0,
        {
            "queue": "default",
            "done": True,
            "outcome": "ok",
            "rate": "10/m:2",
            "former": "default",
            "group": "group",
        },
    )
    assert "10/m:2" in run_cli("rate", "none", "--group", "group").stdout
    assert run_cli("rate", "100/s", "--json").document["former"] == "default"
    assert helper.queue.snapshot().rate == "100/s"
    assert run_cli("rate", "default", "--json").document["former"] == "100/s"
    assert helper.queue.snapshot().rate == ""


def test_set_tier_changes_the_tier_of_a_non_empty_group(helper: QueueHelper) -> None:
    helper.publish("group")

    result = run_cli("set-tier", "group", 4, "--json")

    assert (result.code, result.document["tier"]) == (0, 4)
    assert helper.queue.explain("group").group.tier == 4
    empty = run_cli("set-tier", "nowhere", 4, "--json")
    assert (empty.code, empty.document["outcome"]) == (1, "empty")


def test_skip_removes_only_the_first_message_of_an_unleased_group(helper: QueueHelper) -> None:
    first, second = helper.publish("group", 1, 2)

    moved = run_cli("skip", "group", second, "--yes", "--json")
    assert (moved.code, moved.document["outcome"]) == (1, "moved")
    result = run_cli("skip", "group", first, "--yes", "--json")
    assert (result.code, result.document["id"]) == (0, first)
    assert helper.waiting("group") == [2]
    helper.claim()
    leased = run_cli("skip", "group", second, "--yes", "--json")
    assert (leased.code, leased.document["outcome"]) == (1, "leased")


def test_release_command_ends_a_lease_and_checks_the_optional_token(helper: QueueHelper) -> None:
    helper.publish("group")
    token = helper.claim().token

    other = run_cli("release", "group", "--token", token - 1, "--yes", "--json")
    assert (other.code, other.document["outcome"]) == (1, "not leased")
    assert helper.queue.explain("group").state == "leased"
    assert run_cli("release", "group", "--token", token, "--yes").code == 0
    assert helper.queue.explain("group").state == "due"
    helper.claim()
    assert run_cli("release", "group", "--yes").code == 0
    again = run_cli("release", "group", "--yes", "--json")
    assert (again.code, again.document["outcome"]) == (1, "not leased")


@pytest.mark.parametrize("was_leased", [True, False])
def test_release_does_not_end_a_lease_acquired_during_the_prompt(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch, *, was_leased: bool
) -> None:
    helper.publish("group", 1, 2)
    lease = helper.claim() if was_leased else None

    class SlowTerminal(Terminal):
        def readline(self, *_: Any) -> str:
            if lease:
                helper.transport.ack(lease)
            helper.claim("worker-2")
            return "yes\n"

    monkeypatch.setattr(sys, "stdin", SlowTerminal())

    assert run_cli("release", "group", "--json").document["outcome"] == "not leased"
    assert helper.queue.explain("group").group.holder == "worker-2"


@pytest.mark.parametrize("fail", [QueueHelper.park, QueueHelper.halt])
def test_retry_makes_parked_or_halted_group_claimable(
    helper: QueueHelper, fail: Callable[[QueueHelper, str], None]
) -> None:
    fail(helper, "group")

    result = run_cli("retry", "group", "--comment", "fixed", "--json")

    assert (result.code, result.document["id"]) == (0, helper.claim().id)
    again = run_cli("retry", "group", "--json")
    assert (again.code, again.document["outcome"]) == (1, "not retryable")
    [entry] = helper.queue.audit_log()
    assert (entry.action, entry.target, entry.reason) == ("retry", "group", "fixed")


def test_retry_says_why_there_is_nothing_to_retry(helper: QueueHelper) -> None:
    helper.publish("busy")
    helper.claim()
    helper.queue.set_rate("1/h", group="limited")
    helper.publish("limited", 1, 2)
    helper.transport.ack(helper.claim())
    publish("note", 1, group="wide", width=2)
    helper.claim()
    helper.park("stopped")
    helper.queue.pause("stopped")
    publish("note", 1, group="later", delay=3600, hold=True)
    helper.publish("ready")
    causes = {"busy": "running", "limited": "rate limit", "wide": "running", "stopped": "paused"}
    causes |= {"later": "scheduled", "ready": "is ready", "missing": "no messages"}

    for group, cause in causes.items():
        assert cause in run_cli("retry", group).error, group


def test_retry_warns_if_the_queue_is_stopped(helper: QueueHelper) -> None:
    helper.halt("group")
    helper.queue.stop()

    assert "stopped" in run_cli("retry", "group").stderr


def test_purge_deletes_all_messages_of_the_group(helper: QueueHelper) -> None:
    helper.publish("group", *range(5))

    result = run_cli("purge", "group", "--yes", "--json")

    assert (result.code, result.document["messages"]) == (0, 5)
    assert helper.queue.explain("group").state == "empty"
    again = run_cli("purge", "group", "--yes", "--json")
    assert (again.code, again.document["outcome"], again.document["messages"]) == (1, "empty", 0)


def test_redrive_moves_only_dead_letters_with_the_given_entry_ids(helper: QueueHelper) -> None:
    helper.dead_letter("group", 1, 2, 3)
    dead_letters = helper.queue.dead_letters().letters

    result = run_cli("redrive", dead_letters[0].entry, dead_letters[2].entry, "--json")

    assert (result.code, result.document["letters"]) == (0, 2)
    assert helper.waiting("group") == [1, 3]
    assert helper.queue.dead_letters().total == 1


def test_command_that_redrive_suggests_applies_to_the_same_queue(
    helper: QueueHelper, settings: Any
) -> None:
    settings.GROUPQUEUE = settings.GROUPQUEUE | {"mail": settings.GROUPQUEUE["default"]}
    helper.dead_letter("other")
    transport = get_transport("mail")
    for group in ("a", "b"):
        publish("note", 1, group=group, queue="mail", on_commit=False)
        transport.settle(Settlement.dead(transport.claim("worker", 60), "why", "KeyError"))

    output = run_cli("redrive", "--queue=mail", "--group=a").stdout

    suggestion = output.split("`")[1].partition("group_queues ")[2]
    assert run_cli(*suggestion.split(), "--yes").code == 0
    assert get_queue("mail").dead_letters().total == 0
    assert helper.queue.dead_letters().total == 1


def test_redrive_moves_only_dead_letters_that_match_the_filters(helper: QueueHelper) -> None:
    for selection, redriven in [
        (["--group", "a"], {"a"}),
        (["--topic", "other"], {"b"}),
        (["--reason", "rejected"], {"b"}),
        (["--since", "1h"], {"a", "b"}),
        (["--all"], {"a", "b"}),
    ]:
        helper.client.flushdb()
        helper.dead_letter("a", reason="max_attempts")
        helper.dead_letter("b", topic="other", reason="rejected")

        assert run_cli("redrive", *selection).code == 0

        assert {group for group in ("a", "b") if helper.waiting(group)} == redriven, selection


def test_redrive_puts_messages_at_front_of_group_by_default_or_at_end_on_request(
    helper: QueueHelper,
) -> None:
    helper.dead_letter("front", 1)
    helper.dead_letter("tail", 1)
    helper.publish("front", 2)
    helper.publish("tail", 2)

    run_cli("redrive", "--group", "front")
    run_cli("redrive", "--group", "tail", "--to-tail")

    assert (helper.waiting("front"), helper.waiting("tail")) == ([1, 2], [2, 1])


def test_drop_deletes_dead_letters(helper: QueueHelper) -> None:
    helper.dead_letter("a")
    helper.dead_letter("b")

    result = run_cli("drop", "--group", "a", "--yes", "--json")

    assert (result.code, result.document["letters"]) == (0, 1)
    assert [dead_letter.group for dead_letter in helper.queue.dead_letters().letters] == ["b"]


def test_drop_keeps_dead_letters_added_after_the_cutoff(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    for group in ("again", "rest", "other"):
        helper.dead_letter(group)
    result = run_cli("redrive", "--group", "again", "--json")
    helper.transport.settle(Settlement.dead(helper.claim(), "why", "RuntimeError: boom"))
    assert helper.queue.dead_letters().total == 3

    assert (
        run_cli("drop", "--group", "again", "--until", result.document["until"], "--yes").code == 1
    )

    class SlowTerminal(Terminal):
        """A terminal where a new dead letter arrives before the user answers the prompt."""

        def readline(self, *_: Any) -> str:
            helper.dead_letter("late")
            return "yes\n"

    monkeypatch.setattr(sys, "stdin", SlowTerminal())
    until = result.document["until"]
    assert run_cli("drop", "--until", until, "--json").document["letters"] == 2
    assert run_cli("drop", "--all", "--json").document["letters"] == 2
    assert [dead_letter.group for dead_letter in helper.queue.dead_letters().letters] == ["late"]


def test_redrive_and_drop_fail_if_selection_is_invalid_or_matches_nothing(
    helper: QueueHelper,
) -> None:
    helper.dead_letter("a")

    for subcommand in (["redrive"], ["drop", "--yes"]):
        for selection in (["1796007627120-0"], ["--group", "nowhere"]):
            result = run_cli(*subcommand, *selection, "--json")
            assert (result.code, result.document["outcome"]) == (1, "none"), (subcommand, selection)
        # Selecting all dead letters requires --all without any filters.
        for selection in ([], ["--all", "--group", "a"], ["--all", "1796007627120-0"]):
            assert run_cli(*subcommand, *selection).code == 2, (subcommand, selection)

    assert helper.queue.dead_letters().total == 1


def test_empty_option_value_is_rejected(helper: QueueHelper) -> None:
    """Reject empty option values, which usually come from an unset shell variable."""
    helper.dead_letter("a")
    helper.publish("b")
    helper.transport.settle(Settlement.halt(helper.claim(), "max_attempts", "boom"))

    for arguments in (
        ["drop", "--yes", "--error", ""],
        ["drop", "--yes", "--all", "--queue", ""],
        ["resume", "--yes", "--error", ""],
    ):
        result = run_cli(*arguments)
        assert (result.code, "empty" in result.error) == (2, True), arguments

    assert helper.queue.dead_letters().total == 1
    assert helper.queue.explain("b").state == "halted"


def test_prompt_is_skipped_when_nothing_would_change(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    type_input(monkeypatch, "")
    for arguments in (["resume", "--all"], ["drop", "--all"], ["purge", "nothing"]):
        result = run_cli(*arguments)
        assert (result.code, result.stderr) == (1, ""), arguments


def test_cancel_removes_scheduled_message(helper: QueueHelper) -> None:
    message_id = publish("note", 1, group="group", delay=3600)

    result = run_cli("cancel", message_id, "--yes", "--json")

    assert (result.code, result.document["id"]) == (0, message_id)
    again = run_cli("cancel", message_id, "--yes", "--json")
    assert (again.code, again.document["outcome"]) == (1, "not scheduled")


def test_reschedule_changes_due_time(helper: QueueHelper) -> None:
    message_id = publish("note", 1, group="group", delay=3600)

    result = run_cli("reschedule", message_id, "--eta", "2100-01-31T09:30Z", "--json")

    assert (result.code, result.document["id"]) == (0, message_id)
    [scheduled] = helper.queue.scheduled().messages
    assert scheduled.due_at == datetime.datetime(2100, 1, 31, 9, 30, tzinfo=datetime.UTC)
    before = datetime.datetime.now(datetime.UTC)
    assert run_cli("reschedule", message_id, "--delay", "2h").code == 0
    [scheduled] = helper.queue.scheduled().messages
    delay = scheduled.due_at - before
    assert datetime.timedelta(hours=2) <= delay + datetime.timedelta(milliseconds=1)
    assert delay < datetime.timedelta(hours=3)
    unknown = run_cli("reschedule", "0" * 32, "--delay", 5, "--json")
    assert (unknown.code, unknown.document["outcome"]) == (1, "not scheduled")


def test_invalid_arguments_are_rejected(helper: QueueHelper) -> None:
    for arguments in [
        ["explain", ""],
        ["explain", "x" * 513],
        ["pause", "\udc80"],
        ["rate", "often"],
        ["rate", "NONE"],
        ["rate", "10/m", "--group", ""],
        ["redrive", "no-entry"],
        ["redrive", "17-0x"],
        ["stats", "--queue", "nowhere"],
        ["reschedule", "0" * 32],
        ["reschedule", "0" * 32, "--delay", "5", "--eta", "2100-01-01"],
        ["reschedule", "0" * 32, "--eta", "2h"],
        ["reschedule", "0" * 32, "--delay", "soon"],
    ]:
        result = run_cli(*arguments)

        assert result.code in (1, 2), arguments
        assert (result.stdout, bool(result.error)) == ("", True), arguments
    assert not helper.client.keys("*")


def test_queue_option_selects_the_queue(helper: QueueHelper, settings) -> None:
    connection = settings.GROUPQUEUE["default"]["CONNECTION"]
    settings.GROUPQUEUE = {name: {"CONNECTION": connection} for name in ("default", "mail")}
    publish("note", 1, group="group", queue="mail")

    assert run_cli("explain", "group", "--queue", "mail", "--json").document["depth"] == 1
    assert run_cli("explain", "group", "--json").document["depth"] == 0


def test_queue_option_is_optional_with_a_single_queue(helper: QueueHelper, settings) -> None:
    connection = settings.GROUPQUEUE["default"]["CONNECTION"]

    settings.GROUPQUEUE = {"mail": {"CONNECTION": connection}}
    assert run_cli("stats", "--json").document["queue"] == "mail"
    settings.GROUPQUEUE = {name: {"CONNECTION": connection} for name in ("mail", "orders")}
    for subcommand in ("stats", "watch"):
        result = run_cli(subcommand)
        assert result.code == 2
        assert "mail, orders" in result.error
    for arguments in (["stats", "--queue", "nowhere"], ["doctor", "nowhere"]):
        result = run_cli(*arguments)
        assert result.code == 2
        assert "'nowhere'" in result.error
        assert "mail, orders" in result.error
