"""Finish bulk jobs in a subcommand, so that actions take effect in the order of their commands."""

from __future__ import annotations

import contextlib
import signal
import sys
import threading
from collections.abc import Iterator
from functools import partial

from groupqueue.actions.base import ActionResult
from groupqueue.actions.bulk import describe_job
from groupqueue.actions.open_redrives import Overlap, find_redrives_of_freed_steps, read_overlap
from groupqueue.actions.unfinished_jobs import (
    JobFinisher,
    find_overtaken,
    read_arrival_change,
    read_group_change,
    read_rate_change,
    read_removal_change,
)
from groupqueue.common.command_lines import format_command_line
from groupqueue.core.operations.bulk_jobs import BulkJob, Change, JobView
from groupqueue.core.text_formatting import printable
from groupqueue.management import arguments
from groupqueue.management.base import Options
from groupqueue.management.output import escape_for_stream, show_progress
from groupqueue.management.subcommands.consequences import look_up
from groupqueue.management.subcommands.refusals import add_fields
from groupqueue.queues import Queue

_GROUP_SUBCOMMANDS = ("resume", "retry", "edit", "skip", "release")
# `cancel-topic`, `retry-topic` and --background submit jobs, which keep their own order.
_ORDERED_SUBCOMMANDS = (
    *_GROUP_SUBCOMMANDS,
    *("start", "resume-topic", "rate", "cancel", "reschedule", "purge", "redrive", "drop"),
)


def finish_earlier_jobs(queue: Queue, options: Options) -> ActionResult | None:
    """Finish the jobs that a subcommand would overtake. Return a result if it must not run."""
    verb = options["verb"]
    only_reads = verb == "edit" and options["payload"] is None and not options["set"]
    if verb not in _ORDERED_SUBCOMMANDS or options.get("background") or only_reads:
        return None
    jobs = find_overtaken(queue, partial(_read_change, queue, options))
    if jobs and verb == "drop":
        selection = arguments.get_dead_letter_selection(options)
        overlap = read_overlap(queue, selection, jobs)
        deletes_the_rest = overlap.is_wider and options["yes"]
        if overlap.jobs and not deletes_the_rest:
            return add_fields(_refuse_drop(queue, overlap), options)
        others = [job for job in jobs if job not in overlap.jobs]
        awaited = [*overlap.jobs, *find_redrives_of_freed_steps(queue, selection, others)]
        jobs = [job for job in jobs if job in awaited]
    for job in jobs:
        try:
            ended = finish_job(queue, job.id, options)
        except KeyboardInterrupt:
            text = (
                f"Interrupted, so `{verb}` has changed nothing. A worker will finish job {job.id}."
            )
            return add_fields(ActionResult("interrupted", text), options)
        if ended.state == "failed":
            text = f"`{verb}` has changed nothing, because job {job.id} has failed: {ended.error}"
            return add_fields(ActionResult("changed", printable(text)), options)
    return None


def finish_job(queue: Queue, job_id: str, options: Options, *, is_own: bool = False) -> JobView:
    """Finish a job, and show its progress. Name each job that this command waits for.

    Raises:
        KeyboardInterrupt: After Ctrl-C. The job is then left to the workers.
    """
    announced: set[str] = set()
    stream = options.get("stderr")

    def show(job: JobView) -> None:
        is_own_work = is_own and job.id == job_id and job.id != finisher.awaited_id
        if job.id not in announced and not is_own_work:
            announced.add(job.id)
            show_progress("", stream)
            _print(_announce(queue, job), options)
        counts = "searching"
        if job.total:
            counts = f"{job.done + job.failed:,} of {job.total:,}"
        show_progress(f"Job {job.id}: {counts}", stream)

    finisher = JobFinisher(queue, show)
    try:
        with _defer_interrupt(finisher):
            ended = finisher.finish(job_id)
    finally:
        show_progress("", stream)
    if not announced:
        return ended
    for job in queue.jobs():
        if job.id in announced:
            _print(
                f"Job {job.id}: {job.done:,} of {job.total:,} done. {job.error}".rstrip(), options
            )
    return ended


def _read_change(queue: Queue, options: Options) -> Change | None:  # noqa: PLR0911 - a table
    verb = options["verb"]
    if verb == "drop":  # Its dead letters are compared with each redrive, whatever the filters.
        return Change("drop")
    if verb == "redrive":
        selection = arguments.get_dead_letter_selection(options)
        return Change.of_job(BulkJob(kind=verb, filter=selection))
    if verb == "start":
        return Change("start")
    if verb == "purge":
        return Change("purge", group=options["group"])
    if verb == "rate":
        return read_rate_change(queue, options["group"])
    if verb in ("cancel", "reschedule"):
        details = look_up(queue, options["id"], options.get("group") or "")
        if verb == "cancel":
            return read_removal_change(queue, details)
        return read_arrival_change(queue, details)
    if verb in _GROUP_SUBCOMMANDS and options["group"] is not None:
        return read_group_change(queue, options["group"])
    if options.get("topic"):
        return Change("release", [options["topic"]])
    return Change("release")


def _refuse_drop(queue: Queue, overlap: Overlap) -> ActionResult:
    lines = ["Nothing was deleted.", *overlap.describe()]
    lines.append("To take the redrive back, stop it, and then repeat this command:")
    for job in reversed(overlap.jobs):  # Stopping an earlier job lets the next one start.
        lines.append(f"  {format_command_line(queue.name, 'stop-job', job.id)}")
    lines.append("To let it finish first, and delete only what it leaves, add --background.")
    return ActionResult("changed", "\n".join(lines))


def _announce(queue: Queue, job: JobView) -> str:
    request = job.request
    advice = f"To abandon the job, run `{format_command_line(queue.name, 'stop-job', job.id)}`."
    if request is None:
        return f"Finishing job {job.id} first. {advice}"
    text = f"Finishing job {job.id} first: {describe_job(request)}."
    if request.per_second:
        text += f" Its limit is {request.per_second:g} per second."
    if request.kind == "redrive":
        text += " Calls can start meanwhile, unless they're paused or the queue is stopped."
    return f"{text} {advice}"


def _print(text: str, options: Options) -> None:
    stream = options.get("stderr") or sys.stderr
    print(escape_for_stream(printable(text), stream), file=stream, flush=True)


@contextlib.contextmanager
def _defer_interrupt(finisher: JobFinisher) -> Iterator[None]:
    """Let the first Ctrl-C wait for the current batch, whose changes would otherwise not count."""

    def interrupt(*_arguments: object) -> None:
        if finisher.is_interrupted:
            raise KeyboardInterrupt
        finisher.is_interrupted = True

    is_main_thread = threading.current_thread() is threading.main_thread()
    if not is_main_thread or signal.getsignal(signal.SIGINT) is not signal.default_int_handler:
        yield
        return
    signal.signal(signal.SIGINT, interrupt)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if finisher.is_interrupted:
        raise KeyboardInterrupt
