"""Is an operator told what has become of a message?"""

from __future__ import annotations

from groupqueue import publish
from groupqueue.core.calls import Settlement
from groupqueue.core.inspection.message_status import MessageStatus
from tests.management.conftest import QueueHelper


def test_a_message_is_followed_from_its_group_to_its_end(helper: QueueHelper) -> None:
    first, second = helper.publish("a", 1, 2)
    told = []

    def look() -> None:
        told.append([(fate.state, fate.error) for fate in follow([("a", first), ("a", second)])])

    follow = helper.queue.follow_many
    look()
    lease = helper.claim()
    look()
    helper.transport.nack(lease, 0, error="boom")
    look()
    helper.transport.settle(Settlement.halt(helper.claim(), "max_attempts", "bang"))
    look()
    helper.queue.resume("a")
    look()
    helper.transport.settle(Settlement.dead(helper.claim(), "rejected", "no"))
    helper.transport.ack(helper.claim())
    helper.dead_letter("b", *range(150))
    look()

    waiting = ("waiting", "")
    assert told == [
        [waiting, waiting],
        [("trying", ""), waiting],
        [("retried", "boom"), waiting],
        [("halted", "bang"), waiting],
        [waiting, waiting],
        [("dead", "no"), ("handled", "")],
    ]


def test_thousands_are_followed_whatever_their_groups_hold(helper: QueueHelper) -> None:
    deep = helper.publish("deep", *range(1200))
    wide = [publish("note", n, group="wide", width=2, on_commit=False) for n in range(3)]
    later = publish("note", 1, group="later", delay=60, on_commit=False)
    helper.claim()
    helper.transport.nack(helper.claim(), 60, error="boom")

    messages = [("deep", identifier) for identifier in deep]
    messages += [("wide", identifier) for identifier in wide]
    fates = helper.queue.follow_many([*messages, ("later", later), ("never", "0" * 32)])

    states = ["trying", *["waiting"] * 1199, "retried", "waiting", "waiting", "waiting", "handled"]
    assert [fate.state for fate in fates] == states
    assert helper.queue.follow_many([]) == ()


async def test_coroutines_follow(helper: QueueHelper) -> None:
    [identifier] = helper.publish("a")

    assert await helper.queue.afollow("a", identifier) == MessageStatus(state="waiting")
