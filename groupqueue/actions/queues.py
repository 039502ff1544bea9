"""Actions that stop, start or rate-limit a queue."""

from __future__ import annotations

from django.utils.translation import gettext as _

from groupqueue.actions.base import ActionContext, ActionResult, make_result


def stop(context: ActionContext, note: str) -> ActionResult:
    """Stop delivery for the whole queue. `note` is displayed while the queue is stopped."""
    queue = context.queue
    if not queue.stop(note):
        return ActionResult("stopped", _("Queue %s is already stopped.") % queue.name)
    return context.record(ActionResult("ok", _("Stopped queue %s.") % queue.name))


def start(context: ActionContext) -> ActionResult:
    """Start a stopped queue."""
    queue = context.queue
    if not queue.start():
        return ActionResult("not stopped", _("Queue %s is not stopped.") % queue.name)
    return context.record(ActionResult("ok", _("Started queue %s.") % queue.name))


def set_rate(context: ActionContext, rate: str, group: str | None = None) -> ActionResult:
    """Set the rate limit of the queue or of one group. "default" restores the configured rate."""
    former = context.queue.set_rate(None if rate == "default" else rate, group)
    if group is None:
        text = _("Changed the queue's rate limit from %(former)s to %(rate)s.")
    else:
        text = _("Changed the rate limit of group %(group)s from %(former)s to %(rate)s.")
    result = make_result("ok", text, rate=rate, former=former or "default", group=group)
    return context.record(result, group or "")
