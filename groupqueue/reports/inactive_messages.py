"""Find unsent, scheduled, dead-lettered and finished messages for the admin and commands."""

from __future__ import annotations

from typing import Any, NamedTuple

from groupqueue import conf
from groupqueue.core import json_output
from groupqueue.core.calls import Flow
from groupqueue.core.inspection.dead_letters import DeadLetter
from groupqueue.core.inspection.inactive_message_finder import Query, look_up
from groupqueue.core.inspection.stored_messages import Scheduled
from groupqueue.core.message_history import History
from groupqueue.core.message_validation import validate_group
from groupqueue.outbox.row_inspector import OutboxRow, search_outbox
from groupqueue.queues import PartialQueue, Queue


class RelatedMessages(NamedTuple):
    """The matching messages in the outbox, the schedule, the dead letters and the history."""

    outbox: tuple[OutboxRow, ...]
    scheduled: tuple[Scheduled, ...]
    dead_letters: tuple[DeadLetter, ...]
    history: History | None
    """The matching history entries, or None if HISTORY is disabled."""
    incomplete: tuple[str, ...]
    """The sources that may have more matches: "outbox", "scheduled", "dead" or "history"."""
    calls: int
    """The highest number of calls made to one shard."""

    @property
    def ids(self) -> set[str]:
        """The ids of all matching messages."""
        entries = self.history.entries if self.history else ()
        return {
            *(row.id for row in self.outbox),
            *(message.id for message in self.scheduled),
            *(letter.message.id for letter in self.dead_letters),
            *(entry.id for entry in entries),
        }

    def to_dict(self) -> dict[str, Any]:
        """Serialize the matches, without payloads."""
        return {
            "outbox": list(map(json_output.to_dict, self.outbox)),
            "scheduled": list(map(json_output.scheduled_to_dict, self.scheduled)),
            "dead_letters": list(map(json_output.dead_letter_to_dict, self.dead_letters)),
            "history": json_output.history_to_dict(self.history) if self.history else None,
            "incomplete": list(self.incomplete),
        }


def find_related(queue: Queue, query: Query) -> RelatedMessages:
    """Find the messages that match a query.

    The outbox is read before Redis, so that a message isn't missed if it is sent in between.
    """
    validate_group(query.text)
    view = queue.partial()
    # The outbox is read inside the flow too, because the admin redacts what `run()` returns.
    return view.run(_read_related(view, query))


def _read_related(queue: PartialQueue, query: Query) -> Flow[RelatedMessages]:
    config = conf.get_config(queue.name)
    outbox = search_outbox(queue.name, query)
    matches = yield from look_up(queue.shards, config.codec, config.history, query, queue.skipped)
    return RelatedMessages(
        outbox=outbox.rows,
        scheduled=matches.scheduled,
        dead_letters=matches.dead_letters,
        history=matches.history if config.history else None,
        incomplete=matches.incomplete if outbox.is_complete else ("outbox", *matches.incomplete),
        calls=matches.calls,
    )
