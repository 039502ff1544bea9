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
        self._probe_ids: dict[str, str] = {}
        """By prefix, each shard's last unconfirmed message, which every poll sends again."""
        self._layout: Layout | None = None
        """The shard layout at the last call to `release_probes`."""
        self.added = 0
        """The number of rows that have ever been added."""

    def add(self, prefix: str, message_ids: Sequence[str], call_id: str) -> None:
        """Record the messages of an unconfirmed call."""
        if not message_ids:
            return
        self.added += len(message_ids)
        if self._probe_ids.get(prefix) in message_ids:
            self.added -= 1  # The probe was counted when it was first sent.
        self.ids.update(dict.fromkeys(message_ids, prefix))
        self.call_ids[prefix] = call_id
        self._probe_ids[prefix] = message_ids[-1]

    def forget(self, prefix: str) -> bool:
        """Stop skipping a shard's rows, and return whether there were any."""
        if self.call_ids.pop(prefix, None) is None:
            return False
        del self._probe_ids[prefix]
        self.ids = {message_id: shard for message_id, shard in self.ids.items() if shard != prefix}
        return True

    def release_probes(self, using: str, layout: Layout) -> None:
        """Stop skipping one row per shard, its *probe*.

        Sending the probe again reveals whether the shard has lost the skipped rows or its replicas
        are back, even if there are no new rows to send.
        """
        existing_ids: set[str] = set()
        if self._probe_ids:
            existing_ids = queries.existing_ids(using, list(self._probe_ids.values()))
        for prefix, probe_id in list(self._probe_ids.items()):
            if probe_id in existing_ids and layout == self._layout:
                self.ids.pop(probe_id, None)
            else:  # The probe has been deleted, or may now belong to another shard.
                self.forget(prefix)
        self._layout = layout
