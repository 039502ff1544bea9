"""Verify the rows written by handlers against the messages that were published.

The checks are listed in CHECKS. Only "starved" depends on execution speed. A violation is only
accepted through one of the conditions in exemptions.py.
"""

from __future__ import annotations

import bisect
import itertools
import math
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Final

from proof.commits import exemptions, limited_tasks
from proof.commits.exemptions import MAX_AFTERMATH_SECONDS, overlaps
from proof.commits.history import (
    Defect,
    History,
    Publication,
    Verdict,
)

# Redis and the outbox both round to milliseconds.
ROUNDING_SECONDS = 0.003

MAX_WAIT_SECONDS = 120.0
"""How long a healthy message may take once it is due and first in its group."""
MAX_GAP_SECONDS = 0.1
"""Under load, a longer time between two effects shows that the machine is slow."""
MAX_SLOW_GAP_SECONDS = 10.0
"""Any time between two effects beyond this is a standstill, which a slow machine doesn't excuse."""

RATE_PER_SECOND, RATE_BURST = 2, 2
"""The rate limit of each group whose name starts with "limited-"."""
# A token is the time of the claim, but a worker can add messages to its lease somewhat later.
RATE_TOLERANCE_SECONDS = 1.5

INJECTED, DEFECTIVE = "injected", "defective"
"""The reasons passed to `Reject` by a one-time fault and by a defective message."""

WITHDRAWN: Final = "withdrawn"
"""Marks a message that an operator tries to purge, skip or cancel, so it may have no effect."""
DECLINED: Final = "declined"
"""Marks a `once` call that is declined unless a later call of its group has committed."""
EDITED = "edited"
"""The family of the messages that halt their group until an operator edits them."""
PAUSED = "paused"
"""The family of the groups that stay paused across losses."""
OPERATED_FAMILIES = (WITHDRAWN, EDITED, PAUSED, "rescheduled", "contested")
"""The families whose messages wait for an operator."""
DISTANT_SECONDS = 86_400
"""The delay of the messages that only run because an operator reschedules them."""

EXPECTED_REASONS: dict[Defect, tuple[str, ...]] = {
    "reject": (DEFECTIVE,),
    "crash": ("poison",),
    "hang": ("timeout",),
    # If other calls are running in the blocked process, the timeout counts as a plain crash.
    "hold_gil": ("timeout", "poison"),
}
"""The reasons for which a message with a permanent defect may be dead-lettered."""


def find_violations(history: History) -> dict[str, list[str]]:
    """Return the descriptions of all violations, keyed by check name."""
    history.exempted.clear()
    return {
        name: violations for name, check in CHECKS.items() if (violations := list(check(history)))
    }


def measure_waits(history: History) -> Iterator[tuple[float, Publication]]:
    """Yield how long each handled message took once it was due and its group had made progress."""
    for start, end, message in _find_waits(history):
        yield end - start, message


def _find_waits(history: History) -> Iterator[tuple[float, float, Publication]]:
    events = [(effects[0].at, message) for message, effects in history.handled.items()]
    events += [
        (at, history.by_id[key]) for key, _, at, _ in history.verdicts if key in history.by_id
    ]
    progress: dict[str, list[tuple[float, Publication]]] = defaultdict(list)
    for at, message in sorted(events):
        progress[message.group].append((at, message))
    for message, (effect, *_) in history.handled.items():
        if message.group.startswith(OPERATED_FAMILIES):
            continue
        group_events = progress[message.group]
        before = group_events[: bisect.bisect_left(group_events, (effect.at,))]
        times = (at for at, other in reversed(before) if _may_wait_for(message, other))
        yield max(message.due_at, next(times, 0)), effect.at, message


def _may_wait_for(message: Publication, other: Publication) -> bool:
    """In a concurrent group, a message only waits for the slots of those that were due earlier."""
    return message.order != "none" or other.due_at < message.due_at


def _find_starved(history: History) -> Iterator[str]:
    for start, end, message in _find_waits(history):
        seconds = end - start
        if seconds <= MAX_WAIT_SECONDS:
            continue
        if seconds - _measure_slowdown(history, start, end) > MAX_WAIT_SECONDS:
            yield f"{message} waited for {seconds:.0f} s"
        else:
            history.exempted[exemptions.SLOW_MACHINE] += 1


def _measure_slowdown(history: History, start: float, end: float) -> float:
    """Return how many seconds of a period were lost to all groups alike.

    On a slow machine, faults follow each other so closely that one turn of the groups takes
    minutes. That excuses neither a long standstill nor a wait after the load has ended.
    """
    load = [message for message in history.publications.values() if not message.parent]
    end = min(end, max(message.due_at - message.delay for message in load))
    times = sorted(first.at for first, *_ in history.handled.values() if start < first.at < end)
    gaps = [later - earlier for earlier, later in itertools.pairwise([start, *times, end])]
    return sum(
        min(gap, MAX_SLOW_GAP_SECONDS) - MAX_GAP_SECONDS for gap in gaps if gap > MAX_GAP_SECONDS
    )


def _find_lost(history: History) -> Iterator[str]:
    may_have_no_effect = {*EXPECTED_REASONS, WITHDRAWN, DECLINED}
    next_kinds: dict[str, str] = {}
    last_handled_at: dict[tuple[str, str], float] = defaultdict(lambda: -math.inf)
    for message in reversed(history.publications.values()):
        key = message.group, message.kind
        has_successor = next_kinds.get(message.group) == message.kind
        next_kinds[message.group] = message.kind
        if effects := history.handled.get(message):
            last_handled_at[key] = max(last_handled_at[key], effects[-1].at)
        elif message.defect not in may_have_no_effect:
            # A redriven message can end up directly ahead of any later message in its group.
            is_superseded = message.coalesces and (
                has_successor
                or exemptions.was_superseded_after_redrive(history, message, last_handled_at[key])
            )
            if not is_superseded:
                yield f"{message} had no effect"


def _find_duplicated(history: History) -> Iterator[str]:
    for message, effects in history.handled.items():
        if message.once and not all(
            exemptions.was_pruned(history, [effect.at], repeat.at)
            for effect, repeat in itertools.pairwise(effects)
        ):
            yield f"{message} had {len(effects)} effects"


def _find_revived(history: History) -> Iterator[str]:
    for message_id, started, ended, is_task in history.withdrawals:
        message = history.by_id[message_id]
        effects = history.handled.get(message, ())
        if is_task and message.once and history.is_durable and effects:
            if not exemptions.was_pruned(history, [ended], effects[0].at):
                yield f"{message} took effect although cancel() had returned True"
            continue
        claim_times = [effect.token / 1_000_000 for effect in effects]
        if 0 in claim_times:  # A task's effect has no token.
            claim_times = history.evidence.get_claim_times(message_id)
        is_revived = any(at > ended for at in claim_times)
        if is_revived and not exemptions.was_undone(history, started, ended):
            yield f"{message} was claimed after it had been withdrawn"


def _find_late(history: History) -> Iterator[str]:
    for message, (effect, *_) in history.handled.items():
        if message.defect != DECLINED or exemptions.has_given_up_place(history, message, effect.at):
            continue
        calls = history.evidence.get_calls(message.message_id)
        # The last call before the effect is the one that wrote it.
        declined_at = sorted(call.end or call.start for call in calls if call.start <= effect.at)[
            :-1
        ]
        if not exemptions.was_pruned(history, declined_at, effect.at):
            yield f"{message} took effect after its group had continued without it"


def _find_reverted(history: History) -> Iterator[str]:
    last_unchanged = dict(sorted(history.unchanged))
    for message_id, started, ended, due_at in history.changes:
        message = history.by_id[message_id]
        texts = []
        if last_unchanged.get(message_id, 0) > ended:
            texts.append("had its original payload or due time after it had been changed")
        for effect in history.handled.get(message, ()):
            is_early = effect.token / 1_000_000 > ended and effect.at < due_at - ROUNDING_SECONDS
            if is_early and not exemptions.has_lost_delay(history, message, effect.at):
                texts.append(f"was handled {due_at - effect.at:.3f} s before its new due time")
        if texts and not exemptions.was_undone(history, started, ended):
            yield from (f"{message} {text}" for text in texts)


def _find_uncommitted(history: History) -> Iterator[str]:
    for effect in history.effects:
        if effect.number not in history.publications:
            yield f"{effect.number} was rolled back but had an effect"


def _find_partial(history: History) -> Iterator[str]:
    for message, effects in history.handled.items():
        if not all(effect.is_complete for effect in effects):
            yield f"{message} committed unfinished work"


def _find_early(history: History) -> Iterator[str]:
    for message, effects in history.handled.items():
        ran_at = min(effect.at for effect in effects)
        seconds = message.due_at - ran_at
        if not message.delay or seconds <= ROUNDING_SECONDS:
            continue
        # Only `hold` lets a delayed message keep its place, where an operator can skip it.
        may_be_skipped = message.order == "fifo" and message.message_id in history.deliberately_dead
        if not (may_be_skipped and exemptions.has_lost_delay(history, message, ran_at)):
            yield f"{message} was handled {seconds:.3f} s early"


def _find_reordered(history: History) -> Iterator[str]:
    waiting: dict[str, dict[int, Publication]] = defaultdict(dict)
    for message in history.publications.values():
        if message in history.handled and message.defect != DECLINED:  # See `_find_late`.
            waiting[message.group][message.number] = message
    for message, (effect, *_) in history.handled.items():
        group = waiting[message.group]
        group.pop(message.number, None)
        for earlier in list(group.values()):
            if earlier.number > message.number:
                break
            if not _must_precede(earlier, message):
                continue
            if exemptions.has_given_up_place(history, earlier, effect.at, later=message):
                continue
            successor = _find_superseding(history, earlier)
            if not (
                successor and exemptions.was_brought_back(history, earlier, successor, effect.at)
            ):
                yield f"{message} overtook {earlier}"
                break


def _find_superseding(history: History, message: Publication) -> Publication | None:
    """Return the next message in the group if it can supersede this one."""
    if not message.coalesces:
        return None
    for other in history.publications.values():
        if other.group == message.group and other.number > message.number:
            return other if other.kind == message.kind else None
    return None


def _must_precede(earlier: Publication, later: Publication) -> bool:
    match earlier.order, later.order:
        case "fifo", "fifo" | "eta" | "delay":
            return True
        case "eta", "eta" | "delay":
            return earlier.due_at + ROUNDING_SECONDS < later.due_at
        case "eta", "fifo":
            # A message published with `hold` is added to its group before it is due.
            return earlier.due_at + ROUNDING_SECONDS < later.due_at - later.delay
        case "delay", "delay":
            # Delays are relative to the commit time, which is not known here.
            return earlier.transaction == later.transaction and earlier.delay <= later.delay
    return False


def _find_unfenced(history: History) -> Iterator[str]:
    tokens: dict[str, int] = defaultdict(int)
    for message, (effect, *_) in history.handled.items():
        # Tasks can't read their token.
        if message.once and message.order != "none" and effect.token:
            is_outdated = effect.token < tokens[message.group]
            if is_outdated and not exemptions.may_share_group(history, effect):
                yield f"{message} committed with token {effect.token} after {tokens[message.group]}"
            tokens[message.group] = max(effect.token, tokens[message.group])


def _find_discarded(history: History) -> Iterator[str]:
    # The worker and the operator can both report the same dead letter.
    first_reports = {
        (verdict.message_id, verdict.reason): verdict
        for verdict in sorted(history.verdicts, key=lambda verdict: verdict.at, reverse=True)
        if not verdict.is_halt
    }
    for verdict in first_reports.values():
        if _is_justified(history, verdict):
            continue
        message_id, reason, at, _is_halt = verdict
        message = history.by_id.get(message_id, message_id)
        last_call = history.evidence.describe(message_id, at)
        yield f"{message} was dead-lettered without cause: {reason} ({last_call})"


def _is_justified(history: History, verdict: Verdict) -> bool:
    if verdict.reason in ("skipped", INJECTED):
        return verdict.message_id in history.deliberately_dead
    message = history.by_id.get(verdict.message_id)
    defect = message.defect if message else ""
    if verdict.reason == DEFECTIVE:
        return defect == "reject"
    if defect in EXPECTED_REASONS:
        return history.evidence.justifies(verdict.message_id, verdict.reason, verdict.at)
    return exemptions.was_crashed(history, verdict) or exemptions.has_timed_out(history, verdict)


def _find_halted(history: History) -> Iterator[str]:
    for message_id, reason, _, is_halt in history.verdicts:
        if is_halt and (message_id not in history.halted or reason != "max_attempts"):
            message = history.by_id.get(message_id, message_id)
            yield f"{message} halted its group without cause: {reason}"


def _find_mishandled(history: History) -> Iterator[str]:
    reasons: dict[str, set[str]] = defaultdict(set)
    for verdict in history.verdicts:
        if not verdict.is_halt:
            reasons[verdict.message_id].add(verdict.reason)
    for message in history.publications.values():
        expected, found = EXPECTED_REASONS.get(message.defect), reasons[message.message_id]
        if expected and message in history.handled:
            yield f"{message} had an effect despite its defect: {message.defect}"
        elif expected and found.isdisjoint(expected):
            # Faults can use up the crash limit before a timeout is ever recorded.
            if "poison" in found and exemptions.was_crashed_before_timeout(history, message):
                continue
            yield f"{message} was never dead-lettered as {' or '.join(expected)}: {sorted(found)}"


def _find_leaked(history: History) -> Iterator[str]:
    children = Counter(message.parent for message in history.publications.values())
    for message in history.publications.values():
        commits = len(history.handled.get(message, ()))
        # An effect that leaked from the same call is reported as duplicated.
        if children[message.number] > commits:
            yield f"{message} published {children[message.number]} times in {commits} commits"


def _find_overdue(history: History) -> Iterator[str]:
    for number, pid, at in history.overruns:
        message = history.publications[number]
        if not exemptions.had_no_supervisor(history, message, pid, at):
            yield f"{message} outlived its timeout in process {pid}: {message.defect}"


def _find_misreported(history: History) -> Iterator[str]:
    for task_id, at in history.failed_tasks.items():
        # A task can be skipped or exhausted between its commit and its acknowledgement.
        if not exemptions.was_removed_before_ack(history, history.by_id[task_id], at):
            yield f"{history.by_id[task_id]} committed but was reported as FAILED"


def _find_unthrottled(history: History) -> Iterator[str]:
    claims: dict[str, list[tuple[float, float]]] = defaultdict(list)
    for message, effects in history.handled.items():
        if message.group.startswith("limited-"):
            kept_at = history.kept_at.get(message.message_id, math.inf)
            claims[message.group].append((effects[0].token / 1_000_000, kept_at))
    for group, all_claims in claims.items():
        gaps = list(_find_rate_gaps(history, group, all_claims))
        times = sorted(
            at
            for at, kept_at in all_claims
            if not any(start <= at <= end and kept_at >= cutoff for start, end, cutoff in gaps)
        )
        if at := _find_excess(times, history.losses, history.rolled_back):
            yield f"{group} exceeded its rate limit at {at:.3f}"
        elif _find_excess(times):
            history.exempted[exemptions.RATE_USAGE_LOST] += 1
        elif _find_excess(sorted(at for at, _kept_at in all_claims)):
            history.exempted[exemptions.RATE_MISSING] += 1


def _find_excess(
    times: Sequence[float],
    all_losses: Sequence[tuple[float, float]] = (),
    rolled_back: Sequence[tuple[float, float]] = (),
) -> float | None:
    """Return the first claim that overflows a leaky bucket."""
    allowance = RATE_BURST + RATE_TOLERANCE_SECONDS * RATE_PER_SECOND
    unused_losses = list(all_losses)
    level = previous = last_empty_at = 0.0
    for at in times:
        level = max(0.0, level - (at - previous) * RATE_PER_SECOND) + 1
        # A failover also rolls back the state of the rate limiter.
        if overlaps(rolled_back, previous, at):
            level = 1
        if level == 1:
            last_empty_at = at
        if level > allowance:
            # The usage of a rate limit isn't restored, so each loss allows one more burst.
            losses = [loss for loss in unused_losses if loss[0] <= at and last_empty_at <= loss[1]]
            if not losses:
                return at
            unused_losses.remove(losses[0])
            level -= RATE_BURST
        previous = at
    return None


def _find_rate_gaps(
    history: History, group: str, claims: Sequence[tuple[float, float]]
) -> Iterator[tuple[float, float, float]]:
    """Yield the periods in which a group's rate limit may have been missing from Redis.

    The third value is a cutoff: messages that were kept before it must still obey the limit.
    """
    observations = [
        observation for observation in history.rate_observations if group in observation.groups
    ]

    def find_observation(after: float) -> float:
        seen_at = next((seen.end for seen in observations if seen.start > after), math.inf)
        return min(seen_at, after + MAX_AFTERMATH_SECONDS)

    gap_end = -math.inf
    for start, end in sorted({*history.losses, *history.rolled_back}):
        if (start, end) in history.rolled_back:
            if start <= gap_end:  # The older state may have kept messages but no limit.
                yield start, (gap_end := find_observation(end)), -math.inf
        elif not overlaps(history.rolled_back, start, end):
            gap_end = find_observation(end)
            # The limit is restored before any kept message.
            restored = (at for at, kept_at in claims if kept_at < start and at > end)
            yield start, min([gap_end, *restored]), start


def _find_unheld(control: str, history: History) -> Iterator[str]:
    for hold in history.holds:
        for message_id in hold.message_ids if hold.control == control else ():
            message = history.by_id[message_id]
            claim_times = history.evidence.get_claim_times(message_id)
            if not all(
                exemptions.was_sent_before_restore(history, hold, message, at)
                or exemptions.was_control_undone(history, hold, at)
                for at in claim_times
                if hold.start < at < hold.end
            ):
                yield f"{message} was claimed despite a {control}"


def _find_uncancelled(history: History) -> Iterator[str]:
    for message_id, outcome, at, due_at in history.cancels:
        if outcome != "True" and at < min(due_at - ROUNDING_SECONDS, history.calm_until):
            yield f"cancelling {history.by_id[message_id]} without a fault gave {outcome}"


def _find_restored(history: History) -> Iterator[str]:
    for text, at in history.restores:
        if at < history.calm_until:
            yield f"{text} at {at:.3f}, before any fault"


CHECKS = {
    "lost": _find_lost,
    "starved": _find_starved,
    "duplicated": _find_duplicated,
    "revived": _find_revived,
    "late": _find_late,
    "reverted": _find_reverted,
    "uncommitted": _find_uncommitted,
    "partial": _find_partial,
    "early": _find_early,
    "reordered": _find_reordered,
    "unfenced": _find_unfenced,
    "discarded": _find_discarded,
    "halted": _find_halted,
    "mishandled": _find_mishandled,
    "leaked": _find_leaked,
    "overdue": _find_overdue,
    "misreported": _find_misreported,
    "unthrottled": _find_unthrottled,
    "unlimited": limited_tasks.find_excess_calls,
    "unpaused": partial(_find_unheld, "pause"),
    "unstopped": partial(_find_unheld, "stop"),
    "uncancelled": _find_uncancelled,
    "restored": _find_restored,
}
