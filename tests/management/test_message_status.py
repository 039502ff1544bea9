"""Tests for looking up the status of messages."""

from __future__ import annotations

from groupqueue import publish
from groupqueue.core.calls import Settlement
from groupqueue.core.inspection.message_status import MessageStatus
from tests.management.conftest import QueueHelper


def test_status_through_message_lifecycle(helper: QueueHelper) -> None:
    first, second = helper.publish("a", 1, 2)
    history = []

    def record_statuses() -> None:
        history.append(
            [(status.state, status.error) for status in follow([("a", first), ("a", second)])]
        )

    follow = helper.queue.follow_many
    record_statuses()
    lease = helper.claim()
    record_statuses()
    helper.transport.nack(lease, 0, error="boom")
    record_statuses()
    helper.transport.settle(Settlement.halt(helper.claim(), "max_attempts", "bang"))
    record_statuses()
    helper.queue.resume("a")
    record_statuses()
    helper.transport.settle(Settlement.dead(helper.claim(), "rejected", "no"))
    helper.transport.ack(helper.claim())
    helper.dead_letter("b", *range(150))
    record_statuses()

    waiting = ("waiting", "")
    assert history == [
        [waiting, waiting],
        [("trying", ""), waiting],
        [("retried", "boom"), waiting],
        [("halted", "bang"), waiting],
        [waiting, waiting],
        [("dead", "no"), ("handled", "")],
    ]


def test_follow_many_across_group_types(helper: QueueHelper) -> None:
    deep = helper.publish("deep", *range(1200))
    concurrent = [publish("note", n, group="wide", width=2, on_commit=False) for n in range(3)]
    later = publish("note", 1, group="later", delay=60, on_commit=False)
    helper.claim()
    helper.transport.nack(helper.claim(), 60, error="boom")

    messages = [("deep", message_id) for message_id in deep]
    messages += [("wide", message_id) for message_id in concurrent]
    statuses = helper.queue.follow_many([*messages, ("later", later), ("never", "0" * 32)])

    states = ["trying", *["waiting"] * 1199, "retried", "waiting", "waiting", "waiting", "handled"]
    assert [status.state for status in statuses] == states
    assert helper.queue.follow_many([]) == ()


async def test_async_follow(helper: QueueHelper) -> None:
    [message_id] = helper.publish("a")

    assert await helper.queue.afollow("a", message_id) == MessageStatus(state="waiting")
