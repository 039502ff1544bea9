"""Actions on many halted groups or dead letters, run directly or as a background job."""

from __future__ import annotations

import datetime
import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from groupqueue import conf
from groupqueue.actions.base import ActionContext, ActionResult, make_result
from groupqueue.common.time_formats import format_time
from groupqueue.core import calls
from groupqueue.core.calls import Flow, ScriptCall
from groupqueue.core.inspection.dead_letter_ids import entry_sort_key, parse_cutoff
from groupqueue.core.inspection.dead_letter_reader import DeadLetterRef
from groupqueue.core.inspection.dead_letters import DeadLetterFilter
from groupqueue.core.inspection.halted_group_finder import HaltFilter
from groupqueue.core.inspection.snapshot import GroupView
from groupqueue.core.messages import from_epoch_ms
from groupqueue.core.operations import foreground_bulk_runner
from groupqueue.core.operations.bulk_jobs import BulkJob, JobKind
from groupqueue.core.operations.redrive_guard import describe_left
from groupqueue.core.text_formatting import printable
from groupqueue.exceptions import GroupQueueError
from groupqueue.queues import Queue
from groupqueue.reports.declared_tasks import is_declared_task
from groupqueue.transport.flows import perform_flow

MAX_ENTRIES_SHOWN = 3


def resume_halted(
    context: ActionContext,
    selection: HaltFilter,
    *,
    confirmed: Sequence[GroupView] | None = None,
    per_second: float | None = None,
) -> ActionResult:
    """Resume the halted groups that match a filter.

    If the operator has already confirmed a list of groups, pass that list as `confirmed`. Groups
    that halted after the confirmation are then left alone.
    """
    groups = context.queue.halted(selection) if confirmed is None else confirmed
    names = {group.group for group in groups}
    ids = [group.head_id for group in groups]
    calls.common.validate_per_second(per_second)
    flow = foreground_bulk_runner.resume_halted(context.queue.shards, groups, per_second)
    operation = _BulkOperation(context, selection, script="resume", groups=names, message_ids=ids)
    count = operation.run(flow)
    if count is None:
        return operation.record_interruption()
    skipped = len(groups) - count
    data = {"groups": count, "left_alone": skipped}
    if not count:
        return ActionResult("none", _("No matching halted groups."), data)
    text = ngettext(
        "Resumed %(count)d group (%(filter)s).", "Resumed %(count)d groups (%(filter)s).", count
    )
    result = ActionResult("ok", text % {"count": count, "filter": describe_filter(selection)}, data)
    if skipped:
        result = result.with_warning(_("Groups skipped because their state changed: %d.") % skipped)
    return context.record(result, count=count, groups=names, message_ids=ids)


def redrive(
    context: ActionContext,
    selection: DeadLetterFilter,
    *,
    to_tail: bool = False,
    per_second: float | None = None,
) -> ActionResult:
    """Move dead letters back to their groups.

    A step that waited behind a failure is left while that failure stays a dead letter.

    The result's data includes a cutoff: `until`, plus `upto` for a sharded queue. A filter that
    uses this cutoff excludes the messages that are dead-lettered again after the redrive.
    """
    # The time just after the newest dead letter, or None if there are no dead letters.
    until = context.queue.dead_letters(limit=1).until
    shard_cutoff = get_shard_cutoff(context.queue)
    cutoff = {}
    if until:
        cutoff["until"] = until.isoformat(timespec="milliseconds")
        if shard_cutoff:
            cutoff["upto"] = shard_cutoff
    return _process_dead_letters(
        context,
        "redrive",
        selection,
        extra_data=cutoff,
        to_tail=to_tail,
        per_second=per_second,
    )


def drop(context: ActionContext, selection: DeadLetterFilter) -> ActionResult:
    """Delete dead letters."""
    return _process_dead_letters(context, "drop", selection, extra_data={})


def submit_job(
    context: ActionContext,
    kind: JobKind,
    selection: HaltFilter | DeadLetterFilter,
    *,
    to_tail: bool = False,
    per_second: float | None = None,
    count: int | None = None,
) -> ActionResult:
    """Submit a bulk job for a worker to run.

    `count` is the number of items that the operator confirmed. It is recorded in the audit log.
    """
    job = BulkJob(
        kind=kind,
        filter=selection,
        to_tail=to_tail,
        per_second=per_second,
        user=context.user,
        reason=context.reason,
    )
    job_id = context.queue.submit(job)
    text = _("Submitted job %(id)s: %(job)s.") % {"id": job_id, "job": describe_job(job)}
    if count is not None:
        text += " " + _("Items that matched when you confirmed the job: %d.") % count
    # The worker logs the number of changes, so a count in this entry would duplicate it.
    return context.record(ActionResult("ok", text, {"job": job_id}), _get_target(selection))


def record_export(
    context: ActionContext, selection: DeadLetterFilter, *, with_payloads: bool
) -> ActionResult:
    """Log an export before it starts, because even an aborted one may have disclosed payloads."""
    text = _("Exported dead letters without payloads (%s).")
    if with_payloads:
        text = _("Exported dead letters with payloads (%s).")
    result = ActionResult("ok", text % describe_filter(selection))
    return context.record(result, _get_target(selection))


def stop_job(context: ActionContext, job_id: str) -> ActionResult:
    """Stop a bulk job without undoing its changes."""
    if not context.queue.stop_job(job_id):
        return make_result("ended", _("Job %(id)s has already ended or doesn't exist."), id=job_id)
    text = _("Stopped job %(id)s. The changes that it had already made remain in effect.")
    return context.record(make_result("ok", text, id=job_id), job_id)


def get_shard_cutoff(queue: Queue) -> str | None:
    """Return a cutoff for `DeadLetterFilter(cutoff=…)`, or None if the queue has a single shard.

    Each shard needs its own cutoff, because the shards' clocks can differ.
    """
    return queue.newest_entries() if queue.shards.layout.in_use > 1 else None


def get_halt_cutoff(queue: Queue) -> datetime.datetime:
    """Return the current server time, for use as `HaltFilter.until`.

    If the shards' clocks differ, the earliest time is returned.
    """
    # Only the time in each reply is needed, so ask for as few statistics as possible.
    flow = queue.shards.each(
        lambda prefix: calls.inspection.trend(prefix, minutes=1, last=0, decode=list)
    )
    times_ms = [now_ms for now_ms, *_statistics in queue.run(flow)]
    return from_epoch_ms(min(times_ms))


def describe_job(job: BulkJob) -> str:
    """Describe a bulk job's operation and filter."""
    operations = {
        "resume": _("Resume halted groups"),
        "retry": _("Retry failing groups"),
        "cancel": _("Cancel waiting messages"),
        "redrive": _("Redrive dead letters"),
        "drop": _("Delete dead letters"),
    }
    return f"{operations[job.kind]} ({describe_filter(job.filter)})"


def describe_filter(selection: HaltFilter | DeadLetterFilter) -> str:
    """Describe a filter for prompts, results and the audit log."""
    # Tables shorten long descriptions, so names come before ids.
    labels = {
        "topic": _("task") if selection.topic and is_declared_task(selection.topic) else _("topic"),
        "group": _("group"),
        "entries": _("entry"),
        "reason": _("reason"),
        "error_kind": _("error"),
        "origin": _("origin"),
        "error": _("error contains"),
        "since": _("since"),
        "until": _("before"),
    }
    conditions = []
    for name, label in labels.items():
        value: Any = getattr(selection, name, None)  # Each type of filter has only some fields.
        # A blank origin or kind is a criterion too: it selects the errors that have none.
        is_blank_criterion = value == "" and isinstance(selection, DeadLetterFilter)
        if value or is_blank_criterion:
            conditions.append(f"{label} {_format_value(value)}")
    if isinstance(selection, DeadLetterFilter) and selection.cutoff:
        newest_ms, _sequence = max(map(entry_sort_key, parse_cutoff(selection.cutoff).values()))
        conditions.append(_("up to %s") % _format_value(from_epoch_ms(newest_ms)))
    return printable(", ".join(conditions)) or _("all")


def _format_value(value: str | datetime.datetime | Collection[str]) -> str:
    if isinstance(value, str):
        return repr(value)
    if isinstance(value, datetime.datetime):
        # Converting to the current time zone would overflow for the years 1 and 9999.
        is_convertible = value.tzinfo and datetime.MINYEAR < value.year < datetime.MAXYEAR
        return format_time(value) if is_convertible else value.isoformat(" ", "seconds")
    entries = list(dict.fromkeys(value))
    text = ", ".join(entries[:MAX_ENTRIES_SHOWN])
    omitted = len(entries) - MAX_ENTRIES_SHOWN
    if omitted > 0:
        return _("%(entries)s and %(count)d more") % {"entries": text, "count": omitted}
    return text


def _process_dead_letters(
    context: ActionContext,
    kind: JobKind,
    selection: DeadLetterFilter,
    *,
    extra_data: dict[str, str],
    to_tail: bool = False,
    per_second: float | None = None,
) -> ActionResult:
    """Redrive or drop dead letters. `extra_data` is added to the data of a successful result."""
    queue = context.queue
    codec = conf.get_config(queue.name).codec
    groups: set[str] = set()  # The flow adds each group that it changes.
    ids: set[str] = set()
    left: set[DeadLetterRef] = set()
    flow = foreground_bulk_runner.process_dead_letters(
        queue.shards,
        codec,
        kind,
        selection,
        to_tail=to_tail,
        per_second=per_second,
        groups=groups,
        message_ids=ids,
        left=left if kind == "redrive" else None,
    )
    operation = _BulkOperation(context, selection, script=kind, groups=groups, message_ids=ids)
    count = operation.run(flow)
    if count is None:
        return operation.record_interruption()
    warnings = (describe_left(left, time.time() * 1000),) if left else ()
    counts = {"letters": count, "left": len(left)} if left else {"letters": count}
    if left and not count:
        return ActionResult("changed", _("Nothing was redriven."), counts, warnings)
    if not count:
        return make_result("none", _("No matching dead letters."), letters=0)
    if kind == "redrive":
        text = ngettext(
            "Redrove %(count)d dead letter (%(filter)s).",
            "Redrove %(count)d dead letters (%(filter)s).",
            count,
        )
    else:
        text = ngettext(
            "Deleted %(count)d dead letter (%(filter)s).",
            "Deleted %(count)d dead letters (%(filter)s).",
            count,
        )
    text %= {"count": count, "filter": describe_filter(selection)}
    result = ActionResult("ok", text, {**counts, **extra_data}, warnings)
    return context.record(
        result, _get_target(selection), count=count, groups=groups, message_ids=ids
    )


@dataclass
class _BulkOperation:
    """Counts a flow's changes as they are made, so that they can be logged if it stops early."""

    context: ActionContext
    selection: HaltFilter | DeadLetterFilter
    script: str
    """The script that makes the changes. Its reply is the number of items that it changed."""
    groups: Collection[str]
    message_ids: Collection[str]
    changed: int = 0

    def run(self, flow: Flow[int]) -> int | None:
        """Return the flow's result, or None if the operator interrupts it with Ctrl-C.

        If the flow fails, log any changes before raising the error.
        """
        try:
            return perform_flow(flow, self._perform)
        except KeyboardInterrupt:
            flow.close()  # This adds the groups of the current step.
            return None
        except GroupQueueError:
            if self.changed:
                self.record_interruption()
            raise

    def record_interruption(self) -> ActionResult:
        """Write the changes made so far to the audit log."""
        text = _(
            "Interrupted before finishing (filter: %s). Run the same command again to continue."
        )
        result = ActionResult("interrupted", text % describe_filter(self.selection))
        target = _get_target(self.selection)
        return self.context.record(
            result, target, count=self.changed, groups=self.groups, message_ids=self.message_ids
        )

    def _perform(self, call: ScriptCall[Any]) -> Any:
        reply = self.context.queue.perform(call)
        if call.script == self.script:
            self.changed += reply
        return reply


def _get_target(selection: HaltFilter | DeadLetterFilter) -> str:
    """Return the target for the audit log: the filter's group, if it has one."""
    if isinstance(selection, DeadLetterFilter) and selection.group:
        return selection.group
    return ""
