"""The verbs of `group_queues` that change nothing."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import get_args

from django.core.management.base import CommandError, CommandParser

from groupqueue.core import serializers
from groupqueue.core.inspection.details import DeadLetter, Explanation, Scheduled, StoredMessage
from groupqueue.core.inspection.ranking import Order
from groupqueue.core.inspection.snapshot import GroupView
from groupqueue.core.text import printable, truncate
from groupqueue.management import arguments, output
from groupqueue.management.base import (
    EXIT_NOT_DONE,
    EXIT_USAGE,
    Options,
    Output,
    Subcommand,
    allow_partial,
)
from groupqueue.management.group_tables import group_table
from groupqueue.management.output import NOTHING, humanised, identifier, note
from groupqueue.management.subcommands.audit_log import LOG
from groupqueue.management.subcommands.jobs import JOBS
from groupqueue.management.subcommands.search import ERRORS, FIND
from groupqueue.management.subcommands.stats import STATS, rates_in_force, stop_and_rates
from groupqueue.queues import MAX_PAGE_SIZE, Queue

STATES = {"due": "waiting", "leased": "leased", "parked": "parked", "held": "held"}
MOST_PAYLOAD_CHARACTERS = 200

_DEAD_LETTER_COLUMNS = ("entry", "group", "topic", "reason", "set aside", "tries", "error")
_MESSAGE_COLUMNS = ("number", "id", "topic", "published", "bytes")


@allow_partial
def groups(queue: Queue, options: Options) -> Output:
    """List groups by state."""
    if options["all"] and options["state"] != "held":
        raise CommandError("--all goes with --state held alone", returncode=EXIT_USAGE)
    snapshot = queue.snapshot(limit=options["limit"])
    states = [options["state"]] if options["state"] else list(STATES)
    views = [view for state in states for view in getattr(snapshot, STATES[state])]
    if options["all"]:
        views = _every_held(queue)
    if options["order"]:
        views = list(queue.groups(order=options["order"], limit=options["limit"]).groups)
    table = group_table(views, snapshot.taken_at, empty="no groups")
    rates = rates_in_force(queue, snapshot)
    return Output(
        document={
            **serializers.snapshot_header_to_dict(snapshot),
            **rates,
            "groups": [serializers.group_document(view) for view in views],
        },
        text="\n".join((*stop_and_rates(snapshot, rates), table)),
    )


def explain(queue: Queue, options: Options) -> Output:
    """Say in which state a group is, and why."""
    queue = queue.partial()  # Other shards only add details, so don't wait for them.
    found = queue.explain(options["group"])
    answer = Output(
        document=serializers.explanation_to_dict(found),
        text=output.pairs(_explanation_rows(found)),
    )
    return _of_no_group(queue, options, answer) if found.state == "empty" else answer


def peek(queue: Queue, options: Options) -> Output:
    """Show messages of a group, from the head on."""
    start, with_payloads = options["start"], options["payloads"]
    found = queue.peek(options["group"], start=start, limit=options["limit"])
    columns = (*_MESSAGE_COLUMNS, "payload") if with_payloads else _MESSAGE_COLUMNS
    rows = [
        (number, *_message_cells(message), *([_payload(message)] if with_payloads else []))
        for number, message in enumerate(found.messages, start)
    ]
    answer = Output(
        document={
            "group": options["group"],
            "depth": found.depth,
            "start": start,
            "messages": [
                serializers.message_to_dict(message, with_payload=with_payloads)
                for message in found.messages
            ],
        },
        text=output.table(columns, rows, empty="no messages there")
        + f"\n{len(rows):,} of {found.depth:,} messages",
    )
    return answer if found.depth else _of_no_group(queue, options, answer)


def _of_no_group(queue: Queue, options: Options, answer: Output) -> Output:
    """Add to an answer which groups may have been meant: the name may be mistyped."""
    alike = queue.partial().find_alike(options["group"])
    named = f"; alike: {', '.join(map(identifier, alike))}" if alike else ""
    return replace(
        answer,
        document=answer.document | {"alike": alike},
        error=f"group {identifier(options['group'])} has no messages{named}",
        exit_code=EXIT_NOT_DONE,
    )


@allow_partial
def dead(queue: Queue, options: Options) -> Output:
    """List dead letters, newest first."""
    found = queue.dead_letters(arguments.dead_letter_filter(options), limit=options["limit"])
    return Output(
        document={
            "total": found.total,
            "letters": [serializers.dead_letter_to_dict(each) for each in found.letters],
        },
        text=output.table(
            _DEAD_LETTER_COLUMNS,
            [_dead_letter_row(dead_letter) for dead_letter in found.letters],
            empty="no such dead letter",
        )
        + f"\n{len(found.letters):,} shown, {found.total:,} in all",
    )


@allow_partial
def scheduled(queue: Queue, options: Options) -> Output:
    """List messages that are not due yet, soonest first."""
    found = queue.scheduled(start=options["start"], limit=options["limit"])
    return Output(
        document={
            "total": found.total,
            "start": options["start"],
            "messages": [serializers.scheduled_to_dict(message) for message in found.messages],
        },
        text=output.table(
            ("id", "group", "topic", "due at"),
            [_scheduled_row(message) for message in found.messages],
            empty="no scheduled messages there",
        )
        + f"\n{len(found.messages):,} of {found.total:,} scheduled messages",
    )


def _add_groups_arguments(parser: CommandParser) -> None:
    chosen = parser.add_mutually_exclusive_group()
    chosen.add_argument(
        "--state", choices=list(STATES), help="only groups in this state; else all four lists"
    )
    chosen.add_argument(
        "--order",
        choices=get_args(Order),
        help="one list: those with the most messages, or that wait or are held the longest",
    )
    arguments.add_limit(parser, "groups per list (20)")
    parser.add_argument("--all", action="store_true", help="with --state held: list all of them")


def _add_page(parser: CommandParser) -> None:
    parser.add_argument(
        "--start", type=arguments.whole, default=0, help="number of the first message shown (0)"
    )
    arguments.add_limit(parser, "messages shown (20)")


def _add_peek_arguments(parser: CommandParser) -> None:
    arguments.add_group(parser)
    _add_page(parser)
    parser.add_argument("--payloads", action="store_true", help="show payloads and headers too")


def _add_dead_arguments(parser: CommandParser) -> None:
    arguments.add_dead_letter_filters(parser)
    parser.add_argument(
        "--limit", type=arguments.count, default=20, help="dead letters shown, newest first (20)"
    )


LOOKING = (
    STATS,
    Subcommand(
        name="groups",
        help="list groups that are due, leased, parked or held",
        perform=groups,
        add_arguments=_add_groups_arguments,
    ),
    FIND,
    ERRORS,
    Subcommand(
        name="explain",
        help="say in which state a group is, and why",
        perform=explain,
        add_arguments=arguments.add_group,
    ),
    Subcommand(
        name="peek",
        help="show messages of a group, from its head on",
        perform=peek,
        add_arguments=_add_peek_arguments,
    ),
    Subcommand(
        name="scheduled",
        help="list messages that are not due yet",
        perform=scheduled,
        add_arguments=_add_page,
    ),
    Subcommand(
        name="dead", help="list dead letters", perform=dead, add_arguments=_add_dead_arguments
    ),
    LOG,
    JOBS,
)


# Groups and rows -----------------------------------------------------------------------


def _every_held(queue: Queue) -> list[GroupView]:
    """Return all halted groups, then all paused ones, each in the order of time."""
    page = queue.held(limit=MAX_PAGE_SIZE)
    found = {(view.group, view.is_started and view.head_id): view for view in page.groups}
    while page.cursor:
        page = queue.held(cursor=page.cursor, limit=MAX_PAGE_SIZE)
        found |= {(view.group, view.is_started and view.head_id): view for view in page.groups}

    def order(view: GroupView) -> tuple[bool, str, str]:
        return view.state != "halted", str(view.held_since), view.group

    return sorted(found.values(), key=order)


def _explanation_rows(found: Explanation) -> list[tuple[str, str]]:
    view = found.group
    told = sorted(found.holder.keys() - {"behind", "peer", "running"})  # these are for programs
    holder = " ".join(f"{name}={found.holder[name]}" for name in told)
    line = f"{found.groups_ahead:,} groups have waited longer, {found.groups_above:,} are in"
    return [
        ("group", printable(view.group)),
        ("state", found.state),
        ("reason", printable(found.reason)),
        ("shard", "" if found.shard is None else str(found.shard)),
        ("tier", str(view.tier) if view.depth else ""),
        ("messages", f"{view.depth:,}"),
        ("width", str(view.width or "")),
        ("in flight", f"{view.in_flight:,}" if view.width else ""),
        ("head", printable(view.head_id)),
        ("published", output.clock_time(view.head_published_at)),
        ("due", output.clock_time(view.due_at) if view.depth else ""),
        ("waits", humanised(view.wait_seconds) if found.state == "due" else ""),
        ("in line", f"{line} higher tiers" if found.state == "due" else ""),
        ("held since", output.clock_time(view.held_since)),
        ("rate", printable(view.rate)),
        ("queue stopped", output.clock_time(found.stopped_since)),
        ("holder", printable(f"{view.holder} {holder}".strip())),
        ("leased since", output.clock_time(found.leased_since)),
        ("lease ends in", humanised(view.lease_left_seconds) if view.token else ""),
        ("token", str(view.token or "")),
        ("deliveries", f"{view.deliveries:,}" if view.deliveries else ""),
        ("failures", f"{view.failures:,}" if view.failures else ""),
        ("last error", note(view.last_error, 500)),
    ]


def _message_cells(message: StoredMessage) -> tuple[str | int, ...]:
    return (
        identifier(message.id),
        identifier(message.topic) or NOTHING,
        output.clock_time(message.published_at),
        message.size_bytes,
    )


def _payload(message: StoredMessage) -> str:
    written = json.dumps(serializers.json_or_repr(message.payload), ensure_ascii=False)
    return truncate(printable(written), MOST_PAYLOAD_CHARACTERS)


def _dead_letter_row(dead_letter: DeadLetter) -> tuple[str | int, ...]:
    return (
        dead_letter.entry,
        identifier(dead_letter.group) or NOTHING,
        identifier(dead_letter.message.topic) or NOTHING,
        note(dead_letter.reason, 30),
        output.clock_time(dead_letter.died_at),
        dead_letter.deliveries,
        note(dead_letter.error) or NOTHING,
    )


def _scheduled_row(scheduled: Scheduled) -> tuple[str, ...]:
    topic = identifier(scheduled.message.topic) if scheduled.message else "(held in its group)"
    return (
        identifier(scheduled.id),
        identifier(scheduled.group),
        topic or NOTHING,
        output.clock_time(scheduled.due_at),
    )
