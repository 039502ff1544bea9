"""Is what has gone wrong found among many groups, and nothing else with it?"""

from __future__ import annotations

import pytest

from groupqueue import Outgoing, publish, publish_many
from groupqueue.core.calls import Settlement
from groupqueue.core.inspection import ranking
from groupqueue.core.inspection.ranking import Order, RankedGroups
from groupqueue.core.inspection.search import Found
from groupqueue.core.operations import error_summary
from groupqueue.core.operations.halted_groups import HaltFilter
from groupqueue.exceptions import InvalidArgument
from tests.management.conftest import Bench, operate
from tests.servers import wait_for_next_ms
from tests.table_rows import row

IDS = (
    "17",
    "2026-01-31T09:30:00.123",
    "550e8400-e29b-41d4-abcd-446655440000",
    "10.0.0.17:5432",
    "ab12cd",
)


def fail(bench: Bench, group: str, error: str, *, topic: str = "pay", halt: bool = True) -> None:
    """Have the head of a group fail, and be given up or tried again in an hour."""
    bench.publish(group, topic=topic)
    lease = bench.claim()
    assert lease.group == group
    ending = (
        Settlement.halt(lease, "max_attempts", error)
        if halt
        else Settlement.retry(lease, 9e3, error)
    )
    bench.transport.settle(ending.with_details(topic, "Traceback …\nboom"))


# Errors ----------------------------------------------------------------------------------


def test_errors_that_differ_in_numbers_and_ids_are_one_kind(bench: Bench) -> None:
    for number, one in enumerate(IDS):
        fail(bench, f"halted-{number}", f"DataError: order {one} is gone\nDETAIL: {one}")
    wait_for_next_ms(bench.client)
    fail(bench, "retried", "DataError: order 4 is gone", halt=False)
    fail(bench, "other topic", "DataError: order 4 is gone", topic="ship")
    fail(bench, "other error", "DataError: order 4 is paid")

    found = bench.queue.errors()

    assert (found.groups, found.groups_seen, found.is_complete) == (8, 8, True)
    kind = found.kinds[0]
    assert (kind.topic, kind.error) == ("pay", "DataError: order # is gone")
    assert (kind.retried, kind.halted) == (1, len(IDS))
    assert kind.first_at < kind.last_at
    assert kind.group.startswith(("halted-", "retried"))
    assert {(other.topic, other.error) for other in found.kinds[1:]} == {
        ("ship", "DataError: order # is gone"),
        ("pay", "DataError: order # is paid"),
    }
    selected = {view.group for view in bench.queue.halted(kind.halts)}
    assert selected == {f"halted-{number}" for number in range(len(IDS))}


def test_errors_without_a_topic_are_a_kind_of_their_own(bench: Bench) -> None:
    """Workers of an earlier release told none."""
    publish("pay", 1, group="wide", width=2, on_commit=False)
    bench.transport.settle(Settlement.halt(bench.claim(), "poison", "killed by signal 9"))
    fail(bench, "told", "killed by signal 9")

    by_topic = {kind.topic: kind for kind in bench.queue.errors().kinds}

    assert by_topic.keys() == {"", "pay"}
    assert by_topic[""].group == "wide"
    for topic, group in (("", "wide"), ("pay", "told")):
        assert [view.group for view in bench.queue.halted(by_topic[topic].halts)] == [group]
    # Who names the topic alone means both.
    assert len(bench.queue.halted(HaltFilter(topic="pay"))) == 2


def test_very_many_errors_are_counted_in_part(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    prefix = bench.queue.prefix
    bench.client.hset(f"{prefix}:errors", mapping={f"group-{n}": f"boom {n}" for n in range(2000)})
    monkeypatch.setattr(error_summary, "GROUPS_PER_CALL", 100)

    found = bench.queue.errors()

    assert (found.groups, found.is_complete) == (2000, False)
    [kind] = found.kinds
    assert 1000 <= kind.retried == found.groups_seen < 2000
    assert f"{found.groups_seen:,} of 2,000 groups were counted" in operate("errors").out


def test_what_errors_prints_is_what_resume_takes(bench: Bench) -> None:
    assert operate("errors").out == "no errors\n"
    for number in (4, 5):
        fail(bench, f"order-{number}", f"DataError: order {number} is gone")
    fail(bench, "order-6", "DataError: order 6 is paid")

    [*_, row, _] = operate("errors").out.splitlines()
    assert row.split()[:7] == ["pay", "DataError:", "order", "#", "is", "gone", "0"]
    [kind, _] = operate("errors", "--json").document["kinds"]
    assert operate("resume", "--error", kind["error"], "--yes").out == "resumed 2 groups\n"


# Groups by name, messages by id ------------------------------------------------------------


def names(found: Found | RankedGroups) -> list[str]:
    return [view.group for view in found.groups]


def test_groups_are_found_by_any_part_of_their_names(bench: Bench) -> None:
    for group in ("my-order-1", "Order-1", "order-10", "order-1", "ORDER", "x[1]*?\\", "Ärger ß"):
        bench.publish(group)
    bench.queue.pause("order-1 but empty")

    for text, expected in {
        "order-1": ["order-1", "Order-1", "order-10", "order-1 but empty", "my-order-1"],
        "RDER-10": ["order-10"],
        "[1]*?\\": ["x[1]*?\\"],
        "äRGER": ["Ärger ß"],
        "ger ß": ["Ärger ß"],
        "*": ["x[1]*?\\"],
        "nothing": [],
    }.items():
        with row(text):
            found = bench.queue.find(text)
            assert names(found) == expected
            assert (found.messages, found.looked_at, found.is_complete) == ((), 7, True)


def test_the_best_of_very_many_groups_are_found_and_the_rest_is_not_denied(bench: Bench) -> None:
    bench.client.hset(f"{bench.queue.prefix}:prio", mapping={f"b-{n}": "0" for n in range(10_000)})
    for group in ("b-a", "a-b", "a-1"):
        bench.publish(group)

    for text, expected in (("a-", ["a-1", "a-b"]), ("b-", []), ("B-a", ["b-a"])):
        with row(text):
            # The scan order is random, and a search may stop as soon as it reaches its limit.
            found = bench.queue.find(text, limit=3)
            assert names(found)[: len(expected)] == expected
            assert found.is_complete == (text != "b-")


@pytest.mark.parametrize("text", ["order-", "ORDER-"])
def test_search_returns_as_many_groups_as_its_limit_allows(bench: Bench, text: str) -> None:
    for group in ("order-1", "order-2"):
        bench.publish(group)

    one, both = (bench.queue.find(text, limit=limit) for limit in (1, 2))

    assert (len(one.groups), one.is_complete) == (1, False)
    assert (names(both), both.is_complete) == (["order-1", "order-2"], True)


def test_a_message_is_found_by_its_id_wherever_it_is(bench: Bench) -> None:
    bench.bury("grave", 1)
    [letter] = bench.queue.dead_letters().letters
    waiting = bench.publish("deep", *range(100))
    started = publish("note", 1, group="wide", width=2, on_commit=False)
    publish("note", 1, group="wide", width=2, on_commit=False)
    bench.claim()
    assert bench.claim().group == "wide"
    scheduled = publish("note", 1, group="later", delay=60, on_commit=False)

    for identifier, place in {
        letter.message.id: ("dead", "grave", 0, letter.entry),
        waiting[0]: ("head", "deep", 0, ""),
        waiting[70]: ("waiting", "deep", 70, ""),
        started: ("started", "wide", 0, ""),
        scheduled: ("scheduled", "later", 0, ""),
    }.items():
        with row(place):
            [found] = bench.queue.find(identifier).messages
            assert (found.kind, found.group, found.ahead, found.entry) == place
            assert found.id == identifier
            assert identifier in {place.id for place in bench.queue.find(identifier[:30]).messages}


def test_a_search_takes_eight_round_trips_at_most(bench: Bench) -> None:
    ids = bench.publish("group", 1)
    bench.client.hset(f"{bench.queue.prefix}:prio", mapping={f"{n}": "0" for n in range(200_000)})

    for text in ("nothing", ids[0][:-4] + "0000"):
        with row(text):
            bench.queue.find(text)  # so that the server knows the scripts
            bench.client.config_resetstat()
            found = bench.queue.find(text)
            assert bench.client.info("commandstats")["cmdstat_evalsha"]["calls"] <= 8
            assert not found.is_complete
            assert 0 < found.looked_at < 200_000


def test_find_prints_groups_and_messages(bench: Bench) -> None:
    [identifier] = bench.publish("order-17", 1)

    assert "order-17" in operate("find", "der-1").out
    assert f"{identifier}  order-17  head" in operate("find", identifier).out
    said = operate("find", "nothing")
    assert (said.code, said.trouble) == (1, "nothing was found")
    document = operate("find", identifier, "--json").document
    assert [place["group"] for place in document["messages"]] == ["order-17"]


# Groups in an order --------------------------------------------------------------------------


def in_order(bench: Bench, order: Order, limit: int = 2) -> list[str]:
    """Return all groups in an order, read page by page."""
    page = bench.queue.groups(order=order, limit=limit)
    found = names(page)
    while page.cursor:
        assert len(page.groups) == limit
        page = bench.queue.groups(order=order, cursor=page.cursor, limit=limit)
        found += names(page)
    assert page.is_complete
    return found


def test_groups_are_read_page_by_page_in_each_order(bench: Bench) -> None:
    for count in (2, 5, 1, 4, 3):
        bench.publish(f"with {count}", *range(count))
    bench.queue.pause("empty")
    for group in ("with 4", "with 2"):
        bench.queue.pause(group)
    bench.client.hset(f"{bench.queue.prefix}:paused", "with 4", "paused 1700000000000 long ago")

    assert in_order(bench, "messages") == [f"with {count}" for count in (5, 4, 3, 2, 1)]
    assert in_order(bench, "waiting") == ["with 5", "with 1", "with 3"]
    assert in_order(bench, "held") == ["with 4", "empty", "with 2"]
    assert bench.queue.groups(order="held").total == 3
    for wrong in ({"order": "size"}, {"cursor": "-1"}, {"cursor": "9999999"}, {"limit": 0}):
        with row(wrong), pytest.raises(InvalidArgument):
            bench.queue.groups(**wrong)


def test_the_largest_group_is_found_among_more_than_can_be_compared(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ranking, "NAMES_PER_CALL", 10)
    for first in range(0, 3000, 1000):
        publish_many(
            [Outgoing("note", 1, group=f"group-{n}") for n in range(first, first + 1000)],
            on_commit=False,
        )
    for group, count in (("gone", 300), ("large", 500), ("larger", 700)):
        publish_many([Outgoing("note", 1, group=group)] * count, on_commit=False)
    bench.queue.purge("gone")

    page = bench.queue.groups(order="messages", limit=3)

    assert [view.depth for view in page.groups] == [700, 500, 1]
    assert (page.total, page.is_complete) == (3002, False)
    # What has shrunk is forgotten when others grow.
    deep = f"{bench.queue.prefix}:deep"
    for _ in range(100):
        publish_many([Outgoing("note", 1, group="large")] * 200, on_commit=False)
        if bench.client.zscore(deep, "gone") is None:
            break
    assert set(bench.client.zrange(deep, 0, -1)) == {b"larger", b"large"}


def test_groups_are_listed_in_an_order(bench: Bench) -> None:
    bench.publish("small")
    bench.publish("large", 1, 2)

    lines = operate("groups", "--order", "messages", "--limit", 1).out.splitlines()

    assert [line.split()[0] for line in lines] == ["GROUP", "large"]
    assert operate("groups", "--order", "messages", "--state", "due").code
