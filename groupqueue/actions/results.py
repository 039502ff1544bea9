"""The action that deletes the results of finished tasks."""

from __future__ import annotations

from django.utils.translation import gettext as _

from groupqueue.actions.base import ActionContext, ActionResult, make_result
from groupqueue.core import calls
from groupqueue.exceptions import GroupQueueError
from groupqueue.queues.finished_results import FinishedResults


def drop(context: ActionContext, min_age_seconds: float) -> ActionResult:
    """Delete the results of the tasks that finished at least `min_age_seconds` ago."""
    queue = context.queue
    # Without a database, `relay` only reads the time. The calls also refresh the shard layout.
    clocks = queue.run(queue.shards.each(calls.publish.relay))
    deleted = 0
    warning = ""
    try:
        for shard, clock in enumerate(clocks):
            cutoff_ms = clock.now_ms - round(min_age_seconds * 1000)
            results = FinishedResults(queue.name, queue.shards.prefix(shard), queue.perform)
            for count in results.drop(cutoff_ms, is_eviction=False):
                deleted += count
            if results.outbox_error:
                text = _(
                    "Kept the results of unstarted tasks, because the outbox can't be read: %s"
                )
                warning = text % results.outbox_error
    except (GroupQueueError, KeyboardInterrupt):
        _record(context, "interrupted", deleted)
        raise
    result = _record(context, "ok", deleted)
    return result.with_warning(warning) if warning else result


def _record(context: ActionContext, outcome: str, deleted: int) -> ActionResult:
    result = make_result(outcome, _("Task results deleted: %(deleted)s."), deleted=deleted)
    return context.record(result, count=deleted) if deleted else result
