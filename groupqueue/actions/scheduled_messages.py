"""Actions on scheduled and periodic messages."""

from __future__ import annotations

import datetime

from django.utils.translation import gettext as _

from groupqueue import conf
from groupqueue.actions.base import ActionContext, ActionResult, make_result
from groupqueue.common.durations import Duration, to_seconds
from groupqueue.common.time_formats import format_duration
from groupqueue.core.inspection.message_finder import find_in_group
from groupqueue.core.text_formatting import printable
from groupqueue.periodic import run_now, upcoming
from groupqueue.queues import Queue


def reschedule(
    context: ActionContext,
    message_id: str,
    *,
    delay: Duration | None,
    eta: datetime.datetime | None,
) -> ActionResult:
    """Change when a scheduled message is due."""
    group = find_scheduled_group(context.queue, message_id)
    if not context.queue.reschedule(message_id, delay=delay, eta=eta):
        return _not_scheduled(message_id)
    if eta:
        due = eta.isoformat(sep=" ", timespec="seconds")
    elif seconds := to_seconds(delay):
        due = _("in %s") % format_duration(seconds)
    else:
        due = _("now")
    text = _("Rescheduled message %(id)s. Due: %(due)s.") % {"id": message_id, "due": due}
    result = ActionResult("ok", printable(text), {"id": message_id})
    return context.record(result, message_id, count=1, groups=[] if group is None else [group])


def run_periodic(context: ActionContext, topic: str) -> ActionResult:
    """Publish a periodic message now, without changing its schedule."""
    # Read this first, so that a failure can't hide that the message was published.
    states = {status.topic: status.state for status in upcoming(context.queue.partial())}
    envelope = run_now(context.queue, topic)
    text = _("Published message %(id)s with topic %(topic)s.")
    result = make_result("ok", text, topic=topic, id=envelope.id)
    if states.get(topic) == "paused":
        result = result.with_warning(_("It won't run until its paused topic or group is resumed."))
    elif states.get(topic) == "halted":
        result = result.with_warning(_("It waits behind a failed run, which has halted its group."))
    return context.record(result, count=1, groups=[envelope.group])


def find_scheduled_group(queue: Queue, message_id: str) -> str | None:
    """Return a message's group, or None if the message isn't scheduled."""
    codec = conf.get_config(queue.name).codec
    flow = queue.shards.run_for_message(
        message_id,
        # Without a group, only the schedule can match.
        lambda prefix: find_in_group(prefix, codec, group="", message_id=message_id),
        is_found=lambda found: found.scheduled is not None,
    )
    scheduled = queue.run(flow).scheduled
    return scheduled.group if scheduled else None


def _not_scheduled(message_id: str) -> ActionResult:
    return make_result("not scheduled", _("Message %(id)s is not scheduled."), id=message_id)
