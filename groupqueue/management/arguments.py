"""Argument types, shared options and their validation."""

from __future__ import annotations

import argparse
import copy
import datetime
from collections.abc import Callable
from typing import TypeVar

from django.core.management.base import CommandError, CommandParser
from django.utils import timezone
from django.utils.dateparse import parse_date, parse_datetime

from groupqueue.common.compat import RENAMES, describe_conflict, get_old_name
from groupqueue.common.durations import parse_duration
from groupqueue.core.calls.inspection import MAX_GROUPS_LISTED_PER_CALL
from groupqueue.core.identifiers import normalize_id, normalize_message
from groupqueue.core.inspection.dead_letters import DeadLetterFilter
from groupqueue.core.inspection.halted_group_finder import HaltFilter
from groupqueue.core.rate_limits import parse_rate
from groupqueue.exceptions import InvalidArgument
from groupqueue.management.base import EXIT_USAGE, Options

N = TypeVar("N", int, float)


def number(
    convert: Callable[[str], N], expected: str, low: float, high: float = 1e9
) -> Callable[[str], N]:
    """Return an argparse type for a number in a range. `expected` is used in the error message."""

    def parse(text: str) -> N:
        try:
            value = convert(text)
        except ValueError:
            value = None
        if value is not None and low <= value <= high:  # Also rejects NaN.
            return value
        raise argparse.ArgumentTypeError(f"must be {expected}, got {text!r}")

    return parse


def duration_between(low: float, high: int = 10**9) -> Callable[[str], float]:
    """Return an argparse type for a number of seconds or a duration such as 15m."""

    def convert(text: str) -> float:
        value = parse_duration(text)
        return float(text) if value is None else value

    expected = f"a number of seconds from {low} to {high}, or a duration such as 90s or 2h"
    return number(convert, expected, low, high)


positive_int = number(int, "a positive integer", 1)
non_negative_int = number(int, "a non-negative integer", 0)
duration = seconds = duration_between(0)
interval = duration_between(0.01)
per_second = number(float, "a number from 0.001 to 1000000", 0.001, 10**6)
tier = number(int, "a tier from 0 to 4", 0, 4)


def rate(text: str) -> str:
    """Validate a rate limit, which may also be "none" or "default"."""
    if text not in ("none", "default"):
        try:
            parse_rate(text)
        except InvalidArgument as error:
            raise argparse.ArgumentTypeError(str(error)) from error
    return text


def time_or_age(text: str) -> datetime.datetime:
    """Parse an ISO 8601 time, or an age such as 90s, 15m, 2h or 7d.

    Naive times are interpreted in the current time zone.
    """
    if (age := parse_duration(text)) is not None:
        try:
            return datetime.datetime.now(datetime.UTC) - datetime.timedelta(seconds=age)
        except OverflowError:
            raise argparse.ArgumentTypeError(f"{text!r} is too far in the past") from None
    if value := _parse_iso_time(text):
        return value
    raise argparse.ArgumentTypeError(
        f"must be a time such as 2026-01-31T09:30 or an age such as 2h, got {text!r}"
    )


def iso_time(text: str) -> datetime.datetime:
    """Parse an ISO 8601 time. Naive times are interpreted in the current time zone."""
    if value := _parse_iso_time(text):
        return value
    raise argparse.ArgumentTypeError(f"must be a time such as 2026-01-31T09:30, got {text!r}")


def _parse_iso_time(text: str) -> datetime.datetime | None:
    try:
        value = parse_datetime(text)
        if value is None and (day := parse_date(text)):
            value = datetime.datetime.combine(day, datetime.time())
    except ValueError:
        value = None
    return timezone.make_aware(value) if value and value.tzinfo is None else value


def reject_double_dash_values(options: Options) -> None:
    """Raise CommandError for an option whose value was `--`.

    Before Python 3.13, argparse treats `--` as the end of the options even in `--comment=--`, and
    sets the option to an empty list.
    """
    for name, value in options.items():
        if value == [] and name not in _LIST_OPTIONS:
            raise CommandError(
                f"argument {name.replace('_', '-')}: expected one argument ('--' is not allowed)",
                returncode=EXIT_USAGE,
            )


def validate_option_types(parser: CommandParser, options: Options) -> None:
    """Apply the parser's type conversions in place. Raise CommandError for invalid values.

    Keyword arguments to `call_command()` bypass the parser.
    """
    for action in parser._actions:
        value = options.get(action.dest)
        try:
            if callable(action.type) and value is not None:
                if isinstance(value, datetime.timedelta):
                    value = f"{value.total_seconds():f}s"
                options[action.dest] = action.type(str(value))
            elif action.const is True and not isinstance(value, bool):
                raise argparse.ArgumentTypeError(f"must be True or False, got {value!r}")
        except (argparse.ArgumentTypeError, ValueError) as error:
            name = action.option_strings[-1]
            raise CommandError(f"argument {name}: {error}", returncode=EXIT_USAGE) from error


_LIST_OPTIONS = ("queues", "entries")


def reject_empty_values(options: Options) -> None:
    """Raise CommandError for an option whose value is an empty string.

    This usually means an unset shell variable. Otherwise `drop --error "$ERROR" --yes` would delete
    all dead letters, and `--queue "$QUEUE"` would select the default queue.
    """
    for name, value in options.items():
        if value == "" and name != "comment":
            raise CommandError(
                f"argument {name.replace('_', '-')}: must not be empty", returncode=EXIT_USAGE
            )


def normalize_ids(options: Options) -> None:
    """Accept ids in the form that a `UUIDField` gives them."""
    if options.get("id"):
        group, options["id"] = normalize_message(options.get("group") or "", options["id"])
        if group:
            options["group"] = group
    if options.get("ids"):
        options["ids"] = list(map(normalize_id, options["ids"]))


def add_old_options(parser: CommandParser) -> None:
    """Add the old names of a parser's options, hidden from the help."""
    for old, new in RENAMES["group_queues"].items():
        if current := parser._option_string_actions.get(new):
            action = copy.copy(current)
            action.option_strings, action.dest = [old], _get_dest(old)
            action.default = action.help = argparse.SUPPRESS
            if current.choices:
                action.choices = [get_old_name(new, choice) for choice in current.choices]
            # The new name would make the abbreviations that both names share ambiguous.
            options = parser._option_string_actions
            for prefix in (old[:length] for length in range(3, len(old))):
                if [option for option in options if option.startswith(prefix)] == [new]:
                    options[prefix] = action
            parser._add_action(action)


def rename_old_options(options: Options) -> None:
    """Move the values of old options to their current names. Raise CommandError if both are set."""
    for old, new in RENAMES["group_queues"].items():
        if (value := options.pop(_get_dest(old), None)) is None:
            continue
        if options.get(_get_dest(new)):
            raise CommandError(describe_conflict(old, new), returncode=EXIT_USAGE)
        options[_get_dest(new)] = RENAMES.get(new, {}).get(str(value), value)


def _get_dest(option: str) -> str:
    return option.removeprefix("--").replace("-", "_")


def add_group(parser: CommandParser) -> None:
    """Add the GROUP argument."""
    parser.add_argument("group", metavar="GROUP", help="Name of the group.")


def add_topic(parser: CommandParser) -> None:
    """Add the TOPIC argument."""
    parser.add_argument("topic", metavar="TOPIC", help="A topic, or a task's dotted path.")


def add_start(parser: CommandParser, item: str) -> None:
    """Add the --start option. `item` is the noun to use in the help text."""
    parser.add_argument(
        "--start",
        type=non_negative_int,
        default=0,
        help=f"Index of the first {item} to show (default: 0).",
    )


def add_limit(parser: CommandParser, items: str) -> None:
    """Add the --limit option. `items` is the plural noun to use in the help text."""
    maximum = MAX_GROUPS_LISTED_PER_CALL
    parser.add_argument(
        "--limit",
        type=number(int, f"an integer from 1 to {maximum}", 1, maximum),
        default=20,
        help=f"Number of {items} to show, up to {maximum} (default: 20).",
    )


def add_dead_letter_filters(parser: CommandParser) -> None:
    """Add the options that select dead letters."""
    parser.add_argument("--group", help="Select dead letters from this group.")
    parser.add_argument("--topic", help="Select dead letters with this topic or task path.")
    parser.add_argument("--reason", help="Select dead letters by reason, such as max_attempts.")
    parser.add_argument(
        "--error", metavar="TEXT", help="Select dead letters whose error contains TEXT."
    )
    parser.add_argument(
        "--since",
        type=time_or_age,
        metavar="TIME",
        help="Select messages dead-lettered at or after TIME (ISO 8601, or an age such as 2h).",
    )
    parser.add_argument(
        "--until",
        type=time_or_age,
        metavar="TIME",
        help="Select messages dead-lettered before TIME.",
    )


def add_dead_letter_selection(parser: CommandParser) -> None:
    """Add the arguments that select dead letters to redrive or delete."""
    parser.add_argument("entries", nargs="*", metavar="ENTRY", help="Entry ids of dead letters.")
    parser.add_argument(
        "--all",
        action="store_true",
        help="Select all dead letters in the queue, including messages that were skipped.",
    )
    parser.add_argument(
        "--cutoff",
        metavar="ENTRIES",
        help="Select dead letters up to and including this entry id (give one id per shard). The"
        " redrive subcommand prints the value to use.",
    )
    add_dead_letter_filters(parser)


def add_halted_selection(parser: CommandParser) -> None:
    """Add the arguments that select the groups to resume, by name or by filter."""
    parser.add_argument(
        "group", metavar="GROUP", nargs="?", help="Name of the paused or halted group to resume."
    )
    parser.add_argument("--all", action="store_true", help="Select all halted groups in the queue.")
    parser.add_argument(
        "--error", metavar="TEXT", help="Select halted groups whose error contains TEXT."
    )
    parser.add_argument(
        "--origin",
        help="Select halted groups by their error's origin (exception class and source location),"
        " as shown by the errors subcommand.",
    )
    parser.add_argument("--reason", help="Select halted groups by reason, such as max_attempts.")
    parser.add_argument(
        "--topic", help="Select groups halted by a message with this topic or task path."
    )
    parser.add_argument(
        "--since",
        type=time_or_age,
        metavar="TIME",
        help="Select groups halted at or after TIME (ISO 8601, or an age such as 2h).",
    )
    add_per_second(parser, "Resume at most N groups per second.")


def add_per_second(parser: CommandParser, help_text: str) -> None:
    """Add the --per-second option."""
    parser.add_argument("--per-second", type=per_second, metavar="N", help=help_text)


def add_background(parser: CommandParser) -> None:
    """Add the --background option."""
    parser.add_argument(
        "--background",
        action="store_true",
        help="Submit a bulk job for a worker to run, and exit without waiting for it to finish.",
    )


def get_halted_selection(options: Options) -> HaltFilter:
    """Build a filter for halted groups. Either --all or a filter option is required."""
    selection = HaltFilter(**{name: options[name] for name in _HALT_FILTERS})
    if (selection == HaltFilter()) != options["all"]:
        text = "Select groups with GROUP, --error, --origin, --reason, --topic, --since or --all."
        if options["all"]:
            text = "--all cannot be combined with filters."
        raise CommandError(text, returncode=EXIT_USAGE)
    return selection


def reject_bulk_options(options: Options) -> None:
    """Raise CommandError if bulk options are combined with GROUP."""
    for name in ("all", *_HALT_FILTERS, "per_second", "background"):
        if options[name]:
            raise CommandError(
                f"--{name.replace('_', '-')} cannot be combined with GROUP.",
                returncode=EXIT_USAGE,
            )


_HALT_FILTERS = ("error", "origin", "reason", "topic", "since")


def get_dead_letter_filter(options: Options) -> DeadLetterFilter:
    """Build a dead letter filter from the options."""
    return DeadLetterFilter(
        entries=tuple(options.get("entries", ())),
        group=options["group"],
        topic=options["topic"],
        reason=options["reason"],
        error=options["error"],
        since=options["since"],
        until=options["until"],
        cutoff=options.get("cutoff"),
    )


def get_dead_letter_selection(options: Options) -> DeadLetterFilter:
    """Build a dead letter filter. Either --all or a filter option is required."""
    selection = get_dead_letter_filter(options)
    is_unfiltered = selection == DeadLetterFilter()
    if is_unfiltered and not options["all"]:
        raise CommandError(
            "Specify the dead letters with entry ids, --group, --topic, --reason, --error, --since,"
            " --until or --all.",
            returncode=EXIT_USAGE,
        )
    if options["all"] and not is_unfiltered:
        raise CommandError(
            "--all cannot be combined with filters or entry ids.", returncode=EXIT_USAGE
        )
    return selection
