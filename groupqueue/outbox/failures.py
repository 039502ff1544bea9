"""Keep a row or group that fails, or is slow, from delaying the others.

A batch of work is identified by *keys*, such as message ids or group keys. When a batch fails
although the database works, it is split in half repeatedly until the failing key is alone. In later
batches, that key is tried separately, with an exponential backoff::

    for attempt in failures.isolate(keys, skipped):
        with attempt.catch(), attempt.limit():
            process(attempt.keys)
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from django.db import Error, connections

from groupqueue.core.database_errors import describe
from groupqueue.database.connection_recovery import discard_if_broken
from groupqueue.exceptions import WrongKeyType
from groupqueue.outbox import queries
from groupqueue.transport.deadlines import time_limit

log = logging.getLogger("groupqueue")

BATCH_TIMEOUT_SECONDS = 5.0
RETRY_TIMEOUT_SECONDS = 1.0
PROBE_TIMEOUT_SECONDS = 2.0
# A key's work may be slow rather than stuck, so every fifth retry gets the full query timeout.
RETRIES_PER_FULL_TIMEOUT = 5
MAX_BACKOFF_SECONDS = 60.0
MAX_FAILURES_PER_BATCH = 20
FORGET_SECONDS = 600.0


def is_about_group(error: Exception) -> bool:
    """Return whether Redis rejected a call because of one group, rather than the whole shard."""
    if not isinstance(error, WrongKeyType):
        return False
    _prefix, _, name = error.key.partition("}:")  # For example, "gq:{default:0}:q:order-17".
    return name.startswith(("q:", "dedup:"))


class _Record(NamedTuple):
    """How often a key has failed by itself, and the monotonic time of its next attempt."""

    failures: int
    retry_at: float


@dataclass
class _Batch:
    """The state of one call to `Failures.isolate`."""

    parts: list[list[str]]
    """A stack of the lists of keys that have yet to be tried."""
    records: dict[str, _Record]
    """The records of the keys that had already failed in an earlier batch."""
    skipped: set[str]
    failures: int = 0


class Attempt(NamedTuple):
    """An attempt to process a part of a batch."""

    keys: dict[str, None]
    """The part's keys, in their original order."""
    catch: Callable[..., AbstractContextManager[None]]
    """Must wrap the work. Optionally takes a function that turns a key into a name for the log."""
    timeout_seconds: float | None

    def limit(self) -> AbstractContextManager[None]:
        """Limit the time of a block that only uses the database."""
        seconds = self.timeout_seconds
        return contextlib.nullcontext() if seconds is None else time_limit(seconds)


class Failures:
    """The keys of the rows or groups at which one kind of work on one database has failed."""

    def __init__(
        self, queue: str, using: str, work: str, probe: Callable[[], None] | None = None
    ) -> None:
        self._queue = queue
        self._using = using
        self._work = work
        """Describes the work in the log message "Could not <work> <key>"."""
        self._probe = probe
        """Runs a query that only fails if the work would fail for every key."""
        self._records: dict[str, _Record] = {}
        self._is_database_slow = False
        """Whether a probe has failed since the last successful attempt."""

    def isolate(self, keys: Iterable[str], skipped: set[str]) -> Iterator[Attempt]:
        """Yield the attempts to make at a batch. Add the keys that don't succeed to `skipped`."""
        batch = self._plan(keys, skipped)
        while batch.parts:  # `_catch` adds the halves of a part that has failed.
            part = batch.parts.pop()
            if batch.failures >= MAX_FAILURES_PER_BATCH:
                skipped.update(part)
                continue
            record = batch.records.get(part[0])  # A key with a record is alone in its part.
            yield Attempt(
                keys=dict.fromkeys(part),
                catch=partial(self._catch, batch, part),
                timeout_seconds=self._get_timeout(record, is_retry=batch.failures > 0),
            )

    def _plan(self, keys: Iterable[str], skipped: set[str]) -> _Batch:
        """Put all healthy keys in one part, and each key whose retry is due in its own part."""
        now = time.monotonic()
        batch = _Batch(parts=[], records={}, skipped=skipped)
        healthy_keys = []
        for key in dict.fromkeys(keys):
            record = self._records.get(key)
            if record is None:
                healthy_keys.append(key)
            elif now < record.retry_at:
                skipped.add(key)
            else:
                batch.records[key] = record
                batch.parts.append([key])
        if healthy_keys:
            batch.parts.append(healthy_keys)  # The last part is tried first.
        return batch

    @contextlib.contextmanager
    def _catch(
        self, batch: _Batch, part: list[str], describe: Callable[[str], str] = str
    ) -> Iterator[None]:
        """If the block fails because of a key in `part`, split the part or postpone the key."""
        try:
            yield
        except (Error, WrongKeyType) as error:
            self._raise_if_general(error)
            batch.failures += 1
            if len(part) > 1:
                middle = len(part) // 2
                batch.parts.append(part[middle:])
                batch.parts.append(part[:middle])
            else:
                [key] = part
                batch.skipped.add(key)
                self._postpone(key, describe(key), error)
        else:
            self._is_database_slow = False
            if part[0] in batch.records:  # The key has recovered.
                self._records.pop(part[0], None)

    def _get_timeout(self, record: _Record | None, *, is_retry: bool) -> float | None:
        """Return an attempt's time limit, or None if only the usual query timeout applies."""
        if self._is_database_slow:  # With a short limit, no attempt might ever succeed.
            return None
        if record and record.failures % RETRIES_PER_FULL_TIMEOUT == 0:
            return None
        if record or is_retry:
            return RETRY_TIMEOUT_SECONDS
        return BATCH_TIMEOUT_SECONDS

    def _raise_if_general(self, error: Exception) -> None:
        """Raise an error again if it affects every key, so that splitting wouldn't help."""
        if is_about_group(error):
            return
        if isinstance(error, WrongKeyType):  # The whole shard uses the damaged Redis key.
            raise error
        if connections[self._using].in_atomic_block:  # The transaction must be rolled back.
            raise error
        discard_if_broken(self._using, error)
        # If queries that involve none of the keys fail too, the database itself is the cause.
        try:
            with time_limit(PROBE_TIMEOUT_SECONDS):
                queries.check_access(self._using)
                if self._probe:
                    self._probe()
        except Error:
            self._is_database_slow = True
            raise error from error.__cause__  # Keep the probe's error out of the traceback.

    def _postpone(self, key: str, name: str, error: Exception) -> None:
        """Record that a key has failed by itself, and schedule its next attempt."""
        now = time.monotonic()
        previous = self._records.get(key)
        earlier_failures = previous.failures if previous else 0
        backoff_seconds = 2 ** min(earlier_failures, 16) - 1  # 0, 1, 3, 7, …
        retry_at = now + min(MAX_BACKOFF_SECONDS, backoff_seconds)

        # Forget the keys that no batch has contained for a long time. Iterate over a copy, in case
        # another thread changes the records.
        records = {
            other_key: record
            for other_key, record in self._records.copy().items()
            if now < record.retry_at + FORGET_SECONDS
        }
        records[key] = _Record(earlier_failures + 1, retry_at)
        self._records = records

        # Log the first failure, and then each failure that had the full timeout.
        if earlier_failures % RETRIES_PER_FULL_TIMEOUT == 0:
            fields = {"action": "row_failed", "queue": self._queue, "database": self._using}
            text = "Could not %s %r; it will be retried, and the others continue: %s"
            log.warning(text, self._work, name, describe(error), extra=fields)
