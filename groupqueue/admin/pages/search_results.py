"""The search page, which finds groups, topics, messages and arguments in all queues."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from django.utils.translation import gettext as _
from django.utils.translation import pgettext

from groupqueue import conf
from groupqueue.admin import formatting
from groupqueue.admin.argument_finder import ArgumentMatches, Gap, search_arguments
from groupqueue.admin.components import Block, Column, Controls, Notice, Row, Table, numeric
from groupqueue.admin.formatting import Cell
from groupqueue.admin.group_tables import name_cell, state_cell
from groupqueue.admin.pages.message_detail import state_notice
from groupqueue.admin.pages.payload_matches import matches_table
from groupqueue.admin.pages.related_messages import (
    describe_incomplete,
    history_table,
    related_tables,
)
from groupqueue.admin.pages.runs import runs_table
from groupqueue.admin.payload_display import call_cell
from groupqueue.admin.request_state import PageContext
from groupqueue.common.command_lines import format_short_command
from groupqueue.core.inspection.dead_letters import DeadLetterFilter
from groupqueue.core.inspection.inactive_message_finder import Query
from groupqueue.core.inspection.message_finder import (
    MessageLocation,
    SearchResult,
    find_in_group,
    find_in_queue,
)
from groupqueue.core.inspection.name_matching import OTHER, rank_group
from groupqueue.core.inspection.stored_messages import StoredMessage
from groupqueue.core.messages import MAX_GROUP_BYTES
from groupqueue.core.text_formatting import printable
from groupqueue.core.validators import validate_utf8
from groupqueue.exceptions import GroupQueueError
from groupqueue.reports.inactive_messages import RelatedMessages, find_related
from groupqueue.reports.message_details import MessageDetails, find_by_id, strip_ellipsis
from groupqueue.reports.other_queues import get_other_queues
from groupqueue.reports.topic_details import find_topics

MAX_RESULTS = 20
# Limit the Redis calls per shard that search names and ids, to keep the page fast. Up to half of
# them are used for scheduled messages, dead letters and the history.
MAX_CALLS = 34
CALLS_PER_OTHER_QUEUE = 6


class _Matches(NamedTuple):
    names: SearchResult
    related: RelatedMessages
    arguments: ArgumentMatches


class _QueueResults(NamedTuple):
    exact: list[Block]
    others: list[Block]
    gaps: list[Gap]


def get_blocks(context: PageContext) -> list[Block]:
    """Return the exact matches in each queue, then the other matches, and what was left out."""
    text = strip_ellipsis(context.params["text"].strip())
    if not text:
        return [Notice(text=_("Enter a message id, or part of a group, task or topic name."))]
    validate_utf8(_("The search text"), text, MAX_GROUP_BYTES)
    exact: list[Block] = []
    others: list[Block] = []
    gaps: dict[str, list[Gap]] = {}
    for name in (context.queue_name, *get_other_queues(context.queue_name)):
        is_selected = name == context.queue_name
        try:
            results = _search_queue(text, context.for_queue(name), is_selected=is_selected)
        except GroupQueueError as error:
            notice = Notice(text=f"{name}: {printable(str(error))}", style="error")
            results = _QueueResults([], [notice], [Gap(_("The whole queue, which can't be read."))])
        exact += results.exact
        others += results.others
        gaps[name] = results.gaps
    blocks = _join(exact, others, text)
    runs = Cell(_("Search runs by name"), link=context.url("runs", name=text))
    topic = Cell(_("Open as a task or topic"), link=context.url("topic", topic=text))
    return [
        Controls(buttons=(), links=[runs, topic]),
        *_summarize(blocks, [gap for queue_gaps in gaps.values() for gap in queue_gaps]),
        *blocks,
        _gaps_table(gaps),
    ]


def _search_queue(text: str, context: PageContext, *, is_selected: bool) -> _QueueResults:
    name = context.queue_name
    queue = context.queue
    max_calls = MAX_CALLS if is_selected else CALLS_PER_OTHER_QUEUE
    with queue._share_connection():
        query = Query(text, MAX_RESULTS, is_search=True, max_calls=max_calls // 2)
        related = find_related(queue, query)
        calls_left = max_calls - related.calls
        result = queue.run(
            find_in_queue(queue.shards, text, MAX_RESULTS, calls_left, queue.skipped)
        )
        is_id_listed = text in related.ids or any(item.id == text for item in result.messages)
        # A direct lookup may still find a message that these scans missed.
        details = None if is_id_listed else find_by_id(queue, text)
        arguments = search_arguments(text, context, limit=MAX_RESULTS, is_selected=is_selected)
        topics = find_topics(name, text)
        matches = _Matches(result, related, arguments)
        exact: list[Block] = [
            *([_message_table(details, context)] if details else []),
            *_match_tables(_select(matches, text, is_exact=True), context),
        ]
        others: list[Block] = [
            *([_topics_table(topics, context)] if topics else []),
            *_match_tables(_select(matches, text, is_exact=False), context),
        ]
    # Selecting another queue searches it with the higher limits.
    link = "" if is_selected else context.url("find", text=text)
    gaps = [*_find_name_gaps(name, result, related, link), *arguments.gaps]
    if queue.skipped:
        shards = ", ".join(map(str, sorted(queue.skipped)))
        gaps.append(Gap(_("Unavailable shards: %s.") % shards))
    return _QueueResults(exact, others, gaps)


def _select(matches: _Matches, text: str, *, is_exact: bool) -> _Matches:
    """Return either the exact matches of an id, an argument or a group's last part, or the rest."""
    names, related, arguments = matches

    def keeps(group: str, message_id: str = "") -> bool:
        is_exact_message = message_id == text or message_id in arguments.exact_ids
        return (is_exact_message or rank_group(group, text) != OTHER) == is_exact

    history = related.history
    if history:
        entries = tuple(entry for entry in history.entries if keeps(entry.group, entry.id))
        history = history._replace(entries=entries)
    return _Matches(
        names._replace(
            groups=tuple(view for view in names.groups if keeps(view.group)),
            messages=tuple(item for item in names.messages if keeps(item.group, item.id)),
        ),
        related._replace(
            outbox=tuple(row for row in related.outbox if keeps(row.group, row.id)),
            scheduled=tuple(item for item in related.scheduled if keeps(item.group, item.id)),
            dead_letters=tuple(
                letter for letter in related.dead_letters if keeps(letter.group, letter.message.id)
            ),
            history=history,
        ),
        ArgumentMatches(
            messages=[item for item in arguments.messages if keeps(item.group, item.message.id)],
            outbox=[row for row in arguments.outbox if keeps(row.group, row.id)],
            runs=[run for run in arguments.runs if keeps(run.entry.group, run.entry.id)],
        ),
    )


def _join(exact: list[Block], others: list[Block], text: str) -> list[Block]:
    """Return the exact matches followed by the others, whose tables need ids of their own."""
    if not exact or not any(isinstance(block, Table) for block in others):
        return [*exact, *others]
    used_ids = {block.id for block in exact if isinstance(block, Table)}
    divider = Notice(text=_("Other matches, which contain “%s”:") % printable(text), style="quiet")
    renamed = (
        replace(block, id=f"other-{block.id}")
        if isinstance(block, Table) and block.id in used_ids
        else block
        for block in others
    )
    return [*exact, divider, *renamed]


def _match_tables(matches: _Matches, context: PageContext) -> Iterator[Block]:
    name = context.queue_name
    yield from _tables(matches.names, context)
    for table in _message_tables(matches.related, matches.arguments, context):
        if table.rows:
            yield replace(table, id=f"{table.id}-{name}", caption=f"{table.caption} ({name})")


def _message_tables(
    related: RelatedMessages, arguments: ArgumentMatches, context: PageContext
) -> Iterator[Table]:
    """Yield the matches, unfinished ones first. If both name and arguments match, list one row."""
    listed = {(message.id, "") for message in related.scheduled}
    listed |= {(letter.message.id, letter.entry) for letter in related.dead_letters}
    messages = [item for item in arguments.messages if (item.message.id, item.entry) not in listed]
    yield matches_table(messages, context)
    outbox = tuple(dict.fromkeys((*related.outbox, *arguments.outbox)))
    yield from related_tables(related._replace(outbox=outbox, history=None), context)
    yield runs_table(arguments.runs, context)
    if related.history:
        runs = {run.entry for run in arguments.runs}
        entries = tuple(entry for entry in related.history.entries if entry not in runs)
        yield replace(history_table(related.history._replace(entries=entries), context), note="")


def _find_name_gaps(
    queue: str, result: SearchResult, related: RelatedMessages, link: str
) -> Iterator[Gap]:
    if not result.is_complete:
        text = _("Some group names or message ids. Groups scanned: %s.")
        yield Gap(text % formatting.format_number(result.scanned), link)
    if related.incomplete:
        text = _("Some group names and message ids in: %(places)s. “%(command)s” scans further.")
        command = format_short_command(queue, "find")
        yield Gap(text % {"places": describe_incomplete(related), "command": command}, link)
    if related.history is None:
        yield Gap(_("Finished runs, because the HISTORY setting is off."), is_permanent=True)
    elif related.history.since:
        text = _("Older runs. The history goes back to %s.")
        yield Gap(text % formatting.timestamp(related.history.since).text, is_permanent=True)


def _summarize(blocks: list[Block], gaps: list[Gap]) -> list[Notice]:
    """Return a notice if the search was incomplete or found nothing."""
    has_matches = any(isinstance(block, Table) for block in blocks)
    is_complete = all(gap.is_permanent for gap in gaps)
    hint = _("“Not searched”, below, lists what was left out.")
    if has_matches and is_complete:
        return []
    if has_matches:
        text = _("The search was incomplete, so there may be more matches.")
    elif is_complete:
        text = _("No matching groups, tasks, topics or messages were found.")
    else:
        text = _("No matches were found, but the search was incomplete.")
    return [Notice(text=text, details=[hint])]


def _gaps_table(gaps: dict[str, list[Gap]]) -> Table:
    def row(queue: str, gap: Gap) -> Row:
        link = Cell(_("Continue searching"), link=gap.link) if gap.link else Cell("")
        return Row(Cell(queue), (Cell(gap.text), link))

    return Table(
        id="not-searched",
        caption=_("Not searched"),
        columns=list(map(Column, (_("Queue"), _("Left out"), _("Next step")))),
        rows=[row(queue, gap) for queue, queue_gaps in gaps.items() for gap in queue_gaps],
        note=_("Errors, return values and headers are never part of this search."),
        empty=_("All names, ids and arguments were searched."),
    )


def _message_table(details: MessageDetails, context: PageContext) -> Table:
    """Return a table of the message with the full id."""
    message_id = context.message_cell(details.id, details.group)
    call = context.topic_cell(details.name)
    if details.message:
        call = call_cell(details.message, context, link=message_id.link)
    cells = (
        message_id,
        context.group_cell(details.group, details.id),
        Cell(state_notice(details, context).text),
    )
    return Table(
        id=f"message-{context.queue_name}",
        caption=_("Messages in queue %(queue)s") % {"queue": context.queue_name},
        columns=list(map(Column, (_("Call"), _("Message"), _("Group"), _("Status")))),
        rows=[Row(call, cells)],
    )


def _topics_table(topics: list[str], context: PageContext) -> Table:
    return Table(
        id=f"topics-{context.queue_name}",
        caption=_("Tasks and topics in queue %(queue)s") % {"queue": context.queue_name},
        columns=[Column(_("Name")), Column(_("Runs"))],
        rows=[_topic_row(name, context) for name in topics],
    )


def _topic_row(name: str, context: PageContext) -> Row:
    runs = Cell(_("Show runs"), link=context.url("runs", name=name))
    return Row(replace(context.topic_cell(name), text=printable(name)), [runs])


def _tables(result: SearchResult, context: PageContext) -> list[Block]:
    queue = {"queue": context.queue_name}
    blocks: list[Block] = []
    if result.messages:
        caption = _("Messages in queue %(queue)s") % queue
        blocks.append(
            Table(
                id=f"messages-{context.queue_name}",
                caption=caption,
                columns=(
                    Column(_("Call")),
                    Column(_("Message")),
                    Column(_("Group")),
                    Column(_("Status")),
                    numeric(_("Messages ahead")),
                ),
                rows=[_message_row(location, context) for location in result.messages],
            )
        )
    if result.groups:
        caption = _("Groups in queue %(queue)s") % queue
        blocks.append(
            Table(
                id=f"groups-{context.queue_name}",
                caption=caption,
                columns=(
                    Column(_("Group")),
                    Column(_("State")),
                    numeric(pgettext("in a queue", "Messages")),
                    Column(_("Last error")),
                ),
                rows=[
                    Row(
                        name_cell(group, context),
                        (
                            state_cell(group),
                            formatting.count(group.depth),
                            formatting.long_text(group.last_error),
                        ),
                    )
                    for group in result.groups
                ],
            )
        )
    return blocks


def _message_row(location: MessageLocation, context: PageContext) -> Row:
    labels = {
        "head": _("first in its group"),
        "waiting": _("waiting in its group"),
        "started": _("running"),
        "scheduled": _("scheduled"),
        "dead": _("dead-lettered"),
    }
    message_id = context.message_cell(location.id, location.group, location.entry)
    cells = (
        message_id,
        context.group_cell(location.group, location.id),
        Cell(labels[location.kind]),
        formatting.count(location.ahead),
    )
    call = Cell(_("Show the call"), link=message_id.link)
    if message := _read_message(location, context):
        call = call_cell(message, context, link=message_id.link)
    return Row(call, cells)


def _read_message(location: MessageLocation, context: PageContext) -> StoredMessage | None:
    """Return None if the message has just finished, or is too deep in its group for one call."""
    queue = context.queue
    if location.kind == "dead":
        page = queue.dead_letters(DeadLetterFilter(entries=[location.entry]), limit=1)
        return page.letters[0].message if page.letters else None
    codec = conf.get_config(queue.name).codec
    read = partial(find_in_group, codec=codec, group=location.group, message_id=location.id)
    return queue.run(queue.shards.run_for_group(location.group, read)).message
