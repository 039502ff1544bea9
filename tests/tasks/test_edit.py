"""Tests for editing the arguments of a halted task."""

from __future__ import annotations

import pytest

from groupqueue.outbox.models import InboxRecord
from groupqueue.outbox.queries import get_queue_key
from groupqueue.testing import run_until_empty
from tests.management.conftest import run_cli
from tests.tasks.conftest import Define


@pytest.mark.django_db(transaction=True)
@pytest.mark.usefixtures("default_client")
def test_halted_task_arguments_can_be_edited(define: Define) -> None:
    jobs = define("""
        @task(group="g", max_attempts=1, on_exhausted="halt", once=True)
        def divide(by):
            return 6 // by
    """)
    result = jobs.divide.enqueue(0)
    run_until_empty(raise_errors=False)
    fix = ("edit", "g", "--set", "args.0=2", "--yes", "--json")

    assert run_cli("edit", "g", "--json").document["payload"] == {"args": [0], "kwargs": {}}
    for text in ('{"args": [], "kwargs": {}}', '{"args": [2], "kwargs": {}, "task": "a.b"}', "[]"):
        assert run_cli("edit", "g", text, "--yes").code == 2
    for assignment in ("by=2", "task=a.b", "kwargs.by=2"):
        assert run_cli("edit", "g", "--set", assignment, "--yes").code == 2
    record = InboxRecord.objects.create(
        message_id=result.id, queue_key=get_queue_key("default"), seen_ms=0
    )
    assert run_cli(*fix).document["outcome"] == "handled"
    record.delete()
    assert run_cli(*fix).code == 0
    run_until_empty()

    result = jobs.divide.get_result(result.id)
    assert (result.args, result.return_value) == ([2], 3)
