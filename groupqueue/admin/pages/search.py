"""The search page, which finds groups, topics and messages in all queues."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from typing import NamedTuple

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
from groupqueue.admin.pages.payload_search import result_tables, search_links
from groupqueue.admin.pages.related_messages import incomplete_notice, related_tables
from groupqueue.admin.payload_display import call_cell
from groupqueue.admin.request_state import PageContext
from groupqueue.core.inspection.dead_letters import DeadLetterFilter
from groupqueue.core.inspection.inactive_message_search import Query
from groupqueue.core.inspection.search import MessageLocation, SearchResult, find_in_group
from groupqueue.core.inspection.stored_messages import StoredMessage
from groupqueue.core.text_formatting import printable
from groupqueue.exceptions import GroupQueueError

MAX_RESULTS = 20
# Limit the Redis calls per shard to keep the page fast. Up to a third of the calls are used to
# search scheduled messages, dead letters and the history.
MAX_CALLS = 10
CALLS_PER_OTHER_QUEUE = 3


class _QueueResults(NamedTuple):
    blocks: list[Block]
    is_complete: bool
    has_exact_id: bool
    """Whether the search text is the full id of a message in this queue."""


def get_blocks(context: PageContext) -> list[Block]:
    """Return the search results for each queue, starting with the current one."""
    text = strip_ellipsis(context.params["text"].strip())
    if not text:
        return [Notice(text=_("Enter a message id, or part of a group, task or topic name."))]
    other_queues = [name for name in conf.configured_queues() if name != context.queue_name]
    blocks: list[Block] = []
    is_complete = True
    for name in (context.queue_name, *other_queues):
        max_calls = MAX_CALLS if name == context.queue_name else CALLS_PER_OTHER_QUEUE
        results = _search_queue(text, context.for_queue(name), max_calls)
        blocks += results.blocks
        is_complete = is_complete and results.is_complete
        if results.has_exact_id:
            break  # Message ids are unique.
    if includes_payloads(context):  # Show every queue's matches before the empty tables.
        blocks.sort(key=lambda block: isinstance(block, Table) and not block.rows)
    if not any(isinstance(block, Table) and block.rows for block in blocks):
        blocks.insert(0, _no_matches_notice(context, is_complete=is_complete))
    runs = Cell(_("Search runs by name"), link=context.url("runs", name=text))
    topic = Cell(_("Open as a task or topic"), link=context.url("topic", topic=text))
    return [Controls(buttons=(), links=[*search_links(text, context), runs, topic]), *blocks]


def includes_payloads(context: PageContext) -> bool:
    """Return whether to search payloads too. That is slow, so it's only done for an address."""
    return context.permissions.see_payloads and "@" in context.params["text"]


def _search_queue(text: str, context: PageContext, max_calls: int) -> _QueueResults:
    name = context.queue_name
    queue = context.queue
    query = Query(text, MAX_RESULTS, is_search=True, max_calls=max_calls // 3)
    try:
        related = find_related(queue, query)
        result = queue.find(text, limit=MAX_RESULTS, max_calls=max_calls - related.calls)
        is_id_listed = text in related.ids or any(item.id == text for item in result.messages)
        # A direct lookup may still find a message that these scans missed.
        details = None if is_id_listed else find_by_id(queue, text)
        with queue._share_connection():
            matches = _tables(result, context)
        can_search_payloads = includes_payloads(context) and conf.get_config(name).show_payloads
        payloads = result_tables(text, context) if can_search_payloads else []
    except GroupQueueError as error:
        notice = Notice(text=f"{name}: {printable(str(error))}", style="error")
        return _QueueResults([notice], is_complete=False, has_exact_id=False)

    topics = find_topics(name, text)
    blocks: list[Block] = [*_name_tables(details, topics, context), *matches]
    tables = list(related_tables(related, context))
    if topics or payloads:  # An empty history would suggest that the matching tasks never ran.
        tables = [table for table in tables if table.rows]
    for table in (*payloads, *tables):
        blocks.append(replace(table, id=f"{table.id}-{name}", caption=f"{table.caption} ({name})"))
    has_exact_id = is_id_listed or details is not None
    if not has_exact_id:
        blocks += incomplete_notice(related, context)
    is_complete = result.is_complete and not related.incomplete
    return _QueueResults(blocks, is_complete, has_exact_id)


def _no_matches_notice(context: PageContext, *, is_complete: bool) -> Notice:
    if is_complete:
        text = _("No matching groups, tasks, topics or message ids were found.")
        if not all(conf.get_config(name).history for name in conf.configured_queues()):
            text += " " + _(
                "Finished messages are only recorded for queues that have the HISTORY setting"
                " enabled."
            )
    else:
        text = _(
            "No matches were found, but the search was incomplete. To search a queue more"
            " thoroughly, select it and search again."
        )
    if includes_payloads(context) and conf.get_config(context.queue_name).show_payloads:
        return Notice(text=text)  # The tables say which payloads were searched.
    return Notice(text=text, details=[_("Payloads and task arguments weren't searched.")])


def _name_tables(
    details: MessageDetails | None, topics: list[str], context: PageContext
) -> Iterator[Table]:
    """Yield tables of the message with the full id, and of the matching topics."""
    queue = {"queue": context.queue_name}
    if details:
        message_id = context.message_cell(details.id, details.group)
        call = context.topic_cell(details.name)
        if details.message:
            call = call_cell(details.message, context, link=message_id.link)
        cells = (
            message_id,
            context.group_cell(details.group, details.id),
            Cell(state_notice(details, context).text),
        )
        yield Table(
            id=f"message-{context.queue_name}",
            caption=_("Messages in queue %(queue)s") % queue,
            columns=list(map(Column, (_("Call"), _("Message"), _("Group"), _("Status")))),
            rows=[Row(call, cells)],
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
    if not result.is_complete:
        params = {**queue, "count": formatting.format_number(result.scanned)}
        text = _("Queue %(queue)s may have more matches. Groups scanned: %(count)s.") % params
        blocks.append(Notice(text=text, style="quiet"))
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
