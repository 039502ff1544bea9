"""Does a job do what was asked for, once, and tell what became of it?

The test is the worker that carries a job out; what others do meanwhile happens in its pauses.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.codec import JSONCodec
from groupqueue.core.inspection.details import ALL_DEAD_LETTERS, LetterFilter
from groupqueue.core.operations.bulk_jobs import BulkJob, JobView
from groupqueue.core.operations.bulk_runner import run_job
from groupqueue.core.operations.halted_groups import ALL_HALTED, HaltFilter
from groupqueue.exceptions import InvalidArgument, ServerUnavailable
from tests.management.conftest import QueueHelper, run_cli
from tests.table_rows import row

REDRIVE = BulkJob(kind="redrive", wanted=ALL_DEAD_LETTERS)
DROP = BulkJob(kind="drop", wanted=ALL_DEAD_LETTERS)


def appear(helper: QueueHelper, worker: str) -> list[str]:
    """Let a worker beat; return the jobs that it is told to begin."""
    call = calls.heartbeat(helper.queue.prefix, worker, {"pid": 1}, kept_ms=60_000)
    return list(helper.transport.perform(call).jobs)


def carry(
    helper: QueueHelper,
    job_id: str,
    worker: str = "anna",
    *,
    pause: Callable[[float], None] = lambda _: None,
    perform: Callable[[calls.ScriptCall[Any]], Any] | None = None,
) -> JobView:
    """Carry a job out as a worker does; return how it ended."""
    appear(helper, worker)
    flow = run_job(helper.queue.shards, JSONCodec(), job_id, worker)
    calls.run_flow(flow, perform or helper.transport.perform, pause)
    return seen(helper, job_id)


def seen(helper: QueueHelper, job_id: str) -> JobView:
    [job] = [job for job in helper.queue.jobs() if job.id == job_id]
    return job


def numbers(job: JobView) -> tuple[str, int, int, int, int, int, int]:
    progress = (job.total, job.done, job.failed, job.handled, job.failed_again, job.waiting)
    return (job.state, *progress)


def test_halted_groups_are_resumed_at_a_speed_and_their_messages_followed(
    helper: QueueHelper,
) -> None:
    for number in range(6):
        helper.halt(f"group-{number}")
    asked = BulkJob(
        kind="resume", wanted=HaltFilter(error="boom"), per_second=2, who="eve", why="mended"
    )
    job_id = helper.queue.submit(asked)
    assert [(job.asked, job.state) for job in helper.queue.jobs()] == [(asked, "waiting")]
    assert appear(helper, "anna") == [job_id]
    ends: Iterator[Callable[..., Settlement]] = iter(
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
            helper.transport.settle(next(ends, Settlement.ack)(lease))

    job = carry(helper, job_id, pause=pause)

    assert numbers(job) == ("done", 6, 6, 0, 3, 3, 0)
    assert waited[:6] == [0.5] * 6
    assert job.ended is not None
    assert appear(helper, "anna") == []
    assert helper.queue.explain("group-1").state == "halted"


def test_what_failed_again_meanwhile_is_not_dropped_after_it(helper: QueueHelper) -> None:
    helper.dead_letter("a", 1, 2)
    redrive, drop = helper.queue.submit(REDRIVE), helper.queue.submit(DROP)
    helper.dead_letter("later")

    def pause(_: float) -> None:
        """The drop waits for the redrive, whose messages fail again."""
        if seen(helper, redrive).state == "waiting":
            assert helper.queue.dead_letters().total == 3
            carry(helper, redrive, "bert", pause=fail)

    def fail(_: float) -> None:
        helper.transport.settle(Settlement.dead(helper.claim(), "again"))

    assert numbers(carry(helper, drop, pause=pause)) == ("done", 0, 0, 0, 0, 0, 0)
    assert numbers(seen(helper, redrive)) == ("done", 2, 2, 0, 0, 2, 0)
    assert {letter.reason for letter in helper.queue.dead_letters().letters} == {"why", "again"}
    assert numbers(carry(helper, helper.queue.submit(DROP))) == ("done", 3, 3, 0, 0, 0, 0)


def test_another_worker_goes_on_where_one_has_died(helper: QueueHelper) -> None:
    helper.dead_letter("large", *range(250))
    helper.dead_letter("small", *range(3))
    job_id = helper.queue.submit(REDRIVE)
    redriven = []

    def die_half_way(call: calls.ScriptCall[Any]) -> Any:
        if call.script == "redrive":
            if len(redriven) == 2:
                raise KeyboardInterrupt
            redriven.append(call)
        return helper.transport.perform(call)

    with pytest.raises(KeyboardInterrupt):
        carry(helper, job_id, perform=die_half_way)
    assert helper.queue.explain("large").state == "paused"
    assert appear(helper, "bert") == []
    assert carry(helper, job_id, "bert").state == "running"  # it is Anna's while she lives
    helper.transport.perform(calls.depart(helper.queue.prefix, "anna"))
    assert appear(helper, "bert") == [job_id]

    def pause(_: float) -> None:
        while lease := helper.transport.claim("worker", 60):
            handled.append(
                (lease.group, helper.queue.peek(lease.group, limit=1).messages[0].payload)
            )
            helper.transport.ack(lease)

    handled: list[tuple[str, int]] = []
    job = carry(helper, job_id, "bert", pause=pause)

    assert numbers(job) == ("done", 253, 253, 0, 253, 0, 0)
    assert [n for group, n in handled if group == "large"] == list(range(250))


def test_single_failures_are_tolerated_and_outages_are_not_counted(helper: QueueHelper) -> None:
    helper.dead_letter("a")
    helper.dead_letter("b")
    helper.client.set(f"{helper.queue.prefix}:q:a", "another program's")
    job_id = helper.queue.submit(REDRIVE)

    def fail(call: calls.ScriptCall[Any]) -> Any:
        if call.script == "redrive":
            raise ServerUnavailable
        return helper.transport.perform(call)

    with pytest.raises(ServerUnavailable):
        carry(helper, job_id, perform=fail)

    def pause(_: float) -> None:
        helper.transport.ack(helper.claim())

    job = carry(helper, job_id, pause=pause)
    assert numbers(job) == ("done", 2, 1, 1, 1, 0, 0)
    assert "another type" in job.error


def test_a_job_is_stopped_at_once_and_tells_how_far_it_was(helper: QueueHelper) -> None:
    for number in range(5):
        helper.halt(f"group-{number}")
    job_id = helper.queue.submit(BulkJob(kind="resume", wanted=ALL_HALTED, per_second=1))
    stopped = []

    def pause(_: float) -> None:
        if len(helper.queue.halted()) == 3:
            stopped.append(helper.queue.stop_job(job_id))

    job = carry(helper, job_id, pause=pause)

    assert (job.state, job.done, stopped) == ("stopped", 2, [True])
    assert len(helper.queue.halted()) == 3
    done = carry(helper, helper.queue.submit(DROP))
    assert helper.queue.stop_job(done.id) is False
    assert helper.queue.stop_job("unknown") is False


def test_a_hundred_jobs_are_kept_and_nonsense_is_refused(helper: QueueHelper) -> None:
    first = carry(helper, helper.queue.submit(DROP))
    ids = [helper.queue.submit(DROP) for _ in range(100)]

    assert [job.id for job in helper.queue.jobs()] == ids
    assert first.id not in ids
    with pytest.raises(InvalidArgument, match="100 jobs"):
        helper.queue.submit(DROP)
    for wrong, complaint in (
        ({"kind": "purge", "wanted": ALL_HALTED}, "kind="),
        ({"kind": "resume", "wanted": LetterFilter()}, "resume takes a HaltFilter"),
        ({"kind": "drop", "wanted": ALL_HALTED}, "drop takes a LetterFilter"),
        ({"kind": "drop", "wanted": LetterFilter(), "per_second": 0}, "per_second"),
    ):
        arguments: Any = wrong
        with row(wrong), pytest.raises(InvalidArgument, match=complaint):
            BulkJob(**arguments)


async def test_coroutines_submit_look_and_stop(helper: QueueHelper) -> None:
    job_id = await helper.queue.asubmit(DROP)

    assert [job.id for job in await helper.queue.ajobs()] == [job_id]
    assert await helper.queue.astop_job(job_id) is True


def test_the_command_line_leaves_work_to_workers_and_ends_it(helper: QueueHelper) -> None:
    helper.halt("a")
    helper.dead_letter("b")
    for line, wanted in (
        (("resume", "--error", "boom", "--per-second", 5, "--yes"), HaltFilter(error="boom")),
        (("redrive", "--group", "b", "--per-second", 5), LetterFilter(group="b")),
        (("drop", "--since", "2020-01-01", "--yes"), None),
    ):
        with row(line):
            said = run_cli(*line, "--background", "--why", "mended", "--json")

            job = seen(helper, said.document["job"])
            assert job.asked is not None
            assert (job.asked.kind, job.asked.why) == (line[0], "mended")
            assert wanted is None or (job.asked.wanted, job.asked.per_second) == (wanted, 5)
    assert helper.queue.halted()
    assert helper.queue.dead_letters().total == 1

    assert run_cli("stop-job", job.id).stdout == f"stopped job {job.id}\n"
    states = [one["state"] for one in run_cli("jobs", "--json").document["jobs"]]
    assert states == ["waiting", "waiting", "stopped"]
    assert run_cli("jobs").stdout.count("redrive") == 1
    carry(helper, job.id)
    assert run_cli("stop-job", "unknown").code == 1
    for wrong in (("--to-tail", "--background"), ("--per-second", 5)):
        assert run_cli("redrive", "--all", *wrong).code == 2
    assert run_cli("resume", "a", "--background").code == 2
