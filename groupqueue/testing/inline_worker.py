"""Run a queue's handlers in the test's thread, using the worker's code."""

from __future__ import annotations

import contextlib
import math
import time
from collections import deque
from collections.abc import Collection
from dataclasses import dataclass
from typing import Any, Literal, TypeVar, cast

from asgiref.sync import async_to_sync, sync_to_async
from django.db import connections
from django.db.transaction import TransactionManagementError
from django.utils.asyncio import async_unsafe

from groupqueue.common.compat import accept_old_names
from groupqueue.common.sync_calls import call_sync
from groupqueue.conf import get_config
from groupqueue.core import calls
from groupqueue.core.calls.worker import FetchResult
from groupqueue.core.display_names import describe_subject
from groupqueue.core.messages import TIERS
from groupqueue.core.settlements import Note, Settled, Settlement, read_note
from groupqueue.database import savepoints
from groupqueue.exceptions import (
    GroupQueueError,
    HandlerError,
    Reject,
    Retry,
    Snooze,
    StaleLease,
)
from groupqueue.handlers import exits
from groupqueue.queues import get_queue
from groupqueue.registry import discover
from groupqueue.testing import simulated_commits
from groupqueue.testing.rejections import take_rejections
from groupqueue.transport.connections import get_transport
from groupqueue.transport.flows import perform_flow
from groupqueue.worker import tasks
from groupqueue.worker.call import CallResult, HandlerCall
from groupqueue.worker.dispatch.batch_leasing import LeaseExtender
from groupqueue.worker.dispatch.batching_windows import skip_windows
from groupqueue.worker.dispatch.planner import Planner
from groupqueue.worker.dispatch.shard_client import add_leases, report_settlement
from groupqueue.worker.execution import executor
from groupqueue.worker.execution.context_variables import fresh_context
from groupqueue.worker.execution.database_connections import watch_query
from groupqueue.worker.execution.middleware import get_middleware
from groupqueue.worker.lease_table import LeaseTable
from groupqueue.worker.leases import OwnedLease, Source
from groupqueue.worker.message_history import encode_history
from groupqueue.worker.options import ClaimShares, WorkerOptions

T = TypeVar("T")

WORKER_ID = "run_until_empty"
# The timeout is long because the lease isn't renewed and the handler may be paused in a debugger.
LEASE_SECONDS = 3600.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Failure:
    """An unsuccessful delivery during `run_until_empty`.

    Attributes:
        message_id: Id of the message.
        group: Name of the group.
        topic: Topic of the message, or an empty string if it cannot be decoded.
        attempt: The attempt number, starting at 1, or 0 for a rejected message.
        error: The handler's exception, or the reason why no handler was called.
        outcome: How the message was settled. "release" means that it was snoozed or has no
            handler, "decline" that it raised an expected error, and "lost" that its lease ended
            before it was settled. "rejected" means that it was never delivered, because a
            different message had its dedup key.
        parked_seconds: How long the group is parked if the outcome is "retry" or "release",
            otherwise None.
    """

    message_id: str
    group: str
    topic: str
    attempt: int
    error: BaseException
    outcome: Literal[
        "retry", "halt", "dead", "dead_group", "release", "decline", "lost", "rejected"
    ]
    parked_seconds: float | None


@accept_old_names
@dataclass(frozen=True, slots=True, kw_only=True)
class RunResult:
    """The result of `run_until_empty`."""

    processed: int
    """The number of messages handled successfully."""
    failures: tuple[Failure, ...]
    """The unsuccessful deliveries, in order, followed by any rejected messages."""

    @property
    def failed(self) -> int:
        """The number of unsuccessful deliveries."""
        return len(self.failures)


@accept_old_names
class NotEmpty(AssertionError):
    """`run_until_empty` reached its limit before the queue was empty.

    Attributes:
        result: The result up to that point.
    """

    result: RunResult

    def __init__(self, queue: str, result: RunResult) -> None:
        super().__init__(
            f"queue {queue!r} is not empty after {result.processed} messages were processed and"
            f" {result.failed} deliveries failed: check for handlers that publish in a loop, or"
            " increase `limit`"
        )
        self.result = result


@async_unsafe(
    "run_until_empty() would block this thread's event loop. If a block such as"
    " `with sync_playwright()` runs the loop, call it after the block. In async code, use"
    " await arun_until_empty()"
)
def run_until_empty(
    queue: str = "default",
    *,
    limit: int = 1000,
    advance_parked: bool = False,
    raise_errors: bool = True,
) -> RunResult:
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
            `Reject`, `Snooze`, expected errors and dedup conflicts of the outbox are never
            re-raised. Pass False to continue and collect all failures in the result.

    Returns:
        The number of handled messages, and the failures.

    Raises:
        NotEmpty: If messages are still due after `limit` deliveries.
        HandlerError: If a topic has no handler and `raise_errors` is true.
        UnknownQueue: If the queue is not configured.
    """
    discover()
    tasks.install()
    worker = _InlineWorker(queue, limit, raise_errors=raise_errors)
    simulated_commits.send_pending()
    while worker.deliver_next() or (advance_parked and worker.advance_and_deliver()):
        continue
    worker.record_rejections()
    return worker.result()


async def arun_until_empty(
    queue: str = "default",
    *,
    limit: int = 1000,
    advance_parked: bool = False,
    raise_errors: bool = True,
) -> RunResult:
    """Async version of `run_until_empty`."""
    return await call_sync(
        run_until_empty,
        queue,
        limit=limit,
        advance_parked=advance_parked,
        raise_errors=raise_errors,
    )


# Helpers ---------------------------------------------------------------------------------


class _InlineWorker:
    """A single-threaded worker for one queue that never waits."""

    def __init__(self, queue: str, limit: int, *, raise_errors: bool) -> None:
        self._config = get_config(queue)
        self._transport = get_transport(queue)
        self._shares = ClaimShares(WorkerOptions(queues=(queue,)), self._config)
        get_queue(queue).run(self._config.shards.refresh_layout())
        shards = range(self._config.shards.layout.in_use)
        self._sources = deque(Source(self._config, shard, LEASE_SECONDS) for shard in shards)
        """The shards in round-robin order."""
        for source in self._sources:
            skip_windows(self._transport, source.prefix)
        self._table = LeaseTable(max_messages=limit)
        self._planner = Planner(self._table, use_windows=False, runs_suspects=True)
        self._raise_errors = raise_errors
        self._processed = 0
        self._failures: list[Failure] = []
        # Groups whose head was released because it has no handler, was snoozed or is paused.
        self._unhandled: set[bytes] = set()

    def result(self) -> RunResult:
        return RunResult(processed=self._processed, failures=tuple(self._failures))

    def record_rejections(self) -> None:
        self._failures += (
            Failure(**rejection._asdict(), attempt=0, outcome="rejected", parked_seconds=None)
            for rejection in take_rejections(self._config.name)
        )

    def deliver_next(self) -> bool:
        """Claim, handle and settle a message or batch. Return False if nothing is due."""
        table, batcher = self._table, self._planner.batcher
        has_budget = table.clamp(1)
        while not self._claim():
            if not simulated_commits.flush_outbox(self._config.name):
                return False
        try:
            if not has_budget:
                raise NotEmpty(self._config.name, self.result())
            self._run(self._planner.plan(LeaseExtender(table)))
            while batcher.gathering_from and batcher.has_room and table.clamp(1) and self._claim():
                self._run(self._planner.plan(LeaseExtender(table)))
            batcher.stop_gathering()
            while len(table):
                self._step()
        except BaseException:
            with table.closing() as settlements:
                for owned, settlement in settlements.items():
                    self._send(owned, settlement)
            raise
        return True

    def _step(self) -> None:
        """Run the next call, settle the finished leases and re-raise an error if requested."""
        table, planner = self._table, self._planner
        planner.update(-math.inf)  # No other worker could take a lease, so none is overdue.
        table.enqueue(planner.take_ready())
        signals = exits.CallerSignals()
        transactions = savepoints.find_transactions()
        if call := table.start_next():
            table.begin(call)
            # As in a worker, context variables set by the handler don't leak.
            table.finish(call, fresh_context().run(_handle, call))
        finished = [owned for source in self._sources for owned in source.finished]
        failures = [(owned, failure) for owned in finished if (failure := self._settle(owned))]
        is_lost = not all(map(savepoints.can_commit, transactions))
        for owned, failure in failures:
            is_control = isinstance(failure.error, Retry | Reject | Snooze)
            is_requested = self._raise_errors and not is_control and failure.outcome != "decline"
            if is_requested or is_lost or signals.has_raised(failure.error):
                failure.error.add_note(
                    f"run_until_empty() was handling {_describe_subject(owned, failure)} in group"
                    f" {failure.group!r} (attempt {failure.attempt}, outcome: {failure.outcome})"
                )
                raise failure.error
        if is_lost:
            raise TransactionManagementError(
                "a receiver, hook or middleware broke the transaction around run_until_empty()"
            )

    def _run(self, flow: calls.Flow[T]) -> T:
        return perform_flow(flow, self._transport.perform)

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
            _ShardTimers(self._transport.client_of(prefix), prefix, exclude=self._unhandled)
            for prefix in self._config.shards.prefixes
        ]
        waits_ms = [wait_ms for shard in shards for wait_ms in shard.remaining_ms]
        for shard in shards:
            shard.advance(min(waits_ms, default=0))
        return len(waits_ms)

    def _claim(self) -> bool:
        for _ in range(len(self._sources)):
            self._sources.rotate(-1)
            if self._claim_from(self._sources[-1]):
                return True
        return False

    def _claim_from(self, source: Source) -> bool:
        preference = self._shares.preference(1)
        while True:
            fetch = calls.worker.fetch(
                source.prefix,
                WORKER_ID,
                [],
                1,
                visibility_ms=source.visibility_ms,
                preference=preference,
                history=encode_history(self._config.history),
                rates=self._config.rates,
                decode_leases=False,
                with_places=True,
            )
            reply = self._transport.perform(fetch)
            add_leases(self._table, source, reply, time.monotonic(), 1)
            # A fetch expires or dead-letters a limited number of messages, so repeat if needed.
            if reply.rows or reply.wait_ms != 0:
                break
        self._shares.charge(preference, len(reply.rows))
        return bool(reply.rows)

    def _send(self, owned: OwnedLease, settlement: Settlement) -> FetchResult:
        fetch = calls.worker.fetch(
            owned.source.prefix,
            WORKER_ID,
            [settlement],
            0,
            visibility_ms=1,
            rates=self._config.rates,
            history=encode_history(self._config.history, [owned], [settlement]),
        )
        return self._transport.perform(fetch)

    def _settle(self, owned: OwnedLease) -> Failure | None:
        """Settle a lease and record its outcome."""
        settlement, error = cast(Settlement, owned.settlement), owned.error
        self._table.remove([owned])
        reply = self._send(owned, settlement)
        [settled] = reply.settled
        report_settlement(self._table, owned, settled, reply)
        if settled.word == "ok":
            self._processed += settlement.done
            if read_note(settlement) is Note.PAUSED:
                self._unhandled.add(owned.lease.key)
            has_error = error is not None or settlement.error
            is_given_back = settlement.outcome == "release" and not has_error
            if reply.cancelled:
                return None
            if settlement.outcome == "ack" or settlement.is_split or is_given_back:
                return None
        failure = _build_failure(owned, settlement, settled, error)
        self._failures.append(failure)
        if failure.outcome == "release":
            self._unhandled.add(owned.lease.key)
        return failure


def _build_failure(
    owned: OwnedLease, settlement: Settlement, settled: Settled, error: BaseException | None
) -> Failure:
    # If the lease was lost, the whole batch is discarded, so report its first message.
    delivery = owned.deliveries[0] if owned.deliveries and settled.word != "ok" else owned.delivery
    topic = "" if delivery is None else delivery.topic
    outcome = "retry" if settlement.outcome == "crash" else settlement.outcome
    if error is None and settled.word != "ok":
        error = StaleLease(owned.lease, settled.word)
    elif error is None and outcome == "release":
        error = HandlerError(
            f"no handler for topic {topic!r}: declare it with @handler in the handlers.py of an"
            " installed app, or use capture_published() for messages that another project handles"
        )
    elif error is None:
        error = GroupQueueError(settlement.error)
    is_parked = settled.word == "ok" and outcome in ("retry", "release")
    return Failure(
        message_id=owned.lease.id if delivery is None else delivery.id,
        group=owned.lease.group,
        topic=topic,
        attempt=owned.lease.failures + 1 if delivery is None else delivery.attempt,
        error=error,
        outcome="lost" if settled.word != "ok" or outcome == "ack" else outcome,
        parked_seconds=int(settlement.value) / 1000 if is_parked else None,
    )


def _describe_subject(owned: OwnedLease, failure: Failure) -> str:
    payloads = {delivery.id: delivery.payload for delivery in owned.deliveries}
    return describe_subject(failure.topic, payloads.get(failure.message_id))


def _handle(call: HandlerCall) -> CallResult:
    with contextlib.ExitStack() as stack:
        stack.enter_context(exits.RollbackWatcher())
        for connection in connections.all():
            stack.enter_context(connection.execute_wrapper(watch_query))
        executor.link_deliveries(call)
        if call.handler.is_async:
            return async_to_sync(_handle_async)(call)
        middleware = get_middleware(call)
        with middleware or contextlib.nullcontext(), simulated_commits.run_commit_hooks():
            with savepoints.Savepoints() as saved:
                result = executor.invoke(call, middleware, saved.release, executor.HANDLER_ERRORS)
            if middleware:
                middleware.record(result)
        return middleware.take_result() if middleware else result


async def _handle_async(call: HandlerCall) -> CallResult:
    # Run the middleware on the event loop, as a worker does. Otherwise tests would pass with a
    # middleware that lacks `uses_database` and prepares the wrong connection in production.
    middleware = get_middleware(call)
    async with middleware or contextlib.nullcontext():
        hooks = simulated_commits.run_commit_hooks()
        await sync_to_async(hooks.__enter__)()
        saved = await sync_to_async(lambda: savepoints.Savepoints().__enter__())()
        try:
            check = sync_to_async(saved.release)
            result = await executor.ainvoke(call, middleware, check, executor.HANDLER_ERRORS)
        finally:
            await sync_to_async(saved.__exit__)()
        if middleware:
            middleware.record(result)
        await sync_to_async(hooks.__exit__)(None, None, None)
    return middleware.take_result() if middleware else result


class _ShardTimers:
    """A shard's scheduled messages, parked groups and rate limits, whose time can be advanced."""

    def __init__(self, client: Any, prefix: str, *, exclude: Collection[bytes]) -> None:
        self._client = client
        self._prefix = prefix
        seconds, microseconds = client.time()
        now_ms = seconds * 1000 + microseconds / 1000
        self._scheduled = client.zrangebyscore(
            f"{prefix}:scheduled", f"({now_ms}", "+inf", withscores=True
        )
        self._parked = [
            (ready, name, due_ms)
            for ready in (f"{prefix}:ready:{tier}" for tier in TIERS)
            for name, due_ms in client.zrangebyscore(ready, now_ms, "(+inf", withscores=True)
            # A leased group's score is its lease expiry, which must not move.
            if name not in exclude and not client.exists(f"{prefix}:lock:".encode() + name)
        ]
        due_times = [due_ms for *_, due_ms in (*self._scheduled, *self._parked)]
        if (queue_free_ms := self._read_rate_state(f"{prefix}:tat:")[1] / 1000) > now_ms:
            due_times.append(queue_free_ms)
        self.remaining_ms: list[float] = [due_ms - now_ms for due_ms in due_times]

    def advance(self, by_ms: float) -> None:
        """Shift due times, rate limits and failure timestamps into the past."""
        client, prefix = self._client, self._prefix
        for name, due_ms in self._scheduled:  # These scores must be whole milliseconds.
            client.zadd(f"{prefix}:scheduled", {name: math.floor(due_ms - by_ms)})
        for ready, name, due_ms in self._parked:
            client.zadd(ready, {name: due_ms - by_ms})
        for key in client.scan_iter(f"{prefix}:tat:*"):
            earlier = " ".join(
                str(us - math.ceil(by_ms * 1000)) for us in self._read_rate_state(key)
            )
            client.set(key, earlier, keepttl=True, xx=True)  # It may have expired since the scan.
        for key in (f"{prefix}:failures", f"{prefix}:outages"):
            for group, value in client.hgetall(key).items():
                count, since_ms = value.split()
                client.hset(key, group, f"{int(count)} {int(since_ms) - math.ceil(by_ms)}")

    def _read_rate_state(self, key: str | bytes) -> list[int]:
        """Return a rate limiter's two timestamps in microseconds, or zeros if it is unused."""
        return [int(part) for part in (self._client.get(key) or b"0 0").split()]
