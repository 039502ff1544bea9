"""Track which rows a sender has yet to try."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable

from groupqueue.outbox import queries
from groupqueue.outbox.queries import RowInfo

# A sender must start again whenever another process has changed the group's tail in the meantime.
MAX_RELISTS_PER_GROUP = 10


class Worklist:
    """The listed rows that are still to be sent, and the groups that are left to a later sender."""

    def __init__(self) -> None:
        self.rows: list[RowInfo] = []
        """In sending order."""
        self.blocked_keys: set[str] = set()
        """The keys of the groups that currently cannot accept messages."""
        self.needed_keys: set[str] = set()
        """The keys of the groups that a publisher must list as well as its own."""
        self._relists = Counter[str]()
        self._needs_listing = True

    @property
    def has_more(self) -> bool:
        """Whether the sender must continue, with these rows or with another listing."""
        return bool(self.rows) or self._needs_listing

    @property
    def max_relists(self) -> int:
        """The most times that any group had to be listed again."""
        return max(self._relists.values(), default=0)

    def fill(self, rows: list[RowInfo], *, is_last: bool) -> None:
        """Start on a listing's rows. Unless it is the last one, another listing must follow."""
        self.rows = rows
        self._needs_listing = not is_last

    def request_listing(self) -> None:
        """Have another listing follow these rows."""
        self._needs_listing = True

    def take_page(self, max_rows: int | None = None) -> list[RowInfo]:
        """Remove and return the first rows, as many as fit in one script call."""
        size = queries.get_page_size(self.rows)
        if max_rows is not None:
            size = min(size, max_rows)
        page = self.rows[:size]
        self.rows = self.rows[size:]
        return page

    def block(self, groups: Iterable[str]) -> None:
        """Leave groups, given by name, to a later sender."""
        self.blocked_keys.update(map(queries.get_group_key, groups))

    def drop_blocked(self) -> None:
        """Remove the rows of the blocked groups."""
        if self.blocked_keys:
            self.rows = [row for row in self.rows if row.group_key not in self.blocked_keys]

    def list_again(self, group_keys: Collection[str]) -> None:
        """Start some groups afresh, or block them if that keeps happening."""
        if not group_keys:
            return
        self.rows = [row for row in self.rows if row.group_key not in group_keys]
        self.request_listing()
        for key in group_keys:
            self._relists[key] += 1
            if self._relists[key] > MAX_RELISTS_PER_GROUP:
                self.blocked_keys.add(key)

    def restart(self) -> None:
        """Discard a listing that is out of date."""
        self.rows = []
        self.request_listing()
