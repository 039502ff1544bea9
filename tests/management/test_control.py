"""Do the verbs that change something do it, and say when there was nothing to do?"""

from __future__ import annotations

import datetime
import sys
from typing import Any

import pytest

from groupqueue import publish
from groupqueue.core.calls import Settlement
from tests.management.conftest import Bench, Terminal, answering, operate


def test_pause_and_resume(bench: Bench) -> None:
    bench.publish("group")

    paused = operate("pause", "group", "--why", "data fix", "--json")
    assert (paused.code, paused.document) == (
        0,
        {"queue": "default", "done": True, "outcome": "ok", "group": "group"},
    )
    assert bench.queue.explain("group").group.held_reason == "data fix"
    again = operate("pause", "group", "--json")
    assert (again.code, again.document["outcome"]) == (1, "held")
    assert "held already" in again.trouble

    assert operate("resume", "group").out == "resumed group group\n"
    nothing = operate("resume", "group", "--json")
    assert (nothing.code, nothing.document["done"]) == (1, False)
    assert nothing.document["outcome"] == "not held"


def test_stop_and_start(bench: Bench) -> None:
    bench.publish("group")

    stopped = operate("stop", "--why", "moving house", "--yes", "--json")
    assert (stopped.code, stopped.document) == (
        0,
        {"queue": "default", "done": True, "outcome": "ok"},
    )
    assert bench.transport.claim("worker", 60) is None
    again = operate("stop", "--yes", "--json")
    assert (again.code, again.document["outcome"]) == (1, "stopped")
    assert "stopped already" in again.trouble

    assert operate("start").out == "started queue default\n"
    assert bench.claim().group == "group"
    nothing = operate("start", "--json")
    assert (nothing.code, nothing.document["outcome"]) == (1, "not stopped")


def test_the_rate_of_a_group_and_of_the_queue(bench: Bench) -> None:
    said = operate("rate", "10/m:2", "--group", "group", "--json")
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
    assert operate("rate", "none", "--group", "group").out == (
        "group group: rate none, formerly 10/m:2\n"
    )
    assert operate("rate", "100/s").out == "queue default: rate 100/s, formerly default\n"
    assert bench.queue.snapshot().rate == "100/s"
    assert operate("rate", "default").out == "queue default: rate default, formerly 100/s\n"
    assert bench.queue.snapshot().rate == ""


def test_set_tier(bench: Bench) -> None:
    bench.publish("group")

    said = operate("set-tier", "group", 4, "--json")

    assert (said.code, said.document["tier"]) == (0, 4)
    assert bench.queue.explain("group").group.tier == 4
    empty = operate("set-tier", "nowhere", 4, "--json")
    assert (empty.code, empty.document["outcome"]) == (1, "empty")


def test_skip(bench: Bench) -> None:
    first, second = bench.publish("group", 1, 2)

    moved = operate("skip", "group", second, "--yes", "--json")
    assert (moved.code, moved.document["outcome"]) == (1, "moved")
    said = operate("skip", "group", first, "--yes", "--json")
    assert (said.code, said.document["id"]) == (0, first)
    assert bench.waiting("group") == [2]
    bench.claim()
    leased = operate("skip", "group", second, "--yes", "--json")
    assert (leased.code, leased.document["outcome"]) == (1, "leased")


def test_release(bench: Bench) -> None:
    bench.publish("group")
    token = bench.claim().token

    other = operate("release", "group", "--token", token - 1, "--yes", "--json")
    assert (other.code, other.document["outcome"]) == (1, "not leased")
    assert bench.queue.explain("group").state == "leased"
    assert operate("release", "group", "--token", token, "--yes").code == 0
    assert bench.queue.explain("group").state == "due"
    bench.claim()
    assert operate("release", "group", "--yes").code == 0
    again = operate("release", "group", "--yes", "--json")
    assert (again.code, again.document["outcome"]) == (1, "not leased")


def test_purge(bench: Bench) -> None:
    bench.publish("group", *range(5))

    said = operate("purge", "group", "--yes", "--json")

    assert (said.code, said.document["messages"]) == (0, 5)
    assert bench.queue.explain("group").state == "empty"
    again = operate("purge", "group", "--yes", "--json")
    assert (again.code, again.document["outcome"], again.document["messages"]) == (1, "empty", 0)


def test_redrive_by_entry(bench: Bench) -> None:
    bench.bury("group", 1, 2, 3)
    letters = bench.queue.dead_letters().letters

    said = operate("redrive", letters[0].entry, letters[2].entry, "--json")

    assert (said.code, said.document["letters"]) == (0, 2)
    assert bench.waiting("group") == [1, 3]
    assert bench.queue.dead_letters().total == 1


def test_redrive_by_what_letters_are(bench: Bench) -> None:
    for selection, redriven in [
        (["--group", "a"], {"a"}),
        (["--topic", "other"], {"b"}),
        (["--reason", "rejected"], {"b"}),
        (["--since", "1h"], {"a", "b"}),
        (["--all"], {"a", "b"}),
    ]:
        bench.client.flushdb()
        bench.bury("a", reason="max_attempts")
        bench.bury("b", topic="other", reason="rejected")

        assert operate("redrive", *selection).code == 0

        assert {group for group in ("a", "b") if bench.waiting(group)} == redriven, selection


def test_redrive_goes_before_what_waits_unless_it_is_told_otherwise(bench: Bench) -> None:
    bench.bury("front", 1)
    bench.bury("tail", 1)
    bench.publish("front", 2)
    bench.publish("tail", 2)

    operate("redrive", "--group", "front")
    operate("redrive", "--group", "tail", "--to-tail")

    assert (bench.waiting("front"), bench.waiting("tail")) == ([1, 2], [2, 1])


def test_drop(bench: Bench) -> None:
    bench.bury("a")
    bench.bury("b")

    said = operate("drop", "--group", "a", "--yes", "--json")

    assert (said.code, said.document["letters"]) == (0, 1)
    assert [letter.group for letter in bench.queue.dead_letters().letters] == ["b"]


def test_what_fails_again_after_a_redrive_is_not_dropped_with_the_rest(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    for group in ("again", "rest", "other"):
        bench.bury(group)
    said = operate("redrive", "--group", "again", "--json")
    bench.transport.settle(Settlement.dead(bench.claim(), "why", "RuntimeError: boom"))
    assert bench.queue.dead_letters().total == 3

    assert operate("drop", "--group", "again", "--until", said.document["until"], "--yes").code == 1

    class Slow(Terminal):
        """An operator who takes so long to answer that another message dies meanwhile."""

        def readline(self, *_: Any) -> str:
            bench.bury("late")
            return "yes\n"

    monkeypatch.setattr(sys, "stdin", Slow())
    until = said.document["until"]
    assert operate("drop", "--until", until).out == "2 dead letters were thrown away\n"
    assert operate("drop", "--all").out == "2 dead letters were thrown away\n"
    assert [letter.group for letter in bench.queue.dead_letters().letters] == ["late"]


def test_letters_are_dropped_or_redriven_only_where_they_are_meant(bench: Bench) -> None:
    bench.bury("a")

    for verb in (["redrive"], ["drop", "--yes"]):
        for selection in (["1796007627120-0"], ["--group", "nowhere"]):
            said = operate(*verb, *selection, "--json")
            assert (said.code, said.document["outcome"]) == (1, "none"), (verb, selection)
        # All are never meant by omission.
        for selection in ([], ["--all", "--group", "a"], ["--all", "1796007627120-0"]):
            assert operate(*verb, *selection).code == 2, (verb, selection)

    assert bench.queue.dead_letters().total == 1


def test_an_empty_option_does_not_select_everything(bench: Bench) -> None:
    """A script's variable may not be set."""
    bench.bury("a")
    bench.publish("b")
    bench.transport.settle(Settlement.halt(bench.claim(), "max_attempts", "boom"))

    for arguments in (
        ["drop", "--yes", "--error", ""],
        ["drop", "--yes", "--all", "--queue", ""],
        ["resume", "--yes", "--error", ""],
    ):
        said = operate(*arguments)
        assert (said.code, said.trouble.endswith(": it is empty")) == (2, True), arguments

    assert bench.queue.dead_letters().total == 1
    assert bench.queue.explain("b").state == "halted"


def test_nothing_is_asked_where_there_is_nothing_to_change(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    answering(monkeypatch, "")
    for arguments in (["resume", "--all"], ["drop", "--all"], ["purge", "nothing"]):
        said = operate(*arguments)
        assert (said.code, said.asked) == (1, ""), arguments


def test_cancel(bench: Bench) -> None:
    identifier = publish("note", 1, group="group", delay=3600)

    said = operate("cancel", identifier, "--yes", "--json")

    assert (said.code, said.document["id"]) == (0, identifier)
    again = operate("cancel", identifier, "--yes", "--json")
    assert (again.code, again.document["outcome"]) == (1, "not scheduled")


def test_reschedule(bench: Bench) -> None:
    identifier = publish("note", 1, group="group", delay=3600)

    said = operate("reschedule", identifier, "--eta", "2100-01-31T09:30Z", "--json")

    assert (said.code, said.document["id"]) == (0, identifier)
    [scheduled] = bench.queue.scheduled().messages
    assert scheduled.due_at == datetime.datetime(2100, 1, 31, 9, 30, tzinfo=datetime.UTC)
    before = datetime.datetime.now(datetime.UTC)
    assert operate("reschedule", identifier, "--delay", "2h").out.startswith("rescheduled")
    [scheduled] = bench.queue.scheduled().messages
    passed = scheduled.due_at - before
    assert datetime.timedelta(hours=2) <= passed + datetime.timedelta(milliseconds=1)
    assert passed < datetime.timedelta(hours=3)
    unknown = operate("reschedule", "0" * 32, "--delay", 5, "--json")
    assert (unknown.code, unknown.document["outcome"]) == (1, "not scheduled")


def test_what_makes_no_sense_is_a_usage_error(bench: Bench) -> None:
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
        said = operate(*arguments)

        assert said.code in (1, 2), arguments
        assert (said.out, bool(said.trouble)) == ("", True), arguments
    assert not bench.client.keys("*")


def test_a_queue_is_chosen_by_name(bench: Bench, settings) -> None:
    connection = settings.GROUPQUEUE["default"]["CONNECTION"]
    settings.GROUPQUEUE = {name: {"CONNECTION": connection} for name in ("default", "mail")}
    publish("note", 1, group="group", queue="mail")

    assert operate("explain", "group", "--queue", "mail", "--json").document["depth"] == 1
    assert operate("explain", "group", "--json").document["depth"] == 0


def test_without_a_name_it_is_the_default_or_the_only_queue(bench: Bench, settings) -> None:
    connection = settings.GROUPQUEUE["default"]["CONNECTION"]

    settings.GROUPQUEUE = {"mail": {"CONNECTION": connection}}
    assert operate("stats", "--json").document["queue"] == "mail"
    settings.GROUPQUEUE = {name: {"CONNECTION": connection} for name in ("mail", "orders")}
    for verb in ("stats", "watch"):
        said = operate(verb)
        assert (said.code, said.trouble) == (2, "say which queue: --queue takes mail or orders")
    for arguments in (["stats", "--queue", "nowhere"], ["doctor", "nowhere"]):
        said = operate(*arguments)
        text = "there is no queue 'nowhere': --queue takes mail or orders"
        assert (said.code, said.trouble) == (2, text)
