"""Tests that renamed arguments and fields still work under their old names."""

from __future__ import annotations

import pickle
from unittest.mock import Mock

import pytest

from groupqueue import Outgoing
from groupqueue.core.calls import FetchResult
from groupqueue.core.calls.worker import RemovedMessage
from groupqueue.core.inspection.dead_letters import DeadLetterFilter
from groupqueue.core.messages import Lease
from groupqueue.exceptions import InvalidArgument
from tests.transport.shards import Shard

pytestmark = pytest.mark.slow


async def test_free_threads_argument_accepts_its_old_name(proxied_shard: Shard):
    shard = proxied_shard
    await shard.publish_many([(f"group-{number}", b"1", 0) for number in range(6)])
    shard.redis.delete(shard.named("wake"))

    result = await shard.transport.turn("worker", [], 10, visibility=30, hands=0)

    assert len(result.leases) == 3
    with pytest.raises(InvalidArgument, match="hands"):
        await shard.transport.turn("worker", [], 1, visibility=30, hands=0, free_threads=0)


@pytest.mark.parametrize(("hands", "free_threads"), [(0, None), (None, 0)])
async def test_none_does_not_conflict_with_the_other_spelling(
    proxied_shard: Shard, hands: int | None, free_threads: int | None
):
    shard = proxied_shard
    await shard.publish_many([(f"group-{number}", b"1", 0) for number in range(6)])
    shard.redis.delete(shard.named("wake"))

    result = await shard.transport.turn(
        "worker", [], 10, visibility=30, hands=hands, free_threads=free_threads
    )

    assert len(result.leases) == 3


async def test_wait_with_min_priority_is_not_woken_by_lower_priority_messages(
    proxied_shard: Shard,
):
    wait = proxied_shard.transport.wait_for_hint
    await proxied_shard.publish("low", priority=1)
    assert await wait(0.01, min_priority=2) is False
    assert await wait(0.01) is True

    await proxied_shard.publish("high", priority=2)
    assert await wait(0.01, min_priority=2) is True
    assert len(await proxied_shard.claim_all()) == 2
    with pytest.raises(InvalidArgument):
        await wait(0.01, min_priority=5)


def test_renamed_fields_still_work_under_their_old_names():
    lease = Lease("group", 1, "id", b"", 0, 1, 0, 0, 0, place="a")
    assert lease.place == lease.lane == "a"
    assert lease._replace(place="b").lane == "b"
    assert pickle.loads(pickle.dumps(lease)) == lease
    with pytest.raises(TypeError, match="place"):
        lease._replace(place="b", lane="c")

    removed = [RemovedMessage("group", "id")]
    result = FetchResult([], [], 0, buried=removed)
    assert result.buried == result.dead_lettered == removed


def test_has_options_is_true_for_delay_but_not_priority():
    assert Outgoing("topic", 1, group="group", delay=0).has_options
    assert not Outgoing("topic", 1, group="group", priority=2).has_options


def test_dead_letter_filter_accepts_old_keyword_argument():
    letter = Mock(group="group", error="")
    assert DeadLetterFilter(group="group").lets_through(letter=letter)
    assert not DeadLetterFilter(group="other").lets_through(letter=letter)
    with pytest.raises(TypeError):
        DeadLetterFilter().lets_through(letter, letter=letter)
