"""Build the `group_queues` commands that messages suggest, quoted for a shell."""

from __future__ import annotations

import shlex

from groupqueue.common.manage_command import get_program, get_project_options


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
        words.append(f"--queue={shlex.quote(queue)}")
    if name.startswith("-"):
        words.append("--")
    if name:
        words += map(quote_name, (name, *arguments))
    return " ".join(words)


def quote_name(name: str) -> str:
    """Quote a name for a shell, or return a placeholder if it can't be pasted."""
    # An escaped name would be a different name, and a backtick would seem to end the command.
    can_be_pasted = name.isprintable() and "`" not in name
    return shlex.quote(name) if can_be_pasted else "NAME"
