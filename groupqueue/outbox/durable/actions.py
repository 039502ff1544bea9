"""Perform an operator's action on a durable queue, with connections that can record it.

`recorded_actions.py` has the steps of each kind of action.
"""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from django.db import connections

from groupqueue.core.calls import ScriptCall
from groupqueue.outbox.backlog import get_outbox_databases
from groupqueue.outbox.durable.recorded_actions import Perform, perform_and_record

T = TypeVar("T")


def perform_action(queue: str, call: ScriptCall[T], perform: Perform) -> T:
    """Perform a call that has an `action`, and record its effect in the kept rows.

    Raises:
        ServerUnavailable: If a database is unavailable, or Redis lost data in the meantime.
    """
    if not _needs_own_connections(queue, call):
        return perform_and_record(queue, call, perform)
    # Django gives each thread its own connections.
    with ThreadPoolExecutor(1, "groupqueue-action") as pool:
        return pool.submit(_perform_with_autocommit, queue, call, perform).result()


def _needs_own_connections(queue: str, call: ScriptCall[T]) -> bool:
    databases = get_outbox_databases(queue)
    # The action must be committed, but committing the caller's transaction is up to the caller.
    if any(_has_manual_commits(using) for using in databases):
        return True
    # An immediate action is recorded without waiting for the caller's transaction, if possible.
    is_immediate = call.action is not None and call.action.is_immediate
    return is_immediate and _can_bypass_transactions(databases)


def _has_manual_commits(using: str) -> bool:
    """Return whether the project has turned autocommit off, without opening a connection."""
    connection = connections[using]
    if connection.in_atomic_block:  # atomic() only commits if autocommit was on when it began.
        return not connection.commit_on_exit
    if connection.connection is None:
        return not connection.settings_dict["AUTOCOMMIT"]
    return not connection.autocommit


def _can_bypass_transactions(databases: Sequence[str]) -> bool:
    """Return whether transactions are open, and other connections can write in spite of them."""
    busy = [connections[using] for using in databases if connections[using].in_atomic_block]
    for connection in busy:
        if connection.vendor == "sqlite":  # SQLite allows one writer at a time.
            return False
        # A TestCase never commits, so other connections can't see its rows.
        if getattr(connection.atomic_blocks[0], "_from_testcase", False):
            return False
    return bool(busy)


def _perform_with_autocommit(queue: str, call: ScriptCall[T], perform: Perform) -> T:
    """Perform an action in a temporary thread, whose connections haven't been opened yet."""
    for using in get_outbox_databases(queue):
        connection = connections[using]
        # Copy the settings, because other threads share the original dictionaries.
        options = connection.settings_dict["OPTIONS"].copy()
        options.pop("pool", None)  # The caller may be holding the pool's last connection.
        changes = {"AUTOCOMMIT": True, "OPTIONS": options}
        connection.settings_dict = connection.settings_dict | changes
    try:
        return perform_and_record(queue, call, perform)
    finally:
        connections.close_all()
