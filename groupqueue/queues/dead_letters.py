"""The `Queue` methods for dead letters."""

from __future__ import annotations

from groupqueue.core.calls import Flow
from groupqueue.core.inspection.dead_letter_reader import newest_entries, read_newest
from groupqueue.core.inspection.dead_letters import (
    ALL_DEAD_LETTERS,
    DeadLetterFilter,
    DeadLetterPage,
)
from groupqueue.core.operations.foreground_bulk_runner import process_dead_letters
from groupqueue.queues.base import BaseQueue, validate_total


class DeadLettersMixin(BaseQueue):
    """List, redrive and delete dead letters."""

    def dead_letters(
        self,
        filter: DeadLetterFilter = ALL_DEAD_LETTERS,
        *,
        limit: int = 100,
        scan_limit: int | None = None,
    ) -> DeadLetterPage:
        """List dead letters, newest first.

        Args:
            filter: Selects the dead letters. Defaults to all.
            limit: Maximum number to return.
            scan_limit: Stop after scanning about this many dead letters. Each round trip scans 100.

        Returns:
            The matching dead letters and the total number of dead letters.

        Raises:
            InvalidArgument: If the filter or `limit` is invalid.
        """
        return self.run(self._read_dead_letters(filter, limit, scan_limit))

    async def adead_letters(
        self,
        filter: DeadLetterFilter = ALL_DEAD_LETTERS,
        *,
        limit: int = 100,
        scan_limit: int | None = None,
    ) -> DeadLetterPage:
        """Async version of `dead_letters`."""
        return await self.arun(self._read_dead_letters(filter, limit, scan_limit))

    def newest_entries(self) -> str:
        """Get a cutoff that excludes messages that are dead-lettered after this call.

        Returns:
            A value for `DeadLetterFilter(cutoff=…)`.
        """
        return self.run(newest_entries(self.shards))

    async def anewest_entries(self) -> str:
        """Async version of `newest_entries`."""
        return await self.arun(newest_entries(self.shards))

    def redrive(
        self,
        filter: DeadLetterFilter = ALL_DEAD_LETTERS,
        *,
        to_tail: bool = False,
        per_second: float | None = None,
    ) -> int:
        """Move dead letters back to the front of their groups, in their original order.

        They are placed behind any message in flight, and behind the waiting messages that preceded
        them and were redriven separately. Their attempt counts are reset. Messages that are
        dead-lettered during the redrive are not included.

        Unlike the admin, the command and bulk jobs, this also redrives a step that was set aside
        behind a failure that stays a dead letter.

        Up to 100 dead letters per group are moved atomically. If a group has more, it is paused
        during the redrive, and stays paused if the redrive is interrupted.

        If a job is deleting dead letters, wait for it to end first, or they can run. See `submit`.

        Args:
            filter: Selects the dead letters. Defaults to all.
            to_tail: Append the messages to the end of their groups instead.
            per_second: Maximum number of messages to redrive per second, or None for no limit.
                Unless `to_tail` is set, all of a group's dead letters are moved at once, so the
                limit only holds on average.

        Returns:
            The number of messages redriven.

        Raises:
            InvalidArgument: If the filter or `per_second` is invalid, or a dead letter belongs
                behind over 1,000 redriven messages that are still waiting.
        """
        return self.run(
            process_dead_letters(
                self.shards, self._codec, "redrive", filter, to_tail=to_tail, per_second=per_second
            )
        )

    async def aredrive(
        self,
        filter: DeadLetterFilter = ALL_DEAD_LETTERS,
        *,
        to_tail: bool = False,
        per_second: float | None = None,
    ) -> int:
        """Async version of `redrive`."""
        return await self.arun(
            process_dead_letters(
                self.shards, self._codec, "redrive", filter, to_tail=to_tail, per_second=per_second
            )
        )

    def drop(self, filter: DeadLetterFilter) -> int:
        """Permanently delete dead letters.

        If a job is redriving some, wait for it to end first, or they can be lost. See `submit`.

        Args:
            filter: Selects the dead letters.

        Returns:
            The number of dead letters deleted.

        Raises:
            InvalidArgument: If the filter is invalid.
        """
        return self.run(process_dead_letters(self.shards, self._codec, "drop", filter))

    async def adrop(self, filter: DeadLetterFilter) -> int:
        """Async version of `drop`."""
        return await self.arun(process_dead_letters(self.shards, self._codec, "drop", filter))

    def _read_dead_letters(
        self, selection: DeadLetterFilter, limit: int, scan_limit: int | None
    ) -> Flow[DeadLetterPage]:
        limit = validate_total(limit)
        return read_newest(
            self.shards, self._codec, selection, limit, scan_limit, skipped=self._skipped
        )
