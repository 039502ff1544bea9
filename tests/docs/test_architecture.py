"""Check the pages about the architecture against the code."""

from __future__ import annotations

import re

import pytest

from groupqueue.worker.leases import TRANSITIONS
from tests.markdown import DOCS, ROOT, blocks, coded, section


def test_diagram_shows_every_lease_transition():
    [diagram] = blocks(section(DOCS / "internals/architecture.md", "Lease states"), "text")
    shown, source = [], ""
    for line in diagram.text.splitlines():
        arrow = re.match(r"([A-Z]*)[ ─┬├└]+> ([A-Z]+) ", line)
        assert arrow, line
        source = arrow[1] or source
        shown.append((source, arrow[2]))

    allowed = [(old.name, new.name) for old, targets in TRANSITIONS.items() for new in targets]
    assert sorted(shown) == sorted(allowed)


@pytest.mark.parametrize("page", ["architecture", "decisions"])
def test_named_paths_exist(page: str):
    spans = coded((DOCS / f"internals/{page}.md").read_text())
    paths = [span for span in spans if re.fullmatch(r"[\w/-]+(/|\.py|\.lua|\.md|\.toml)", span)]
    missing = [
        path
        for path in paths
        if not any((folder / path).exists() for folder in (ROOT / "groupqueue", ROOT))
    ]

    assert paths
    assert missing == []
