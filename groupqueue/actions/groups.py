"""Actions on a single group."""

from __future__ import annotations

import contextlib
from collections import Counter
from dataclasses import replace
from functools import partial

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from groupqueue.actions import topics
from groupqueue.actions.base import ActionContext, ActionResult, make_result
from groupqueue.common.command_lines import format_short_command
from groupqueue.conf import get_config
from groupqueue.core import calls
from groupqueue.core.inspection.explanations import Explanation
from groupqueue.core.inspection.inactive_message_finder import Query, look_up
from groupqueue.core.message_validation import validate_group
from groupqueue.core.operations.groups import purge_group
from groupqueue.exceptions import GroupQueueError
from groupqueue.outbox.backlog import Backlog, get_backlog
from groupqueue.queues import Queue
from groupqueue.queues.cancellation import CancelStatus, cancel_message

_RUNNING = (CancelStatus.ASKED, CancelStatus.LEASED)


def pause(context: ActionContext, group: str, note: str) -> ActionResult:
    """Pause a group. `note` is displayed with the group until it is resumed."""
    if not context.queue.pause(group, note):
        return make_result("held", _("Group %(group)s is already paused or halted."), group=group)
    result = make_result("ok", _("Paused group %(group)s."), group=group)
    # The group is paused, so a failure of this check mustn't be reported as a failure to pause.
    with contextlib.suppress(GroupQueueError):
        view = context.queue.explain(group).group
        is_empty = not view.depth and not view.started
        if is_empty and topics.is_known(context.queue, group):
            warning = _(
                "The group is empty, and a topic has the same name. To stop that topic's messages,"
                " resume the group and pause the topic, on its admin page or with `%s`."
            )
            command = format_short_command(context.queue.name, "pause-topic", group)
            result = result.with_warning(warning % command)
    return context.record(result, group, count=1)


def resume(context: ActionContext, group: str) -> ActionResult:
    """Resume a paused or halted group, resetting the attempt count of a halted message."""
    halted_id = context.queue.explain(group).halted_id
    if not context.queue.resume(group):
        return make_result("not held", _("Group %(group)s is not paused or halted."), group=group)
    result = make_result("ok", _("Resumed group %(group)s."), group=group)
    return context.record(result, group, count=1, message_ids=[halted_id])


def retry(context: ActionContext, group: str, expected_id: str = "") -> ActionResult:
    """Immediately retry a group's first message if it is halted or waiting for a retry.

    With `expected_id`, do nothing unless that message is still the first.
    """
    explanation = context.queue.explain(group)
    view = explanation.group
    # Find the id to report. If a concurrent group has started messages, the retry applies to them
    # rather than to its head, which is only the next message to start.
    retries_head = not view.started
    message_id = explanation.halted_id
    if not message_id and retries_head:
        message_id = view.head_id
    call = partial(calls.operations.retry, group=group, message_id=expected_id)
    if not context.queue.run(context.queue.shards.run_for_group(group, call)):
        explanation = context.queue.explain(group)
        text = _describe_not_retryable(explanation)
        if expected_id not in ("", explanation.group.head_id) and not explanation.group.started:
            text = _("Nothing was retried: the first message in group %(group)s has changed.")
        return make_result("not retryable", text, group=group)
    result = make_result("ok", _("Queued group %(group)s for a retry."), group=group, id=message_id)
    if explanation.stopped_since:
        result = result.with_warning(_("The queue is stopped. Start it to run the retry."))
    if view.paused_topic and retries_head:
        result = result.with_warning(_("Its topic is paused. Resume the topic to run the retry."))
    return context.record(result, group, count=1, message_ids=[message_id])


def skip(context: ActionContext, group: str, message_id: str) -> ActionResult:
    """Move a group's first message to the dead letters, if its id is `message_id`."""
    texts = {
        "ok": _("Skipped message %(id)s in group %(group)s."),
        "leased": _("Nothing was skipped: group %(group)s is running."),
        "moved": _(
            "Nothing was skipped: message %(id)s is not the first message in group %(group)s."
        ),
    }
    outcome = context.queue.skip(group, message_id)
    return context.record(
        make_result(outcome, texts[outcome], group=group, id=message_id), group, count=1
    )


def set_tier(context: ActionContext, group: str, tier: int) -> ActionResult:
    """Change a group's priority tier. The change lasts until the group is empty."""
    if not context.queue.set_tier(group, tier):
        return make_result("empty", _("Group %(group)s has no messages."), group=group, tier=tier)
    text = _("Moved group %(group)s to tier %(tier)d.")
    return context.record(make_result("ok", text, group=group, tier=tier), group, count=1)


def release(
    context: ActionContext, group: str, token: int | None, *, max_token: int | None = None
) -> ActionResult:
    """Release a group's lease, provided that its fencing token is `token`.

    If `token` is None, release all of the group's leases, except those whose token is greater than
    `max_token`.
    """
    view = context.queue.explain(group).group
    holder = view.holder
    flow = context.queue.shards.run_for_group(
        group, lambda prefix: calls.operations.release(prefix, group, token, max_token=max_token)
    )
    if not context.queue.run(flow):
        text = _(
            "Nothing was released: group %(group)s is not running, or now has a different lease."
        )
        return make_result("not leased", text, group=group, holder=holder)
    result = make_result(
        "ok", _("Released the lease on group %(group)s."), group=group, holder=holder
    )
    if holder:
        result = result.with_warning(_("Worker %s may still be running the handler.") % holder)
    # A concurrent group's head is only the next message to start.
    message_ids = [] if view.started else [view.head_id]
    return context.record(result, group, count=1, message_ids=message_ids)


def purge(context: ActionContext, group: str, cutoff: str | None = None) -> ActionResult:
    """Delete a group's waiting messages, ask its running tasks to stop, and say what remains.

    `cutoff` limits the purge to the messages that the group had when the operator was asked to
    confirm it.
    """
    # Count the outbox rows first, because purging a full group allows them to be relayed.
    backlog = get_backlog(context.queue.name, group)
    has_scheduled = _has_scheduled_messages(context.queue, group)
    count, running = _delete_waiting(context.queue, validate_group(group), cutoff)
    config = get_config(context.queue.name)
    # A durable queue's purge also deletes outbox rows, unless MAX_GROUP_DEPTH is set. Count the
    # rows again, so that the warning leaves out the deleted rows.
    may_have_purged_rows = config.durable and not config.max_group_depth
    if may_have_purged_rows and backlog and backlog.waiting:
        backlog = get_backlog(context.queue.name, group)

    view = context.queue.explain(group).group if cutoff else None
    remaining = max(0, view.depth - sum(running[key] for key in _RUNNING)) if view else 0
    result = _make_purge_result(group, count, running)
    if remaining and not result.succeeded:
        text = _(
            "Nothing was deleted: group %(group)s has changed since you were asked to confirm. Try"
            " again. If the group is busy, pause it first."
        )
        return make_result("changed", text, group=group, messages=0)
    if view and remaining:
        warning = _("Only the messages that you confirmed were deleted. Messages kept: %d.")
        if view.held_since and view.state != "halted":
            warning += " " + _("The group is paused. Delete any that must not run, then resume it.")
        result = result.with_warning(warning % remaining)
    if backlog:
        result = _add_outbox_warnings(result, backlog)
    if has_scheduled:
        warning = _("The group's scheduled messages were not deleted. Cancel them separately.")
        result = result.with_warning(warning)
    return context.record(result, group, count=count)


def _delete_waiting(
    queue: Queue, group: str, cutoff: str | None
) -> tuple[int, Counter[CancelStatus]]:
    """Return the number of messages deleted, and count the running ones by what became of them.

    Unlike `Queue.purge()`, this leaves each running call its lease, so that no later message starts
    beside it, and its result is stored.
    """
    kept_ids: set[str] = set()
    flow = partial(purge_group, group=group, cutoff=cutoff, kept_ids=kept_ids)
    count = queue.run(queue.shards.run_for_group(group, flow))
    # From back to front, so that a lease that has just ended leaves no gap.
    ids = sorted(kept_ids, reverse=True)
    statuses = Counter(cancel_message(queue, key, group, is_task=False) for key in ids)
    count += statuses.pop(CancelStatus.CANCELLED, 0)
    return count, statuses


def _make_purge_result(group: str, count: int, running: Counter[CancelStatus]) -> ActionResult:
    text = ngettext(
        "Deleted %(messages)d message from group %(group)s.",
        "Deleted %(messages)d messages from group %(group)s.",
        count,
    )
    if not count:
        text = _("Group %(group)s has no messages waiting.")
    # Scripts rely on the purge of a group succeeding, even if its only message is running.
    result = make_result("ok" if count or running else "empty", text, group=group, messages=count)
    if asked := running[CancelStatus.ASKED]:
        warning = _(
            "Running tasks that were asked to stop: %d. They won't be retried, but may still take"
            " effect."
        )
        result = result.with_warning(warning % asked)
    if leased := running[CancelStatus.LEASED]:
        warning = _("Messages left because a worker is handling them: %d. They may be retried.")
        result = result.with_warning(warning % leased)
    return result


def _add_outbox_warnings(result: ActionResult, backlog: Backlog) -> ActionResult:
    """Warn about the messages that a purge has left in the outbox."""
    if backlog.waiting or backlog.trouble:
        result = replace(result, data={**result.data, "outbox": backlog.to_dict()})
    if backlog.trouble:  # The outbox couldn't be read.
        result = result.with_warning(backlog.trouble)
    elif backlog.waiting:
        warning = ngettext(
            "%d message in the outbox was not deleted and will still be sent.",
            "%d messages in the outbox were not deleted and will still be sent.",
            backlog.waiting,
        )
        result = result.with_warning(warning % backlog.waiting)
    if backlog.refused:
        warning = _("Rejected messages that remain in the outbox: %d.")
        result = result.with_warning(warning % backlog.refused)
    return result


def _describe_not_retryable(explanation: Explanation) -> str:
    """Return the message template for a group in which `retry` found nothing to do."""
    view = explanation.group
    if view.held_since and view.state != "halted":
        return _("Group %(group)s is paused. Resume it instead.")
    texts = {
        "empty": _("Group %(group)s has no messages waiting."),
        "due": _("Group %(group)s is ready, and only waits for a worker."),
        "leased": _("Group %(group)s is running, and no message is waiting for a retry."),
        "scheduled": _(
            "Group %(group)s is waiting for a scheduled message. Reschedule it instead."
        ),
        "rate-limited": _("Group %(group)s is delayed by its rate limit, which a retry must obey."),
    }
    if view.width and explanation.state == "parked":  # A concurrent group without a free slot.
        return _("Group %(group)s has no message that is waiting for a retry.")
    return texts.get(explanation.state, _("Group %(group)s has just changed state. Try again."))


def _has_scheduled_messages(queue: Queue, group: str) -> bool:
    """Return whether the group has scheduled messages. Only a limited number are scanned."""
    query = Query(validate_group(group), limit=1, max_calls=25, sources=["scheduled"])
    view = queue.partial()
    codec = get_config(queue.name).codec
    matches = view.run(look_up(view.shards, codec, None, query, view.skipped))
    return bool(matches.scheduled)
