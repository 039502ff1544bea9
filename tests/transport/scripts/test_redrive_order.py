"""Dead letters return in their original order, however they are divided among redrives."""

from __future__ import annotations

import itertools
from typing import Any

import pytest
import redis

from groupqueue import DeadLetterFilter, Outgoing, publish, publish_many
from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.inspection.dead_letters import get_order
from groupqueue.exceptions import InvalidArgument
from tests.management.conftest import QueueHelper


@pytest.fixture
def helper(default_client: redis.Redis) -> QueueHelper:
    return QueueHelper(default_client)


def fail_group(helper: QueueHelper, count: int = 3, group: str = "g") -> None:
    """Dead-letter the payloads 0 to `count` - 1, all behind the first."""
    messages = [Outgoing("note", number, group=group) for number in range(count)]
    for chunk in calls.common.chunked(messages, 1000):
        publish_many(chunk, on_commit=False)
    helper.transport.settle(Settlement.dead_group(helper.claim(), "why"))
    while helper.queue.explain(group).group.depth:
        helper.transport.claim("worker", 60)


def redrive(helper: QueueHelper, *payloads: Any, to_tail: bool = False) -> int:
    letters = helper.queue.dead_letters(limit=5000).letters
    entries = [letter.entry for letter in letters if letter.message.payload in payloads]
    return helper.queue.redrive(DeadLetterFilter(entries=entries), to_tail=to_tail)


def remove_orders(helper: QueueHelper) -> None:
    """Rewrite the dead letters as earlier releases stored them."""
    key = f"{helper.queue.prefix}:dead"
    entries = helper.client.xrange(key)
    helper.client.delete(key)
    for entry, fields in entries:
        del fields[b"order"]
        helper.client.xadd(key, fields, id=entry)


@pytest.mark.parametrize("is_old", [False, True])
@pytest.mark.parametrize("sequence", list(itertools.permutations(range(3))))
def test_separate_redrives(helper: QueueHelper, sequence: tuple[int, ...], *, is_old: bool) -> None:
    fail_group(helper)
    if is_old:
        remove_orders(helper)
    helper.publish("g", "new")
    letters = sorted(helper.queue.dead_letters().letters, key=get_order)
    assert [letter.message.payload for letter in letters] == [0, 1, 2]

    for payload in sequence:
        redrive(helper, payload)

    assert helper.waiting("g") == [0, 1, 2, "new"]


def test_message_that_fails_again_keeps_its_order(helper: QueueHelper) -> None:
    fail_group(helper)
    redrive(helper, 0)
    helper.transport.settle(Settlement.dead(helper.claim(), "why"))

    assert helper.queue.redrive() == 3

    assert helper.waiting("g") == [0, 1, 2]


def test_delayed_message_keeps_the_place_at_which_it_joined(helper: QueueHelper) -> None:
    delayed = publish("note", "delayed", group="g", delay=60, on_commit=False)
    helper.publish("g", "first")
    helper.queue.reschedule(delayed, delay=0)
    for _ in range(2):
        helper.transport.settle(Settlement.dead(helper.claim(), "why"))

    redrive(helper, "first")
    redrive(helper, "delayed")

    assert helper.waiting("g") == ["first", "delayed"]


def test_order_is_kept_behind_a_message_that_was_running(helper: QueueHelper) -> None:
    fail_group(helper)
    helper.publish("g", "new")
    lease = helper.claim()
    redrive(helper, 0)
    helper.transport.nack(lease, 60, error="again")

    redrive(helper, 1, 2)

    assert helper.waiting("g") == ["new", 0, 1, 2]
    assert helper.queue.explain("g").group.last_error == "again"


def test_redrive_behind_a_halted_step_leaves_its_halt(helper: QueueHelper) -> None:
    fail_group(helper)
    redrive(helper, 0)
    helper.transport.settle(Settlement.halt(helper.claim(), "why", "KeyError: 0"))
    halted = helper.queue.explain("g").group

    redrive(helper, 1, 2)

    view = helper.queue.explain("g").group
    assert (view.head_id, view.held_reason, view.failures) == (halted.head_id, "why", 1)


def test_redrive_to_the_tail_gives_up_the_order(helper: QueueHelper) -> None:
    fail_group(helper)
    redrive(helper, 0, to_tail=True)
    redrive(helper, 1)

    assert helper.waiting("g") == [1, 0]


def test_group_stays_listed_after_a_redrive_ahead_of_its_halt(helper: QueueHelper) -> None:
    first, _second = helper.publish("g", 0, 1)
    helper.queue.skip("g", first)
    lease = helper.claim()
    helper.queue.pause("g")
    helper.transport.settle(Settlement.halt(lease, "why", "KeyError: 1"))

    redrive(helper, 0)

    [kind] = helper.queue.errors().kinds
    assert (kind.halted, kind.samples[0].error) == (1, "KeyError: 1")
    assert [view.held_reason for view in helper.queue.halted(kind.halts)] == ["redriven"]
    helper.queue.skip("g", first)
    assert helper.queue.dead_letters().letters[0].error == ""
    assert helper.queue.explain("g").state == "paused"


def test_only_the_failed_head_ends_the_dead_lettering_of_its_group(helper: QueueHelper) -> None:
    older, *_ids = helper.publish("g", "older", 0, 1, 2)
    helper.queue.skip("g", older)
    helper.transport.settle(Settlement.dead_group(helper.claim(), "why"))

    redrive(helper, "older")

    assert helper.transport.claim("worker", 60) is None
    assert helper.queue.redrive() == 4
    assert helper.waiting("g") == ["older", 0, 1, 2]


def test_redrive_into_many_long_groups_takes_several_calls(helper: QueueHelper) -> None:
    groups = [f"g{number}" for number in range(5)]
    for group in groups:
        helper.dead_letter(group, "dead")
    for group in groups:
        publish_many([Outgoing("note", 1, group=group)] * 1000, on_commit=False)

    assert helper.queue.redrive() == 5

    for group in groups:
        assert helper.queue.peek(group, limit=1).messages[0].payload == "dead"


@pytest.mark.parametrize("count", [1, 150])
def test_redrive_refuses_to_pass_more_messages_than_it_reads(
    helper: QueueHelper, count: int
) -> None:
    fail_group(helper, 1001 + count)
    redrive(helper, *range(1001))

    with pytest.raises(InvalidArgument, match="redriven earlier"):
        helper.queue.redrive()

    assert helper.queue.dead_letters().total == count
    helper.transport.ack(helper.claim())
    assert helper.queue.redrive() == count
    last = helper.queue.peek("g", start=999, limit=200).messages
    assert [message.payload for message in last] == list(range(1000, 1001 + count))
