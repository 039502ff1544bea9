"""Find the record that a task's id refers to, following links across shards."""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.shard_router import Shards
from groupqueue.core.task_results import TaskLink, TaskRecord


class ResolvedTask(NamedTuple):
    """The task that an id refers to."""

    id: str
    """The id itself or, for a duplicate or a superseded call, the task that runs in its place."""
    record: TaskRecord | None = None
    is_superseded: bool = False
    """Whether a later call has replaced the one that was asked for."""


def resolve_task(shards: Shards, message_id: str) -> Flow[ResolvedTask]:
    """Follow an id's links, and read the record that they lead to."""
    is_superseded = False
    visited = set()
    while message_id not in visited:  # Only damaged data can have a cycle.
        visited.add(message_id)
        read = partial(calls.tasks.result_or_link, message_id=message_id)
        found = yield from shards.run_for_message(message_id, read, bool)
        if not isinstance(found, TaskLink):
            return ResolvedTask(message_id, found, is_superseded)
        message_id = found.target_id
        is_superseded |= found.is_superseded
    return ResolvedTask(message_id, None, is_superseded)
