"""With CONFIRM, delete a sent row only once the replicas have its message."""

from __future__ import annotations

from collections.abc import Collection

from groupqueue import conf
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

    Given `unconfirmed`, it continues with later rows. Otherwise, it gives up on the shard.
    """

    def __init__(
        self, queue: str, using: str, transport: RedisTransport, unconfirmed: UnconfirmedRows | None
    ) -> None:
        super().__init__(queue, using, transport)
        self._unconfirmed = unconfirmed
        self._error: Unconfirmed | None = None

    @property
    def skipped_ids(self) -> Collection[str]:
        """The unconfirmed messages."""
        return self._unconfirmed.ids if self._unconfirmed else ()

    def send(self, prefix: str, build: CallBuilder) -> tuple[RelayResult, str]:
        """Perform a call, and return its result and, if it is unconfirmed, its id."""
        unconfirmed = self._unconfirmed
        call_id, required = (
            (new_id(), unconfirmed.call_ids.get(prefix, "")) if unconfirmed else ("", "")
        )
        try:
            result = self._transport.perform(build(call_id=call_id, required_call_id=required))
        except Unconfirmed as error:
            lagging_shards.add(prefix)
            if unconfirmed is None:
                raise
            result, self._error = error.result, self._error or error
        else:
            lagging_shards.discard(prefix)
            call_id = ""
        if result.is_late and unconfirmed:
            unconfirmed.forget(prefix)
        return result, call_id

    def dispose(self, reply: Reply) -> Outcome:
        """Delete the rows if the call was confirmed, or else remember them."""
        if self._unconfirmed and reply.call_id:
            ids = [row.envelope.id for row in reply.accepted]
            self._unconfirmed.add(reply.prefix, ids, reply.call_id)
            return Outcome()
        # If the replicas are back, the earlier rows can be confirmed too.
        has_more = bool(self._unconfirmed and self._unconfirmed.forget(reply.prefix))
        return super().dispose(reply)._replace(has_more=has_more)

    def finish(self) -> None:
        """Raise NotConfirmed if any rows had to be left."""
        if self._error:
            raise self._error
