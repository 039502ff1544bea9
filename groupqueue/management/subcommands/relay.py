"""The verb `relay` of `group_queues`: send what waits in databases, where no worker does."""

from __future__ import annotations

from django.core.management.base import CommandError, CommandParser

from groupqueue.management.base import EXIT_NOT_DONE, EXIT_UNAVAILABLE, Options, Output, Subcommand
from groupqueue.outbox.backlog import Backlog, get_backlog, get_outbox_databases
from groupqueue.queues import Queue
from groupqueue.transport.connections import get_transport


def relay(queue: Queue, options: Options) -> Output:
    """Send all that waits and has room in its group; perhaps also what was refused."""
    before = get_backlog(queue.name)
    if before and before.trouble:
        raise CommandError(f"{before.trouble}. Was migrate run?", returncode=EXIT_UNAVAILABLE)
    sent = dropped = 0
    for using in get_outbox_databases(queue.name):
        from groupqueue.outbox import queries  # noqa: PLC0415 - its app has tables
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
    left = get_backlog(queue.name) or Backlog()
    return Output(
        document={"done": not left.text, "outcome": "ok", "sent": sent, "outbox": left._asdict()},
        text=f"messages sent: {sent:,}" + (f", thrown away: {dropped:,}" if dropped else ""),
        error=left.text,
        exit_code=EXIT_NOT_DONE if left.text else 0,
    )


def _add_arguments(parser: CommandParser) -> None:
    parser.add_argument(
        "--refused",
        choices=("again", "drop"),
        help="what to do with messages that were refused: send them again, or throw them away",
    )


RELAY = Subcommand(
    name="relay",
    help="send what waits in databases, as workers do",
    perform=relay,
    add_arguments=_add_arguments,
)
