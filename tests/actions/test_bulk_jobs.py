"""Tests for bulk jobs.

Each test runs the job as a worker would, and simulates concurrent activity while the job pauses.
"""

from __future__ import annotations

import datetime
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.inspection.dead_letters import ALL_DEAD_LETTERS, DeadLetterFilter
from groupqueue.core.inspection.halted_group_finder import ALL_HALTED, HaltFilter
from groupqueue.core.operations.bulk_jobs import BulkJob, JobView
from groupqueue.exceptions import InvalidArgument, ServerUnavailable
from tests.management.conftest import QueueHelper, run_cli
from tests.management.job_runner import execute_job, get_job, send_heartbeat
from tests.table_rows import row

REDRIVE = BulkJob(kind="redrive", filter=ALL_DEAD_LETTERS)
DROP = BulkJob(kind="drop", filter=ALL_DEAD_LETTERS)


def get_progress(job: JobView) -> tuple[str, int, int, int, int, int, int]:
    progress = (job.total, job.done, job.failed, job.handled, job.failed_again, job.waiting)
    return (job.state, *progress)


def test_resume_job_is_throttled_and_tracks_outcomes(
    helper: QueueHelper,
) -> None:
    for number in range(6):
        helper.halt(f"group-{number}")
    request = BulkJob(
        kind="resume", filter=HaltFilter(error="boom"), per_second=2, user="eve", reason="fixed"
    )
    job_id = helper.queue.submit(request)
    assert [(job.request, job.state) for job in helper.queue.jobs()] == [(request, "waiting")]
    assert send_heartbeat(helper, "anna") == [job_id]
    settlements: Iterator[Callable[..., Settlement]] = iter(
        [
            Settlement.ack,
            lambda lease: Settlement.halt(lease, "why", "RuntimeError: boom"),
            lambda lease: Settlement.dead(lease, "why"),
            lambda lease: Settlement.retry(lease, 60, "boom"),
        ]
    )
    waited = []

    def pause(seconds: float) -> None:
        waited.append(seconds)
        if lease := helper.transport.claim("worker", 60):
            helper.transport.settle(next(settlements, Settlement.ack)(lease))

    job = execute_job(helper, job_id, pause=pause)

    assert get_progress(job) == ("done", 6, 6, 0, 3, 3, 0)
    assert waited[:6] == [0.5] * 6
    assert job.ended is not None
    assert send_heartbeat(helper, "anna") == []
    assert helper.queue.explain("group-1").state == "halted"


def test_drop_job_keeps_redriven_messages_that_failed_again(helper: QueueHelper) -> None:
    helper.dead_letter("a", 1, 2)
    redrive, drop = helper.queue.submit(REDRIVE), helper.queue.submit(DROP)
    helper.dead_letter("later")

    def pause(_: float) -> None:
        """Run the redrive job while the drop job waits, and dead-letter the messages again."""
        if get_job(helper, redrive).state == "waiting":
            assert helper.queue.dead_letters().total == 3
            execute_job(helper, redrive, "bert", pause=fail)

    def fail(_: float) -> None:
        helper.transport.settle(Settlement.dead(helper.claim(), "again"))

    assert get_progress(execute_job(helper, drop, pause=pause)) == ("done", 0, 0, 0, 0, 0, 0)
    assert get_progress(get_job(helper, redrive)) == ("done", 2, 2, 0, 0, 2, 0)
    assert {dead_letter.reason for dead_letter in helper.queue.dead_letters().letters} == {
        "why",
        "again",
    }
    assert get_progress(execute_job(helper, helper.queue.submit(DROP))) == (
        "done",
        3,
        3,
        0,
        0,
        0,
        0,
    )


def test_job_finishes_even_if_its_worker_stops_after_every_batch(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(calls.dead_letters, "MAX_REDRIVEN_PER_CALL", 1)
    for group in "ab":
        helper.dead_letter(group)
    job_id = helper.queue.submit(REDRIVE)

    def run(hours: int) -> tuple[str, int, int]:
        now = get_job(helper, job_id).since + datetime.timedelta(hours=hours)
        job = execute_job(helper, job_id, should_hand_over=lambda: True, now=now)
        return job.state, job.done, job.waiting

    assert [run(0), run(0), run(0)] == [("running", 1, 0), ("running", 2, 0), ("running", 2, 2)]
    assert run(2) == ("done", 2, 2)


@pytest.mark.long
def test_job_is_taken_over_after_worker_dies(helper: QueueHelper) -> None:
    helper.dead_letter("large", *range(250))
    helper.dead_letter("small", *range(3))
    job_id = helper.queue.submit(REDRIVE)
    redriven = []

    def crash_halfway(call: calls.ScriptCall[Any]) -> Any:
        if call.script == "redrive":
            if len(redriven) == 2:
                raise KeyboardInterrupt
            redriven.append(call)
        return helper.transport.perform(call)

    with pytest.raises(KeyboardInterrupt):
        execute_job(helper, job_id, perform=crash_halfway)
    assert helper.queue.explain("large").state == "paused"
    assert send_heartbeat(helper, "bert") == []
    # Worker "anna" still owns the job.
    assert execute_job(helper, job_id, "bert").state == "running"
    helper.transport.perform(calls.worker.unregister(helper.queue.prefix, "anna"))
    assert send_heartbeat(helper, "bert") == [job_id]

    def pause(_: float) -> None:
        while lease := helper.transport.claim("worker", 60):
            handled.append(
                (lease.group, helper.queue.peek(lease.group, limit=1).messages[0].payload)
            )
            helper.transport.ack(lease)

    handled: list[tuple[str, int]] = []
    job = execute_job(helper, job_id, "bert", pause=pause)

    assert get_progress(job) == ("done", 253, 253, 0, 253, 0, 0)
    assert [n for group, n in handled if group == "large"] == list(range(250))


def test_job_counts_an_item_as_failed_after_an_error_but_not_after_an_outage(
    helper: QueueHelper,
) -> None:
    helper.dead_letter("a")
    helper.dead_letter("b")
    helper.client.set(f"{helper.queue.prefix}:q:a", "wrong type")
    job_id = helper.queue.submit(REDRIVE)

    def fail(call: calls.ScriptCall[Any]) -> Any:
        if call.script == "redrive":
            raise ServerUnavailable
        return helper.transport.perform(call)

    with pytest.raises(ServerUnavailable):
        execute_job(helper, job_id, perform=fail)

    def pause(_: float) -> None:
        helper.transport.ack(helper.claim())

    job = execute_job(helper, job_id, pause=pause)
    assert get_progress(job) == ("done", 2, 1, 1, 1, 0, 0)
    assert "wrong type" in job.error


def test_stopped_job_keeps_its_progress(helper: QueueHelper) -> None:
    for number in range(5):
        helper.halt(f"group-{number}")
    job_id = helper.queue.submit(BulkJob(kind="resume", filter=ALL_HALTED, per_second=1))
    stopped = []

    def pause(_: float) -> None:
        if len(helper.queue.halted()) == 3:
            stopped.append(helper.queue.stop_job(job_id))

    job = execute_job(helper, job_id, pause=pause)

    assert (job.state, job.done, stopped) == ("stopped", 2, [True])
    assert len(helper.queue.halted()) == 3
    done = execute_job(helper, helper.queue.submit(DROP))
    assert helper.queue.stop_job(done.id) is False
    assert helper.queue.stop_job("unknown") is False


def test_invalid_jobs_and_jobs_beyond_the_open_job_limit_are_rejected(helper: QueueHelper) -> None:
    first = execute_job(helper, helper.queue.submit(DROP))
    ids = [helper.queue.submit(DROP) for _ in range(100)]

    assert [job.id for job in helper.queue.jobs()] == ids
    assert first.id not in ids
    with pytest.raises(InvalidArgument, match="100 unfinished jobs"):
        helper.queue.submit(DROP)
    for invalid, pattern in (
        ({"kind": "purge", "filter": ALL_HALTED}, "kind"),
        ({"kind": "resume", "filter": DeadLetterFilter()}, "HaltFilter"),
        ({"kind": "drop", "filter": ALL_HALTED}, "DeadLetterFilter"),
        ({"kind": "drop", "filter": DeadLetterFilter(), "per_second": 0}, "per_second"),
    ):
        arguments: Any = invalid
        with row(invalid), pytest.raises(InvalidArgument, match=pattern):
            BulkJob(**arguments)


async def test_jobs_can_be_submitted_listed_and_stopped_through_async_api(
    helper: QueueHelper,
) -> None:
    job_id = await helper.queue.asubmit(DROP)

    assert [job.id for job in await helper.queue.ajobs()] == [job_id]
    assert await helper.queue.astop_job(job_id) is True


def test_cli_submits_and_stops_jobs(helper: QueueHelper) -> None:
    helper.halt("a")
    helper.dead_letter("b")
    for argv, selection in (
        (("resume", "--error", "boom", "--per-second", 5, "--yes"), HaltFilter(error="boom")),
        (("redrive", "--group", "b", "--per-second", 5), DeadLetterFilter(group="b")),
        (("drop", "--since", "2020-01-01", "--yes"), None),
    ):
        with row(argv):
            result = run_cli(*argv, "--background", "--comment", "fixed", "--json")

            job = get_job(helper, result.document["job"])
            assert job.request is not None
            assert (job.request.kind, job.request.reason) == (argv[0], "fixed")
            assert selection is None or (job.request.filter, job.request.per_second) == (
                selection,
                5,
            )
    assert helper.queue.halted()
    assert helper.queue.dead_letters().total == 1

    assert job.id in run_cli("stop-job", job.id).stdout
    states = [entry["state"] for entry in run_cli("jobs", "--json").document["jobs"]]
    assert states == ["waiting", "waiting", "stopped"]
    assert run_cli("jobs").stdout.count("redrive") == 1
    execute_job(helper, job.id)
    assert run_cli("stop-job", "unknown").code == 1
    assert run_cli("resume", "a", "--background").code == 2


def test_cli_passes_redrive_options_to_job(helper: QueueHelper) -> None:
    run_cli("redrive", "--all", "--to-tail", "--per-second", 5, "--background")

    [job] = helper.queue.jobs()
    assert job.request is not None
    assert (job.request.to_tail, job.request.per_second) == (True, 5)


def test_cli_runs_throttled_redrive_in_foreground(helper: QueueHelper) -> None:
    helper.dead_letter("a", 1, 2)
    helper.publish("a", 3)

    assert run_cli("redrive", "--all", "--to-tail", "--per-second", 1000).code == 0
    assert helper.waiting("a") == [3, 1, 2]


def test_interrupted_redrive_is_recorded(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(_seconds: float) -> None:
        raise KeyboardInterrupt

    for group in ("first", "second"):
        helper.dead_letter(group)
    monkeypatch.setattr("groupqueue.transport.flows.time", SimpleNamespace(sleep=interrupt))

    result = run_cli("redrive", "--all", "--per-second", 1, "--json")

    assert (result.code, result.document["outcome"]) == (1, "interrupted")
    [entry] = helper.queue.audit_log(group="first")
    assert (entry.action, entry.count) == ("redrive", 1)
    assert not helper.queue.audit_log(group="second")
