"""Check the manual's table of outcomes against the code."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import pytest
from django.utils import timezone

from groupqueue import get_queue, signals
from groupqueue.tasks import cancel, raise_if_cancelled
from groupqueue.testing import run_until_empty
from support.servers import wait_until
from tests.markdown import DOCS, coded, rows
from tests.tasks.conftest import Define

TABLE = rows(DOCS / "reference/tasks.md", "Outcomes")
SIGNALS = ["message_succeeded", "message_failed", "message_dead", "message_expired", "group_halted"]
# The keys are in the order of the table, and the values are the bodies of the tasks.
SCENARIOS = {
    "returns": "pass",
    "raises": "raise ValueError",
    "times out": "raise HandlerTimeout('too slow')",
    "snoozes": "raise Snooze('1h')",
    "halts": "raise Reject('no')",
    "is dead-lettered": "raise IndexError",
    "is skipped": "raise Reject('no')",
    "is declined": "raise KeyError",
    "is cancelled while waiting": "pass",
    "is cancelled while running": "raise_once_cancelled(context.task_result.id)",
    "expires": "pass",
}
TASKS = """
from groupqueue import Reject, Snooze
from groupqueue.exceptions import HandlerTimeout

@task(
    group="order",
    takes_context=True,
    backoff=("1h", "1h"),
    on_error={{
        KeyError: "fail",
        IndexError: "dead_letter",
        HandlerTimeout: {{"max_attempts": 2, "backoff": ("1h", "1h")}},
    }},
)
def first(context):
    {body}

@task(group="order")
def second(): ...
"""


@pytest.fixture
def sent() -> Iterator[list[tuple[str, str]]]:
    """The name and the message id of each of groupqueue's signals that is sent."""
    names = {getattr(signals, name): name for name in SIGNALS}
    sent = []

    def record(signal: Any, **fields: Any) -> None:
        sent.append((names[signal], fields.get("message_id") or fields["delivery"].id))

    for signal in names:
        signal.connect(record)
    yield sent
    for signal in names:
        signal.disconnect(record)


@pytest.mark.usefixtures("default_client")
@pytest.mark.parametrize(
    ("scenario", "row"), list(zip(SCENARIOS, TABLE, strict=True)), ids=list(SCENARIOS)
)
def test_outcome_is_as_documented(
    define: Define, finished: list[Any], sent: list[tuple[str, str]], scenario: str, row: list[str]
) -> None:
    _task, status, _terminal, _admin, signal_names, group = row
    source = TASKS.format(body=SCENARIOS[scenario])
    jobs = define(source, raise_once_cancelled=_raise_once_cancelled)
    options = {"expires_in": 0.001} if scenario == "expires" else {}
    first, second = jobs.first.using(**options).enqueue(), jobs.second.enqueue()

    if scenario == "expires":
        expired_at = timezone.now() + timedelta(milliseconds=5)
        wait_until(lambda: timezone.now() > expired_at, "the task to expire")
    elif scenario == "is cancelled while waiting":
        cancel(first)
    run_until_empty(raise_errors=False)
    if scenario == "is skipped":
        sent.clear()
        finished.clear()
        get_queue().skip("order", first.id)
        run_until_empty()

    received = [name for name, message_id in sent if message_id == first.id]
    received += ["task_finished" for result in finished if result.id == first.id]
    assert [_get_status(first)] == coded(status)
    assert sorted(received) == sorted(coded(signal_names))
    assert _get_status(second) == ("SUCCESSFUL" if group == "Continues" else "READY")


def _raise_once_cancelled(task_id: str) -> None:
    cancel(task_id)
    wait_until(raise_if_cancelled, "the cancellation to reach the task")


def _get_status(result: Any) -> str:
    result.refresh()
    return result.status
