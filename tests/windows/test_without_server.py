"""A project works without a server, except for the commands that need the queue."""

from __future__ import annotations

import pytest

from tests.windows.site import Site

pytestmark = pytest.mark.timeout(900)

TESTS = """
from groupqueue.testing import capture_published, run_until_empty
from shop.tasks import charge, pause

class Running(TestCase):
    def test_run(self):
        charge.enqueue(1, 2)
        pause.enqueue()
        self.assertEqual(run_until_empty().processed, 2)

class Capturing(TestCase):
    def test_capture(self):
        with capture_published() as published, self.captureOnCommitCallbacks(execute=True):
            charge.enqueue(1, 2)
        published.assert_enqueued(charge, 1, 2)
"""


def test_check_passes_and_advises_a_server(serverless_site: Site):
    output = serverless_site.run("python manage.py check")

    assert "groupqueue.W018" in output
    assert "docker run" in output


@pytest.mark.parametrize(
    ("command", "exit_code"), [("group_queues stats", 3), ("run_group_workers --skip-checks", 1)]
)
def test_commands_ask_for_a_server(serverless_site: Site, command: str, exit_code: int):
    output = serverless_site.run(f"python manage.py {command}", exit_code=exit_code)

    assert "REDIS_URL" in output
    assert "docker run" in output
    assert "Traceback" not in output


@pytest.mark.parametrize(
    ("command", "summary"),
    [
        ("python manage.py test", "Ran 2 tests"),
        ("python manage.py test --parallel 2", "Ran 2 tests"),
        ("python -m pytest -W error -p no:asyncio --ds mysite.settings shop/tests.py", "2 passed"),
    ],
)
def test_project_tests_pass(serverless_site: Site, command: str, summary: str):
    serverless_site.append("shop/tests.py", TESTS)
    temporary = serverless_site.folder / "temporary"
    temporary.mkdir()
    serverless_site.environment["TMPDIR"] = str(temporary)

    assert summary in serverless_site.run(command)
    assert not list(temporary.glob("groupqueue-*"))
