"""The `find` and `errors` subcommands, which scan a queue's groups and messages."""

from __future__ import annotations

import datetime

from django.core.management.base import CommandError, CommandParser

from groupqueue import conf
from groupqueue.common.command_lines import format_command_line
from groupqueue.common.compat import with_old_keys
from groupqueue.common.time_formats import format_time
from groupqueue.core import json_output
from groupqueue.core.identifiers import normalize_id
from groupqueue.core.inspection.dead_letter_errors import DeadLetterSummary, summarize_dead_letters
from groupqueue.core.inspection.dead_letters import DeadLetterFilter
from groupqueue.core.inspection.error_summary import (
    ErrorKind,
    ErrorOverview,
    ErrorPage,
    read_errors,
)
from groupqueue.core.inspection.expired_failures import ExpiredFailure, read_expired_failures
from groupqueue.core.inspection.halted_group_finder import HaltFilter
from groupqueue.core.inspection.inactive_message_finder import Query
from groupqueue.core.inspection.message_finder import MessageLocation
from groupqueue.core.text_formatting import printable
from groupqueue.management import arguments, output
from groupqueue.management.base import (
    EXIT_NOT_DONE,
    EXIT_USAGE,
    Options,
    Output,
    Subcommand,
    allow_partial,
)
from groupqueue.management.output import EMPTY_VALUE, excerpt, group_name, identifier, message_cells
from groupqueue.management.tables import MAX_LOOKUP_CALLS, NAME_COLUMN, format_related, group_table
from groupqueue.queues import Queue
from groupqueue.reports.inactive_messages import find_related
from groupqueue.reports.message_details import find_by_id, strip_ellipsis
from groupqueue.reports.payload_finder import SOURCES, search_payloads
from groupqueue.reports.payload_visibility import get_visible_data
from groupqueue.reports.topic_details import find_topics

_LOCATIONS = {"head": "first in its group", "started": "running"}
_MESSAGE_COLUMNS = ("message", "group", "state", "position")
_MATCH_COLUMNS = ("message", "group", NAME_COLUMN, "state", "entry", "payload")
_ERROR_COLUMNS = (NAME_COLUMN, "error", "retrying", "halted", "first seen", "last seen", "example")
_DEAD_LETTER_COLUMNS = (NAME_COLUMN, "dead letters", "first seen", "last seen", "latest error")


@allow_partial
def find(queue: Queue, options: Options) -> Output:
    """Search for groups and topics by partial name and for messages by id or payload."""
    if options["payloads"]:
        return _find_in_payloads(queue, options)
    if options["source"] or options["cursor"]:
        raise CommandError("--source and --cursor require --payloads.", returncode=EXIT_USAGE)
    text, limit = strip_ellipsis(options["text"]), options["limit"]
    related = find_related(queue, Query(text, limit, is_search=True, max_calls=MAX_LOOKUP_CALLS))
    result, topics = queue.find(text, limit=limit), find_topics(queue.name, text)
    is_found = normalize_id(text) in {*related.ids, *(location.id for location in result.messages)}
    details = None if is_found else find_by_id(queue.partial(), text)
    fields = ("id", "group", "name", "state")
    message = {name: getattr(details, name) for name in fields} if details else None
    rows = []
    if details:
        state = output.state_label(details.state)
        rows.append(message_cells(details.id, details.group, details.name, state))
    runs_command = format_command_line(queue.name, "runs --name TEXT")
    parts = [
        output.table(("id", "group", NAME_COLUMN, "state"), rows),
        output.table((NAME_COLUMN,), [(printable(name),) for name in topics]),
        f"To list their runs, use `{runs_command}`." if topics else "",
        group_table(result.groups, datetime.datetime.now(datetime.UTC), empty=""),
        output.table(_MESSAGE_COLUMNS, list(map(_message_row, result.messages))),
        ""
        if result.is_complete
        else f"scanned {result.scanned:,} groups; there may be more matches",
        format_related(related),
    ]
    has_matches = bool(result.groups or result.messages or related.ids or message or topics)
    return Output(
        document=with_old_keys(type(result), result._asdict())
        | {
            "groups": list(map(json_output.to_dict, result.groups)),
            "messages": list(map(json_output.to_dict, result.messages)),
            "message": message,
            "topics": topics,
            "related": related.to_dict(),
            "is_complete": result.is_complete and not related.incomplete,
        },
        text="\n\n".join(filter(None, parts)),
        error="" if has_matches else "No matches found.",
        exit_code=0 if has_matches else EXIT_NOT_DONE,
    )


@allow_partial
def errors(queue: Queue, options: Options) -> Output:
    """Count failing groups and dead letters by task or topic, and by error."""
    selection, start = HaltFilter(topic=options["topic"], error=options["error"]), options["start"]
    page = queue.run(
        read_errors(
            queue.shards, queue.partial().skipped, selection, start=start, limit=options["limit"]
        )
    )
    dead = queue.run(
        summarize_dead_letters(
            queue.shards,
            conf.get_config(queue.name).codec,
            queue.partial().skipped,
            DeadLetterFilter(topic=selection.topic, error=selection.error),
            start=start,
            limit=options["limit"],
            joins_followers=not options["json"],  # There, the counts add up to all dead letters.
        )
    )
    expired = queue.run(
        read_expired_failures(
            queue.shards, queue.partial().skipped, topic=selection.topic, error=selection.error
        )
    )
    empty = "no matching groups are halted or retrying" if dead.total or expired else "no errors"
    text = format_errors(page, empty=empty)
    if dead.total:
        text += f"\n\n{_format_dead_letters(dead)}"
    if expired:
        text += f"\n\n{_format_expired(expired)}"
    document = page.overview._asdict() | {
        "kinds": list(map(json_output.to_dict, page.overview.kinds)),
        "total": page.total,
        "start": start,
        "dead_letters": _dead_letters_to_dict(dead),
        "expired": [
            item._asdict() | {"expired_at": item.expired_at.isoformat(timespec="milliseconds")}
            for item in expired
        ],
    }
    return Output(document=document, text=text)


def format_errors(page: ErrorPage, *, empty: str = "no errors") -> str:
    """Return a table of the kinds of error, with samples."""
    overview, kinds = page.overview, page.overview.kinds
    table = output.table(_ERROR_COLUMNS, list(map(_error_row, kinds)), empty=empty).split("\n")
    lines = table[: len(table) - len(kinds)]
    for row, kind in zip(table[len(lines) :], kinds, strict=True):
        lines.append(row)
        if kind.origin:
            lines.append(f"  {printable(kind.origin)}")
            lines += (
                f"    {group_name(sample.group)}: {excerpt(sample.error)}"
                for sample in kind.samples
            )
    if len(kinds) < page.total:
        lines.append(
            f"showing {len(kinds):,} of {page.total:,} errors; use --start to see the others"
        )
    return "\n".join((*lines, *_incomplete_scan_lines(overview)))


def _format_dead_letters(summary: DeadLetterSummary) -> str:
    rows = [
        (
            identifier(kind.latest.message.name) or EMPTY_VALUE,
            len(kind.letters),
            format_time(kind.first_at),
            format_time(kind.latest.died_at),
            excerpt(kind.latest.error) or EMPTY_VALUE,
        )
        for kind in summary.kinds
    ]
    table = output.table(_DEAD_LETTER_COLUMNS, rows, empty="no matching dead letters").split("\n")
    lines = table[: len(table) - len(rows)]
    for row, kind in zip(table[len(lines) :], summary.kinds, strict=True):
        lines.append(row)
        if kind.origin:
            lines.append(f"  {printable(kind.origin)}")
        lines += (f"    {excerpt(sample.error)}" for sample in kind.samples[1:])
        if kind.followers:
            followers = output.pluralize(len(kind.followers), "later step")
            lines.append(f"  and {followers}, dead-lettered behind these with the reason 'group'")
    if len(rows) < summary.kind_count:
        lines.append(
            f"showing {len(rows):,} of {summary.kind_count:,} errors; use --start to see the others"
        )
    if summary.unlisted_followers:
        followers = output.pluralize(summary.unlisted_followers, "later step")
        lines.append(f"not listed: {followers}, dead-lettered behind other failures")
    scanned = "scanned" if summary.has_gap else "scanned the newest"
    lines.append(f"{scanned} {len(summary.scanned):,} of {summary.total:,} dead letters")
    return "\n".join(lines)


def _format_expired(failures: list[ExpiredFailure]) -> str:
    rows = [
        (
            *message_cells(item.id, item.group, item.name),
            format_time(item.expired_at),
            excerpt(item.error),
        )
        for item in failures
    ]
    table = output.table(("message", "group", NAME_COLUMN, "expired", "last error"), rows)
    return (
        f"{table}\nthese failed and then expired, so their groups continued without them"
        " (the latest of each task or topic in the last hour)"
    )


def _dead_letters_to_dict(summary: DeadLetterSummary) -> dict[str, object]:
    kinds = [
        {
            "topic": kind.latest.message.topic,
            "name": kind.latest.message.name,
            "exception": kind.exception,
            "origin": kind.origin,
            "error": kind.latest.error,
            "count": len(kind.letters),
            "first_at": kind.first_at.isoformat(timespec="milliseconds"),
            "last_at": kind.latest.died_at.isoformat(timespec="milliseconds"),
        }
        for kind in summary.kinds
    ]
    return {
        "kinds": kinds,
        "total": summary.kind_count,
        "letters": summary.total,
        "letters_seen": len(summary.scanned),
        "is_complete": summary.is_complete,
    }


def _find_in_payloads(queue: Queue, options: Options) -> Output:
    view, source, cursor = queue.partial(), options["source"] or "", options["cursor"] or ""
    result = search_payloads(
        view, options["text"], source=source, cursor=cursor, limit=options["limit"]
    )
    rows = [
        (
            *message_cells(match.message.id, match.group, match.message.name),
            output.state_label(match.status),
            match.entry or EMPTY_VALUE,
            printable(match.excerpt),
        )
        for match in result.matches
    ]
    hint = result.cursor and f"To continue, repeat the command with --cursor {result.cursor}"
    error = "No matches found so far." if result.cursor else "No matches found in these messages."
    runs_command = format_command_line(queue.name, "runs TEXT")
    runs_hint = f"To search the arguments of finished tasks, use `{runs_command}`."
    lines = (output.table(_MATCH_COLUMNS, rows), result.summary, runs_hint, hint)
    return Output(
        document={
            "matches": [
                json_output.to_dict(match)
                | {
                    "message": json_output.message_to_dict(match.message)
                    | get_visible_data(queue.name, match.message)
                }
                for match in result.matches
            ],
            "scanned": result.scanned,
            "remaining": result.remaining,
            "cursor": result.cursor,
            "is_complete": not (result.cursor or view.skipped),
        },
        text="\n".join(filter(None, lines)),
        error="" if rows else error,
        exit_code=0 if rows else EXIT_NOT_DONE,
    )


def _message_row(location: MessageLocation) -> tuple[str, ...]:
    position = f"{location.ahead:,} messages ahead" if location.ahead else location.entry
    state = _LOCATIONS.get(location.kind) or output.state_label(location.kind)
    return *message_cells(location.id, location.group), state, position or EMPTY_VALUE


def _error_row(kind: ErrorKind) -> tuple[str | int, ...]:
    return (
        identifier(kind.name) or EMPTY_VALUE,
        excerpt(kind.error) or EMPTY_VALUE,
        kind.retried,
        kind.halted,
        format_time(kind.first_at) or EMPTY_VALUE,
        format_time(kind.last_at) or EMPTY_VALUE,
        group_name(kind.group),
    )


def _incomplete_scan_lines(overview: ErrorOverview) -> list[str]:
    counted = overview.groups_seen
    return (
        []
        if overview.is_complete
        else [f"only {counted:,} of {overview.groups:,} groups were counted"]
    )


def _add_find_arguments(parser: CommandParser) -> None:
    parser.add_argument(
        "text",
        metavar="TEXT",
        help="Part of a group, task or topic name, or the start or end of a message id.",
    )
    arguments.add_limit(parser, "groups and messages")
    parser.add_argument(
        "--payloads",
        action="store_true",
        help="Search for TEXT in the payloads of unfinished messages and dead letters instead.",
    )
    parser.add_argument("--source", choices=SOURCES, help="Only search these messages' payloads.")
    parser.add_argument("--cursor", help="Continue a payload search where it stopped.")


def _add_errors_arguments(parser: CommandParser) -> None:
    parser.add_argument("--topic", help="Only count errors of this topic or task path.")
    parser.add_argument("--error", metavar="TEXT", help="Only count errors that contain TEXT.")
    arguments.add_start(parser, "error")
    parser.add_argument(
        "--limit", type=arguments.positive_int, help="Number of errors to show (default: all)."
    )


FIND = Subcommand(
    name="find",
    help="Search for groups and topics by name, and for messages by id or payload.",
    handle=find,
    add_arguments=_add_find_arguments,
)
ERRORS = Subcommand(
    name="errors",
    help="Count failing groups and dead letters by task or topic, and by error.",
    handle=errors,
    add_arguments=_add_errors_arguments,
)
