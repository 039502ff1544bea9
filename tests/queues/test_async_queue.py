"""Tests for the async methods of `Queue`. The CLI tests cover the sync versions."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest

from groupqueue import get_queue
from groupqueue.core.inspection.dead_letters import DeadLetterFilter
from groupqueue.core.operations.integrity import Fault
from groupqueue.exceptions import InvalidArgument, InvalidMessage
from groupqueue.queues import Queue
from groupqueue.transport.connections import get_async_transport
from tests.management.conftest import QueueHelper
from tests.management.queue_states import create_orphaned_groups
from tests.table_rows import row

pytestmark = pytest.mark.slow


@pytest.fixture
async def queue(helper: QueueHelper) -> AsyncIterator[Queue]:
    """The empty default queue."""
    yield get_queue()
    await get_async_transport().close()


async def test_async_api_can_set_tier_release_lease_and_purge_group(
    helper: QueueHelper, queue: Queue
) -> None:
    helper.publish("group", 1, 2)
    helper.claim()

    assert await queue.aset_tier("group", 9) is True
    view = await queue.aexplain("group")
    assert (view.state, view.group.tier) == ("leased", 4)
    assert await queue.arelease("group") is True
    assert await queue.arelease("group") is False
    assert await queue.apurge("group") == 2
    assert await queue.apurge("group") == 0
    assert await queue.aset_tier("group", 1) is False


async def test_pause_skip_and_resume(helper: QueueHelper, queue: Queue) -> None:
    [head] = helper.publish("group")

    assert await queue.apause("group", "why") is True
    assert await queue.apause("group") is False
    assert (await queue.ablocked_groups()).groups[0].held_reason == "why"
    assert await queue.askip("group", head) == "ok"
    assert await queue.aresume("group") is True
    assert await queue.aresume("group") is False


async def test_async_api_can_stop_and_start_a_queue(helper: QueueHelper, queue: Queue) -> None:
    assert await queue.astop("planned maintenance") is True
    assert await queue.astop() is False
    assert (await queue.asnapshot()).stopped_reason == "planned maintenance"
    assert await queue.astart() is True
    assert await queue.astart() is False
    assert (await queue.asnapshot()).stopped_since is None


async def test_set_rate_returns_previous_rate(helper: QueueHelper, queue: Queue) -> None:
    helper.publish("group")

    assert await queue.aset_rate("10/m:2", "group") == ""
    assert await queue.aset_rate("5/s") == ""
    assert (await queue.asnapshot()).rate == "5/s"
    assert (await queue.aexplain("group")).group.rate == "10/m:2"
    assert await queue.aset_rate("none", "group") == "10/m:2"
    assert await queue.aset_rate(None, "group") == "none"
    assert await queue.aset_rate(None) == "5/s"
    assert (await queue.aexplain("group")).group.rate == ""


async def test_apeek_returns_messages_from_the_given_offset(
    helper: QueueHelper, queue: Queue
) -> None:
    helper.publish("group", *range(5))

    depth, messages = await queue.apeek("group", start=1, limit=2)

    assert (depth, [message.payload for message in messages]) == (5, [1, 2])
    last = await queue.apeek("group", start=4, limit=200)
    assert [message.payload for message in last.messages] == [4]


async def test_held_groups_are_paginated(helper: QueueHelper, queue: Queue) -> None:
    names = [f"group-{number}" for number in range(1000)]
    for name in names:
        helper.queue.pause(name, "why")
    helper.publish(names[0])

    pages = [await queue.ablocked_groups()]
    while cursor := pages[-1].cursor:
        pages.append(await queue.ablocked_groups(cursor=cursor))

    views = {view.group: view for page in pages for view in page.groups}
    assert sorted(views) == sorted(names)
    assert (pages[-1].total, len(pages) > 3) == (1000, True)
    assert {(view.state, view.held_reason) for view in views.values()} == {("paused", "why")}
    assert [view.depth for view in views.values() if view.depth] == [1]


async def test_dead_letters_can_be_redriven_and_dropped(helper: QueueHelper, queue: Queue) -> None:
    helper.dead_letter("a", 1, 2, 3)
    helper.dead_letter("b", 1)

    total, dead_letters = await queue.adead_letters(limit=2)
    assert (total, [dead_letter.group for dead_letter in dead_letters]) == (4, ["b", "a"])
    assert await queue.aredrive(DeadLetterFilter(entries=[dead_letters[1].entry])) == 1
    assert await queue.aredrive(DeadLetterFilter(group="a"), to_tail=True) == 2
    assert helper.waiting("a") == [3, 1, 2]
    assert await queue.adrop(DeadLetterFilter()) == 1
    assert await queue.aredrive() == 0


async def test_async_api_can_audit_and_repair_a_queue(helper: QueueHelper, queue: Queue) -> None:
    helper.publish("healthy", 1)
    create_orphaned_groups(helper, "a", "b", "c")

    audit = await queue.acheck_integrity()
    assert sorted(audit.faults) == [Fault("group", name, "not-ready", "") for name in "abc"]
    assert (audit.total, audit.groups, audit.is_complete) == (3, 4, True)
    assert len((await queue.acheck_integrity(limit=2)).faults) == 2
    repaired = await queue.arepair(limit=2)
    assert (len(repaired.faults), repaired.total) == (2, 3)
    assert (await queue.acheck_integrity()).faults == ()


async def test_invalid_limit_is_rejected(queue: Queue) -> None:
    for limit in (-5, 0, 10**9 + 1, "20", True):
        invalid: Any = limit
        for coroutine in (
            queue.asnapshot(limit=invalid),
            queue.ablocked_groups(limit=invalid),
            queue.apeek("group", limit=invalid),
            queue.ascheduled(limit=invalid),
            queue.adead_letters(limit=invalid),
        ):
            with row(coroutine, limit), pytest.raises(InvalidArgument, match="limit"):
                await coroutine
    with pytest.raises(InvalidArgument, match="limit"):
        await queue.acheck_integrity(limit=0)


async def test_invalid_group_is_rejected(queue: Queue) -> None:
    for group in ("", "x" * 513, None, 7):
        invalid: Any = group
        for coroutine in (
            queue.aset_tier(invalid, 1),
            queue.arelease(invalid),
            queue.apurge(invalid),
            queue.aexplain(invalid),
            queue.apeek(invalid),
            # None is valid here because it selects the whole queue.
            queue.aset_rate("10/m", invalid or ""),
        ):
            with row(coroutine, group), pytest.raises(InvalidMessage, match="group"):
                await coroutine


async def test_errors_name_the_invalid_argument(queue: Queue) -> None:
    bad_filter = DeadLetterFilter(entries=["nonsense"])
    high: Any = "high"
    none: Any = None
    for pattern, coroutine in (
        ("priority", queue.aset_tier("group", high)),
        ("often", queue.aset_rate("often", "group")),
        ("default", queue.aset_rate("default", "group")),
        ("start", queue.apeek("group", start=-1)),
        ("start", queue.ascheduled(start=-1)),
        ("cursor", queue.ablocked_groups(cursor="-1")),
        ("entry id", queue.adead_letters(bad_filter)),
        ("entry id", queue.aredrive(bad_filter)),
        ("entry id", queue.adrop(bad_filter)),
        ("DeadLetterFilter", queue.adead_letters(high)),
        ("DeadLetterFilter", queue.aredrive(high)),
        ("DeadLetterFilter", queue.adrop(none)),
        ("HaltFilter", queue.ahalted(none)),
        ("id.*None", queue.askip("group", none)),
        ("id.*None", queue.acancel(none)),
        ("id.*None", queue.areschedule(none, delay=1)),
        ("reason.*None", queue.apause("group", none)),
        ("reason.*None", queue.astop(none)),
    ):
        with row(coroutine), pytest.raises((InvalidArgument, InvalidMessage), match=pattern):
            await coroutine
