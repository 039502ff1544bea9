"""List and search runs: history entries, with the arguments from their tasks' stored results."""

from __future__ import annotations

import datetime
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

from django.utils.translation import gettext as _

from groupqueue import conf
from groupqueue.common.time_formats import format_time
from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.display_names import TASK_TOPICS
from groupqueue.core.inspection.history_scan import HistoryFilter, HistoryScan, ScannedEntry
from groupqueue.core.inspection.stored_messages import StoredMessage, decode_body
from groupqueue.core.message_history import History, HistoryEntry, RawEntry
from groupqueue.exceptions import ServerUnavailable
from groupqueue.queues import PartialQueue
from groupqueue.reports.payload_matching import PayloadMatcher

MAX_CALLS = 100
"""The limit for reading the history of each shard. A call reads about 400 kB."""
MAX_SECONDS = 5.0
BODIES_PER_CALL = 400

_NO_BODY = b""
"""The body of a run that has no stored result, or whose arguments aren't needed."""


@dataclass(frozen=True, slots=True)
class Run:
    """A finished task or message."""

    entry: HistoryEntry
    message: StoredMessage | None
    """A task's unredacted message, if it was requested and its result is still stored."""
    excerpt: str = ""
    """The part of the visible arguments around the search text."""

    @property
    def is_task(self) -> bool:
        """Whether the run is known to be that of a task."""
        return self.message is not None or self.entry.topic in TASK_TOPICS

    @property
    def has_expired_arguments(self) -> bool:
        """Whether a task's result is gone. A superseded call never has a result of its own."""
        return self.is_task and self.message is None and self.entry.outcome != "superseded"


@dataclass(slots=True, kw_only=True)
class SearchCounts:
    """How many runs were searched for a text, and why the others couldn't be."""

    searched: int = 0
    expired: int = 0
    hidden: int = 0
    not_kept: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class RunPage:
    """The runs that one request found, newest first, and what it covered."""

    runs: tuple[Run, ...] = ()
    cursor: str = ""
    """Continues with older runs. Empty if there are none."""
    reached: datetime.datetime | None = None
    """How far back the request got, if it has a cursor."""
    recorded_since: datetime.datetime | None = None
    counts: SearchCounts = field(default_factory=SearchCounts)
    is_enabled: bool = True
    is_continued: bool = False
    is_partial: bool = False
    """Whether runs may be missing, because a shard is unavailable or groups are being moved."""

    @property
    def is_complete(self) -> bool:
        """Whether the history was read to its end."""
        return self.is_enabled and not self.cursor and not self.is_partial

    def to_history(self) -> History:
        """Return the runs without their arguments."""
        entries = tuple(run.entry for run in self.runs)
        return History(entries, self.recorded_since, self.is_complete)


def find_runs(
    queue: PartialQueue,
    selection: HistoryFilter,
    *,
    limit: int,
    text: str = "",
    is_exact: bool = False,
    cursor: str = "",
    with_arguments: bool = False,
    max_calls: int | None = None,
) -> RunPage:
    """Read runs until `limit` of them match or the limits of one request are reached.

    Args:
        queue: The queue. Unavailable shards are added to its `skipped`.
        selection: Selects runs by name, outcome and time.
        limit: The maximum number of runs to return.
        text: Only return tasks whose visible arguments contain this text.
        is_exact: Whether the text must be a whole value.
        cursor: The cursor of the previous page.
        with_arguments: Whether to read the tasks' messages even without a `text`.
        max_calls: Replaces MAX_CALLS.

    Raises:
        InvalidArgument: If the text or the cursor is invalid, or payloads can't be searched.
    """
    limits = conf.get_config(queue.name).history
    if limits is None:
        return RunPage(is_enabled=False)
    matcher = PayloadMatcher(queue.name, text, is_exact=is_exact) if text else None
    scan = HistoryScan(
        queue.shards,
        limits,
        selection,
        queue.skipped,
        cursor=cursor,
        max_calls=max_calls or MAX_CALLS,
    )
    search = _Search(queue, matcher, limit, with_arguments=with_arguments or bool(text))
    queue.run(search.run(scan))
    return RunPage(
        runs=tuple(search.runs.values()),
        cursor=scan.cursor,
        reached=scan.reached,
        recorded_since=scan.recorded_since,
        counts=search.counts,
        is_continued=bool(cursor),
        is_partial=bool(queue.skipped) or queue.shards.layout.is_changing,
    )


def read_runs(queue: PartialQueue, entries: Sequence[HistoryEntry]) -> list[Run]:
    """Return history entries as runs, with the messages of the tasks whose results are stored."""
    tasks = [entry for entry in entries if _may_be_task(entry)]

    def read(prefix: str, indexes: list[int]) -> Flow[Sequence[bytes]]:
        ids = [tasks[index].id for index in indexes]
        bodies: list[bytes] = []
        while unread := ids[len(bodies) :]:  # Large replies are truncated.
            bodies += yield calls.history.read_bodies(prefix, unread)
        return bodies

    codec = conf.get_config(queue.name).codec
    messages = {}
    if tasks:
        with suppress(ServerUnavailable):  # The caller can still list the runs.
            bodies = queue.run(queue.shards.run_for_groups([task.group for task in tasks], read))
            messages = {
                task.id: decode_body(task.id, 0, body, codec)
                for task, body in zip(tasks, bodies, strict=True)
                if body
            }
    return [Run(entry, messages.get(entry.id)) for entry in entries]


def describe_no_runs(queue: str, page: RunPage) -> str:
    """Explain an empty page. Only say that no run matches if every run was searched."""
    if not page.is_enabled:
        text = _("Runs aren't recorded. Set GROUPQUEUE[%r]['HISTORY'] to list and search them.")
        return text % queue
    if page.is_continued or not page.is_complete:
        return _("No matching runs in this part of the history.")
    if page.counts.expired or page.counts.hidden or page.counts.not_kept:
        return _("No matches among the runs whose arguments could be searched.")
    return _("No matching runs are recorded.")


def describe_coverage(page: RunPage) -> Iterator[str]:
    """Yield sentences that say which runs a page covers."""
    if page.reached:
        yield _("This page covers runs back to %s.") % format_time(page.reached)
    if page.recorded_since:
        yield _("The history goes back to %s.") % format_time(page.recorded_since)
    if page.is_partial:
        yield _("Runs may be missing, because a shard is unavailable or is being resharded.")
    if page.counts.searched:
        yield _("Runs whose arguments were searched: %s.") % f"{page.counts.searched:,}"
    if unsearched := " ".join(describe_unsearched(page)):
        yield _("The following weren't searched.") + " " + unsearched


def describe_unsearched(page: RunPage) -> Iterator[str]:
    """Yield sentences that count the runs whose arguments couldn't be searched."""
    for count, text in (
        (page.counts.expired, _("Runs whose arguments have expired: %s.")),
        (page.counts.hidden, _("Runs whose arguments are hidden or unreadable: %s.")),
        (
            page.counts.not_kept,
            _("Finished messages and superseded calls, which keep no payload: %s."),
        ),
    ):
        if count:
            yield text % f"{count:,}"


def _may_be_task(entry: HistoryEntry) -> bool:
    # With a custom codec, the entry of a task that never ran has no topic.
    return entry.topic in TASK_TOPICS or not entry.topic


class _Search:
    """Collects one page of runs from a scan of the history."""

    def __init__(
        self,
        queue: PartialQueue,
        matcher: PayloadMatcher | None,
        limit: int,
        *,
        with_arguments: bool,
    ) -> None:
        self._queue = queue
        self._codec = conf.get_config(queue.name).codec
        self._matcher = matcher
        self._limit = limit
        self._with_arguments = with_arguments
        # Keyed by the stored entry, because resharding can leave duplicates of an entry.
        self.runs: dict[RawEntry, Run] = {}
        self.counts = SearchCounts()

    def run(self, scan: HistoryScan) -> Flow[None]:
        """Add runs until the page is full, the scan ends or MAX_SECONDS have passed."""
        deadline = time.monotonic() + MAX_SECONDS
        yield from scan.start()
        while len(self.runs) < self._limit:
            # Without a search text, every entry matches, so take only as many as the page lacks.
            count = BODIES_PER_CALL if self._matcher else self._limit - len(self.runs)
            batch = yield from scan.take(count)
            bodies = yield from self._read_bodies(batch)
            for index, item in enumerate(batch):
                is_body_unread = index not in bodies
                is_page_full = len(self.runs) == self._limit
                if is_body_unread or is_page_full:
                    scan.put_back(batch[index:])  # The next batch or page starts here.
                    break
                self._add_if_matching(item, bodies[index])
            if not batch or time.monotonic() >= deadline:
                break

    def _read_bodies(self, batch: Sequence[ScannedEntry]) -> Flow[dict[int, bytes]]:
        """Return the bodies by index in the batch, omitting those that couldn't be read yet."""
        bodies = {}
        indexes_by_shard = defaultdict(list)
        for index, item in enumerate(batch):
            if self._with_arguments and _may_be_task(item.entry):
                indexes_by_shard[item.shard].append(index)
            else:
                bodies[index] = _NO_BODY
        for shard, indexes in indexes_by_shard.items():
            ids = [batch[index].entry.id for index in indexes]
            reply = yield from self._read_shard(shard, ids)
            bodies.update(zip(indexes, reply, strict=False))  # Large replies are truncated.
        return bodies

    def _read_shard(self, shard: int, ids: list[str]) -> Flow[Sequence[bytes]]:
        """Read bodies from one shard. Skip an unavailable shard, unless it is the last one left."""
        read = partial(calls.history.read_bodies, message_ids=ids)
        try:
            return (yield from self._queue.shards.at(shard, read))
        except ServerUnavailable as error:
            self._queue.skipped[shard] = error
            if len(self._queue.skipped) >= self._queue.shards.layout.in_use:
                raise
            return []

    def _add_if_matching(self, item: ScannedEntry, body: bytes) -> None:
        if body and self._matcher and self._matcher.rules_out(body):
            self.counts.searched += 1
            return
        message = decode_body(item.entry.id, 0, body, self._codec) if body else None
        run = Run(item.entry, message)
        if self._matcher is None:
            self.runs[item.raw] = run
            return
        if message is None:
            if run.has_expired_arguments:
                self.counts.expired += 1
            else:
                self.counts.not_kept += 1
            return
        excerpt = self._matcher.find(message)
        if excerpt is None:  # The arguments are hidden or corrupt.
            self.counts.hidden += 1
            return
        self.counts.searched += 1
        if excerpt:  # It is empty if the arguments don't contain the text.
            self.runs[item.raw] = Run(item.entry, message, excerpt)
