"""Check the command reference against the management commands."""

import argparse

from django.core.management import BaseCommand, load_command_class

from groupqueue.management import base
from tests.markdown import DOCS, rows

PAGE = DOCS / "reference/group-queues.md"


def get_actions(name: str) -> list[argparse.Action]:
    return load_command_class("groupqueue", name).create_parser("manage.py", name)._actions


def get_subparsers() -> dict[str, argparse.ArgumentParser]:
    return next(
        action.choices
        for action in get_actions("group_queues")
        if isinstance(action, argparse._SubParsersAction)
    )


def test_subcommands_and_options_have_help():
    for name, parser in get_subparsers().items():
        assert parser.description, name
        for action in parser._actions:
            assert action.help or action.metavar in ("GROUP", "ID"), f"{name} {action}"


def test_exit_codes_are_documented():
    codes = {value for name, value in vars(base).items() if name.startswith("EXIT_")}

    assert {int(code) for code, _ in rows(PAGE, "Exit codes")} == codes | {0}


def test_worker_options_have_help_that_states_their_defaults():
    inherited = {action.dest for action in BaseCommand().create_parser("", "")._actions}
    for action in get_actions("run_group_workers"):
        if action.dest not in inherited:
            assert action.help, action.dest
            assert not action.default or f"(default: {action.default:g})" in action.help
