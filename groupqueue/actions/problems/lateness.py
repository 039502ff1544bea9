"""Decide whether a delay is expected, or needs a person's attention.

Work is late when it has waited longer than MAX_LATENESS. That is expected if the project asked for
it, for example with a rate limit or a low priority, and the work is making progress. These are pure
functions of the evidence. docs/operations/doctor.md has the resulting rules.

A *turn* is one claim of a group, in which a worker handles a message or a batch. Between turns, the
group waits for a worker behind the other groups of its tier.
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import NamedTuple

from groupqueue.actions.problems.evidence import Evidence
from groupqueue.core.generated_groups import CONCURRENCY_PREFIX
from groupqueue.core.inspection.lateness import FailingMessage, LateGroup
from groupqueue.core.inspection.worker_status import has_own_timeout
from groupqueue.core.periodic_schedules import ScheduleStatus
from groupqueue.core.rate_limits import Rate, parse_rate
from groupqueue.core.retries import UNLIMITED_ATTEMPTS
from groupqueue.exceptions import InvalidArgument

MIN_RATE_SHARE = 0.7
"""A queue that delivers this share of its rate limit counts as limited by it."""
MIN_SLOT_SHARE = 0.7
"""A task that uses this share of its `concurrency` counts as limited by it."""


def is_wait_expected(evidence: Evidence, late: LateGroup) -> bool:
    """Return whether a due group may wait for a worker for longer than MAX_LATENESS."""
    if _is_draining_at_rate_limit(evidence):
        return True
    return _has_low_priority(evidence, late) and _is_tier_served(evidence, late.view.tier)


def is_backlog_expected(evidence: Evidence, late: LateGroup) -> bool:
    """Return whether the project has accepted that a group falls behind."""
    return (
        _has_low_priority(evidence, late)
        or _is_draining_at_rate_limit(evidence)
        or _is_paced_by_rate_limit(evidence, late)
        or _is_draining_at_concurrency_limit(evidence, late)
        or _runs_long_jobs(evidence, late)
    )


def is_falling_behind(evidence: Evidence, late: LateGroup) -> bool:
    """Return whether a group is being handled, but is late and getting later."""
    view = late.view
    limit = evidence.config.max_lateness
    if view.state not in ("due", "leased") or view.last_error or view.held_since:
        return False  # It is blocked, which other rules report.
    if late.head_wait_seconds <= limit:
        return False

    turn_seconds = _get_call_seconds(evidence, late) + _get_seconds_between_turns(evidence, late)
    messages_behind_head = view.depth - 1
    drain_seconds = messages_behind_head * turn_seconds / _count_messages_per_turn(evidence, late)
    # The time over which the group's current messages were published.
    arrival_seconds = late.head_age_seconds - late.tail_age_seconds
    # The last message will be later than the first if they drain slower than they arrived.
    if drain_seconds > max(arrival_seconds, limit):
        return True

    # That estimate may be too low, so also compare the depth with an earlier one. Publishing only
    # records the depth of large groups; for the others, `recorded_depth` is 0.
    has_grown = 0 < late.recorded_depth < view.depth
    is_receiving_messages = late.tail_age_seconds < limit
    return has_grown and is_receiving_messages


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
    long_calls = _count_leases_older_than(evidence, late.view.group, seconds=2 * limit)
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


def is_topic_failing(evidence: Evidence, name: str) -> bool:
    """Return whether every call of a topic or task has failed for longer than MAX_LATENESS."""
    if name not in evidence.last_successes:
        return False  # For example, it has succeeded recently, or hasn't been failing for long.
    messages = [message for message in evidence.failing if message.name == name]
    last_success = evidence.last_successes[name]
    if last_success:
        # A message that failed while others succeeded has a fault of its own.
        messages = [message for message in messages if message.first_failed_at >= last_success]
    if not any(message.seconds > evidence.config.max_lateness for message in messages):
        return False
    # One failing message, such as one customer's webhook, says little about its topic, so allow it
    # its `retry_for`. A schedule is different, because one message may be all that it has.
    if len(messages) == 1 and name not in evidence.schedules:
        return not _is_within_retry_for(evidence, messages[0])
    return True


def is_blocking(evidence: Evidence, message: FailingMessage) -> bool:
    """Return whether a failing message has kept its group waiting for too long."""
    if not message.blocked_messages or message.seconds <= evidence.config.max_lateness:
        return False
    return not _is_within_retry_for(evidence, message)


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
    recent_per_minute = max(minute.finished + minute.failed for minute in evidence.minutes[-2:])
    return recent_per_minute >= MIN_RATE_SHARE * allowed_per_minute


def is_tier_accepted(evidence: Evidence, tier: int) -> bool:
    """Return whether any worker's --min-priority allows it to claim groups of a tier."""
    # Tiers have one digit, so they compare as text.
    lowest_tiers = [worker.fields.get("min_priority", "0") for worker in evidence.live_workers]
    return str(tier) >= min(lowest_tiers, default="0")


def _count_leases_older_than(evidence: Evidence, group: str, *, seconds: float) -> int:
    # Each running message of a concurrent group is listed separately, under the group's name.
    tokens = [late.view.token for late in evidence.groups if late.view.group == group]
    # A fencing token is the time of the claim in microseconds.
    cutoff_us = (evidence.snapshot.taken_at.timestamp() - seconds) * 1_000_000
    return sum(1 for token in tokens if token and token < cutoff_us)


def _is_within_retry_for(evidence: Evidence, message: FailingMessage) -> bool:
    """Return whether a message has unlimited attempts, and its `retry_for` hasn't run out."""
    policies = [evidence.config.policy]
    handler = evidence.handlers.get(message.name)
    if handler:
        general = handler.policy_for(evidence.config.policy)
        # Only the name of the error's class is stored, so any entry of `on_error` may apply.
        entries = handler.options.error_policies.values()
        policies = [general, *(replace(general, **changes) for changes in entries)]
    return any(
        policy.max_attempts == UNLIMITED_ATTEMPTS and policy.block_left_seconds(message.seconds) > 0
        for policy in policies
    )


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
    has_recent_calls = any(minute.finished or minute.failed for minute in evidence.minutes)
    return is_tier_accepted(evidence, tier) and has_recent_calls


def _has_concurrency_limit(group: str) -> bool:
    """Return whether a group was generated for a task's `concurrency` option."""
    return group.startswith(CONCURRENCY_PREFIX)


def _is_draining_at_concurrency_limit(evidence: Evidence, late: LateGroup) -> bool:
    """Return whether a task's backlog isn't growing, and runs as fast as `concurrency` allows."""
    view = late.view
    if not _has_concurrency_limit(view.group):
        return False
    is_receiving_messages = late.tail_age_seconds < evidence.config.max_lateness
    if is_receiving_messages and _is_queue_growing(evidence):
        return False
    # Round down, because a slot is free for a moment between two calls.
    return view.in_flight >= int(MIN_SLOT_SHARE * view.width)


def _is_draining_at_rate_limit(evidence: Evidence) -> bool:
    return not _is_queue_growing(evidence) and is_at_rate_limit(evidence)


def _is_queue_growing(evidence: Evidence) -> bool:
    """Return whether more messages were published than finished in every recent minute."""
    complete_minutes = evidence.minutes[:-1]
    return all(minute.published > minute.finished for minute in complete_minutes)


def _is_paced_by_rate_limit(evidence: Evidence, late: LateGroup) -> bool:
    """Return whether a rate limit, rather than its handler, determines a group's speed."""
    message_seconds = _get_call_seconds(evidence, late) / _count_messages_per_turn(evidence, late)
    queue_rate = _get_rate(evidence.snapshot.rate, evidence.config.rates.queue)
    group_rate = _get_rate(late.view.rate, evidence.config.rates.group)
    # A rate allows one message per interval. It sets the pace if a message takes less time.
    intervals = [rate.interval_us / 1_000_000 for rate in (queue_rate, group_rate) if rate]
    return any(seconds >= message_seconds for seconds in intervals)


def _runs_long_jobs(evidence: Evidence, late: LateGroup) -> bool:
    """Return whether a group's calls have their own timeout, and outlast MAX_LATENESS."""
    call = _find_running_call(evidence, late)
    if call is None or not call.has_own_timeout:
        return False
    summary = evidence.topics.get(late.name)
    if summary is None:
        return True  # No call has ended for minutes.
    return max(call.seconds, summary.median_seconds) > evidence.config.max_lateness


def _get_call_seconds(evidence: Evidence, late: LateGroup) -> float:
    """Estimate the duration of a group's calls from the statistics, or else its running call."""
    if late.name in evidence.topics:
        return evidence.topics[late.name].median_seconds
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
