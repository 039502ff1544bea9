"""Run every guide that includes a test module, such as `# shop/test_orders.py`, as a project."""

from pathlib import Path

import pytest

from tests.docs.project import Project
from tests.markdown import DOCS, PAGES, Block, blocks

RECIPES = sorted((DOCS / "recipes").glob("*.md"))
GUIDES = [
    page
    for page in PAGES
    if page not in RECIPES
    and any(Path(block.path or "").match("test_*.py") for block in blocks(page.read_text()))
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


@pytest.mark.long
@pytest.mark.timeout(600)
def test_recipes(project: Project):
    """Each recipe has its own apps, so one process can run them all."""
    examples = [example for page in RECIPES for example in blocks(page.read_text(), "python")]
    apps = sorted({Path(example.path or "").parts[0] for example in examples})
    settings = f"# mysite/settings.py, at the end\nINSTALLED_APPS += {['groupqueue.outbox', *apps]}"
    project.create(OUTBOX=True)
    project.write(*examples, Block("python", settings))
    # requests isn't a test dependency, and the recipe that uses it mocks `post`.
    (project.directory / "requests.py").write_text("post = None\nclass HTTPError(OSError): ...\n")
    for app in apps:
        (project.directory / app / "__init__.py").touch()

    assert all("def test_" in page.read_text() for page in RECIPES)
    assert project.run_tests() >= sum(example.text.count("def test_") for example in examples)
