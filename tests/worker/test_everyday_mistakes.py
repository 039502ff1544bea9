"""Tests that each common mistake gets one short explanation, and that `--reload` then recovers."""

from __future__ import annotations

import re
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.databases import PostgreSQL
from support.servers import Server
from tests.docs.project import Project
from tests.worker.databases import requires_postgresql
from tests.worker.developer_site import COMMAND, Site, find_outcomes
from tests.worker.harness import Worker

pytestmark = pytest.mark.long
extended = pytest.mark.extended

WAITING = "tasks wait until then"
SHIP = "def ship(number): ..."
MODELS = """
from django.db import models

class Order(models.Model):
    number = models.IntegerField()
"""
SAVING_TASK = """
@task(group="order-{number}", backoff=(0.5, 0.5), retry_for="1h")
def save(number):
    from shop.models import Order
    Order.objects.create(number=number)
"""
SCHEDULE = """
from groupqueue import handler

@handler("blog.tick", every="1s")
def tick(delivery): ...
"""
GATED_TASK = """
@task(group="gated")
def gated():
    while not (settings.BASE_DIR / "fixed").exists():
        time.sleep(0.01)
"""


def create_without_handlers(site: Site) -> None:
    """Create a project in which `django.setup()` doesn't import the tasks."""
    site.create()
    site.save("shop/handlers.py", "")


def start(site: Site) -> Worker:
    """Start a worker, and wait until it watches the files."""
    site.call("ship.enqueue(0)")
    worker = site.start("default", "--reload")
    worker.wait_for_logged("order-0         succeeded")
    return worker


def add_model(site: Site) -> None:
    site.save("shop/models.py", MODELS)
    site.append("shop/tasks.py", SAVING_TASK)
    site.project.run("django-admin makemigrations shop")
    site.project.run("django-admin migrate")


@pytest.mark.parametrize(
    ("name", "mistake", "error"),
    [
        ("shop/tasks.py", "def broken(:", "SyntaxError"),
        pytest.param("shop/tasks.py", "import reqests", "ModuleNotFoundError", marks=extended),
        pytest.param("shop/tasks.py", "task(max_retries=3)(check)", "Error: ", marks=extended),
        pytest.param("shop/tasks.py", "raise SystemExit(3)", "SystemExit: 3", marks=extended),
        pytest.param("shop/handlers.py", "from shop.tasks import a", "ImportError", marks=extended),
        pytest.param("mysite/settings.py", "DEBUG = true", "NameError", marks=extended),
    ],
)
def test_broken_module_is_shown_once(site: Site, name: str, mistake: str, error: str) -> None:
    create_without_handlers(site)
    worker = start(site)
    original = site.read(name)

    site.append(name, mistake)
    worker.wait_for_logged(WAITING)
    site.save(name, original)
    site.call("ship.enqueue(1)")

    log = worker.wait_for_logged("order-1         succeeded")
    assert log.count(error) == log.count("Traceback") == 1
    assert re.search(rf'Traceback.*\n  File ".*{name}"', log)
    assert "importlib" not in log
    assert "decorators.py" not in log
    assert "W014" not in log
    assert f"{name} changed" in log


@pytest.mark.parametrize(
    "name",
    [
        "blog/tasks.py",
        pytest.param("blog/handlers.py", marks=extended),
        pytest.param("blog/tasks/__init__.py", marks=extended),
    ],
)
def test_first_module_of_an_app_causes_one_reload(site: Site, name: str) -> None:
    site.create()
    (site.project.directory / name).parent.mkdir(parents=True)
    site.save("blog/__init__.py", "")
    site.append("mysite/settings.py", 'INSTALLED_APPS += ["blog"]')
    worker = start(site)

    site.save(name, SCHEDULE)

    log = worker.wait_for_logged("(scheduled)     succeeded")
    assert log.count("reloading") == log.count(f"{name} changed") == 1
    assert "a shutdown was requested" not in log


@extended
def test_broken_urlconf_is_shown_once(site: Site) -> None:
    site.create()
    site.save("mysite/urls.py", "urlpatterns = []")
    site.append("mysite/settings.py", 'ROOT_URLCONF = "mysite.urls"')
    worker = start(site)

    site.save("mysite/urls.py", "urlpatterns = [pth]")
    worker.wait_for_logged(WAITING)
    site.save("mysite/urls.py", "urlpatterns = []")
    site.call("ship.enqueue(1)")

    log = worker.wait_for_logged("order-1         succeeded")
    assert log.count("Traceback") == 1
    assert re.search(r'Traceback.*\n  File ".*mysite/urls.py"', log)


@extended
def test_worker_starts_once_a_missing_module_exists(site: Site) -> None:
    create_without_handlers(site)
    site.call("ship.enqueue(1)")
    site.append("shop/tasks.py", "from shop.prices import TAX")
    worker = site.start("default", "--reload")
    worker.wait_for_logged(WAITING)

    site.save("shop/prices.py", "TAX = 20")

    log = worker.wait_for_logged("succeeded")
    assert find_outcomes(log, "order-1") == [("ship", "succeeded")]


@extended
def test_import_that_needs_a_server_is_repeated_silently(site: Site) -> None:
    create_without_handlers(site)
    site.call("ship.enqueue(1)")
    site.append(
        "shop/tasks.py",
        "print('importing', flush=True)\n"
        "if not (settings.BASE_DIR / 'fixed').exists(): raise ConnectionError(time.time())",
    )
    worker = site.start("default", "--reload")
    worker.wait_for_printed("importing\n" * 3)

    site.fix()

    log = worker.wait_for_logged("succeeded")
    assert re.search(r'File ".*tasks.py", line \d+, in <module>\nConnectionError: ', log)
    assert log.count("ConnectionError") == 1
    assert "Traceback" not in log


@pytest.mark.parametrize(
    ("edited", "explanation"),
    [
        ("def send_parcel(number): ...", "'shop.tasks.ship' cannot be imported"),
        pytest.param("def ship(number, carrier): ...", "argument: 'carrier'", marks=extended),
    ],
    ids=["renamed", "new argument"],
)
def test_calls_wait_for_a_task_that_has_changed(site: Site, edited: str, explanation: str) -> None:
    site.create()
    site.call("ship.enqueue(1); ship.enqueue(2); look_up.enqueue()")
    original = site.read("shop/tasks.py")
    site.save("shop/tasks.py", original.replace(SHIP, edited))

    worker = site.start("default", "--reload")
    worker.wait_for_logged("declined")  # Both calls have been tried.
    site.save("shop/tasks.py", original)

    log = worker.wait_for_logged("succeeded", times=2)
    assert log.count(explanation) == log.count("  waiting  ") == 1
    assert "Traceback" not in log
    assert "attempt" not in log
    assert "…" not in log


@extended
def test_missing_task_is_logged_if_no_line_can_say_that_it_waits(site: Site) -> None:
    site.create(debug=False)
    site.call("ship.enqueue(1)")
    site.save("shop/tasks.py", site.read("shop/tasks.py").replace(SHIP, "def post(number): ..."))

    log = site.start("default", "--reload").wait_for_logged("cannot be imported")

    assert "Task failed: shop.tasks.ship" in log


@extended
def test_printed_command_discards_the_calls_of_a_renamed_task(site: Site) -> None:
    site.create()
    site.call("ship.enqueue(1); charge.enqueue(1)")
    site.fix()
    site.save("shop/tasks.py", site.read("shop/tasks.py").replace(SHIP, "def post(number): ..."))
    worker = site.start("default", "--reload")

    [command] = COMMAND.findall(worker.wait_for_logged("cancel-topic shop.tasks.ship"))
    site.project.run(command, "--yes")

    log = worker.wait_for_logged("succeeded")
    assert find_outcomes(log, "order-1") == [("ship", "waiting"), ("charge", "succeeded")]


@extended
def test_task_that_has_run_does_not_wait_for_a_reload(site: Site) -> None:
    site.create()
    site.append(
        "shop/tasks.py",
        "from groupqueue.exceptions import UnknownTask\n"
        "@task\n"
        "def forward(): raise UnknownTask('no such task')",
    )
    site.call("forward.enqueue()")

    log = site.start("default", "--reload").wait_for_logged("no such task")

    assert find_outcomes(log, "-")[0] == ("forward", "failed")
    assert ", in forward" in log


@extended
def test_changed_model_says_how_to_migrate(site: Site) -> None:
    site.create()
    add_model(site)
    site.append("shop/models.py", "    note = models.TextField(default='')")
    site.call("save.enqueue(1)")
    worker = site.start("default", "--reload")

    log = worker.wait_for_logged("attempt 2")
    [commands] = re.findall(r"run `(.*)` and `(.*)`", log)
    for command in commands:
        site.project.run(command)

    log = worker.wait_for_logged("succeeded")
    assert re.search(r'no column named note\n +File ".*tasks.py", line \d+, in save\n', log)
    assert "Traceback" not in log


@extended
def test_unmigrated_database_says_how_to_migrate(site: Site) -> None:
    site.create()
    (site.project.directory / "db.sqlite3").unlink()
    worker = site.start("default", "--reload")

    worker.wait_for_logged("manage.py migrate")
    site.project.run("django-admin migrate")
    site.call("ship.enqueue(1)")

    assert "Traceback" not in worker.wait_for_logged("succeeded")


@extended
def test_stopped_redis_is_explained_briefly(project: Project, valkey: Server) -> None:
    site = Site(project, valkey.url)
    try:
        site.create()
        worker = start(site)

        valkey.stop()
        worker.wait_for_logged("Cannot reach queue")
        site.call("ship.enqueue(1)")
        valkey.start()

        log = worker.wait_for_logged("order-1         succeeded")
        assert "Traceback" not in log
        assert "Could not relay" not in log.partition("Reconnected")[0]
    finally:
        site.close()


@pytest.fixture
def postgresql() -> Iterator[PostgreSQL]:
    directory = Path(tempfile.mkdtemp(prefix="groupqueue-database-"))
    directory.chmod(0o711)  # The server may run as another user.
    server = PostgreSQL(directory / "postgresql", "-c", "fsync=off")
    yield server
    server.kill()
    shutil.rmtree(directory, ignore_errors=True)


@extended
@requires_postgresql
def test_stopped_database_is_explained_briefly(postgresql: PostgreSQL, site: Site) -> None:
    site.create()
    site.append("mysite/settings.py", f"DATABASES['default'] = {postgresql.settings()!r}")
    add_model(site)
    site.call("save.enqueue(1)")
    postgresql.kill()
    worker = site.start("default", "--reload")

    worker.wait_for_logged("attempt 2")
    postgresql.start()

    log = worker.wait_for_logged("succeeded")
    assert re.search(r'OperationalError.*\n +File ".*tasks.py", line \d+, in save\n', log)
    assert not re.search(r"attempt \d.*Is the server running", log)
    assert "Traceback" not in log


@extended
@requires_postgresql
def test_unmigrated_postgresql_is_explained_without_sql(postgresql: PostgreSQL, site: Site) -> None:
    site.create()
    site.append("mysite/settings.py", f"DATABASES['default'] = {postgresql.settings()!r}")

    log = site.start("default").wait_for_logged("manage.py migrate")
    with pytest.raises(AssertionError, match="run migrate") as doctor:
        site.project.run("django-admin group_queues doctor")

    assert "does not exist. Run `manage.py migrate`" in log
    assert "LINE 1" not in log + str(doctor.value)


def test_long_call_has_one_line_while_it_runs(site: Site) -> None:
    site.create()
    site.append("shop/tasks.py", GATED_TASK)
    site.call("gated.enqueue()")
    worker = site.start("default")

    worker.wait_for_logged("gated           running")
    site.fix()

    log = worker.wait_for_logged("succeeded")
    assert re.findall(r"gated +(running|succeeded)", log) == ["running", "succeeded"]


def test_schedule_on_an_undefined_queue_is_reported_by_check_and_at_startup(site: Site) -> None:
    site.create()
    site.append("shop/tasks.py", "@task(every=2, queue_name='reports')\ndef report(): ...")

    for output in (site.project.run("django-admin check", with_stderr=True), site.burst().log):
        assert output.count("W016") == 1
        assert "shop.tasks.report uses queue 'reports'" in output
