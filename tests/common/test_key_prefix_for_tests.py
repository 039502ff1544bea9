"""Tests that a project's test suite and its live site use different Redis keys."""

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

from groupqueue import conf, get_queue, publish
from groupqueue.common import key_prefix_for_tests
from groupqueue.transport import cleanup_after_tests, connections
from support.servers import Server, free_port
from tests.markdown import ROOT

SETTINGS = """
SECRET_KEY = "insecure-test-key"
INSTALLED_APPS = ["groupqueue", "shop"]
GROUPQUEUE = {{"default": {{"CONNECTION": "{url}"}}}}
TEST_RUNNER = "shop.running.WithoutChecks"
"""
# Covers projects that skip the system checks, and those that run tests without manage.py.
RUNNER = """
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
import multiprocessing, subprocess, sys

from django.conf import settings
from django.test import SimpleTestCase, override_settings
from groupqueue import get_queue, publish

queue = get_queue()
if not multiprocessing.parent_process():  # Unless they are forked, children import this again.
    publish("note", "at import time", group="test")


def record_prefix():
    with open("prefixes", "a") as prefixes:
        print(queue.prefix, file=prefixes)


class EarlyTests(SimpleTestCase):
    def test_worker_subprocess_shares_the_prefix(self):
        worker = [sys.executable, "-m", "django", "run_group_workers", "--max-messages", "1"]
        with subprocess.Popen(worker) as started:
            publish("note", "in a test", group="test")
            self.assertEqual(started.wait(), 0)
        with open("handled") as handled:
            self.assertEqual(handled.read(), "in a test\\n")
        record_prefix()


class FirstTests(SimpleTestCase):
    def test_publishing(self):
        publish("note", "leftover", group="test")
        record_prefix()


class SecondTests(FirstTests):
    def test_publishing_with_other_settings(self):
        options = dict(settings.GROUPQUEUE["default"], PREFIX="other")
        with override_settings(GROUPQUEUE={"default": options}):
            publish("note", "leftover", group="test")
"""


class Project:
    """A sample project whose tests share a Redis server with its live site."""

    def __init__(self, directory: Path, url: str) -> None:
        self.directory = directory
        (directory / "shop").mkdir()
        (directory / "shop" / "__init__.py").touch()
        (directory / "shop" / "handlers.py").write_text(HANDLERS)
        (directory / "shop" / "tests.py").write_text(TESTS)
        (directory / "shop" / "running.py").write_text(RUNNER)
        (directory / "mysite.py").write_text(SETTINGS.format(url=url))

    def test(self, *command: str) -> set[str]:
        """Run the project's tests and return the key prefixes they used."""
        environment = os.environ | {
            "PYTHONPATH": f"{self.directory}{os.pathsep}{ROOT}",
            "DJANGO_SETTINGS_MODULE": "mysite",
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        }
        del environment[key_prefix_for_tests.VARIABLE]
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
def _isolated_run(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Enable key isolation and treat this process as the main test process."""
    monkeypatch.delenv(key_prefix_for_tests.VARIABLE)
    monkeypatch.setattr(key_prefix_for_tests, "_run_name", None)
    key_prefix_for_tests.begin()
    yield
    monkeypatch.undo()
    conf.reset()


def test_key_prefix_is_disabled_only_if_its_environment_variable_is_empty(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for value, prefix in {"1": "test-", "test": "test-", "": ""}.items():
        monkeypatch.setattr(key_prefix_for_tests, "_run_name", None)
        monkeypatch.setenv(key_prefix_for_tests.VARIABLE, value)
        key_prefix_for_tests.begin()
        assert key_prefix_for_tests.current()[:5] == prefix, value


@pytest.mark.usefixtures("_isolated_run")
def test_cleanup_ignores_unreachable_servers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    port = free_port()
    client, url = redis.Redis("127.0.0.1", port), f"redis://127.0.0.1:{port}/0"
    key_prefix_for_tests.record_server(url)
    monkeypatch.setattr(connections, "used_in_tests", {(url, "gq"): client})
    assert key_prefix_for_tests.recorded_servers() == {url}

    cleanup_after_tests.clear()

    assert key_prefix_for_tests.recorded_servers() == set()


PLUGINS = ("-p", "xdist.plugin", "-p", "pytest_django.plugin", "-p", "groupqueue.pytest_plugin")


@pytest.mark.long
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
    ids=["django", "custom-runner", "pytest"],
)
@pytest.mark.extended
def test_parallel_runs_are_isolated_and_cleaned_up(
    project: Project, default_client: redis.Redis, command: tuple[str, ...]
) -> None:
    publish("note", "live", group="site")
    # Keys left by killed test runs are deleted. Keys of active or remote runs are kept.
    expired, killed, local, remote = (
        f"test-{number}-{os.urandom(4).hex()}" for number in (10**9, *range(10**10 - 3, 10**10))
    )
    for run in (expired, killed, local, remote):
        default_client.set(f"gq:{run}:{{default:0}}:prio", "")
    run_files = {run: Path(tempfile.gettempdir()) / f"groupqueue-{run}" for run in (killed, local)}
    run_files[killed].touch()
    with run_files[local].open("w") as locked_file:
        fcntl.flock(locked_file, fcntl.LOCK_SH)
        prefixes = project.test(*command)
    for path in run_files.values():
        path.unlink()

    assert len(prefixes) == 2
    assert all(prefix.startswith("gq:test-") for prefix in prefixes)
    assert {key.decode().split(":")[1] for key in default_client.keys("*test-*")} == {
        local,
        remote,
    }
    assert [message.payload for message in get_queue().peek("site").messages] == ["live"]
