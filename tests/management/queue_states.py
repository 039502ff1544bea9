"""Orphan and pause a queue's groups, and read its server's clock."""

from __future__ import annotations

from support.keys import ShardKeys
from tests.management.conftest import QueueHelper

KEYS = ShardKeys("gq:{default:0}")


def create_orphaned_groups(helper: QueueHelper, *groups: str) -> None:
    """Create groups that have messages but are missing from the ready set."""
    for group in groups:
        helper.publish(group)
        helper.client.zrem(KEYS.ready(0), group)


def now_minute(helper: QueueHelper) -> int:
    """Return the current minute on the server's clock."""
    seconds, _ = helper.client.time()
    return int(seconds) // 60


PAUSES = {
    "topic": (lambda queue: queue.pause_topic("crm"), lambda queue: queue.resume_topic("crm")),
    "group": (lambda queue: queue.pause("a"), lambda queue: queue.resume("a")),
    "queue": (lambda queue: queue.stop(), lambda queue: queue.start()),
    "other topic": (lambda queue: queue.pause_topic("x"), lambda queue: queue.resume_topic("x")),
    "other group": (lambda queue: queue.pause("b"), lambda queue: queue.resume("b")),
    "not stopped": (lambda queue: None, lambda queue: queue.start()),
}
