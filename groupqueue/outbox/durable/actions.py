"""Perform an operator's action on a durable queue, and record it in the kept rows."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, TypeVar, cast

from django.db import Error, connections, transaction

from groupqueue import conf
from groupqueue.core import calls
from groupqueue.core.calls import Flow, ScriptCall
from groupqueue.core.calls.durable import Change, Marker
from groupqueue.core.calls.operations import PurgeResult
from groupqueue.database.connection_recovery import discard_if_broken
from groupqueue.exceptions import GroupQueueError, ServerOutOfMemory, ServerUnavailable
from groupqueue.outbox import commit_times, pending_rows, queries
from groupqueue.outbox.backlog import get_outbox_databases
from groupqueue.outbox.durable import journal, origins
from groupqueue.outbox.durable.restoring import Restorer
from groupqueue.outbox.durable.rows import KeptRows
from groupqueue.outbox.durable.sweeping import sweep_ids
from groupqueue.outbox.senders.backlog import BacklogSender
from groupqueue.publishing.transactions import get_uncommitted_ids
from groupqueue.transport.connections import get_transport
from groupqueue.transport.flows import perform_flow

T = TypeVar("T")

MAX_TRIES = 5
MAX_SEND_SECONDS = 5.0

_UNCHANGED = "nothing was changed, because"
_UNRECORDED = "the action may be undone if Redis loses data, because"


def perform_action(queue: str, call: ScriptCall[T], perform: Callable[[ScriptCall[Any]], Any]) -> T:
    """Perform a call that has an `action`.

    Raises:
        ServerUnavailable: If a database is unavailable, or Redis lost data in the meantime.
    """
    databases, is_immediate = get_outbox_databases(queue), call.action and call.action.is_immediate
    if any(map(_has_manual_commits, databases)) or (is_immediate and _can_bypass(databases)):
        # Use other connections, since committing the caller's transaction is up to the caller.
        with ThreadPoolExecutor(1, "groupqueue-action") as pool:
            return pool.submit(_perform_with_autocommit, queue, call, perform).result()
    return _perform(queue, call, perform)


def _can_bypass(databases: Sequence[str]) -> bool:
    """Return whether transactions are open, and other connections can write in spite of them."""
    busy = [connections[using] for using in databases if connections[using].in_atomic_block]
    return bool(busy) and not any(
        connection.vendor == "sqlite"
        or getattr(connection.atomic_blocks[0], "_from_testcase", False)
        for connection in busy
    )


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
        options = connection.settings_dict["OPTIONS"].copy()
        options.pop("pool", None)  # The caller may be holding its last connection.
        changes = {"AUTOCOMMIT": True, "OPTIONS": options}
        connection.settings_dict = connection.settings_dict | changes
    try:
        return _perform(queue, call, perform)
    finally:
        connections.close_all()


def _perform(queue: str, call: ScriptCall[T], perform: Callable[[ScriptCall[Any]], Any]) -> T:
    action = _Action(queue, call, perform)
    action.prepare()
    result: Any = perform(action.marker.attach(action.call))
    for rows in action.tables:
        if connections[rows.using].in_atomic_block:
            action.record_after_commit(rows, result)
        else:
            action.record(rows, result)
    if action.purged_lost:
        result = PurgeResult(max(1, result.groups), result.messages + action.purged_lost)
    return cast(T, result)


class _Action:
    def __init__(
        self, queue: str, call: ScriptCall[Any], perform: Callable[[ScriptCall[Any]], Any]
    ) -> None:
        self._queue, self._perform = queue, perform
        self._shards = conf.get_config(queue).shards
        self.call = dataclasses.replace(call, route=call.route or self._shards.route(call.prefix))
        self._action = call.action or calls.common.OperatorAction()
        self._message_id = self._action.cancelled_id or self._action.rescheduled_id
        self.tables = [KeptRows(queue, using) for using in get_outbox_databases(queue)]
        self.marker = Marker()
        self.purged_lost = 0
        """The number of messages that were purged without having been restored."""

    def prepare(self) -> None:
        """Verify the databases, and restore any messages that the action would otherwise miss."""
        for rows in self.tables:
            with _explain(rows, _UNCHANGED):
                rows.check_access()
                queries.read_database_name(rows.using)
        for _ in range(MAX_TRIES):
            self.marker = Marker()
            if all(self._is_ready(rows) for rows in self.tables):
                for rows, group in itertools.product(self.tables, self._action.purged_groups):
                    with _explain(rows, _UNCHANGED):
                        self._purge_pending(rows, group)
                return
        raise ServerUnavailable("the group's lost messages could not be restored; try again")

    def record(self, rows: KeptRows, result: Any) -> None:
        """Apply the journal, and verify that it has had the action's changes all along."""
        with _recording(rows):
            self._sweep(rows, result)
            self._run(self._apply_journal(rows))

    def record_after_commit(self, rows: KeptRows, result: Any) -> None:
        """Record the action after the caller's transaction. After a rollback, the relay does."""
        changes: list[Change] = []
        with contextlib.suppress(GroupQueueError), _explain(rows, _UNRECORDED):
            self._sweep(rows, result)
            changes = self._run(journal.read_journal(rows, self.call.prefix))

        def record() -> None:
            self._perform = get_transport(self._queue).perform  # The caller's may be closed by now.
            with _recording(rows):
                try:
                    self._run(self._apply_journal(rows))
                except GroupQueueError:  # Redis may have lost the journal in the meantime.
                    pending = set[str]()
                    for chunk in calls.common.chunked(changes, queries.MAX_BATCH_ROWS):
                        pending |= journal.apply_changes(rows, chunk)
                    self._repeat(rows, changes)
                    if pending:
                        raise

        transaction.on_commit(record, rows.using, robust=True)

    def _repeat(self, rows: KeptRows, changes: Sequence[Change]) -> None:
        """Cancel or reschedule the message again, since it may have been restored as it was."""
        name, shards = self._message_id, self._shards
        if not (own := [change for change in changes if change.message_id == name]):
            return
        if own[-1].kind == journal.RESCHEDULED:
            due = own[-1].detail.decode()
            move = partial(calls.scheduling.reschedule, message_id=name, due=due)
            perform = partial(_perform, self._queue, perform=self._perform)
            flow = shards.run_for_message(name, move, bool)
            perform_flow(flow, lambda call: perform(call) if call.action else self._perform(call))
        elif self._action.cancelled_id:
            self._perform(calls.durable.forget_lost(self.call.prefix, rows.database, [name]))
            cancel = partial(calls.scheduling.cancel, message_id=name)
            self._run(shards.run_for_message(name, cancel, lambda status: status == "ok"))

    def _is_ready(self, rows: KeptRows) -> bool:
        with _explain(rows, _UNCHANGED):
            if not (groups := self._find_lost_groups(rows)):
                return True
            try:
                skipped = Restorer(rows).restore_now(groups, self._perform)
            except ServerOutOfMemory:
                if not self._action.purged_groups:
                    raise
                # The lost messages come after any cutoff, and purging the others makes room.
                if not self._action.has_cutoff:
                    self._purge_lost(rows, groups)
                return True
            if skipped and origins.get_inherited(origins.read(rows)):
                raise ServerUnavailable(f"{_UNCHANGED} {origins.describe_problem(rows)}")
            return False

    def _find_lost_groups(self, rows: KeptRows) -> set[str]:
        groups = self._action.purged_groups
        if self._message_id:
            layout, shard = self._shards.layout, self._shards.number(self.call.prefix)
            found = rows.find_groups([self._message_id]).values()
            groups = [g for g in found if not layout.is_changing and layout.shard_of(g) == shard]
        if not groups:
            return set()
        if self._action.cancelled_id:  # The group's other messages don't matter.
            scan = calls.durable.scan_kept(
                self.call.prefix, self.marker, rows.database, ids=[self._message_id]
            )
            page = self._perform(self._route(scan))
            Marker.verify(page.status)
            missing = () if page.messages else [self._message_id]
        else:
            tails = [
                f"{tail.message_id}:{tail.position}" for tail in rows.get_tails(groups).values()
            ]
            check = calls.durable.check_kept(self.call.prefix, rows.database, tails)
            missing = self._perform(self.marker.attach(self._route(check))) if tails else ()
        return set(rows.confirm_lost(missing).values())

    def _purge_lost(self, rows: KeptRows, groups: Collection[str]) -> None:
        """Delete the rows of the lost messages that would be in these groups."""
        now_ms = self._perform(calls.publish.relay(self.call.prefix)).now_ms
        for group in groups:
            for page in rows.read_group(group, "message_id, joins, dead IS NULL"):
                ids = [name for name, joins, is_live in page if is_live and joins // 1000 <= now_ms]
                forget = calls.durable.forget_lost(self.call.prefix, rows.database, ids)
                rows.delete(lost := self._perform(self._route(forget)))
                self.purged_lost += len(lost)

    def _purge_pending(self, rows: KeptRows, group: str) -> None:
        """Include the pending rows that may have been sent and lost. Unsent ones look the same."""
        using, connection = rows.using, connections[rows.using]
        if rows.config.max_group_depth:  # Publishers leave no rows pending.
            return
        for page in pending_rows.iterate_pages(using, self._queue, queries.get_group_key(group)):
            if self._action.has_cutoff:  # Only the group in Redis shows what the cutoff covers.
                if not connection.in_atomic_block:
                    sender = BacklogSender(self._queue, using, get_transport(self._queue))
                    with contextlib.suppress(ServerOutOfMemory):
                        sender.send_all(MAX_SEND_SECONDS)
                return
            inherited = self._run(origins.check(rows, origins.read(rows)))
            keys = [row.key for row in page if not inherited or row.key > inherited.pending]
            envelopes = queries.read_headers(using, keys).values()
            ids = {envelope.id for envelope in envelopes if not commit_times.is_timed(envelope)}
            ids -= get_uncommitted_ids(connection)
            discard = calls.durable.discard_pending(self.call.prefix, rows.database, group, ids)
            self.purged_lost += self._perform(self.marker.attach(self._route(discard)))

    def _apply_journal(self, rows: KeptRows) -> Flow[None]:
        prefix = self.call.prefix
        Marker.verify((yield calls.durable.mark(prefix, self.marker)))
        applied = yield from journal.apply_journal(rows, prefix)
        if pending := applied.pending:
            sender = BacklogSender(self._queue, rows.using, get_transport(self._queue))
            sender.send_all(MAX_SEND_SECONDS)
            applied = yield from journal.apply_journal(rows, prefix)
        # Only an action on a single message knows that the others aren't its own.
        unwritten = applied.failed | (pending & applied.pending)
        if self._message_id in unwritten or (unwritten and not self._message_id):
            raise ServerUnavailable("a changed message's row is in the outbox or can't be written")
        Marker.verify((yield calls.durable.mark(prefix, self.marker)))

    def _sweep(self, rows: KeptRows, result: Any) -> None:
        if not (groups := self._action.purged_groups):
            return
        ids = [message_id for group in groups for message_id in rows.list_ids(group)]
        prefix, purged = self.call.prefix, getattr(result, "messages", result)
        for _ in range(MAX_TRIES):
            # A sweep is only valid while its group stays on this shard. The journal always is.
            sweep = sweep_ids(prefix, self.marker, rows.database, ids, purged=purged)
            if perform_flow(sweep, lambda call: self._perform(self._route(call))):
                return
        raise ServerUnavailable("dead letters are being redriven")

    def _run(self, flow: Flow[T]) -> T:
        return perform_flow(flow, self._perform)

    def _route(self, call: ScriptCall[T]) -> ScriptCall[T]:
        return dataclasses.replace(call, route=self.call.route)


@contextlib.contextmanager
def _recording(rows: KeptRows) -> Iterator[None]:
    with _explain(rows, _UNRECORDED):
        try:
            yield
        except GroupQueueError as error:  # A routing error would repeat the action.
            raise ServerUnavailable(f"{_UNRECORDED} it could not be recorded: {error}") from error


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
