"""The search page, which finds groups, topics and messages in all queues."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from django.utils.translation import gettext as _
from django.utils.translation import pgettext

from groupqueue import conf
from groupqueue.actions.inactive_messages import find_related
from groupqueue.actions.message_details import MessageDetails, find_by_id, strip_ellipsis
from groupqueue.actions.topic_details import find_topics
from groupqueue.admin import formatting
from groupqueue.admin.components import Block, Column, Controls, Notice, Row, Table, numeric
from groupqueue.admin.formatting import Cell
from groupqueue.admin.group_tables import name_cell, state_cell
from groupqueue.admin.pages.message_detail import state_notice
from groupqueue.admin.pages.payload_search import search_links
from groupqueue.admin.pages.related_messages import incomplete_notice, related_tables
from groupqueue.admin.request_state import PageContext
from groupqueue.core.inspection.inactive_message_search import Query
from groupqueue.core.inspection.search import MessageLocation, SearchResult
from groupqueue.core.text_formatting import printable
from groupqueue.exceptions import GroupQueueError

MAX_RESULTS = 20
# Limit the Redis calls per shard to keep the page fast. Up to a third of the calls are used to
# search scheduled messages, dead letters and the history.
MAX_CALLS, CALLS_PER_OTHER_QUEUE = 10, 3


def get_blocks(context: PageContext) -> list[Block]:
    """Return the search results for each queue, starting with the current one."""
    text = strip_ellipsis(context.params["text"].strip())
    if not text:
        return [Notice(text=_("Enter a message id, or part of a group, task or topic name."))]
    names = sorted(conf.configured_queues(), key=lambda name: name != context.queue_name)
    blocks: list[Block] = []
    is_complete = True
    for name in names:
        queue_context = context.for_queue(name)
        max_calls = MAX_CALLS if name == context.queue_name else CALLS_PER_OTHER_QUEUE
        query = Query(text, MAX_RESULTS, is_search=True, max_calls=max_calls // 3)
        try:
            related = find_related(queue_context.queue, query)
            result = queue_context.queue.find(
                text, limit=MAX_RESULTS, max_calls=max_calls - related.calls
            )
            is_found = text in related.ids or any(item.id == text for item in result.messages)
            details = None if is_found else find_by_id(queue_context.queue, text)
        except GroupQueueError as error:
            is_complete = False
            blocks.append(Notice(text=f"{name}: {printable(str(error))}", style="error"))
            continue
        is_complete = is_complete and result.is_complete and not related.incomplete
        topics = find_topics(name, text)
        blocks += _name_tables(details, topics, queue_context)
        blocks += _tables(result, queue_context)
        blocks += (
            replace(table, id=f"{table.id}-{name}", caption=f"{table.caption} ({name})")
            for table in related_tables(related, queue_context)
            if table.rows or not topics  # An empty history would suggest that they never ran.
        )
        if is_found or details:
            break  # Message ids are unique.
        blocks += incomplete_notice(related, queue_context)
    if not any(isinstance(block, Table) and block.rows for block in blocks):
        notice = _("No matching groups, tasks, topics or message ids were found.")
        if not all(conf.get_config(name).history for name in names):
            notice += " " + _(
                "Finished messages are only recorded for queues that have the HISTORY setting"
                " enabled."
            )
        if not is_complete:
            notice = _(
                "No matches were found, but the search was incomplete. To search a queue more"
                " thoroughly, select it and search again."
            )
        hint = _("Payloads and task arguments weren't searched.")
        blocks.insert(0, Notice(text=notice, details=[hint]))
    runs = Cell(_("Search runs by name"), link=context.url("runs", name=text))
    topic = Cell(_("Open as a topic"), link=context.url("topic", topic=text))
    return [Controls(buttons=(), links=[*search_links(text, context), runs, topic]), *blocks]


def _name_tables(
    details: MessageDetails | None, topics: list[str], context: PageContext
) -> Iterator[Table]:
    """Yield tables of the message with the full id, and of the matching topics."""
    queue = {"queue": context.queue_name}
    if details:
        cells = (
            context.topic_cell(details.name),
            context.group_cell(details.group, details.id),
            Cell(state_notice(details, context).text),
        )
        yield Table(
            id=f"message-{context.queue_name}",
            caption=_("Messages in queue %(queue)s") % queue,
            columns=list(map(Column, (_("Message"), _("Topic"), _("Group"), _("Status")))),
            rows=[Row(context.message_cell(details.id, details.group), cells)],
        )
    if topics:
        yield Table(
            id=f"topics-{context.queue_name}",
            caption=_("Tasks and topics in queue %(queue)s") % queue,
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
    if not result.is_complete:
        params = {**queue, "count": formatting.format_number(result.scanned)}
        text = _("Queue %(queue)s may have more matches. Groups scanned: %(count)s.") % params
        blocks.append(Notice(text=text, style="quiet"))
    return blocks


def _message_row(location: MessageLocation, context: PageContext) -> Row:
    labels = {
        "head": _("first in its group"),
        "waiting": _("waiting in its group"),
        "started": _("being handled"),
        "scheduled": _("scheduled"),
        "dead": _("dead-lettered"),
    }
    cells = (
        context.group_cell(location.group, location.id),
        Cell(labels[location.kind]),
        formatting.count(location.ahead),
    )
    return Row(context.message_cell(location.id, location.group, location.entry), cells)
