"""Track the outbox rows that a primary has stored but its replicas haven't confirmed.

These rows stay in the outbox, and the relay skips them so that it can send later ones. That is only
safe while the primary still has them. Each call therefore stores a random id with its messages,
and the shard rejects the next call if that id is missing. Replication preserves the order of
writes, so a server that has the id also has every earlier message.

Forgetting a row is always safe: it is sent again, and the shard stores it only if it was lost.
"""

from __future__ import annotations

from collections.abc import Sequence

from groupqueue.core.shard_layout import Layout
from groupqueue.outbox import queries


class UnconfirmedRows:
    """The unconfirmed rows of one queue in one database."""

    def __init__(self) -> None:
        self.ids: dict[str, str] = {}
        """Maps the id of each message to skip to its shard's prefix."""
        self.call_ids: dict[str, str] = {}
        """The id of the call that each shard must still have."""
        self._last_ids: dict[str, str] = {}
        self._layout: Layout | None = None
        self.added = 0
        """The number of rows that have ever been added."""

    def add(self, prefix: str, message_ids: Sequence[str], call_id: str) -> None:
        """Record the messages of an unconfirmed call."""
        if not message_ids:
            return
        self.added += len(message_ids) - (self._last_ids.get(prefix) in message_ids)
        self.ids.update(dict.fromkeys(message_ids, prefix))
        self.call_ids[prefix], self._last_ids[prefix] = call_id, message_ids[-1]

    def forget(self, prefix: str) -> bool:
        """Stop skipping a shard's rows, and return whether there were any."""
        if self.call_ids.pop(prefix, None) is None:
            return False
        del self._last_ids[prefix]
        self.ids = {message_id: shard for message_id, shard in self.ids.items() if shard != prefix}
        return True

    def release_probes(self, using: str, layout: Layout) -> None:
        """Let one row per shard be sent again, to detect a loss or the replicas' return."""
        existing = (
            queries.existing_ids(using, list(self._last_ids.values())) if self.call_ids else ()
        )
        for prefix, message_id in list(self._last_ids.items()):
            if message_id in existing and layout == self._layout:
                self.ids.pop(message_id, None)
            else:
                self.forget(prefix)
        self._layout = layout
