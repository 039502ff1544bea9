"""The sentences at the top of a group's page, which name the step that matters."""

from __future__ import annotations

import datetime
from collections.abc import Iterator
from dataclasses import replace

from django.utils.text import capfirst
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from groupqueue.admin import formatting, payload_display
from groupqueue.admin.components import Notice
from groupqueue.admin.formatting import Cell
from groupqueue.admin.pages.group_steps import call_cell
from groupqueue.admin.request_state import PageContext
from groupqueue.core.display_names import get_name
from groupqueue.core.inspection.explanations import (
    STALE_HEARTBEAT_SECONDS,
    describe_state,
    is_halted_by_later_message,
)
from groupqueue.core.text_formatting import printable
from groupqueue.reports.group_story import Step, StepState, Story
from groupqueue.reports.message_details.base import has_expired

MAX_CALL_LENGTH = 48


def get_headlines(story: Story, context: PageContext) -> list[Notice]:
    """Return the group's state, followed by a warning if a step stays undone."""
    is_empty = story.explanation.state == "empty"
    if is_empty and story.undone:
        headline = _describe_undone(story, context)
    elif is_empty:
        headline = _describe_empty(story, context)
    else:
        headline = _describe_active(story, context)
    headlines = [replace(headline, details=[*headline.details, *_get_remarks(story)])]
    if story.undone and not is_empty:
        headlines.append(_describe_undone(story, context))
    return headlines


def _name(step: Step, context: PageContext) -> str:
    """Return a step's call, without its arguments if they would crowd a sentence."""
    call = call_cell(step, context).text
    if step.message is None or len(call) <= MAX_CALL_LENGTH:
        return call
    name = get_name(step.topic, step.message.payload)
    return payload_display.bare_call_cell(step.topic, name, context).text


def _describe_active(story: Story, context: PageContext) -> Notice:
    view = story.explanation.group
    step = story.current
    call = _name(step, context) if step else _("The first step")
    if view.held_since and view.state != "halted":
        return _describe_pause(story, call)
    if view.started:
        return _describe_concurrent(story, call)
    if view.state == "halted":
        return _describe_halt(story, call, context)
    if view.state == "leased":
        age = view.holder_silent_seconds
        if age is None or age >= STALE_HEARTBEAT_SECONDS:
            text = _("%s was started, but its worker may have died.") % call
            return Notice(text=text, details=[printable(describe_state(view)) + "."])
        details = list(_describe_later_steps(story, context))
        return Notice(text=_("%s is running.") % call, details=details, style="info")
    return _describe_waiting(story, call, context)


def _describe_halt(story: Story, call: str, context: PageContext) -> Notice:
    view = story.explanation.group
    if is_halted_by_later_message(view):
        text = _("%s was redriven, but this group is still halted.") % call
        cause = _("A later step, %(name)s, has halted it: %(error)s") % {
            "name": payload_display.bare_call_cell(view.topic, view.name, context).text,
            "error": formatting.long_text(view.last_error).text,
        }
        advice = _(
            "Fix the cause, then retry. The steps run in order, but expired ones are dropped."
        )
        return Notice(text=text, details=[cause, advice], style="error")
    text = _("%s failed, so this group is halted.") % call
    advice = _("Fix the cause, then retry it.")
    if has_expired(view):
        advice = _("It has expired, so a retry drops it, and any later steps run without it.")
    details = [" ".join([*_describe_later_steps(story, context), advice])]
    return Notice(text=text, details=details, style="error")


def _describe_waiting(story: Story, call: str, context: PageContext) -> Notice:
    view = story.explanation.group
    params = {"call": call, "time": formatting.optional_timestamp(view.due_at).text}
    reason = _format_sentence(describe_state(view))
    if view.paused_topic and view.state == "parked":
        link = Cell(_("Open the task or topic"), link=context.url("topic", topic=view.paused_topic))
        text = _("%s waits, because its task or topic is paused.") % call
        return Notice(text=text, details=[_format_sentence(story.explanation.reason)], links=[link])
    if view.state == "unhandled":
        return Notice(text=_("%s has no handler.") % call, details=[reason])
    has_failed = view.failures or view._awaits_turn  # A timeout isn't counted in `failures`.
    if has_failed and view.state in ("parked", "due") and not view.is_quarantined:
        now = datetime.datetime.now(datetime.UTC)
        params["delay"] = formatting.format_duration(((view.due_at or now) - now).total_seconds())
        text = _("%(call)s failed, and will be retried in %(delay)s.")
        if view.state == "due":
            text = _("%(call)s failed, and is waiting for a worker to retry it.")
        elif view._awaits_turn:
            text = _(
                "%(call)s failed slowly, so its retry is waiting for a turn. Such retries only get"
                " a share of the workers' threads."
            )
        details = list(_describe_later_steps(story, context))
        return Notice(text=text % params, details=details)
    if view.state == "due":
        return Notice(text=_("%s is waiting for a worker.") % call, style="info")
    if view.state == "scheduled":
        text = _("%(call)s is scheduled for %(time)s, and the group waits for it.")
        return Notice(text=text % params, style="info")
    text = _("%(call)s is postponed until %(time)s.")
    return Notice(text=text % params, details=[reason], style="info")


def _describe_concurrent(story: Story, call: str) -> Notice:
    view = story.explanation.group
    waiting = view.depth + view.started - view.in_flight - view.halted
    usage = _("Running: %(running)s of at most %(width)s. Waiting: %(waiting)s.") % {
        "running": formatting.format_number(view.in_flight),
        "width": formatting.format_number(view.width),
        "waiting": formatting.format_number(waiting),
    }
    if not view.halted:
        text = _("This group's steps run concurrently.")
        if view.paused_topic or view.started > view.in_flight:
            return Notice(text=text, details=[_format_sentence(describe_state(view))])
        return Notice(text=text, details=[usage], style="info")
    text = _("%s failed and is halted.") % call
    if others := view.halted - 1:
        text = ngettext(
            "%(call)s and %(count)s other step failed and are halted.",
            "%(call)s and %(count)s other steps failed and are halted.",
            others,
        ) % {"call": call, "count": formatting.format_number(others)}
    details = [_("The other steps don't wait, because this group is concurrent.") + " " + usage]
    return Notice(text=text, details=details, style="error")


def _describe_empty(story: Story, context: PageContext) -> Notice:
    if story.upcoming:
        step = story.upcoming[0]
        params = {"call": _name(step, context), "time": formatting.timestamp(step.at).text}
        text, style = {
            StepState.SCHEDULED: (_("%(call)s is scheduled for %(time)s."), "info"),
            StepState.OUTBOX: (_("%(call)s is waiting in the outbox."), "info"),
            StepState.REJECTED: (_("%(call)s was rejected, and is still in the outbox."), "error"),
        }[step.state]
        return Notice(text=text % params, style=style)
    text = _("No steps are waiting in this group in queue “%s”.") % context.queue_name
    if not story.finished:
        return Notice(text=text, style="quiet")
    last = story.finished[-1]
    has_read_all = set(story.related.incomplete) <= {"history"}
    if has_read_all and all(step.state is StepState.HANDLED for step in story.finished):
        headline = _("The last step, %s, succeeded.") % _name(last, context)
        return Notice(text=headline, details=[text], style="success")
    return Notice(text=text, style="quiet")


def _describe_undone(story: Story, context: PageContext) -> Notice:
    step, *others = story.undone
    text = _("%s failed and stays undone.")
    if step.is_follower:
        text = _("%s stays undone, because an earlier step failed.")
    elif step.state is StepState.SKIPPED:
        text = _("%s was skipped and stays undone.")
    detail = _("It's a dead letter, which later steps don't wait for.")
    if others:
        detail = _("It's one of this group's dead letters, which later steps don't wait for.")
    if others and all(other.is_follower for other in others):
        detail = _("The steps that waited for it didn't run, and are dead letters too.")
    url = context.url("dead", group=context.params["group"])
    return Notice(
        text=text % _name(step, context),
        details=[detail],
        links=[Cell(_("Show the dead letters"), link=url)] if others else [],
        style="error" if story.explanation.state == "empty" else "warning",
    )


def _describe_pause(story: Story, call: str) -> Notice:
    view = story.explanation.group
    text = _("This group is paused.")
    if story.current and story.current.state is StepState.RUNNING:
        text = _("%s is running, and then this group will be paused.") % call
    elif story.current:
        text = _("This group is paused, so %s waits.") % call
    detail = _("An operator paused it. New steps wait too, until it's resumed.")
    if view.held_reason:
        detail = _("An operator paused it: %s") % formatting.long_text(view.held_reason).text
    return Notice(text=text, details=[detail])


def _describe_later_steps(story: Story, context: PageContext) -> Iterator[str]:
    """Yield a sentence about the steps that wait for the first, if there are any."""
    count = story.explanation.group.depth - 1
    if count == 1 and not story.start and len(story.queued) == 2:
        yield _("%s waits for it.") % _name(story.queued[1], context)
    elif count > 0:
        text = ngettext("%s later step waits for it.", "%s later steps wait for it.", count)
        yield text % formatting.format_number(count)


def _get_remarks(story: Story) -> Iterator[str]:
    """Yield what the explanation adds to the group's own state, such as a stopped queue."""
    explanation = story.explanation
    view = explanation.group
    if view.paused_topic and view.state == "parked" and not view.started:
        return  # The headline has the whole explanation, with who paused the topic.
    # The sentence starts with the state, and the rest follows after a semicolon.
    rest = explanation.reason.removeprefix(describe_state(view))
    if remarks := rest.partition("; ")[2]:
        yield _format_sentence(remarks)


def _format_sentence(text: str) -> str:
    return f"{capfirst(printable(text)).removesuffix('.')}."
