"""Tests for tasks that start or finish while Redis is unavailable."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable
from typing import Any

import pytest

from groupqueue import get_queue
from groupqueue.core import calls
from groupqueue.exceptions import ServerUnavailable
from groupqueue.tasks.compat import TaskResultDoesNotExist
from groupqueue.testing import run_until_empty
from groupqueue.transport.connections import get_transport
from tests.tasks.conftest import Define

pytestmark = pytest.mark.usefixtures("default_client")

Interrupt = Callable[[str, Iterable[bool]], None]


@pytest.fixture
def interrupt(monkeypatch: pytest.MonkeyPatch) -> Interrupt:
    """Return a function that injects failures into the calls that record a task's state."""
    record = calls.tasks.record_task

    def interrupt(failing_state: str, failures: Iterable[bool]) -> None:
        remaining = iter(failures)

        def record_or_fail(prefix: str, lease: Any, state: Any, *args: Any, **kwargs: Any) -> Any:
            if state == failing_state and next(remaining, False):
                raise ServerUnavailable("Connection refused")
            return record(prefix, lease, state, *args, **kwargs)

        monkeypatch.setattr(calls.tasks, "record_task", record_or_fail)

    return interrupt


@pytest.mark.parametrize("keyword", ["def", "async def"])
@pytest.mark.parametrize("state", ["RUNNING", "SUCCESSFUL"])
def test_brief_outage_does_not_fail_a_task(
    define: Define, interrupt: Interrupt, finished: list[Any], state: str, keyword: str
) -> None:
    jobs = define(f"""
        @task(group="g", max_attempts=1, takes_context=True)
        {keyword} job(context):
            calls.append(context.attempt)
            return 7
    """)
    result = jobs.job.enqueue()
    interrupt(state, [True, True])

    run_until_empty()

    result.refresh()
    assert (result.status, result.return_value, result.attempts) == ("SUCCESSFUL", 7, 1)
    assert (jobs.calls, len(finished)) == ([1], 1)


@pytest.mark.parametrize(("state", "divisor"), [("SUCCESSFUL", 1), ("FAILED", 0)])
def test_task_finished_signal_is_sent_even_if_the_result_cannot_be_stored(
    define: Define, interrupt: Interrupt, finished: list[Any], state: str, divisor: int
) -> None:
    # The short timeout limits how long the worker waits for Redis.
    define("@task(max_attempts=1, timeout=0.05)\ndef job(n): 1 / n").job.enqueue(divisor)
    interrupt(state, itertools.repeat(True))

    run_until_empty(raise_errors=False)

    assert [(result.status, len(result.errors)) for result in finished] == [(state, 1 - divisor)]
    assert finished[0].attempts == 1


def test_start_after_a_loss_does_not_leave_a_failed_result(
    define: Define, default_client: Any
) -> None:
    jobs = define("""
        @task(group="g")
        def job():
            pass
    """)
    result, queue = jobs.job.enqueue(), get_queue()
    lease = get_transport().claim("worker", 60)
    default_client.flushall()

    start = calls.tasks.record_task(queue.prefix, lease, "RUNNING", b"", retention_ms=60_000)

    assert [entry.state for entry in queue.perform(start).entries] == ["RUNNING"]
    with pytest.raises(TaskResultDoesNotExist):
        result.refresh()
