"""Adapt plain Markdown pages to Sphinx, so that they also read well in the repository."""

import os
import re
from pathlib import Path

from sphinx.application import Sphinx

RELATIVE_LINK = re.compile(r"(?<!!)\[([^\[\]]+)\]\(([\w./-]+)(#[\w-]+)?\)")


def setup(app: Sphinx) -> None:
    # Maps placeholder pages to the Markdown files outside docs/ that replace them.
    app.add_config_value("external_pages", {}, "env")
    app.connect("source-read", prepare_page)


def prepare_page(app: Sphinx, docname: str, source: list[str]) -> None:
    root = Path(app.srcdir)
    page = origin = root / f"{docname}.md"
    if docname in app.config.external_pages:
        origin = root / app.config.external_pages[docname]
        source[0] = origin.read_text("utf-8")

    def rewrite_link(match: re.Match[str]) -> str:
        label, path, anchor = match.groups("")
        target = (origin.parent / path).resolve()
        if target.is_dir():
            return label
        # Files outside docs/ become downloads.
        scheme = "" if target.is_relative_to(root) else "path:"
        return f"[{label}]({scheme}{os.path.relpath(target, page.parent)}{anchor})"

    source[0] = RELATIVE_LINK.sub(rewrite_link, source[0])
    if docname == app.config.root_doc:
        source[0] += build_toctrees(source[0])


def build_toctrees(index: str) -> str:
    """Return a hidden toctree for the links in each section of the index page."""
    lines = []
    for section in index.split("\n## ")[1:]:
        caption = section.partition("\n")[0]
        pages = [path for _, path, _ in RELATIVE_LINK.findall(section)]
        lines += ["", "```{toctree}", ":hidden:", f":caption: {caption}", "", *pages, "```"]
    return "\n".join(lines)
