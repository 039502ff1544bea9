"""Build projects from the guides and recipes, and run tests in them."""

import re
from pathlib import Path

import pytest

from tests.docs.project import Project
from tests.markdown import DOCS, PAGES, Block, blocks

# These recipes need other packages or a view, so they have tests of their own.
TESTED_ELSEWHERE = {"export-page", "task-table", "tenants", "wagtail"}
RECIPES = sorted(page for page in DOCS.glob("recipes/*.md") if page.stem not in TESTED_ELSEWHERE)
GUIDES = [
    page
    for page in PAGES
    if page.parent.name != "recipes"
    and any(Path(block.path or "").match("test_*.py") for block in blocks(page.read_text()))
]
EXAMPLES = Path(__file__).parent / "examples"
NO_WARNINGS = """
import pytest
from groupqueue.tasks.checks import check_task_steps

@pytest.fixture(autouse=True)
def assert_no_warnings(caplog):
    yield
    actions = [getattr(record, "action", "") for record in caplog.get_records("call")]
    assert not [action for action in actions if action.startswith("task_")]
    assert not check_task_steps()
"""
FINAL_TIMEOUT = """# shop/tasks.py
from groupqueue import HandlerTimeout
from groupqueue.tasks import task
from groupqueue.testing import run_until_empty

@task(group="order", {option})
def charge():
    raise HandlerTimeout("too slow")

@task(group="order")
def ship(): ...

def test_ship_waits(db):
    charge.enqueue()
    ship.enqueue()
    result = run_until_empty(advance_parked=True, raise_errors=False)
    assert [failure.outcome for failure in result.failures] == ["halt"]
    assert result.processed == 0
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


@pytest.mark.timeout(600)
def test_opening_tasks_work_with_the_production_settings(project: Project):
    """See test_examples.py for the pages whose tasks need a real worker."""
    apps = ["delays", "outbox", "periodic", "retries"]
    installed = [*apps, "django.contrib.auth", "django.contrib.contenttypes"]
    project.create_from_manual()
    project.write(
        Block("python", f"# mysite/settings.py, at the end\nINSTALLED_APPS += {installed}")
    )
    for app in apps:
        examples = blocks((DOCS / f"how-to/{app}.md").read_text(), "python")
        assert examples[0].path == "shop/tasks.py"
        for example in examples:
            if example.path == "shop/tasks.py":
                project.write(Block("python", example.text.replace("# shop/", f"# {app}/")))
        (project.directory / app / "__init__.py").touch()
    (project.directory / "test_guides.py").write_text((EXAMPLES / "guides.py").read_text())

    assert project.run_tests() == 12


@pytest.mark.timeout(600)
def test_final_timeout_halts_a_named_group(project: Project):
    [option] = re.findall(r"final,\s+pass `(.+?)`", (DOCS / "how-to/timeouts.md").read_text())
    project.create_from_manual()
    project.write(Block("python", FINAL_TIMEOUT.format(option=option)))
    (project.directory / "test_timeout.py").write_text("from shop.tasks import test_ship_waits\n")

    assert project.run_tests() == 1


@pytest.mark.long
@pytest.mark.timeout(600)
def test_recipe_examples_pass(project: Project):
    """The recipes use separate apps, so they can all be tested in one process."""
    examples = [example for page in RECIPES for example in blocks(page.read_text(), "python")]
    [receipts] = [example.text for example in examples if example.path == "receipts/handlers.py"]
    examples.append(Block("python", receipts.replace("receipt", "parcel")))  # A second receiver.
    apps = sorted({Path(example.path or "").parts[0] for example in examples})
    settings = f"# mysite/settings.py, at the end\nINSTALLED_APPS += {['groupqueue.outbox', *apps]}"
    tasks = '\nTASKS = {"default": {"BACKEND": "groupqueue.tasks.GroupQueueBackend"}}'
    project.create(OUTBOX=True)
    project.write(*examples, Block("python", settings + tasks))
    # The `requests` package isn't a test dependency. The recipe mocks `requests.post`.
    (project.directory / "requests.py").write_text("post = None\nclass HTTPError(OSError): ...\n")
    for app in apps:
        (project.directory / app / "__init__.py").touch()
    tests = (EXAMPLES / "recipes.py").read_text()
    (project.directory / "test_recipes.py").write_text(tests + NO_WARNINGS)

    assert [app for app in apps if f"from {app}." not in tests] == ["parcels"]
    assert project.run_tests() >= tests.count("def test_")


@pytest.mark.long
@pytest.mark.timeout(600)
def test_task_table_is_right_in_any_order(project: Project):
    examples = blocks((DOCS / "recipes/task-table.md").read_text(), "python")
    settings = "# mysite/settings.py, at the end\nINSTALLED_APPS += ['runs']"
    project.create_from_manual()
    project.write(*examples, Block("python", settings))
    (project.directory / "runs/__init__.py").touch()

    assert project.run_tests() == 1
