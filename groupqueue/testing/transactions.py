"""How do messages get out of a TestCase, whose transaction never commits?"""

from __future__ import annotations

import contextlib
import logging
import math
from collections.abc import Callable, Iterator
from typing import Any, cast

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper

from groupqueue import publishing
from groupqueue.outbox.backlog import get_outbox_databases
from groupqueue.transport.connections import get_transport

log = logging.getLogger("groupqueue")


def has_unsent() -> bool:
    """Say whether something was published in an open transaction, to be sent at its commit."""
    return any(_publishing_hooks(connection) for connection in _connections())


def send_unsent() -> None:
    """Send what was published outside any transaction but TestCase's own."""
    for connection in _connections():
        if _only_testcase_is_open(connection):
            for hook in _publishing_hooks(connection):
                # captureOnCommitCallbacks may call the hook again, which then sends nothing.
                hook()


def send_waiting(queue: str) -> int:
    """Send the rows of a queue's outbox that a worker would see; return how many."""
    sent = 0
    for using in get_outbox_databases(queue):
        from groupqueue.outbox.sender import Sender  # noqa: PLC0415 - its app has tables

        if _only_testcase_is_open(connections[using]) and _is_allowed(connections[using]):
            sent += Sender(queue, using, get_transport(queue)).send_all(math.inf)
    return sent


@contextlib.contextmanager
def hooks_run() -> Iterator[None]:
    """Run the commit hooks of the block at its end, as TestCase's transaction never does."""
    before = [
        (connection, len(connection.run_on_commit))
        for connection in _connections()
        if _only_testcase_is_open(connection)
    ]
    yield
    for connection, count in before:
        hooks = cast(list[Any], connection.run_on_commit)
        while len(hooks) > count:
            _, hook, is_robust = hooks.pop(count)
            try:
                hook()
            except Exception:
                if not is_robust:
                    raise
                log.exception("a commit hook failed", extra={"action": "commit_hook_failed"})


def _connections() -> list[BaseDatabaseWrapper]:
    return list(connections.all(initialized_only=True))


def _is_allowed(connection: BaseDatabaseWrapper) -> bool:
    """Say whether the test may use a database; if not, it has left no rows there."""
    try:
        connection.cursor().close()
    except (AssertionError, RuntimeError):  # how SimpleTestCase and pytest-django refuse
        return False
    return True


def _only_testcase_is_open(connection: BaseDatabaseWrapper) -> bool:
    return all(getattr(block, "_from_testcase", False) for block in connection.atomic_blocks)


def _publishing_hooks(connection: BaseDatabaseWrapper) -> list[Callable[[], object]]:
    hooks = [entry[1] for entry in connection.run_on_commit]
    return [hook for hook in hooks if getattr(hook, "__module__", "") == publishing.__name__]
