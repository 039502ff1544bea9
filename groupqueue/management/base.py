"""Base types and exit codes for the subcommands of `group_queues`."""

from __future__ import annotations

import functools
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any

from django.core.management.base import CommandParser

from groupqueue.core.inspection.partial_reads import SkippedShards
from groupqueue.core.text import printable
from groupqueue.management.output import identifier
from groupqueue.queues import Queue

Options = dict[str, Any]

# Exit codes are part of the public interface.
EXIT_NOT_DONE = 1
EXIT_USAGE = 2
EXIT_UNAVAILABLE = 3
EXIT_EXCEEDED = 4
EXIT_INTERNAL_ERROR = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class Output:
    """The output of a subcommand, as text and as JSON."""

    document: dict[str, Any]
    """Printed with `--json`, together with the queue name."""
    text: str
    error: str = ""
    """The error message for a non-zero exit code."""
    exit_code: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Subcommand:
    """The definition of a subcommand: its arguments, handler and confirmation prompt."""

    name: str
    help: str
    handle: Callable[[Queue, Options], Output]
    add_arguments: Callable[[CommandParser], None] = field(default=lambda _: None)
    get_prompt: Callable[[Queue, Options], str] | None = None
    """Returns the confirmation prompt of a destructive or bulk action. An empty prompt means that
    there is nothing to change, and isn't shown."""
    needs_confirmation: Callable[[Options], bool] = field(default=lambda _: True)
    """Returns whether confirmation is required with the given options."""


def allow_partial(read: Callable[[Queue, Options], Output]) -> Callable[[Queue, Options], Output]:
    """Make a read-only subcommand skip unavailable shards and mark its output as partial."""

    @functools.wraps(read)
    def wrapper(queue: Queue, options: Options) -> Output:
        view = queue.partial()
        result = read(view, options)
        if not view.skipped:
            return result
        warning = describe_skipped(view.skipped)
        return replace(
            result,
            document=result.document
            | {"partial": True, "unavailable_shards": sorted(view.skipped)},
            text=f"{warning}\n\n{result.text}",
            error="; ".join(filter(None, (warning, result.error))),
            exit_code=EXIT_UNAVAILABLE,
        )

    return wrapper


def describe_skipped(skipped: SkippedShards) -> str:
    """Return a line that names the shards missing from a result, and the first error."""
    numbers = ", ".join(map(str, sorted(skipped)))
    return printable(f"partial result; unavailable shards: {numbers} ({skipped[min(skipped)]})")


def answered(outcome: str, details: dict[str, Any], **texts: str) -> Output:
    """Return the answer for an outcome; `texts` has the text for each possible one."""
    shown = {
        name: identifier(value) if isinstance(value, str) else value
        for name, value in details.items()
    }
    text = texts[outcome.replace(" ", "_")].format(**shown)
    is_done = outcome == "ok"
    return Output(
        document={"done": is_done, "outcome": outcome, **details},
        text=text if is_done else "",
        error="" if is_done else text,
        exit_code=0 if is_done else EXIT_NOT_DONE,
    )
