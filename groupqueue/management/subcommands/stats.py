"""The verb `stats` of `group_queues`: how full is a queue, and is a limit exceeded?"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from django.core.management.base import CommandParser

from groupqueue.conf import get_config
from groupqueue.core import serializers
from groupqueue.core.inspection.snapshot import Snapshot, WorkerView
from groupqueue.management import arguments, output
from groupqueue.management.base import EXIT_EXCEEDED, Options, Output, Subcommand, allow_partial
from groupqueue.management.output import NOTHING, humanised, identifier, note
from groupqueue.outbox.backlog import Backlog, get_backlog
from groupqueue.queues import Queue

_TIER_COLUMNS = ("tier", "groups", "due", "leased", "parked", "held", "messages", "longest wait")
_WORKER_FIELDS = ("name", "host", "pid", "state", "processed", "failed")


@allow_partial
def stats(queue: Queue, options: Options) -> Output:
    """Count groups, messages and workers; the exit code says whether a limit is exceeded."""
    snapshot = queue.snapshot(limit=1)
    document = serializers.snapshot_to_dict(snapshot) | rates_in_force(queue, snapshot)
    layout = queue.shards.layout
    if layout.phase:
        document["resharding"] = {"from": layout.former, "to": layout.shards, "phase": layout.phase}
    backlog = get_backlog(queue.name)
    if backlog is not None:
        document["outbox"] = backlog._asdict()
    exceeded = _exceeded(document, options)
    problem = "; ".join(
        f"{entry['name']} is {round(entry['found'], 1):,}, more than {entry['limit']:,}"
        for entry in exceeded
    )
    return Output(
        document=document | {"exceeded": exceeded},
        text=_stats_text(queue, snapshot, document, backlog),
        error=problem,
        exit_code=EXIT_EXCEEDED if exceeded else 0,
    )


def rates_in_force(queue: Queue, snapshot: Snapshot) -> dict[str, str]:
    """Return the rate of the whole queue, and that of groups for which no operator set another."""
    of_settings = get_config(queue.name).rates
    return {
        "rate": snapshot.rate or (of_settings.queue.text if of_settings.queue else ""),
        "group_rate": of_settings.group.text if of_settings.group else "",
    }


def stop_and_rates(snapshot: Snapshot, document: dict[str, Any]) -> list[str]:
    """Return lines for people: since when the queue is stopped, if it is, and its rates."""
    lines = []
    if snapshot.stopped_since is not None:
        why = f": {note(snapshot.stopped_reason)}" if snapshot.stopped_reason else ""
        lines.append(output.stopped_since(snapshot) + why)
    if document["rate"]:
        held_up = "; it is used up, and due groups wait for it" if snapshot.is_rate_limited else ""
        lines.append(f"rate of the whole queue: {note(document['rate'])}{held_up}")
    if document["group_rate"]:
        lines.append(f"rate of each group: {document['group_rate']}")
    return lines


def _add_limits(parser: CommandParser) -> None:
    parser.add_argument(
        "--max-lag",
        type=arguments.seconds,
        metavar="SECONDS",
        help="exit with 4 when a due group has waited longer",
    )
    parser.add_argument(
        "--max-dead", type=arguments.whole, metavar="N", help="… when there are more dead letters"
    )
    parser.add_argument(
        "--max-halted", type=arguments.whole, metavar="N", help="… when more groups are halted"
    )


STATS = Subcommand(
    name="stats",
    help="count groups, messages, dead letters and workers",
    perform=stats,
    add_arguments=_add_limits,
)


def _exceeded(document: dict[str, Any], options: Options) -> list[dict[str, Any]]:
    found = {
        "lag_seconds": (options.get("max_lag"), document["totals"]["longest_wait_seconds"]),
        "dead_letters": (options.get("max_dead"), document["dead_letters"]),
        "halted": (options.get("max_halted"), document["halted"]),
    }
    return [
        {"name": name, "limit": limit, "found": value}
        for name, (limit, value) in found.items()
        if limit is not None and value > limit
    ]


def _outbox_lines(backlog: Backlog) -> list[str]:
    lines = [note(backlog.text, 200)] if backlog.text else []
    if backlog.waiting:
        lines.append(f"longest wait in the database: {humanised(backlog.longest_wait_seconds)}")
    return lines


def _stats_text(
    queue: Queue, snapshot: Snapshot, document: dict[str, Any], backlog: Backlog | None
) -> str:
    rows = [_numbers(str(tier["tier"]), tier) for tier in document["tiers"]]
    rows.append(_numbers("all", document["totals"]))
    counters = ", ".join(
        f"{identifier(name)} {count:,}" for name, count in sorted(snapshot.counters.items())
    )
    return "\n\n".join(
        (
            "\n".join(
                (
                    f"{queue.name} at {output.clock_time(snapshot.taken_at)}",
                    *stop_and_rates(snapshot, document),
                    *_change_of_shards(queue),
                    *_clock_back(snapshot),
                    *map(output.without_handler, snapshot.unhandled),
                    *_outbox_lines(backlog or Backlog()),
                )
            ),
            output.table(_TIER_COLUMNS, rows),
            *_shard_table(document.get("shards", ())),
            f"{snapshot.halted:,} halted groups, {snapshot.dead_letters:,} dead letters\n"
            + (counters or ("" if snapshot.unavailable_shards else "nothing was published so far")),
            output.table(
                ("worker", *_WORKER_FIELDS, "heard", "longest at"),
                [_worker_row(worker) for worker in snapshot.workers],
                empty="no workers" if snapshot.has_worker_registry else "workers unknown",
            )
            + _workers_left_out(snapshot),
        )
    )


def _numbers(name: str, told: dict[str, Any]) -> tuple[str | int, ...]:
    longest = _wait(told["longest_wait_seconds"], told["due"])
    return (name, *(told[column] for column in _TIER_COLUMNS[1:-1]), longest)


def _shard_table(shards: Sequence[dict[str, Any]]) -> list[str]:
    rows = [_numbers(str(told["shard"]), told) for told in shards]
    return [output.table(("shard", *_TIER_COLUMNS[1:]), rows)] if rows else []


def _change_of_shards(queue: Queue) -> list[str]:
    layout = queue.shards.layout
    text = f"a change from {layout.former} to {layout.shards} shards is under way"
    return [f"{text}: `{queue.shards.reshard_command}` finishes it"] if layout.is_changing else []


def _workers_left_out(snapshot: Snapshot) -> str:
    if not snapshot.has_worker_registry:
        return "\nworker data may be incomplete or outdated while shard 0 is unavailable"
    shown, count = len(snapshot.workers), snapshot.worker_count
    return f"\n{shown:,} of {count:,} workers, the longest silent first" if count > shown else ""


def _clock_back(snapshot: Snapshot) -> list[str]:
    if not snapshot.clock_back_seconds:
        return []
    behind = humanised(snapshot.clock_back_seconds)
    return [f"the server's clock went back and is {behind} behind its last lease"]


def _wait(longest_seconds: float, due: int) -> str:
    return humanised(longest_seconds) if due or longest_seconds else NOTHING


def _worker_row(worker: WorkerView) -> tuple[str, ...]:
    fields = (note(worker.fields.get(name, ""), 30) or NOTHING for name in _WORKER_FIELDS)
    longest = NOTHING
    if worker.running:
        first = worker.running[0]
        seconds = (worker.seen_at - first.since).total_seconds()
        longest = f"{identifier(first.topic)} of {identifier(first.group)}, {humanised(seconds)}"
    return (identifier(worker.id), *fields, f"{humanised(worker.silent_seconds)} ago", longest)
