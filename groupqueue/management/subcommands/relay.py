"""The `relay` subcommand, which sends outbox messages without a worker."""

from __future__ import annotations

from django.core.management.base import CommandError, CommandParser

from groupqueue.management.base import EXIT_NOT_DONE, EXIT_UNAVAILABLE, Options, Output, Subcommand
from groupqueue.outbox.backlog import Backlog, get_backlog, get_outbox_databases
from groupqueue.queues import Queue
from groupqueue.transport.connections import get_transport


def relay(queue: Queue, options: Options) -> Output:
    """Send pending outbox messages, and optionally retry or delete rejected ones."""
    before = get_backlog(queue.name)
    if before and before.trouble:
        raise CommandError(f"{before.trouble}. Have you run migrate?", returncode=EXIT_UNAVAILABLE)
    sent = dropped = 0
    for using in get_outbox_databases(queue.name):
        from groupqueue.outbox import queries  # noqa: PLC0415 - needs the outbox app
        from groupqueue.outbox.inbox_transaction import autocommit  # noqa: PLC0415
        from groupqueue.outbox.relay import TableRelay  # noqa: PLC0415
        from groupqueue.outbox.sender import Sender  # noqa: PLC0415

        with autocommit(using):
            if options["refused"] == "again":
                queries.retry_rejected(using, queue.name)
            transport = get_transport(queue.name)
            sent += Sender(queue.name, using, transport).send_all(float("inf"))
            TableRelay(queue.name, using, "group_queues relay", transport).poll()
            if options["refused"] == "drop":
                dropped += queries.delete_rejected(using, queue.name)
    remaining = get_backlog(queue.name) or Backlog()
    return Output(
        document={
            "done": not remaining.text,
            "outcome": "ok",
            "sent": sent,
            "outbox": remaining._asdict(),
        },
        text=f"messages sent: {sent:,}" + (f", deleted: {dropped:,}" if dropped else ""),
        error=remaining.text,
        exit_code=EXIT_NOT_DONE if remaining.text else 0,
    )


def _add_arguments(parser: CommandParser) -> None:
    parser.add_argument(
        "--refused",
        choices=("again", "drop"),
        help="Retry (again) or delete (drop) messages that the queue rejected.",
    )


RELAY = Subcommand(
    name="relay",
    help="Send pending outbox messages without a worker.",
    handle=relay,
    add_arguments=_add_arguments,
)
