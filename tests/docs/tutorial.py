"""Read the tutorial's steps, and compare its output with that of a real run."""

from __future__ import annotations

import re
from pathlib import Path

from tests.markdown import DOCS, blocks, section

PAGE = DOCS / "tutorial.md"
# Ids, dates, times and durations differ in each run.
VARIABLE_TEXT = re.compile(r"[0-9a-f]{32}|\d{4}-\d\d-\d\d|\d\d:\d\d:\d\d|[\d.]+ m?s\b")


def get_shell_input(heading: str) -> str:
    """Return what a section has the reader type in the Django shell, as a script."""
    [session] = blocks(section(PAGE, heading), "pycon")
    return "from shop.orders import place_order\n" + session.text.replace(">>> ", "")


def get_output(heading: str, *, only: str = "") -> list[str]:
    """Return the output that a section quotes, normalized."""
    [output] = blocks(section(PAGE, heading), "text")
    return normalize(output.text, only=only)


def normalize(output: str, *, only: str = "") -> list[str]:
    """Return the lines that match the pattern `only`, without what differs between runs."""
    lines = [line for line in output.splitlines() if re.search(only, line)]
    return [" ".join(VARIABLE_TEXT.sub("*", line).split()) for line in lines]


def add_missing_rate(project: Path) -> None:
    """Make the edit that repairs the failing charge."""
    [fix] = blocks(section(PAGE, "Fix it and retry"), "python")
    tasks = project / "shop/tasks.py"
    source, count = re.subn(r"(?m)^RATES = .*\n", fix.text, tasks.read_text("utf-8"))
    assert count == 1
    tasks.write_text(source, "utf-8")
