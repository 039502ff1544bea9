"""The `jobs` and `stop-job` subcommands, which list and stop bulk jobs."""

from __future__ import annotations

from django.core.management.base import CommandParser

from groupqueue.actions import bulk
from groupqueue.actions.base import ActionContext, ActionResult
from groupqueue.common.time_formats import format_time
from groupqueue.core import json_output
from groupqueue.core.operations.bulk_jobs import JobView
from groupqueue.management import output
from groupqueue.management.base import (
    Options,
    Output,
    Subcommand,
    action_handler,
)
from groupqueue.management.output import EMPTY_VALUE, excerpt, identifier
from groupqueue.queues import Queue

_COLUMNS = (
    *("job", "submitted", "user", "action", "state", "done", "total", "failed"),
    *("succeeded", "failed again", "pending", "error"),
)


def jobs(queue: Queue, _: Options) -> Output:
    """List the 100 most recent bulk jobs, oldest first."""
    recent = queue.jobs()
    return Output(
        document={"jobs": [json_output.job_to_dict(job) for job in recent]},
        text=output.table(_COLUMNS, [_row(job) for job in recent], empty="no jobs"),
    )


def _row(job: JobView) -> tuple[str | int, ...]:
    return (
        identifier(job.id),
        format_time(job.since),
        identifier(job.request.user if job.request else "") or EMPTY_VALUE,
        job.request.kind if job.request else "?",
        job.state,
        job.done,
        job.total,
        job.failed,
        job.handled,
        job.failed_again,
        job.waiting,
        excerpt(job.error) or EMPTY_VALUE,
    )


@action_handler
def stop_job(context: ActionContext, options: Options) -> ActionResult:
    """Stop a bulk job."""
    return bulk.stop_job(context, options["id"])


def _add_id(parser: CommandParser) -> None:
    parser.add_argument("id", metavar="ID", help="Id of the job, as shown by the jobs subcommand.")


JOBS = Subcommand(name="jobs", help="List bulk jobs and their progress.", handle=jobs)
STOP_JOB = Subcommand(
    name="stop-job",
    help="Stop a bulk job without undoing its changes.",
    handle=stop_job,
    add_arguments=_add_id,
)
