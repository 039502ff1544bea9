"""With CONFIRM, delete a sent row only once the replicas have its message."""

from __future__ import annotations

from collections.abc import Collection

from groupqueue import conf
from groupqueue.core.calls import ScriptCall
from groupqueue.core.calls.publish import RelayResult
from groupqueue.core.identifiers import new_id
from groupqueue.outbox.senders.disposal import CallBuilder, Disposal, Outcome, Reply
from groupqueue.outbox.senders.unconfirmed_rows import UnconfirmedRows
from groupqueue.transport.driver.write_confirmation import Unconfirmed
from groupqueue.transport.redis import RedisTransport

lagging_shards: set[str] = set()
"""The prefixes of the shards whose replicas didn't confirm this process's last call."""
conf.on_reset(lagging_shards.clear)


class ConfirmingDisposal(Disposal):
    """Leaves unconfirmed rows in the outbox.

    The relay passes `unconfirmed`, which remembers those rows so that it can continue with later
    ones; see unconfirmed_rows.py. A publisher passes None, and gives up on the shard instead.
    """

    def __init__(
        self, queue: str, using: str, transport: RedisTransport, unconfirmed: UnconfirmedRows | None
    ) -> None:
        super().__init__(queue, using, transport)
        self._unconfirmed = unconfirmed
        self._error: Unconfirmed | None = None
        """The error of the first unconfirmed call."""

    @property
    def skipped_ids(self) -> Collection[str]:
        """The unconfirmed messages."""
        return self._unconfirmed.ids if self._unconfirmed else ()

    def send(self, prefix: str, build: CallBuilder) -> tuple[RelayResult, str]:
        """Perform a call, and return its result and, if it is unconfirmed, its id."""
        if self._unconfirmed is None:
            return self._perform(prefix, build()), ""
        # The shard rejects this call as late if it has lost the previous unconfirmed call.
        call_id = new_id()
        previous_call_id = self._unconfirmed.call_ids.get(prefix, "")
        call = build(call_id=call_id, required_call_id=previous_call_id)
        try:
            result = self._perform(prefix, call)
            unconfirmed_call_id = ""
        except Unconfirmed as error:
            result = error.result
            unconfirmed_call_id = call_id
            if self._error is None:
                self._error = error
        if result.is_late:  # The skipped rows may have been lost, so send them again.
            self._unconfirmed.forget(prefix)
        return result, unconfirmed_call_id

    def dispose(self, reply: Reply) -> Outcome:
        """Delete the rows if the call was confirmed, or else remember them."""
        if self._unconfirmed is None:
            return super().dispose(reply)
        if reply.unconfirmed_call_id:
            ids = [row.envelope.id for row in reply.accepted]
            self._unconfirmed.add(reply.prefix, ids, reply.unconfirmed_call_id)
            return Outcome()
        # The replicas work, so send any skipped rows again to have them confirmed and deleted too.
        had_skipped_rows = self._unconfirmed.forget(reply.prefix)
        outcome = super().dispose(reply)
        return outcome._replace(has_more=had_skipped_rows)

    def finish(self) -> None:
        """Raise NotConfirmed if any rows had to stay in the outbox."""
        if self._error:
            raise self._error

    def _perform(self, prefix: str, call: ScriptCall[RelayResult]) -> RelayResult:
        """Perform a call, and note whether the shard's replicas have confirmed it."""
        try:
            result = self._transport.perform(call)
        except Unconfirmed:
            lagging_shards.add(prefix)
            raise
        lagging_shards.discard(prefix)
        return result
