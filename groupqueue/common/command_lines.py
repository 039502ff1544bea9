"""Build the `group_queues` commands that messages suggest, quoted for a shell."""

from __future__ import annotations

from groupqueue.common.manage_command import get_program, get_project_options, quote_argument


def format_command_line(queue: str, subcommand: str, name: str = "", *arguments: str) -> str:
    """Format a whole command for a terminal, such as "python manage.py group_queues retry a".

    Args:
        queue: Name of the queue.
        subcommand: The subcommand and its options, which aren't quoted.
        name: The group or topic that it applies to, if any.
        *arguments: Further positional arguments.
    """
    subcommand = " ".join([subcommand, *get_project_options()])
    return f"{get_program()} {format_short_command(queue, subcommand, name, *arguments)}"


def format_short_command(queue: str, subcommand: str, name: str = "", *arguments: str) -> str:
    """Format a command like `format_command_line`, but from "group_queues" onwards."""
    words = ["group_queues", subcommand]
    if queue != "default":
        words.append(f"--queue={quote_argument(queue)}")
    if name.startswith("-"):
        words.append("--")
    if name:
        words += map(quote_argument, (name, *arguments))
    return " ".join(words)
