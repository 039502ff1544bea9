"""Keep the per-row state of `publish --file` on disk, so that it doesn't use memory."""

from __future__ import annotations

import json
import weakref
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from django.core.management.base import CommandError

from groupqueue.management.base import EXIT_NOT_DONE

if TYPE_CHECKING:
    import sqlite3


class ScratchTable:
    """Maps keys to JSON values in a temporary file, which is created by the first write."""

    def __init__(self) -> None:
        self._connection: sqlite3.Connection | None = None

    def __len__(self) -> int:
        return next(self._execute("SELECT COUNT(*) FROM scratch"))[0] if self._connection else 0

    def __setitem__(self, key: int | str, value: Any) -> None:
        list(self._execute("REPLACE INTO scratch VALUES (?, ?)", key, json.dumps(value)))

    def get(self, key: int | str) -> Any:
        """Return the value for a key, or None."""
        if not self._connection:
            return None
        rows = list(self._execute("SELECT value FROM scratch WHERE key = ?", key))
        return json.loads(rows[0][0]) if rows else None

    def items(self) -> Iterator[tuple[Any, Any]]:
        """Yield the keys and values, sorted by key."""
        if self._connection:
            for key, value in self._execute("SELECT key, value FROM scratch ORDER BY key"):
                yield key, json.loads(value)

    def _execute(self, query: str, *params: int | str) -> Iterator[Any]:
        import sqlite3  # noqa: PLC0415 - Python can be built without it

        try:
            if not self._connection:
                self._connection = sqlite3.connect("")  # SQLite deletes the file.
                weakref.finalize(self, self._connection.close)
                self._connection.execute("CREATE TABLE scratch (key PRIMARY KEY, value TEXT)")
            yield from self._connection.execute(query, params)
        except sqlite3.OperationalError as error:
            text = f"Cannot write a temporary file: {error}. Set TMPDIR to a writable directory."
            raise CommandError(text, returncode=EXIT_NOT_DONE) from error
