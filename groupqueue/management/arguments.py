"""How do the words of a command line become numbers, moments and selections of dead letters?"""

from __future__ import annotations

import argparse
import datetime
from collections.abc import Callable
from typing import TypeVar

from django.core.management.base import CommandError, CommandParser
from django.utils import timezone
from django.utils.dateparse import parse_date, parse_datetime

from groupqueue.core.calls import MAX_GROUPS_LISTED_PER_CALL
from groupqueue.core.inspection.details import LetterFilter
from groupqueue.core.operations.halted_groups import HaltFilter
from groupqueue.core.rates import parse_rate
from groupqueue.core.validators import parse_duration
from groupqueue.exceptions import InvalidArgument
from groupqueue.management.base import EXIT_USAGE, Options

N = TypeVar("N", int, float)


def number(
    convert: Callable[[str], N], demand: str, low: float, high: float = 1e9
) -> Callable[[str], N]:
    """Return the parser of an option; its error names the value given and what is demanded."""

    def parse(text: str) -> N:
        try:
            value = convert(text)
        except ValueError:
            value = None
        if value is not None and low <= value <= high:  # NaN fails both
            return value
        raise argparse.ArgumentTypeError(f"{text!r} is not {demand}")

    return parse


count = number(int, "a whole number of 1 or more", 1)
whole = number(int, "a whole number of 0 or more", 0)
seconds = number(float, "a number of seconds", 0)
interval = number(float, "a number of seconds from 0.01 up", 0.01)
speed = number(float, "a number from 0.001 to 1000000", 0.001, 10**6)
tier = number(int, "a tier from 0 to 4", 0, 4)


def rate(text: str) -> str:
    """Return the text if it is a rate, "none" or "default"; else raise ArgumentTypeError."""
    if text not in ("none", "default"):
        try:
            parse_rate(text)
        except InvalidArgument as error:
            raise argparse.ArgumentTypeError(str(error)) from error
    return text


def moment(text: str) -> datetime.datetime:
    """Return an aware moment from ISO 8601, or from how long ago it was: 90s, 15m, 2h or 7d.

    A moment without a time zone is in the current one.
    """
    if (ago := parse_duration(text)) is not None:
        try:
            return timezone.now() - datetime.timedelta(seconds=ago)
        except OverflowError:
            raise argparse.ArgumentTypeError(f"{text!r} is too long ago") from None
    if found := _iso_moment(text):
        return found
    raise argparse.ArgumentTypeError(f"{text!r} is neither a time such as 2026-01-31T09:30 nor 2h")


def moment_to_come(text: str) -> datetime.datetime:
    """Return an aware moment from ISO 8601; without a time zone it is in the current one."""
    if found := _iso_moment(text):
        return found
    raise argparse.ArgumentTypeError(f"{text!r} is no time such as 2026-01-31T09:30")


def length(text: str) -> float:
    """Return a length of time in seconds, from a number of seconds or from 90s, 15m, 2h or 7d."""
    found = parse_duration(text)
    return _plain_length(text) if found is None else found


_plain_length = number(float, "a number of seconds, nor a length of time such as 90s or 2h", 0)


def _iso_moment(text: str) -> datetime.datetime | None:
    try:
        found = parse_datetime(text)
        if found is None and (day := parse_date(text)):
            found = datetime.datetime.combine(day, datetime.time())
    except ValueError:
        found = None
    return timezone.make_aware(found) if found and found.tzinfo is None else found


def refuse_lost_values(options: Options) -> None:
    """Raise CommandError for an option whose value was `--`.

    Before Python 3.13, argparse takes `--` for the end of the options even in `--why=--`. The
    option's value is then an empty list.
    """
    for name, value in options.items():
        if value == [] and name not in _TAKING_LISTS:
            raise CommandError(
                f"argument {name.replace('_', '-')}: expected one argument, which may not be --",
                returncode=EXIT_USAGE,
            )


def refuse_wrong_values(parser: CommandParser, options: Options) -> None:
    """Raise CommandError for what no command line could say.

    `call_command` takes options as Python values, and shows them to no parser.
    """
    for action in parser._actions:
        value = options.get(action.dest)
        try:
            if callable(action.type) and value is not None:
                action.type(str(value))
            elif action.const is True and not isinstance(value, bool):
                raise argparse.ArgumentTypeError(f"{value!r} is not True or False")
        except (argparse.ArgumentTypeError, ValueError) as error:
            name = action.option_strings[-1]
            raise CommandError(f"argument {name}: {error}", returncode=EXIT_USAGE) from error


_TAKING_LISTS = ("queues", "entries")


def refuse_empty_values(options: Options) -> None:
    """Raise CommandError for an option that was given without a text.

    It comes from a script's variable that is not set: `drop --error "$ERROR" --yes` would throw all
    dead letters away, and `--queue "$QUEUE"` mean the default queue.
    """
    for name, value in options.items():
        if value == "" and name != "why":
            raise CommandError(
                f"argument {name.replace('_', '-')}: it is empty", returncode=EXIT_USAGE
            )


def add_group(parser: CommandParser) -> None:
    """Add the argument for a verb's group."""
    parser.add_argument("group", metavar="GROUP")


def add_limit(parser: CommandParser, what: str) -> None:
    """Add the option for how much of a list is shown."""
    most = MAX_GROUPS_LISTED_PER_CALL
    limit = number(int, f"a number from 1 to {most}", 1, most)
    parser.add_argument("--limit", type=limit, default=20, help=what)


def add_dead_letter_filters(parser: CommandParser) -> None:
    """Add the options that select dead letters."""
    parser.add_argument("--group", help="dead letters of this group")
    parser.add_argument("--topic", help="dead letters of this topic")
    parser.add_argument("--reason", help="dead letters set aside for this reason")
    parser.add_argument("--error", metavar="TEXT", help="dead letters with this in their error")
    parser.add_argument(
        "--since", type=moment, metavar="TIME", help="set aside at or after: ISO 8601, or 2h (ago)"
    )
    parser.add_argument("--until", type=moment, metavar="TIME", help="set aside before")


def add_dead_letter_selection(parser: CommandParser) -> None:
    """Add the arguments for the dead letters to change; for all of them there is --all."""
    parser.add_argument("entries", nargs="*", metavar="ENTRY", help="dead letters by entry id")
    parser.add_argument("--all", action="store_true", help="every dead letter of the queue")
    parser.add_argument(
        "--upto",
        metavar="ENTRIES",
        help="no later than an entry id of each shard, as redrive prints",
    )
    add_dead_letter_filters(parser)


def add_halted_selection(parser: CommandParser) -> None:
    """Add the arguments for one group to resume, or for all halted ones that are selected."""
    parser.add_argument("group", metavar="GROUP", nargs="?", help="this group, paused or halted")
    parser.add_argument("--all", action="store_true", help="every halted group of the queue")
    parser.add_argument("--error", metavar="TEXT", help="halted groups with this in their error")
    parser.add_argument("--reason", help="halted for this reason, such as max_attempts")
    parser.add_argument("--topic", help="halted by a message of this topic")
    parser.add_argument(
        "--since", type=moment, metavar="TIME", help="halted at or after: ISO 8601, or 2h (ago)"
    )
    add_speed(parser, "let so many groups go on a second, at most")


def add_speed(parser: CommandParser, help_text: str) -> None:
    """Add the option for how many a second there may be."""
    parser.add_argument("--per-second", type=speed, metavar="N", help=help_text)


def halted_selection(options: Options) -> HaltFilter:
    """Return the halted groups to resume; raise CommandError if neither options nor --all say."""
    wanted = HaltFilter(**{name: options[name] for name in _HALT_FILTERS})
    if (wanted == HaltFilter()) != options["all"]:
        text = "say which groups: GROUP, --error, --reason, --topic, --since or --all"
        if options["all"]:
            text = "--all means every halted group: leave it out to select some"
        raise CommandError(text, returncode=EXIT_USAGE)
    return wanted


def refuse_halted_selection(options: Options) -> None:
    """Raise CommandError for options that select halted groups beside the one that is named."""
    for name in ("all", *_HALT_FILTERS, "per_second", "background"):
        if options[name]:
            raise CommandError(
                f"--{name.replace('_', '-')} is for many groups: leave it or GROUP out",
                returncode=EXIT_USAGE,
            )


_HALT_FILTERS = ("error", "reason", "topic", "since")


def halts_in_words(wanted: HaltFilter) -> str:
    """Describe the selected halted groups, for a question."""
    parts = [
        f"{name} {value!r}"
        for name in ("error", "reason", "topic")
        if (value := getattr(wanted, name)) is not None
    ]
    if wanted.since:
        parts.append(f"since {wanted.since.isoformat()}")
    return ", ".join(parts) or "all"


def dead_letter_filter(options: Options) -> LetterFilter:
    """Return the dead letters that the options select."""
    return LetterFilter(
        entries=tuple(options.get("entries", ())),
        group=options["group"],
        topic=options["topic"],
        reason=options["reason"],
        error=options["error"],
        since=options["since"],
        until=options["until"],
        upto=options.get("upto"),
    )


def dead_letter_selection(options: Options) -> LetterFilter:
    """Return the dead letters to change; raise CommandError if neither options nor --all say."""
    wanted = dead_letter_filter(options)
    is_everything = wanted == LetterFilter()
    if is_everything and not options["all"]:
        raise CommandError(
            "say which dead letters: entry ids, --group, --topic, --reason, --error, --since,"
            " --until or --all",
            returncode=EXIT_USAGE,
        )
    if options["all"] and not is_everything:
        raise CommandError(
            "--all means every dead letter: leave it out to select some", returncode=EXIT_USAGE
        )
    return wanted


def selection_in_words(wanted: LetterFilter) -> str:
    """Describe the selected dead letters, for a question."""
    parts = [f"{len(set(wanted.entries))} by entry id"] if wanted.entries else []
    for name in ("group", "topic", "reason", "error"):
        if value := getattr(wanted, name):
            parts.append(f"{name} {value!r}")
    if wanted.since:
        parts.append(f"since {wanted.since.isoformat()}")
    if wanted.until:
        parts.append(f"until {wanted.until.isoformat()}")
    if wanted.upto:
        parts.append(f"up to {wanted.upto}")
    return ", ".join(parts) or "all"
