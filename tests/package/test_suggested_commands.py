"""Tests that no message spells out a command, which would then act on the default queue."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import groupqueue
from groupqueue.management.commands.group_queues import SUBCOMMANDS, WATCH

pytestmark = pytest.mark.slow

PACKAGE = Path(groupqueue.__file__).parent
# This omits `doctor`, which covers every queue.
COMMAND = re.compile(rf"(?:group_queues |`|“)({'|'.join([*SUBCOMMANDS, WATCH])})(?![\w(-])")
ALLOWED = {
    ("actions/outbox_tables.py", "relay"),  # A worker id, not advice.
    ("actions/reruns.py", "drop"),  # It refers to the command in the previous sentence.
    ("core/shard_router.py", "reshard"),  # --queue is appended.
    ("core/unknown_options.py", "rate"),  # The declaration was rejected, so it has no queue.
    ("management/subcommands/publish/row_warnings.py", "redrive"),  # Any queue's export.
}


def read_strings(path: Path) -> Iterator[str]:
    """Yield the string literals of a module, except for its docstrings."""
    nodes = list(ast.walk(ast.parse(path.read_bytes())))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    for node in nodes:
        if node in docstrings:
            continue
        if isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield node.value


def test_suggested_commands_carry_their_queue() -> None:
    texts = [(path, path.read_text(encoding="utf-8")) for path in PACKAGE.rglob("*.html")]
    for path in PACKAGE.rglob("*.py"):
        texts += [(path, text) for text in read_strings(path)]
    found = []
    for path, text in texts:
        if "--queue" not in text:
            name = path.relative_to(PACKAGE).as_posix()
            found += [(name, verb) for verb in COMMAND.findall(text)]

    assert sorted(found) == sorted(ALLOWED), "Use format_command_line() or format_short_command()"
