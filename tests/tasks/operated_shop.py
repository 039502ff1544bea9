"""A shop whose orders have three steps, and an operator who repairs them."""

from __future__ import annotations

import io
import sys
from typing import Any

import pytest
import redis
from django.contrib.messages import get_messages
from django.core.management import CommandError, call_command
from django.test import Client

from groupqueue import conf, get_queue
from groupqueue.core.inspection import stored_messages
from groupqueue.testing import run_until_empty
from tests.admin.conftest import admin_url, get_page
from tests.admin.html_parser import Form
from tests.durable.conftest import relay
from tests.management.conftest import QueueHelper, Terminal
from tests.management.job_runner import execute_job

SOURCE = """
    broken = set()
    hooks = []

    def run(step, number):
        while hooks:
            hooks.pop()()
        if step in broken:
            raise KeyError(step)
        calls.append((step, number))

    step = task(group="order-{number}", max_attempts=1, on_exhausted=policy)

    @step
    def charge(number): run("charge", number)

    @step
    def pack(number): run("pack", number)

    @step
    def ship(number): run("ship", number)

    @task(group="order-{number}", backoff=(3600, 3600))
    def notify(number): run("notify", number)

    @task(coalesce=True, backoff=(3600, 3600))
    def reindex(number): run("reindex", number)
"""


class Shop:
    """A site with the README's settings, and its operator."""

    def __init__(self, jobs: Any, client: Client, redis_client: redis.Redis) -> None:
        self.jobs = jobs
        self.client = client
        self.helper = QueueHelper(redis_client)

    def order(self, number: int = 17) -> list[Any]:
        steps = (self.jobs.charge, self.jobs.pack, self.jobs.ship)
        return [step.enqueue(number) for step in steps]

    def work(self, *broken: str) -> list[str]:
        """Run all that is due, and return the steps that succeeded."""
        self.jobs.broken.clear()
        self.jobs.broken.update(broken)
        self.jobs.calls.clear()
        run_until_empty(raise_errors=False)
        return [step for step, _number in self.jobs.calls]

    def forms(self, action: str, page: str, **params: str) -> list[Form]:
        forms = get_page(self.client, admin_url(page), **params).forms
        return [form for form in forms if form.name() == action]

    def form(self, action: str, page: str = "group", **params: str) -> Form:
        return self.forms(action, page, **(params or {"group": "order-17"}))[0]

    def submit(self, form: Form) -> str:
        """Submit a form, run any job, and return the messages for the user."""
        response = self.client.post(form.action, form.fields)
        text = " ".join(map(str, get_messages(response.wsgi_request)))
        self.client.get(response["Location"])
        self.run_jobs()
        return text

    def run_jobs(self) -> None:
        queue = get_queue()
        for job in queue.jobs():
            if job.is_open:
                execute_job(
                    self.helper,
                    job.id,
                    pause=lambda _seconds, job_id=job.id: queue.stop_job(job_id),
                    perform=queue.perform,
                    get_result_ms=conf.get_result_ms,
                )

    def lose_data(self) -> None:
        relay()
        self.helper.client.flushdb()
        queue = get_queue()
        queue.run(queue.shards.refresh_layout())
        relay()


def answer(monkeypatch: pytest.MonkeyPatch, reply: str, *arguments: str) -> str:
    """Run a subcommand at a terminal, and return its prompt, warnings and error."""
    stderr = Terminal()
    monkeypatch.setattr(sys, "stdin", Terminal(reply))
    try:
        call_command("group_queues", *arguments, stdout=io.StringIO(), stderr=stderr)
    except CommandError as error:
        stderr.write(str(error))
    return stderr.getvalue()


def pass_two_hours(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bring expiries forward, since Redis's clock can't be changed."""
    for module in ("core.inspection.dead_letter_reader", "reports.message_details.base"):
        monkeypatch.setattr(
            f"groupqueue.{module}.get_expiry_ms",
            lambda message: stored_messages.get_expiry_ms(message) - 7_200_000,
        )
