"""Decide whether work has kept failing for MAX_LATENESS, whatever became of its messages.

The only exemption is a `retry_for` that hasn't run out. These are pure functions of the evidence.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise

from groupqueue.core.retries import UNLIMITED_ATTEMPTS
from groupqueue.reports.problems.evidence import Evidence

MIN_OCCASIONS = 3
"""Messages keep expiring if they do so on this many separate occasions within a day."""
DAY_SECONDS = 24 * 3600


def is_topic_failing(evidence: Evidence, name: str) -> bool:
    """Return whether every call of a topic or task has failed for longer than MAX_LATENESS."""
    outcomes = evidence.outcomes.get(name)
    if outcomes is None:
        return False  # It has succeeded recently, or isn't failing.
    messages = [message for message in evidence.failing if message.name == name]
    expiries = [expiry for expiry in evidence.expiries if expiry.name == name]
    succeeded_at = outcomes.succeeded_at
    if succeeded_at:
        # A message that failed while others succeeded has a fault of its own.
        messages = [message for message in messages if message.first_failed_at >= succeeded_at]
        expiries = [expiry for expiry in expiries if expiry.first_failed_at >= succeeded_at]
    has_failed_recently = name in evidence.topics
    if not (messages or expiries or has_failed_recently):
        return False

    seconds = max([outcomes.failing_seconds, *(message.seconds for message in messages)])
    # One failing message, such as one customer's webhook, says little about its topic, so allow it
    # its `retry_for`. A schedule is different, because one message may be all that it has.
    grace_seconds = evidence.config.grace_seconds
    ages = [evidence.seconds_since(message.first_failed_at) for message in messages]
    ages += [evidence.seconds_since(expiry.first_failed_at) for expiry in expiries]
    has_several = sum(age >= grace_seconds for age in ages) > 1
    if has_several or name in evidence.schedules:
        return seconds > evidence.config.max_lateness
    return has_failed_too_long(evidence, name, seconds)


def has_failed_too_long(evidence: Evidence, name: str, seconds: float) -> bool:
    """Return whether some work of a topic or task needs attention after failing for this long."""
    is_late = seconds > evidence.config.max_lateness
    return is_late and not is_within_retry_for(evidence, name, seconds)


def measure_expiring_seconds(evidence: Evidence, name: str) -> float:
    """Return how long a topic's messages have kept failing and expiring, or 0 if that has ended."""
    # A message is only dropped after its backoff, so its last failure is known that much later.
    max_gap_seconds = 2 * evidence.config.max_lateness + 60  # The times are rounded to minutes.
    expiries = [expiry for expiry in evidence.expiries if expiry.name == name]
    times = [expiry.last_failed_at for expiry in expiries]
    ages = [age for age in map(evidence.seconds_since, times) if age < DAY_SECONDS]
    occasions = 1 + sum(older - newer > max_gap_seconds for newer, older in pairwise(ages))
    is_recurring = occasions >= MIN_OCCASIONS and ages[0] <= max_gap_seconds
    if is_recurring and not is_within_retry_for(evidence, name, evidence.config.max_lateness):
        return ages[-1] - ages[0]

    seconds = 0.0
    began_at = evidence.snapshot.taken_at
    for expiry in expiries:
        if (began_at - expiry.last_failed_at).total_seconds() > max_gap_seconds:
            break
        began_at = min(began_at, expiry.first_failed_at)
        seconds = (expiries[0].last_failed_at - began_at).total_seconds()
    return seconds


def is_within_retry_for(evidence: Evidence, name: str, seconds: float) -> bool:
    """Return whether a topic has unlimited attempts, for longer than this."""
    policies = [evidence.config.policy]
    handler = evidence.handlers.get(name)
    if handler:
        general = handler.policy_for(evidence.config.policy)
        # Only the name of the error's class is stored, so any entry of `on_error` may apply.
        entries = handler.options.error_policies.values()
        policies = [general, *(replace(general, **changes) for changes in entries)]
    return any(
        policy.max_attempts == UNLIMITED_ATTEMPTS and policy.block_left_seconds(seconds) > 0
        for policy in policies
    )
