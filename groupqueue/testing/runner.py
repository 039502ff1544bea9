"""How does a test handle the messages of a queue? With the worker's code, in the test's thread."""

from __future__ import annotations

import contextlib
import math
import time
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal, cast

from asgiref.sync import async_to_sync, sync_to_async
from django.utils.asyncio import async_unsafe

from groupqueue import signals
from groupqueue.conf import get_config
from groupqueue.core import calls
from groupqueue.core.calls import Settled, Settlement
from groupqueue.core.messages import Lease
from groupqueue.exceptions import (
    CorruptMessage,
    GroupQueueError,
    HandlerError,
    Reject,
    Retry,
    Snooze,
    StaleLease,
)
from groupqueue.handlers import largest_batch
from groupqueue.queues import get_queue
from groupqueue.testing import transactions
from groupqueue.testing.clock import Waits
from groupqueue.transport.connections import get_transport
from groupqueue.worker.dispatch.shard_client import report_settlement
from groupqueue.worker.execution.contexts import fresh_context
from groupqueue.worker.execution.executor import call, call_async, prepare
from groupqueue.worker.execution.middleware import get_middleware_stack
from groupqueue.worker.in_flight import InFlight
from groupqueue.worker.options import ClaimShares, WorkerOptions

WORKER_ID = "run_until_empty"
# Long, as no thread renews the lease, and a developer may be debugging the handler.
LEASE_SECONDS = 3600.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Failure:
    """One delivery that did not end with the message handled."""

    message_id: str
    group: str
    topic: str
    """Empty when the stored bytes are no message."""
    attempt: int
    error: BaseException
    """The handler's error, or the reason why no handler was called."""
    outcome: Literal["retry", "halt", "dead", "dead_group", "release", "lost"]
    """What happened to the message: "release" when this process has no handler for its topic,
    "lost" when its lease had ended before it was settled."""
    parked_seconds: float | None
    """How long its group waits after "retry" and "release"; None after the other outcomes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Ran:
    """The result of `run_until_empty`."""

    processed: int
    """How many messages were handled with success."""
    failures: tuple[Failure, ...]
    """All other deliveries, in order."""

    @property
    def failed(self) -> int:
        """How many deliveries did not end with the message handled."""
        return len(self.failures)


class NotEmpty(AssertionError):
    """`run_until_empty` has reached its limit; `ran` has what it did until then."""

    def __init__(self, queue: str, ran: Ran) -> None:
        super().__init__(
            f"queue {queue!r} is not empty after {ran.processed} messages were processed and"
            f" {ran.failed} deliveries failed: look for handlers that publish without end, or"
            " raise `limit`"
        )
        self.ran = ran


@async_unsafe("run_until_empty() would block the event loop: await arun_until_empty()")
def run_until_empty(
    queue: str = "default",
    *,
    limit: int = 1000,
    advance_parked: bool = False,
    raise_errors: bool = True,
) -> Ran:
    """Handle the messages of a queue in this thread until none is due.

    Messages are handled one by one, or in lists where the handler declares `batch`. Messages that
    handlers publish are handled as well. Messages that must wait are not: in a parked group,
    scheduled or published with `hold`, or delayed by a rate. With `advance_parked` their time
    passes at once.

    An error of a handler is raised here, after its message was settled as a worker would settle
    it. Retry, Reject and Snooze are not raised: handlers end a delivery with them on purpose. With
    `raise_errors=False` the run goes on, and its result has all failures.

    The transaction of a TestCase never commits. So the messages that the test has published are
    sent as if it had committed, and the commit hooks of handlers are run. What waits in an outbox
    is sent too. Database connections are not closed, and HANDLER_TIMEOUT is not enforced. Raises
    NotEmpty when `limit` deliveries are not enough.
    """
    run = _Run(queue, limit, raise_errors=raise_errors)
    with run.listening():
        transactions.send_unsent()
        while run.deliver_next() or (advance_parked and run.deliver_later()):
            continue
    return run.result()


async def arun_until_empty(
    queue: str = "default",
    *,
    limit: int = 1000,
    advance_parked: bool = False,
    raise_errors: bool = True,
) -> Ran:
    """Handle the messages of a queue until none is due; the async twin of `run_until_empty`."""
    return await sync_to_async(run_until_empty)(
        queue, limit=limit, advance_parked=advance_parked, raise_errors=raise_errors
    )


# Helpers ---------------------------------------------------------------------------------


class _Run:
    """One `run_until_empty`: a worker of one queue, without its threads and its waiting."""

    def __init__(self, queue: str, limit: int, *, raise_errors: bool) -> None:
        self._config = get_config(queue)
        self._transport = get_transport(queue)
        self._shares = ClaimShares(WorkerOptions(queues=(queue,)), self._config)
        get_queue(queue).run(self._config.shards.learn())
        self._prefixes = deque(self._config.shards.prefixes)
        """The shards in the order of their next turns; the last one has the lease at hand."""
        self._limit = limit
        self._raise_errors = raise_errors
        self._processed = 0
        self._failures: list[Failure] = []
        # Groups whose head was handed back: it has no handler here, or was snoozed.
        self._unhandled: set[bytes] = set()
        self._error: BaseException | None = None

    def result(self) -> Ran:
        """Return what was done so far."""
        return Ran(processed=self._processed, failures=tuple(self._failures))

    @contextlib.contextmanager
    def listening(self) -> Iterator[None]:
        """Receive message_failed, which has the errors of handlers."""

        def note(error: BaseException, **_: object) -> None:
            self._error = error

        signals.message_failed.connect(note)
        try:
            yield
        finally:
            signals.message_failed.disconnect(note)

    def deliver_next(self) -> bool:
        """Claim, handle and settle the messages of one handler call; False when none is due."""
        lease = self._claim()
        while lease is None and transactions.send_waiting(self._config.name):
            lease = self._claim()
        if lease is None:
            return False
        now = time.monotonic()
        in_flight = InFlight(self._config, lease, now + LEASE_SECONDS, now)
        self._error = None
        try:
            if self._left() <= 0:
                raise NotEmpty(self._config.name, self.result())
            if prepare(in_flight):
                # As in a worker, what a handler sets in its context is gone afterwards.
                fresh_context().run(_handle, in_flight)
        except BaseException:
            self._settled(Settlement.release(lease))
            raise
        self._conclude(in_flight)
        return True

    def deliver_later(self) -> bool:
        """Let time pass until a message is due, and handle it; False when none becomes due."""
        # A message that becomes due may join a paused group, and then none can be handled. So go
        # on only while fewer and fewer messages and groups wait for their time.
        fewest = math.inf
        while 0 < (waiting := self._let_time_pass()) < fewest:
            if self.deliver_next():
                return True
            fewest = waiting
        # A message may have become due meanwhile.
        return self.deliver_next()

    def _let_time_pass(self) -> int:
        """Make all waits shorter by the shortest one; return how many there were."""
        shards = [
            Waits(self._transport.client_of(prefix), prefix, but=self._unhandled)
            for prefix in self._prefixes
        ]
        waits_ms = [wait_ms for shard in shards for wait_ms in shard.left_ms]
        for shard in shards:
            shard.shorten(min(waits_ms, default=0))
        return len(waits_ms)

    def _left(self) -> int:
        """Return how many more deliveries the limit allows."""
        return self._limit - self._processed - len(self._failures)

    def _claim(self) -> Lease | None:
        for _ in range(len(self._prefixes)):
            self._prefixes.rotate(-1)
            if lease := self._claim_in(self._prefixes[-1]):
                return lease
        return None

    def _claim_in(self, prefix: str) -> Lease | None:
        preference = self._shares.preference(1)
        while True:
            turn = calls.turn(
                prefix,
                WORKER_ID,
                [],
                1,
                visibility_ms=round(LEASE_SECONDS * 1000),
                preference=preference,
                rates=self._config.rates,
                batch=max(1, min(largest_batch(), self._left())),
            )
            turned = self._transport.perform(turn)
            signals.send_expired(self._config.name, turned.expired)
            signals.send_dead_lettered(self._config.name, turned.dead_lettered)
            # A turn may drop or dead-letter only so many messages. The next one goes on.
            if turned.leases or turned.wait_ms != 0:
                break
        self._shares.charge(preference, len(turned.leases))
        return turned.leases[0] if turned.leases else None

    def _settled(self, settlement: Settlement) -> Settled:
        turn = calls.turn(self._prefixes[-1], WORKER_ID, [settlement], 0, visibility_ms=1)
        return self._transport.perform(turn).settled[0]

    def _conclude(self, in_flight: InFlight) -> None:
        """Settle the messages of a handler call and count them; raise the handler's error."""
        settlement = cast(Settlement, in_flight.settlement)
        settled = self._settled(settlement)
        report_settlement(in_flight, settled)
        if settled.word == "ok":
            self._processed += settlement.done
            if settlement.outcome == "ack":
                return
        failure = _failure(in_flight, settlement, settled, self._error)
        self._failures.append(failure)
        if failure.outcome == "release":
            self._unhandled.add(in_flight.lease.key)
        if self._raise_errors and not isinstance(failure.error, Retry | Reject | Snooze):
            failure.error.add_note(
                f"run_until_empty() handled {failure.topic!r} of group {failure.group!r},"
                f" attempt {failure.attempt}; the outcome is {failure.outcome}"
            )
            raise failure.error


def _failure(
    in_flight: InFlight, settlement: Settlement, settled: Settled, error: BaseException | None
) -> Failure:
    # With a lost lease the result of its first message is dropped as well.
    delivery = (
        in_flight.deliveries[0]
        if in_flight.deliveries and settled.word != "ok"
        else in_flight.delivery
    )
    topic = "" if delivery is None else delivery.topic
    outcome = settlement.outcome
    if error is None and settled.word != "ok":
        error = StaleLease(in_flight.lease, settled.word)
    elif error is None and outcome == "release" and in_flight.handler is not None:
        error = Snooze(int(settlement.value) / 1000)
    elif error is None and outcome == "release":
        error = HandlerError(
            f"no handler for topic {topic!r}: declare it with @handler in the handlers.py of an"
            " installed app; capture_published() keeps messages for other projects away"
        )
    elif error is None:
        kind = CorruptMessage if settlement.value == "corrupt" else GroupQueueError
        error = kind(settlement.error)
    is_parked = settled.word == "ok" and outcome in ("retry", "release")
    return Failure(
        message_id=in_flight.lease.id if delivery is None else delivery.id,
        group=in_flight.lease.group,
        topic=topic,
        attempt=in_flight.lease.failures + 1 if delivery is None else delivery.attempt,
        error=error,
        outcome="lost" if settled.word != "ok" or outcome == "ack" else outcome,
        parked_seconds=int(settlement.value) / 1000 if is_parked else None,
    )


def _handle(in_flight: InFlight) -> None:
    if in_flight.handler is not None and in_flight.handler.is_async:
        async_to_sync(_handle_async)(in_flight)
        return
    with (
        get_middleware_stack(in_flight) or contextlib.nullcontext() as error,
        transactions.hooks_run(),
    ):
        call(in_flight, error)


async def _handle_async(in_flight: InFlight) -> None:
    # Enter middleware from the event loop, as a worker does. Otherwise tests would pass with a
    # middleware that lacks `uses_database` and prepares the wrong connection in production.
    async with get_middleware_stack(in_flight) or contextlib.nullcontext() as error:
        hooks = transactions.hooks_run()
        await sync_to_async(hooks.__enter__)()
        await call_async(in_flight, error)
        await sync_to_async(hooks.__exit__)(None, None, None)
