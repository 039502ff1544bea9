"""Simulate commits inside a TestCase, whose transaction is always rolled back."""

from __future__ import annotations

import contextlib
import logging
import math
from collections.abc import Callable, Iterator
from typing import Any, cast

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper

from groupqueue.conf import get_config
from groupqueue.core.messages import Envelope
from groupqueue.database.savepoints import Savepoints
from groupqueue.outbox.backlog import get_outbox_databases
from groupqueue.publishing import transactions
from groupqueue.transport.connections import get_transport
from groupqueue.transport.flows import perform_flow

log = logging.getLogger("groupqueue")


def has_unsent() -> bool:
    """Return whether any published message is waiting for a commit."""
    return any(_publishing_hooks(connection) for connection in _connections())


def get_pending() -> Iterator[tuple[str, Envelope]]:
    """Yield the queue and envelope of each message that `send_pending` would send."""
    for connection in _connections():
        if _only_testcase_is_open(connection):
            yield from transactions.get_unsent(connection)


def send_pending() -> None:
    """Send the messages that are waiting only for the TestCase's own transaction to commit."""
    for connection in _connections():
        if _only_testcase_is_open(connection):
            for hook in _publishing_hooks(connection):
                # captureOnCommitCallbacks may call the hook again, which then sends nothing.
                hook()


def flush_outbox(queue: str) -> int:
    """Send the outbox rows that a worker would see if the TestCase's transaction were committed.

    Return the number of rows sent. A durable queue's finished rows are deleted, as by a worker.
    """
    sent = 0
    for using in get_committed_outboxes(queue):
        from groupqueue.outbox import queries  # noqa: PLC0415 - optional app
        from groupqueue.outbox.senders.backlog import BacklogSender  # noqa: PLC0415 - optional app

        queries.track_test_rows(using, queue)  # A `once` handler may have written some.
        sent += BacklogSender(queue, using, get_transport(queue)).send_all(math.inf)
        if get_config(queue).durable:
            _apply_journals(queue, using)
    return sent


def get_committed_outboxes(queue: str) -> list[str]:
    """Return the outbox databases that the test may query, and whose rows count as committed."""
    return [
        using
        for using in get_outbox_databases(queue)
        if _only_testcase_is_open(connections[using]) and _is_allowed(connections[using])
    ]


def _apply_journals(queue: str, using: str) -> None:
    from groupqueue.outbox.durable.journal import apply_journal  # noqa: PLC0415 - needs the outbox app
    from groupqueue.outbox.durable.rows import KeptRows  # noqa: PLC0415 - likewise

    rows = KeptRows(queue, using)
    for prefix in rows.config.shards.prefixes:
        perform_flow(apply_journal(rows, prefix), get_transport(queue).perform)


@contextlib.contextmanager
def run_commit_hooks() -> Iterator[None]:
    """On exit, run the commit hooks that were registered inside the block."""
    hook_counts = [
        (connection, len(connection.run_on_commit))
        for connection in _connections()
        if _only_testcase_is_open(connection)
    ]
    yield
    for connection, count in hook_counts:
        while len(connection.run_on_commit) > count:  # A rollback replaces the list.
            _, hook, is_robust = cast(list[Any], connection.run_on_commit).pop(count)
            if not is_robust:
                hook()
                continue
            try:
                with Savepoints():  # Its error is hidden, so it mustn't break the transaction.
                    hook()
            except Exception:
                log.exception("Commit hook failed", extra={"action": "commit_hook_failed"})


def _connections() -> list[BaseDatabaseWrapper]:
    return list(connections.all(initialized_only=True))


def _is_allowed(connection: BaseDatabaseWrapper) -> bool:
    """Return whether the test is allowed to access a database.

    A test that isn't allowed to access it cannot have written any rows there.
    """
    try:
        connection.cursor().close()
    except (AssertionError, RuntimeError):  # Raised by SimpleTestCase and pytest-django.
        return False
    return True


def _only_testcase_is_open(connection: BaseDatabaseWrapper) -> bool:
    return all(getattr(block, "_from_testcase", False) for block in connection.atomic_blocks)


def _publishing_hooks(connection: BaseDatabaseWrapper) -> list[Callable[[], object]]:
    hooks = [entry[1] for entry in connection.run_on_commit]
    return [hook for hook in hooks if getattr(hook, "__module__", "") == transactions.__name__]
