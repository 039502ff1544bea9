"""Ask all Sentinels for a primary, and follow the one that reports the highest epoch.

redis-py asks one Sentinel at a time and accepts the first reply, although a Sentinel that is cut
off from the others keeps reporting the former primary. It also asks only when it connects.

Each query runs in its own thread. The methods that wait for replies yield delays instead of
sleeping, so that sync and async connections can share one monitor per process.
"""

from __future__ import annotations

import asyncio
import contextvars
import copy
import math
import threading
import time
import weakref
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import Any, NamedTuple

import redis.asyncio
from redis.sentinel import MasterNotFoundError

from groupqueue.common import fork_safety
from groupqueue.common.service_threads import try_start
from groupqueue.common.trace_suppression import suppress_tracing
from groupqueue.transport.deadlines import limit_timeout
from groupqueue.transport.error_translation import CommandNotExecuted
from groupqueue.transport.redaction import redact_error

# While connections are in use, the Sentinels are polled in the background. A call only waits for
# them if their replies are older than MAX_AGE_SECONDS, as they are after an idle period.
POLL_SECONDS = 1.0
MAX_AGE_SECONDS = 1.5
# How long to wait for a Sentinel whose previous query timed out.
SHORT_WAIT_SECONDS = 0.25
# A query that outlasts all socket timeouts, for example in a DNS lookup, is replaced.
ABANDON_SECONDS = 30.0
# The minimum time for which an unreachable Sentinel's epoch overrules lower ones.
EPOCH_MEMORY_SECONDS = 30.0
MIN_DELAY_SECONDS, MAX_DELAY_SECONDS = 0.0005, 0.02

State = dict[str, Any]
"""A primary's entry in the reply to SENTINEL MASTERS."""

_monitors: weakref.WeakValueDictionary[Hashable, SentinelMonitor] = weakref.WeakValueDictionary()


class SentinelMonitor:
    """Tracks what the Sentinels report about one primary."""

    def __init__(self, name: str, clients: Sequence[Any], clone: Callable[[Any], Any]) -> None:
        """Prepare to query Sentinels, through the clients that `clone` returns."""
        self._name = name
        self._clone = clone
        self._sentinels = [_Sentinel(clone(client)) for client in clients]
        self._majority = len(clients) // 2 + 1
        self._lock = threading.Lock()
        self._polled_at = -math.inf
        self.primary: tuple[str, int] | None = None
        """The address that was reported with the highest epoch."""

    @property
    def is_due(self) -> bool:
        """Whether `poll()` must be called before an open connection is used."""
        return time.monotonic() - self._polled_at >= POLL_SECONDS

    def poll(self, seconds: float) -> Iterator[float]:
        """Start new queries, and wait for up to `seconds` unless the last replies are recent."""
        now = time.monotonic()
        self._ask(now - POLL_SECONDS / 2)
        yield from self.wait(now - MAX_AGE_SECONDS, seconds)
        self._polled_at = time.monotonic()

    def wait(self, since: float, seconds: float, *, for_all: bool = False) -> Iterator[float]:
        """Wait for up to `seconds` until a majority has replied to queries sent after `since`.

        A failover needs a majority, so at least one of those Sentinels has taken part in it.
        """
        deadline, delay = time.monotonic() + limit_timeout(seconds), MIN_DELAY_SECONDS
        while for_all or len(self._get_reports(since)) < self._majority:
            self._ask(since)
            if time.monotonic() >= deadline or not any(
                sentinel.is_awaited(since, seconds) for sentinel in self._sentinels
            ):
                return
            yield delay
            delay = min(delay * 1.5, MAX_DELAY_SECONDS)

    def get_states(self, since: float) -> list[State]:
        """Return the states of the current primary, preferably from queries sent after `since`.

        Raises:
            MasterNotFoundError: If none of those queries has succeeded.
        """
        with self._lock:
            recent, known = self._get_reports(since), self._get_reports(-math.inf)
            primary = self.primary
        if not recent:
            errors = "; ".join(
                f"Sentinel {sentinel.address}: {sentinel.error or 'no reply'}"
                for sentinel in self._sentinels
            )
            raise MasterNotFoundError(f"No master found for {self._name!r} ({errors})")
        return [report.state for report in recent if report.address == primary] or [
            report.state for report in known if report.address == primary
        ]

    def has_replica(self, seconds: float) -> bool:
        """Return whether any Sentinel reports a replica, even a disconnected one.

        Raises:
            CommandNotExecuted: If no Sentinel responds within `seconds`.
        """
        if not (reports := self._read_all(seconds)):
            raise CommandNotExecuted(f"no Sentinel reported the replicas of {self._name!r}")
        return any(int(report.state["num-slaves"]) for report in reports)

    def stable_epoch(self, seconds: float) -> int | None:
        """Return the failover epoch, or None if a failover may be in progress."""
        reports = self._read_all(seconds)  # Only the Sentinel that leads a failover reports it.
        if any("failover_in_progress" in report.state["flags"] for report in reports):
            return None
        epochs = {report.epoch for report in reports}
        return epochs.pop() if len(epochs) == 1 else None

    def close_idle(self) -> None:
        """Close the connections that no query is using."""
        for sentinel in self._sentinels:
            if isinstance(sentinel.client, redis.Redis):
                sentinel.client.connection_pool.disconnect(inuse_connections=False)

    def reset_after_fork(self) -> None:
        """Replace the parent's connections, lock and queries, but keep the known epochs."""
        self._lock = threading.Lock()
        self._polled_at = -math.inf
        for sentinel in self._sentinels:
            sentinel.client, sentinel.is_pending = self._clone(sentinel.client), False
            sentinel.asked_at = -math.inf

    def _read_all(self, seconds: float) -> list[_Report]:
        since = time.monotonic()
        for delay in self.wait(since, seconds, for_all=True):
            time.sleep(delay)
        return self._get_reports(since)

    def _get_reports(self, since: float) -> list[_Report]:
        reports = (sentinel.report for sentinel in self._sentinels)
        return [report for report in reports if report and report.asked_at >= since]

    def _ask(self, since: float) -> None:
        """Query the Sentinels that haven't been asked after `since`."""
        fork_safety.check()
        for sentinel in self._sentinels:
            now = time.monotonic()
            if sentinel.asked_at >= (now - ABANDON_SECONDS if sentinel.is_pending else since):
                continue
            sentinel.asked_at, sentinel.is_pending = now, True
            # An empty context, so that the caller's deadline doesn't apply to the query.
            run, arguments = contextvars.Context().run, (self._query, sentinel, now)
            if not try_start(
                threading.Thread(None, run, "groupqueue-sentinel", arguments, daemon=True)
            ):
                self._query(sentinel, now)

    @suppress_tracing()
    def _query(self, sentinel: _Sentinel, asked_at: float) -> None:
        report, error, is_unreachable = None, "", False
        try:
            if state := _read_primaries(sentinel.client).get(self._name):
                address = (state["ip"], int(state["port"]))
                report = _Report(int(state["config-epoch"]), address, state, asked_at)
            else:
                error = "it doesn't monitor this name"
        except Exception as failure:
            error, is_unreachable = redact_error(failure) or type(failure).__name__, True
        with self._lock:
            if sentinel.asked_at != asked_at:
                return
            sentinel.error = error
            self._update_primary(sentinel, sentinel.report if is_unreachable else report)
            now = time.monotonic()
            sentinel.is_silent = is_unreachable and now - asked_at > SHORT_WAIT_SECONDS
            if error:
                sentinel.failed_at = now
            sentinel.is_pending = False

    def _update_primary(self, source: _Sentinel, report: _Report | None) -> None:
        """Store a Sentinel's report, and choose the primary from the last report of each one."""
        reports = {sentinel: sentinel.report for sentinel in self._sentinels} | {source: report}
        valid = {
            sentinel: last
            for sentinel, last in reports.items()
            if last and not (sentinel.error and self._is_obsolete(last))
        }
        if valid:
            epoch = max(last.epoch for last in valid.values())
            # Sentinels that were rebuilt at different times can disagree within an epoch.
            # The leader of a failover reports the new epoch with the old address until it is done.
            current = [sentinel for sentinel in valid if valid[sentinel].epoch == epoch]
            settled = [s for s in current if "failover_in_progress" not in valid[s].state["flags"]]
            voters = sorted(settled or current, key=lambda sentinel: bool(sentinel.error))
            votes = Counter(valid[sentinel].address for sentinel in voters)
            self.primary = votes.most_common(1)[0][0]
            for sentinel, last in valid.items():
                sentinel.highest_epoch = min(max(sentinel.highest_epoch, last.epoch), epoch)
        for sentinel in self._sentinels:  # Last, because waiting calls read these without the lock.
            sentinel.report = valid.get(sentinel)

    def _is_obsolete(self, report: _Report) -> bool:
        """Return whether an unreachable Sentinel's last report has been superseded.

        A Sentinel's epoch only decreases if it has been rebuilt. A minority that has never reported
        the higher epoch is merely out of date, however long it takes.
        """
        later = [
            (sentinel.highest_epoch, last.epoch)
            for sentinel in self._sentinels
            if (last := sentinel.report) and last.asked_at > report.asked_at + EPOCH_MEMORY_SECONDS
        ]
        return len(later) >= self._majority or any(
            highest >= report.epoch > current for highest, current in later
        )


def attach_monitor(pool: Any, clone: Callable[[Any], Any]) -> None:
    """Make a pool find its primary through the process's monitor for its Sentinels.

    The pool must have its own `sentinel_manager`, which is modified.
    """
    manager, name = pool.sentinel_manager, pool.service_name
    key = (name, frozenset(map(_identify, manager.sentinels)))
    monitor = _monitors.get(key) or _monitors.setdefault(
        key, SentinelMonitor(name, manager.sentinels, clone)
    )
    original = copy.copy(manager)
    vars(original).pop("discover_master", None)
    seconds = pool.connection_kwargs["socket_connect_timeout"]

    def get_address(since: float) -> Any:
        # The manager's own method applies `min_other_sentinels`, `force_master_ip` and any
        # address mapping in a subclass.
        view = copy.copy(original)
        view.sentinels = [_Reply(name, state, original) for state in monitor.get_states(since)]
        return view.discover_master(name)

    def discover(_: str) -> Any:
        since = time.monotonic()
        for delay in monitor.wait(since, seconds):
            time.sleep(delay)
        return get_address(since)

    async def discover_async(_: str) -> Any:
        since = time.monotonic()
        for delay in monitor.wait(since, seconds):
            await asyncio.sleep(delay)
        return await get_address(since)

    is_async = isinstance(pool, redis.asyncio.ConnectionPool)
    manager.discover_master = discover_async if is_async else discover
    manager.groupqueue_monitor = monitor


def get_monitor(owner: Any) -> SentinelMonitor | None:
    """Return the monitor of a cloned client or of its connection, or None without Sentinel."""
    if (pool := getattr(owner, "connection_pool", None)) is None:
        return None
    return getattr(getattr(pool, "sentinel_manager", None), "groupqueue_monitor", None)


class _Report(NamedTuple):
    epoch: int
    address: tuple[str, int]
    state: State
    asked_at: float


class _Sentinel:
    """A Sentinel's client, its latest query and its last successful reply."""

    def __init__(self, client: Any) -> None:
        self.client = client
        options = client.get_connection_kwargs()
        self.address = options.get("path") or f"{options.get('host')}:{options.get('port')}"
        self.asked_at = self.failed_at = -math.inf
        self.is_pending = self.is_silent = False
        self.error = ""
        self.report: _Report | None = None
        self.highest_epoch = 0

    def is_awaited(self, since: float, seconds: float) -> bool:
        """Return whether a result that is newer than `since` can still be expected in time."""
        if self.failed_at >= since or (self.report and self.report.asked_at >= since):
            return False
        limit = min(seconds, SHORT_WAIT_SECONDS) if self.is_silent else seconds
        return time.monotonic() < self.asked_at + limit


class _Reply:
    """Stands in for a Sentinel's client, and repeats a reply that has already been received."""

    def __init__(self, name: str, state: State, manager: Any) -> None:
        self._primaries = {name: state}
        self._client = manager.sentinels[0]

    def sentinel_masters(self) -> Any:
        if isinstance(self._client, redis.asyncio.Redis):
            return asyncio.sleep(0, self._primaries)
        return self._primaries

    def __getattr__(self, name: str) -> Any:
        return getattr(self._client, name)


def _read_primaries(client: Any) -> Any:
    if isinstance(client, redis.Redis):
        return client.sentinel_masters()

    async def read() -> Any:
        try:
            return await client.sentinel_masters()
        finally:
            await client.connection_pool.disconnect()

    return asyncio.run(read())


def _identify(client: Any) -> Hashable:
    """Return the address and credentials of a Sentinel's client."""
    return frozenset(
        (name, str(value))
        for name, value in client.get_connection_kwargs().items()
        if value and name.startswith(("host", "port", "path", "username", "password", "ssl_"))
    )


@fork_safety.after_fork
def _reset_after_fork() -> None:
    for monitor in list(_monitors.values()):
        monitor.reset_after_fork()
