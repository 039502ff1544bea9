"""The action buttons on a group's page."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import cache, partial
from urllib.parse import quote

from django.utils.translation import gettext as _

from groupqueue.admin import formatting, group_tables
from groupqueue.admin.components import Button, Field
from groupqueue.admin.consequences import get_call_formatter, with_effect
from groupqueue.admin.pages.group_steps import call_cell
from groupqueue.admin.request_state import PageContext
from groupqueue.core.inspection.snapshot import GroupView
from groupqueue.core.operations.groups import count_purgeable
from groupqueue.reports.effects import GroupEffects
from groupqueue.reports.group_story import Story

_BACK_TO_GROUP = {"back": "group"}


def action_buttons(story: Story, context: PageContext) -> Iterator[Button]:
    """Yield the buttons that apply to a group and that the user may use."""
    explanation = story.explanation
    view = explanation.group
    read_effects = cache(
        partial(GroupEffects, context.queue, view.group, story.related, is_exact=context.is_review)
    )
    if context.permissions.act:
        if _can_retry(view):
            retry = group_tables.retry_button(view, _BACK_TO_GROUP)
            yield with_effect(retry, read_effects().start(), context)
        if explanation.state != "empty":
            yield from _hold_buttons(story, read_effects, context)
        yield rate_button(view)
        if view.depth:
            yield _tier_button(view)
        if view.token:  # The group is leased.
            release = group_tables.release_button(view, _BACK_TO_GROUP)
            yield with_effect(release, read_effects().release(), context)
    if context.permissions.act_in_bulk and count_purgeable(view):
        yield _purge_button(view, explanation.cutoff, read_effects(), context)


def rate_button(view: GroupView) -> Button:
    """Return the button that sets a group's rate limit."""
    name = formatting.group(view.group).text
    help_text = _("For example, 10/m. Use “none” for no limit, or leave blank for the default.")
    button = Button(
        action="rate",
        label=_("Set rate"),
        description=_("Set the rate limit of group %(group)s") % {"group": name},
        confirmation=_("Limit how often this group's messages are delivered."),
        fields=[Field(name="rate", label=_("Rate"), value=view.rate, help_text=help_text)],
        is_safe=True,
    )
    return _for_group(view, button)


def _can_retry(view: GroupView) -> bool:
    if view.halted and not view.held_since:  # An unpaused concurrent group has halted messages.
        return True
    if view.state == "due":
        return bool(view.last_error)
    if view.state == "parked":
        return not view.paused_topic  # A paused topic would only park the group again.
    return view.state in ("halted", "unhandled")


def _hold_buttons(
    story: Story, read_effects: Callable[[], GroupEffects], context: PageContext
) -> Iterator[Button]:
    """Yield the buttons that pause a group, or let a paused or halted group continue."""
    view, failing = story.explanation.group, story.failing.group
    if not group_tables.is_held(view):
        yield _pause_button(view)
    elif view.state != "halted":  # A halted group has "Retry now" instead.
        resume = _for_group(view, group_tables.resume_button(view))
        yield with_effect(resume, read_effects().start(), context)
    if group_tables.can_skip(failing):
        call = call_cell(story.current, context).text if story.current else ""
        skip = replace(group_tables.skip_button(failing, call), hidden=_BACK_TO_GROUP)
        yield with_effect(skip, read_effects().removal_of_first(), context)


def _pause_button(view: GroupView) -> Button:
    button = replace(
        group_tables.pause_button(view),
        confirmation=_(
            "The group stays paused until you resume it. Running handlers are not interrupted."
        ),
        fields=[group_tables.reason_field()],
        is_safe=True,
    )
    return _for_group(view, button)


def _tier_button(view: GroupView) -> Button:
    name = formatting.group(view.group).text
    choices = [(tier, tier) for tier in ("4", "3", "2", "1", "0")]
    button = Button(
        action="set-tier",
        label=_("Set tier"),
        description=_("Move group %(group)s to another tier") % {"group": name},
        confirmation=_("Tier 4 is the most urgent. The new tier applies until the group is empty."),
        fields=[Field(name="tier", label=_("Tier"), value=str(view.tier), choices=choices)],
        is_safe=True,
    )
    return _for_group(view, button)


def _purge_button(
    view: GroupView, cutoff: str, effects: GroupEffects, context: PageContext
) -> Button:
    name = formatting.group(view.group).text
    button = Button(
        action="purge",
        label=_("Delete messages"),
        description=_("Delete messages in group %(group)s") % {"group": name},
        confirmation=effects.describe_purge(get_call_formatter(context)),
        fields=[group_tables.reason_field()],
        hidden={"upto": cutoff},
    )
    return _for_group(view, button)


def _for_group(view: GroupView, button: Button) -> Button:
    """Return a copy of a button that acts on the group, and then returns to the group's page."""
    return replace(
        button,
        group=quote(view.group, safe=""),
        # The id of a corrupt message may contain bytes that are not UTF-8.
        message_id=quote(view.head_id, safe="", errors="surrogateescape"),
        hidden={**_BACK_TO_GROUP, **button.hidden},
    )
