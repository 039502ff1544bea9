"""Do a queue's methods for coroutines do what the verbs do, and refuse what makes no sense?

The verbs call the same methods without the `a`.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest

from groupqueue import get_queue
from groupqueue.core.inspection.details import LetterFilter
from groupqueue.core.operations.integrity import Fault
from groupqueue.exceptions import InvalidArgument, InvalidMessage
from groupqueue.queues import Queue
from groupqueue.transport.connections import get_async_transport
from tests.management.conftest import QueueHelper
from tests.management.test_doctor import break_order
from tests.table_rows import row


@pytest.fixture
async def queue(helper: QueueHelper) -> AsyncIterator[Queue]:
    """The default queue, empty."""
    yield get_queue()
    await get_async_transport().close()


async def test_a_group_is_moved_released_and_purged(helper: QueueHelper, queue: Queue) -> None:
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


async def test_a_group_is_paused_and_resumed_and_its_head_skipped(
    helper: QueueHelper, queue: Queue
) -> None:
    [head] = helper.publish("group")

    assert await queue.apause("group", "why") is True
    assert await queue.apause("group") is False
    assert (await queue.aheld()).groups[0].held_reason == "why"
    assert await queue.askip("group", head) == "ok"
    assert await queue.aresume("group") is True
    assert await queue.aresume("group") is False


async def test_a_queue_is_stopped_and_started(helper: QueueHelper, queue: Queue) -> None:
    assert await queue.astop("moving house") is True
    assert await queue.astop() is False
    assert (await queue.asnapshot()).stopped_reason == "moving house"
    assert await queue.astart() is True
    assert await queue.astart() is False
    assert (await queue.asnapshot()).stopped_since is None


async def test_setting_a_rate_returns_the_former_one(helper: QueueHelper, queue: Queue) -> None:
    helper.publish("group")

    assert await queue.aset_rate("10/m:2", "group") == ""
    assert await queue.aset_rate("5/s") == ""
    assert (await queue.asnapshot()).rate == "5/s"
    assert (await queue.aexplain("group")).group.rate == "10/m:2"
    assert await queue.aset_rate("none", "group") == "10/m:2"
    assert await queue.aset_rate(None, "group") == "none"
    assert await queue.aset_rate(None) == "5/s"
    assert (await queue.aexplain("group")).group.rate == ""


async def test_a_group_can_be_looked_into_from_any_place(helper: QueueHelper, queue: Queue) -> None:
    helper.publish("group", *range(5))

    depth, messages = await queue.apeek("group", start=1, limit=2)

    assert (depth, [message.payload for message in messages]) == (5, [1, 2])
    last = await queue.apeek("group", start=4, limit=200)
    assert [message.payload for message in last.messages] == [4]


async def test_every_held_group_can_be_had_page_by_page(helper: QueueHelper, queue: Queue) -> None:
    names = [f"group-{number}" for number in range(1000)]
    for name in names:
        helper.queue.pause(name, "why")
    helper.publish(names[0])

    pages = [await queue.aheld()]
    while cursor := pages[-1].cursor:
        pages.append(await queue.aheld(cursor=cursor))

    found = {view.group: view for page in pages for view in page.groups}
    assert sorted(found) == sorted(names)
    assert (pages[-1].total, len(pages) > 3) == (1000, True)
    assert {(view.state, view.held_reason) for view in found.values()} == {("paused", "why")}
    assert [view.depth for view in found.values() if view.depth] == [1]


async def test_dead_letters_go_back_or_are_dropped(helper: QueueHelper, queue: Queue) -> None:
    helper.dead_letter("a", 1, 2, 3)
    helper.dead_letter("b", 1)

    total, letters = await queue.adead_letters(limit=2)
    assert (total, [letter.group for letter in letters]) == (4, ["b", "a"])
    assert await queue.aredrive(LetterFilter(entries=[letters[1].entry])) == 1
    assert await queue.aredrive(LetterFilter(group="a"), to_tail=True) == 2
    assert helper.waiting("a") == [3, 1, 2]
    assert await queue.adrop(LetterFilter()) == 1
    assert await queue.aredrive() == 0


async def test_a_queue_is_audited_and_repaired(helper: QueueHelper, queue: Queue) -> None:
    helper.publish("sound", 1)
    break_order(helper, "a", "b", "c")

    looked = await queue.aaudit()
    assert sorted(looked.faults) == [Fault("group", name, "not-ready", "") for name in "abc"]
    assert (looked.total, looked.groups, looked.is_complete) == (3, 4, True)
    assert len((await queue.aaudit(limit=2)).faults) == 2
    mended = await queue.arepair(limit=2)
    assert (len(mended.faults), mended.total) == (2, 3)
    assert (await queue.aaudit()).faults == ()


async def test_a_list_that_cannot_be_had_is_refused_and_not_cut(queue: Queue) -> None:
    for limit in (-5, 0, 10**9 + 1, "20", True):
        wrong: Any = limit
        for asked in (
            queue.asnapshot(limit=wrong),
            queue.aheld(limit=wrong),
            queue.apeek("group", limit=wrong),
            queue.ascheduled(limit=wrong),
            queue.adead_letters(limit=wrong),
        ):
            with row(asked, limit), pytest.raises(InvalidArgument, match="limit"):
                await asked
    with pytest.raises(InvalidArgument, match="limit"):
        await queue.aaudit(limit=0)


async def test_what_is_no_group_is_refused(queue: Queue) -> None:
    for group in ("", "x" * 513, None, 7):
        wrong: Any = group
        for asked in (
            queue.aset_tier(wrong, 1),
            queue.arelease(wrong),
            queue.apurge(wrong),
            queue.aexplain(wrong),
            queue.apeek(wrong),
            # None is all of the queue.
            queue.aset_rate("10/m", wrong or ""),
        ):
            with row(asked, group), pytest.raises(InvalidMessage, match="group"):
                await asked


async def test_any_other_nonsense_is_refused_by_name(queue: Queue) -> None:
    letter = LetterFilter(entries=["nonsense"])
    high: Any = "high"
    nothing: Any = None
    for named, asked in (
        ("priority", queue.aset_tier("group", high)),
        ("is no rate", queue.aset_rate("often", "group")),
        ("is no rate", queue.aset_rate("default", "group")),
        ("start", queue.apeek("group", start=-1)),
        ("start", queue.ascheduled(start=-1)),
        ("cursor", queue.aheld(cursor="-1")),
        ("entry id", queue.adead_letters(letter)),
        ("entry id", queue.aredrive(letter)),
        ("entry id", queue.adrop(letter)),
        (r"such as LetterFilter\(", queue.adead_letters(high)),
        (r"such as LetterFilter\(", queue.aredrive(high)),
        (r"such as LetterFilter\(", queue.adrop(nothing)),
        (r"such as HaltFilter\(", queue.ahalted(nothing)),
        ("id must be a text, not None", queue.askip("group", nothing)),
        ("id must be a text, not None", queue.acancel(nothing)),
        ("id must be a text, not None", queue.areschedule(nothing, delay=1)),
        ("reason must be a text, not None", queue.apause("group", nothing)),
        ("reason must be a text, not None", queue.astop(nothing)),
    ):
        with row(asked), pytest.raises((InvalidArgument, InvalidMessage), match=named):
            await asked
