"""The database transaction for handlers that use the `once` option."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator

from django.db import OperationalError, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.transaction import TransactionManagementError

from groupqueue.database.connection_patches import disable_automatic_close, restore_automatic_close
from groupqueue.database.query_timeouts import query_timeout

MAX_LOCK_WAIT_SECONDS = 60.0

_EMPTY_WRITE = "UPDATE groupqueue_outbox_handledmessages SET token = token WHERE 0"


@contextlib.contextmanager
def autocommit(using: str) -> Iterator[None]:
    """Turn autocommit on for a block. Without it, `atomic()` only creates a savepoint."""
    connection = connections[using]
    if connection.connection is None:
        with query_timeout(connection):
            connection.ensure_connection()
    if connection.in_atomic_block or connection.autocommit:
        yield
        return
    with query_timeout(connection):
        # Otherwise, set_autocommit() would run this check, whose query begins a transaction.
        connection.close_if_health_check_failed()
        connection.commit()  # Autocommit can't be turned on while a transaction is open.
        connection.set_autocommit(True)
    # A reconnect reads the setting again. Other threads share the original dictionary.
    settings = connection.settings_dict
    connection.settings_dict = {**settings, "AUTOCOMMIT": True}
    try:
        yield
    finally:
        connection.settings_dict = settings
        # A closed connection gets the original setting when it reconnects, and Django forbids the
        # change inside an atomic block.
        if connection.connection is not None and not connection.in_atomic_block:
            with query_timeout(connection):
                connection.set_autocommit(False)


@contextlib.contextmanager
def handler_transaction(
    using: str, has_lease: Callable[[], bool], on_commit: Callable[[], None] | None = None
) -> Iterator[None]:
    """Run the block in a transaction. `on_commit` runs before the block's own commit hooks.

    On SQLite, first wait for the write lock, but give up if `has_lease()` reports that the lease
    has ended.
    """
    connection = connections[using]
    blocks = connection.atomic_blocks
    # A TestCase's transaction never commits, so the end of the block stands in for a commit.
    is_test = bool(blocks) and all(getattr(block, "_from_testcase", False) for block in blocks)

    # An OperationalError may mean that the server has stopped responding. atomic() then tries to
    # roll back and, if that fails, to reconnect, which could hang. The timeout must cover only the
    # exit of atomic(), which a `with` statement can't express, so it is entered and left by hand.
    # An ExitStack would cost a short handler over 1%.
    rollback_timeout = None
    try:
        with transaction.atomic(using=using), _prevent_close(connection):
            if on_commit and not is_test:
                connection.on_commit(on_commit)
            if connection.vendor == "sqlite":
                _take_write_lock(connection, has_lease)
            try:
                yield
            except OperationalError:
                rollback_timeout = query_timeout(connection)
                rollback_timeout.__enter__()  # Starts just before atomic() rolls back.
                raise
    except BaseException as error:
        if rollback_timeout:  # atomic() has exited, so the rollback is over.
            rollback_timeout.__exit__(type(error), error, error.__traceback__)
        raise
    if on_commit and is_test:
        on_commit()


@contextlib.contextmanager
def _prevent_close(connection: BaseDatabaseWrapper) -> Iterator[None]:
    # close_old_connections() closes any connection that is in a transaction. It is commonly called
    # by handlers and by libraries such as Channels.
    disable_automatic_close(connection)
    try:
        yield
    except Exception:
        if not connection.closed_in_transaction:
            raise
        # The driver's error would be mistaken for a database outage.
        raise TransactionManagementError(
            f"a once=True handler must not close its connection to database {connection.alias!r};"
            " its transaction was rolled back"
        ) from None
    finally:
        restore_automatic_close(connection)


def _take_write_lock(connection: BaseDatabaseWrapper, has_lease: Callable[[], bool]) -> None:
    """Take SQLite's write lock at the start of the transaction.

    Once a transaction has read data, SQLite fails with "database is locked" instead of waiting for
    the lock.
    """
    # The total wait for other handlers' locks may exceed the connection's timeout.
    deadline = time.monotonic() + MAX_LOCK_WAIT_SECONDS
    while True:
        try:
            with connection.cursor() as cursor:
                cursor.execute(_EMPTY_WRITE)
        except OperationalError as error:
            if "database is locked" not in str(error):
                raise
            if not has_lease() or time.monotonic() > deadline:
                raise
            time.sleep(0.01)  # Avoid a busy loop if the connection's timeout is 0.
        else:
            return
