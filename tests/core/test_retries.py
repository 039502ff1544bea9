"""Tests for RetryPolicy."""

from __future__ import annotations

from groupqueue.core.retries import RetryPolicy

policy = RetryPolicy()


def test_exponential_backoff_with_jitter():
    for failures, shortest, longest in [
        (1, 0.5, 1),
        (2, 1, 2),
        (3, 2, 4),
        (9, 128, 256),
        (10, 150, 300),
        (1000, 150, 300),
    ]:
        assert policy.backoff_seconds(failures, 0.0) == shortest
        assert policy.backoff_seconds(failures, 1.0) == longest
        assert policy.backoff_seconds(failures, 0.5) == (shortest + longest) / 2

    custom = RetryPolicy(backoff_base_seconds=0.1, backoff_cap_seconds=0.1)

    assert [custom.backoff_seconds(failures, 1.0) for failures in (1, 2, 50)] == [0.1] * 3

    custom = RetryPolicy(backoff_cap_seconds=1e9)

    assert custom.backoff_seconds(10**9, 1.0) == 1e9


def test_retry_policy_detects_when_attempt_and_crash_limits_are_reached():
    assert [failures for failures in range(1, 8) if policy.is_exhausted(failures)] == [5, 6, 7]
    assert RetryPolicy(max_attempts=1).is_exhausted(1)

    assert [crashes for crashes in range(6) if policy.is_poison(crashes)] == [3, 4, 5]
    assert RetryPolicy(max_crashes=1).is_poison(1)
    assert not RetryPolicy(max_crashes=1).is_poison(0)


def test_retry_policy_reports_how_much_longer_a_message_may_block_its_group():
    custom = RetryPolicy(max_block_seconds=60)

    assert [custom.block_left_seconds(blocked) for blocked in (0.0, 59.5, 60.0, 90.0)] == [
        60.0,
        0.5,
        0.0,
        -30.0,
    ]

    assert policy.block_left_seconds(1e12) == float("inf")
