"""The violations that the manual allows in the end-to-end test. See proof/exemptions.py.

A check asks for an exemption only after it has found a violation, so that the counts say how many
violations were excused. Each docstring gives the exemption's window of time.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterable
from typing import Concatenate, ParamSpec

from proof.commits.evidence import MARGIN_SECONDS, MAX_CALL_SECONDS, Call
from proof.commits.history import Effect, History, Hold, Publication, Verdict
from proof.exemptions import Exemption, cite_rare_case

P = ParamSpec("P")
Period = tuple[float, float]
Condition = Callable[Concatenate["History", P], bool]

MAX_RESTORE_SECONDS = 30.0
"""How long after a loss a pause or a stop may still be missing."""
MAX_AFTERMATH_SECONDS = 120.0
"""How long after a loss a message that it has brought back may run, or a rate limit be missing."""

DURABLE = "docs/how-to/durable.md"
GUARANTEES = "docs/concepts/guarantees.md"
_OLDER_STATE = "The older state lacks the action"
_BEFORE_RESTORE = "a new task starts before it's restored"
_OWN_CRASH = (
    "If you kill only the isolation process, or a worker that is reserved for one message dies,"
    " the crash counts against the message that was running."
)
_LOST_SLOT = (
    "A call doesn't count if it runs on after losing its lease, or if it started before Redis lost"
    " its data."
)

EXEMPTIONS: list[Exemption] = []


def _declare(name: str, page: str, sentence: str) -> Exemption:
    EXEMPTIONS.append(Exemption(name, page, sentence))
    return EXEMPTIONS[-1]


def _exempts(name: str, page: str, sentence: str) -> Callable[[Condition[P]], Condition[P]]:
    """Declare an exemption, and count it whenever the decorated condition is true."""
    exemption = _declare(name, page, sentence)

    def decorate(condition: Condition[P]) -> Condition[P]:
        @functools.wraps(condition)
        def apply(history: History, /, *args: P.args, **kwargs: P.kwargs) -> bool:
            applies = condition(history, *args, **kwargs)
            history.exempted[exemption] += applies
            return applies

        return apply

    return decorate


def overlaps(periods: Iterable[Period], started: float, ended: float) -> bool:
    """Return whether any of the periods overlaps the time from `started` to `ended`."""
    return any(started <= end and start <= ended for start, end in periods)


# The inbox's retention ----------------------------------------------------------------------


@_exempts(
    "inbox record pruned before a failover",
    "docs/how-to/exactly-once.md",
    "Make it longer than the age of any Redis backup you might restore, or its messages are handled"
    " again.",
)
def was_pruned(history: History, ended_at: Iterable[float], again_at: float) -> bool:
    """A call ended in a period that lacks protection, and the message soon ran again."""
    return any(
        start <= at <= end and again_at <= end + MAX_AFTERMATH_SECONDS
        for at in ended_at
        for start, end in history.unprotected
    )


# Dead letters -------------------------------------------------------------------------------


@_exempts(
    "dead letter overtaken",
    GUARANTEES,
    "If you let a group continue without a message, that message loses its place in the order.",
)
def has_given_up_place(
    history: History, message: Publication, overtaken_at: float, later: Publication | None = None
) -> bool:
    """It was dead-lettered before that time, and wasn't back when the later one was published."""
    if not _was_dead(history, message, overtaken_at):
        return False
    ran_at = history.handled[message][0].at
    published_at = later.due_at - later.delay if later else -math.inf
    returns = _list_returns(history, message, before=ran_at)
    was_away = any(published_at <= end for _start, end in returns)
    return was_away or _was_removed_during_call(history, message, ran_at)


@_exempts(
    "dead letter superseded after a redrive",
    "docs/operations/dead-letters.md",
    "Messages return to the front of their group in their original order",
)
def was_superseded_after_redrive(history: History, message: Publication, later_at: float) -> bool:
    """It was dead-lettered and came back, before a later message of its kind took effect."""
    return bool(_list_returns(history, message, before=later_at))


@_exempts(
    "dead letter due at once",
    "docs/reference/scheduling.md",
    "If a message is dead-lettered before it's due, a redrive doesn't bring back its delay.",
)
def has_lost_delay(history: History, message: Publication, ran_at: float) -> bool:
    """The message was dead-lettered and came back, before it ran."""
    return bool(_list_returns(history, message, before=ran_at))


@_exempts(
    "committed task dead-lettered",
    "docs/how-to/exactly-once.md",
    "It then ends as `FAILED`, although its writes are committed.",
)
def was_removed_before_ack(history: History, message: Publication, failed_at: float) -> bool:
    """It was seen as FAILED between becoming a dead letter and MARGIN_SECONDS after its return."""
    if not _was_dead(history, message, failed_at):
        return False
    if message.defect == "withdrawn":  # Its dead letter is deleted instead.
        return True
    returns = _list_returns(history, message, before=math.inf)
    return any(failed_at <= end + MARGIN_SECONDS for _start, end in returns)


def _was_dead(history: History, message: Publication, at: float) -> bool:
    return history.dead_since.get(message.message_id, math.inf) <= at


def _was_removed_during_call(history: History, message: Publication, ran_at: float) -> bool:
    """Return whether a message was dead-lettered between the claim and the effect of a call."""
    return any(
        # A verdict is only recorded after the group has continued.
        call.token / 1_000_000 <= verdict.at <= ran_at + MAX_CALL_SECONDS
        for verdict in history.verdicts
        if verdict.message_id == message.message_id and not verdict.is_halt
        for call in history.evidence.get_calls(message.message_id)
        if call.start <= ran_at <= call.latest_end
    )


def _list_returns(history: History, message: Publication, *, before: float) -> list[Period]:
    """Return the periods before some time in which a dead letter may have rejoined its group."""
    if not _was_dead(history, message, before):
        return []
    periods = [
        (start, end)
        for group, start, end in history.redrives
        # Without an order, the name of the group in Redis may be a generated one.
        if group == message.group or message.order == "none"
    ]
    for start, end in (*history.losses, *history.rolled_back):  # These can undo a dead letter.
        periods.append((start, end + MAX_RESTORE_SECONDS))
    dead_since = history.dead_since[message.message_id]
    return [period for period in periods if overlaps([period], dead_since, before)]


@_exempts("healthy message crashed by a fault", GUARANTEES, _OWN_CRASH)
def was_crashed(history: History, verdict: Verdict) -> bool:
    """A fault came within MARGIN_SECONDS of a call that ran alone at the crash limit."""
    return verdict.reason == "poison" and history.evidence.justifies(*verdict[:3])


@_exempts(
    "healthy message timed out",
    "docs/how-to/timeouts.md",
    "When the limit passes, the worker logs where the handler hung and ends the call",
)
def has_timed_out(history: History, verdict: Verdict) -> bool:
    """An earlier call lasted for its timeout, or a stall came within MARGIN_SECONDS of it."""
    return verdict.reason == "timeout" and history.evidence.justifies(*verdict[:3])


@_exempts("hanging message crashed by a fault", GUARANTEES, _OWN_CRASH)
def was_crashed_before_timeout(history: History, message: Publication) -> bool:
    """Another fault came within MARGIN_SECONDS of its call at the crash limit."""
    return message.defect == "hang" and history.evidence.was_interrupted(message.message_id)


@_exempts(
    "GIL held without a supervisor",
    "docs/how-to/timeouts.md",
    "If the supervisor dies while the handler holds the GIL, nothing can end the handler.",
)
def had_no_supervisor(history: History, message: Publication, pid: int, at: float) -> bool:
    """The supervisor was killed at most MAX_CALL_SECONDS before the overrun."""
    return message.defect == "hold_gil" and history.evidence.was_orphaned(
        pid, at - MAX_CALL_SECONDS, at
    )


# Older states -------------------------------------------------------------------------------


@_exempts("action rolled back", cite_rare_case(5), _OLDER_STATE)
def was_undone(history: History, started: float, ended: float) -> bool:
    """The action overlaps the writes that a snapshot or a stale primary lacks."""
    return overlaps(history.rolled_back, started, ended)


@_exempts(
    "leases on two primaries",
    GUARANTEES,
    "If Redis has two primaries or returns to an older state, handlers that hold a lease at that"
    " time can commit in either order.",
)
def may_share_group(history: History, effect: Effect) -> bool:
    """A rollback overlaps the time from the claim to the effect."""
    claimed_at = effect.token / 1_000_000
    return history.is_durable and overlaps(history.rolled_back, claimed_at, effect.at)


@_exempts(
    "superseded message brought back",
    cite_rare_case(9),
    "The loss undoes the merge.",
)
def was_brought_back(
    history: History, message: Publication, successor: Publication, overtaken_at: float
) -> bool:
    """A loss followed the successor's publish, and the message ran soon after that loss."""
    if history.is_durable and message.once:
        return False
    if history.is_durable:  # A kept row or a stalled sender can bring it back after any loss.
        losses = [*history.rolled_back, *history.losses]
    else:  # The failover must have undone the merge.
        losses = [(start, end) for start, end in history.rolled_back if start <= overtaken_at]
    ran_at = history.handled[message][0].at
    return any(
        successor.due_at <= end and start <= ran_at <= end + MAX_AFTERMATH_SECONDS
        for start, end in losses
    )


# Controls -----------------------------------------------------------------------------------


@_exempts("new message before a control was back", cite_rare_case(6), _BEFORE_RESTORE)
def was_sent_before_restore(
    history: History, hold: Hold, message: Publication, claimed_at: float
) -> bool:
    """A loss came before the message was kept, and the claim before the control was seen again."""
    is_new = message.due_at >= hold.requested_at  # A stop also holds older, kept messages.
    losses = _list_early_losses(history, hold)
    return is_new and claimed_at < hold.seen_at and _is_during_restore(losses, claimed_at)


@_exempts("control rolled back", cite_rare_case(5), _OLDER_STATE)
def was_control_undone(history: History, hold: Hold, claimed_at: float) -> bool:
    """The older state precedes the control or its restore, and the claim soon followed."""
    restored_by = [end + MAX_RESTORE_SECONDS for _start, end in _list_early_losses(history, hold)]
    missing_until = max(hold.start, min(hold.seen_at, max(restored_by, default=0.0)))
    rollbacks = [
        period
        for period in history.rolled_back
        if overlaps([period], hold.requested_at, missing_until)
    ]
    return _is_during_restore(rollbacks, claimed_at)


def _list_early_losses(history: History, hold: Hold) -> list[Period]:
    """Return the losses between the request for a control and the time its messages were kept."""
    return [loss for loss in history.losses if overlaps([loss], hold.requested_at, hold.start)]


def _is_during_restore(losses: Iterable[Period], at: float) -> bool:
    return any(start <= at <= end + MAX_RESTORE_SECONDS for start, end in losses)


# Limits -------------------------------------------------------------------------------------
# These depend on all claims of a group or key, so their checks apply and count them.

RATE_MISSING = _declare("rate limit not yet restored", cite_rare_case(6), _BEFORE_RESTORE)
"""From a loss until the limit is seen again, for at most MAX_AFTERMATH_SECONDS."""
RATE_USAGE_LOST = _declare(
    "usage of a rate limit lost",
    DURABLE,
    "How much of a rate limit has been used, so each loss allows another burst.",
)
"""A rollback between two claims, or one burst for a loss while the bucket wasn't empty."""
SLOT_LOST = _declare("call without its slot", "docs/reference/concurrency.md", _LOST_SLOT)
"""See `may_have_lost_slot`."""
SLOW_MACHINE = _declare(
    "slow machine",
    GUARANTEES,
    "Every ready group is eventually claimed, whatever its priority.",
)
"""While the load lasts, up to ten seconds of each time in which no group made progress."""


def may_have_lost_slot(history: History, call: Call) -> bool:
    """Return whether a lease was released, or Redis lost its claim within MARGIN_SECONDS."""
    claimed_at = call.token / 1_000_000
    losses = [*history.losses, *history.rolled_back]
    is_lost = overlaps(losses, claimed_at, claimed_at + MARGIN_SECONDS)
    return is_lost or history.evidence.may_be_released(call)
