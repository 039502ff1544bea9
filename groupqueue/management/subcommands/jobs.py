"""The `jobs` and `stop-job` subcommands, which list and stop bulk jobs."""

from __future__ import annotations

from django.core.management.base import CommandParser

from groupqueue.core import serializers
from groupqueue.core.inspection.details import LetterFilter
from groupqueue.core.operations.bulk_jobs import BulkJob, JobKind, JobView
from groupqueue.core.operations.halted_groups import HaltFilter
from groupqueue.management import output
from groupqueue.management.base import Options, Output, Subcommand, answered
from groupqueue.management.output import EMPTY_VALUE, excerpt, identifier
from groupqueue.management.subcommands.audit_log import user
from groupqueue.queues import Queue
from groupqueue.time_formats import format_time

_COLUMNS = (
    *("job", "submitted", "user", "action", "state", "done", "total", "failed"),
    *("handled", "failed again", "waiting", "error"),
)


def jobs(queue: Queue, _: Options) -> Output:
    """List the 100 most recent bulk jobs, oldest first."""
    recent = queue.jobs()
    return Output(
        document={"jobs": [serializers.job_to_dict(job) for job in recent]},
        text=output.table(_COLUMNS, [_row(job) for job in recent], empty="no jobs"),
    )


def _row(job: JobView) -> tuple[str | int, ...]:
    return (
        identifier(job.id),
        format_time(job.since),
        identifier(job.asked.who if job.asked else "") or EMPTY_VALUE,
        job.asked.kind if job.asked else "?",
        job.state,
        job.done,
        job.total,
        job.failed,
        job.handled,
        job.failed_again,
        job.waiting,
        excerpt(job.error) or EMPTY_VALUE,
    )


def stop_job(queue: Queue, options: Options) -> Output:
    """Stop a bulk job."""
    return answered(
        "ok" if queue.stop_job(options["id"]) else "ended",
        {"id": options["id"]},
        ok="stopped job {id}",
        ended="job {id} has ended already, or there is none",
    )


def in_background(
    queue: Queue, options: Options, kind: JobKind, wanted: HaltFilter | LetterFilter
) -> Output:
    """Leave what a verb would do to the workers."""
    speed = options.get("per_second")
    job = BulkJob(kind=kind, wanted=wanted, per_second=speed, who=user(), why=options["why"])
    return answered("ok", {"job": queue.submit(job)}, ok="workers carry it out: job {job}")


def add_background(parser: CommandParser) -> None:
    """Add the option that leaves the work to the workers."""
    parser.add_argument(
        "--background", action="store_true", help="leave many to the workers, as a job"
    )


def _add_id(parser: CommandParser) -> None:
    parser.add_argument("id", metavar="ID", help="Id of the job, as shown by jobs.")


JOBS = Subcommand(name="jobs", help="List bulk jobs and their progress.", handle=jobs)
STOP_JOB = Subcommand(
    name="stop-job",
    help="Stop a bulk job without undoing its changes.",
    handle=stop_job,
    add_arguments=_add_id,
)
