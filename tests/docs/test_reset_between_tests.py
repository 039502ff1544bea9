"""Test GROUPQUEUE_RESET_BETWEEN_TESTS in a project with the manual's settings block."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
import redis

from groupqueue.common import key_prefix_for_tests
from groupqueue.transport import connections, django_test_hooks
from support.servers import Server
from tests.docs.project import Project
from tests.markdown import Block

if TYPE_CHECKING:
    from pytest_django import Settings

pytestmark = pytest.mark.timeout(600)

RUN = "test-1798124916-5f3a9c01"
SETTINGS = """# mysite/settings.py, at the end
GROUPQUEUE["sharded"] = {**GROUPQUEUE["default"], "SHARDS": 2}
GROUPQUEUE["memory"] = {**GROUPQUEUE["default"], "CONNECTION": "groupqueue.testing.fake_redis"}
"""
TASKS = """# shop/tasks.py
from groupqueue.tasks import task


@task(group="g")
def job(): ...
"""
TESTS = """# shop/test_reset.py
from django.test import TestCase, TransactionTestCase

from groupqueue import get_queue
from groupqueue.testing import run_until_empty
from shop.tasks import job

QUEUES = ("default", "sharded", "memory")


class Leaking:
    def setUp(self):
        for name in QUEUES:
            job.using(queue_name=name, dedup_key="key").enqueue()

    def test_first(self):
        for name in QUEUES:
            self.assertEqual(run_until_empty(name).processed, 1)
            get_queue(name).pause("g")
            job.using(queue_name=name).enqueue()
            self.assertEqual(run_until_empty(name).processed, 0)

    test_second = test_first


class RolledBackTests(Leaking, TestCase): ...


class CommittingTests(Leaking, TransactionTestCase): ...
"""
ONCE_TASKS = """# shop/tasks.py
from groupqueue.tasks import task


@task(once=True)
def job(name):
    print(name)
"""
PLAIN_TESTS = """# shop/test_plain.py
import os
from unittest import TestCase

from groupqueue import get_queue
from groupqueue.testing import run_until_empty
from shop.tasks import job


class PlainTests(TestCase):
    def test_job(self):
        job.using(group="g").enqueue("test")
        self.assertEqual(run_until_empty().processed, 1)
        job.using(group="g").enqueue("leftover")
        job.enqueue("leftover")
        get_queue().pause("g")
        if "KILLED" in os.environ:
            os._exit(0)

    test_job_again = test_job
"""
FIXED_PREFIX = """# mysite/settings.py, at the end
GROUPQUEUE["default"]["TEST"] = {"PREFIX": "shop-tests"}
"""
PRINT_ROWS = """
from django.apps import apps
for model in apps.get_app_config("groupqueue_outbox").get_models():
    print(list(model.objects.values()))
"""


@pytest.mark.long
def test_run_without_a_test_database_shares_no_rows_with_the_site(
    project: Project, default_server: Server, default_client: redis.Redis
) -> None:
    project.create_from_manual()
    project.write(Block("python", ONCE_TASKS), Block("python", PLAIN_TESTS))
    project.environment["REDIS_URL"] = default_server.url
    del project.environment[key_prefix_for_tests.VARIABLE]
    project.run("django-admin migrate")
    enqueue = "from shop.tasks import job; job.using(group='g').enqueue('a'); job.enqueue('b')"
    rows = project.shell(enqueue + PRINT_ROWS)

    project.run("django-admin test")
    assert project.shell(PRINT_ROWS) == rows

    project.environment["KILLED"] = "1"
    project.run("django-admin test")
    default_client.flushdb()  # The site's tasks now depend on their rows.
    output = project.shell("from groupqueue.testing import run_until_empty; run_until_empty()")
    assert sorted(output.split()) == ["a", "b"]


@pytest.mark.long
def test_run_with_a_fixed_prefix_of_its_own_shares_no_rows_with_the_site(
    project: Project, default_server: Server, default_client: redis.Redis
) -> None:
    project.create_from_manual()
    project.write(*(Block("python", text) for text in (FIXED_PREFIX, ONCE_TASKS, PLAIN_TESTS)))
    project.environment["REDIS_URL"] = default_server.url
    del project.environment[key_prefix_for_tests.VARIABLE]
    project.run("django-admin migrate")
    project.shell("from shop.tasks import job; job.enqueue('site')")

    project.run("django-admin test shop.test_plain.PlainTests.test_job")

    default_client.flushdb()
    output = project.shell("from groupqueue.testing import run_until_empty; run_until_empty()")
    assert output.split() == ["site"]


@pytest.mark.parametrize(
    "command",
    [
        "django-admin test",
        pytest.param("django-admin test --parallel 2", marks=pytest.mark.long),
        pytest.param("pytest", marks=pytest.mark.long),
    ],
)
def test_each_test_starts_with_empty_queues(
    project: Project, default_server: Server, default_client: redis.Redis, command: str
) -> None:
    project.create_from_manual()
    project.write(*(Block("python", text) for text in (SETTINGS, TASKS, TESTS)))
    project.environment["REDIS_URL"] = default_server.url
    del project.environment[key_prefix_for_tests.VARIABLE]

    if command == "pytest":
        assert project.run_tests() == 4
    else:
        project.run(command)

    assert default_client.keys() == []


@pytest.mark.parametrize(
    ("run", "is_enabled", "is_deleted"),
    [(RUN, True, True), (RUN, False, False), ("", True, False), (f"{RUN}-*", True, False)],
)
def test_only_the_keys_of_the_current_run_are_deleted(
    default_client: redis.Redis,
    settings: Settings,
    monkeypatch: pytest.MonkeyPatch,
    run: str,
    *,
    is_enabled: bool,
    is_deleted: bool,
) -> None:
    monkeypatch.setenv(key_prefix_for_tests.VARIABLE, run)
    monkeypatch.setattr(key_prefix_for_tests, "_run_name", None)
    monkeypatch.setattr(key_prefix_for_tests, "record_server", lambda _: None)
    monkeypatch.setattr(connections, "used_in_tests", {})
    default = settings.GROUPQUEUE["default"]
    settings.GROUPQUEUE = {"default": default, "fixed": default | {"TEST": {"PREFIX": "gq"}}}
    settings.GROUPQUEUE_RESET_BETWEEN_TESTS = is_enabled
    connections.get_transport("default")
    connections.get_transport("fixed")
    prefixes = ("gq", f"gq:{RUN}-gw1", "gq:test-1-00000000", f"other:{RUN}", f"gq:{RUN}")
    *foreign, own = keys = [f"{prefix}:{{default:0}}:prio".encode() for prefix in prefixes]
    default_client.mset(dict.fromkeys(keys, ""))

    django_test_hooks.reset_queues()

    assert set(default_client.keys()) == {*foreign} | (set() if is_deleted else {own})
