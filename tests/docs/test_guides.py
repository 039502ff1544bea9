"""Run every guide that includes a test module, such as `# shop/test_orders.py`, as a project."""

from pathlib import Path

import pytest

from tests.docs.project import Project
from tests.markdown import DOCS, PAGES, blocks

GUIDES = [
    page
    for page in PAGES
    if any(Path(block.path or "").match("test_*.py") for block in blocks(page.read_text()))
]


def test_guides_are_discovered():
    assert DOCS / "how-to/testing.md" in GUIDES


@pytest.mark.timeout(600)
@pytest.mark.parametrize("page", GUIDES, ids=lambda page: page.stem)
def test_guide(project: Project, page: Path):
    examples = blocks(page.read_text(), "python")
    project.create()
    project.write(*examples)

    assert project.run_tests() >= sum(example.text.count("def test_") for example in examples)
