"""A group's page: its headline and steps, followed by rare actions and details."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from django.utils.translation import gettext as _
from django.utils.translation import pgettext

from groupqueue import conf
from groupqueue.admin import formatting, payload_display
from groupqueue.admin.components import Block, Button, Controls, DefinitionList, Notice
from groupqueue.admin.formatting import Cell
from groupqueue.admin.group_tables import held_reason_cell, state_cell
from groupqueue.admin.pages.audit_log import related_actions
from groupqueue.admin.pages.group_actions import action_buttons
from groupqueue.admin.pages.group_headline import get_headlines
from groupqueue.admin.pages.group_steps import step_list
from groupqueue.admin.pagination import get_start
from groupqueue.admin.request_state import PageContext
from groupqueue.core import json_output
from groupqueue.core.generated_groups import is_generated
from groupqueue.core.inspection.explanations import Explanation
from groupqueue.core.text_formatting import printable
from groupqueue.reports.group_story import (
    STEPS_PER_SOURCE,
    StepState,
    Story,
    find_group_messages,
    read_story,
)
from groupqueue.reports.other_queues import find_group_elsewhere


def get_blocks(context: PageContext) -> list[Block]:
    """Return the group's headline and steps, its other actions, its details and its audit log."""
    name = context.params["group"]
    context.titles.append(_("Group %s") % formatting.group(name).text)
    with context.queue._share_connection():
        story = read_story(
            context.queue,
            name,
            start=get_start(context),
            with_arguments=payload_display.can_see_arguments(context),
        )
        buttons = list(action_buttons(story, context))
        at_headline, at_step = _pick_main_buttons(buttons, story)
        headline, *warnings = get_headlines(story, context)
        steps = step_list(story, at_step, context)
        log = related_actions(name, context)
    blocks: list[Block] = [replace(headline, buttons=at_headline, is_headline=True), *warnings]
    if story.explanation.state == "empty":
        blocks += _other_queue_notices(context)
    if steps.runs or steps.note:
        blocks.append(steps)
    shown = {button.action for button in (*at_headline, *at_step)}
    if others := [button for button in buttons if button.action not in shown]:
        blocks.append(Controls(buttons=others, label=_("More actions")))
    if rows := list(_detail_rows(story.explanation, context.queue_name)):
        blocks.append(DefinitionList(id="details", caption=_("Details"), rows=rows))
    if isinstance(log, Notice) or log.rows:
        blocks.append(log)
    return blocks


def get_json(context: PageContext) -> dict[str, Any]:
    """Return the group's details and first messages for the JSON view."""
    name = context.params["group"]
    explanation = context.queue.explain(name)
    page = context.queue.peek(name, limit=STEPS_PER_SOURCE)
    return {
        "queue": context.queue_name,
        **json_output.explanation_to_dict(explanation),
        "related": find_group_messages(context.queue, name).to_dict(),
        "traceback": explanation.traceback,
        "messages": [
            json_output.message_to_dict(message)
            | payload_display.get_visible_data(message, context)
            for message in page.messages
        ],
    }


def _other_queue_notices(context: PageContext) -> Iterator[Notice]:
    group = context.params["group"]
    for other in find_group_elsewhere(context.queue_name, group):
        url = context.for_queue(other.queue).url("group", group=group)
        link = Cell(_("Open it in queue “%s”") % other.queue, link=url)
        yield Notice(text=other.text, links=[link])


def _pick_main_buttons(buttons: list[Button], story: Story) -> tuple[list[Button], list[Button]]:
    """Return the buttons for the headline and for the current step. At most one stands out."""
    by_action = {button.action: button for button in buttons}
    if "resume" in by_action:
        return [replace(by_action["resume"], is_primary=True)], []
    has_failed_step = any(step.state is StepState.RETRYING for step in story.queued)
    # A concurrent group whose started steps are all running has nothing to retry.
    if "retry" not in by_action or not (story.current or has_failed_step):
        return [], []
    main = [replace(by_action["retry"], is_primary=True)]
    if "skip" in by_action:
        main.append(replace(by_action["skip"], label=_("Skip")))
    return ([], main) if story.current else (main, [])


def _detail_rows(explanation: Explanation, queue: str) -> Iterator[tuple[str, Cell]]:
    view = explanation.group
    if is_generated(view.group):
        yield _("Name for commands"), Cell(printable(view.group))
    if explanation.shard is not None:
        yield _("Shard"), Cell(str(explanation.shard))
    if explanation.state != "empty":
        yield pgettext("in a queue", "Messages"), formatting.count(view.depth)
        yield _("State"), state_cell(view)
        yield _("Tier"), Cell(str(view.tier))
        yield _("Deliveries of first message"), formatting.count(view.deliveries)
        if view.interruptions:
            yield _("Interruptions of first message"), formatting.count(view.interruptions)
        yield _("Failures of first message"), formatting.count(view.failures)
    if explanation.failed_at:
        yield _("Last failure"), formatting.timestamp(explanation.failed_at)
    # While leased, due_at is when the lease expires, or when a full group is checked again.
    # A topic's pause has no end time.
    is_busy = view.state == "leased" or view.in_flight >= view.width > 0
    if view.due_at and not is_busy and not view.paused_topic:
        label = _("Waiting for a worker since") if view.state == "due" else _("Waiting until")
        if view._awaits_turn:
            label = _("Waiting for a turn since")
        yield label, formatting.timestamp(view.due_at)
    if explanation.leased_since:
        yield _("Running since"), formatting.timestamp(explanation.leased_since)
        host = explanation.holder.get("host")
        pid = explanation.holder.get("pid")
        process = " ".join(part for part in (host, pid) if part)
        yield _("Worker"), formatting.plain(process or view.holder)
    if view.held_since:
        label = _("Halted since") if view.state == "halted" else _("Paused since")
        yield label, formatting.timestamp(view.held_since)
        yield _("Reason"), held_reason_cell(view)
    configured = conf.get_config(queue).rates.group
    default_rate = configured.text if configured else ""
    rate = view.rate or default_rate
    if rate:
        yield _("Rate"), formatting.plain(rate)
    if view.width:
        yield _("In flight"), Cell(f"{view.in_flight} / {view.width}")
