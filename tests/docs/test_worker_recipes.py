"""Run the guides' short recipes that need a real worker."""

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
