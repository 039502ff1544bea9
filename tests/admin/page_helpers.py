"""Read the admin's pages, and run the bulk jobs that they submit."""

from __future__ import annotations

import time

from groupqueue import get_queue
from groupqueue.core import calls
from groupqueue.core.codec import JSONCodec
from groupqueue.core.operations.bulk_runner import run_job
from tests.admin.html_parser import Page


def run_jobs() -> None:
    """Run the jobs' steps, without waiting for their messages to be handled."""
    queue = get_queue()
    for job in queue.jobs():
        flow = run_job(queue.shards, JSONCodec(), job.id, "worker", should_hand_over=lambda: True)
        calls.run_flow(flow, queue.perform, time.sleep)


def get_links(page: Page, name: str) -> list[str]:
    return [href for _, tag in page.tags if f"/{name}/?" in (href := tag.get("href") or "")]


def get_actions(page: Page) -> list[str]:
    return [form.name() for form in page.forms if form.method == "post" and "queue" in form.fields]
