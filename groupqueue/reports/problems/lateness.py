"""Decide whether a delay is expected, or needs a person's attention.

Work is late when it has waited longer than MAX_LATENESS. That is only expected if its own backlog
is shrinking, and the project asked for a slow pace, for example with a limit or a low priority.
These are pure functions of the evidence. docs/operations/doctor.md has the resulting rules.

A backlog *grows* if, during the second half of its longest wait, work arrived about as fast as it
is handled, or faster. That period excludes the burst that is being handled, and includes later
bursts, however far apart they are.

A *turn* is one claim of a group, in which a worker handles a message or a batch. Between turns, the
group waits for a worker behind the other groups of its tier.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import NamedTuple

from groupqueue.core.generated_groups import CONCURRENCY_PREFIX
from groupqueue.core.inspection.lateness import LateGroup
from groupqueue.core.inspection.worker_status import has_own_timeout
from groupqueue.core.periodic_schedules import ScheduleStatus
from groupqueue.core.rate_limits import Rate, parse_rate
from groupqueue.exceptions import InvalidArgument
from groupqueue.reports.problems.evidence import Evidence
from groupqueue.reports.problems.failing import is_within_retry_for

MAX_ARRIVAL_SHARE = 0.85
"""A backlog shrinks if its arrivals are below this share of its estimated throughput."""
MIN_RATE_SHARE = 0.7
"""A queue that delivers this share of its rate limit counts as limited by it."""
MIN_SLOT_SHARE = 0.7
"""A task that uses this share of its `concurrency` counts as limited by it."""


def is_wait_expected(evidence: Evidence, late: LateGroup) -> bool:
    """Return whether a due group may wait for a worker for longer than MAX_LATENESS."""
    if _is_tier_growing(evidence, late.view.tier):
        return False
    if _is_draining_at_rate_limit(evidence):
        return True
    return _has_low_priority(evidence, late) and _is_tier_served(evidence, late.view.tier)


def is_falling_behind(evidence: Evidence, late: LateGroup) -> bool:
    """Return whether a group is being handled, but too slowly."""
    view = late.view
    if late.is_held or late.head_wait_seconds <= evidence.config.max_lateness:
        return False
    if view.last_error:
        return _is_slowed_by_retries(evidence, late)
    if view.state not in ("due", "leased", "rate-limited"):
        return False  # It is blocked, which other rules report.
    if is_group_growing(evidence, late):
        return True
    return _is_getting_later(evidence, late) and not _is_pace_intended(evidence, late)


def is_waiting_for_slot(late: LateGroup) -> bool:
    """Return whether a concurrent group is at its limit, so that more workers wouldn't help."""
    return 0 < late.view.width <= late.view.in_flight


def is_stalled(evidence: Evidence, late: LateGroup) -> bool:
    """Return whether a backlog is late because calls that don't end use up its `concurrency`."""
    limit = evidence.config.max_lateness
    if not _has_concurrency_limit(late.view.group) or not is_waiting_for_slot(late):
        return False
    if late.is_held or late.head_age_seconds <= limit:
        return False
    call = _find_running_call(evidence, late)
    if call and call.has_own_timeout:
        return False  # The project expects long calls.
    long_calls = sum(seconds > 2 * limit for seconds in _get_lease_ages(evidence, late.view.group))
    return long_calls >= late.view.width


def is_schedule_behind(evidence: Evidence, status: ScheduleStatus) -> bool:
    """Return whether a schedule's ticks are piling up."""
    if status.state != "active" or status.overlap != "queue" or not status.oldest_at:
        return False
    if _has_concurrency_limit(status.group):
        return False  # The backlog has other calls too, so the rules for groups apply.
    if (status.backlog or 0) <= 2:  # One tick may wait while another runs.
        return False
    # The oldest tick may be running, so measure the wait of the tick after it.
    second_tick_at = evidence.schedules[status.topic].times.following(status.oldest_at)
    return evidence.seconds_since(second_tick_at) > evidence.config.max_lateness


def is_timeout_raised(evidence: Evidence, late: LateGroup) -> bool:
    """Return whether a message now has more time than it had when it timed out."""
    handler = evidence.handlers.get(late.name)
    if handler is None or late.exceeded_timeout_seconds is None:
        return False
    seconds = handler.timeout_for(evidence.config) or math.inf
    return seconds > late.exceeded_timeout_seconds * 1.01  # The recorded value is rounded.


def is_at_rate_limit(evidence: Evidence) -> bool:
    """Return whether the queue delivers about as much as its rate limit allows."""
    snapshot = evidence.snapshot
    if snapshot.is_rate_limited:
        return True
    # A fast limit is often open for a moment, so compare it with the throughput too.
    rate = _get_rate(snapshot.rate, evidence.config.rates.queue)
    shards = snapshot.shards or [snapshot]
    busy_shards = [shard for shard in shards if any(tier.due for tier in shard.tiers)]
    if not rate or not busy_shards or not evidence.minutes:
        return False
    share = len(busy_shards) / len(shards)  # Each shard has an equal part of the limit.
    allowed_per_minute = share * 60_000_000 / rate.interval_us
    # The current minute is incomplete, so the previous minute counts too.
    recent_per_minute = max(
        minute.finished + minute.declined + minute.failed for minute in evidence.minutes[-2:]
    )
    return recent_per_minute >= MIN_RATE_SHARE * allowed_per_minute


def is_tier_accepted(evidence: Evidence, tier: int) -> bool:
    """Return whether any worker's --min-priority allows it to claim groups of a tier."""
    # Tiers have one digit, so they compare as text.
    lowest_tiers = [worker.fields.get("min_priority", "0") for worker in evidence.live_workers]
    return str(tier) >= min(lowest_tiers, default="0")


def is_paced_by_rate_limit(evidence: Evidence, late: LateGroup) -> bool:
    """Return whether a rate limit, rather than its handler, determines a group's speed."""
    if late.view.state == "rate-limited":
        return True
    message_seconds = _get_call_seconds(evidence, late) / _count_messages_per_turn(evidence, late)
    return any(seconds >= message_seconds for seconds in _get_rate_intervals(evidence, late))


def is_group_growing(evidence: Evidence, late: LateGroup, retry_seconds: float = 0.0) -> bool:
    """Return whether a late group's backlog grows, given how long its head has been retried."""
    if not late.arrivals:
        return False
    if late.view.wait_seconds > evidence.config.max_lateness and not is_waiting_for_slot(late):
        return False  # It is part of its tier's backlog, which `long-wait` reports.
    arrival_rate = late.arrivals / (late.head_age_seconds / 2)
    message_seconds = max(retry_seconds, _estimate_message_seconds(evidence, late))
    return arrival_rate * message_seconds >= MAX_ARRIVAL_SHARE


def _is_tier_growing(evidence: Evidence, tier: int) -> bool:
    arrival_rate = evidence.tier_arrival_rates.get(tier)
    if not arrival_rate:
        return False
    # Tiers have no statistics, so use those of the topics that are running or next in this tier.
    groups = [late for late in evidence.groups if late.view.tier == tier]
    names = {late.name for late in groups}
    # The name of a large message is unknown.
    handled_rate = _measure_throughput(
        evidence, groups[0], names if all(names) else evidence.topics
    )
    if not handled_rate:  # Long calls may not have reached the statistics. Assume they end now.
        for group in {late.view.group for late in groups}:
            for seconds in _get_lease_ages(evidence, group):
                handled_rate += 1 / max(seconds, evidence.config.max_lateness)
    return arrival_rate >= MAX_ARRIVAL_SHARE * handled_rate


def _estimate_message_seconds(evidence: Evidence, late: LateGroup) -> float:
    """Estimate how often a group finishes a message. The tightest of its limits decides."""
    view = late.view
    call_seconds = _get_call_seconds(evidence, late)
    if view.width:  # The calls of one key may be much slower than their task's average.
        call_seconds = max(call_seconds, min(_get_lease_ages(evidence, view.group), default=0.0))
    turn_seconds = call_seconds + _get_seconds_between_turns(evidence, late)
    limits = [turn_seconds / _count_messages_per_turn(evidence, late)]
    limits += _get_rate_intervals(evidence, late)

    # Durations omit retries and the time between calls, so also use what was really handled.
    has_one_task = view.group == CONCURRENCY_PREFIX + late.name
    names = [late.name] if has_one_task else list(evidence.topics)
    handled_rate = _measure_throughput(evidence, late, names)
    if handled_rate:  # Long calls may not have reached the statistics yet.
        limits.append(1 / handled_rate)
    return max(limits)


def _measure_throughput(evidence: Evidence, oldest: LateGroup, names: Iterable[str]) -> float:
    """Return how many messages of these topics were recently handled per second."""
    loads = [evidence.topics[name] for name in names if name in evidence.topics]
    # Workers may have been idle before the backlog began.
    busy_seconds = max(1.0, oldest.head_age_seconds)
    return sum(load.handled / min(load.period_seconds, busy_seconds) for load in loads)


def _is_slowed_by_retries(evidence: Evidence, late: LateGroup) -> bool:
    """Return whether a group grows because of retries that are too brief for the failure rules."""
    limit = evidence.config.max_lateness
    failure = late.failure
    if failure is None or failure.seconds > limit:
        return False
    if is_within_retry_for(evidence, failure.name, failure.seconds):
        return False
    wait_seconds = late.head_age_seconds - evidence.seconds_since(failure.first_failed_at)
    return wait_seconds > limit and is_group_growing(evidence, late, failure.seconds)


def _is_getting_later(evidence: Evidence, late: LateGroup) -> bool:
    """Return whether a group's last message will be later than its first."""
    view = late.view
    limit = evidence.config.max_lateness
    turn_seconds = _get_call_seconds(evidence, late) + _get_seconds_between_turns(evidence, late)
    messages_behind_head = view.depth - 1
    drain_seconds = messages_behind_head * turn_seconds / _count_messages_per_turn(evidence, late)
    # The time over which the group's current messages were published.
    arrival_seconds = late.head_age_seconds - late.tail_age_seconds
    if drain_seconds > max(arrival_seconds, limit):
        return True

    # That estimate may be too low, so also compare the depth with an earlier one. Publishing only
    # records the depth of large groups; for the others, `recorded_depth` is 0.
    has_grown = 0 < late.recorded_depth < view.depth
    is_receiving_messages = late.tail_age_seconds < limit
    return has_grown and is_receiving_messages


def _is_pace_intended(evidence: Evidence, late: LateGroup) -> bool:
    """Return whether the project has accepted that a group's backlog shrinks slowly."""
    return (
        _has_low_priority(evidence, late)
        or _is_draining_at_rate_limit(evidence)
        or is_paced_by_rate_limit(evidence, late)
        or _is_at_concurrency_limit(late)
        or _runs_long_jobs(evidence, late)
    )


def _get_lease_ages(evidence: Evidence, group: str) -> list[float]:
    # Each running message of a concurrent group is listed separately, under the group's name.
    tokens = [late.view.token for late in evidence.groups if late.view.group == group]
    # A fencing token is the time of the claim in microseconds.
    now = evidence.snapshot.taken_at.timestamp()
    return [now - token / 1_000_000 for token in tokens if token]


def _has_low_priority(evidence: Evidence, late: LateGroup) -> bool:
    return late.view.tier < evidence.config.default_priority


def _is_tier_served(evidence: Evidence, tier: int) -> bool:
    """Return whether workers are making progress on the groups of a tier."""
    tiers = evidence.snapshot.tiers
    if any(other.leased for other in tiers if other.tier == tier):
        return True  # Long calls may not have reached the statistics yet.
    has_strict_priorities = evidence.config.priority_share >= 1
    if has_strict_priorities and any(other.due for other in tiers if other.tier > tier):
        return False  # Every claim goes to a higher tier.
    has_recent_calls = any(
        minute.finished or minute.declined or minute.failed for minute in evidence.minutes
    )
    return is_tier_accepted(evidence, tier) and has_recent_calls


def _has_concurrency_limit(group: str) -> bool:
    """Return whether a group was generated for a task's `concurrency` option."""
    return group.startswith(CONCURRENCY_PREFIX)


def _is_at_concurrency_limit(late: LateGroup) -> bool:
    """Return whether a task runs as fast as `concurrency` allows."""
    view = late.view
    if not _has_concurrency_limit(view.group):
        return False
    # Round down, because a slot is free for a moment between two calls. A limit of 1 therefore
    # always counts as reached.
    return view.in_flight >= int(MIN_SLOT_SHARE * view.width)


def _is_draining_at_rate_limit(evidence: Evidence) -> bool:
    return not _is_queue_growing(evidence) and is_at_rate_limit(evidence)


def _is_queue_growing(evidence: Evidence) -> bool:
    """Return whether more messages were published than finished in every recent minute."""
    complete_minutes = evidence.minutes[:-1]
    return all(minute.published > minute.finished + minute.declined for minute in complete_minutes)


def _get_rate_intervals(evidence: Evidence, late: LateGroup) -> list[float]:
    """Return the seconds per message of each rate limit that applies to a group."""
    queue_rate = _get_rate(evidence.snapshot.rate, evidence.config.rates.queue)
    group_rate = _get_rate(late.view.rate, evidence.config.rates.group)
    return [rate.interval_us / 1_000_000 for rate in (queue_rate, group_rate) if rate]


def _runs_long_jobs(evidence: Evidence, late: LateGroup) -> bool:
    """Return whether a group's calls have their own timeout, and outlast MAX_LATENESS."""
    call = _find_running_call(evidence, late)
    if call is None or not call.has_own_timeout:
        return False
    summary = evidence.topics.get(late.name)
    if summary is None:
        return True  # No call has ended for minutes.
    return max(call.seconds, summary.mean_seconds) > evidence.config.max_lateness


def _get_call_seconds(evidence: Evidence, late: LateGroup) -> float:
    """Estimate the duration of a group's calls from the statistics, or else its running call."""
    if late.name in evidence.topics:
        return evidence.topics[late.name].mean_seconds
    call = _find_running_call(evidence, late)
    return call.seconds if call else 0.0


def _get_seconds_between_turns(evidence: Evidence, late: LateGroup) -> float:
    """Estimate how long a group waits for a worker after each call."""
    peers = [other.view for other in evidence.groups if other.view.tier == late.view.tier]
    seconds = max(view.wait_seconds for view in peers)
    if seconds > evidence.config.max_lateness:
        return 0.0  # `long-wait` reports this once, instead of once for each group.
    return seconds


def _count_messages_per_turn(evidence: Evidence, late: LateGroup) -> int:
    """Estimate how many of a group's messages are handled at once, concurrently or in batches."""
    if _has_concurrency_limit(late.view.group):
        return late.view.in_flight or 1  # The workers may have fewer threads than the limit.
    count = late.view.width or 1
    handler = evidence.handlers.get(late.name)
    if handler and handler.batch:
        count *= handler.batch
    return count


class _RunningCall(NamedTuple):
    seconds: float
    has_own_timeout: bool


def _find_running_call(evidence: Evidence, late: LateGroup) -> _RunningCall | None:
    for worker in evidence.live_workers:
        for call in worker.running:
            if call.group == late.view.group:
                seconds = evidence.seconds_since(call.since)
                return _RunningCall(seconds, has_own_timeout(worker, call.name))
    return None


def _get_rate(override: str, configured: Rate | None) -> Rate | None:
    """Return the rate that an operator has set, or else the configured rate."""
    try:
        return parse_rate(override) if override else configured
    except InvalidArgument:  # "none", or an interval that isn't a whole number of seconds.
        return None
