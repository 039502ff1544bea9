"""What is a verb of `group_queues`, and what does it return?"""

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

# The exit codes, for scripts; 0: all is well.
EXIT_NOT_DONE = 1
EXIT_USAGE = 2
EXIT_UNAVAILABLE = 3
EXIT_EXCEEDED = 4
EXIT_FAULT = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class Output:
    """The output of a verb, for people and for scripts."""

    document: dict[str, Any]
    """For `--json`; the queue's name is added to it."""
    text: str
    error: str = ""
    """Why the exit code is not 0."""
    exit_code: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Subcommand:
    """One verb: its arguments, what it does, and the question that it asks first."""

    name: str
    help: str
    perform: Callable[[Queue, Options], Output]
    add_arguments: Callable[[CommandParser], None] = field(default=lambda _: None)
    question: Callable[[Queue, Options], str] | None = None
    """Asks for confirmation before messages are lost, a queue stops or many groups go on; None if
    none of it happens. An empty question is not asked: there is nothing to change."""
    is_asking: Callable[[Options], bool] = field(default=lambda _: True)
    """Whether the options make that question necessary."""


def allow_partial(read: Callable[[Queue, Options], Output]) -> Callable[[Queue, Options], Output]:
    """Make a read-only subcommand skip unavailable shards and mark its output as partial."""

    @functools.wraps(read)
    def perform(queue: Queue, options: Options) -> Output:
        view = queue.partial()
        answer = read(view, options)
        if not view.skipped:
            return answer
        warning = describe_skipped(view.skipped)
        return replace(
            answer,
            document=answer.document
            | {"partial": True, "unavailable_shards": sorted(view.skipped)},
            text=f"{warning}\n\n{answer.text}",
            error="; ".join(filter(None, (warning, answer.error))),
            exit_code=EXIT_UNAVAILABLE,
        )

    return perform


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
