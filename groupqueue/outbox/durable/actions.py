"""Perform an operator's action on a durable queue, and record it in the kept rows."""

from __future__ import annotations

import contextlib
import dataclasses
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar

from django.db import Error, connections, transaction

from groupqueue import conf
from groupqueue.core import calls
from groupqueue.core.calls import Flow, ScriptCall
from groupqueue.core.calls.durable import Marker
from groupqueue.exceptions import GroupQueueError, ServerUnavailable
from groupqueue.outbox.backlog import get_outbox_databases
from groupqueue.outbox.connection_recovery import discard_if_broken
from groupqueue.outbox.durable.journal import apply_journal
from groupqueue.outbox.durable.restoring import Restorer
from groupqueue.outbox.durable.rows import KeptRows
from groupqueue.outbox.durable.sweeping import sweep_ids
from groupqueue.outbox.sender import Sender
from groupqueue.transport.connections import get_transport

T = TypeVar("T")

MAX_TRIES = 5
MAX_SEND_SECONDS = 5.0
# An older marker may have expired, which would look like a loss.
MAX_MARKER_SECONDS = 25.0


def perform_action(queue: str, call: ScriptCall[T], perform: Callable[[ScriptCall[Any]], Any]) -> T:
    """Perform a call whose script is in `calls.durable.ACTION_SCRIPTS`.

    Raises:
        ServerUnavailable: If a database is unavailable, or Redis lost data in the meantime.
    """
    if any(_has_manual_commits(using) for using in get_outbox_databases(queue)):
        # Use other connections, since committing the caller's transaction is up to the caller.
        with ThreadPoolExecutor(1, "groupqueue-action") as pool:
            return pool.submit(_perform_with_autocommit, queue, call, perform).result()
    return _perform(queue, call, perform)


def _has_manual_commits(using: str) -> bool:
    connection = connections[using]
    if connection.in_atomic_block:
        return not connection.commit_on_exit
    is_open = connection.connection is not None
    return not (connection.autocommit if is_open else connection.settings_dict["AUTOCOMMIT"])


def _perform_with_autocommit(
    queue: str, call: ScriptCall[T], perform: Callable[[ScriptCall[Any]], Any]
) -> T:
    for using in get_outbox_databases(queue):
        connection = connections[using]
        connection.settings_dict = {**connection.settings_dict, "AUTOCOMMIT": True}
    try:
        return _perform(queue, call, perform)
    finally:
        connections.close_all()


def _perform(queue: str, call: ScriptCall[T], perform: Callable[[ScriptCall[Any]], Any]) -> T:
    action = _Action(queue, call, perform)
    action.prepare()
    result: T = perform(action.marker.attach(action.call))
    for rows in action.tables:
        action.record_when_possible(rows, result)
    return result


class _Action:
    def __init__(
        self, queue: str, call: ScriptCall[Any], perform: Callable[[ScriptCall[Any]], Any]
    ) -> None:
        self._queue, self._perform = queue, perform
        self._shards = conf.get_config(queue).shards
        self.call = dataclasses.replace(call, route=call.route or self._shards.route(call.prefix))
        self.tables = [KeptRows(queue, using) for using in get_outbox_databases(queue)]
        self.marker = Marker()
        names = {"purge": call.arguments[1:], "purge_upto": call.arguments[:1]}.get(call.script, ())
        self._purged_groups = list(map(_decode, names))

    def prepare(self) -> None:
        """Verify the databases, and restore any messages that the action would otherwise miss."""
        for _ in range(MAX_TRIES):
            self.marker = Marker()
            if all(self._is_ready(rows) for rows in self.tables):
                return
        raise ServerUnavailable("the group's lost messages could not be restored; try again")

    def record_when_possible(self, rows: KeptRows, result: Any) -> None:
        """Record the action now, or after the caller's transaction, which might be rolled back.

        Otherwise the relay records it, as long as a worker is running.
        """
        performed_at = time.monotonic()

        def record() -> None:
            self._perform = get_transport(self._queue).perform  # The caller's may be closed by now.
            if time.monotonic() - performed_at > MAX_MARKER_SECONDS:
                self.marker = Marker()
            self._record(rows, result)

        connection = connections[rows.using]
        if connection.in_atomic_block:
            transaction.on_commit(record, rows.using, robust=True)
        else:
            self._record(rows, result)

    def _is_ready(self, rows: KeptRows) -> bool:
        with _explain(rows, "nothing was changed, because"):
            rows.check_access()
            tails = {
                group: tail for group in self._find_groups(rows) if (tail := rows.get_tail(group))
            }
            if not tails:
                return True
            items = [f"{message_id}:{position}" for message_id, position in tails.values()]
            check = calls.durable.check_kept(self.call.prefix, rows.database, items)
            if not self._perform(self.marker.attach(self._route(check))):
                return True
            Restorer(rows).restore_now(tails, self._perform)
            return False

    def _find_groups(self, rows: KeptRows) -> Sequence[str]:
        if self.call.script not in ("cancel", "reschedule"):
            return self._purged_groups
        layout, shard = self._shards.layout, self._shards.number(self.call.prefix)
        groups = rows.find_groups([_decode(self.call.arguments[0])]).values()
        return [g for g in groups if not layout.is_changing and layout.shard_of(g) == shard]

    def _record(self, rows: KeptRows, result: Any) -> None:
        problem = "the action may be undone if Redis loses data, because"
        with _explain(rows, problem):
            try:
                calls.run_flow(self._record_flow(rows, result), self._perform_routed, time.sleep)
            except GroupQueueError as error:  # A routing error would repeat the action.
                raise ServerUnavailable(f"{problem} it could not be recorded: {error}") from error

    def _record_flow(self, rows: KeptRows, result: Any) -> Flow[None]:
        prefix = self.call.prefix
        if self._purged_groups:
            yield from self._sweep(rows, getattr(result, "messages", result))
        Marker.verify((yield calls.durable.mark(prefix, self.marker)))
        if deferred := (yield from apply_journal(rows, prefix)).deferred:
            Sender(self._queue, rows.using, get_transport(self._queue)).send_all(MAX_SEND_SECONDS)
            if deferred & (yield from apply_journal(rows, prefix)).deferred:
                raise ServerUnavailable("a changed message is still in the outbox")
        Marker.verify((yield calls.durable.mark(prefix, self.marker)))

    def _sweep(self, rows: KeptRows, purged: int) -> Flow[None]:
        ids = [message_id for group in self._purged_groups for message_id in rows.list_ids(group)]
        prefix = self.call.prefix
        for _ in range(MAX_TRIES):
            if (yield from sweep_ids(prefix, self.marker, rows.database, ids, purged=purged)):
                return
        raise ServerUnavailable("dead letters are being redriven")

    def _perform_routed(self, call: ScriptCall[Any]) -> Any:
        # A sweep is only valid while its group stays on this shard. The journal always is.
        return self._perform(call if call.script in ("changes", "mark") else self._route(call))

    def _route(self, call: ScriptCall[T]) -> ScriptCall[T]:
        return dataclasses.replace(call, route=self.call.route)


@contextlib.contextmanager
def _explain(rows: KeptRows, consequence: str) -> Iterator[None]:
    try:
        yield
    except Error as error:
        discard_if_broken(rows.using, error)
        raise ServerUnavailable(
            f"{consequence} database {rows.using!r}, which keeps the messages of durable queue"
            f" {rows.config.name!r}, is unavailable: {error}"
        ) from error


def _decode(name: calls.common.Argument) -> str:
    return name.decode(errors="surrogateescape") if isinstance(name, bytes) else str(name)
