"""Perform an operator's action on a durable queue, with connections that can record it.

`recorded_actions.py` has the steps of each kind of action.
"""

from __future__ import annotations

from functools import partial
from typing import TypeVar

from groupqueue.core.calls import ScriptCall
from groupqueue.outbox import own_connections
from groupqueue.outbox.backlog import get_outbox_databases
from groupqueue.queues.recorded_actions import Perform, perform_and_record

T = TypeVar("T")


def perform_action(queue: str, call: ScriptCall[T], perform: Perform) -> T:
    """Perform a call that has an `action`, and record its effect in the kept rows.

    Raises:
        ServerUnavailable: If a database is unavailable, or Redis lost data in the meantime.
    """
    if not _needs_own_connections(queue, call):
        return perform_and_record(queue, call, perform)
    action = partial(perform_and_record, queue, call, perform)
    return own_connections.run(action, get_outbox_databases(queue))


def _needs_own_connections(queue: str, call: ScriptCall[T]) -> bool:
    databases = get_outbox_databases(queue)
    # The action must be committed, but committing the caller's transaction is up to the caller.
    if any(own_connections.has_manual_commits(using) for using in databases):
        return True
    # An immediate action is recorded without waiting for the caller's transaction, if possible.
    is_immediate = call.action is not None and call.action.is_immediate
    return is_immediate and own_connections.can_bypass_transactions(databases)
