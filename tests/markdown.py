"""Extract tables, code blocks and links from the Markdown documentation."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

ROOT = Path(__file__).parent.parent
README = ROOT / "README.md"
DOCS = ROOT / "docs"
PAGES = [
    README,
    ROOT / "CHANGELOG.md",
    *(ROOT / folder / "README.md" for folder in ("benchmarks", "groupqueue/lua", "proof")),
    *sorted(DOCS.rglob("*.md")),
]


class Block(NamedTuple):
    """A fenced code block."""

    language: str
    text: str

    @property
    def path(self) -> str | None:
        """The file named by a leading comment such as `# shop/views.py`."""
        match = re.match(r"# ([\w/]+\.py)(, at the end)?\n", self.text)
        return match[1] if match else None

    @property
    def is_appended(self) -> bool:
        """Whether the block is appended to the file rather than overwriting it."""
        return ", at the end" in self.text.partition("\n")[0]

    def run(self, **names: Any) -> dict[str, Any]:
        """Execute the block with the given globals and return its namespace."""
        namespace = {"__name__": "example", **names}
        # Don't leak this module's `from __future__` import into the example.
        exec(compile(self.text, "example", "exec", dont_inherit=True), namespace)
        return namespace


def blocks(text: str, language: str | None = None) -> list[Block]:
    """Return the fenced code blocks, optionally filtered by language."""
    matches = re.findall(r"^```([^\n]*)\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
    return [Block(*match) for match in matches if language in (None, match[0])]


def run_examples(page: Path) -> list[dict[str, Any]]:
    """Execute the Python blocks that have no filename comment. Return their namespaces."""
    return [block.run() for block in blocks(page.read_text("utf-8"), "python") if not block.path]


def section(page: Path, heading: str) -> str:
    """Return the text under a second-level heading."""
    match = re.search(
        rf"^## {re.escape(heading)}\n(.*?)(?=^## |\Z)",
        page.read_text("utf-8"),
        re.MULTILINE | re.DOTALL,
    )
    assert match, f"{page.name} has no section {heading!r}"
    return match[1]


def rows(page: Path, heading: str) -> list[list[str]]:
    """Return the body rows of the first table under a heading."""
    table = re.search(r"(^\|.*\|\n)+", section(page, heading), re.MULTILINE)
    assert table, f"{page.name} has no table under {heading!r}"
    lines = table[0].splitlines()[2:]
    return [[cell.strip() for cell in line.strip("|").split(" | ")] for line in lines]


def coded(text: str) -> list[str]:
    """Return the contents of all inline code spans."""
    return re.findall(r"`([^`\n]+)`", _strip_blocks(text))


def links(page: Path) -> Iterator[str]:
    """Yield the targets of a page's links."""
    prose = re.sub(r"`[^`\n]+`", "code", _strip_blocks(page.read_text("utf-8")))
    yield from re.findall(r"\[[^\]]+\]\(([^)\s]+)\)", prose)


def anchors(page: Path) -> set[str]:
    """Return the GitHub-style anchors of a page's headings."""
    headings = re.findall(r"^#+ (.+)$", _strip_blocks(page.read_text("utf-8")), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def _strip_blocks(text: str) -> str:
    return re.sub(r"^```.*?^```$", "", text, flags=re.MULTILINE | re.DOTALL)
