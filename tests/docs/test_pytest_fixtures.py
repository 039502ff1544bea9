"""Test the documented pytest fixtures in a separate project."""

from __future__ import annotations

import subprocess
import sys
import tomllib

import pytest

from tests.docs.project import Project
from tests.markdown import ROOT

# The timeout allows for a heavily loaded machine.
pytestmark = pytest.mark.timeout(600)

FIXTURES = """
import pytest

from groupqueue import get_queue, handler, publish
from groupqueue.conf import get_config
from groupqueue.testing import fake_redis, run_until_empty

handled = []


@handler("note")
def note(delivery):
    handled.append(delivery.payload)


def test_messages_are_captured(published_messages):
    publish("note", 1, group="g")

    published_messages.assert_published("note", payload=1, group="g")


@pytest.mark.parametrize("number", [1, 2])
def test_server_starts_empty(groupqueue_server, number):
    assert groupqueue_server.keys() == []
    publish("note", number, group="g")
    assert b"gq:{default:0}:q:g" in groupqueue_server.keys()


def test_other_settings_are_preserved(groupqueue_server):
    assert get_config().policy.max_attempts == 1


def test_messages_are_handled(groupqueue_server):
    publish("note", 1, group="g")
    assert run_until_empty().processed == 1
    assert handled == [1]


def test_settings_are_restored():
    assert get_config().connection == "unix:///nonexistent/redis.sock"
"""


@pytest.mark.long
def test_pytest_fixtures_work_in_a_project_without_a_redis_server(project: Project) -> None:
    project.create(
        CONNECTION="unix:///nonexistent/redis.sock", MAX_ATTEMPTS=1, TEST={"PREFIX": "gq"}
    )
    (project.directory / "shop/test_fixtures.py").write_text(FIXTURES)

    assert project.run_tests() == 6


def test_plugin_does_not_import_django_or_redis() -> None:
    pyproject = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))
    plugin = pyproject["project"]["entry-points"]["pytest11"]["groupqueue"]
    program = (
        f"import sys, {plugin} as plugin; plugin.published_messages; plugin.groupqueue_server;"
        "print([name for name in sys.modules if name.split('.')[0] in ('django', 'redis')])"
    )

    run = subprocess.run(
        [sys.executable, "-W", "error", "-c", program],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=True,
    )
    assert run.stdout.strip() == "[]"
