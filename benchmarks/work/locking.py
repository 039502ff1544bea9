"""How do queues without groups keep an account to one handler? With a lock in Redis."""

from __future__ import annotations

import redis

from benchmarks.work.models import book
from benchmarks.work.workload import job

client = redis.Redis.from_url(job().url)


def book_under_lock(account: int, number: int) -> None:
    """Wait for the account's lock, then book. A retry would put the message behind all others."""
    with client.lock(f"account:{account}", timeout=30, sleep=0.005):
        book(account, number)
