"""Publish a reproducible random mix of messages in database transactions."""

from __future__ import annotations

import random
import time
import zlib
from collections.abc import Iterable, Iterator
from typing import TypeVar

from django.db import Error, connection, transaction
from django.db.models import Exists, Max, OuterRef

from groupqueue import get_queue
from proof.commits.handler_faults import HANDLER_FAULTS
from proof.commits.message_kinds import GROUP_COUNTS, KINDS, Kind
from proof.commits.models import Effect, Publication
from proof.commits.oracle import DECLINED, EXPECTED_REASONS, RATE_BURST, RATE_PER_SECOND, WITHDRAWN
from proof.commits.state import CONFIG, PUBLISHING_PAUSED, record
from proof.soak.config import StopSignal

T = TypeVar("T")

GROUPS_PER_FAMILY = 32
HANDLER_FAULT_SHARE = 0.08
ROLLBACK_SHARE = 0.08
REJECT_SHARE = 0.25
DECLINE_SHARE = 0.5
MAX_BACKLOG = 300
# Only recent messages are counted, so that the query doesn't slow down during a long run.
BACKLOG_WINDOW = 3000
LIMITED_GROUPS = [f"limited-{number}" for number in range(GROUP_COUNTS["limited"])]


def shuffle_forever(items: Iterable[T], rng: random.Random) -> Iterator[T]:
    """Yield the items in endless shuffled cycles, so that even a short run covers them all."""
    deck = list(items)
    while True:
        yield from rng.sample(deck, len(deck))


def count_backlog() -> int:
    """Return the number of recently published messages that still have to be handled."""
    newest = Publication.objects.aggregate(newest=Max("number", default=0))["newest"]
    recent = {"number__gt": newest - BACKLOG_WINDOW}
    effects = Effect.objects.filter(number=OuterRef("number"), **recent)
    unhandled = Publication.objects.filter(~Exists(effects), coalesces=False, **recent)
    return unhandled.exclude(defect__in=[*EXPECTED_REASONS, WITHDRAWN, DECLINED]).count()


def set_rates() -> None:
    """Set the rate limits of the groups that have one."""
    for group in LIMITED_GROUPS:
        get_queue().set_rate(f"{RATE_PER_SECOND}/s:{RATE_BURST}", group=group)


class Publisher:
    """Publishes messages at the configured rate, slowing down if the workers fall behind."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._kinds = shuffle_forever(KINDS, rng)
        self._handler_faults = shuffle_forever(HANDLER_FAULTS, rng)

    def run(self, stop_signal: StopSignal) -> None:
        """Publish messages until SIGTERM is received."""
        pause_seconds = 0.0
        while not stop_signal.wait(pause_seconds):
            pause_seconds = 0.1
            try:
                if not PUBLISHING_PAUSED.exists() and count_backlog() < MAX_BACKLOG:
                    started = time.monotonic()
                    count = self._publish_transaction()
                    pause_seconds = started + count / CONFIG.rate - time.monotonic()
            except Error:
                connection.close()

    def _publish_transaction(self) -> int:
        rng, count = self._rng, 0
        kinds = [next(self._kinds) for _ in range(rng.randint(1, 3))]
        groups = [self._choose_group(kind.family) for kind in kinds]
        with transaction.atomic():
            lock_groups(groups)
            for kind, group in zip(kinds, groups, strict=True):
                delay = rng.choice(kind.delays)
                with transaction.atomic():
                    for index in range(rng.randint(1, 5)):
                        self._publish_message(kind, group, delay, is_first=index == 0)
                        count += 1
                    self._maybe_roll_back("savepoint")
            self._maybe_roll_back("transaction")
        return count

    def _choose_group(self, family: str) -> str:
        # Some groups are always busy; others drain between messages.
        count = GROUP_COUNTS.get(family, GROUPS_PER_FAMILY)
        return f"{family}-{int(count * self._rng.random() ** 1.5)}"

    def _publish_message(self, kind: Kind, group: str, delay: float, *, is_first: bool) -> None:
        if kind.has_rejects and not is_first and self._rng.random() < REJECT_SHARE:
            kind.publish(group, delay=delay, defect="reject")
        elif kind.has_declines and self._rng.random() < DECLINE_SHARE:
            kind.publish(group, delay=delay, defect=DECLINED)
        else:
            fault = next(self._handler_faults) if self._rng.random() < HANDLER_FAULT_SHARE else ""
            kind.publish(group, delay=delay, fault=fault)

    def _maybe_roll_back(self, scope: str) -> None:
        if self._rng.random() < ROLLBACK_SHARE:
            transaction.set_rollback(True)
            record(f"rollbacks.{scope}")


def lock_groups(groups: Iterable[str]) -> None:
    """Lock the groups until the current transaction ends.

    The outbox doesn't guarantee the order of messages from concurrent transactions.
    """
    with connection.cursor() as cursor:
        for group in sorted(groups):
            cursor.execute("SELECT pg_advisory_xact_lock(%s)", [zlib.crc32(group.encode())])
