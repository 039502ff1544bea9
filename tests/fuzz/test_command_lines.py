"""Fuzz tests: every command line must end with a documented exit code and no traceback."""

from __future__ import annotations

import datetime
import io
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from groupqueue import publish
from groupqueue.management.base import EXIT_EXCEEDED, EXIT_NOT_DONE, EXIT_UNAVAILABLE, EXIT_USAGE
from groupqueue.management.commands import group_queues, run_group_workers
from groupqueue.queues import get_queue
from tests.fuzz.strategies import FUZZ_TIMES, SHELL_ARGUMENTS, fuzz_timeout, fuzzed
from tests.management.conftest import QueueHelper

pytestmark = fuzz_timeout

SUBCOMMANDS = (*group_queues.SUBCOMMANDS, group_queues.DOCTOR, group_queues.WATCH)
# Django options that import arbitrary code or request a traceback.
EXCLUDED_OPTIONS = ("--settings", "--pythonpath", "--traceback")
# Django options that don't exercise any queue code.
GENERIC_OPTIONS = ("-h", "--help", "-v", "--verbosity", "--no-color", "--force-color", "--version")
NUMBERS = st.one_of(
    st.integers(-2, 10).map(str),
    st.integers().map(str),
    st.floats().map(str),
    st.sampled_from(["1e9", "1e999", "-0", "0x10", "1_000", "١٢", "९", " 7 ", "+5", "2.", "NaN"]),
)
TIMESTAMPS = st.one_of(
    st.datetimes(timezones=st.none() | st.timezones()).map(str),
    st.datetimes(timezones=st.timezones()).map(lambda value: value.isoformat()),
    st.dates().map(str),
    st.dates(max_value=datetime.date(1970, 1, 2)).map(str),
    st.from_regex(r"\A\d{1,12}(\.\d{1,3})?[smhdw]\Z"),
    st.sampled_from(
        ["0001-01-01", "0001-01-01T00:00+14:00", "9999-12-31T23:59:59-14:00", "2026-02-30", "24:00"]
    ),
)
RATES = st.one_of(
    st.sampled_from(["none", "default"]),
    st.from_regex(r"\A\d{0,12}/\d{0,12}[smhd]?(:\d{1,12})?\Z"),
)
VALUES = st.one_of(
    SHELL_ARGUMENTS, NUMBERS, TIMESTAMPS, RATES, st.sampled_from(["g", "held", "error", "-"])
)
# Plausible values for each option.
OPTION_VALUES = {
    "--queue": st.just("default"),
    **dict.fromkeys(["--since", "--until", "--eta"], TIMESTAMPS),
    **dict.fromkeys(["--start", "--limit", "--token", "--max-dead", "--max-halted"], NUMBERS),
    **dict.fromkeys(["--max-lag", "--every", "--count", "--max-messages"], NUMBERS),
    **dict.fromkeys(["--delay", "--visibility", "--max-seconds", "--shutdown-timeout"], NUMBERS),
    **dict.fromkeys(["--priority-share", "--high-ratio", "--priority-threshold"], NUMBERS),
    **dict.fromkeys(["--min-priority", "--processes", "--concurrency", "--batch"], NUMBERS),
}
# Without these arguments, almost every generated command line would be incomplete.
REQUIRED_ARGUMENTS = {
    "cancel": ["0" * 32, "--yes"],
    "drop": ["--yes"],
    "explain": ["g"],
    "pause": ["g"],
    "peek": ["g"],
    "purge": ["g", "--yes"],
    "rate": ["10/m"],
    "release": ["g", "--yes"],
    "reschedule": ["0" * 32],
    "reshard": ["--to", "2", "--yes"],
    "resume": ["halted"],
    "set-tier": ["g", "3"],
    "skip": ["g", "0" * 32, "--yes"],
    "stop": ["--yes"],
}


class Result(NamedTuple):
    """A command's exit code and output."""

    code: int
    out: str
    err: str


def run(command: Any, name: str, args: list[str]) -> Result:
    """Run a command in this process as `manage.py` does, without a terminal."""
    with capture_output() as (out, err):
        try:
            command().run_from_argv(["manage.py", name, *args])
        except SystemExit as error:
            code = error.code
        else:
            code = 0
    return Result(0 if code is None else int(code), out.getvalue(), err.getvalue())


@contextmanager
def capture_output() -> Iterator[tuple[io.StringIO, io.StringIO]]:
    """Capture stdout and stderr, and restore the environment and sys.path afterwards."""
    saved = sys.stdin, sys.stdout, sys.stderr, os.environ.copy(), sys.path.copy()
    sys.stdin, sys.stdout, sys.stderr = io.StringIO("n\n"), io.StringIO(), io.StringIO()
    try:
        yield sys.stdout, sys.stderr
    finally:
        sys.stdin, sys.stdout, sys.stderr, environment, sys.path[:] = saved
        os.environ.clear()
        os.environ.update(environment)


def get_options(command: Any, name: str, subcommand: str = "") -> dict[str, bool]:
    """Return a dict that says whether each option of a command or subcommand takes a value."""
    parser = command().create_parser("manage.py", name)
    if subcommand:
        [subparsers] = [action for action in parser._actions if action.dest == "verb"]
        parser = subparsers.choices[subcommand]
    return {
        option: action.nargs != 0
        for action in parser._actions
        for option in action.option_strings
        if option not in EXCLUDED_OPTIONS
    }


def command_lines(
    options: dict[str, bool], required: Sequence[str] = ()
) -> st.SearchStrategy[list[str]]:
    """Return a strategy that mixes well-formed and arbitrary command lines."""
    names = st.sampled_from(sorted(options))
    well_formed = st.sampled_from(sorted(options.keys() - GENERIC_OPTIONS)).flatmap(
        lambda name: st.tuples(
            st.just(name), *([OPTION_VALUES.get(name, SHELL_ARGUMENTS)] * options[name])
        )
    )
    with_value = st.tuples(names, VALUES)
    anything = st.one_of(
        VALUES.map(lambda arg: [arg]),
        names.map(lambda name: [name]),
        with_value.map(list),
        with_value.map("=".join).map(lambda arg: [arg]),
        st.just(["--"]),
    )
    lines = st.lists(well_formed, max_size=3).map(lambda parts: [list(required), *map(list, parts)])
    return (lines | st.lists(anything, max_size=5)).map(
        lambda parts: [arg for part in parts for arg in part]
    )


def populate_queue(helper: QueueHelper) -> None:
    """Create data for every subcommand to act on."""
    helper.client.flushdb()
    helper.halt("halted")
    helper.dead_letter("dead")
    helper.publish("g", 1, 2, 3)
    publish("note", 1, group="later", delay=3600)


def fuzz_subcommand(subcommand: str) -> set[int]:
    """Run a subcommand with random arguments and return the exit codes seen."""
    codes = set()

    @given(
        command_lines(
            get_options(group_queues.Command, "group_queues", subcommand),
            REQUIRED_ARGUMENTS.get(subcommand, ()),
        )
    )
    @fuzzed(30)
    def check(args: list[str]) -> None:
        if subcommand == "watch":
            # Stop after one iteration. The last --count takes precedence.
            args = [*(arg for arg in args if arg != "--"), "--count=1"]
        result = run(group_queues.Command, "group_queues", [subcommand, *args])
        codes.add(result.code)
        assert result.code in (0, EXIT_NOT_DONE, EXIT_USAGE, EXIT_EXCEEDED), result.err
        assert "Traceback" not in result.err
        # Only argparse, which writes to stderr, may echo control characters.
        assert all(line.isprintable() for line in result.out.split("\n"))

    check()
    return codes


@pytest.mark.long
def test_subcommands_exit_with_documented_codes(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_queues.Command, "sleep", staticmethod(lambda _: None))
    codes = set()

    for subcommand in SUBCOMMANDS if FUZZ_TIMES else SUBCOMMANDS[::3]:
        populate_queue(helper)
        codes |= fuzz_subcommand(subcommand)
        if subcommand == "reshard":  # The audit needs the shard count that the settings name.
            result = run(group_queues.Command, "group_queues", ["reshard", "--to", "1", "--yes"])
            assert result.code == 0, result.err
        assert get_queue().check_integrity().faults == (), subcommand

    # Check that some of the generated command lines were valid.
    assert codes >= {0, EXIT_NOT_DONE, EXIT_USAGE}


@given(
    command_lines(
        dict.fromkeys(["--queue", "--json", "stats", "doctor", "no-such-command", "-h"], True)
    )
)
@fuzzed(50)
def test_top_level_command_exits_with_a_documented_code_for_any_arguments(args: list[str]) -> None:
    result = run(group_queues.Command, "group_queues", args)

    assert result.code in (0, EXIT_NOT_DONE, EXIT_USAGE, EXIT_UNAVAILABLE, EXIT_EXCEEDED)
    assert "Traceback" not in result.err


def test_worker_starts_or_reports_error(monkeypatch: pytest.MonkeyPatch) -> None:
    started: list[Any] = []

    def fake_run(_: Any, options: Any, **__: Any) -> None:
        started.append(options)

    monkeypatch.setattr(run_group_workers.Command, "_run", fake_run)
    monkeypatch.setattr(run_group_workers.Command, "requires_system_checks", [])

    options = get_options(run_group_workers.Command, "run_group_workers")

    @given(command_lines(options, ["default"]))
    @fuzzed(100)
    def check(args: list[str]) -> None:
        result = run(run_group_workers.Command, "run_group_workers", args)
        assert result.code in (0, 1, 2)
        assert "Traceback" not in result.err
        if started:
            # Options are passed to child processes as JSON.
            options = started.pop()
            assert type(options).from_json(options.to_json()) == options

    check()
