"""At a terminal: are questions asked, strangers' strings harmless, columns straight?"""

from __future__ import annotations

import io
import os
import sys
from typing import Any

import pytest

from groupqueue import publish
from groupqueue.core import calls
from groupqueue.management.commands.group_queues import Command
from groupqueue.management.output import humanised, printable, table
from tests.management.conftest import QueueHelper, answering, everything, run_cli

HOSTILE = "evil\x1b[2J\x1b]0;title\x07\x9b31m\r\nall  0\u202e\u2066\u200b\u2028\x00\x08\x7f"


# Questions -------------------------------------------------------------------------------


def destructive(helper: QueueHelper) -> list[list[str]]:
    """Return a command line per verb that loses something, ready to do so."""
    [head] = helper.publish("skipped")
    helper.publish("purged", 1, 2)
    helper.queue.pause("skipped")
    helper.queue.pause("purged")
    helper.dead_letter("dropped")
    helper.publish("released")
    helper.claim()
    return [
        ["skip", "skipped", head],
        ["purge", "purged"],
        ["drop", "--all"],
        ["release", "released"],
        ["cancel", publish("note", 1, group="later", delay=3600)],
        ["stop"],
    ]


def test_whatever_is_not_yes_changes_nothing(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    commands = destructive(helper)
    before = everything(helper)

    for command in commands:
        for answer in ("n\n", "\n", "", "yes please\n", "j\n"):
            answering(monkeypatch, answer)
            said = run_cli(*command)
            assert (said.code, said.error) == (1, "nothing was changed"), (command, answer)

    assert everything(helper) == before


def test_a_yes_does_it(helper: QueueHelper, monkeypatch: pytest.MonkeyPatch) -> None:
    for command, answer in zip(destructive(helper), ["y\n", "YES\n"] * 3, strict=True):
        answering(monkeypatch, answer)

        said = run_cli(*command, "--json")

        assert (said.code, said.document["outcome"]) == (0, "ok"), command


def test_without_a_terminal_no_question_is_asked_and_nothing_is_done(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    commands = destructive(helper)
    before = everything(helper)

    for stdin in (io.StringIO("y\n"), None):
        monkeypatch.setattr(sys, "stdin", stdin)
        for command in commands:
            said = run_cli(*command)
            assert (said.code, said.stderr) == (2, ""), command
            assert "--yes" in said.error

    assert everything(helper) == before


def test_the_question_says_how_much_is_lost_and_stays_out_of_the_answer(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    helper.publish("group", *range(17))
    answering(monkeypatch, "y\n")

    said = run_cli("purge", "group", "--json")

    assert said.document["messages"] == 17
    assert said.stderr == "Throw the 17 messages of group group away for good? [y/N] "


# Exit codes ------------------------------------------------------------------------------


def exit_code(*words: str) -> int:
    """Run a command line as `manage.py` does."""
    try:
        Command().run_from_argv(["manage.py", "group_queues", *words])
    except SystemExit as end:
        return int(end.code or 0)
    return 0


def test_the_exit_codes(helper: QueueHelper, capsys: pytest.CaptureFixture[str]) -> None:
    helper.publish("group")
    helper.publish("--queue")
    helper.dead_letter("other")

    for code, *words in [
        (0, "stats"),
        # Django's own options may stand behind the verb.
        (0, "stats", "--settings", "tests.settings", "--no-color", "-v", "0", "--traceback"),
        # What looks like an option is a group behind two dashes.
        (0, "pause", "--", "--queue"),
        (1, "resume", "group"),
        (2, "purge", "group"),
        (2, "no-such-verb"),
        (2, "set-tier", "group", "5"),
        (2, "stats", "--max-dead", "-1"),
        (4, "stats", "--max-dead", "0"),
    ]:
        assert exit_code(*words) == code, words
    assert helper.queue.explain("--queue").state == "paused"
    assert "Traceback" not in capsys.readouterr().err


def test_redis_that_does_not_answer_is_exit_code_3_with_a_traceback_only_when_asked_for(
    settings: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    settings.GROUPQUEUE = {"default": {"CONNECTION": "redis://127.0.0.1:1/0"}}

    assert exit_code("stats", "--json") == 3
    printed, complaint = capsys.readouterr()
    assert printed == ""
    assert "Redis is not available" in complaint
    assert "Traceback" not in complaint
    assert exit_code("stats", "--traceback") == 3
    assert "Traceback" in capsys.readouterr().err


def test_it_ends_quietly_when_its_reader_has_gone(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    reading, writing = os.pipe()
    os.close(reading)
    with os.fdopen(writing, "w") as output:
        monkeypatch.setattr(sys, "stdout", output)

        assert exit_code("watch", "--every", "0.01") == 0  # as of `| head`, which has read enough

    assert capsys.readouterr().err == ""


def test_what_was_not_foreseen_is_exit_code_5_with_its_traceback(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def fail(*_args: object, **_options: object) -> None:
        raise ZeroDivisionError("unforeseen")

    monkeypatch.setattr(Command, "_perform", fail)

    assert exit_code("stats") == 5
    assert "ZeroDivisionError: unforeseen" in capsys.readouterr().err


def test_a_key_of_the_wrong_type_is_exit_code_3_and_harmless(helper: QueueHelper) -> None:
    helper.client.set(f"{helper.queue.prefix}:q:{HOSTILE}", "foreign")

    said = run_cli("peek", HOSTILE)

    assert said.code == 3
    assert said.error.isprintable()


# What is written ---------------------------------------------------------------------------


def hostile_things(helper: QueueHelper) -> None:
    """Have strings that could steer a terminal wherever strangers' strings are shown."""
    helper.dead_letter(HOSTILE, HOSTILE, topic=HOSTILE, reason=HOSTILE)
    helper.publish(HOSTILE, HOSTILE, topic=HOSTILE)
    helper.transport.nack(helper.claim(HOSTILE), 3600, error=HOSTILE)
    helper.publish("leased" + HOSTILE)
    helper.claim(HOSTILE)
    helper.queue.pause("paused" + HOSTILE, HOSTILE)
    publish(HOSTILE, HOSTILE, group="later" + HOSTILE, delay=3600)
    for _ in range(2):
        publish(HOSTILE, HOSTILE, group="wide" + HOSTILE, width=3)
    helper.claim(HOSTILE)
    names = ("name", "host", "pid", "state", "processed", "failed", HOSTILE)
    fields: dict[str, str | int] = dict.fromkeys(names, HOSTILE)
    beat = calls.heartbeat(helper.queue.prefix, HOSTILE, fields, kept_ms=60_000)
    helper.transport.perform(beat)
    helper.client.hincrby(f"{helper.queue.prefix}:stats", HOSTILE, 5)
    helper.client.set(f"{helper.queue.prefix}:lock:astray{HOSTILE}", 1)
    helper.queue.stop(HOSTILE)


LOOKING = [
    ["stats"],
    ["groups"],
    ["groups", "--state", "held", "--all"],
    *(["explain", f"{state}{HOSTILE}"] for state in ("", "leased", "paused", "wide")),
    ["peek", HOSTILE, "--payloads"],
    ["scheduled"],
    ["dead"],
    ["doctor"],
    ["watch", "--count", "1"],
]
CHANGING = [
    ["start"],
    ["rate", "10/m", "--group", HOSTILE],
    ["set-tier", HOSTILE, "3"],
    ["redrive", "--topic", HOSTILE],
    ["redrive", HOSTILE],
    ["drop", "--reason", HOSTILE, "--yes"],
    ["cancel", HOSTILE, "--yes"],
    ["reschedule", HOSTILE, "--delay", "5"],
    ["pause", HOSTILE],
    ["resume", HOSTILE],
    ["release", HOSTILE, "--yes"],
    ["purge", HOSTILE, "--yes"],
    ["skip", HOSTILE, HOSTILE, "--yes"],
]
QUESTIONS = [
    ["purge", HOSTILE],
    ["skip", HOSTILE, HOSTILE],
    ["release", "leased" + HOSTILE],
    ["cancel", HOSTILE],
    *(["drop", f"--{name}", HOSTILE] for name in ("group", "topic", "reason")),
    ["doctor", "--repair"],
]
COMPLAINTS = [
    ["no such verb" + HOSTILE],
    ["explain", HOSTILE, "--queue", HOSTILE],
    ["set-tier", HOSTILE, HOSTILE],
    ["reschedule", HOSTILE, "--eta", HOSTILE],
    ["rate", HOSTILE],
    ["dead", "--since", HOSTILE],
]


def test_strangers_strings_cannot_steer_a_terminal(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    hostile_things(helper)
    for verb in [*LOOKING, *QUESTIONS, *COMPLAINTS, *CHANGING]:
        if verb in CHANGING:
            helper.client.flushdb()
            hostile_things(helper)
        for form in ([], ["--json"]):
            answering(monkeypatch, "n\n")

            said = run_cli(*verb, *form)

            written = f"{said.stdout}\n{said.stderr}\n{said.error}"
            assert all(line.isprintable() for line in written.split("\n")), verb
            assert said.code == 0 or said.error, verb
            assert bool(said.stderr) == (verb in QUESTIONS), verb


def test_json_keeps_strangers_strings_as_they_are(helper: QueueHelper) -> None:
    helper.publish(HOSTILE)

    [view] = run_cli("groups", "--json").document["groups"]

    assert view["group"] == HOSTILE


def test_output_survives_a_terminal_that_knows_ascii_alone(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    helper.publish("grüppe 日本語", HOSTILE, "ünïcode 日本語 🚌", {"a": [1, None]})
    written = io.BytesIO()
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(written, "ascii", errors="strict"))

    assert exit_code("peek", "grüppe 日本語", "--payloads") == 0

    assert b"\\xfcn\\xefcode" in written.getvalue()


def test_columns_stand_straight_whatever_is_in_them() -> None:
    text = table(
        ("name", "count", "note"), [("a", 1, "x"), ("日本語", 12345, "y"), ("e\u0301", 7, "z")]
    )

    assert text.splitlines() == [
        "NAME     COUNT  NOTE",
        "a            1  x",
        "日本語  12,345  y",
        "e\u0301            7  z",
    ]


def test_a_table_without_rows_says_so() -> None:
    assert table(("a",), [], empty="nothing") == "nothing"


def test_lengths_of_time_are_humanised() -> None:
    for seconds, expected in [
        (-1, "0.0 s"),
        (0.46, "0.4 s"),
        (59.9, "59 s"),
        (200, "3 min 20 s"),
        (3600, "1 h 0 min"),
        (90_061, "1 d 1 h"),
        (10**9, "11,574 d 1 h"),
    ]:
        assert humanised(seconds) == expected


def test_what_cannot_be_seen_is_escaped_and_the_rest_is_left_alone() -> None:
    assert printable("grün 日本") == "grün 日本"
    assert printable("a\x1b\u202e\n\udc80") == "a\\x1b\\u202e\\n\\udc80"
