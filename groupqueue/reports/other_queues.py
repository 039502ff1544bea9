"""Read several queues at once, so that a report on one of them can point to the others."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple, TypeVar

from django.utils.translation import gettext as _

from groupqueue import conf
from groupqueue.common.trace_suppression import suppress_tracing
from groupqueue.core.inspection.inactive_message_finder import Query, look_up
from groupqueue.core.inspection.message_counts import GROUPS_PER_LIST, MessageCounts, count_messages
from groupqueue.exceptions import GroupQueueError
from groupqueue.queues import Queue, get_queue
from groupqueue.reports.glossary import GROUP_STATES, get_display_state

T = TypeVar("T")

MAX_LOOKUP_CALLS = 6


class QueueSummary(NamedTuple):
    """The counts that show whether a queue needs attention."""

    messages: MessageCounts
    scheduled: int
    dead_letters: int
    is_stopped: bool
    unavailable_shards: Sequence[int]


class GroupElsewhere(NamedTuple):
    """Another queue that has a group of the same name, or that couldn't be read."""

    queue: str
    text: str


def get_other_queues(queue: str) -> list[str]:
    """Return the names of all queues but one."""
    return [name for name in conf.configured_queues() if name != queue]


def read_queues(names: Sequence[str], read: Callable[[Queue], T]) -> dict[str, T | GroupQueueError]:
    """Read queues concurrently, because each unreachable server takes a second to time out."""

    @suppress_tracing()
    def try_read(name: str) -> T | GroupQueueError:
        try:
            return read(get_queue(name, fail_fast=True))
        except GroupQueueError as error:
            return error

    with ThreadPoolExecutor(max(1, len(names))) as pool:
        return dict(zip(names, pool.map(try_read, names), strict=True))


def summarize_queue(queue: Queue) -> QueueSummary:
    """Count a queue's messages and dead letters, skipping its unavailable shards."""
    view = queue.partial()
    with view._share_connection():
        snapshot = view.snapshot(limit=GROUPS_PER_LIST)
        messages = view.run(count_messages(view.shards, view.skipped, snapshot))
    return QueueSummary(
        messages=messages,
        scheduled=snapshot.scheduled,
        dead_letters=snapshot.dead_letters,
        is_stopped=snapshot.stopped_since is not None,
        unavailable_shards=sorted(view.skipped),
    )


def find_group_elsewhere(queue: str, group: str) -> list[GroupElsewhere]:
    """Return the other queues that have a record of a group, and those that couldn't be read."""
    results = read_queues(get_other_queues(queue), lambda other: _read_state(other, group))
    texts = {
        "unread": _("Queue %(queue)s couldn't be read, and may have this group."),
        "dead": _("In queue %(queue)s, this group has dead letters."),
        "delayed": _("In queue %(queue)s, this group has scheduled messages."),
        "finished": _("In queue %(queue)s, this group has finished messages."),
        "unhandled": _("In queue %(queue)s, this group has no handler."),
    }
    others = []
    for name, result in results.items():
        state = "unread" if isinstance(result, GroupQueueError) else result
        if state in texts:
            others.append(GroupElsewhere(name, texts[state] % {"queue": name}))
        elif state:
            label, _description = GROUP_STATES[state]
            text = _("In queue %(queue)s, this group is %(state)s.")
            others.append(GroupElsewhere(name, text % {"queue": name, "state": label}))
    return others


def _read_state(queue: Queue, group: str) -> str:
    """Return a key of `GROUP_STATES`, "dead", "delayed", "finished", or "" for no record."""
    view = queue.partial()
    config = conf.get_config(queue.name)
    with view._share_connection():
        explanation = view.explain(group)
        if explanation.group.halted:  # A concurrent group with halted messages keeps running.
            return "halted"
        if explanation.state != "empty":
            return get_display_state(explanation.group)
        query = Query(group, limit=1, max_calls=MAX_LOOKUP_CALLS)
        found = view.run(look_up(view.shards, config.codec, config.history, query, view.skipped))
    if found.dead_letters:
        return "dead"
    if found.scheduled:
        return "delayed"
    return "finished" if found.history.entries else ""
