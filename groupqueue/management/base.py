"""Base types and exit codes for the subcommands of `group_queues`."""

from __future__ import annotations

import functools
import getpass
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from typing import Any

from django.core.management.base import CommandParser

from groupqueue.actions.base import ActionContext, ActionResult
from groupqueue.common.system import system
from groupqueue.core.inspection.partial_reads import describe_skipped, skipped_to_dict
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
    warnings: tuple[str, ...] = ()
    """Printed to stderr."""
    json_lines: Iterator[str] | None = None
    """Printed as they are produced, in place of `document` and `text`."""


Handler = Callable[[Queue, Options], Output]


@dataclass(frozen=True, slots=True, kw_only=True)
class Subcommand:
    """The definition of a subcommand: its arguments, handler and confirmation prompt."""

    name: str
    help: str
    handle: Handler
    add_arguments: Callable[[CommandParser], None] = field(default=lambda _: None)
    get_prompt: Callable[[Queue, Options], str] | None = None
    """Returns the confirmation prompt of a destructive or bulk action. An empty prompt means that
    there is nothing to change, and isn't shown."""
    needs_confirmation: Callable[[Options], bool] = field(default=lambda _: True)
    """Returns whether confirmation is required with the given options."""


def allow_partial(read: Handler) -> Handler:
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
            document=result.document | skipped_to_dict(view.skipped),
            text=f"{warning}\n\n{result.text}",
            error="; ".join(filter(None, (warning, result.error))),
            exit_code=EXIT_UNAVAILABLE,
        )

    return wrapper


def action_handler(run: Callable[[ActionContext, Options], ActionResult]) -> Handler:
    """Turn a function that calls an operator action into a subcommand handler."""

    def handle(queue: Queue, options: Options) -> Output:
        context = get_action_context(queue, options["verb"], options["comment"])
        return render_result(run(context, options))

    return handle


def audited(handle: Handler) -> Handler:
    """Wrap a subcommand handler so that its outcome is recorded in the audit log."""

    @functools.wraps(handle)
    def wrapper(queue: Queue, options: Options) -> Output:
        output = handle(queue, options)
        summary = (output.text or output.error).partition("\n")[0]
        if topic := options.get("topic"):
            summary += f"; topic {topic}"
        context = get_action_context(queue, options["verb"], options["comment"])
        result = ActionResult(output.document["outcome"], summary, warnings=output.warnings)
        target, count = options.get("group") or "", output.document.get("published")
        return replace(output, warnings=context.record(result, target, count=count).warnings)

    return wrapper


def has_terminal() -> bool:
    """Return whether a user can answer a prompt."""
    return bool(sys.stdin and sys.stdin.isatty())


def get_action_context(queue: Queue, name: str, reason: str = "") -> ActionContext:
    """Return an `ActionContext` that names the operating system user as the operator."""
    try:
        user = getpass.getuser()
    except (ImportError, KeyError, OSError):  # The user in a container may have no name.
        user = system.get_user_id()
    return ActionContext(queue=queue, name=name, user=user, source="command line", reason=reason)


def render_result(result: ActionResult) -> Output:
    """Convert the result of an action to output and an exit code."""
    return Output(
        document={"done": result.succeeded, "outcome": result.outcome, **result.data},
        text=result.text if result.succeeded else "",
        error="" if result.succeeded else result.text,
        exit_code=0 if result.succeeded else EXIT_NOT_DONE,
        warnings=result.warnings,
    )
