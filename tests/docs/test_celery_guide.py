"""Build a project from the Celery migration guide, and run it with real workers."""

import ast

import pytest
import redis

from support.servers import Server
from tests.docs.celery_guide import FILES, GUIDE, write_guide
from tests.docs.project import Project
from tests.markdown import DOCS, Block, blocks, section

pytestmark = pytest.mark.timeout(600)


@pytest.fixture
def shop(project: Project, default_client: redis.Redis, default_server: Server) -> Project:
    write_guide(project, default_server)
    return project


@pytest.mark.long
@pytest.mark.parametrize("outbox", [pytest.param(False, marks=pytest.mark.extended), True])
def test_recipes_with_real_workers(shop: Project, *, outbox: bool):
    settings = f"""# mysite/settings.py, at the end
for queue in GROUPQUEUE.values():
    queue["OUTBOX"] = queue["DURABLE"] = {outbox}
DATABASES["default"]["OPTIONS"] = {{"timeout": 60, "transaction_mode": "IMMEDIATE"}}
"""
    probes = f"# shop/handlers.py, at the end\n{(FILES / 'probes.py').read_text()}"
    shop.write(Block("python", settings), Block("python", probes))
    shop.run("django-admin migrate --run-syncdb")
    shop.run("django-admin check --fail-level WARNING")
    (shop.directory / "scenarios.py").write_text((FILES / "scenarios.py").read_text())
    shop.environment["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"

    shop.run("python -m pytest --rootdir . -p no:cacheprovider --exitfirst scenarios.py")


def test_stored_schedules_and_eager_settings(shop: Project):
    (shop.directory / "test_eager.py").write_text((FILES / "eager.py").read_text())
    shop.environment["DJANGO_SETTINGS_MODULE"] = "mysite.settings_for_tests"

    assert shop.run_tests() == 13


def test_limiting_every_task_keeps_the_timeout_policy(shop: Project):
    shop.write(*blocks(section(DOCS / "how-to/concurrency.md", "Limiting every task"), "python"))

    output = shop.shell('from mysite.settings import TASKS; print(TASKS["default"]["OPTIONS"])')

    assert ast.literal_eval(output)["TASK_OPTIONS"]["*"] == {
        "concurrency": 6,
        "on_error": {"groupqueue.HandlerTimeout": {"max_attempts": 1}},
    }


def test_first_eager_settings_need_no_commit(shop: Project):
    code = """
from django.core import mail
from django.db import transaction
from django.utils import timezone
from shop.tasks import send_receipt

with transaction.atomic():
    send_receipt.using(run_after=timezone.now()).enqueue(17)
    print(mail.outbox[0].subject)
"""
    shop.write(blocks(section(GUIDE, "Tests"), "python")[0])

    output = shop.run("django-admin shell --settings mysite.settings_for_tests -c", code)

    assert "Receipt for order 17" in output
