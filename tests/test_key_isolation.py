"""Are tests of a project kept away from messages that are not theirs?"""

from __future__ import annotations

import fcntl
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
import redis

from groupqueue import conf, get_queue, key_isolation, publish
from groupqueue.transport import cleanup, connections
from tests.markdown import ROOT
from tests.servers import Server

SETTINGS = """
SECRET_KEY = "of no use outside the test"
INSTALLED_APPS = ["groupqueue", "shop"]
GROUPQUEUE = {{"default": {{"CONNECTION": "{url}"}}}}
TEST_RUNNER = "shop.running.WithoutChecks"
"""
# Some projects leave the checks out, and some have a program of their own in place of manage.py.
RUNNING = """
from django.test.runner import DiscoverRunner


class WithoutChecks(DiscoverRunner):
    def run_checks(self, databases):
        pass


if __name__ == "__main__":
    import django

    django.setup()
    raise SystemExit(DiscoverRunner(parallel=2).run_tests(["shop"]))
"""
HANDLERS = """
from groupqueue import handler


@handler("note")
def note(delivery):
    with open("handled", "a") as handled:
        print(delivery.payload, file=handled)
"""
TESTS = """
import subprocess, sys

from django.conf import settings
from django.test import SimpleTestCase, override_settings
from groupqueue import get_queue, publish

queue = get_queue()
publish("note", "while it was imported", group="test")


def note_prefix():
    with open("prefixes", "a") as prefixes:
        print(queue.prefix, file=prefixes)


class EarlyTests(SimpleTestCase):
    def test_a_worker_that_it_starts_handles_its_message(self):
        worker = [sys.executable, "-m", "django", "run_group_workers", "--max-messages", "1"]
        with subprocess.Popen(worker) as started:
            publish("note", "in a test", group="test")
            self.assertEqual(started.wait(), 0)
        with open("handled") as handled:
            self.assertEqual(handled.read(), "in a test\\n")
        note_prefix()


class FirstTests(SimpleTestCase):
    def test_publishing(self):
        publish("note", "and left", group="test")
        note_prefix()


class SecondTests(FirstTests):
    def test_publishing_with_other_settings(self):
        there = dict(settings.GROUPQUEUE["default"], PREFIX="other")
        with override_settings(GROUPQUEUE={"default": there}):
            publish("note", "and left there", group="test")
"""


class Project:
    """A project whose tests use the suite's server as if it were that of a running site."""

    def __init__(self, directory: Path, url: str) -> None:
        self.directory = directory
        (directory / "shop").mkdir()
        (directory / "shop" / "__init__.py").touch()
        (directory / "shop" / "handlers.py").write_text(HANDLERS)
        (directory / "shop" / "tests.py").write_text(TESTS)
        (directory / "shop" / "running.py").write_text(RUNNING)
        (directory / "mysite.py").write_text(SETTINGS.format(url=url))

    def test(self, *command: str) -> set[str]:
        """Run its tests; return which prefixes they had."""
        environment = os.environ | {
            "PYTHONPATH": f"{self.directory}{os.pathsep}{ROOT}",
            "DJANGO_SETTINGS_MODULE": "mysite",
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        }
        del environment[key_isolation.VARIABLE]
        run = subprocess.run(
            [sys.executable, "-W", "error", "-m", *command],
            cwd=self.directory,
            env=environment,
            capture_output=True,
            text=True,
            check=False,
            timeout=300,
        )
        assert run.returncode == 0, run.stdout + run.stderr
        return set((self.directory / "prefixes").read_text().split())


@pytest.fixture
def project(tmp_path: Path, default_server: Server) -> Project:
    """A project that uses the suite's server."""
    return Project(tmp_path, default_server.url)


@pytest.fixture
def _run_of_tests(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Let this process be the first of a run, as it is in other projects."""
    monkeypatch.delenv(key_isolation.VARIABLE)
    monkeypatch.setattr(key_isolation, "_name", None)
    key_isolation.begin()
    yield
    monkeypatch.undo()
    conf.reset()


def test_only_an_empty_variable_gives_the_sites_messages_to_tests(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for value, begins in {"1": "test-", "test": "test-", "": ""}.items():
        monkeypatch.setattr(key_isolation, "_name", None)
        monkeypatch.setenv(key_isolation.VARIABLE, value)
        key_isolation.begin()
        assert key_isolation.current()[:5] == begins, value


@pytest.mark.usefixtures("_run_of_tests")
def test_a_server_that_is_gone_when_tests_end_is_left_alone(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    gone, place = redis.Redis(port=1), "redis://127.0.0.1:1/0"
    key_isolation.record_server(place)
    monkeypatch.setattr(connections, "used_in_tests", {(place, "gq"): gone})
    assert key_isolation.recorded_servers() == {place}

    cleanup.clear()

    assert key_isolation.recorded_servers() == set()


PLUGINS = ("-p", "xdist.plugin", "-p", "pytest_django.plugin", "-p", "groupqueue.pytest_plugin")


@pytest.mark.parametrize(
    "command",
    [
        ("django", "test", "--parallel", "2"),
        pytest.param(("shop.running",), marks=pytest.mark.long),
        pytest.param(
            ("pytest", *PLUGINS, "-n", "2", "-k", "publishing", "shop/tests.py"),
            marks=pytest.mark.long,
        ),
    ],
    ids=["django", "a program of its own", "pytest"],
)
def test_parallel_tests_have_messages_of_their_own_and_leave_none(
    project: Project, default_client: redis.Redis, command: tuple[str, ...]
) -> None:
    publish("note", "the site's", group="site")
    # What killed runs have left goes as well. Another may still go on, here or elsewhere.
    long_ago, killed, here, elsewhere = (
        f"test-{number}-{os.urandom(4).hex()}" for number in (10**9, *range(10**10 - 3, 10**10))
    )
    for run in (long_ago, killed, here, elsewhere):
        default_client.set(f"gq:{run}:{{default:0}}:prio", "")
    notes = {run: Path(tempfile.gettempdir()) / f"groupqueue-{run}" for run in (killed, here)}
    notes[killed].touch()
    with notes[here].open("w") as held:
        fcntl.flock(held, fcntl.LOCK_SH)
        prefixes = project.test(*command)
    for left in notes.values():
        left.unlink()

    assert len(prefixes) == 2
    assert all(prefix.startswith("gq:test-") for prefix in prefixes)
    assert {key.decode().split(":")[1] for key in default_client.keys("*test-*")} == {
        here,
        elsewhere,
    }
    assert [message.payload for message in get_queue().peek("site").messages] == ["the site's"]
