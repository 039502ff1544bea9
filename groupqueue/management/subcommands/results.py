"""The `drop-results` subcommand, which deletes the results of finished tasks."""

from __future__ import annotations

from django.core.management.base import CommandParser

from groupqueue.actions import results
from groupqueue.actions.base import ActionContext, ActionResult
from groupqueue.common.time_formats import format_duration
from groupqueue.management import arguments
from groupqueue.management.base import Options, Subcommand, action_handler
from groupqueue.queues import Queue


@action_handler
def _drop_results(context: ActionContext, options: Options) -> ActionResult:
    return results.drop(context, options["older_than"])


def _get_prompt(queue: Queue, options: Options) -> str:
    return (
        f"Permanently delete the results of the tasks in queue {queue.name} that finished at least"
        f" {format_duration(options['older_than'])} ago?"
    )


def _add_arguments(parser: CommandParser) -> None:
    parser.add_argument(
        "--older-than",
        required=True,
        type=arguments.duration,
        metavar="DURATION",
        help="Select the tasks that finished at least this long ago, such as 30m or 2h; 0 for all.",
    )


DROP_RESULTS = Subcommand(
    name="drop-results",
    help="Delete the results of finished tasks to free memory.",
    handle=_drop_results,
    add_arguments=_add_arguments,
    get_prompt=_get_prompt,
)
