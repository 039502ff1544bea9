"""Test that each kind of process loads what it needs, when it can afford to, and nothing else."""

from __future__ import annotations

import ast
import json
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from groupqueue.exceptions import ConfigurationError
from groupqueue.transport import connections, urls
from support import stock_site
from support.servers import Server, free_port
from support.stock_site import GROUPQUEUE, ROOT, StockSite
from tests.worker.databases import PostgreSQL, requires_postgresql

pytestmark = pytest.mark.slow

PAGES = ("actions", "admin.pages", "admin.views", "monitoring.responses", "reports")
TOOLS = (*PAGES, "management", "testing")
# What a project's modules usually import and declare.
DECLARATIONS = """
import os, time
from groupqueue import Delivery, Retry, handler, publish, signals
from groupqueue.middleware import Call
from groupqueue.tasks import enqueue_many, raise_if_cancelled, report_progress

@handler("orders.paid")
def paid(delivery: Delivery): pass

@task(every="1h")
def hourly(): pass

@task(coalesce=True, window=0.01)
def reindex(): pass

@task(concurrency=2, expires_in="1h", once=True)
def thumbnail(): report_progress(1, 1)

@task(dedup_key="mail")
def mail(): pass

@task(max_attempts=2, backoff=(0.01, 0.01), once=True)
def fail(): raise ValueError

@task(timeout=0.1, on_error={"groupqueue.HandlerTimeout": "dead_letter"})
async def hang():
    import asyncio
    await asyncio.Event().wait()
"""
MONITORING_URLS = """
from django.urls import include
urlpatterns += [path("queues/", include("groupqueue.urls"))]
"""
# Records the imports that are made in groupqueue's threads, or below a commit hook.
WATCH_IMPORTS = """
import json, sys, threading, traceback

class Watcher:
    names, is_strict = [], False

    def find_spec(self, name, path, target=None):
        callers = [frame.f_code.co_name for frame, _ in traceback.walk_stack(None)]
        is_own_thread = threading.current_thread().name.startswith("groupqueue-")
        if self.is_strict or is_own_thread or "run_and_clear_commit_hooks" in callers:
            self.names.append(name)

    def save(self):
        with open("imports", "w") as file:
            json.dump(self.names, file)

watcher = Watcher()
sys.meta_path.insert(0, watcher)
"""
# Only the tools call the functions that import these.
UNUSED_BY_WORKERS = {
    "admin.views",
    "core.operations.integrity",
    "integrations.prometheus",
    "monitoring.responses",
    "transport.cleanup_after_tests",
    "transport.diagnostics.preflight",
    "transport.shard_placement",
}


@pytest.fixture
def site(tmp_path: Path, default_server: Server, default_client: Any) -> StockSite:
    return create_site(tmp_path, default_server.url)


def create_site(folder: Path, redis_url: str) -> StockSite:
    site = StockSite(folder / "site", GROUPQUEUE, redis_url)
    files = {"shop/tasks.py": DECLARATIONS, "mysite/urls.py": MONITORING_URLS}
    site.append(files | {"watching.py": WATCH_IMPORTS})
    return site


def within(modules: Iterable[str], *packages: str) -> list[str]:
    prefixes = tuple(f"{package}." for package in packages)
    return [name for name in modules if f"{name}.".startswith(prefixes)]


def read_imports(site: StockSite) -> list[str]:
    names: list[str] = json.loads((site.folder / "imports").read_text())
    return names


def test_site_starts_without_the_driver_the_worker_or_the_tools(site: StockSite) -> None:
    reverse = "from django.urls import reverse; reverse('admin:groupqueue_groupqueue_changelist')"

    [report] = site.run(f"manage('check'); import mysite.wsgi; {reverse}; report()")

    assert "tasks.backends" in report.own_modules
    assert within(report.own_modules, *TOOLS, "worker", "queues", "outbox.senders") == []
    assert "redis" not in report.modules


def test_site_enqueues_and_cancels_without_the_worker_or_the_tools(site: StockSite) -> None:
    site.migrate()

    [report] = site.run("""
get("/send/")
from groupqueue import get_queue, tasks
from shop.tasks import work
result = work.enqueue(2)
assert tasks.cancel(result) and tasks.get_progress(result) is None
result.refresh()
get_queue().snapshot()
report()
""")

    assert within(report.own_modules, *TOOLS, "worker") == []


FIRST_REQUEST = """
import contextlib, sys, threading
from datetime import timedelta
import mysite.wsgi
from django.utils import timezone
from shop import tasks
from watching import watcher

def send():
    {calls}

tasks.send = send
with contextlib.suppress(AssertionError if {may_fail} else ()):
    get("/send/")
if background := sys.modules.get("groupqueue.outbox.senders.background"):
    background.flush()
assert {has_thread} == any(thread.name == "groupqueue-sender" for thread in threading.enumerate())
watcher.save()
"""
CALLS = (
    "tasks.work.enqueue(1)",
    "tasks.thumbnail.enqueue(); tasks.reindex.enqueue();"
    " tasks.work.using(run_after=timezone.now() + timedelta(hours=1)).enqueue(1)",
)


@pytest.fixture(params=["available", "unavailable"])
def redis_url(request: pytest.FixtureRequest, default_server: Server, default_client: Any) -> str:
    if request.param == "available":
        return default_server.url
    return f"redis://127.0.0.1:{free_port()}"


@pytest.mark.parametrize("has_outbox", [True, False])
def test_commit_hook_imports_nothing(tmp_path: Path, redis_url: str, *, has_outbox: bool) -> None:
    site = create_site(tmp_path, redis_url)
    if has_outbox:
        site.migrate()
    else:
        site.append({"mysite/settings.py": 'del GROUPQUEUE["default"]["PRESET"]'})
    calls = f"{CALLS[1]}; tasks.mail.enqueue()"

    # Without the outbox, an outage fails the request.
    site.run(FIRST_REQUEST.format(calls=calls, may_fail=not has_outbox, has_thread=False))

    assert read_imports(site) == []


@requires_postgresql
def test_sender_thread_imports_nothing(tmp_path: Path, redis_url: str) -> None:
    database = PostgreSQL()
    try:
        site = create_site(tmp_path, redis_url)
        site.append({"mysite/settings.py": f'DATABASES["default"] = {database.settings()!r}'})
        site.migrate()
        for calls in CALLS:
            site.run(FIRST_REQUEST.format(calls=calls, may_fail=False, has_thread=True))

            assert read_imports(site) == []
    finally:
        database.drop()


def test_worker_imports_what_it_needs_at_its_start(site: StockSite) -> None:
    site.append(
        {
            "shop/handlers.py": """
from groupqueue.signals import worker_stopped
from watching import watcher

worker_started.connect(lambda **_: vars(watcher).update(names=[], is_strict=True), weak=False)
worker_stopped.connect(lambda **_: watcher.save(), weak=False)
"""
        }
    )
    site.migrate()

    worker, supervisor = site.run(f"""
import mysite.wsgi
from groupqueue import get_queue
from shop import tasks
for task in (tasks.reindex, tasks.thumbnail, tasks.fail, tasks.hang):
    task.enqueue()
{stock_site.WORKER}
assert get_queue().dead_letters().total
""")

    # Resolving the dotted path in `on_error` only tries to import a module.
    assert set(within(read_imports(site), "groupqueue")) <= {"groupqueue.HandlerTimeout"}
    # The cache's client is created just after `worker_started`.
    assert set(within(read_imports(site), "django")) <= {"django.core.cache.backends.locmem"}
    shared = {"actions", "actions.base"}  # The two commands share their base.
    assert set(within(worker.own_modules, *PAGES)) <= shared
    for_output = {"reports", "reports.declared_tasks", "reports.glossary"}
    assert set(within(supervisor.own_modules, *PAGES)) <= shared | for_output
    # The run can't reach every late import, so read the source too.
    late = {target for name in worker.own_modules for target in find_late_imports(name)}
    assert late - set(worker.own_modules) <= UNUSED_BY_WORKERS


def test_supervisor_imports_what_it_needs_at_its_start(site: StockSite) -> None:
    site.migrate()

    site.run(f"""
import mysite.wsgi
from groupqueue.worker.supervisor.main import Supervisor
from watching import watcher

def run(supervisor, announce, run=Supervisor.run):
    watcher.is_strict = True
    return run(supervisor, announce)

Supervisor.run = run
{stock_site.WORKER}
watcher.save()
""")

    assert read_imports(site) == []


def find_late_imports(module: str) -> Iterator[str]:
    """Yield the modules of groupqueue that a module's functions import."""
    path = find_source(module)
    if path is None:  # A former name, which only pickles use.
        return
    for function in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        if not isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
            continue
        for node in ast.walk(function):
            if isinstance(node, ast.ImportFrom) and str(node.module).startswith("groupqueue"):
                for alias in node.names:
                    name = f"{node.module}.{alias.name}".removeprefix("groupqueue.")
                    yield name if find_source(name) else name.rpartition(".")[0]


def find_source(module: str) -> Path | None:
    stem = ROOT.joinpath("groupqueue", *module.split("."))
    paths = (stem.with_suffix(".py"), stem / "__init__.py")
    return next((path for path in paths if path.exists()), None)


def test_threads_can_load_the_pages_and_the_sending_path_at_once(site: StockSite) -> None:
    site.migrate()

    site.run("""
import sys, threading
from concurrent.futures import ThreadPoolExecutor
import mysite.wsgi, mysite.urls
from django.contrib.auth.models import User
from django.test import Client
from groupqueue import publish
from shop.tasks import work

user = User.objects.create_superuser("admin")

def prepare_request(path):
    client = Client(HTTP_HOST="localhost")
    client.force_login(user)
    return lambda: client.get(path).status_code == 200

steps = [
    prepare_request("/admin/groupqueue/groupqueue/"),
    prepare_request("/queues/stats.json"),
    lambda: work.enqueue(1),
    lambda: publish("orders.paid", {}, group="a", on_commit=False),
]
barrier = threading.Barrier(len(steps))

def run(step):
    barrier.wait()
    return step()

sys.setswitchinterval(0.00001)
with ThreadPoolExecutor(len(steps)) as pool:
    assert all(pool.map(run, steps))
""")


LATE_ENTRY_POINTS = (
    "from groupqueue import Settlement",
    "from groupqueue import get_queue",
    "from groupqueue.tasks import cancel",
    "import groupqueue.admin.views",
    "import groupqueue.monitoring.responses",
    "import groupqueue.outbox.senders.background",
    "import groupqueue.transport.connections",
)


def test_late_imports_cannot_deadlock_with_each_other(site: StockSite) -> None:
    # Python locks a module before it imports the module's package. If the package imports that
    # module, a thread that starts with the package takes the two locks in the opposite order.
    site.run(f"""
import os, sys, traceback
import mysite.wsgi, mysite.urls, redis.asyncio

class Watcher:
    def find_spec(self, name, path, target=None):
        stack = [frame for frame, _ in traceback.walk_stack(None)]
        loads = [frame for frame in stack if frame.f_code.co_name == "_find_and_load"]
        locked = [frame.f_locals["name"] for frame in loads]
        assert locked.count(name) == 1 or not name.startswith("groupqueue"), locked

sys.meta_path.insert(0, Watcher())
for statement in {LATE_ENTRY_POINTS}:
    if not os.fork():  # Each statement must be the first.
        exec(statement)
        os._exit(0)
    assert os.wait()[1] == 0, statement
""")


def test_worker_records_a_failure_before_it_calls_the_projects_receivers(site: StockSite) -> None:
    site.append(
        {
            "mysite/settings.py": 'GROUPQUEUE["default"]["MAX_CRASHES"] = 1',
            "shop/tasks.py": """
@task(max_attempts=1)
def refuse(): raise ValueError

@task
def crash(): os._exit(1)
""",
            "shop/handlers.py": """
from django.dispatch import receiver
from groupqueue import signals
from shop import tasks

@receiver([signals.message_failed, signals.group_halted, signals.message_dead])
def note_status(delivery, **_):
    task = getattr(tasks, delivery.name.rpartition(".")[2])
    with open("statuses", "a") as file:
        print(task.name, task.get_result(delivery.id).status, file=file)
""",
        }
    )
    site.migrate()

    site.run(f"""
import mysite.wsgi
from shop import tasks
tasks.crash.enqueue()
tasks.refuse.enqueue()
{stock_site.WORKER}
""")

    statuses = set((site.folder / "statuses").read_text().splitlines())
    assert statuses == {"refuse FAILED", "crash FAILED"}


def test_worker_loads_the_sentry_integration_at_its_start(site: StockSite) -> None:
    pytest.importorskip("sentry_sdk")
    init = "import sentry_sdk; sentry_sdk.init(default_integrations=False)"
    site.append({"mysite/settings.py": init})
    site.migrate()

    worker, supervisor = site.run(stock_site.WORKER)

    assert "integrations.sentry" in worker.own_modules
    assert "integrations.sentry" in supervisor.own_modules


def test_tools_load_the_code_that_runs_tasks(site: StockSite) -> None:
    site.migrate()

    site.run("""
import mysite.wsgi
from groupqueue.testing import run_until_empty
from shop.tasks import work
work.enqueue(1)
assert run_until_empty().processed == 1
""")


URL_PARTS = (
    "localhost",
    "[::1]",
    "[",
    "a",
    ":",
    "6379",
    "99999",
    "@",
    "/",
    "0",
    "²",
    "%",
    ",",
    " ",
)


@given(st.sampled_from(urls.SCHEMES), st.lists(st.sampled_from(URL_PARTS), max_size=6))
def test_url_is_checked_equally_well_without_the_driver(scheme: str, parts: list[str]) -> None:
    url = scheme + "".join(parts)

    def is_valid(check: Callable[[str, str], None]) -> bool:
        try:
            check(url, "CONNECTION")
        except ConfigurationError:
            return False
        return True

    assert not urls.needs_driver(url)
    assert is_valid(urls.validate_url) == is_valid(connections.check_url)
