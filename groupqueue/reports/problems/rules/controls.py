"""Problems with the controls that operators have set."""

from __future__ import annotations

from collections.abc import Iterator

from django.utils.translation import gettext as _

from groupqueue.core.inspection.snapshot import Snapshot
from groupqueue.reports.older_workers import describe_older_workers
from groupqueue.reports.problems.base import Problem
from groupqueue.reports.problems.wording import (
    describe_paused,
    describe_stopped,
    format_command,
    format_name,
)


def check_controls(queue: str, snapshot: Snapshot) -> Iterator[Problem]:
    """Report a stopped queue, paused topics and overridden rate limits."""
    if snapshot.stopped_since:
        hint = _(
            "Run %s to resume delivery. Running handlers can finish, and publishing still works."
        ) % format_command(queue, "start")
        yield Problem("stopped", "warning", describe_stopped(snapshot), hint)
    for pause in snapshot.paused_topics:
        hint = _("Run %s to deliver its messages again.")
        hint %= format_command(queue, "resume-topic", pause.topic)
        text = describe_paused(pause)
        yield Problem("topic-paused", "warning", text, hint, "topic", {"topic": pause.topic})
    older_workers = describe_older_workers(snapshot)
    if snapshot.paused_topics and older_workers:
        text = _("paused topics are still being delivered")
        yield Problem("pause-ignored", "warning", text, older_workers, "workers")
    if len({shard.rate for shard in snapshot.shards}) > 1:
        text = _("the queue's rate limit is not the same in all of its shards")
        hint = _("Set the rate limit again, or run %s to restore the configured limit.")
        hint %= format_command(queue, "rate default")
        yield Problem("rates-differ", "warning", text, hint)
    elif snapshot.rate:
        text = _("an operator has set the queue's rate limit to %s") % format_name(snapshot.rate)
        hint = _("Run %s to restore the configured limit.") % format_command(queue, "rate default")
        yield Problem("rate-override", "notice", text, hint)
