"""Run the guides' short recipes that need a real worker."""

import re

import django
import pytest
import redis

from support.servers import Server
from tests.docs.project import Project
from tests.markdown import DOCS, Block, blocks, section

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

WORKER = "django-admin run_group_workers --burst"
SETTINGS = """# mysite/settings.py, at the end
INSTALLED_APPS += ["django.contrib.auth", "django.contrib.contenttypes"]
os.environ.setdefault("MAILING_SUPERVISOR", str(os.getpid()))  # Its processes inherit this.
"""
STOP_AT_SECOND_MAIL = """# shop/tasks.py, at the end
import os, signal

def email_user(user, *args):
    print("mailed", user.username)
    if user.username == "b":
        os.kill(int(os.environ["MAILING_SUPERVISOR"]), signal.SIGTERM)
        assert stopping.wait(300)

User.email_user = email_user
"""
START_MAILING = """
from shop.tasks import *
User.objects.bulk_create(User(username=name) for name in "abcd")
send_mailing.enqueue(Mailing.objects.create().pk)
"""
FAILING_TASK = """# shop/tasks.py
from django.conf import settings
from django.utils.log import AdminEmailHandler
from groupqueue.tasks import task

settings.ADMINS = ["ada@example.com"]
AdminEmailHandler.send_mail = lambda *args, **kwargs: print("mailed admins")

@task(max_attempts=1)
def fail():
    raise ValueError
"""
RENAME_QUEUE = """# mysite/settings.py, at the end
GROUPQUEUE = {"shop": GROUPQUEUE["default"]}
TASKS["default"]["OPTIONS"]["TASK_OPTIONS"] = {"*": {"queue_name": "shop"}}
"""
GREETING_TASKS = """# shop/tasks.py
from groupqueue.tasks import task

@task
def greet(name):
    print("mailed", name)

@task
async def agreet(name):
    print("mailed", name)
"""
CATCHING_TASK = """# shop/tasks.py
import asyncio, contextlib, contextvars, threading
from groupqueue import Retry
from groupqueue.tasks import task

barrier = asyncio.Barrier(20)
has_polled = contextvars.ContextVar("has_polled", default=False)
start = threading.Thread.start

def report_start(thread):
    if has_polled.get():
        print("started a thread")
    start(thread)

threading.Thread.start = report_start

@task
async def poll():
    await barrier.wait()
    with contextlib.suppress(Exception):
        raise Retry(60)
    has_polled.set(True)
    print("polled")
"""
FILE_CACHE = """
CACHES = {"default": {"BACKEND": "django.core.cache.backends.filebased.FileBasedCache"}}
CACHES["default"]["LOCATION"] = BASE_DIR / "cache"
"""
LOCKING_TASK = """# shop/tasks.py
import os, signal, threading
from django.core.cache import cache
from groupqueue.tasks import task

@task(takes_context=True)
def import_feed(context):
    key, call_id, timeout = "feed", context.task_result.id, 3600
    if not ({condition}):
        return "skipped"
    try:
        if cache.add("is_first", True, None):
            print("duplicate was", import_feed.apply().return_value)
            {interrupt}
            threading.Event().wait(300)
        print("imported")
    finally:
        cache.delete(key)
"""
INTERRUPTIONS = {
    "deploy": 'os.kill(int(os.environ["MAILING_SUPERVISOR"]), signal.SIGTERM)',
    "crash": "os.kill(os.getpid(), signal.SIGKILL)",
}


@pytest.fixture
def shop(project: Project, default_client: redis.Redis, default_server: Server) -> Project:
    project.create_from_manual()
    project.environment["REDIS_URL"] = default_server.url
    return project


def install(shop: Project, *files: Block) -> None:
    shop.write(*files)
    shop.run("django-admin migrate --run-syncdb")


def get_command(page: str, heading: str) -> str:
    [command] = blocks(section(DOCS / f"how-to/{page}.md", heading), "sh")
    return command.text.replace("python manage.py", "django-admin")


def get_recipients(output: str) -> list[str]:
    return [line.split()[1] for line in output.splitlines() if line.startswith("mailed")]


def test_long_task_continues_in_the_next_worker(shop: Project):
    files = [
        block for block in blocks((DOCS / "how-to/deploying-changes.md").read_text()) if block.path
    ]
    install(shop, *files, Block("python", SETTINGS), Block("python", STOP_AT_SECOND_MAIL))
    shop.shell(START_MAILING)

    assert get_recipients(shop.run(WORKER)) == ["a", "b"]
    assert get_recipients(shop.run(WORKER)) == ["c", "d"]


def test_rate_limits_one_task_whose_backlog_is_then_purged(
    shop: Project, default_client: redis.Redis
):
    install(shop, blocks((DOCS / "how-to/concurrency.md").read_text())[0])
    shop.run(get_command("concurrency", "Limiting a task's rate"))
    shop.shell(
        "from shop.tasks import *\nfor n in range(3): export.enqueue(n); import_row.enqueue(1, n)"
    )

    assert "4 processed" in shop.run(WORKER)

    default_client.flushall()
    assert "deleted: 2." in shop.run(get_command("developing", "Emptying a queue"), "--yes")
    default_client.flushall()
    assert " 0 processed" in shop.run(WORKER)


def test_default_logging_mails_the_last_failure_from_django_6(shop: Project):
    install(shop, Block("python", FAILING_TASK))
    shop.shell("from shop.tasks import fail; fail.enqueue()")

    assert get_recipients(shop.run(WORKER)) == (["admins"] if django.VERSION >= (6,) else [])


def test_only_one_process_listens_for_debugpy(shop: Project):
    # debugpy isn't a test dependency.
    debugpy = Block("python", "# debugpy.py\ndef listen(port): print('listening on', port)\n")
    install(
        shop, debugpy, *blocks(section(DOCS / "reference/development.md", "Debuggers"), "python")
    )
    shop.environment["DEBUGPY"] = "1"

    assert shop.run(WORKER).count("listening on 5678") == 1


def test_site_without_a_default_queue_passes_the_checks(shop: Project):
    install(shop, Block("python", RENAME_QUEUE), Block("python", GREETING_TASKS))
    shop.shell("from shop.tasks import *; greet.enqueue('a'); agreet.enqueue('b')")

    shop.run("django-admin check --fail-level WARNING")
    assert sorted(get_recipients(shop.run(WORKER))) == ["a", "b"]


def test_ignored_exceptions_of_async_calls_start_one_thread(shop: Project):
    install(shop, Block("python", CATCHING_TASK))
    shop.shell("from shop.tasks import *; [poll.enqueue() for _ in range(20)]")

    output = shop.run(f"{WORKER} --concurrency 20", with_stderr=True)

    assert output.count("polled") == 20
    assert output.count("[task_exception_ignored]") == 1
    assert output.count("started a thread") == 1


@pytest.mark.parametrize("interruption", ["deploy", "crash"])
@pytest.mark.parametrize("accepts_own_id", [True, False])
def test_interrupted_task_passes_its_own_lock(
    shop: Project, interruption: str, *, accepts_own_id: bool
):
    guide = (DOCS / "how-to/migrate-from-celery.md").read_text()
    [condition] = re.findall(r"`(cache\.add\([^`]+ or [^`]+)`", guide)
    if not accepts_own_id:
        condition = condition.partition(" or ")[0]
    tasks = LOCKING_TASK.format(condition=condition, interrupt=INTERRUPTIONS[interruption])
    install(shop, Block("python", SETTINGS + FILE_CACHE), Block("python", tasks))
    shop.shell("from shop.tasks import *; import_feed.enqueue()")

    output = shop.run(f"{WORKER} --shutdown-timeout 0.1") + shop.run(WORKER)

    assert output.count("imported") == int(accepts_own_id)
    assert output.count("duplicate was skipped") == 1
