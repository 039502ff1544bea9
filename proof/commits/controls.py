"""Pause groups, stop the queue and set rate limits, and record when these controls must hold."""

from __future__ import annotations

import contextlib
import itertools
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from functools import partial

from django.db import Error, connection, transaction
from django.db.models import QuerySet

from groupqueue import get_queue
from groupqueue.exceptions import GroupQueueError
from groupqueue.outbox import models
from proof.commits.faults import SETUP_SECONDS
from proof.commits.message_kinds import CONTROLLED, Kind
from proof.commits.models import Publication
from proof.commits.oracle import PAUSED
from proof.commits.state import (
    CONFIG,
    PUBLISHING_PAUSED,
    get_resume_flag,
    lock_stops,
    record,
    record_crash,
    seeded_random,
    wait_for,
)
from proof.commits.workload import BACKLOG_WINDOW, LIMITED_GROUPS, lock_groups

WATCH_SECONDS = 0.5
MAX_PAUSE_SECONDS = 15.0
PAUSE, RATE, STOP = b"P", b"R", b"S"
"""The first byte of the name of a control's copy in the database."""

_group_numbers = itertools.count()


class NotInForce(Exception):
    """A control or its messages didn't reach the database in time, so nothing is guaranteed."""


class Periodic(threading.Thread, ABC):
    """Repeats `step` until it is stopped, ignoring the errors that faults cause."""

    def __init__(self) -> None:
        super().__init__(name=type(self).__name__, daemon=True)
        self._stopping = threading.Event()

    @record_crash()
    def run(self) -> None:
        while not self._stopping.wait(WATCH_SECONDS):
            try:
                self.step()
            except (Error, GroupQueueError, NotInForce):
                connection.close()
        connection.close()

    @abstractmethod
    def step(self) -> None:
        """Do one round of work."""

    def stop(self) -> None:
        """Stop once the current step has finished."""
        self._stopping.set()
        if self.is_alive():
            self.join()


class Pauser(Periodic):
    """Keeps one group after another paused, across whichever faults occur."""

    def __init__(self) -> None:
        super().__init__()
        self._rng = seeded_random("pauser")

    def step(self) -> None:
        if not PUBLISHING_PAUSED.exists():
            with paused_group():
                self._stopping.wait(self._rng.uniform(1, MAX_PAUSE_SECONDS))


class RateWatcher(Periodic):
    """Records which rate limits Redis has, and which rate-limited messages have been kept."""

    def step(self) -> None:
        started, missing = time.time(), find_missing_rates()
        present = [group for group in LIMITED_GROUPS if group not in missing]
        record("rates_seen", groups=present, start=started, end=time.time())
        if CONFIG.is_durable:
            record_kept_limited()


@contextlib.contextmanager
def paused_group() -> Iterator[str]:
    """Yield a new group whose kept messages must not be claimed during the block."""
    group, requested_at = f"{PAUSED}-{next(_group_numbers)}", time.time()
    try:
        get_queue().pause(group)
        _wait_for_copies({PAUSE + group.encode()})
        ids = publish_and_keep(CONTROLLED, group, 2)
        with _record_hold("pause", ids, requested_at, partial(_is_paused, group)):
            yield group
    finally:
        get_resume_flag(group).touch()


@contextlib.contextmanager
def stopped_queue(groups: list[tuple[Kind, str, int]]) -> Iterator[None]:
    """Stop the queue and publish to groups. No kept message may be claimed during the block."""
    queue = get_queue()
    with lock_stops(wait=True):
        # The copy of an earlier stop could be mistaken for this one's, just before it is deleted.
        if not wait_for(lambda: not queue.start() and not list_copies(STOP), SETUP_SECONDS):
            raise NotInForce
        requested_at = time.time()
        queue.stop()
        _wait_for_copies({STOP + b"%d" % shard for shard in range(queue.shards.layout.in_use)})
        for kind, group, count in groups:
            publish_and_keep(kind, group, count)
        record_kept_limited()
        with _record_hold("stop", _list_kept(Publication.objects.all()), requested_at):
            yield


def publish_and_keep(kind: Kind, group: str, count: int) -> list[str]:
    """Publish messages in one transaction, wait until they are kept, and return their ids."""
    with transaction.atomic():
        lock_groups([group])
        ids = [kind.publish(group) for _ in range(count)]
    pending = models.OutgoingMessage.objects.filter(message_id__in=ids)
    if not wait_for(lambda: not pending.exists(), SETUP_SECONDS):
        raise NotInForce
    return ids


def record_kept_limited() -> None:
    if ids := _list_kept(Publication.objects.filter(group__in=LIMITED_GROUPS)):
        _flush_wal()
        record("kept", ids=ids, at=time.time())


def find_missing_rates() -> list[str]:
    """Return the groups whose rate limits Redis doesn't have."""
    return [group for group in LIMITED_GROUPS if not get_queue().explain(group).group.rate]


def list_copies(*kinds: bytes) -> set[bytes]:
    """Return the names of the controls of some kinds that the relay has copied."""
    names = map(bytes, models.QueueState.objects.values_list("name", flat=True))
    return {name for name in names if name.startswith(kinds)}


def wait_for_copied_rates(seconds: float) -> None:
    _wait_for_copies({RATE + group.encode() for group in LIMITED_GROUPS}, seconds)


def _wait_for_copies(names: set[bytes], seconds: float = SETUP_SECONDS) -> None:
    if not wait_for(lambda: names <= list_copies(PAUSE, RATE, STOP), seconds):
        raise NotInForce(f"the relay did not copy all of {sorted(names)}")
    _flush_wal()


@contextlib.contextmanager
def _record_hold(
    control: str, ids: list[str], requested_at: float, is_in_redis: Callable[[], bool] | None = None
) -> Iterator[None]:
    _flush_wal()
    times = {"requested_at": requested_at, "start": time.time()}
    try:
        # If a loss has removed the control meanwhile, the messages may run until it is back.
        if is_in_redis and wait_for(is_in_redis, SETUP_SECONDS):
            times["seen_at"] = time.time()
        yield
    finally:
        record("held", control=control, message_ids=ids, end=time.time(), **times)


def _is_paused(group: str) -> bool:
    return get_queue().explain(group).group.state == "paused"


def _list_kept(publications: QuerySet[Publication]) -> list[str]:
    recent = publications.order_by("-number").values("message_id")[:BACKLOG_WINDOW]
    kept = models.KeptMessage.objects.filter(message_id__in=recent)
    return list(kept.values_list("message_id", flat=True))


def _flush_wal() -> None:
    """Commit synchronously, so that no crash can undo the commits that have been observed."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_logical_emit_message(true, 'proof', '')")
