"""An id that has been through a `UUIDField` works wherever an id is taken."""

from __future__ import annotations

import datetime
import uuid
from collections.abc import Callable
from typing import Any

import pytest
import redis
from django.test import Client
from django.utils import timezone

from groupqueue import BulkJob, DeadLetterFilter, get_queue, tasks
from groupqueue.testing import run_until_empty
from tests.admin.conftest import admin_url, get_page
from tests.management.conftest import run_cli
from tests.tasks.conftest import Define

pytestmark = pytest.mark.django_db(transaction=True)

Convert = Callable[[str], Any]
FORMS = pytest.mark.parametrize(
    "convert",
    [uuid.UUID, lambda text: str(uuid.UUID(text)), lambda text: str(uuid.UUID(text)).upper()],
    ids=["object", "text", "upper case"],
)


@pytest.fixture
def job(settings: Any, define: Define, default_client: redis.Redis) -> Any:
    options = {"PRESET": "production", "SHARDS": 2}
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | options}
    source = """
        from groupqueue.tasks import report_progress

        @task
        def job(): report_progress(1, 2)
    """
    return define(source).job


def enqueue_later(job: Any) -> Any:
    return job.using(run_after=timezone.now() + datetime.timedelta(hours=1)).enqueue()


@FORMS
def test_task_functions(job: Any, convert: Convert) -> None:
    finished, waiting = job.enqueue(), enqueue_later(job)
    run_until_empty()

    assert job.get_result(convert(finished.id)).id == finished.id
    assert tasks.get_progress(convert(finished.id)).done == 1
    assert tasks.cancel(convert(waiting.id))
    assert get_queue().scheduled().total == 0


@FORMS
def test_queue_methods(job: Any, convert: Convert) -> None:
    queue = get_queue()
    ungrouped, delayed = job.enqueue().id, enqueue_later(job).id
    group = str(uuid.uuid4())
    grouped = job.using(group=group).enqueue().id

    assert queue.message_status(convert(ungrouped), convert(ungrouped)).state == "waiting"
    assert queue.message_status(group, convert(grouped)).state == "waiting"
    assert [item.id for item in queue.find(convert(grouped)).messages] == [grouped]
    assert [view.group for view in queue.find(convert(group)).groups] == [group]
    assert queue.skip(group, convert(grouped)) == "ok"
    assert queue.reschedule(convert(delayed), delay="2h")
    assert queue.cancel(convert(delayed))
    assert queue.stop_job(convert(queue.submit(BulkJob(kind="drop", filter=DeadLetterFilter()))))


def test_commands_and_admin(job: Any, admin_client: Client) -> None:
    finished = job.enqueue().id
    run_until_empty()
    waiting, delayed = job.enqueue().id, enqueue_later(job).id
    dashed = {key: str(uuid.UUID(key)) for key in (finished, waiting, delayed)}

    for key, text in dashed.items():
        assert run_cli("message", text, "--json").document["id"] == key
        assert run_cli("find", text).code == 0
        assert key in get_page(admin_client, admin_url("find"), text=text).html
        assert key in get_page(admin_client, admin_url("message"), id=text).texts["details"]
    assert run_cli("explain", dashed[waiting]).code == 0
    assert run_cli("reschedule", dashed[delayed], "--delay", "2h").code == 0
    assert run_cli("cancel", dashed[delayed], "--yes").code == 0
    assert run_cli("run-again", dashed[finished], "--yes").code == 0
    assert run_cli("skip", dashed[waiting], dashed[waiting], "--yes").code == 0


@pytest.mark.parametrize(
    "backend",
    [
        {"BACKEND": "groupqueue.tasks.ImmediateBackend", "OPTIONS": {"EAGER": True}},
        {"BACKEND": "groupqueue.tasks.DummyBackend"},
    ],
)
def test_backends_for_tests(settings: Any, define: Define, backend: dict[str, Any]) -> None:
    settings.TASKS = {"default": backend}
    job = define("@task\ndef job(): ...").job
    result = job.enqueue()

    assert job.get_result(uuid.UUID(result.id)).id == result.id
