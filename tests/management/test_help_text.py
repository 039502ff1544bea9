"""Tests for the `--help` output of `group_queues`."""

from __future__ import annotations

import re
import shlex

import pytest

from groupqueue.management.commands.group_queues import DOCTOR, SUBCOMMANDS, WATCH, Command
from groupqueue.management.help_text import COMMON, EXAMPLES
from tests.management.conftest import COMMAND


def test_every_subcommand_is_listed_once() -> None:
    text = COMMAND.create_parser("manage.py", "group_queues").format_help()

    listed = re.findall(r"(?m)^ +([a-z][a-z-]+)  +\w", text)

    assert sorted(listed) == sorted([*SUBCOMMANDS, DOCTOR, WATCH])
    assert listed[: len(COMMON)] == list(COMMON)
    assert "manage.py group_queues explain order-17" in text


@pytest.mark.parametrize("options", [[], ["--no-color"]])
def test_bare_command_prints_the_help(
    options: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as exit_info:
        Command().run_from_argv(["manage.py", "group_queues", *options])

    assert exit_info.value.code == 2
    assert "manage.py group_queues explain order-17" in capsys.readouterr().out


def test_printed_examples_are_valid(capsys: pytest.CaptureFixture[str]) -> None:
    parser = COMMAND.create_parser("manage.py", "group_queues")
    for name, examples in EXAMPLES.items():
        with pytest.raises(SystemExit):
            parser.parse_args([name, "--help"])
        lines = re.findall(r"(?m)^  manage.py group_queues (.*)", capsys.readouterr().out)

        assert len(lines) == len(examples)
        for line in lines:
            assert parser.parse_args(shlex.split(line)).verb == name
