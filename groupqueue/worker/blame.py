"""Decide whether a message is the cause of its crashes and timeouts.

A crash may count against any message in the process. The count alone therefore only makes a message
a suspect, which must run alone. Before each stage of that run, the stage is stored in Redis, and
a settlement deletes it. A timeout is stored in the same way. A message is exhausted only if its
next delivery finds such evidence, or if its limit is one crash. Scripts can't read a handler's
options, so the worker checks that limit before the call, at the cost of one extra claim.
"""

from __future__ import annotations

import enum
from typing import NamedTuple

DECODE, LOAD, COALESCE, CALL, TIMEOUT = "decode", "load", "coalesce", "call", "timeout"
"""The stages that are stored. `INTERRUPTED` is followed by the number of interruptions."""
INTERRUPTED = "interrupted-"
MAX_INTERRUPTIONS = 2


class Verdict(enum.Enum):
    """What to do with a message."""

    RUN = enum.auto()
    """It isn't known to be the cause, so it continues as an ordinary message."""
    ISOLATE = enum.auto()
    TIMED_OUT = enum.auto()
    """It caused its timeout, so the handler's policy for timeouts applies."""
    POISON = enum.auto()


class Evidence(NamedTuple):
    """What is known about a message, when its call times out or when it is claimed again."""

    stage: str = ""
    is_sole_message: bool = True
    """Whether the call that timed out was handling this message and no other."""
    is_delayed: bool = False
    """Whether something else in the process may have kept that call from running."""
    is_isolated: bool = False
    """Whether that call ran in the isolation process."""
    crashes: int = 0
    has_timed_out: bool = False
    """Whether the message's last error is a timeout."""
    limit: int = 1
    """The handler's crash limit, or the queue's until the message has been decoded."""
    highest_limit: int | None = None
    """Until the message has been decoded, the highest limit that could apply to it."""
    is_async: bool = False


def judge(evidence: Evidence) -> Verdict:  # noqa: PLR0911 - a decision table
    """Return the verdict on a message. Before decoding, RUN means that it is safe to decode."""
    stage, crashes, limit = evidence.stage, evidence.crashes, evidence.limit
    if stage == TIMEOUT:
        had_time = evidence.is_isolated or not evidence.is_delayed
        return Verdict.TIMED_OUT if evidence.is_sole_message and had_time else Verdict.RUN
    is_starved = count_interruptions(stage) >= MAX_INTERRUPTIONS
    if (highest := evidence.highest_limit) is not None:
        if stage == DECODE and crashes >= limit:
            return Verdict.POISON
        is_decodable = stage in (LOAD, CALL) or (evidence.has_timed_out and crashes < highest)
        is_suspect = not is_decodable and crashes >= max(2, highest - 1)
        return Verdict.ISOLATE if is_suspect or is_starved else Verdict.RUN
    if crashes >= limit and (stage in (LOAD, CALL) or limit == 1):
        return Verdict.POISON
    if is_starved or stage in (DECODE, LOAD, COALESCE, CALL) or crashes >= limit:
        return Verdict.ISOLATE
    if evidence.has_timed_out and evidence.is_async:
        # Another timeout would be evidence enough, and cancelling it disturbs no other call.
        return Verdict.RUN
    return Verdict.ISOLATE if crashes >= max(1, limit - 1) else Verdict.RUN


def count_interruptions(stage: str) -> int:
    """Return how often other calls' timeouts have interrupted a message, given its stored stage."""
    count = stage.removeprefix(INTERRUPTED)
    return int(count) if stage.startswith(INTERRUPTED) and count.isdecimal() else 0
