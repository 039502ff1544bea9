"""Tests for confirmation prompts, exit codes and terminal output."""

from __future__ import annotations

import io
import os
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from groupqueue import publish
from groupqueue.common.time_formats import format_duration
from groupqueue.core import calls
from groupqueue.management.base import Output
from groupqueue.management.commands.group_queues import SUBCOMMANDS, Command
from groupqueue.management.output import printable, table
from groupqueue.management.worker_banner import format_banner
from groupqueue.worker.options import WorkerOptions
from support.servers import free_port
from tests.management.conftest import QueueHelper, dump_keys, run_cli, type_input

HOSTILE = "evil\x1b[2J\x1b]0;title\x07\x9b31m\r\nall  0\u202e\u2066\u200b\u2028\x00\x08\x7f"


# Confirmation ----------------------------------------------------------------------------


def destructive_commands(helper: QueueHelper) -> list[list[str]]:
    """Set up the queue and return the arguments for each destructive subcommand."""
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


def test_declined_prompt_changes_nothing(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    commands = destructive_commands(helper)
    before = dump_keys(helper)

    for command in commands:
        for answer in ("n\n", "\n", "", "yes please\n", "j\n"):
            type_input(monkeypatch, answer)
            result = run_cli(*command)
            assert (result.code, "Nothing was changed" in result.error) == (1, True), (
                command,
                answer,
            )

    assert dump_keys(helper) == before


def test_action_runs_when_the_prompt_is_confirmed(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    for command, answer in zip(destructive_commands(helper), ["y\n", "YES\n"] * 3, strict=True):
        type_input(monkeypatch, answer)

        result = run_cli(*command, "--json")

        assert (result.code, result.document["outcome"]) == (0, "ok"), command


def test_yes_option_is_required_without_terminal(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    commands = destructive_commands(helper)
    before = dump_keys(helper)

    for stdin in (io.StringIO("y\n"), None):
        monkeypatch.setattr(sys, "stdin", stdin)
        for command in commands:
            result = run_cli(*command)
            assert (result.code, result.stderr) == (2, ""), command
            assert "--yes" in result.error

    assert dump_keys(helper) == before


def test_prompt_shows_count_on_stderr(helper: QueueHelper, monkeypatch: pytest.MonkeyPatch) -> None:
    helper.publish("group", *range(17))
    type_input(monkeypatch, "y\n")

    result = run_cli("purge", "group", "--json")

    assert result.document["messages"] == 17
    assert "17 messages" in result.stderr


# Exit codes ------------------------------------------------------------------------------


def exit_code(*argv: str) -> int:
    """Run a command line as `manage.py` does."""
    try:
        Command().run_from_argv(["manage.py", "group_queues", *argv])
    except SystemExit as error:
        return int(error.code or 0)
    return 0


def test_each_command_outcome_has_the_expected_exit_code(
    helper: QueueHelper, capsys: pytest.CaptureFixture[str]
) -> None:
    helper.publish("group")
    helper.publish("--queue")
    helper.dead_letter("other")

    for code, *argv in [
        (0, "stats"),
        # Django's global options are accepted after the subcommand.
        (0, "stats", "--settings", "tests.settings", "--no-color", "-v", "0", "--traceback"),
        # After --, an argument that looks like an option is a group name.
        (0, "pause", "--", "--queue"),
        (1, "resume", "group"),
        (2, "purge", "group"),
        (2, "no-such-subcommand"),
        (2, "set-tier", "group", "5"),
        (2, "stats", "--max-dead", "-1"),
        (4, "stats", "--max-dead", "0"),
    ]:
        assert exit_code(*argv) == code, argv
    assert helper.queue.explain("--queue").state == "paused"
    assert "Traceback" not in capsys.readouterr().err


@pytest.mark.long
def test_unavailable_redis_causes_exit_code_3(
    settings: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    settings.GROUPQUEUE = {"default": {"CONNECTION": f"redis://127.0.0.1:{free_port()}/0"}}

    assert exit_code("stats", "--json") == 3
    stdout, stderr = capsys.readouterr()
    assert stdout == ""
    assert "Redis is not available" in stderr
    assert "Traceback" not in stderr
    assert exit_code("stats", "--traceback") == 3
    assert "Traceback" in capsys.readouterr().err


def test_broken_pipe_exits_quietly(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    read_fd, write_fd = os.pipe()
    os.close(read_fd)
    with os.fdopen(write_fd, "w") as output:
        monkeypatch.setattr(sys, "stdout", output)

        assert exit_code("watch", "--every", "0.01") == 0  # Simulate piping the output to `head`.

    assert capsys.readouterr().err == ""


def test_unexpected_error_causes_exit_code_5(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def fail(*_args: object, **_options: object) -> None:
        raise ZeroDivisionError("unexpected")

    monkeypatch.setattr(Command, "_run_subcommand", fail)

    assert exit_code("stats") == 5
    assert "ZeroDivisionError: unexpected" in capsys.readouterr().err


def test_wrong_key_type_causes_exit_code_3(helper: QueueHelper) -> None:
    helper.client.set(f"{helper.queue.prefix}:q:{HOSTILE}", "foreign")

    result = run_cli("peek", HOSTILE)

    assert result.code == 3
    assert result.error.isprintable()


# Output ------------------------------------------------------------------------------------


def store_hostile_data(helper: QueueHelper) -> None:
    """Store terminal control sequences in every field that the CLI displays."""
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
    heartbeat = calls.worker.heartbeat(helper.queue.prefix, HOSTILE, fields, retention_ms=60_000)
    helper.transport.perform(heartbeat)
    helper.client.hincrby(f"{helper.queue.prefix}:stats", HOSTILE, 5)
    helper.client.set(f"{helper.queue.prefix}:lock:astray{HOSTILE}", 1)
    helper.queue.stop(HOSTILE)


READ_COMMANDS = [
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
WRITE_COMMANDS = [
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
    ["retry", HOSTILE],
    ["release", "leased" + HOSTILE, "--yes"],
    ["release", HOSTILE, "--yes"],
    ["purge", HOSTILE, "--yes"],
    ["skip", HOSTILE, HOSTILE, "--yes"],
]
PROMPTING_COMMANDS = [
    ["purge", HOSTILE],
    ["skip", HOSTILE, HOSTILE],
    ["release", "leased" + HOSTILE],
    ["cancel", HOSTILE],
    *(["drop", f"--{name}", HOSTILE] for name in ("group", "topic", "reason")),
    ["doctor", "--repair"],
]
INVALID_COMMANDS = [
    ["no such subcommand" + HOSTILE],
    ["explain", HOSTILE, "--queue", HOSTILE],
    ["set-tier", HOSTILE, HOSTILE],
    ["reschedule", HOSTILE, "--eta", HOSTILE],
    ["rate", HOSTILE],
    ["dead", "--since", HOSTILE],
]


def test_control_characters_are_escaped(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    store_hostile_data(helper)
    for subcommand in [*READ_COMMANDS, *PROMPTING_COMMANDS, *INVALID_COMMANDS, *WRITE_COMMANDS]:
        if subcommand in WRITE_COMMANDS:
            helper.client.flushdb()
            store_hostile_data(helper)
        for format_options in ([], ["--json"]):
            type_input(monkeypatch, "n\n")

            result = run_cli(*subcommand, *format_options)

            output = f"{result.stdout}\n{result.stderr}\n{result.error}"
            assert all(line.isprintable() for line in output.split("\n")), subcommand
            assert result.code == 0 or result.error, subcommand
            assert ("[y/N]" in result.stderr) == (subcommand in PROMPTING_COMMANDS), subcommand


def test_control_characters_in_a_file_are_escaped(helper: QueueHelper, tmp_path: Path) -> None:
    path = tmp_path / "orders.csv"
    path.write_text('id,"\x1b[2J\nforged"\n"\x1b[2J\nforged",1\n')

    result = run_cli("publish", "note", "--file", path, "--group", "{id}", "--dry-run")

    assert result.stdout.count("\\x1b[2J\\nforged") == 2
    assert "\x1b" not in result.stdout


def test_output_is_escaped_even_if_a_subcommand_omits_to(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    run_cli("start")  # Build the cached parser from the real subcommands.
    raw = Output(document={}, text=HOSTILE, error=HOSTILE, exit_code=1, warnings=(HOSTILE,))
    careless = replace(SUBCOMMANDS["stop"], handle=lambda *_: raw, get_prompt=lambda *_: HOSTILE)
    monkeypatch.setattr(
        "groupqueue.management.commands.group_queues.SUBCOMMANDS", SUBCOMMANDS | {"stop": careless}
    )
    type_input(monkeypatch, "y\n")

    result = run_cli("stop")

    output = result.stdout + result.stderr + result.error
    assert output.count("evil") == 4
    assert output.replace("\n", "").isprintable()


def test_control_characters_in_the_startup_banner_are_escaped(helper: QueueHelper) -> None:
    banner = format_banner(WorkerOptions(queues=("default",)), {HOSTILE: Mock(where=HOSTILE)})

    [line] = [line for line in banner.split("\n") if "evil" in line]
    assert line.isprintable()


def test_json_preserves_control_characters(helper: QueueHelper) -> None:
    helper.publish(HOSTILE)

    [view] = run_cli("groups", "--json").document["groups"]

    assert view["group"] == HOSTILE


def test_non_ascii_output_is_escaped_on_ascii_terminal(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    helper.publish("grüppe 日本語", HOSTILE, "ünïcode 日本語 🚌", {"a": [1, None]})
    output = io.BytesIO()
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(output, "ascii", errors="strict"))

    assert exit_code("peek", "grüppe 日本語", "--payloads") == 0

    assert b"\\xfcn\\xefcode" in output.getvalue()


def test_table_aligns_wide_characters() -> None:
    text = table(
        ("name", "count", "note"), [("a", 1, "x"), ("日本語", 12345, "y"), ("e\u0301", 7, "z")]
    )

    assert text.splitlines() == [
        "NAME     COUNT  NOTE",
        "a            1  x",
        "日本語  12,345  y",
        "e\u0301            7  z",
    ]


def test_empty_table_shows_placeholder_text() -> None:
    assert table(("a",), [], empty="nothing") == "nothing"


def test_format_duration() -> None:
    for seconds, expected in [
        (-1, "0.0 s"),
        (0.46, "0.4 s"),
        (59.9, "59 s"),
        (200, "3 min 20 s"),
        (3600, "1 h 0 min"),
        (90_061, "1 d 1 h"),
        (10**9, "11,574 d 1 h"),
    ]:
        assert format_duration(seconds) == expected


def test_printable_escapes_only_invisible_characters() -> None:
    assert printable("grün 日本") == "grün 日本"
    assert printable("a\x1b\u202e\n\udc80") == "a\\x1b\\u202e\\n\\udc80"
