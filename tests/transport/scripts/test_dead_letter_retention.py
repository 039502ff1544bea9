"""Tests for trimming dead letters by age and count."""

from __future__ import annotations

from typing import Any

import pytest

from groupqueue.core import calls
from tests.transport.envelopes import stat
from tests.transport.scripts.script_helpers import add_dead_letter, publish_dead_letters
from tests.transport.shards import Shard

HOUR_MS = 3_600_000


async def trim(shard: Shard, *, age: int | None = None, count: int | None = None) -> int:
    call = calls.dead_letters.trim(shard.prefix, max_age_ms=age, max_count=count)
    return await shard.transport.perform(call)


async def trim_all(shard: Shard, **limits: Any) -> list[int]:
    """Trim repeatedly and return the number of dead letters that each call deleted."""
    steps = []
    while removed := await trim(shard, **limits):
        steps.append(removed)
    return steps


def add_aged_entries(shard: Shard, *ages: float) -> list[str]:
    """Add dead letters with the given ages in hours and return their entry ids."""
    now = int(shard.now_ms())
    return [add_dead_letter(shard, now - int(age * HOUR_MS), "group") for age in ages]


def get_entry_ids(shard: Shard) -> list[str]:
    return [entry.decode() for entry, _ in shard.redis.xrange(shard.named("dead"))]


async def test_trim_by_count_deletes_oldest(shard: Shard):
    entries = add_aged_entries(shard, 5, 4, 3, 2, 1)

    assert await trim(shard, count=2) == 3

    assert get_entry_ids(shard) == entries[3:]
    assert stat(shard, "trimmed") == 3


async def test_trim_by_age_deletes_old_entries(shard: Shard):
    entries = add_aged_entries(shard, 5, 4, 3, 2, 1)

    assert await trim_all(shard, age=int(3.5 * HOUR_MS)) == [2]

    assert get_entry_ids(shard) == entries[2:]
    assert stat(shard, "trimmed") == 2


async def test_trim_applies_both_limits(shard: Shard):
    entries = add_aged_entries(shard, 5, 4, 3, 2, 1)

    assert sum(await trim_all(shard, age=int(1.5 * HOUR_MS), count=4)) == 4

    assert get_entry_ids(shard) == entries[4:]


async def test_trim_deletes_nothing_if_no_limit_is_exceeded(shard: Shard):
    add_aged_entries(shard, 5, 4, 3, 2, 1)
    before = shard.dump()

    for limits in ({}, {"count": 5}, {"count": 9}, {"age": 6 * HOUR_MS}):
        assert await trim(shard, **limits) == 0, limits

    assert shard.dump() == before


async def test_trim_without_dead_letters_is_noop(shard: Shard):
    assert await trim(shard, age=1, count=1) == 0
    assert shard.names() == set()


@pytest.mark.failure_mode(row=39)
async def test_trim_is_bounded_per_call(sync_shard: Shard):
    shard = sync_shard
    dead_letter = {"group": "group", "tier": "0", "element": b"x" * 100, "reason": "why"}
    for limits, remaining in (({"count": 100}, 100), ({"age": 1}, 0)):
        shard.redis.flushdb()
        old_entries = [f"{number}-1" for number in range(1, 1801)]
        with shard.redis.pipeline() as pipeline:
            for entry in old_entries:
                pipeline.xadd(shard.named("dead"), dead_letter, id=entry)
            pipeline.execute()

        steps = await trim_all(shard, **limits)

        assert sum(steps) == 1800 - remaining
        assert max(steps) <= 500
        assert get_entry_ids(shard) == old_entries[1800 - remaining :]


async def test_dead_letters_created_by_settlement_can_be_trimmed(shard: Shard):
    await publish_dead_letters(shard, "a", 1, 2, 3)
    await publish_dead_letters(shard, "b", 1, 2, 3)

    assert await trim(shard, count=1) == 5

    await publish_dead_letters(shard, "group", 1)
    assert len(get_entry_ids(shard)) == 2
