"""Tests for the `--help` output of `group_queues`."""

from __future__ import annotations

import re
import shlex

import pytest

from groupqueue.management.commands.group_queues import DOCTOR, SUBCOMMANDS, WATCH
from groupqueue.management.help_text import EXAMPLES
from tests.management.conftest import COMMAND


def test_every_subcommand_is_listed_once() -> None:
    text = COMMAND.create_parser("manage.py", "group_queues").format_help()

    listed = re.findall(r"(?m)^ +([a-z][a-z-]+)  +\w", text)

    assert sorted(listed) == sorted([*SUBCOMMANDS, DOCTOR, WATCH])
    assert "manage.py group_queues explain order-17" in text


def test_printed_examples_are_valid(capsys: pytest.CaptureFixture[str]) -> None:
    parser = COMMAND.create_parser("manage.py", "group_queues")
    for name, examples in EXAMPLES.items():
        with pytest.raises(SystemExit):
            parser.parse_args([name, "--help"])
        lines = re.findall(r"(?m)^  manage.py group_queues (.*)", capsys.readouterr().out)

        assert len(lines) == len(examples)
        for line in lines:
            assert parser.parse_args(shlex.split(line)).verb == name
