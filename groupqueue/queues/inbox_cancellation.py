"""Make the cancellation of a `once` task final, by recording it in the inbox of a durable queue.

Redis may lose a cancellation, or may have lost the lease of a call that is still running. But a
call only commits if it can insert its message's inbox record. Whichever of the call and the
cancellation inserts that record first therefore wins, whatever Redis does.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from functools import partial

from django.db import connections

from groupqueue import conf
from groupqueue.core.calls.tasks import Cancellation
from groupqueue.core.database_errors import describe
from groupqueue.core.display_names import TASK_TOPICS
from groupqueue.core.inspection.stored_messages import decode_body
from groupqueue.core.task_errors import encode_error, serialize_error
from groupqueue.exceptions import ServerUnavailable, TaskCancelled
from groupqueue.handlers.lookup import get_handler
from groupqueue.outbox import own_connections
from groupqueue.outbox.backlog import get_outbox_databases
from groupqueue.outbox.inbox import removals
from groupqueue.outbox.row_inspector import OutboxUnavailable, translate_errors

MAX_WAIT_SECONDS = 2.0
"""How long to wait for a call that is committing, or for another cancellation."""
RETRY_SECONDS = 0.02


def find_inboxes(queue: str, request: Cancellation) -> list[removals.Inbox]:
    """Return the inbox of a task, none if it has no `once`, or all if that is unknown."""
    databases = get_outbox_databases(queue)
    base = get_handler(TASK_TOPICS[0])  # It also finds the async tasks.
    if base and base._find_once_database and request.body:
        payload = decode_body(request.id, 0, request.body, conf.get_config(queue).codec).payload
        once = base._find_once_database(payload)
        if once is not None:
            databases = [once] if once else []
    return [removals.Inbox(using, queue, request.group) for using in databases]


def withdraw(inboxes: Sequence[removals.Inbox], message_id: str) -> bool:
    """Keep a call from superseding others. Return False if it may already have."""
    return all(_decide(inbox, partial(removals.withdraw, inbox, message_id)) for inbox in inboxes)


def record(inboxes: Sequence[removals.Inbox], message_id: str) -> bool:
    """Keep a call from ever committing. Return False if it has committed, or may be about to."""
    stored = serialize_error(TaskCancelled())._replace(is_cancelled=True)
    for inbox in inboxes:
        error = encode_error(stored, TASK_TOPICS[0], conf.get_config(inbox.queue).codec)
        try:
            is_final = _decide(inbox, partial(removals.cancel, inbox, message_id, error))
        except OutboxUnavailable as cause:
            raise ServerUnavailable(
                f"task {message_id} was removed from Redis, but can return if Redis loses data;"
                f" cancel it again. Cause: {cause}"
            ) from cause
        if not is_final:
            return False
    return True


def _decide(inbox: removals.Inbox, write: Callable[[], bool]) -> bool:
    """Commit a write without the caller's transaction, if the database allows that."""
    using = inbox.using
    write_when_unlocked = partial(_write_when_unlocked, using, write)
    is_manual = own_connections.has_manual_commits(using)
    if is_manual or own_connections.can_bypass_transactions([using]):
        return own_connections.run(write_when_unlocked, [using])
    return write_when_unlocked()


def _write_when_unlocked(using: str, write: Callable[[], bool]) -> bool:
    """Return the result of a write, or False if another transaction keeps its record locked."""
    deadline = time.monotonic() + MAX_WAIT_SECONDS
    while True:
        try:
            with translate_errors(using):
                return write()
        except removals.Locked as error:
            if connections[using].vendor == "sqlite":  # Its lock says nothing about this task.
                raise OutboxUnavailable(
                    f"could not write to database {using!r}: {describe(error)}"
                ) from error
            if time.monotonic() >= deadline:
                return False
        time.sleep(RETRY_SECONDS)
