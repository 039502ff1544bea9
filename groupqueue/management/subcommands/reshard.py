"""The `reshard` subcommand, which changes a queue's number of shards."""

from __future__ import annotations

import sys
import time
from typing import get_args

from django.core.management.base import CommandParser

from groupqueue import transport
from groupqueue.actions.base import ActionResult
from groupqueue.core.operations.resharding import Leftovers, ReplicasUnavailable, Resharding
from groupqueue.core.shard_layout import MAX_SHARDS
from groupqueue.core.text_formatting import printable
from groupqueue.exceptions import ServerUnavailable
from groupqueue.management import arguments
from groupqueue.management.base import (
    EXIT_UNAVAILABLE,
    Options,
    Output,
    Subcommand,
    audited,
    render_result,
)
from groupqueue.management.output import identifier, pluralize
from groupqueue.queues import Queue
from groupqueue.transport.flows import perform_flow
from groupqueue.transport.resharding_replicas import ReplicaWaiter

PROGRESS_INTERVAL_SECONDS = 2.0
REPLICA_TIMEOUT_SECONDS = 10.0
MAX_GROUPS_SHOWN = 20


@audited
def reshard(queue: Queue, options: Options) -> Output:
    """Migrate the queue's groups to a new shard layout."""

    to = options["to"]
    allow_previous = options["allow_previous"]
    reported_at = time.monotonic()

    def report_progress(text: str) -> None:
        nonlocal reported_at
        if options["verbosity"] and time.monotonic() - reported_at >= PROGRESS_INTERVAL_SECONDS:
            reported_at = time.monotonic()
            print(printable(text), file=options.get("stderr") or sys.stderr)

    queue_transport = transport.connections.get_transport(queue.name)
    waiter = ReplicaWaiter(queue_transport, options["replica_timeout"], report_progress)
    if options["ignore_replicas"]:
        resharding = Resharding(queue.shards, to, report_progress)
        perform = waiter.perform_without_waiting
    else:
        resharding = Resharding(queue.shards, to, report_progress, has_replicas=waiter.has_replicas)
        perform = waiter.perform
    flow = resharding.flow(allow_previous=allow_previous, leftovers=options["leftovers"])
    try:
        former = perform_flow(flow, perform)
    except ServerUnavailable as error:
        return _report_failure(queue, resharding, error, options)
    except KeyboardInterrupt:
        text = (
            "Interrupted. Groups that were being moved to another shard will not be processed until"
            " you run this command again."
        )
        return render_result(ActionResult("interrupted", text, {"shards": to}))
    text = f"queue {queue.name} has {pluralize(to, 'shard')}"
    if former != to and allow_previous:
        text += (
            f"; set SHARDS to {to} everywhere, then run this command again without --allow-previous"
        )
    elif former != to:
        text += f"; processes that still have SHARDS set to {former} are now rejected"
    return render_result(ActionResult("ok", text, {"shards": to, "former": former}))


def _report_failure(
    queue: Queue, resharding: Resharding, error: ServerUnavailable, options: Options
) -> Output:
    """Explain which groups a failed run has left blocked, and how to resume it."""
    paused, unavailable = queue.run(resharding.paused_groups())
    lines = [printable(f"resharding stopped: {error}")]
    if paused:
        names = ", ".join(map(identifier, paused[:MAX_GROUPS_SHOWN]))
        more = ", ... (use --json to list them all)" if len(paused) > MAX_GROUPS_SHOWN else ""
        lines.append(f"Groups blocked until you resume resharding ({len(paused):,}): {names}{more}")
    elif not unavailable:
        lines.append("No groups are blocked by resharding.")
    if unavailable:
        numbers = ", ".join(map(str, unavailable))
        lines.append(f"Shards that could not be checked for blocked groups: {numbers}")
    command = queue.shards.command_for(options["to"], allow_previous=options["allow_previous"])
    if options["leftovers"]:
        command += f" --leftovers {options['leftovers']}"
    if options["ignore_replicas"]:
        command += " --ignore-replicas"
    lines.append(f"Resume with `{command}`.")
    lacks_replicas = isinstance(error, ReplicasUnavailable)
    if lacks_replicas:
        lines.append(
            "To continue without replicas, add --ignore-replicas. This option also overrides"
            " CONFIRM, and a failover can then lose or duplicate messages."
        )
    document = {
        "done": False,
        "outcome": "replicas unavailable" if lacks_replicas else "unavailable",
        "shards": options["to"],
        "paused_groups": paused,
        "unavailable_shards": unavailable,
    }
    return Output(document=document, text="", error="\n".join(lines), exit_code=EXIT_UNAVAILABLE)


def _get_prompt(queue: Queue, options: Options) -> str:
    return (
        f"Reshard queue {queue.name} to {pluralize(options['to'], 'shard')}? Processes with a"
        " different SHARDS setting will be unable to publish or handle messages unless you use"
        " --allow-previous."
    )


def _add_arguments(parser: CommandParser) -> None:
    shards = arguments.number(int, f"a number of shards from 1 to {MAX_SHARDS}", 1, MAX_SHARDS)
    parser.add_argument(
        "--to", type=shards, required=True, metavar="NUMBER", help="The new number of shards."
    )
    parser.add_argument(
        "--allow-previous",
        action="store_true",
        help="Let processes that are still configured with the old shard count keep using the"
        " queue until you run reshard again without this option.",
    )
    parser.add_argument(
        "--replica-timeout",
        type=arguments.seconds,
        default=REPLICA_TIMEOUT_SECONDS,
        metavar="SECONDS",
        help="Number of seconds to keep retrying a resharding step until the replicas acknowledge"
        " it (default: %(default)g).",
    )
    parser.add_argument(
        "--ignore-replicas",
        action="store_true",
        help="Do not wait for replicas, even if CONFIRM is set. A failover can then lose messages.",
    )
    parser.add_argument(
        "--leftovers",
        choices=get_args(Leftovers),
        help="A shard that was removed earlier may still hold messages when it is added back."
        " Choose whether to discard or keep those messages.",
    )


RESHARD = Subcommand(
    name="reshard",
    help="Change the number of shards while the queue is in use.",
    handle=reshard,
    add_arguments=_add_arguments,
    get_prompt=_get_prompt,
    needs_confirmation=lambda options: not options["allow_previous"],
)
