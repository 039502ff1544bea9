"""The `stats` and `topics` subcommands, which summarise a queue and check it against limits."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from django.core.management.base import CommandParser

from groupqueue.common.command_lines import format_command_line
from groupqueue.common.time_formats import format_duration, format_time
from groupqueue.conf import get_config
from groupqueue.core import json_output
from groupqueue.core.inspection.message_counts import GROUPS_PER_LIST, MessageCounts, count_messages
from groupqueue.core.inspection.snapshot import Snapshot
from groupqueue.management import arguments, output
from groupqueue.management.base import EXIT_EXCEEDED, Options, Output, Subcommand, allow_partial
from groupqueue.management.output import EMPTY_VALUE, excerpt, identifier
from groupqueue.management.subcommands.workers import format_workers
from groupqueue.management.tables import NAME_COLUMN
from groupqueue.outbox.backlog import Backlog, get_backlog
from groupqueue.queues import Queue
from groupqueue.reports.glossary import COUNTERS, GROUP_COUNTS
from groupqueue.reports.problems import wording
from groupqueue.reports.statistics import serialize_stats


@allow_partial
def stats(queue: Queue, options: Options) -> Output:
    """Count groups, messages and workers. Fail if a --max-* limit is exceeded."""
    snapshot = queue.snapshot(limit=1 if options["json"] else GROUPS_PER_LIST)
    backlog = get_backlog(queue.name)
    document = serialize_stats(queue, snapshot, backlog)
    exceeded = _get_exceeded_limits(document, options)
    problem = "; ".join(
        f"{entry['name']} is {round(entry['found'], 1):,}, above the limit of {entry['limit']:,}"
        for entry in exceeded
    )
    return Output(
        document=document | {"exceeded": exceeded},
        text="" if options["json"] else _format_stats(queue, snapshot, document, backlog),
        error=problem,
        exit_code=EXIT_EXCEEDED if exceeded else 0,
    )


@allow_partial
def topics(queue: Queue, _: Options) -> Output:
    """List topics and tasks by their estimated backlog."""
    backlog = queue.backlog_by_topic()
    rows = [(identifier(item.name) or EMPTY_VALUE, item.messages) for item in backlog]
    note = "\nthe counts are estimated from a sample; rare topics may be missing" if rows else ""
    return Output(
        document={"is_estimate": True, "topics": list(map(json_output.to_dict, backlog))},
        text=output.table((NAME_COLUMN, "messages"), rows, empty="no messages") + note,
    )


TOPICS = Subcommand(name="topics", help="Estimate the backlog of each topic.", handle=topics)


def format_counts(counts: MessageCounts) -> str:
    """List how many messages are running, waiting, retrying and blocked."""
    text = (
        f"{counts.running:,} running, {counts.waiting:,} waiting,"
        f" {counts.retrying:,} retrying, {counts.blocked:,} blocked"
    )
    return text if counts.is_exact else f"{text} (estimated)"


def status_lines(snapshot: Snapshot, document: dict[str, Any]) -> list[str]:
    """Return lines that describe whether the queue is stopped or rate-limited."""
    lines = []
    if snapshot.stopped_since is not None:
        lines.append(wording.describe_stopped(snapshot))
    if document["rate"]:
        suffix = " (reached; deliveries are being delayed)" if snapshot.is_rate_limited else ""
        lines.append(f"queue rate limit: {excerpt(document['rate'])}{suffix}")
    if document["group_rate"]:
        lines.append(f"rate limit per group: {document['group_rate']}")
    return lines


def _add_limits(parser: CommandParser) -> None:
    parser.add_argument(
        "--max-lag",
        type=arguments.seconds,
        metavar="SECONDS",
        help="Exit with status 4 if a ready group has waited longer than SECONDS.",
    )
    parser.add_argument(
        "--max-dead",
        type=arguments.non_negative_int,
        metavar="N",
        help="Exit with status 4 if there are more than N dead letters.",
    )
    parser.add_argument(
        "--max-halted",
        type=arguments.non_negative_int,
        metavar="N",
        help="Exit with status 4 if more than N groups are halted.",
    )


STATS = Subcommand(
    name="stats",
    help="Count what is running, waiting, retrying and blocked.",
    handle=stats,
    add_arguments=_add_limits,
)


def _get_exceeded_limits(document: dict[str, Any], options: Options) -> list[dict[str, Any]]:
    checks = {
        "lag_seconds": (options.get("max_lag"), document["totals"]["longest_wait_seconds"]),
        "dead_letters": (options.get("max_dead"), document["dead_letters"]),
        "halted": (options.get("max_halted"), document["halted"]),
    }
    return [
        {"name": name, "limit": limit, "found": value}
        for name, (limit, value) in checks.items()
        if limit is not None and value > limit
    ]


def _data_loss_lines(queue: Queue, snapshot: Snapshot) -> list[str]:
    if snapshot.data_lost_at:
        return [wording.describe_data_loss(snapshot, is_durable=get_config(queue.name).durable)]
    return [wording.describe_replayed(snapshot)] if snapshot.replayed else []


def _outbox_lines(backlog: Backlog) -> list[str]:
    lines = [excerpt(backlog.text, 200)] if backlog.text else []
    if backlog.waiting:
        lines.append(f"longest wait in the outbox: {format_duration(backlog.longest_wait_seconds)}")
    if backlog.kept:
        lines.append(f"unfinished messages kept in the database: {backlog.kept:,}")
    return lines


def _format_stats(
    queue: Queue, snapshot: Snapshot, document: dict[str, Any], backlog: Backlog | None
) -> str:
    rows = [_totals_row(str(tier["tier"]), tier) for tier in document["tiers"]]
    rows.append(_totals_row("all", document["totals"]))
    counters = _format_counters(snapshot)
    return "\n\n".join(
        (
            "\n".join(
                (
                    *_summary_lines(queue, snapshot),
                    *status_lines(snapshot, document),
                    *_data_loss_lines(queue, snapshot),
                    *_resharding_lines(queue),
                    *_clock_warning_lines(snapshot),
                    *map(wording.describe_unhandled, snapshot.unhandled),
                    *map(wording.describe_paused, snapshot.paused_topics),
                    *([wording.describe_snoozed(snapshot.snoozed)] if snapshot.snoozed else []),
                    *_halted_lines(queue, snapshot),
                    *_outbox_lines(backlog or Backlog()),
                )
            ),
            _totals_table("tier", rows),
            *_shard_table(document.get("shards", ())),
            f"halted groups: {snapshot.halted:,}, dead letters: {snapshot.dead_letters:,}\n"
            + (counters or ("" if snapshot.unavailable_shards else "nothing published yet")),
            format_workers([*snapshot.workers, *snapshot.lost_workers], snapshot),
        )
    )


def _summary_lines(queue: Queue, snapshot: Snapshot) -> list[str]:
    counts = queue.run(count_messages(queue.shards, queue.partial().skipped, snapshot))
    lines = [
        f"Tasks and messages: {format_counts(counts)}",
        f"queue {queue.name} at {format_time(snapshot.taken_at)}",
    ]
    if snapshot.scheduled:
        lines.append(f"scheduled for later: {snapshot.scheduled:,}")
    return lines


def _halted_lines(queue: Queue, snapshot: Snapshot) -> list[str]:
    if not snapshot.halted:
        return []
    groups = [view.group for view in snapshot.held if view.state == "halted"]
    if snapshot.halted == len(groups) == 1:
        command = format_command_line(queue.name, "explain", groups[0])
        return [f"1 group is halted; to see why, run: {command}"]
    return [f"groups are halted; to see why, run: {format_command_line(queue.name, 'errors')}"]


def _format_counters(snapshot: Snapshot) -> str:
    """List the lifetime counters with the admin's labels. Those without a label come last."""
    names = [name for name in COUNTERS if name in snapshot.counters]
    names += sorted(snapshot.counters.keys() - COUNTERS.keys())
    return ", ".join(
        f"{identifier(str(COUNTERS.get(name, name)).lower())} {snapshot.counters[name]:,}"
        for name in names
    )


def _totals_table(heading: str, rows: Sequence[Sequence[str | int]]) -> str:
    states = map(str, GROUP_COUNTS.values())
    return output.table((heading, "groups", *states, "messages", "longest wait"), rows)


def _totals_row(name: str, totals: dict[str, Any]) -> tuple[str | int, ...]:
    longest = _format_wait(totals["longest_wait_seconds"], totals["due"])
    return (name, *(totals[key] for key in ("groups", *GROUP_COUNTS, "messages")), longest)


def _shard_table(shards: Sequence[dict[str, Any]]) -> list[str]:
    rows = [_totals_row(str(totals["shard"]), totals) for totals in shards]
    return [_totals_table("shard", rows)] if rows else []


def _resharding_lines(queue: Queue) -> list[str]:
    layout = queue.shards.layout
    text = f"resharding from {layout.former} to {layout.shards} shards is in progress"
    return [f"{text}; run `{queue.shards.reshard_command}` to finish"] if layout.is_changing else []


def _clock_warning_lines(snapshot: Snapshot) -> list[str]:
    return [wording.describe_clock_rollback(snapshot)] if snapshot.clock_back_seconds else []


def _format_wait(longest_seconds: float, due: int) -> str:
    return format_duration(longest_seconds) if due or longest_seconds else EMPTY_VALUE
