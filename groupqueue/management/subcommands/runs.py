"""The subcommands that list finished runs and run a task again."""

from __future__ import annotations

from functools import partial
from typing import Any

from django.core.management.base import CommandParser

from groupqueue.actions import reruns
from groupqueue.actions.base import ActionContext, ActionResult
from groupqueue.common.time_formats import format_duration, format_time
from groupqueue.core import json_output
from groupqueue.core.inspection.history_scan import OUTCOMES, HistoryFilter
from groupqueue.management import arguments, output
from groupqueue.management.base import (
    EXIT_NOT_DONE,
    Options,
    Output,
    Subcommand,
    action_handler,
    allow_partial,
)
from groupqueue.management.subcommands.consequences import join_lines, look_up, perform, show_effect
from groupqueue.management.tables import NAME_COLUMN
from groupqueue.queues import Queue
from groupqueue.reports.effects import read_arrival
from groupqueue.reports.payload_visibility import get_visible_data
from groupqueue.reports.runs import Run, describe_coverage, describe_no_runs, find_runs

_COLUMNS = ("finished", "message", "group", NAME_COLUMN, "outcome", "duration")


@allow_partial
def runs(queue: Queue, options: Options) -> Output:
    """List finished tasks and messages, newest first."""
    with_arguments = options["payloads"] or bool(options["text"])
    selection = HistoryFilter(
        topic=options["topic"] or "",
        name=options["name"] or "",
        outcome=options["outcome"] or "",
        since=options["since"],
        until=options["until"],
    )
    page = find_runs(
        queue.partial(),
        selection,
        limit=options["limit"],
        text=options["text"] or "",
        cursor=options["cursor"] or "",
        with_arguments=with_arguments,
    )
    documents = []
    rows = []
    for run in page.runs:
        document = json_output.to_dict(run.entry)
        row = _format_row(run)
        if with_arguments:
            data = get_visible_data(queue.name, run.message) if run.message else {}
            document |= data | {"arguments_expired": run.has_expired_arguments}
            row.append(_format_call(run, data))
        documents.append(document)
        rows.append(row)
    columns = (*_COLUMNS, "call") if with_arguments else _COLUMNS
    lines = [output.table(columns, rows), *describe_coverage(page)]
    if page.cursor:
        lines.append(f"To continue, repeat the command with --cursor {page.cursor}")
    return Output(
        document={
            "runs": documents,
            "cursor": page.cursor,
            "since": json_output.history_to_dict(page.to_history())["since"],
            "counts": json_output.to_dict(page.counts),
            "is_enabled": page.is_enabled,
            "is_complete": page.is_complete,
        },
        text="\n".join(filter(None, lines)),
        error="" if rows else describe_no_runs(queue.name, page),
        exit_code=0 if rows else EXIT_NOT_DONE,
    )


@action_handler
def run_again(context: ActionContext, options: Options) -> ActionResult:
    """Enqueue a finished task again."""
    effect = read_arrival(context.queue, look_up(context.queue, options["id"], ""))
    enqueue = partial(reruns.run_again, context, options["id"], keeps_letter=True)
    return perform(effect, options, enqueue)


def _run_again_prompt(queue: Queue, options: Options) -> str:
    return join_lines(
        show_effect(read_arrival(queue, look_up(queue, options["id"], "")), options),
        f"Run task {output.identifier(options['id'])} again, repeating its effects?",
    )


def _format_row(run: Run) -> list[str]:
    entry = run.entry
    duration = output.EMPTY_VALUE
    if entry.duration_seconds is not None:
        duration = format_duration(entry.duration_seconds, milliseconds=True)
    names = output.message_cells(entry.id, entry.group, entry.name)
    return [format_time(entry.finished_at), *names, output.outcome_label(entry.outcome), duration]


def _format_call(run: Run, data: dict[str, Any]) -> str:
    if run.message:
        return output.payload_excerpt(run.message.topic, data)
    return "(expired)" if run.has_expired_arguments else output.EMPTY_VALUE


def _add_runs_arguments(parser: CommandParser) -> None:
    parser.add_argument(
        "text",
        metavar="TEXT",
        nargs="?",
        help="Only list tasks whose arguments contain TEXT, ignoring case. Implies --payloads.",
    )
    parser.add_argument("--topic", help="Only list runs with this topic or task path.")
    parser.add_argument("--name", help="Only list runs whose topic or task path contains NAME.")
    parser.add_argument(
        "--outcome",
        choices=OUTCOMES,
        help='Only list runs with this outcome. Use "handled" for those that succeeded, and "dead"'
        " for those that failed.",
    )
    parser.add_argument(
        "--since",
        type=arguments.time_or_age,
        metavar="TIME",
        help="Only list runs that finished at or after TIME (ISO 8601, or an age such as 2h).",
    )
    parser.add_argument(
        "--until",
        type=arguments.time_or_age,
        metavar="TIME",
        help="Only list runs that finished before TIME.",
    )
    parser.add_argument("--payloads", action="store_true", help="Include the tasks' arguments.")
    parser.add_argument("--cursor", help="Continue where the previous page stopped.")
    arguments.add_limit(parser, "runs")


def _add_run_again_arguments(parser: CommandParser) -> None:
    parser.add_argument("id", metavar="ID", help="Id of the finished task.")


RUN_AGAIN = Subcommand(
    name="run-again",
    help="Enqueue a finished task again, with the same arguments.",
    handle=run_again,
    add_arguments=_add_run_again_arguments,
    get_prompt=_run_again_prompt,
)
RUNS = Subcommand(
    name="runs",
    help="List and search finished tasks and messages.",
    handle=runs,
    add_arguments=_add_runs_arguments,
)
