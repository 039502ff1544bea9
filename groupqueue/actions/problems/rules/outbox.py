"""Problems with the outbox and a durable queue's kept rows."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING

from django.utils.translation import gettext as _

from groupqueue.actions.problems.base import Problem, warn_if
from groupqueue.actions.problems.wording import format_count, format_name, format_seconds
from groupqueue.conf import QueueConfig
from groupqueue.core.inspection.snapshot import Snapshot
from groupqueue.outbox.backlog import Backlog

if TYPE_CHECKING:
    from groupqueue.outbox.durable.status import KeptStatus


def check_outbox(
    config: QueueConfig, outbox: Backlog, snapshot: Snapshot | None
) -> Iterator[Problem]:
    """Report rows that can't be read, sent or maintained."""
    if outbox.trouble:
        yield Problem(
            "outbox",
            "error",
            outbox.trouble,
            _("Check that the database is running, and that you have run migrate."),
        )
    if outbox.longest_wait_seconds > config.grace_seconds:
        text = _("messages waiting in the outbox: %(count)s (longest wait: %(time)s)")
        text %= {
            "count": format_count(outbox.waiting),
            "time": format_seconds(outbox.longest_wait_seconds),
        }
        hint = _(
            "Start a worker or run `group_queues relay`. If a group is full, its messages stay in"
            " the outbox until the group has room for them."
        )
        yield Problem("outbox-waits", "warning", text, hint, "outbox")
    for status in outbox.statuses:
        yield from _check_kept_rows(status, snapshot)
    if outbox.refused:
        text = _("outbox messages rejected because of dedup key conflicts: %s")
        hint = _(
            "Retry them with `relay --rejected retry` or delete them with `relay --rejected drop`."
        )
        yield Problem(
            "outbox-refused", "warning", text % format_count(outbox.refused), hint, "outbox"
        )


def check_missing(outbox: Backlog, missing_counts: Mapping[str, int]) -> Iterator[Problem]:
    """Report lost messages that haven't been restored yet."""
    for status in outbox.statuses:
        count = missing_counts.get(status.using)
        if count:
            text = _("lost messages waiting to be restored from database '%(database)s': %(count)s")
            number = format_count(count, is_exact=count == status.rows)
            text %= {"database": format_name(status.using), "count": number}
            hint = _("Start a worker or run `group_queues relay`. Don't publish them again.")
            yield Problem("restore-pending", "warning", text, hint, "workers")


def _check_kept_rows(status: KeptStatus, snapshot: Snapshot | None) -> Iterator[Problem]:
    fields = {"database": format_name(status.using), "count": format_count(status.rows)}
    if status.is_inherited:
        text = _(
            "database '%(database)s' has messages that were published with another database and"
            " another Redis, so their groups are waiting"
        )
        hint = _(
            "If it is a copy, run `group_queues kept-rows discard`. If it replaces the original,"
            " run `group_queues kept-rows adopt`."
        )
        yield Problem("rows-inherited", "error", text % fields, hint)
    if status.has_conflict:
        text = _("workers on two Redis servers are relaying from database '%(database)s'")
        hint = _("Messages are handled on both. Stop the workers of one of the servers.")
        yield Problem("relays-conflict", "error", text % fields, hint)
    if not status.is_durable:
        text = _("DURABLE is off, but database '%(database)s' has kept rows: %(count)s")
        hint = _(
            "They are still restored after a loss, but newer messages can overtake them. Turn the"
            " setting on, wait for them to finish, or run `group_queues kept-rows discard`."
        )
        yield Problem("durable-off", "warning", text % fields, hint)
    if status.rows and not status.has_relay:
        text = _("no relay is maintaining the kept rows in database '%(database)s': %(count)s")
        hint = _(
            "Without one, finished rows pile up and lost messages aren't restored. Start a worker"
            " in this project, or run `group_queues relay` every minute."
        )
        # With workers scaled to zero, the rows of unfinished messages need no maintenance.
        is_idle = snapshot and not snapshot.workers_alive and status.rows <= _count_stored(snapshot)
        yield Problem("no-relay", warn_if(not is_idle), text % fields, hint)


def _count_stored(snapshot: Snapshot) -> int:
    queued = sum(tier.messages for tier in snapshot.tiers)
    return queued + snapshot.scheduled + snapshot.dead_letters
