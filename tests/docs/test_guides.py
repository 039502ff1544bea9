"""Build a project from each guide that includes a test module, and run the project's tests."""

from pathlib import Path

import pytest

from tests.docs.project import Project
from tests.markdown import DOCS, PAGES, Block, blocks

# These recipes need other packages or a view, so they have tests of their own.
TESTED_ELSEWHERE = {"export-page", "tenants", "wagtail"}
RECIPES = sorted(page for page in DOCS.glob("recipes/*.md") if page.stem not in TESTED_ELSEWHERE)
GUIDES = [
    page
    for page in PAGES
    if page.parent.name != "recipes"
    and page.stem != "migrate-from-celery"  # See test_celery_guide.py.
    and any(Path(block.path or "").match("test_*.py") for block in blocks(page.read_text()))
]
SITE_SETTINGS = """# mysite/settings.py, at the end
INSTALLED_APPS += [f"django.contrib.{app}" for app in ("auth", "contenttypes", "sessions")]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
]
TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True}]
ROOT_URLCONF = "shop.urls"
"""


def test_guides_are_discovered():
    assert DOCS / "how-to/testing.md" in GUIDES


@pytest.mark.timeout(600)
@pytest.mark.parametrize("page", GUIDES, ids=lambda page: page.stem)
def test_guide_examples_pass(project: Project, page: Path):
    examples = blocks(page.read_text(), "python")
    project.create_from_manual()
    project.write(*examples)

    assert project.run_tests() >= sum(example.text.count("def test_") for example in examples)


@pytest.mark.long
@pytest.mark.timeout(600)
def test_recipe_examples_pass(project: Project):
    """The recipes use separate apps, so they can all be tested in one process."""
    examples = [example for page in RECIPES for example in blocks(page.read_text(), "python")]
    apps = sorted({Path(example.path or "").parts[0] for example in examples})
    settings = f"# mysite/settings.py, at the end\nINSTALLED_APPS += {['groupqueue.outbox', *apps]}"
    project.create(OUTBOX=True)
    project.write(*examples, Block("python", settings))
    # The `requests` package isn't a test dependency. The recipe mocks `requests.post`.
    (project.directory / "requests.py").write_text("post = None\nclass HTTPError(OSError): ...\n")
    for app in apps:
        (project.directory / app / "__init__.py").touch()

    assert all("def test_" in page.read_text() for page in RECIPES)
    assert project.run_tests() >= sum(example.text.count("def test_") for example in examples)


@pytest.mark.timeout(600)
def test_export_page_works_with_the_production_settings(project: Project):
    text = (DOCS / "recipes/export-page.md").read_text()
    project.create_from_manual()
    project.write(*blocks(text, "python"), Block("python", SITE_SETTINGS))
    template = project.directory / "shop/templates/shop/export.html"
    template.parent.mkdir(parents=True)
    template.write_text(blocks(text, "html+django")[0].text)

    assert project.run_tests() == text.count("def test_")
