"""Do the verbs that change something do it, and say when there was nothing to do?"""

from __future__ import annotations

import datetime
import sys
from typing import Any

import pytest

from groupqueue import publish
from groupqueue.core.calls import Settlement
from tests.management.conftest import QueueHelper, Terminal, answering, run_cli


def test_pause_and_resume(helper: QueueHelper) -> None:
    helper.publish("group")

    paused = run_cli("pause", "group", "--why", "data fix", "--json")
    assert (paused.code, paused.document) == (
        0,
        {"queue": "default", "done": True, "outcome": "ok", "group": "group"},
    )
    assert helper.queue.explain("group").group.held_reason == "data fix"
    again = run_cli("pause", "group", "--json")
    assert (again.code, again.document["outcome"]) == (1, "held")
    assert "held already" in again.error

    assert run_cli("resume", "group").stdout == "resumed group group\n"
    nothing = run_cli("resume", "group", "--json")
    assert (nothing.code, nothing.document["done"]) == (1, False)
    assert nothing.document["outcome"] == "not held"


def test_stop_and_start(helper: QueueHelper) -> None:
    helper.publish("group")

    stopped = run_cli("stop", "--why", "moving house", "--yes", "--json")
    assert (stopped.code, stopped.document) == (
        0,
        {"queue": "default", "done": True, "outcome": "ok"},
    )
    assert helper.transport.claim("worker", 60) is None
    again = run_cli("stop", "--yes", "--json")
    assert (again.code, again.document["outcome"]) == (1, "stopped")
    assert "stopped already" in again.error

    assert run_cli("start").stdout == "started queue default\n"
    assert helper.claim().group == "group"
    nothing = run_cli("start", "--json")
    assert (nothing.code, nothing.document["outcome"]) == (1, "not stopped")


def test_the_rate_of_a_group_and_of_the_queue(helper: QueueHelper) -> None:
    said = run_cli("rate", "10/m:2", "--group", "group", "--json")
    assert (said.code, said.document) == (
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
    assert run_cli("rate", "none", "--group", "group").stdout == (
        "group group: rate none, formerly 10/m:2\n"
    )
    assert run_cli("rate", "100/s").stdout == "queue default: rate 100/s, formerly default\n"
    assert helper.queue.snapshot().rate == "100/s"
    assert run_cli("rate", "default").stdout == "queue default: rate default, formerly 100/s\n"
    assert helper.queue.snapshot().rate == ""


def test_set_tier(helper: QueueHelper) -> None:
    helper.publish("group")

    said = run_cli("set-tier", "group", 4, "--json")

    assert (said.code, said.document["tier"]) == (0, 4)
    assert helper.queue.explain("group").group.tier == 4
    empty = run_cli("set-tier", "nowhere", 4, "--json")
    assert (empty.code, empty.document["outcome"]) == (1, "empty")


def test_skip(helper: QueueHelper) -> None:
    first, second = helper.publish("group", 1, 2)

    moved = run_cli("skip", "group", second, "--yes", "--json")
    assert (moved.code, moved.document["outcome"]) == (1, "moved")
    said = run_cli("skip", "group", first, "--yes", "--json")
    assert (said.code, said.document["id"]) == (0, first)
    assert helper.waiting("group") == [2]
    helper.claim()
    leased = run_cli("skip", "group", second, "--yes", "--json")
    assert (leased.code, leased.document["outcome"]) == (1, "leased")


def test_release(helper: QueueHelper) -> None:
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


def test_purge(helper: QueueHelper) -> None:
    helper.publish("group", *range(5))

    said = run_cli("purge", "group", "--yes", "--json")

    assert (said.code, said.document["messages"]) == (0, 5)
    assert helper.queue.explain("group").state == "empty"
    again = run_cli("purge", "group", "--yes", "--json")
    assert (again.code, again.document["outcome"], again.document["messages"]) == (1, "empty", 0)


def test_redrive_by_entry(helper: QueueHelper) -> None:
    helper.dead_letter("group", 1, 2, 3)
    letters = helper.queue.dead_letters().letters

    said = run_cli("redrive", letters[0].entry, letters[2].entry, "--json")

    assert (said.code, said.document["letters"]) == (0, 2)
    assert helper.waiting("group") == [1, 3]
    assert helper.queue.dead_letters().total == 1


def test_redrive_by_what_letters_are(helper: QueueHelper) -> None:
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


def test_redrive_goes_before_what_waits_unless_it_is_told_otherwise(helper: QueueHelper) -> None:
    helper.dead_letter("front", 1)
    helper.dead_letter("tail", 1)
    helper.publish("front", 2)
    helper.publish("tail", 2)

    run_cli("redrive", "--group", "front")
    run_cli("redrive", "--group", "tail", "--to-tail")

    assert (helper.waiting("front"), helper.waiting("tail")) == ([1, 2], [2, 1])


def test_drop(helper: QueueHelper) -> None:
    helper.dead_letter("a")
    helper.dead_letter("b")

    said = run_cli("drop", "--group", "a", "--yes", "--json")

    assert (said.code, said.document["letters"]) == (0, 1)
    assert [letter.group for letter in helper.queue.dead_letters().letters] == ["b"]


def test_what_fails_again_after_a_redrive_is_not_dropped_with_the_rest(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    for group in ("again", "rest", "other"):
        helper.dead_letter(group)
    said = run_cli("redrive", "--group", "again", "--json")
    helper.transport.settle(Settlement.dead(helper.claim(), "why", "RuntimeError: boom"))
    assert helper.queue.dead_letters().total == 3

    assert run_cli("drop", "--group", "again", "--until", said.document["until"], "--yes").code == 1

    class Slow(Terminal):
        """An operator who takes so long to answer that another message dies meanwhile."""

        def readline(self, *_: Any) -> str:
            helper.dead_letter("late")
            return "yes\n"

    monkeypatch.setattr(sys, "stdin", Slow())
    until = said.document["until"]
    assert run_cli("drop", "--until", until).stdout == "2 dead letters were thrown away\n"
    assert run_cli("drop", "--all").stdout == "2 dead letters were thrown away\n"
    assert [letter.group for letter in helper.queue.dead_letters().letters] == ["late"]


def test_letters_are_dropped_or_redriven_only_where_they_are_meant(helper: QueueHelper) -> None:
    helper.dead_letter("a")

    for verb in (["redrive"], ["drop", "--yes"]):
        for selection in (["1796007627120-0"], ["--group", "nowhere"]):
            said = run_cli(*verb, *selection, "--json")
            assert (said.code, said.document["outcome"]) == (1, "none"), (verb, selection)
        # All are never meant by omission.
        for selection in ([], ["--all", "--group", "a"], ["--all", "1796007627120-0"]):
            assert run_cli(*verb, *selection).code == 2, (verb, selection)

    assert helper.queue.dead_letters().total == 1


def test_an_empty_option_does_not_select_everything(helper: QueueHelper) -> None:
    """A script's variable may not be set."""
    helper.dead_letter("a")
    helper.publish("b")
    helper.transport.settle(Settlement.halt(helper.claim(), "max_attempts", "boom"))

    for arguments in (
        ["drop", "--yes", "--error", ""],
        ["drop", "--yes", "--all", "--queue", ""],
        ["resume", "--yes", "--error", ""],
    ):
        said = run_cli(*arguments)
        assert (said.code, said.error.endswith(": it is empty")) == (2, True), arguments

    assert helper.queue.dead_letters().total == 1
    assert helper.queue.explain("b").state == "halted"


def test_nothing_is_asked_where_there_is_nothing_to_change(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    answering(monkeypatch, "")
    for arguments in (["resume", "--all"], ["drop", "--all"], ["purge", "nothing"]):
        said = run_cli(*arguments)
        assert (said.code, said.stderr) == (1, ""), arguments


def test_cancel(helper: QueueHelper) -> None:
    identifier = publish("note", 1, group="group", delay=3600)

    said = run_cli("cancel", identifier, "--yes", "--json")

    assert (said.code, said.document["id"]) == (0, identifier)
    again = run_cli("cancel", identifier, "--yes", "--json")
    assert (again.code, again.document["outcome"]) == (1, "not scheduled")


def test_reschedule(helper: QueueHelper) -> None:
    identifier = publish("note", 1, group="group", delay=3600)

    said = run_cli("reschedule", identifier, "--eta", "2100-01-31T09:30Z", "--json")

    assert (said.code, said.document["id"]) == (0, identifier)
    [scheduled] = helper.queue.scheduled().messages
    assert scheduled.due_at == datetime.datetime(2100, 1, 31, 9, 30, tzinfo=datetime.UTC)
    before = datetime.datetime.now(datetime.UTC)
    assert run_cli("reschedule", identifier, "--delay", "2h").stdout.startswith("rescheduled")
    [scheduled] = helper.queue.scheduled().messages
    passed = scheduled.due_at - before
    assert datetime.timedelta(hours=2) <= passed + datetime.timedelta(milliseconds=1)
    assert passed < datetime.timedelta(hours=3)
    unknown = run_cli("reschedule", "0" * 32, "--delay", 5, "--json")
    assert (unknown.code, unknown.document["outcome"]) == (1, "not scheduled")


def test_what_makes_no_sense_is_a_usage_error(helper: QueueHelper) -> None:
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
        said = run_cli(*arguments)

        assert said.code in (1, 2), arguments
        assert (said.stdout, bool(said.error)) == ("", True), arguments
    assert not helper.client.keys("*")


def test_a_queue_is_chosen_by_name(helper: QueueHelper, settings) -> None:
    connection = settings.GROUPQUEUE["default"]["CONNECTION"]
    settings.GROUPQUEUE = {name: {"CONNECTION": connection} for name in ("default", "mail")}
    publish("note", 1, group="group", queue="mail")

    assert run_cli("explain", "group", "--queue", "mail", "--json").document["depth"] == 1
    assert run_cli("explain", "group", "--json").document["depth"] == 0


def test_without_a_name_it_is_the_default_or_the_only_queue(helper: QueueHelper, settings) -> None:
    connection = settings.GROUPQUEUE["default"]["CONNECTION"]

    settings.GROUPQUEUE = {"mail": {"CONNECTION": connection}}
    assert run_cli("stats", "--json").document["queue"] == "mail"
    settings.GROUPQUEUE = {name: {"CONNECTION": connection} for name in ("mail", "orders")}
    for verb in ("stats", "watch"):
        said = run_cli(verb)
        assert (said.code, said.error) == (2, "say which queue: --queue takes mail or orders")
    for arguments in (["stats", "--queue", "nowhere"], ["doctor", "nowhere"]):
        said = run_cli(*arguments)
        text = "there is no queue 'nowhere': --queue takes mail or orders"
        assert (said.code, said.error) == (2, text)
