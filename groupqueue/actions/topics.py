"""Actions that pause, resume, retry or cancel a topic."""

from __future__ import annotations

import datetime
import functools
import sys
from dataclasses import replace

from django.utils.translation import gettext as _

from groupqueue.actions import bulk, outbox
from groupqueue.actions.base import ActionContext, ActionResult, make_result
from groupqueue.actions.unfinished_jobs import find_overtaken
from groupqueue.common.command_lines import format_short_command
from groupqueue.core.calls.common import validate_per_second
from groupqueue.core.inspection.halted_group_finder import HaltFilter
from groupqueue.core.message_validation import validate_topic
from groupqueue.core.operations.bulk_jobs import Change, JobKind
from groupqueue.exceptions import InvalidArgument
from groupqueue.handlers import get_handler
from groupqueue.queues import Queue
from groupqueue.reports.older_workers import describe_older_workers
from groupqueue.reports.outbox_rows import describe_unsent, has_unsent


def pause(context: ActionContext, topic: str) -> ActionResult:
    """Pause a topic. The operator's name and reason are displayed until it is resumed."""
    queue = context.queue
    # Read first, so that a failure can't hide a change that has been made.
    warnings = [describe_older_workers(queue.snapshot(limit=1)), _check_spelling(queue, topic)]
    if not queue.pause_topic(topic, context.reason, user=context.user):
        return make_result("paused", _("%(topic)s is already paused."), topic=topic)
    result = make_result("ok", _("Paused %(topic)s."), topic=topic)
    for warning in filter(None, warnings):
        result = result.with_warning(warning)
    return context.record(result)


def resume(context: ActionContext, topic: str) -> ActionResult:
    """Resume a paused topic."""
    if not context.queue.resume_topic(topic):
        return make_result("not paused", _("%(topic)s is not paused."), topic=topic)
    return context.record(make_result("ok", _("Resumed %(topic)s."), topic=topic))


def submit_job(
    context: ActionContext,
    kind: JobKind,
    topic: str,
    *,
    per_second: float | None = None,
    until: datetime.datetime | None = None,
) -> ActionResult:
    """Submit a bulk job that retries a topic's failing groups, or cancels its waiting messages.

    `until` limits a cancellation to the messages that existed when the operator was asked.
    """
    selection = HaltFilter(topic=validate_topic(topic), until=until)
    warnings = [_check_spelling(context.queue, topic)]
    if kind == "cancel":  # Look now, because a row that is sent later is too new for the job.
        warnings.append(describe_unsent(context.queue.name, topic))
        warnings += _describe_slow_redrives(context.queue, topic)
    result = bulk.submit_job(context, kind, selection, per_second=per_second)
    for warning in filter(None, warnings):
        result = result.with_warning(warning)
    return result


def collect_messages(queue: Queue, topic: str) -> None:
    """Bring a topic's messages from the database to Redis, where a job can cancel them.

    A large transaction leaves most of its rows to the workers, and none may be running. Sending the
    backlog of other topics takes time, so that is skipped if its own calls can start meanwhile.
    """

    @functools.cache
    def should_send() -> bool:
        has_other_backlog = has_unsent(queue.name, topic) is None
        return not (has_other_backlog and _can_start(queue, topic))

    outbox.send_rows(queue.name, should_send)


def pause_and_cancel(
    context: ActionContext, topic: str, *, per_second: float | None, until: datetime.datetime | None
) -> ActionResult:
    """Pause a topic, so that none of its messages start, and submit the job that cancels them."""
    validate_per_second(per_second)
    paused = pause(replace(context, name="pause-topic"), topic)
    try:
        result = submit_job(context, "cancel", topic, per_second=per_second, until=until)
    except InvalidArgument as error:  # There are too many jobs, or the queue is being resharded.
        text = _("Paused %(topic)s, but nothing was cancelled: %(error)s")
        return make_result("paused", text, topic=topic, error=error)
    warnings = tuple(dict.fromkeys((*paused.warnings, *result.warnings)))
    reminder = _(
        "Paused %s. When the job is done, check on its page that no unwanted calls remain, and"
        " then resume it."
    )
    return replace(result, warnings=warnings).with_warning(reminder % topic)


def is_known(queue: Queue, topic: str) -> bool:
    """Return whether a name belongs to a handler, a task or a recently handled message."""
    if get_handler(topic) or _is_imported_task(topic):
        return True
    trend = queue.trend()
    return any(summary.name == topic for summary in (*trend.topics, *trend.names))


def _can_start(queue: Queue, topic: str) -> bool:
    snapshot = queue.snapshot(limit=1)
    if snapshot.stopped_since or any(pause.topic == topic for pause in snapshot.paused_topics):
        return False
    return snapshot.workers_alive > 0


def _describe_slow_redrives(queue: Queue, topic: str) -> list[str]:
    """Warn about the jobs that may bring back a topic's dead letters after its cancellation."""
    redrives = find_overtaken(queue, lambda: Change("drop", [topic]))
    if not redrives:
        return []
    awaited_ids = {job.id for job in find_overtaken(queue, lambda: Change("cancel", [topic]))}
    text = _(
        "Job %(id)s is still redriving dead letters, which will run. To prevent that, stop it with"
        " `%(command)s`, and cancel again."
    )
    return [
        text % {"id": job.id, "command": format_short_command(queue.name, "stop-job", job.id)}
        for job in redrives
        if job.id not in awaited_ids
    ]


def _is_imported_task(path: str) -> bool:
    """Return whether a dotted path names a task. The path is user input, so nothing is imported."""
    module_name, _dot, name = path.rpartition(".")
    module = sys.modules.get(module_name)
    task = getattr(module, name, None)
    return getattr(task, "module_path", None) == path


def _check_spelling(queue: Queue, topic: str) -> str:
    text = _("No handler, task or recent message has this name. Check the spelling.")
    return "" if is_known(queue, topic) else text
