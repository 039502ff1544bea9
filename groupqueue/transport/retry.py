"""What follows a call that found its server unavailable? Decided here for both executors."""

from __future__ import annotations

import random
import time
from collections.abc import Iterable, Iterator
from typing import Any, TypeVar, cast

from groupqueue.core import calls
from groupqueue.core.calls import Flow, ScriptCall
from groupqueue.core.topology import MessagesMigrating
from groupqueue.exceptions import (
    DedupConflict,
    GroupFull,
    GroupQueueError,
    OutcomeUnknown,
    ServerUnavailable,
    StaleLease,
    WrongShards,
)
from groupqueue.transport.errors import REFUSED, NotReached, after_both, of_repetition

T = TypeVar("T")

# A publish that was refused in so many words was answered.
REFUSALS = (DedupConflict, GroupFull, MessagesMigrating, WrongShards)

SHORTEST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS = 0.02, 0.4


def repeated(call: ScriptCall[T], error: ServerUnavailable, pauses: Iterable[float]) -> Flow[T]:
    """Send a call again after each pause, while it is repeatable or has surely done nothing.

    Raises what is known of all attempts together.
    """
    for pause_seconds in pauses:
        is_undone = isinstance(error, NotReached)
        if not (call.repeatable or is_undone):
            break
        yield pause_seconds
        try:
            return cast(T, (yield call))
        except ServerUnavailable as again:
            error = after_both(error, again)
        except StaleLease as stale:
            if is_undone:
                raise
            raise OutcomeUnknown(stale.lease) from stale
        except REFUSED as refusal:
            raise of_repetition(error, refusal) from refusal
        except REFUSALS as refusal:
            if is_undone or not _is_numbered(call) or (yield from _is_final(call, error, refusal)):
                raise
    raise error


def pauses_within(pauses: Iterable[float], seconds: float) -> Iterator[float]:
    """Give these pauses, but no further one after so many seconds."""
    until = time.monotonic() + seconds
    for pause_seconds in pauses:
        yield pause_seconds
        if time.monotonic() >= until:
            return


def pauses_until(until: float) -> Iterator[float]:
    """Give growing pauses up to a moment; uneven ones, or all callers would return at once."""
    yield 0.0
    longest = SHORTEST_PAUSE_SECONDS
    while (left := until - time.monotonic()) > 0:
        yield min(left, random.SystemRandom().uniform(longest / 2, longest))
        longest = min(2 * longest, LONGEST_PAUSE_SECONDS)


def _is_numbered(call: ScriptCall[Any]) -> bool:
    """Say whether a call is a publisher's; rows of an outbox are known by their ids instead."""
    return call.script in ("publish", "publish_with") and not str(call.arguments[0]).startswith("@")


def _is_final(
    call: ScriptCall[Any], error: ServerUnavailable, refusal: GroupQueueError
) -> Flow[bool]:
    """Say whether a refused publish stays so, though an earlier attempt may be on its way."""
    try:
        return bool((yield calls.consume_sequence_number(call)))
    except GroupQueueError:
        raise of_repetition(error, refusal) from refusal
