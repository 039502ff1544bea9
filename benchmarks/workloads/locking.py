"""Serialize each account's handlers with a Redis lock, for queues that have no groups."""

from __future__ import annotations

import redis

from benchmarks.workloads.deposits import deposit
from benchmarks.workloads.project import get_project

client = redis.Redis.from_url(get_project().url)


def deposit_with_lock(account: int, number: int) -> None:
    """Make a deposit while holding the account's lock.

    Wait for the lock instead of retrying, because a retry would move the message to the end of the
    queue.
    """
    with client.lock(f"account:{account}", timeout=30, sleep=0.005):
        deposit(account, number)
