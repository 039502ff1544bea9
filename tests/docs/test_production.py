"""Follow the README and the six starting pages in one project."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest
import redis

from groupqueue.common import key_prefix_for_tests
from support.servers import Server, start_server
from tests.docs import tutorial
from tests.docs.project import SETTINGS_BLOCK, Project
from tests.markdown import DOCS, README, Block, blocks, section

TUTORIAL = tutorial.PAGE
TASKS = DOCS / "how-to/tasks.md"
RETRIES = DOCS / "how-to/retries.md"
TESTING = DOCS / "how-to/testing.md"
PRODUCTION = DOCS / "production.md"
ADMIN = DOCS / "operations/admin.md"
STARTING_PAGES = [TUTORIAL, TASKS, RETRIES, TESTING, PRODUCTION, ADMIN]
DEPLOYING = DOCS / "how-to/deploying-changes.md"
EXPORT = DOCS / "recipes/export-page.md"

OPEN_ADMIN = """
from django.contrib.auth.models import User
from django.test import Client
client = Client(SERVER_NAME="127.0.0.1")
client.force_login(User.objects.create_superuser("admin"))
for path, texts in {
    "": ["Halted groups: 1"],
    "errors/": ["KeyError", "shop/tasks.py:9"],
    "groups/": ["order-2"],
    "group/?group=order-2": ["Retry now", "RATES[currency]", "ship(2)"],
}.items():
    page = client.get(f"/admin/groupqueue/groupqueue/{path}").content.decode()
    assert [text for text in texts if text not in page] == [], path
"""

POLL_OUTBOX = """
import logging, sys
from groupqueue.outbox.relay import TableRelay
logging.basicConfig(stream=sys.stdout)
TableRelay("default", "default", "worker").poll(leader_only=False)
"""

PLACE_ORDER = 'from shop.orders import place_order; place_order(4, 10, "EUR")'
BURST = "python manage.py run_group_workers --burst"

CALL_THE_OTHER_TASKS = """
from django.test import RequestFactory
from shop import models, tasks, views
views.return_order(RequestFactory().post("/"), 21)
tasks.notify_warehouse.enqueue(17)
tasks.print_labels.enqueue(17)
tasks.send_mailing.enqueue(models.Mailing.objects.create(last_user_id=1000).pk)  # Mails nobody.
"""

FAIL_TASKS = """
from pathlib import Path
from shop import tasks
Path("upload").write_bytes(b"\\xff")
tasks.import_upload.enqueue(name="upload")
tasks.reserve.enqueue(1, seats=5)
tasks.send_newsletter.enqueue(404)
"""

OPEN_WELCOME_MAIL = """
from django.contrib.auth.models import User
from django.test import Client
from shop.tasks import send_welcome
result = send_welcome.enqueue("ada@example.com")
client = Client()
client.force_login(User.objects.get())
print(client.get("/admin/groupqueue/groupqueue/message/", {"id": result.id}).content.decode())
"""


def test_index_lists_the_starting_pages() -> None:
    listed = re.findall(r"(?m)^\d\. \[.+?\]\((.+?)\)", section(DOCS / "index.md", "Start here"))

    assert [DOCS / path for path in listed] == STARTING_PAGES


@pytest.mark.parametrize("page", [README, *STARTING_PAGES], ids=lambda page: page.stem)
def test_an_order_has_one_group_name(page: Path) -> None:
    assert set(re.findall(r"\border([-:_./])[{\d]", page.read_text())) <= {"-"}


def test_pages_print_the_same_settings() -> None:
    readme = blocks(section(README, "Getting started"), "python")
    names = SETTINGS_BLOCK.run(INSTALLED_APPS=[], BASE_DIR="", DATABASES={"default": {}})

    assert SETTINGS_BLOCK in readme
    assert blocks(section(TUTORIAL, "Create a project"), "python") == readme
    assert list(names["GROUPQUEUE"]["default"]) == ["CONNECTION", "PRESET", "BACKGROUND_SEND"]


def test_readme_quotes_the_tutorial() -> None:
    [excerpt] = blocks(README.read_text(), "text")
    [output] = blocks(section(TUTORIAL, "Make a charge fail"), "text")

    assert set(excerpt.text.splitlines()) < set(output.text.splitlines())


def test_only_commands_that_need_redis_fail_in_production_without_its_url(project: Project) -> None:
    static = (
        'INSTALLED_APPS += ["django.contrib.staticfiles"]\nSTATIC_URL, STATIC_ROOT = "/s/", "s"'
    )
    project.create_from_manual()
    project.write(Block("python", f"# mysite/settings.py, at the end\n{static}\n"))

    project.run("django-admin collectstatic --no-input")
    with pytest.raises(AssertionError, match=r"PRESET.*REDIS_URL"):
        project.run("django-admin run_group_workers --burst")

    assert not (project.directory / ".groupqueue").exists()


@pytest.mark.timeout(600)
def test_manual_can_be_followed_in_one_project(
    project: Project, default_server: Server, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    [redis_conf] = blocks(section(PRODUCTION, "Redis"))
    options = [word for line in redis_conf.text.splitlines() for word in f"--{line}".split()]
    server = start_server(default_server.kind, tmp_path / "server", extra_args=options)
    request.addfinalizer(server.stop)
    project.environment.pop(key_prefix_for_tests.VARIABLE, None)
    project.run("django-admin startproject mysite .")

    _follow_readme(project)
    _follow_tutorial(project)
    _follow_tasks_page(project)
    _follow_retries_page(project)
    _follow_testing_page(project)
    _follow_production_page(project, server)
    _follow_admin_page(project)
    _follow_export_recipe(project)


def _follow_readme(project: Project) -> None:
    tasks, handlers, calls, *settings = blocks(README.read_text(), "python")
    _install, startapp, migrate, worker = _get_commands(README, "Getting started")
    project.run(startapp)
    project.write(tasks, handlers, *settings)
    project.run("python manage.py check --fail-level WARNING")
    with pytest.raises(AssertionError, match=r"manage\.py migrate"):
        project.shell(calls.text)
    assert "manage.py migrate" in project.shell(POLL_OUTBOX)
    project.run(migrate)
    project.shell(calls.text)

    output = project.run(worker, "--burst")

    printed = re.findall(r"(?m)^(?:charging|order-17) .*", output)
    assert printed == ["charging 250 for order 17", "order-17 shipped by DHL"]


def _follow_tutorial(project: Project) -> None:
    tasks, orders = blocks(section(TUTORIAL, "Write two tasks"), "python")
    [worker] = _get_commands(TUTORIAL, "Run them in order")
    project.write(tasks, orders)

    project.shell(tutorial.get_shell_input("Run them in order"))
    output = project.run(worker, "--burst", with_stderr=True)
    _assert_prints(output, "Run them in order", order=1)

    project.shell(tutorial.get_shell_input("Make a charge fail"))
    output = ""
    while " halted " not in output:  # A burst may end before the next retry is due.
        output += project.run(worker, "--burst", with_stderr=True)
    _assert_prints(output, "Make a charge fail", order=3)
    expected = tutorial.get_output("Make a charge fail", only="attempt 1|halted|retry order-2")
    assert set(expected) <= set(tutorial.normalize(output))
    assert "Shipped order 2" not in output

    explain, _createsuperuser, _runserver = _get_commands(TUTORIAL, "Find the cause")
    explanation = project.run(explain).partition("No worker is running")[0]  # The reader's is.
    assert tutorial.normalize(explanation) == tutorial.get_output("Find the cause")
    project.shell(OPEN_ADMIN)

    [test_command] = _get_commands(TUTORIAL, "Test the fix")
    project.write(*blocks(section(TUTORIAL, "Test the fix"), "python"))
    with pytest.raises(AssertionError, match="KeyError: 'GBP'"):
        project.run(test_command)

    [retry] = _get_commands(TUTORIAL, "Fix it and retry")
    tutorial.add_missing_rate(project.directory)
    project.run(retry)
    output = project.run(worker, "--burst", with_stderr=True)
    _assert_prints(output, "Fix it and retry", order=2)


def _assert_prints(output: str, heading: str, *, order: int) -> None:
    """Compare the tasks' lines, and then the worker's, because they go to different streams."""
    for pattern in (f"order {order}", f"order-{order}"):
        expected = tutorial.get_output(heading, only=pattern)
        assert tutorial.normalize(output, only=pattern) == expected


def _follow_tasks_page(project: Project) -> None:
    shell_input = _add_files(project, TASKS)
    assert not _add_files(project, DEPLOYING)
    [enqueue_many] = blocks(section(DOCS / "reference/tasks.md", "Enqueuing many"), "python")
    for command in _get_commands(DEPLOYING, "Long tasks"):
        project.run(command)

    project.shell(shell_input + enqueue_many.text + CALL_THE_OTHER_TASKS)

    outcomes = _get_outcomes(project.run(BURST, with_stderr=True))
    in_order = [name for name, group, _outcome in outcomes if group == "order-17"]
    assert in_order == ["refund", "close_order", "remind"]
    assert [outcome for _name, _group, outcome in outcomes] == ["succeeded"] * 10


def _follow_retries_page(project: Project) -> None:
    assert not _add_files(project, RETRIES)
    project.shell(FAIL_TASKS)

    outcomes: set[tuple[str, str]] = set()
    while ("import_upload", "dead") not in outcomes:  # A burst may end before a retry is due.
        output = project.run(BURST, with_stderr=True)
        outcomes |= {(name, outcome) for name, _group, outcome in _get_outcomes(output)}

    assert {("reserve", "declined"), ("send_newsletter", "succeeded")} < outcomes
    assert not (project.directory / "upload").exists()
    project.run("python manage.py group_queues drop --topic shop.tasks.import_upload --yes")


def _follow_testing_page(project: Project) -> None:
    assert not _add_files(project, TESTING)

    _assert_tests_pass(project, TUTORIAL, TESTING)


def _follow_production_page(project: Project, server: Server) -> None:
    migrate, check, worker, _doctor = _get_commands(PRODUCTION, "Start the workers")
    [strict_doctor] = _get_commands(PRODUCTION, "Alerts")
    worker = worker.replace("--http 8080", "--burst")
    project.environment["REDIS_URL"] = server.url
    project.write(Block("python", "# mysite/settings.py, at the end\nDEBUG = False\n"))
    project.run(migrate)
    project.run(check, "--fail-level", "WARNING")
    project.run(worker)
    project.run(strict_doctor)
    project.shell(PLACE_ORDER)
    with redis.Redis.from_url(server.url) as client:
        client.flushall()

    output = project.run(worker, with_stderr=True)

    printed = re.findall(r"(?m)^(?:Charged|Shipped) .*", output)
    assert printed == ["Charged 10.00 euros for order 4", "Shipped order 4"], output


def _follow_admin_page(project: Project) -> None:
    custom_site = _add_files(project, DOCS / "reference/admin.md")
    hosts = '# mysite/settings.py, at the end\nALLOWED_HOSTS = ["testserver"]\n'
    project.write(Block("python", hosts))
    create_site = "from django.contrib.admin import AdminSite\nsite = AdminSite()\n"

    page = project.shell(OPEN_WELCOME_MAIL + create_site + custom_site)

    assert "send_welcome(" in page
    assert "ada@example.com" not in page


def _follow_export_recipe(project: Project) -> None:
    del project.environment["REDIS_URL"]
    text = EXPORT.read_text()
    project.write(*blocks(text, "python"))
    [template] = blocks(text, "html+django")
    path = project.directory / template.text.split()[1]  # From the opening comment.
    path.parent.mkdir(parents=True)
    path.write_text(template.text)

    _assert_tests_pass(project, TUTORIAL, TESTING, EXPORT)


def _add_files(project: Project, page: Path) -> str:
    """Add a page's examples to their files, and return those that are meant for the shell."""
    examples = blocks(page.read_text(), "python")
    for example in examples:
        if example.path:
            path = project.directory / example.path
            earlier = _get_defined_names(path.read_text()) if path.exists() else set()
            replaced = (
                earlier & _get_defined_names(example.text) if example.is_appended else earlier
            )
            assert not replaced, f"{page.name} replaces {replaced} in {example.path}"
            # Project.write() would hide this import's failure on Django 5.2.
            assert "\nfrom django.tasks" not in example.text
            # On Django 6, a receiver of the backport's signal doubles the log records.
            assert "\nfrom django_tasks" not in example.text
            project.write(example)
    return "".join(example.text for example in examples if not example.path)


def _get_defined_names(source: str) -> set[str]:
    kinds = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
    return {node.name for node in ast.parse(source).body if isinstance(node, kinds)}


def _get_outcomes(output: str) -> list[tuple[str, str, str]]:
    """Return the task's name, the group and the outcome from each line that a worker printed."""
    pattern = r"(?m)^[\d:]+ +shop\.tasks\.(\w+) +(.*?) *\b(succeeded|failed|declined|halted|dead)\b"
    return re.findall(pattern, output)


def _assert_tests_pass(project: Project, *pages: Path) -> None:
    output = project.run("python manage.py test")

    count = sum(page.read_text().count("    def test_") for page in pages)
    assert f"Found {count} test(s)" in output


def _get_commands(page: Path, heading: str) -> list[str]:
    examples = blocks(section(page, heading), "sh")
    return [line for example in examples for line in example.text.splitlines()]
