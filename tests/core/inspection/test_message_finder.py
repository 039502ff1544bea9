"""Tests for error summaries, search and group ranking."""

from __future__ import annotations

import pytest

from groupqueue import Outgoing, publish, publish_many
from groupqueue.core.calls import Settlement
from groupqueue.core.inspection import error_summary, group_ranking, message_finder
from groupqueue.core.inspection.group_ranking import Order, RankedGroups
from groupqueue.core.inspection.halted_group_finder import HaltFilter
from groupqueue.core.inspection.message_finder import SearchResult
from groupqueue.exceptions import InvalidArgument
from support.servers import wait_for_next_ms
from tests.management.conftest import QueueHelper, run_cli
from tests.table_rows import row

pytestmark = pytest.mark.slow

IDS = (
    "17",
    "2026-01-31T09:30:00.123",
    "550e8400-e29b-41d4-abcd-446655440000",
    "10.0.0.17:5432",
    "ab12cd",
)


def fail(
    helper: QueueHelper, group: str, error: str, *, topic: str = "pay", halt: bool = True
) -> None:
    """Publish a message and fail it, either halting its group or scheduling a retry."""
    helper.publish(group, topic=topic)
    lease = helper.claim()
    assert lease.group == group
    settlement = (
        Settlement.halt(lease, "max_attempts", error)
        if halt
        else Settlement.retry(lease, 9e3, error)
    )
    helper.transport.settle(settlement.with_details(topic, "Traceback …\nboom"))


# Errors ----------------------------------------------------------------------------------


def test_errors_are_grouped_ignoring_numbers_and_ids(helper: QueueHelper) -> None:
    for number, order_id in enumerate(IDS):
        fail(helper, f"halted-{number}", f"DataError: order {order_id} is gone\nDETAIL: {order_id}")
    wait_for_next_ms(helper.client)
    fail(helper, "retried", "DataError: order 4 is gone", halt=False)
    fail(helper, "other topic", "DataError: order 4 is gone", topic="ship")
    fail(helper, "other error", "DataError: order 4 is paid")

    result = helper.queue.errors()

    assert (result.groups, result.groups_seen, result.is_complete) == (8, 8, True)
    kind = result.kinds[0]
    assert (kind.topic, kind.error) == ("pay", "DataError: order # is gone")
    assert (kind.retried, kind.halted) == (1, len(IDS))
    assert kind.first_at < kind.last_at
    assert kind.group.startswith(("halted-", "retried"))
    assert {(other.topic, other.error) for other in result.kinds[1:]} == {
        ("ship", "DataError: order # is gone"),
        ("pay", "DataError: order # is paid"),
    }
    selected = {view.group for view in helper.queue.halted(kind.halts)}
    assert selected == {f"halted-{number}" for number in range(len(IDS))}


def test_errors_with_no_recorded_topic_are_listed_separately(helper: QueueHelper) -> None:
    """Check errors recorded by earlier versions of groupqueue, which didn't store the topic."""
    publish("pay", 1, group="wide", width=2, on_commit=False)
    helper.transport.settle(Settlement.halt(helper.claim(), "poison", "killed by signal 9"))
    fail(helper, "with-topic", "killed by signal 9")

    by_topic = {kind.topic: kind for kind in helper.queue.errors().kinds}

    assert by_topic.keys() == {"", "pay"}
    assert by_topic[""].group == "wide"
    for topic, group in (("", "wide"), ("pay", "with-topic")):
        assert [view.group for view in helper.queue.halted(by_topic[topic].halts)] == [group]
    # Filtering by topic alone matches both groups.
    assert len(helper.queue.halted(HaltFilter(topic="pay"))) == 2


def test_filtering_by_a_summarized_error_finds_all_affected_groups(helper: QueueHelper) -> None:
    for group in ("ann", "bob"):
        helper.publish(group, topic="pay")
        halt = Settlement.halt(helper.claim(), "max_attempts", f"KeyError: {group}")
        helper.transport.settle(halt.with_details("pay", '  File "shop/pay.py", line 17, in pay'))

    [kind] = helper.queue.errors().kinds

    assert len(helper.queue.halted(HaltFilter(topic=kind.topic, error_kind=kind.error))) == 2


def test_error_scan_is_bounded(helper: QueueHelper, monkeypatch: pytest.MonkeyPatch) -> None:
    prefix = helper.queue.prefix
    helper.client.hset(f"{prefix}:errors", mapping={f"group-{n}": f"boom {n}" for n in range(2000)})
    monkeypatch.setattr(error_summary, "GROUPS_PER_CALL", 100)
    monkeypatch.setattr(error_summary, "MIN_GROUPS_PER_CALL", error_summary.MAX_GROUPS // 10)

    result = helper.queue.errors()

    assert (result.groups, result.is_complete) == (2000, False)
    [kind] = result.kinds
    assert 1000 <= kind.retried == result.groups_seen < 2000
    assert f"{result.groups_seen:,} of 2,000 groups were counted" in run_cli("errors").stdout


def test_resume_can_filter_by_error_text_copied_from_the_error_summary(helper: QueueHelper) -> None:
    assert run_cli("errors").stdout == "no errors\n"
    for number in (4, 5):
        fail(helper, f"order-{number}", f"DataError: order {number} is gone")
    fail(helper, "order-6", "DataError: order 6 is paid")

    [*_, row, _] = run_cli("errors").stdout.splitlines()
    assert row.split()[:7] == ["pay", "DataError:", "order", "#", "is", "gone", "0"]
    [kind, _] = run_cli("errors", "--json").document["kinds"]
    assert run_cli("resume", "--error", kind["error"], "--yes", "--json").document["groups"] == 2


# Groups by name, messages by id ------------------------------------------------------------


def names(result: SearchResult | RankedGroups) -> list[str]:
    return [view.group for view in result.groups]


def test_find_groups_by_substring(helper: QueueHelper) -> None:
    for group in ("my-order-1", "Order-1", "order-10", "order-1", "ORDER", "x[1]*?\\", "Ärger ß"):
        helper.publish(group)
    helper.queue.pause("order-1 but empty")

    for text, expected in {
        "order-1": ["order-1", "Order-1", "my-order-1", "order-10", "order-1 but empty"],
        "RDER-10": ["order-10"],
        "[1]*?\\": ["x[1]*?\\"],
        "äRGER": ["Ärger ß"],
        "ger ß": ["Ärger ß"],
        "*": ["x[1]*?\\"],
        "nothing": [],
    }.items():
        with row(text):
            result = helper.queue.find(text)
            assert names(result) == expected
            assert (result.messages, result.scanned, result.is_complete) == ((), 7, True)


def test_find_returns_best_matches_among_many_groups(
    helper: QueueHelper,
) -> None:
    helper.client.hset(
        f"{helper.queue.prefix}:prio", mapping={f"b-{n}": "0" for n in range(10_000)}
    )
    for group in ("b-a", "a-b", "a-1"):
        helper.publish(group)

    for text, expected in (("a-", ["a-1", "a-b"]), ("b-", []), ("B-a", ["b-a"])):
        with row(text):
            # The scan order is random, and a search may stop as soon as it reaches its limit.
            result = helper.queue.find(text, limit=3)
            assert names(result)[: len(expected)] == expected
            assert result.is_complete == (text != "b-")


@pytest.mark.parametrize("text", ["order-", "ORDER-"])
def test_find_respects_limit(helper: QueueHelper, text: str) -> None:
    for group in ("order-1", "order-2"):
        helper.publish(group)

    one, both = (helper.queue.find(text, limit=limit) for limit in (1, 2))

    assert (len(one.groups), one.is_complete) == (1, False)
    assert (names(both), both.is_complete) == (["order-1", "order-2"], True)


def test_find_locates_a_message_in_any_state(helper: QueueHelper) -> None:
    helper.dead_letter("failed", 1)
    [dead_letter] = helper.queue.dead_letters().letters
    waiting = helper.publish("deep", *range(100))
    started = publish("note", 1, group="wide", width=2, on_commit=False)
    publish("note", 1, group="wide", width=2, on_commit=False)
    helper.claim()
    assert helper.claim().group == "wide"
    scheduled = publish("note", 1, group="later", delay=60, on_commit=False)

    for message_id, location in {
        dead_letter.message.id: ("dead", "failed", 0, dead_letter.entry),
        waiting[0]: ("head", "deep", 0, ""),
        waiting[70]: ("waiting", "deep", 70, ""),
        started: ("started", "wide", 0, ""),
        scheduled: ("scheduled", "later", 0, ""),
    }.items():
        with row(location):
            [result] = helper.queue.find(message_id).messages
            assert (result.kind, result.group, result.ahead, result.entry) == location
            assert result.id == message_id
            assert message_id in {
                location.id for location in helper.queue.find(message_id[:30]).messages
            }


@pytest.mark.long
@pytest.mark.parametrize("stem", ["17", "order-17"])
def test_find_lists_groups_whose_last_part_matches_first(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch, stem: str
) -> None:
    monkeypatch.setattr(message_finder, "FIRST_PAGE_SIZE", 10)
    wanted = ["customer:17", "long-order-17", "order_17"]
    groups = [*(f"{stem}{number}" for number in range(1500)), "a117", *wanted]
    publish_many([Outgoing("note", 1, group=group) for group in groups], on_commit=False)

    result = helper.queue.find("17", limit=5)

    assert sorted(view.group for view in result.groups[:3]) == wanted
    assert not result.is_complete


def test_find_takes_at_most_24_round_trips(helper: QueueHelper) -> None:
    ids = helper.publish("group", 1)
    helper.client.hset(f"{helper.queue.prefix}:prio", mapping={f"{n}": "0" for n in range(250_000)})
    unknown_id = f"{int(ids[0], 16) ^ 1:032x}"

    for text in ("nothing", unknown_id):
        with row(text):
            helper.queue.find(text)  # Load the scripts first.
            helper.client.config_resetstat()
            result = helper.queue.find(text)
            assert helper.client.info("commandstats")["cmdstat_evalsha"]["calls"] <= 24
            assert not result.is_complete
            assert 0 < result.scanned < 250_000


def test_find_prints_groups_and_messages(helper: QueueHelper) -> None:
    [message_id] = helper.publish("order-17", 1)

    assert "order-17" in run_cli("find", "der-1").stdout
    assert f"{message_id}  order-17  first in its group" in run_cli("find", message_id).stdout
    result = run_cli("find", "no such name")
    assert (result.code, result.stdout) == (1, "")
    document = run_cli("find", message_id, "--json").document
    assert [location["group"] for location in document["messages"]] == ["order-17"]


# Ranking -------------------------------------------------------------------------------------


def list_ranked(helper: QueueHelper, order: Order, limit: int = 2) -> list[str]:
    """Return the group names from every page of results, using the given sort order."""
    page = helper.queue.groups(order=order, limit=limit)
    result = names(page)
    while page.cursor:
        assert len(page.groups) == limit
        page = helper.queue.groups(order=order, cursor=page.cursor, limit=limit)
        result += names(page)
    assert page.is_complete
    return result


def test_sorted_group_list_is_paginated(helper: QueueHelper) -> None:
    for count in (2, 5, 1, 4, 3):
        helper.publish(f"with {count}", *range(count))
    helper.queue.pause("empty")
    for group in ("with 4", "with 2"):
        helper.queue.pause(group)
    helper.client.hset(f"{helper.queue.prefix}:paused", "with 4", "paused 1700000000000 long ago")

    assert list_ranked(helper, "messages") == [f"with {count}" for count in (5, 4, 3, 2, 1)]
    assert list_ranked(helper, "waiting") == ["with 5", "with 1", "with 3"]
    assert list_ranked(helper, "held") == ["with 4", "empty", "with 2"]
    assert helper.queue.groups(order="held").total == 3
    for invalid in ({"order": "size"}, {"cursor": "-1"}, {"cursor": "9999999"}, {"limit": 0}):
        with row(invalid), pytest.raises(InvalidArgument):
            helper.queue.groups(**invalid)


def test_largest_groups_are_found_beyond_scan_limit(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_ranking, "NAMES_PER_CALL", 10)
    monkeypatch.setattr(group_ranking, "MAX_COMPARED", {"messages": 40})
    for first in range(0, 3000, 1000):
        publish_many(
            [Outgoing("note", 1, group=f"group-{n}") for n in range(first, first + 1000)],
            on_commit=False,
        )
    for group, count in (("gone", 300), ("large", 500), ("larger", 700)):
        publish_many([Outgoing("note", 1, group=group)] * count, on_commit=False)
    helper.queue.purge("gone")

    page = helper.queue.groups(order="messages", limit=3)

    assert [view.depth for view in page.groups] == [700, 500, 1]
    assert (page.total, page.is_complete) == (3002, False)
    # Groups that have shrunk are evicted from the index as others grow.
    deep = f"{helper.queue.prefix}:deep"
    for _ in range(100):
        publish_many([Outgoing("note", 1, group="large")] * 200, on_commit=False)
        if helper.client.zscore(deep, "gone") is None:
            break
    assert set(helper.client.zrange(deep, 0, -1)) == {b"larger", b"large"}


def test_order_option_sorts_group_list(helper: QueueHelper) -> None:
    helper.publish("small")
    helper.publish("large", 1, 2)

    lines = run_cli("groups", "--order", "messages", "--limit", 1).stdout.splitlines()

    assert [line.split()[0] for line in lines] == ["GROUP", "large"]
    assert run_cli("groups", "--order", "messages", "--state", "due").code
