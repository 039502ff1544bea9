"""Build a project from the Celery migration guide, and run it in tests and with real workers."""

from pathlib import Path

import pytest
import redis

from support.servers import Server
from tests.docs.project import Project
from tests.markdown import DOCS, Block, blocks

pytestmark = pytest.mark.timeout(600)

GUIDE = DOCS / "how-to/migrate-from-celery.md"
GUIDE_URL = "redis://localhost:6379/0"
FILES = Path(__file__).parent / "celery_guide"

SETTINGS = """# mysite/settings.py, at the end
INSTALLED_APPS = ["shop"]
del GROUPQUEUE
"""

# Celery isn't a test dependency.
CELERY_APP = """# mysite/celery.py
from types import SimpleNamespace

app = SimpleNamespace(task=lambda name: lambda function: function)
"""

EAGER_TESTS = """# shop/test_eager.py
import pytest

from shop.tasks import charge


def test_exception_propagates(db):
    with pytest.raises(ValueError):
        charge.enqueue("declined")
"""


@pytest.fixture
def shop(project: Project, default_client: redis.Redis, default_server: Server) -> Project:
    text = GUIDE.read_text()
    assert GUIDE_URL in text
    project.create()
    project.write(Block("python", SETTINGS), Block("python", CELERY_APP))
    project.write(*blocks(text.replace(GUIDE_URL, default_server.url), "python"))
    (project.directory / "shop/bank.py").write_text((FILES / "bank.py").read_text())
    return project


def test_eager_mode_and_mocks(shop: Project):
    shop.write(Block("python", EAGER_TESTS))

    assert shop.run_tests() == 5


@pytest.mark.long
@pytest.mark.parametrize("outbox", [False, True])
def test_recipes_with_real_workers(shop: Project, *, outbox: bool):
    settings = f"""# mysite/settings.py, at the end
for queue in GROUPQUEUE.values():
    queue["OUTBOX"] = {outbox}
DATABASES["default"]["OPTIONS"] = {{"timeout": 60, "transaction_mode": "IMMEDIATE"}}
"""
    probes = f"# shop/handlers.py, at the end\n{(FILES / 'probes.py').read_text()}"
    shop.write(Block("python", settings), Block("python", probes))
    shop.run("django-admin migrate --run-syncdb")
    shop.run("django-admin check --fail-level WARNING")
    (shop.directory / "scenarios.py").write_text((FILES / "scenarios.py").read_text())
    shop.environment["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"

    shop.run("python -m pytest --rootdir . -p no:cacheprovider --exitfirst scenarios.py")
