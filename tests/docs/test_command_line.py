"""Check the command reference against the management commands."""

import argparse
import re

from django.core.management import BaseCommand, load_command_class

from groupqueue.management import base
from tests.markdown import DOCS, coded, rows

PAGE = DOCS / "reference/group-queues.md"


def get_actions(name: str) -> list[argparse.Action]:
    return load_command_class("groupqueue", name).create_parser("manage.py", name)._actions


def get_subparsers() -> dict[str, argparse.ArgumentParser]:
    return next(
        action.choices
        for action in get_actions("group_queues")
        if isinstance(action, argparse._SubParsersAction)
    )


def test_all_subcommands_are_documented():
    documented = {name for row in rows(PAGE, "Subcommands") for name in coded(row[0])}

    assert documented == set(get_subparsers())


def test_subcommands_and_options_have_help():
    for name, parser in get_subparsers().items():
        assert parser.description, name
        for action in parser._actions:
            assert action.help or action.metavar in ("GROUP", "ID"), f"{name} {action}"


def test_exit_codes_are_documented():
    codes = {value for name, value in vars(base).items() if name.startswith("EXIT_")}

    assert {int(code) for code, _ in rows(PAGE, "Exit codes")} == codes | {0}


def test_worker_options_and_defaults_are_documented():
    inherited = {action.dest for action in BaseCommand().create_parser("", "")._actions}
    defaults = {
        action.option_strings[0]: action.default or 0
        for action in get_actions("run_group_workers")
        if action.option_strings and action.dest not in inherited
    }
    text = (DOCS / "reference/run-group-workers.md").read_text()
    documented = re.findall(r"`(--(?!help)[\w-]+)`(?:\s+\(default:\s+(\d+))?", text)

    assert {option: int(default or 0) for option, default in documented} == defaults
