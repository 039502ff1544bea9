"""A mailing that was enqueued by mistake, its operator, and a worker with the worst timing."""

from __future__ import annotations

import contextlib
from typing import Any

import pytest
import redis
from django.contrib.messages import get_messages
from django.test import Client

from groupqueue import conf, get_queue
from groupqueue.core import calls
from groupqueue.core.operations import bulk_runner
from groupqueue.testing import run_until_empty
from support.servers import wait_for_next_ms
from tests.admin.conftest import admin_url, get_page
from tests.admin.html_parser import Form
from tests.management.conftest import QueueHelper, run_cli
from tests.management.job_runner import execute_job
from tests.tasks.conftest import Define

SOURCE = """
    broken = []

    @task(**options)
    def mail(number):
        if broken:
            raise KeyError(number)
        calls.append(number)

    @task(group="list", max_attempts=1)
    def prepare():
        if broken:
            raise KeyError
"""
MAIL = "tests.jobs.mail"
PREPARE = "tests.jobs.prepare"


class _Waits(Exception):
    """A job is waiting for another one."""


class Mailing:
    """A site with the production preset."""

    def __init__(self, settings: Any, define: Define, client: Client, server: redis.Redis) -> None:
        self.helper = QueueHelper(server)
        self.queue = get_queue()
        self._settings = settings
        self._define = define
        self._client = client

    def create(self, shards: int = 1, **options: object) -> None:
        queue = {"PRESET": "production", "SHARDS": shards}
        self._settings.GROUPQUEUE = {"default": self._settings.GROUPQUEUE["default"] | queue}
        self.tasks = self._define(SOURCE, options=options)
        self.sent: list[int] = self.tasks.calls

    def enqueue(self, count: int = 3, **options: object) -> list[Any]:
        results = [self.tasks.mail.using(**options).enqueue(number) for number in range(count)]
        wait_for_next_ms(self.helper.client)
        return results

    def fail(self) -> None:
        self.tasks.broken.append(True)
        run_until_empty(raise_errors=False)
        self.tasks.broken.clear()
        wait_for_next_ms(self.helper.client)

    def work(self) -> None:
        """Run tasks before jobs, and later jobs before earlier ones."""

        def pause(seconds: float) -> None:
            if seconds == bulk_runner.POLL_INTERVAL_SECONDS:
                raise _Waits

        run_until_empty()
        while jobs := [job for job in self.queue.jobs() if job.is_open]:
            for job in reversed(jobs):
                with contextlib.suppress(_Waits):
                    self.run_job(job.id, pause=pause)
                run_until_empty()
        self.queue.perform(calls.worker.unregister(self.queue.prefix, "anna"))

    def run_job(self, job_id: str, **options: Any) -> Any:
        options = {"perform": self.queue.perform, "waits_for_outcomes": False} | options
        return execute_job(self.helper, job_id, get_result_ms=conf.get_result_ms, **options)

    def command(self, line: str) -> None:
        result = run_cli(*line.split())
        assert result.code == 0, result

    def form(self, action: str, page: str, **params: str) -> Form:
        forms = get_page(self._client, admin_url(page), **params).forms
        return next(form for form in forms if form.name() == action)

    def submit(self, form: Form, **fields: str) -> str:
        """Press a form's first button, and return the messages for the user."""
        response = self._client.post(form.action, form.fields | form.default_choice | fields)
        self._client.cookies.pop("messages", None)
        return " ".join(map(str, get_messages(response.wsgi_request)))

    def count_logged(self, action: str) -> list[int | None]:
        return [entry.count for entry in self.queue.audit_log() if entry.action == action]


@pytest.fixture
def mailing(
    settings: Any, define: Define, admin_client: Client, default_client: redis.Redis
) -> Mailing:
    return Mailing(settings, define, admin_client, default_client)
