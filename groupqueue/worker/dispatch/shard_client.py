"""How does a worker talk to one shard of a queue: turns, lost replies, hints, outages?"""

from __future__ import annotations

import copy
import logging
import random
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Literal, NamedTuple

from groupqueue import signals
from groupqueue.conf import QueueConfig
from groupqueue.core import calls
from groupqueue.core.calls import Preference, Settled, Settlement, Turned
from groupqueue.exceptions import GroupQueueError, ServerUnavailable
from groupqueue.handlers import largest_batch
from groupqueue.transport.redis import RedisTransport
from groupqueue.worker.dispatch.shard_assignment import ShardAssignment
from groupqueue.worker.in_flight import InFlight
from groupqueue.worker.leases import LeaseRenewer, mark_lost
from groupqueue.worker.logs import OutageLogger
from groupqueue.worker.metrics import HandlerMetrics
from groupqueue.worker.options import ClaimShares

log = logging.getLogger("groupqueue.worker")

# An idle worker looks for itself this often, whatever hints say.
MAX_IDLE_SECONDS = 2.0
# A worker that leaves low tiers alone would take hints that are not for it, so it looks this often.
POLL_SECONDS = 0.05
# With more shards to watch than this, it looks at each less often.
MOST_POLLED = 4
Claim = Callable[[], InFlight]
"""A lease that has only been claimed: decodes it."""


class Demand(NamedTuple):
    """What a turn may claim."""

    groups: int
    free_threads: int
    """How many groups can be begun at once. Beyond these, other workers that wait have a share."""
    messages_left: int | None
    """How many messages may be claimed in all; None for any number."""
    is_stopping: Callable[[], bool]
    """Asked before a further message of a lease is begun."""


FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS = 0.1, 5.0


class ShardClient:
    """Settles to and claims from one shard of a queue; used by one thread, the pump's."""

    def __init__(
        self,
        config: QueueConfig,
        transport: RedisTransport,
        renewer: LeaseRenewer,
        *,
        worker_id: str,
        shares: ClaimShares,
        visibility_seconds: float,
        metrics: HandlerMetrics,
        batch: int | None = None,
        shard: int = 0,
    ) -> None:
        self.config = config
        self.shard = shard
        self.assignment = ShardAssignment(1)
        """Shared by the shards of the queue; their Round sets it."""
        self.asked_at = 0.0
        """When a turn last wanted to claim, monotonic."""
        self.is_behind = False
        """Whether the last turn left due groups behind."""
        self.is_listening = False
        """Whether a WakeupListener waits."""
        self.transport = transport
        self.finished: list[InFlight] = []
        """Handled messages whose settlement has not been answered yet."""
        self.next_due = 0.0
        """When it is worth claiming again, monotonic; 0 means now."""
        self.paused_until = 0.0
        """When Redis is worth asking again after an error, monotonic."""
        self.is_away = False
        """Whether Redis did not answer a turn; only a Recovery brings the shard back."""
        self.is_reached = False
        """Whether the server has answered the last turn."""
        self.is_exhausted = False
        """Whether the last turn left nothing due behind."""
        self.has_wakeup = False
        """Whether a hint has come since the last turn."""
        self.min_priority = shares.min_priority
        """Above 0 it waits for no hints when idle, and looks every POLL_SECONDS."""
        self._worker_id = worker_id
        self._prefix = config.shards.prefix(shard)
        self._keeper = renewer
        self._shares = shares
        self._visibility_seconds = visibility_seconds
        self._work = metrics
        self._visibility_ms = calls.to_milliseconds(visibility_seconds, "visibility", positive=True)
        self._goes_on = batch is not None
        self._lease_size = batch or largest_batch()
        self._last_token = 0
        self._turn_number = 0
        self._errors_in_a_row = 0
        self._outage = OutageLogger(config.name, shard)

    def beside(self, shard: int) -> ShardClient:
        """Return the source for another shard of the queue."""
        return ShardClient(
            self.config,
            self.transport,
            self._keeper,
            worker_id=self._worker_id,
            shares=copy.copy(self._shares),
            visibility_seconds=self._visibility_seconds,
            metrics=self._work,
            batch=self._lease_size if self._goes_on else None,
            shard=shard,
        )

    def is_ready(self, now: float) -> bool:
        """Say whether a turn may be made."""
        return not self.is_away and self.paused_until <= now

    def should_listen(self, now: float) -> bool:
        """Say whether a worker with a free thread should begin to wait for a hint."""
        if self.is_listening or self.min_priority:
            return False
        return self.next_due > now and self.shard in self.assignment.watched

    def start_fetch(self, demand: Demand) -> PendingFetch:
        """Ask to settle what is finished and to claim what is wanted."""
        preference = self._shares.preference(demand.groups)
        lease_size = self._lease_size
        if demand.messages_left is not None and demand.groups:
            lease_size = min(lease_size, demand.messages_left // demand.groups)
        finished = self.finished[: calls.MAX_LEASES_PER_CALL]
        asked_at = time.monotonic()
        if demand.groups:
            self.asked_at = asked_at
        self._turn_number += 1
        answer = self.transport.begin(
            calls.turn(
                self._prefix,
                self._worker_id,
                [each.settlement for each in finished if each.settlement is not None],
                demand.groups,
                visibility_ms=self._visibility_ms,
                free_threads=demand.free_threads,
                preference=preference,
                batch=lease_size,
                number=self._turn_number,
                rates=self.config.rates,
                decode_leases=False,
            )
        )
        return PendingFetch(self, demand, preference, finished, asked_at, answer)

    def answered(self, turn: PendingFetch, turned: Turned) -> None:
        """Take in what the server says of a turn: settlements, losses, and when to come again."""
        self._errors_in_a_row = 0
        self._outage.answered()
        self.is_reached = True
        self.has_wakeup = False
        del self.finished[: len(turn.finished)]
        for in_flight, settled in zip(turn.finished, turned.settled, strict=True):
            # Until now its lease was renewed: an outage must not cost a finished message.
            self._keeper.untrack(in_flight)
            report_settlement(in_flight, settled)
        signals.send_expired(self.config.name, turned.expired)
        signals.send_dead_lettered(self.config.name, turned.dead_lettered)
        self._shares.charge(turn.preference, len(turned.rows))
        if turned.rows:
            self._last_token = max(map(calls.decode_token, turned.rows))
        wants_more = len(turned.rows) < turn.demand.groups
        self.is_exhausted = wants_more and turned.wait_ms != 0
        self.is_behind = turned.wait_ms == 0
        self.next_due = 0.0 if self.is_behind else time.monotonic() + self._rest(turned.wait_ms)

    def _rest(self, wait_ms: int) -> float:
        """Return the seconds until the next look, given those that the server has named."""
        usual_seconds = MAX_IDLE_SECONDS
        if self.min_priority:
            usual_seconds = POLL_SECONDS * max(1, len(self.assignment.watched) / MOST_POLLED)
        seconds = self.assignment.rest_seconds(self.shard, usual_seconds)
        return seconds if wait_ms < 0 else min(wait_ms / 1000, seconds)

    def failed(self, turn: PendingFetch, error: GroupQueueError) -> None:
        """Take in that a turn has no answer, or an error for one."""
        self.is_reached = self.is_behind = False
        if isinstance(error, ServerUnavailable):
            # The turn may have happened: its claims are unknown to us, and a second
            # answer about its settlements will not tell whether the first was ok.
            self.is_away = True
            self.is_exhausted = False
            for in_flight in turn.finished:
                in_flight.is_uncertain = True
        self.paused_until = time.monotonic() + self.note_error(error)

    def claimed(self, row: calls.LeaseRow, turn: PendingFetch) -> InFlight:
        """Decode a lease that a turn has claimed."""
        expires_at = turn.asked_at + self._visibility_seconds
        return InFlight(
            self.config,
            calls.decode_lease(row),
            expires_at,
            turn.asked_at,
            self._goes_on,
            turn.demand.is_stopping,
            self._work,
            self.shard,
        )

    def awaits_answer(self, in_flight: InFlight) -> bool:
        """Say whether a settlement is under way to a server that answers."""
        return in_flight in self.finished and not self.is_away

    def wait_for_hint(self, seconds: float, *, goes_on: Callable[[], bool] | None = None) -> bool:
        """Wait for a hint at a due group; from any thread."""
        return self.transport.wait_for_hint(seconds, goes_on=goes_on, prefix=self._prefix)

    def hand_back(self, waiting: Sequence[InFlight]) -> None:
        """Release leases that have not begun; from any thread, while a turn may be under way.

        What the server did not answer for has its settlement noted, for the next turn.
        """
        releases = [Settlement.release(in_flight.lease) for in_flight in waiting]
        call = calls.turn(self._prefix, self._worker_id, releases, 0, visibility_ms=1)
        try:
            self.transport.begin(call)()  # `perform` would wait for a shard that is away
        except GroupQueueError:
            for in_flight, release in zip(waiting, releases, strict=True):
                in_flight.settlement = release
            return
        for in_flight in waiting:
            in_flight.is_handed_back = True
            self._keeper.untrack(in_flight)

    def recount(self, in_flight: InFlight, *, is_begun: bool) -> bool:
        """Count a message as being handled only from when it is; False if that cannot be said."""
        change: Literal[-1, 1] = 1 if is_begun else -1
        try:
            self.transport.begin(calls.recount(self._prefix, in_flight.lease, change))()
        except GroupQueueError as error:
            log.warning(
                "a suspect's delivery cannot be counted rightly: %s",
                error,
                extra={"action": "recount_failed", "group": in_flight.lease.group},
            )
            return False
        in_flight.is_counted = is_begun
        return True

    def recover(self) -> None:
        """Hand back what turns without an answer have claimed, or will claim yet."""
        released = self.transport.recover(
            self._worker_id, self._last_token, self._turn_number, prefix=self._prefix
        )
        if released:
            log.info(
                "leases of a turn without a reply were handed back",
                extra={
                    "action": "recovered",
                    "queue": self.config.name,
                    "shard": self.shard,
                    "leases": released,
                },
            )

    def note_error(self, error: GroupQueueError) -> float:
        """Tell of an error; return the seconds to wait before asking again."""
        self._errors_in_a_row += 1
        ceiling = min(
            FIRST_PAUSE_SECONDS * 2.0 ** min(self._errors_in_a_row, 60), LONGEST_PAUSE_SECONDS
        )
        pause_seconds = ceiling * (0.5 + random.random() / 2)  # noqa: S311 - jitter
        self._outage.failed(error)
        return pause_seconds


@dataclass(frozen=True, slots=True)
class PendingFetch:
    """A turn that the server is at."""

    client: ShardClient
    demand: Demand
    preference: Preference
    finished: Sequence[InFlight]
    """What it is to settle."""
    asked_at: float
    answer: Callable[[], Turned]

    def result(self) -> Sequence[Claim]:
        """Wait for the answer; return the leases claimed, each to be decoded when it is begun.

        There are none when the server does not answer, which makes the shard `is_away`. What was
        finished is kept until the server has answered for it.
        """
        try:
            turned = self.answer()
        except GroupQueueError as error:
            self.client.failed(self, error)
            return []
        self.client.answered(self, turned)
        return [partial(self.client.claimed, row, self) for row in turned.rows]


def report_settlement(in_flight: InFlight, settled: Settled) -> None:
    """Tell what the server answered to a settlement."""
    settlement = in_flight.settlement
    if settlement is None:
        return
    # Its traceback keeps all that the handler had at hand.
    exception, in_flight.error = in_flight.error, None
    if settled.word == "ok":
        if settlement.outcome in ("dead", "dead_group", "halt"):
            _tell_exhausted(in_flight, exception)
        return
    fields = {
        "group": in_flight.lease.group,
        "message_id": in_flight.lease.id,
        "word": settled.word,
    }
    if in_flight.is_uncertain:
        log.info(
            "whether the settlement took effect is unknown: its first reply was lost",
            extra={"action": "settlement_unknown", **fields},
        )
        return
    log.warning(
        "the lease ended before the settlement; the result was dropped",
        extra={"action": "stale_settlement", **fields},
    )
    mark_lost([in_flight])


def _tell_exhausted(in_flight: InFlight, exception: BaseException | None) -> None:
    settlement = in_flight.settlement
    if settlement is None:
        return
    signal = signals.group_halted if settlement.outcome == "halt" else signals.message_dead
    signals.send(
        signal,
        in_flight.handler,
        delivery=in_flight.delivery,
        message_id=in_flight.lease.id if in_flight.delivery is None else in_flight.delivery.id,
        group=in_flight.lease.group,
        queue=in_flight.queue.name,
        reason=settlement.value,
        error=settlement.error,
        exception=exception,
    )


class ShardRecovery(threading.Thread):
    """Brings a shard back whose Redis did not answer, while the pump serves the others."""

    def __init__(self, client: ShardClient, on_back: Callable[[ShardClient], None]) -> None:
        super().__init__(
            name=f"groupqueue-recovery-{client.config.name}-{client.shard}", daemon=True
        )
        self._source = client
        self._on_back = on_back

    def run(self) -> None:
        """Ask until Redis answers, for ever; then let the pump have the shard again."""
        client = self._source
        time.sleep(max(0.0, client.paused_until - time.monotonic()))
        while True:
            try:
                client.recover()
                break
            except GroupQueueError as error:
                pause_seconds = client.note_error(error)
            except Exception:
                # Whatever it was, no other thread would bring the shard back.
                log.exception("a recovery broke off", extra={"action": "recovery_failed"})
                pause_seconds = LONGEST_PAUSE_SECONDS
            time.sleep(pause_seconds)
        client.is_away = False
        self._on_back(client)
