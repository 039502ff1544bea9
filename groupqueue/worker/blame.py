"""Decide whether a message is the cause of its crashes and timeouts.

A crash may count against any message in the process. The count alone therefore only makes a message
a suspect, which must run alone. Before each stage of that run, the stage is stored in Redis, and
a settlement deletes it. A message is exhausted only if its next delivery finds a stage that is
proven to have crashed or timed out, or if its limit is one crash. Scripts can't read a handler's
options, so the worker checks that limit before the call, at the cost of one extra claim.

docs/concepts/leases.md has the resulting rules.
"""

from __future__ import annotations

import enum
from typing import Final, NamedTuple

DECODE, LOAD, COALESCE, CALL = "decode", "load", "coalesce", "call"
"""The stages of a run in the isolation process."""
QUARANTINED, TIMEOUT = "quarantined", "timeout"
"""Stored instead of a stage if a message must run alone, or has caused a timeout."""

# What it means if a lease ends without a settlement.
UNKNOWN: Final = "unknown"
PROVEN: Final = "proven"
"""The supervisor saw the isolation process die, or nothing else was running in the worker."""
STOPPING: Final = "stopping"
"""The worker had been asked to stop, so the next claim counts an interruption, not a crash."""

MAX_INTERRUPTIONS = 2
"""From this interruption on, another call's timeout quarantines a message."""
BASE_RESERVATION_SECONDS = 30.0


class Verdict(enum.Enum):
    """What to do with a message."""

    RUN = enum.auto()
    """It isn't known to be the cause, so it continues as an ordinary message."""
    ISOLATE = enum.auto()
    TIMED_OUT = enum.auto()
    """It caused its timeout, so the handler's policy for timeouts applies."""
    POISON = enum.auto()


class Evidence(NamedTuple):
    """What is known about a message when it is claimed again."""

    stage: str = ""
    is_proven: bool = False
    crashes: int = 0
    has_timed_out: bool = False
    """Whether the message's last error is a timeout."""


def judge_undecoded(evidence: Evidence, limit: int, highest_limit: int) -> Verdict:
    """Return whether a message is safe to decode.

    Its handler isn't known yet. `limit` is the queue's crash limit, and `highest_limit` is the
    highest limit of the queue and all handlers.
    """
    stage, is_proven, crashes, has_timed_out = evidence
    if stage == DECODE and is_proven and crashes >= limit:
        return Verdict.POISON
    if stage in (LOAD, CALL, TIMEOUT):
        return Verdict.RUN  # An earlier delivery got past decoding.
    # A timeout suggests the same. Don't trust that forever, because decoding can time out too.
    if has_timed_out and crashes < highest_limit:
        return Verdict.RUN
    # Isolate one crash before the limit, so that the last crash can be proven. A single crash is
    # left to `judge`, which knows the handler's own limit.
    is_suspect = stage == QUARANTINED or crashes >= max(2, highest_limit - 1)
    return Verdict.ISOLATE if is_suspect else Verdict.RUN


def judge(evidence: Evidence, limit: int, *, is_async: bool = False) -> Verdict:
    """Return the verdict on a decoded message, given its handler's crash limit."""
    stage, is_proven, crashes, has_timed_out = evidence
    if stage == TIMEOUT:
        return Verdict.TIMED_OUT
    is_proven_cause = is_proven and stage in (LOAD, CALL)
    # A limit of one crash allows no second run, in which the cause could be proven.
    if crashes >= limit and (is_proven_cause or limit == 1):
        return Verdict.POISON
    is_already_suspect = stage in (DECODE, LOAD, COALESCE, CALL, QUARANTINED)
    if is_already_suspect or crashes >= limit:
        return Verdict.ISOLATE
    if has_timed_out and is_async:
        # Another timeout would be evidence enough, and cancelling it disturbs no other call.
        return Verdict.RUN
    # Isolate one crash before the limit, so that the last crash can be proven.
    return Verdict.ISOLATE if crashes >= max(1, limit - 1) else Verdict.RUN


def get_reservation_seconds(evidence: Evidence, limit: int) -> float:
    """Return how long a suspect must have the whole worker to itself, or 0.

    A stage without proof means that the supervisor may have died too. Such a death can only be
    blamed on a message if nothing else was running. The time doubles with each crash beyond the
    limit, so that a message that is slow to kill its worker is stopped too.
    """
    if evidence.is_proven or evidence.stage not in (DECODE, LOAD, CALL):
        return 0.0
    excess_crashes = max(0, evidence.crashes - limit)
    return BASE_RESERVATION_SECONDS * 2.0 ** min(excess_crashes, 20)


def caused_timeout(*, is_sole_message: bool, is_delayed: bool, is_isolated: bool) -> bool:
    """Return whether a message is known to be the cause of its call's timeout.

    `is_delayed` says that something else in the process may have kept the call from running.
    """
    return is_sole_message and (is_isolated or not is_delayed)
