"""Problems with the outbox and a durable queue's kept rows."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING

from django.utils.translation import gettext as _

from groupqueue.common.manage_command import quote_argument
from groupqueue.conf import QueueConfig
from groupqueue.core.inspection.snapshot import Snapshot
from groupqueue.outbox.backlog import Backlog
from groupqueue.reports.problems.base import Problem, warn_if
from groupqueue.reports.problems.wording import (
    format_command,
    format_count,
    format_name,
    format_seconds,
)

if TYPE_CHECKING:
    from groupqueue.outbox.durable.missing import Missing
    from groupqueue.outbox.durable.status import KeptStatus


def check_outbox(
    config: QueueConfig, outbox: Backlog, snapshot: Snapshot | None, sending_hint: str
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
        yield Problem("outbox-waits", "warning", text, sending_hint, "outbox")
    for status in outbox.statuses:
        yield from _check_kept_rows(config.name, status, snapshot)
    if outbox.refused:
        text = _("outbox messages rejected because of dedup key conflicts: %s")
        hint = _(
            "Their groups continue without them, so later steps run first. To run them, use"
            " %(retry)s once their keys have expired, and give each task and group its own keys."
            " Old and new keys don't match, so a duplicate of an earlier message can run. If the"
            " rejected ones only repeat an event with changed content, delete them with %(drop)s."
        ) % {
            "retry": format_command(config.name, "relay --rejected retry"),
            "drop": format_command(config.name, "relay --rejected drop"),
        }
        yield Problem(
            "outbox-refused", "warning", text % format_count(outbox.refused), hint, "outbox"
        )


def check_missing(
    outbox: Backlog, missing_counts: Mapping[str, int], sending_hint: str
) -> Iterator[Problem]:
    """Report lost messages that haven't been restored yet."""
    for status in outbox.statuses:
        count = missing_counts.get(status.using)
        if count:
            text = _("lost messages waiting to be restored from database '%(database)s': %(count)s")
            # Only a sample is checked, so the count is a minimum unless every row is missing.
            number = format_count(count, is_exact=count == status.rows)
            text %= {"database": format_name(status.using), "count": number}
            hint = _(
                "Don't publish them again. If you have just changed CONNECTION, first check that it"
                " names the right server, because a restore runs halted steps again."
            )
            hint += " " + sending_hint
            yield Problem("restore-pending", "warning", text, hint, "workers")


def is_restored(outbox: Backlog | None, missing: Mapping[str, Missing]) -> bool:
    """Return whether the kept rows could be read, and Redis lacks none of their messages."""
    if outbox is None or outbox.trouble:
        return False
    if any(status.is_inherited for status in outbox.statuses):  # These wait for an operator.
        return False
    return all(found.is_restored for found in missing.values())


def advise_on_sending(queue: str, snapshot: Snapshot | None, *, is_full: bool) -> str:
    """Say how to get rows into Redis. There is no snapshot if any shard is unavailable."""
    if snapshot is None:
        return _("They are safe in the database. Workers send them once Redis is available again.")
    if is_full:
        return _(
            "Redis is full, so they wait in the database. Increase maxmemory, or delete old task"
            " results with %s."
        ) % format_command(queue, "drop-results --older-than 1h")
    relay = format_command(queue, "relay")
    if not snapshot.workers_alive:
        return _("Start a worker or run %s.") % relay
    hint = _(
        "If this lasts, check the workers' logs or run %s. The messages of a full group wait"
        " until it has room."
    )
    return hint % relay


def _check_kept_rows(
    queue: str, status: KeptStatus, snapshot: Snapshot | None
) -> Iterator[Problem]:
    fields = {"database": format_name(status.using), "count": format_count(status.rows)}
    database = f"--database={quote_argument(status.using)}"
    commands = {
        "adopt": format_command(queue, f"kept-rows adopt {database}"),
        "discard": format_command(queue, f"kept-rows discard {database}"),
        "relay": format_command(queue, "relay"),
    }
    if status.is_inherited:
        text = _(
            "database '%(database)s' has messages that were published with another database and"
            " another Redis, so their groups are waiting"
        )
        hint = _(
            "If it is a copy, run %(discard)s. If it replaces the original, run %(adopt)s, which"
            " runs those messages, even if the original has already done so."
        )
        yield Problem("rows-inherited", "error", text % fields, hint % commands)
    if status.has_conflict:
        text = _(
            "workers with different Redis servers or PREFIX settings are relaying from database"
            " '%(database)s'"
        )
        hint = _(
            "Messages are handled twice. Stop any workers that have outdated settings. Sites that"
            " share a database need different queue names: stop one site's workers, and rename its"
            " queue, so that the old name is no longer in its GROUPQUEUE. The other site's workers"
            " then run its unfinished calls, so they need its code."
        )
        yield Problem("relays-conflict", "error", text % fields, hint)
    if not status.is_durable:
        text = _("DURABLE is off, but database '%(database)s' has kept rows: %(count)s")
        hint = _(
            "They are still restored after a loss, but newer messages can overtake them. Turn the"
            " setting on, or wait for them to finish. After %(discard)s, they can't be restored."
        )
        yield Problem("durable-off", "warning", text % fields, hint % commands)
    if status.rows and not status.has_relay:
        text = _("no relay is maintaining the kept rows in database '%(database)s': %(count)s")
        hint = _(
            "Without one, finished rows pile up and lost messages aren't restored. Start a worker"
            " in this project, or run %(relay)s every minute."
        )
        level = warn_if(_needs_relay(status, snapshot))
        yield Problem("no-relay", level, text % fields, hint % commands)


def _needs_relay(status: KeptStatus, snapshot: Snapshot | None) -> bool:
    if snapshot is None or snapshot.workers_alive:
        return True
    # With workers scaled to zero, the rows of unfinished messages need no maintenance. Any further
    # rows belong to messages that have finished or were lost.
    queued = sum(tier.messages for tier in snapshot.tiers)
    messages_in_redis = queued + snapshot.scheduled + snapshot.dead_letters
    return status.rows > messages_in_redis
