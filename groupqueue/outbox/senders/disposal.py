"""The default for a row that a shard has accepted: delete it."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple

from groupqueue.core.calls import ScriptCall
from groupqueue.core.calls.publish import RelayResult
from groupqueue.core.messages import Envelope
from groupqueue.outbox import queries
from groupqueue.outbox.pending_rows import Listing
from groupqueue.outbox.queries import Row
from groupqueue.transport.redis import RedisTransport

CallBuilder = Callable[..., ScriptCall[RelayResult]]
"""`calls.publish.publish_rows`, lacking only the options that depend on the disposal."""


class Reply(NamedTuple):
    """A shard's answer to a call that sent rows."""

    prefix: str
    rows: Sequence[Row]
    result: RelayResult
    committed_ms: Mapping[str, int]
    """If any message has a time-based option, the commit times on the server's clock."""
    unconfirmed_call_id: str
    """The call's id if the replicas didn't confirm it, or else an empty string."""

    @property
    def accepted(self) -> list[Row]:
        """The rows that were neither rejected nor left because their groups are full."""
        unsent = {*self.result.conflicts, *self.result.full}
        return [row for index, row in enumerate(self.rows) if index not in unsent]


class Outcome(NamedTuple):
    """What has become of the rows in a reply."""

    sent: Sequence[Row] = ()
    """The rows that need no further sending."""
    outdated: Collection[str] = ()
    """The keys of the groups that must be listed again."""
    broken: Collection[str] = ()
    """The groups that lack earlier messages."""
    has_more: bool = False
    """Whether rows that were being skipped must be listed again."""
    are_pending: bool = False
    """Whether the sent rows are still in the outbox."""
    needed: Collection[str] = ()
    """The keys of the groups with a pending row that a duplicate is waiting for."""


class Disposal:
    """Deletes sent rows. Subclasses wait for replicas first, or keep the rows.

    For each page, a sender calls `prepare`, then `send` and `dispose` for each shard. After the
    last page, it calls `finish`.
    """

    needs_tails = False
    """Whether the listing for `prepare` must have each group's last kept row."""

    def __init__(self, queue: str, using: str, transport: RedisTransport) -> None:
        self._queue = queue
        self._using = using
        self._transport = transport

    @property
    def skipped_ids(self) -> Collection[str]:
        """The messages that are still in the outbox, but needn't be sent again."""
        return ()

    def choose_rows(self, listing: Listing, own: Mapping[str, Envelope]) -> Listing:  # noqa: ARG002
        """Given all pending rows of a commit's groups, return those that it must send."""
        return listing

    def prepare(self, listing: Listing, own_ids: Collection[str]) -> set[str]:  # noqa: ARG002
        """Prepare to send a page. Return the keys of the groups that must wait."""
        return set()

    def send(self, prefix: str, build: CallBuilder) -> tuple[RelayResult, str]:  # noqa: ARG002
        """Perform a call, and return its result and `Reply.unconfirmed_call_id`."""
        return self._transport.perform(build()), ""

    def dispose(self, reply: Reply) -> Outcome:
        """Deal with the rows of a call that the shard has accepted."""
        rows = reply.accepted
        queries.delete(self._using, rows)
        return Outcome(sent=rows)

    def restore(self, groups: Collection[str]) -> set[str]:
        """Restore `Outcome.broken` groups if that is quick. Return those that are still broken."""
        return set(groups)

    def finish(self) -> None:
        """Raise any error that was put off until all rows had been sent."""
