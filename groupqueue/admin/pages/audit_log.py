"""The audit log page."""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import partial

from django.utils.translation import gettext as _

from groupqueue.admin import formatting
from groupqueue.admin.components import Block, Column, Notice, Row, Table, numeric
from groupqueue.admin.formatting import Cell
from groupqueue.admin.request_state import PageContext
from groupqueue.common.command_lines import format_short_command
from groupqueue.core.operations.audit_log import Action, read_actions
from groupqueue.exceptions import GroupQueueError

ACTIONS_PER_PAGE = 100
MAX_RELATED_ACTIONS = 10


def get_blocks(context: PageContext) -> list[Block]:
    """Return the queue's most recent audit log entries."""
    actions = context.queue.audit_log(limit=ACTIONS_PER_PAGE)
    return [actions_table(actions, context, limit=ACTIONS_PER_PAGE)]


def related_actions(
    target: str, context: PageContext, *, is_message: bool = False
) -> Table | Notice:
    """Return the most recent entries about a group or, with `is_message`, about a message."""
    read = partial(read_actions, target=target, limit=MAX_RELATED_ACTIONS, is_message=is_message)
    try:
        actions = context.queue.run(context.queue.shards.at(0, read))
    except GroupQueueError:  # The audit log is in shard 0, which may be on another node.
        return Notice(text=_("The audit log is unavailable."), style="warning")
    return actions_table(actions, context, limit=MAX_RELATED_ACTIONS)


def actions_table(actions: Sequence[Action], context: PageContext, *, limit: int) -> Table:
    """Return a table of audit log entries, with a note if there may be more than `limit`."""
    note = _("Showing the newest %(count)s entries. For more, run: manage.py %(command)s")
    command = format_short_command(context.queue_name, "log")
    return Table(
        id="log",
        caption=_("Audit log, newest first"),
        columns=(
            Column(_("Time")),
            Column(_("User")),
            Column(_("Action")),
            Column(_("Target")),
            numeric(_("Count")),
            Column(_("Details")),
            Column(_("Reason")),
            Column(_("Source")),
        ),
        rows=[_row(action, context) for action in actions],
        note=note % {"count": limit, "command": command} if len(actions) >= limit else "",
        empty=_("No actions have been recorded."),
    )


def _target_url(action: Action, context: PageContext) -> str:
    if not action.target:
        return ""
    if action.source == "bulk job" or action.action == "stop-job":  # The target is a job's id.
        return context.url("jobs")
    if action.action in ("cancel", "reschedule", "run-again"):
        return context.url("message", id=action.target)
    return context.url("find", text=action.target)


def _row(action: Action, context: PageContext) -> Row:
    link = _target_url(action, context)
    if re.fullmatch(r"[0-9a-f]{32}", action.target):
        target = formatting.message_id(action.target, link=link)
    else:
        target = formatting.group(action.target, link=link)
    cells = (
        formatting.plain(action.user),
        formatting.plain(action.action),
        target,
        Cell("", style="number") if action.count is None else formatting.count(action.count),
        formatting.action_text(action.detail),
        formatting.long_text(action.reason),
        formatting.plain(action.source),
    )
    return Row(formatting.optional_timestamp(action.at), cells)
