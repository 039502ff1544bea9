"""Find out with one query that a durable queue's relay has nothing to do.

A full poll takes several queries, and several calls to each shard. It can be skipped if no work is
waiting, and everything that it compares is as it was before the last successful poll.
"""

# ruff: noqa: S608 - only internal names and placeholders are interpolated

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from typing import Any, NamedTuple

from groupqueue.outbox import pending_rows, sql
from groupqueue.outbox.durable import checkpoints, state
from groupqueue.outbox.durable.checkpoints import Checkpoint
from groupqueue.outbox.durable.rows import KeptRows
from groupqueue.outbox.models import DatabaseName, KeptMessage

MAX_SKIPPED_SECONDS = 30.0
"""A full poll also refreshes the provenance, and records that the queue has a relay."""


class _Fingerprint(NamedTuple):
    """The state that a full poll depends on. While it is unchanged, polling has no effect."""

    shards: Sequence[bytes]
    database: dict[str, Any]


class IdleDetector:
    """Tells one relay which of its polls it can skip."""

    def __init__(self, queue: str, using: str) -> None:
        self._rows = KeptRows(queue, using)
        self._checkpoint = Checkpoint(number=0, tokens={})
        """The checkpoint that the last query returned. It says which rows are unchecked."""
        self._fingerprint: _Fingerprint | None = None
        self._polled_at = 0.0

    def is_idle(self, shard_fingerprints: Sequence[bytes]) -> bool:
        """Return whether to skip a poll. If not, the caller must complete it or call `reset()`."""
        previous = self._fingerprint
        self._fingerprint = self._read_fingerprint(shard_fingerprints)
        is_unchanged = previous is not None and previous == self._fingerprint
        if is_unchanged and time.monotonic() < self._polled_at + MAX_SKIPPED_SECONDS:
            return True
        self._polled_at = time.monotonic()
        return False

    def reset(self) -> None:
        """Make the next poll a full one."""
        self._fingerprint = None

    def _read_fingerprint(self, shards: Sequence[bytes]) -> _Fingerprint | None:
        """Add the database's state to the shards' fingerprints. None means there may be work."""
        layout = self._rows.config.shards.layout
        if layout.is_changing or len(shards) != layout.in_use:
            return None
        if not all(shards):  # A shard that may have work returns an empty fingerprint.
            return None
        stored = self._read_database(layout.in_use)
        if stored["check_number"] is None:  # No relay has run yet.
            return None
        self._checkpoint = Checkpoint(stored["check_number"], json.loads(stored["tokens"]))
        if stored["pending_key"] is not None or stored["unchecked_key"] is not None:
            return None
        return _Fingerprint(tuple(shards), stored)

    def _read_database(self, shard_count: int) -> dict[str, Any]:
        """Run several lookups as one query, and return each one's value, or None, by name."""
        rows = self._rows
        using = rows.using
        queue = rows.config.name
        # If this checkpoint is outdated, the fingerprint differs from the previous one anyway.
        checkpoint = self._checkpoint
        lookups: dict[str, sql.Fragment] = {
            "pending_key": pending_rows.select_oldest(using, queue, "id", 1),
            "unchecked_key": rows.select_unchecked("id", checkpoint.number, checkpoint.cursor, 1),
            "last_kept_key": (checkpoints.select_last_key(using, KeptMessage), []),
            "check_number": checkpoints.select(rows, "number"),
            "tokens": checkpoints.select(rows, "tokens"),
            "name": (f"SELECT name FROM {DatabaseName._meta.db_table} WHERE id = 1", []),
            "provenance": state.select_names(using, queue, [state.PROVENANCE], "value"),
        }
        for shard in range(shard_count):
            name = state.get_name(state.MIRROR_TOKEN, shard)
            lookups[f"mirror_token_{shard}"] = state.select_names(using, queue, [name], "value")
        columns = ", ".join(f"({query})" for query, _ in lookups.values())
        parameters = [value for _, values in lookups.values() for value in values]
        [row] = sql.select(using, f"SELECT {columns}", parameters, pending_rows.OLDEST_SETTINGS)
        return dict(zip(lookups, row, strict=True))
