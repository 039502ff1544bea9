"""The options of a task or topic, and the state of its concurrency limits."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from urllib.parse import quote

from django.utils.translation import gettext as _

from groupqueue.admin import formatting
from groupqueue.admin.components import Block, Column, DefinitionList, Notice, Row, Table, numeric
from groupqueue.admin.formatting import Cell
from groupqueue.admin.pages.group_actions import rate_button
from groupqueue.admin.request_state import PageContext
from groupqueue.core.calls import Flow
from groupqueue.core.generated_groups import CONCURRENCY_PREFIX
from groupqueue.core.inspection.snapshot import GroupView, read_groups
from groupqueue.exceptions import ServerUnavailable
from groupqueue.periodic import get_schedules
from groupqueue.reports.topic_details import TopicDetails


def read_limits(details: TopicDetails, context: PageContext) -> list[GroupView]:
    """Return the groups that limit the task and the calls on its page, largest first."""
    groups = {item.group for item in details.unfinished.oldest}
    if details.task:
        groups.add(details.task.limited_group)
    names = sorted(group for group in groups if group.startswith(CONCURRENCY_PREFIX))
    if not names:
        return []

    def read(prefix: str, indexes: list[int]) -> Flow[Sequence[GroupView]]:
        return read_groups(prefix, [names[index] for index in indexes])

    try:
        views = context.queue.run(context.queue.shards.run_for_groups(names, read))
    except ServerUnavailable:  # The page reports the unavailable shards.
        return []
    return sorted(views, key=lambda view: -view.depth)


def describe_limit(view: GroupView) -> str:
    """Say why the calls of a limited task are waiting, if its group is the reason."""
    # Calls that wait for a paused task keep their slots, although nothing is running.
    if not view.group.startswith(CONCURRENCY_PREFIX) or not view.depth or view.paused_topic:
        return ""
    if view.held_since:
        return _("Calls are waiting because their group is paused.")
    if view.in_flight >= view.width > 0:
        text = _("Calls are waiting because the task is at its concurrency limit of %s.")
        return text % formatting.format_number(view.width)
    if view.state == "rate-limited":
        return _("Calls are waiting because the task is at its rate limit.")
    if view.state == "due":
        text = _("Calls are waiting for a worker. At most %s can run at once.")
        return text % formatting.format_number(view.width)
    return ""


def limit_notices(limits: Sequence[GroupView]) -> list[Notice]:
    """Return a notice for each reason why calls are waiting."""
    reasons = dict.fromkeys(map(describe_limit, limits))
    return [Notice(text=reason, style="quiet") for reason in reasons if reason]


def option_blocks(
    details: TopicDetails, limits: Sequence[GroupView], context: PageContext
) -> Iterator[Block]:
    """Yield the declared options, and a table of the limits."""
    if rows := list(_option_rows(details, context)):
        yield DefinitionList(id="options", caption=_("Options"), rows=rows)
    if not limits:
        return
    note = ""
    if not details.task or details.task.concurrency_key:
        note = _("These are the keys of the calls listed below. Other tasks may share a key.")
    yield Table(
        id="limits",
        caption=_("Limits"),
        columns=(
            Column(_("Group")),
            numeric(_("Running")),
            numeric(_("Waiting")),
            numeric(_("Oldest waiting call")),
            Column(_("Rate")),
        ),
        rows=[_limit_row(view, details, context) for view in limits],
        note=note,
    )


def _option_rows(details: TopicDetails, context: PageContext) -> Iterator[tuple[str, Cell]]:
    if task := details.task:
        if task.group:
            yield _("Group"), formatting.identifier(task.group)
        if task.concurrency:
            yield _("Concurrency limit"), formatting.count(task.concurrency)
        if task.concurrency_key:
            yield _("Concurrency key"), formatting.identifier(task.concurrency_key)
        if task.coalesce and task.group:
            yield _("Coalescing"), Cell(_("a newer call in the group replaces a waiting one"))
        elif task.coalesce:
            yield _("Coalescing"), Cell(_("equal waiting calls run once"))
        if task.window_seconds:
            yield _("Window"), formatting.duration(task.window_seconds)
    if schedule := get_schedules(context.queue_name).get(details.name):
        times = formatting.plain(str(schedule.times))
        yield _("Schedule"), replace(times, link=context.url("periodic"))


def _limit_row(view: GroupView, details: TopicDetails, context: PageContext) -> Row:
    running = formatting.count(view.in_flight)
    if view.width:  # An empty group has none.
        running = Cell(f"{running.text} / {formatting.format_number(view.width)}", style="number")
    cells = (
        running,
        formatting.count(view.depth),
        formatting.since(view.head_published_at, details.snapshot.taken_at),
        formatting.plain(view.rate),
    )
    buttons = []
    if context.permissions.act:
        hidden = {"back": "topic", "topic": quote(details.name, safe="")}
        buttons.append(replace(rate_button(view), hidden=hidden))
    return Row(context.group_cell(view.group), cells, buttons)
