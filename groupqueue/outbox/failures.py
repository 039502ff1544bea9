"""Keep a row or group that fails, or is slow, from delaying the others.

When a batch fails although the database works, its halves are tried until the cause is alone. That
one is then retried by itself, with a backoff.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from typing import NamedTuple

from django.db import Error, connections

from groupqueue.database.connection_recovery import discard_if_broken
from groupqueue.exceptions import WrongKeyType
from groupqueue.outbox import queries
from groupqueue.transport.deadlines import time_limit

log = logging.getLogger("groupqueue")

BATCH_TIMEOUT_SECONDS = 5.0
RETRY_TIMEOUT_SECONDS = 1.0
PROBE_TIMEOUT_SECONDS = 2.0
# A cause may be slow rather than stuck, so some of its retries have only the usual query timeout.
RETRIES_PER_FULL_TIMEOUT = 5
MAX_BACKOFF_SECONDS = 60.0
MAX_FAILURES_PER_BATCH = 20
FORGET_SECONDS = 600.0


def is_about_group(error: Exception) -> bool:
    """Return whether Redis rejected a call because of one group, rather than the whole shard."""
    name = error.key.partition("}:")[2] if isinstance(error, WrongKeyType) else ""
    return name.startswith(("q:", "dedup:"))


class _Record(NamedTuple):
    failures: int
    retry_at: float


class Attempt(NamedTuple):
    """A try at part of a batch."""

    keys: dict[str, None]
    """The part's keys, in their original order."""
    catch: Callable[..., AbstractContextManager[None]]
    """Wraps the try. It takes a function that describes the keys, if they aren't readable."""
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
        """`work` completes "Could not". `probe` raises an error that would affect every key."""
        self._queue, self._using, self._work, self._probe = queue, using, work, probe
        self._records: dict[str, _Record] = {}
        self._is_database_slow = False

    def isolate(self, keys: Iterable[str], skipped: set[str]) -> Iterator[Attempt]:
        """Yield the attempts to make at a batch. The keys that don't succeed join `skipped`."""
        now, batch, errors = time.monotonic(), dict.fromkeys(keys), list[Exception]()
        known = {key: record for key in batch if (record := self._records.get(key))}
        skipped.update(key for key, record in known.items() if now < record.retry_at)
        parts = [[key] for key, record in known.items() if now >= record.retry_at]
        parts.append([key for key in batch if key not in known])

        @contextlib.contextmanager
        def catch(describe: Callable[[str], str] = str) -> Iterator[None]:
            try:
                yield
            except (Error, WrongKeyType) as error:
                self._raise_if_general(error)
                errors.append(error)
                if half := len(part) // 2:
                    parts.extend((part[half:], part[:half]))
                else:
                    skipped.update(part)
                    self._postpone(part[0], describe(part[0]), error)
            else:
                self._is_database_slow = False
                if part[0] in known:
                    self._records.pop(part[0], None)

        while parts:
            part = parts.pop()
            if len(errors) >= MAX_FAILURES_PER_BATCH:
                skipped.update(part)
            elif part:
                timeout = self._get_timeout(known.get(part[0]), is_retry=bool(errors))
                yield Attempt(dict.fromkeys(part), catch, timeout)

    def _get_timeout(self, record: _Record | None, *, is_retry: bool) -> float | None:
        if self._is_database_slow or (record and not record.failures % RETRIES_PER_FULL_TIMEOUT):
            return None
        return RETRY_TIMEOUT_SECONDS if record or is_retry else BATCH_TIMEOUT_SECONDS

    def _raise_if_general(self, error: Exception) -> None:
        if is_about_group(error):
            return
        if isinstance(error, WrongKeyType) or connections[self._using].in_atomic_block:
            raise error
        discard_if_broken(self._using, error)
        try:
            with time_limit(PROBE_TIMEOUT_SECONDS):
                queries.check_access(self._using)
                if self._probe:
                    self._probe()
        except Error:
            self._is_database_slow = True
            raise error from error.__cause__

    def _postpone(self, key: str, name: str, error: Exception) -> None:
        now, count = time.monotonic(), self._records.get(key, _Record(0, 0)).failures
        delay = min(MAX_BACKOFF_SECONDS, 2 ** min(count, 16) - 1)
        self._records = {
            other: record
            for other, record in self._records.copy().items()
            if now < record.retry_at + FORGET_SECONDS
        } | {key: _Record(count + 1, now + delay)}
        if not count % RETRIES_PER_FULL_TIMEOUT:
            fields = {"action": "row_failed", "queue": self._queue, "database": self._using}
            text = "Could not %s %r; it will be retried, and the others continue: %s"
            log.warning(text, self._work, name, error, extra=fields)
