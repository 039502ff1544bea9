"""Tests for looking up the status of messages."""

from __future__ import annotations

from typing import Any

import pytest

from groupqueue import Outgoing, publish, publish_many
from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.inspection.message_status import MessageStatus
from tests.management.conftest import QueueHelper
from tests.shards.conftest import group_in_shard, reshard

pytestmark = pytest.mark.slow


def test_status_reflects_message_lifecycle(helper: QueueHelper) -> None:
    first, second = helper.publish("a", 1, 2)
    history = []

    def record_statuses() -> None:
        history.append(
            [(status.state, status.error) for status in follow([("a", first), ("a", second)])]
        )

    follow = helper.queue.message_statuses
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


@pytest.mark.long
def test_follow_many_reports_the_status_of_each_message(
    helper: QueueHelper,
) -> None:
    deep = helper.publish("deep", *range(1200))
    concurrent = [publish("note", n, group="wide", width=2, on_commit=False) for n in range(3)]
    later = publish("note", 1, group="later", delay=60, on_commit=False)
    helper.claim()
    helper.transport.nack(helper.claim(), 60, error="boom")

    messages = [("deep", message_id) for message_id in deep]
    messages += [("wide", message_id) for message_id in concurrent]
    statuses = helper.queue.message_statuses([*messages, ("later", later), ("never", "0" * 32)])

    states = ["trying", *["waiting"] * 1199, "retried", "waiting", "waiting", "waiting", "gone"]
    assert [status.state for status in statuses] == states
    assert helper.queue.message_statuses([]) == ()


async def test_status_is_available_through_async_api(helper: QueueHelper) -> None:
    [message_id] = helper.publish("a")

    assert await helper.queue.amessage_status("a", message_id) == MessageStatus(state="waiting")


@pytest.mark.parametrize("action", ["retry", "resume"])
def test_message_is_reported_as_handled_only_if_it_was_acknowledged(
    helper: QueueHelper, action: str
) -> None:
    groups = ("handled", "purged")
    for group in groups:
        helper.halt(group)
    messages = [(group, helper.queue.explain(group).group.head_id) for group in groups]
    for group in groups:
        getattr(helper.queue, action)(group)
    helper.queue.purge("purged")
    helper.transport.ack(helper.claim())

    statuses = helper.queue.message_statuses([*messages, ("other", messages[0][1])])

    assert [status.state for status in statuses] == ["handled", "gone", "gone"]


@pytest.mark.parametrize("action", ["retry", "late retry", "resume", "bulk resume", "release"])
def test_operator_action_enables_status_tracking_for_the_whole_group(
    helper: QueueHelper, action: str
) -> None:
    queue, ids = helper.queue, helper.publish("a", 1, 2, 3)
    lease = helper.claim()
    if action == "release":
        assert queue.release("a")
    elif action == "late retry":
        assert not queue.retry("a")
        helper.transport.nack(lease, 0)
    else:
        helper.transport.settle(Settlement.halt(lease, "max_attempts", "boom"))
        if action == "bulk resume":
            assert queue.resume_halted(queue.halted())
        else:
            assert getattr(queue, action)("a")
    helper.transport.ack(helper.claim())
    helper.transport.ack(helper.claim())
    queue.purge("a")

    statuses = queue.message_statuses([("a", message_id) for message_id in ids])

    assert [status.state for status in statuses] == ["handled", "handled", "gone"]


def test_message_is_reported_as_handled_even_if_its_group_was_resumed_while_it_ran(
    helper: QueueHelper,
) -> None:
    message_id = publish("note", 1, group="wide", width=2, on_commit=False)
    lease = helper.claim()
    helper.queue.pause("wide")
    helper.queue.resume("wide")
    helper.transport.ack(lease)

    assert helper.queue.message_status("wide", message_id).state == "handled"


def test_status_of_redriven_batch_survives_resharding(helper: QueueHelper, settings: Any) -> None:
    settings.GROUPQUEUE = dict(settings.GROUPQUEUE)  # Resets the shard layout on teardown.
    group, queue = group_in_shard(1, 2), helper.queue
    helper.dead_letter(group, 1, 2, 3)
    queue.redrive()
    messages = [(group, message.id) for message in queue.peek(group).messages]
    reshard(2)
    prefix = queue.shards.prefix(1)
    [lease] = queue.perform(
        calls.worker.fetch(prefix, "w", [], 1, visibility_ms=60_000, batch=3)
    ).leases
    queue.perform(calls.worker.settle(prefix, Settlement.ack(lease, 2)))
    queue.purge(group)

    assert [status.state for status in queue.message_statuses(messages)] == [
        "handled",
        "handled",
        "gone",
    ]


def test_follow_finds_message_redriven_to_the_end_of_a_large_group(helper: QueueHelper) -> None:
    helper.dead_letter("deep")
    [letter] = helper.queue.dead_letters().letters
    publish_many([Outgoing("note", 1, group="deep")] * 1100, on_commit=False)
    helper.queue.redrive(to_tail=True)

    assert helper.queue.message_status("deep", letter.message.id).state == "waiting"
    assert helper.queue.message_status("deep", "f" * 32).state == "gone"


def test_follow_many_reports_the_outcome_of_previously_followed_messages(
    helper: QueueHelper,
) -> None:
    queue = helper.queue
    messages = [
        ("plain", *helper.publish("plain")),
        ("wide", publish("note", 1, group="wide", width=2, on_commit=False)),
        ("later", publish("note", 1, group="later", delay=60, on_commit=False)),
        ("purged", *helper.publish("purged")),
    ]
    messages += [("other", message_id) for _, message_id in messages]
    queue.message_statuses(messages)
    queue.reschedule(messages[2][1], delay=0)
    queue.purge("purged")
    for _ in range(3):
        helper.transport.ack(helper.claim())

    states = [status.state for status in queue.message_statuses(messages)]

    assert states == ["handled"] * 3 + ["gone"] * 5


def test_follow_many_extends_tracking_only_for_existing_messages(helper: QueueHelper) -> None:
    [message_id] = helper.publish("a")
    receipt = f"{helper.queue.prefix}:receipt:{message_id}"
    helper.queue.message_status("a", message_id)
    helper.client.expire(receipt, 600)

    helper.queue.message_statuses([("a", message_id), ("a", "0" * 32), ("a", "nonsense")])

    assert helper.client.keys("*:receipt:*") == [receipt.encode()]
    assert helper.client.ttl(receipt) > 600


def test_follow_many_tracks_first_and_last_message_of_a_large_group(
    helper: QueueHelper,
) -> None:
    ids = publish_many([Outgoing("note", 1, group="deep")] * 1100, on_commit=False)
    messages = [("deep", ids[0]), ("deep", ids[-1])]
    helper.queue.message_statuses(messages)
    helper.transport.ack(helper.claim())

    assert [status.state for status in helper.queue.message_statuses(messages)] == [
        "handled",
        "waiting",
    ]
    assert helper.client.exists(f"{helper.queue.prefix}:receipt:{ids[-1]}")


def test_message_is_reported_as_handled_even_if_the_previous_one_was_skipped(
    helper: QueueHelper,
) -> None:
    first, second = helper.publish("a", 1, 2)
    helper.queue.skip("a", first)
    helper.transport.ack(helper.claim())

    assert helper.queue.message_status("a", second).state == "handled"
