"""Run a queue's handlers in the test's thread, using the worker's code."""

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
from groupqueue.queues import get_queue
from groupqueue.testing import simulated_commits
from groupqueue.testing.clock import ShardTimers
from groupqueue.transport.connections import get_transport
from groupqueue.worker.cross_group_batch import CrossGroupBatch
from groupqueue.worker.dispatch.batch_leasing import LeaseExtender
from groupqueue.worker.dispatch.batching_windows import skip_windows
from groupqueue.worker.dispatch.cross_group_batching import CrossGroupBatcher
from groupqueue.worker.dispatch.message_coalescing import coalesce
from groupqueue.worker.dispatch.shard_client import report_settlement
from groupqueue.worker.execution.context_variables import fresh_context
from groupqueue.worker.execution.executor import call, call_async, prepare
from groupqueue.worker.execution.middleware import get_middleware_stack
from groupqueue.worker.in_flight import InFlight
from groupqueue.worker.message_history import encode_history
from groupqueue.worker.options import ClaimShares, WorkerOptions

WORKER_ID = "run_until_empty"
# The timeout is long because the lease isn't renewed and the handler may be paused in a debugger.
LEASE_SECONDS = 3600.0
LEASE_MS = round(LEASE_SECONDS * 1000)


@dataclass(frozen=True, slots=True, kw_only=True)
class Failure:
    """An unsuccessful delivery during `run_until_empty`.

    Attributes:
        message_id: Id of the message.
        group: Name of the group.
        topic: Topic of the message, or an empty string if it cannot be decoded.
        attempt: The attempt number, starting at 1.
        error: The handler's exception, or the reason why no handler was called.
        outcome: How the message was settled. "release" means that it was snoozed or has no
            handler, and "lost" that its lease ended before it was settled.
        parked_seconds: How long the group is parked if the outcome is "retry" or "release",
            otherwise None.
    """

    message_id: str
    group: str
    topic: str
    attempt: int
    error: BaseException
    outcome: Literal["retry", "halt", "dead", "dead_group", "release", "lost"]
    parked_seconds: float | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Ran:
    """The result of `run_until_empty`."""

    processed: int
    """The number of messages handled successfully."""
    failures: tuple[Failure, ...]
    """The unsuccessful deliveries, in order."""

    @property
    def failed(self) -> int:
        """The number of unsuccessful deliveries."""
        return len(self.failures)


class NotEmpty(AssertionError):
    """`run_until_empty` reached its limit before the queue was empty.

    Attributes:
        ran: The result up to that point.
    """

    def __init__(self, queue: str, ran: Ran) -> None:
        super().__init__(
            f"queue {queue!r} is not empty after {ran.processed} messages were processed and"
            f" {ran.failed} deliveries failed: check for handlers that publish in a loop, or"
            " increase `limit`"
        )
        self.ran = ran


@async_unsafe("run_until_empty() would block the event loop: use await arun_until_empty() instead")
def run_until_empty(
    queue: str = "default",
    *,
    limit: int = 1000,
    advance_parked: bool = False,
    raise_errors: bool = True,
) -> Ran:
    """Handle a queue's messages in the current thread until no more are due.

    This includes messages that the handlers publish. Batch handlers receive batches as usual.
    Unlike a worker, this function doesn't wait for a `window`, close database connections or
    enforce HANDLER_TIMEOUT.

    Because a `TestCase` never commits, messages published by the test are sent as if it had
    committed, and the handlers' commit hooks are run. Pending outbox rows are sent too.

    Args:
        queue: Name of the queue.
        limit: Maximum number of deliveries.
        advance_parked: Fast-forward through retry delays, `delay`, `eta` and rate limits. By
            default, messages that are not due stay in the queue.
        raise_errors: Re-raise a handler's exception after its message is settled. `Retry`,
            `Reject` and `Snooze` are never re-raised. Pass False to continue and collect all
            failures in the result.

    Returns:
        The number of handled messages, and the failures.

    Raises:
        NotEmpty: If messages are still due after `limit` deliveries.
        HandlerError: If a topic has no handler and `raise_errors` is true.
        UnknownQueue: If the queue is not configured.
    """
    worker = _InlineWorker(queue, limit, raise_errors=raise_errors)
    with worker.capture_errors():
        simulated_commits.send_pending()
        while worker.deliver_next() or (advance_parked and worker.advance_and_deliver()):
            continue
    return worker.result()


async def arun_until_empty(
    queue: str = "default",
    *,
    limit: int = 1000,
    advance_parked: bool = False,
    raise_errors: bool = True,
) -> Ran:
    """Async version of `run_until_empty`."""
    return await sync_to_async(run_until_empty)(
        queue, limit=limit, advance_parked=advance_parked, raise_errors=raise_errors
    )


# Helpers ---------------------------------------------------------------------------------


class _InlineWorker:
    """A single-threaded worker for one queue that never waits."""

    def __init__(self, queue: str, limit: int, *, raise_errors: bool) -> None:
        self._config = get_config(queue)
        self._transport = get_transport(queue)
        self._shares = ClaimShares(WorkerOptions(queues=(queue,)), self._config)
        get_queue(queue).run(self._config.shards.refresh_layout())
        self._prefixes = deque(self._config.shards.prefixes)
        """The shards in round-robin order."""
        for prefix in self._prefixes:
            skip_windows(self._transport, prefix)
        self._leased: dict[InFlight, str] = {}
        """The shard prefix of each unsettled lease."""
        self._limit = limit
        self._raise_errors = raise_errors
        self._processed = 0
        self._failures: list[Failure] = []
        # Groups whose head was released because it has no handler or was snoozed.
        self._unhandled: set[bytes] = set()
        self._error: BaseException | None = None

    def result(self) -> Ran:
        return Ran(processed=self._processed, failures=tuple(self._failures))

    @contextlib.contextmanager
    def capture_errors(self) -> Iterator[None]:
        """Capture handler exceptions through the `message_failed` signal."""

        def on_failure(error: BaseException, **_: object) -> None:
            self._error = error

        signals.message_failed.connect(on_failure)
        try:
            yield
        finally:
            signals.message_failed.disconnect(on_failure)

    def deliver_next(self) -> bool:
        """Claim, handle and settle a message or batch. Return False if nothing is due."""
        in_flight = self._claim()
        while in_flight is None and simulated_commits.flush_outbox(self._config.name):
            in_flight = self._claim()
        if in_flight is None:
            return False
        try:
            if self._remaining_deliveries() <= 0:
                raise NotEmpty(self._config.name, self.result())
            batcher = self._gather(in_flight)
            while batcher.waiting:
                self._deliver(batcher.take(), batcher)
        except BaseException:
            for unsettled in list(self._leased):
                self._settle(unsettled, Settlement.release(unsettled.lease))
            raise
        return True

    def _gather(self, first: InFlight) -> CrossGroupBatcher:
        """Prepare a lease for handling. If its handler uses `across_groups`, claim more groups."""
        batcher, budget = CrossGroupBatcher(), self._remaining_deliveries()
        in_flight: InFlight | None = first
        while in_flight is not None:
            if prepare(in_flight):
                self._coalesce(in_flight)
                room = (
                    min(budget, batcher.room) if batcher.queue and in_flight.is_mixable else budget
                )
                extender = LeaseExtender(self._transport.perform, self._leased[in_flight], LEASE_MS)
                extender.extend([in_flight], room - 1)
            batcher.add(in_flight)
            budget -= max(1, len(in_flight.deliveries))
            in_flight = self._claim() if budget > 0 and batcher.has_room else None
        return batcher

    def _coalesce(self, in_flight: InFlight) -> None:
        prefix = self._leased[in_flight]
        coalesce(
            [in_flight],
            self._transport.perform,
            prefix,
            settle=lambda alternative: self._leased.update({alternative: prefix}),
        )

    def _deliver(self, in_flight: InFlight, batcher: CrossGroupBatcher) -> None:
        """Call a handler, settle its leases and re-raise its error if requested."""
        self._error = None
        if in_flight.settlement is None:
            # As in a worker, context variables set by the handler don't leak.
            fresh_context().run(_handle, in_flight)
        finished = (
            batcher.finish(in_flight) if isinstance(in_flight, CrossGroupBatch) else [in_flight]
        )
        failures = [failure for item in finished if (failure := self._finish(item))]
        for failure in failures:
            if self._raise_errors and not isinstance(failure.error, Retry | Reject | Snooze):
                failure.error.add_note(
                    f"run_until_empty() was handling topic {failure.topic!r} in group"
                    f" {failure.group!r} (attempt {failure.attempt}, outcome: {failure.outcome})"
                )
                raise failure.error

    def advance_and_deliver(self) -> bool:
        """Advance time until a message is due and handle it. Return False if there is none."""
        # A message that becomes due may join a paused group and remain undeliverable. To
        # guarantee termination, only continue while the number of timers decreases.
        previous_count = math.inf
        while 0 < (waiting := self._advance_clock()) < previous_count:
            if self.deliver_next():
                return True
            previous_count = waiting
        # A message may have become due meanwhile.
        return self.deliver_next()

    def _advance_clock(self) -> int:
        """Advance time until the shortest delay ends. Return how many delays were pending."""
        shards = [
            ShardTimers(self._transport.client_of(prefix), prefix, exclude=self._unhandled)
            for prefix in self._prefixes
        ]
        waits_ms = [wait_ms for shard in shards for wait_ms in shard.remaining_ms]
        for shard in shards:
            shard.advance(min(waits_ms, default=0))
        return len(waits_ms)

    def _remaining_deliveries(self) -> int:
        return self._limit - self._processed - len(self._failures)

    def _claim(self) -> InFlight | None:
        for _ in range(len(self._prefixes)):
            self._prefixes.rotate(-1)
            if lease := self._claim_from_shard(self._prefixes[-1]):
                now = time.monotonic()
                in_flight = InFlight(self._config, lease, now + LEASE_SECONDS, now)
                self._leased[in_flight] = self._prefixes[-1]
                return in_flight
        return None

    def _claim_from_shard(self, prefix: str) -> Lease | None:
        preference = self._shares.preference(1)
        while True:
            fetch = calls.turn(
                prefix,
                WORKER_ID,
                [],
                1,
                visibility_ms=LEASE_MS,
                preference=preference,
                history=encode_history(self._config.history),
                rates=self._config.rates,
            )
            reply = self._transport.perform(fetch)
            signals.send_expired(self._config.name, reply.expired)
            signals.send_dead_lettered(self._config.name, reply.dead_lettered)
            # A fetch expires or dead-letters a limited number of messages, so repeat if needed.
            if reply.leases or reply.wait_ms != 0:
                break
        self._shares.charge(preference, len(reply.leases))
        return reply.leases[0] if reply.leases else None

    def _settle(self, in_flight: InFlight, settlement: Settlement) -> Settled:
        history = encode_history(self._config.history, [in_flight], [settlement])
        fetch = calls.turn(
            self._leased.pop(in_flight),
            WORKER_ID,
            [settlement],
            0,
            visibility_ms=1,
            history=history,
        )
        return self._transport.perform(fetch).settled[0]

    def _finish(self, in_flight: InFlight) -> Failure | None:
        """Settle a lease and record its outcome."""
        settlement = cast(Settlement, in_flight.settlement)
        settled = self._settle(in_flight, settlement)
        report_settlement(in_flight, settled)
        if settled.word == "ok":
            self._processed += settlement.done
            if settlement.outcome == "ack":
                return None
        failure = _build_failure(in_flight, settlement, settled, self._error)
        self._failures.append(failure)
        if failure.outcome == "release":
            self._unhandled.add(in_flight.lease.key)
        return failure


def _build_failure(
    in_flight: InFlight, settlement: Settlement, settled: Settled, error: BaseException | None
) -> Failure:
    # If the lease was lost, the whole batch is discarded, so report its first message.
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
            " installed app, or use capture_published() for messages that another project handles"
        )
    elif error is None:
        error_class = CorruptMessage if settlement.value == "corrupt" else GroupQueueError
        error = error_class(settlement.error)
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
        simulated_commits.run_commit_hooks(),
    ):
        call(in_flight, error)


async def _handle_async(in_flight: InFlight) -> None:
    # Run the middleware on the event loop, as a worker does. Otherwise tests would pass with a
    # middleware that lacks `uses_database` and prepares the wrong connection in production.
    async with get_middleware_stack(in_flight) or contextlib.nullcontext() as error:
        hooks = simulated_commits.run_commit_hooks()
        await sync_to_async(hooks.__enter__)()
        await call_async(in_flight, error)
        await sync_to_async(hooks.__exit__)(None, None, None)
