"""The steps that make an operator's action on a durable queue survive a loss in Redis.

An action, such as a purge, is a script that only changes Redis. If Redis then lost data, the
messages would be restored from their kept rows as if nothing had happened. It takes three steps:

1. Prepare: verify that the databases accept writes. Restore the affected messages if Redis has
   already lost them, because the script would miss them.
2. Run the script, which appends its changes to the shard's journal. A cancellation may run it many
   times, to search a long group or to remove a batch of messages.
3. Record: apply the journal to the rows.

The calls share a `Marker`, so the last call fails if Redis has lost any of the earlier ones.
`_Action` has the common steps, and each subclass adds what one kind of action needs.
"""

# ruff: noqa: ARG002 - not every version of an overridden step needs all arguments

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from typing import Any, TypeVar, cast

from django.db import Error, connections, transaction

from groupqueue import conf
from groupqueue.core import calls
from groupqueue.core.calls import Flow, ScriptCall
from groupqueue.core.calls.common import OperatorAction
from groupqueue.core.calls.durable import Change, Marker
from groupqueue.core.calls.operations import PurgeResult
from groupqueue.core.database_errors import describe
from groupqueue.core.shard_layout import OutOfSequence
from groupqueue.database.connection_recovery import discard_if_broken
from groupqueue.exceptions import GroupQueueError, ServerOutOfMemory, ServerUnavailable
from groupqueue.outbox import commit_times, pending_rows, queries
from groupqueue.outbox.backlog import get_outbox_databases
from groupqueue.outbox.durable import journal, provenances
from groupqueue.outbox.durable.journal_copies import JournalCopy, get_journal_copy
from groupqueue.outbox.durable.restoring import Restorer
from groupqueue.outbox.durable.rows import KeptRows
from groupqueue.outbox.durable.sweeping import sweep_ids
from groupqueue.outbox.senders.backlog import BacklogSender
from groupqueue.publishing.transactions import get_uncommitted_ids
from groupqueue.transport.connections import get_transport
from groupqueue.transport.flows import perform_flow

T = TypeVar("T")
Perform = Callable[[ScriptCall[Any]], Any]
"""Sends a call to Redis, and returns its decoded reply."""

MAX_TRIES = 5
MAX_SEND_SECONDS = 5.0

_NOT_RESTORED = "the group's lost messages could not be restored; try again"
# How error messages begin, before and after the action's script has run.
_UNCHANGED = "nothing was changed, because"
_UNRECORDED = "the action may be undone if Redis loses data, because"


def perform_and_record(queue: str, call: ScriptCall[T], perform: Perform) -> T:
    """Prepare, run and record an action with the current thread's database connections."""
    details = call.action or OperatorAction()
    action: _Action
    if details.has_cutoff:
        action = _CutoffPurge(queue, call, perform, details.purged_groups)
    elif details.purged_groups:
        action = _FullPurge(queue, call, perform, details.purged_groups)
    elif details.cancelled_ids:
        action = _Cancellation(queue, call, perform, details.cancelled_ids)
    elif details.rescheduled_id:
        action = _Rescheduling(queue, call, perform, [details.rescheduled_id])
    else:
        action = _Action(queue, call, perform)
    return cast(T, action.run())


class _Action:
    """An action that only concerns what Redis has, such as skipping, editing or redriving."""

    def __init__(self, queue: str, call: ScriptCall[Any], perform: Perform) -> None:
        self._queue = queue
        self._call = call
        self._perform = perform
        self._shards = conf.get_config(queue).shards
        self._prefix = call.prefix
        self._route = call.route or self._shards.route(call.prefix)
        self._tables = [KeptRows(queue, using) for using in get_outbox_databases(queue)]
        self._marker = Marker()

    def run(self) -> Any:
        """Prepare, run and record the action, and return the script's result."""
        self._prepare()
        result = self._perform_marked(self._call)
        try:
            self._perform_further_calls()
        except (GroupQueueError, KeyboardInterrupt):
            # The earlier calls have taken effect. The caller may continue, and won't repeat them.
            self._marker.reuse_step()
            self._record_everywhere(result)
            raise
        self._record_everywhere(result)
        return result

    def _perform_further_calls(self) -> None:
        details = self._call.action
        if details and details.get_next_call:
            while call := details.get_next_call():
                self._perform_marked(call)

    # Preparing ------------------------------------------------------------------------------

    def _prepare(self) -> None:
        """Verify the databases, and restore any messages that the action would otherwise miss."""
        for rows in self._tables:
            with _translate_database_errors(rows, _UNCHANGED):
                rows.check_access()
                # Refresh the cached `rows.database`, which changes when a dump is loaded.
                queries.read_database_name(rows.using)
        for _ in range(MAX_TRIES):
            # The marker only has to span from the check that finds nothing lost.
            self._start_marker()
            # This stops at the first database that needs a restore. The next try checks all again.
            is_ready = all(self._check_or_restore(rows) for rows in self._tables)
            if is_ready:
                return
        raise ServerUnavailable(_NOT_RESTORED)

    def _start_marker(self) -> None:
        """Make a first step that changes nothing, since a shard accepts it however late it is."""
        start = calls.durable.start_marker(self._prefix)
        # Wait for a failover if the action's own call would. The checks that follow don't wait.
        self._marker = self._perform(dataclasses.replace(start, fail_fast=self._call.fail_fast))

    def _check_or_restore(self, rows: KeptRows) -> bool:
        """Return True if the script can run, or False after a restore, which must be checked."""
        with _translate_database_errors(rows, _UNCHANGED):
            groups = self._find_lost_groups(rows)
            if not groups:
                return True
            try:
                skipped = Restorer(rows).restore_now(groups, self._perform)
            except ServerOutOfMemory as error:
                self._handle_full_redis(rows, groups, error)  # Raises unless the script can run.
                return True
            # The rows of a copied database are never restored, so another try wouldn't help.
            if skipped and provenances.get_inherited(provenances.read(rows)):
                raise ServerUnavailable(f"{_UNCHANGED} {provenances.describe_problem(rows)}")
            return False

    def _find_groups_with_lost_tails(self, rows: KeptRows, groups: Collection[str]) -> set[str]:
        """Check each group's last kept row. A shard that has it has the earlier rows too."""
        tails = [f"{tail.message_id}:{tail.position}" for tail in rows.get_tails(groups).values()]
        if not tails:
            return set()
        check = calls.durable.check_kept(self._prefix, rows.database, tails)
        missing_ids = self._perform_marked(check)
        # A missing message may just have finished. It was only lost if its row still exists.
        return set(rows.confirm_lost(missing_ids).values())

    # Recording ------------------------------------------------------------------------------

    def _record_everywhere(self, result: Any) -> None:
        for rows in self._tables:
            if connections[rows.using].in_atomic_block:
                self._defer_recording(rows, result)
            else:
                self._record(rows, result)

    def _record(self, rows: KeptRows, result: Any) -> None:
        with _translate_recording_errors(rows):
            self._complete_journal(rows, result)
            self._run_flow(self._apply_journal(rows))

    def _defer_recording(self, rows: KeptRows, result: Any) -> None:
        """Record the action after the caller's transaction. After a rollback, the relay does.

        Applying the journal makes Redis forget the ids of the deleted rows. If a rollback brought
        those rows back, their messages would look lost, and be restored.
        """
        # Redis may lose the journal before the commit, so only report success with a full copy.
        with _translate_recording_errors(rows):
            self._complete_journal(rows, result)
            changes = self._run_flow(journal.read_journal(rows, self._prefix))
            self._run_flow(self._verify_nothing_lost())
        journal_copy = get_journal_copy(rows, self._prefix)
        journal_copy.add(changes)
        repeatable_ids = self._find_repeatable(result, changes)

        def record() -> None:
            self._record_after_commit(rows, journal_copy, repeatable_ids)

        transaction.on_commit(record, rows.using, robust=True)

    def _record_after_commit(
        self, rows: KeptRows, journal_copy: JournalCopy, repeatable_ids: Sequence[str]
    ) -> None:
        """Apply the journal and, if Redis may have lost it during the transaction, the copy."""
        # The caller's transport may have been closed since the script ran.
        self._perform = get_transport(self._queue).perform
        with _translate_recording_errors(rows):
            with contextlib.suppress(GroupQueueError):
                self._run_flow(self._apply_journal(rows))
                return
            # Redis has lost the journal or can't be reached, or the marker has merely expired. The
            # journal may have newer changes, and the rows must show them before the copy is used.
            with contextlib.suppress(GroupQueueError):
                self._run_flow(journal.apply_journal(rows, self._prefix))
            unrecorded_ids = journal_copy.apply()
            for message_id in repeatable_ids:
                self._repeat_in_redis(rows, message_id)
            if self._may_have_changed(unrecorded_ids):
                raise ServerUnavailable("a changed message's row is in the outbox")

    def _apply_journal(self, rows: KeptRows) -> Flow[None]:
        """Apply the journal, and verify that it has had the action's changes all along."""
        yield from self._verify_nothing_lost()
        applied = yield from journal.apply_journal(rows, self._prefix, self._verify_nothing_lost)
        unrecorded_ids = applied.failed
        if applied.pending:
            # Only kept rows can be changed, and sending the pending rows turns them into kept rows.
            self._send_pending_rows(rows)
            retried = yield from journal.apply_journal(
                rows, self._prefix, self._verify_nothing_lost
            )
            # A change that only the second pass has seen was made after this action.
            still_pending = applied.pending & retried.pending
            unrecorded_ids = retried.failed | still_pending
        if self._may_have_changed(unrecorded_ids):
            raise ServerUnavailable("a changed message's row is in the outbox or can't be written")
        yield from self._verify_nothing_lost()

    def _verify_nothing_lost(self) -> Flow[None]:
        status = yield calls.durable.mark(self._prefix, self._marker)
        Marker.verify(status)

    # Steps that subclasses override ---------------------------------------------------------

    def _find_lost_groups(self, rows: KeptRows) -> set[str]:
        """Return the groups that must be restored before the script runs."""
        return set()

    def _handle_full_redis(
        self, rows: KeptRows, lost_groups: Collection[str], error: ServerOutOfMemory
    ) -> None:
        """Raise the error, unless the action can go ahead without restoring the lost groups."""
        raise error

    def _complete_journal(self, rows: KeptRows, result: Any) -> None:
        """Journal any changes that the script doesn't journal itself."""

    def _may_have_changed(self, message_ids: set[str]) -> bool:
        """Return whether the action may have changed any of these messages."""
        return bool(message_ids)  # The journal doesn't say who made a change.

    def _find_repeatable(self, result: Any, changes: Sequence[Change]) -> list[str]:
        """Return the ids for `_repeat_in_redis`, given the script's result and the journal."""
        return []

    def _repeat_in_redis(self, rows: KeptRows, message_id: str) -> None:
        """Redo the action if a restore has undone it, unless its row has a newer change."""

    # Helpers --------------------------------------------------------------------------------

    def _send_pending_rows(self, rows: KeptRows) -> None:
        sender = BacklogSender(self._queue, rows.using, get_transport(self._queue))
        sender.send_all(MAX_SEND_SECONDS)

    def _run_flow(self, flow: Flow[T]) -> T:
        return perform_flow(flow, self._perform)

    def _perform_routed(self, call: ScriptCall[Any]) -> Any:
        """Perform a call with the action's route, so that it fails if the groups have moved."""
        return self._perform(dataclasses.replace(call, route=self._route))

    def _perform_marked(self, call: ScriptCall[Any]) -> Any:
        """Like `_perform_routed`, but also make the call the marker's next step."""
        routed = dataclasses.replace(call, route=self._route)
        try:
            return self._perform(self._marker.attach(routed))
        except OutOfSequence as error:
            raise ServerUnavailable(
                "Redis lost data, or was unreachable, during the action; try again"
            ) from error


class _MessageAction(_Action):
    """An action on messages whose ids are known."""

    def __init__(
        self, queue: str, call: ScriptCall[Any], perform: Perform, message_ids: Sequence[str]
    ) -> None:
        super().__init__(queue, call, perform)
        self._ids = message_ids

    def _find_groups(self, rows: KeptRows) -> dict[str, str]:
        """Return the groups of the messages that are kept and belong on this shard, by id.

        The caller may not know a message's shard, and then tries the action on each in turn.
        """
        layout = self._shards.layout
        groups = rows.find_groups(self._ids)
        if layout.is_changing:  # During resharding, a group has no fixed shard.
            return {}
        shard = self._shards.number(self._prefix)
        return {key: group for key, group in groups.items() if layout.shard_of(group) == shard}

    def _may_have_changed(self, message_ids: set[str]) -> bool:
        return not message_ids.isdisjoint(self._ids)

    def _find_changed(self, changes: Sequence[Change], kind: bytes) -> list[str]:
        changed_ids = {change.message_id for change in changes if change.kind == kind}
        return [message_id for message_id in self._ids if message_id in changed_ids]


class _Rescheduling(_MessageAction):
    """Changes when one message is due."""

    def _find_lost_groups(self, rows: KeptRows) -> set[str]:
        return self._find_groups_with_lost_tails(rows, self._find_groups(rows).values())

    def _find_repeatable(self, result: Any, changes: Sequence[Change]) -> list[str]:
        return self._find_changed(changes, journal.RESCHEDULED) if result is True else []

    def _repeat_in_redis(self, rows: KeptRows, message_id: str) -> None:
        """Give the message its row's due time, which is that of the newest action.

        Each call reads the due time in Redis, and then applies the journal. The row therefore
        reflects whichever action has set that time. The next call only replaces that same time.
        """
        seen_ms = None
        for _ in range(MAX_TRIES):
            due_ms = rows.find_due_ms(message_id)
            if due_ms is None:
                return
            seen_ms = self._correct_due_time(message_id, due_ms, replaces_ms=seen_ms)
            if seen_ms is None or seen_ms == due_ms:
                return
        raise ServerUnavailable("the message's due time keeps changing")

    def _correct_due_time(
        self, message_id: str, due_ms: int, replaces_ms: int | None
    ) -> int | None:
        def correct(prefix: str) -> ScriptCall[int | None]:
            return calls.scheduling.correct_due_time(prefix, message_id, due_ms, replaces_ms)

        def perform(call: ScriptCall[Any]) -> Any:
            # The new call is an action of its own. The flow's other calls read the shard layout.
            if call.action:
                return perform_and_record(self._queue, call, self._perform)
            return self._perform(call)

        flow = self._shards.run_for_message(
            message_id, correct, is_found=lambda seen_ms: seen_ms is not None
        )
        return perform_flow(flow, perform)


class _Cancellation(_MessageAction):
    """Cancels one message, or a batch of them."""

    def _find_lost_groups(self, rows: KeptRows) -> set[str]:
        """Check only the messages themselves. Their groups may have lost others."""
        ids = self._find_groups(rows).keys()
        if not ids:
            return set()
        lookup = calls.durable.scan_kept(self._prefix, self._marker, rows.database, ids=ids)
        found = self._perform_routed(lookup)
        Marker.verify(found.status)
        missing_ids = ids - {message_id for _group, message_id in found.messages}
        return set(rows.confirm_lost(missing_ids).values())

    def _find_repeatable(self, result: Any, changes: Sequence[Change]) -> list[str]:
        return self._find_changed(changes, journal.FINISHED)

    def _repeat_in_redis(self, rows: KeptRows, message_id: str) -> None:
        """Cancel the message again, since it may have been restored before its row was deleted."""
        if rows.find_groups([message_id]):  # A newer change has kept the row from deletion.
            return
        # Stop a restore that has read the row, but hasn't sent it yet.
        self._perform(calls.durable.forget_lost(self._prefix, rows.database, [message_id]))
        cancel = partial(calls.scheduling.cancel, message_id=message_id)
        flow = self._shards.run_for_message(
            message_id, cancel, is_found=lambda status: status == "ok"
        )
        self._run_flow(flow)


class _Purge(_Action):
    """The steps that both kinds of purge share."""

    def __init__(
        self, queue: str, call: ScriptCall[Any], perform: Perform, groups: Sequence[str]
    ) -> None:
        super().__init__(queue, call, perform)
        self._groups = groups

    def _prepare(self) -> None:
        super()._prepare()
        for rows in self._tables:
            if rows.config.max_group_depth:  # With this setting, no sent row is left pending.
                continue
            for group in self._groups:
                with _translate_database_errors(rows, _UNCHANGED):
                    self._include_pending_rows(rows, group)
            # A row that was kept just after the first check is in neither of the two listings.
            if not any(self._check_or_restore(rows) for _ in range(MAX_TRIES)):
                raise ServerUnavailable(_NOT_RESTORED)

    def _include_pending_rows(self, rows: KeptRows, group: str) -> None:
        """Make the purge cover the group's rows that are still in the outbox table.

        Publishers leave sent rows there for a moment. If Redis has lost such a message, the relay
        would send it again after the purge. An unsent row looks the same, so it is included too.
        """
        raise NotImplementedError

    def _find_lost_groups(self, rows: KeptRows) -> set[str]:
        return self._find_groups_with_lost_tails(rows, self._groups)

    def _sweep(self, rows: KeptRows, purged_count: int) -> None:
        """Journal the purged messages. The script can't, because it deletes them unread."""
        ids = [message_id for group in self._groups for message_id in rows.list_ids(group)]
        for _ in range(MAX_TRIES):
            sweep = sweep_ids(self._prefix, self._marker, rows.database, ids, purged=purged_count)
            # Unlike applying the journal, a sweep is only valid while its group is on this shard.
            is_complete = perform_flow(sweep, self._perform_routed)
            if is_complete:
                return
        # A sweep is incomplete if a redrive has moved messages while it was looking for them.
        raise ServerUnavailable("dead letters are being redriven")


class _FullPurge(_Purge):
    """Deletes all messages of some groups."""

    _purged_outside_redis = 0
    """The number of purged messages that Redis didn't have, and so the script didn't count."""

    def run(self) -> PurgeResult:
        result: PurgeResult = super().run()
        if not self._purged_outside_redis:
            return result
        # The script counts no group if Redis had none of the messages.
        return PurgeResult(
            groups=max(1, result.groups), messages=result.messages + self._purged_outside_redis
        )

    def _handle_full_redis(
        self, rows: KeptRows, lost_groups: Collection[str], error: ServerOutOfMemory
    ) -> None:
        """Delete the rows of the lost messages, since there is no room to restore them first."""
        # Without a database, this script only returns the time.
        server_time_ms = self._perform(calls.publish.relay(self._prefix)).now_ms
        for group in lost_groups:
            for ids in rows.iterate_queued_ids(group, server_time_ms):
                # This returns the ids that the shard lacks, and keeps them from being restored.
                forget = calls.durable.forget_lost(self._prefix, rows.database, ids)
                lost_ids = self._perform_routed(forget)
                rows.delete(lost_ids)
                self._purged_outside_redis += len(lost_ids)

    def _include_pending_rows(self, rows: KeptRows, group: str) -> None:
        """Journal the pending messages that Redis lacks as finished, so they are never sent."""
        group_key = queries.get_group_key(group)
        for page in pending_rows.iterate_pages(rows.using, self._queue, group_key):
            keys = [row.key for row in page]
            inherited = self._run_flow(provenances.establish(rows, provenances.read(rows)))
            if inherited:  # The rows of a copied database wait for an operator's decision.
                keys = [key for key in keys if key > inherited.pending]
            envelopes = queries.read_headers(rows.using, keys).values()
            # Spare the rows that are known to be unsent. A publisher never leaves a sent row with a
            # delay, expiry or dedup key pending, and sends nothing before its commit.
            ids = {envelope.id for envelope in envelopes if not commit_times.is_timed(envelope)}
            ids -= get_uncommitted_ids(connections[rows.using])
            discard = calls.durable.discard_pending(self._prefix, rows.database, group, ids)
            self._purged_outside_redis += self._perform_marked(discard)

    def _complete_journal(self, rows: KeptRows, result: PurgeResult) -> None:
        self._sweep(rows, purged_count=result.messages)


class _CutoffPurge(_Purge):
    """Deletes a group's messages up to a cutoff, sparing those that the operator hasn't seen."""

    def _handle_full_redis(
        self, rows: KeptRows, lost_groups: Collection[str], error: ServerOutOfMemory
    ) -> None:
        """Go ahead. The lost messages come after the cutoff, and purging the others makes room."""

    def _include_pending_rows(self, rows: KeptRows, group: str) -> None:
        """Send the pending rows, because only the group in Redis shows what the cutoff covers."""
        pages = pending_rows.iterate_pages(rows.using, self._queue, queries.get_group_key(group))
        has_pending_rows = next(pages, None) is not None
        # Inside a transaction, this would also send rows that may yet be rolled back.
        if has_pending_rows and not connections[rows.using].in_atomic_block:
            with contextlib.suppress(ServerOutOfMemory):
                self._send_pending_rows(rows)

    def _complete_journal(self, rows: KeptRows, result: int) -> None:
        self._sweep(rows, purged_count=result)


@contextlib.contextmanager
def _translate_recording_errors(rows: KeptRows) -> Iterator[None]:
    """Raise ServerUnavailable for any database or Redis error after the script has run."""
    with _translate_database_errors(rows, _UNRECORDED):
        try:
            yield
        except GroupQueueError as error:
            # If a routing error escaped, the shard router would perform the whole action again.
            raise ServerUnavailable(
                f"{_UNRECORDED} it could not be recorded: {describe(error)}"
            ) from error


@contextlib.contextmanager
def _translate_database_errors(rows: KeptRows, consequence: str) -> Iterator[None]:
    try:
        yield
    except Error as error:
        discard_if_broken(rows.using, error)
        raise ServerUnavailable(
            f"{consequence} database {rows.using!r}, which keeps the messages of durable queue"
            f" {rows.config.name!r}, is unavailable: {describe(error)}"
        ) from error
