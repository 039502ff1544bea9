"""The `topics` subcommand, which estimates the backlog by topic."""

from __future__ import annotations

from groupqueue.core import json_output
from groupqueue.management import output
from groupqueue.management.base import Options, Output, Subcommand, allow_partial
from groupqueue.management.output import EMPTY_VALUE, identifier
from groupqueue.queues import Queue


@allow_partial
def topics(queue: Queue, _: Options) -> Output:
    """List topics and tasks by their estimated backlog."""
    backlog = queue.backlog_by_topic()
    rows = [(identifier(item.name) or EMPTY_VALUE, item.messages) for item in backlog]
    note = "\nthe counts are estimated from a sample; rare topics may be missing" if rows else ""
    return Output(
        document={"is_estimate": True, "topics": list(map(json_output.to_dict, backlog))},
        text=output.table(("topic", "messages"), rows, empty="no messages") + note,
    )


TOPICS = Subcommand(name="topics", help="Estimate the backlog of each topic.", handle=topics)
