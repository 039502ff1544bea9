"""Problems with Redis and its shards."""

from __future__ import annotations

from collections.abc import Iterator

from django.utils.translation import gettext as _

from groupqueue.core.server_memory import Memory
from groupqueue.core.shard_router import Shards
from groupqueue.reports.problems.base import Problem
from groupqueue.reports.problems.evidence import Evidence
from groupqueue.reports.problems.wording import describe_clock_rollback, describe_data_loss


def check_resharding(shards: Shards) -> Iterator[Problem]:
    """Report an unfinished change of the shard count."""
    layout = shards.layout
    command = shards.reshard_command.removeprefix("manage.py ")
    if layout.is_changing:
        text = _("resharding from %(former)s to %(shards)s shards is in progress")
        hint = _("Run `%s` to finish it. Until then, the queue's data can't be checked.")
        yield Problem("resharding", "warning", text % layout._asdict(), hint % command)
    elif layout.phase:
        text = _(
            "resharding from %(former)s to %(shards)s shards has finished, but processes with the"
            " old shard count are still accepted"
        )
        hint = _("Once all processes use the new count, run `%s`.")
        yield Problem("resharded", "warning", text % layout._asdict(), hint % command)


def check_server(evidence: Evidence, *, is_restored: bool) -> Iterator[Problem]:
    """Report lost data, a lack of memory, and a clock that has moved backwards."""
    snapshot = evidence.snapshot
    if snapshot.data_lost_at:
        yield _report_data_loss(evidence, is_restored=is_restored)
    if evidence.memory and evidence.memory.needs_warning:
        yield _report_memory(evidence.memory)
    if snapshot.clock_back_seconds:
        hint = _(
            "Messages that were already due will still be delivered. Scheduled messages will become"
            " due according to the server's new time."
        )
        yield Problem("clock-back", "warning", describe_clock_rollback(snapshot), hint)


def _report_memory(memory: Memory) -> Problem:
    if memory.has_eviction_policy:
        text = _("%s of maxmemory is used; at 100%%, Redis evicts keys, including the queue's")
        hint = _(
            "Increase maxmemory, and set maxmemory-policy to noeviction. If a cache needs eviction,"
            " move the cache to another server, not the queue."
        )
    else:
        text = _("%s of maxmemory is used; publishing will fail at 100%%")
        hint = _(
            "Increase maxmemory, or run `group_queues doctor` to see whether task results are using"
            " the memory."
        )
    return Problem("memory", "warning", text % f"{memory.ratio:.0%}", hint)


def _report_data_loss(evidence: Evidence, *, is_restored: bool) -> Problem:
    is_durable = evidence.config.durable
    text = describe_data_loss(evidence.snapshot, is_durable=is_durable)
    if not is_durable:
        hint = _(
            "Messages may be missing, repeated or out of order. Check whether the server was"
            " flushed, restarted, restored or failed over, and publish the missing messages"
            " again. This error is reported for a day."
        )
        return Problem("data-lost", "error", text, hint)
    hint = _(
        "Workers restore the messages that were published through the outbox, so don't publish"
        " them again. Handlers without once=True may repeat messages."
    )
    return Problem("data-lost", "notice" if is_restored else "error", text, hint)
