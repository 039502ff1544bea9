"""Retry calls that failed because Redis was unavailable. Shared by both transports."""

from __future__ import annotations

import random
import time
from collections.abc import Iterable, Iterator
from typing import Any, TypeVar, cast

from groupqueue.common.service_threads import mark_progress
from groupqueue.core import calls
from groupqueue.core.calls import Flow, ScriptCall
from groupqueue.core.shard_layout import MessagesMigrating
from groupqueue.exceptions import (
    DedupConflict,
    GroupFull,
    GroupQueueError,
    OutcomeUnknown,
    ServerUnavailable,
    StaleLease,
    WrongShards,
)
from groupqueue.transport.error_translation import (
    SERVER_REJECTIONS,
    CommandNotExecuted,
    combine_errors,
    rejected_retry_error,
)

T = TypeVar("T")

# Errors that a publish script returns as its reply, so the outcome is known.
PUBLISH_REJECTIONS = (DedupConflict, GroupFull, MessagesMigrating, WrongShards)

MIN_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS = 0.02, 0.4


def retry_call(call: ScriptCall[T], error: ServerUnavailable, delays: Iterable[float]) -> Flow[T]:
    """Retry a call that failed with `error`, waiting for each of `delays` in turn.

    A call is only retried if it is idempotent or was never executed. If the server stays
    unavailable, raise ServerUnavailable. The error is only a CommandNotExecuted if none of the
    attempts was executed.
    """
    mark_progress()
    for delay_seconds in delays:
        never_executed = isinstance(error, CommandNotExecuted)
        if not (call.repeatable or never_executed):
            break
        yield delay_seconds
        try:
            return cast(T, (yield call))
        except ServerUnavailable as retry_error:
            mark_progress()
            error = combine_errors(error, retry_error)
        except StaleLease as stale:
            if never_executed:
                raise
            # The earlier attempt may have ended the lease by settling it.
            raise OutcomeUnknown(stale.lease) from stale
        except SERVER_REJECTIONS as rejection:
            raise rejected_retry_error(error, rejection) from rejection
        except PUBLISH_REJECTIONS as rejection:
            if never_executed or not call.has_sequence_number:
                raise
            is_rejected = yield from _confirm_rejection(call, error, rejection)
            if is_rejected:
                raise
            # An earlier attempt has stored the messages, which the next retry will report.
    raise error


def delays_within(delays: Iterable[float], seconds: float) -> Iterator[float]:
    """Yield the given delays, stopping once `seconds` have elapsed."""
    deadline = time.monotonic() + seconds
    for delay_seconds in delays:
        yield delay_seconds
        if time.monotonic() >= deadline:
            return


def backoff_until(deadline: float) -> Iterator[float]:
    """Yield exponential delays until the deadline, with jitter to spread out the retries."""
    yield 0.0
    max_delay = MIN_BACKOFF_SECONDS
    while (remaining := deadline - time.monotonic()) > 0:
        yield min(remaining, random.SystemRandom().uniform(max_delay / 2, max_delay))
        max_delay = min(2 * max_delay, MAX_BACKOFF_SECONDS)


def _confirm_rejection(
    call: ScriptCall[Any], error: ServerUnavailable, rejection: GroupQueueError
) -> Flow[bool]:
    """Make sure that a publish has no effect after its retry was rejected.

    The original request may still be in transit, so this stops it from being applied later. Return
    False if it has already stored the messages, in which case the caller can ignore the rejection.
    """
    try:
        return bool((yield calls.publish.consume_sequence_number(call)))
    except GroupQueueError:
        raise rejected_retry_error(error, rejection) from rejection
