"""Tests for the times in the summary of errors, and for the work that its scripts do."""

from __future__ import annotations

import datetime
from collections.abc import Callable

import pytest

from groupqueue import DeadLetterFilter, HaltFilter, Outgoing, publish_many
from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.inspection.error_kinds import normalize_error
from groupqueue.core.messages import from_epoch_ms
from tests.management.conftest import QueueHelper, run_cli

pytestmark = pytest.mark.slow

LONG_AGO_MS = 1_600_000_000_000
LONG_AGO = from_epoch_ms(LONG_AGO_MS)
FRAME = '  File "/srv/shop/billing.py", line 17, in charge'
TRACEBACK = f"{'x' * 3900}\n{FRAME}\n    charge()\nKeyError: 'vat'"


def fail(helper: QueueHelper, settle: Callable[..., Settlement] = Settlement.halt) -> None:
    settlement = settle(helper.claim(), "max_attempts", "KeyError: 'vat'")
    helper.transport.settle(settlement.with_details("note", TRACEBACK))


def backdate_failures(helper: QueueHelper) -> None:
    key = f"{helper.queue.prefix}:failures"
    for group in helper.client.hkeys(key):
        helper.client.hset(key, group, f"1 {LONG_AGO_MS}")


def get_first_seen(helper: QueueHelper) -> datetime.datetime | None:
    [kind] = helper.queue.errors().kinds
    return kind.first_at


@pytest.mark.parametrize("width", [None, 2])
@pytest.mark.parametrize("action", ["resume", "retry"])
def test_halted_message_keeps_its_first_failure(
    helper: QueueHelper, action: str, width: int | None
) -> None:
    publish_many([Outgoing("note", 1, group="a", width=width)])
    fail(helper)
    backdate_failures(helper)

    for _ in range(2):
        assert getattr(helper.queue, action)("a")
        fail(helper)
        assert get_first_seen(helper) == LONG_AGO


def test_next_message_has_its_own_first_failure(helper: QueueHelper) -> None:
    helper.publish("a", 1, 2)
    fail(helper)
    backdate_failures(helper)
    helper.queue.resume("a")
    helper.transport.ack(helper.claim())

    fail(helper)

    assert get_first_seen(helper) != LONG_AGO


def test_first_failure_survives_a_pause(helper: QueueHelper) -> None:
    helper.park("a")
    backdate_failures(helper)
    helper.queue.stop()
    helper.queue.start()
    helper.queue.retry("a")

    fail(helper)

    assert get_first_seen(helper) == LONG_AGO


@pytest.mark.parametrize("width", [None, 2])
def test_redriven_message_keeps_its_first_failure(helper: QueueHelper, width: int | None) -> None:
    publish_many([Outgoing("note", 1, group="a", width=width)])
    fail(helper, Settlement.dead)
    key = f"{helper.queue.prefix}:dead"
    [(_entry, fields)] = helper.client.xrange(key)
    helper.client.delete(key)
    helper.client.xadd(key, fields, id=f"{LONG_AGO_MS}-0")

    helper.queue.redrive()
    fail(helper, Settlement.dead)

    [kind] = run_cli("errors", "--json").document["dead_letters"]["kinds"]
    assert datetime.datetime.fromisoformat(kind["first_at"]) == LONG_AGO
    assert kind["last_at"] > kind["first_at"]

    helper.queue.redrive()
    fail(helper)

    assert get_first_seen(helper) == LONG_AGO


def test_dead_letter_keeps_its_origin_if_there_are_too_many_for_tracebacks(
    helper: QueueHelper,
) -> None:
    fill = "for _ = 1, 10000 do redis.call('XADD', KEYS[1], '*', 'group', 'old') end"
    helper.client.eval(fill, 1, f"{helper.queue.prefix}:dead")
    helper.publish("a")
    fail(helper, Settlement.dead)

    [letter] = helper.queue.dead_letters(limit=1).letters

    assert (letter.traceback, letter.origin) == (FRAME, "KeyError at shop/billing.py:17")


@pytest.mark.parametrize("is_full", [False, True])
@pytest.mark.parametrize("settle", [Settlement.halt, Settlement.dead])
def test_project_frame_is_the_origin_beside_errors_of_earlier_releases(
    helper: QueueHelper, settle: Callable[..., Settlement], *, is_full: bool
) -> None:
    if is_full:
        fill = """for n = 1, 10000 do
            redis.call('XADD', KEYS[1] .. ':dead', '*', 'group', 'old')
            redis.call('HSET', KEYS[1] .. ':details', n, '')
        end"""
        helper.client.eval(fill, 1, helper.queue.prefix)
    traceback = f'  File "/lib/models/query.py", line 722, in get\nKeyError: {"x" * 5000}\n'
    for group, frame in (("earlier", ""), ("later", FRAME)):
        helper.publish(group)
        settlement = settle(helper.claim(), "max_attempts", "KeyError: 'vat'")
        helper.transport.settle(settlement.with_details("note", traceback, frame))

    def select(origin: str) -> list[str]:
        if settle == Settlement.halt:
            return [view.group for view in helper.queue.halted(HaltFilter(origin=origin))]
        page = helper.queue.dead_letters(DeadLetterFilter(origin=origin), limit=1)
        return [letter.group for letter in page.letters]

    assert select("KeyError at models/query.py:722") == ["earlier"]
    assert select("KeyError at shop/billing.py:17") == ["later"]


def test_timeouts_of_a_topic_are_one_kind(helper: QueueHelper) -> None:
    queue = helper.queue
    stacks = {"a": FRAME, "b": FRAME.replace("17", "18"), "c": ""}
    for settle in (Settlement.dead, Settlement.halt):
        for group, stack in stacks.items():
            helper.publish(group)
            error = f"HandlerTimeout: 'note' in group {group!r} timed out after 1 s"
            settlement = settle(helper.claim(), "poison", error)
            helper.transport.settle(settlement.with_details("note", stack))
    helper.publish("other")
    fail(helper)

    timeouts, _other = queue.errors().kinds
    [dead] = run_cli("errors", "--json").document["dead_letters"]["kinds"]

    assert (timeouts.origin, timeouts.halted, dead["count"]) == ("HandlerTimeout", 3, 3)
    assert {view.group for view in queue.halted(timeouts.halts)} == set(stacks)
    for origin, groups in ((dead["origin"], "abc"), ("HandlerTimeout at shop/billing.py:18", "b")):
        letters = queue.dead_letters(DeadLetterFilter(origin=origin)).letters
        assert {letter.group for letter in letters} == set(groups)
        assert {view.group for view in queue.halted(HaltFilter(origin=origin))} == set(groups)


def test_long_tracebacks_shorten_the_calls_but_not_the_results(helper: QueueHelper) -> None:
    count, queue = 320, helper.queue
    publish_many(Outgoing("note", 1, group=f"group-{number}") for number in range(count))
    for settle in (Settlement.dead, Settlement.halt):
        queue.redrive()
        leases = helper.transport.fetch("worker", [], count, visibility=60).leases
        failures = [settle(lease, "why", f"KeyError: {'k' * 99}") for lease in leases]
        settlements = [failure.with_details("note", TRACEBACK) for failure in failures]
        helper.transport.fetch("worker", settlements, 0, visibility=60)
        if settle == Settlement.dead:
            read = calls.dead_letters.letters(
                queue.prefix, "-", "+", count, newest_first=False, decode=list
            )
            _total, entries, has_more = queue.perform(read)
            assert has_more
            assert len(entries) < 150
            selection = DeadLetterFilter(origin="KeyError at shop/billing.py:17")
            assert len(queue.dead_letters(selection, limit=count).letters) == count

    _total, cursor, *_ = queue.perform(calls.inspection.errors(queue.prefix, "0", count))

    assert cursor != b"0"
    assert [kind.halted for kind in queue.errors().kinds] == [count]


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        ("order 17 timed out at 10.0.0.1:80\nsecond line", "order # timed out at #"),
        ("no 0198c2a4-7b1e-7abc-beef-3f2a9c0d1e5f here", "no # here"),
        ("user_42 of café9 in S3", "user_# of café# in #"),
        ("x" * 400, "x" * 300),
    ],
)
def test_numbers_and_ids_are_normalized(error: str, kind: str) -> None:
    assert normalize_error(error) == kind
