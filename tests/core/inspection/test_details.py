"""Is a group's state put into words that are right, and is odd data shown as it is?"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from groupqueue.core.codec import JSONCodec
from groupqueue.core.inspection.details import (
    LetterFilter,
    dead_letters_decoder,
    decode_explanation,
    peek_decoder,
)
from groupqueue.core.messages import from_epoch_ms
from tests.core.script_replies import HEAD, NOW, group_row, told

CODEC = JSONCodec()


def explained(
    *,
    stopped: bytes = b"",
    queue_free_us: bytes = b"",
    doomed: bytes = b"",
    details: bytes = b"",
    at_it: Sequence[Any] = (),
    **other: Any,
) -> Any:
    """Return what is made of an `explain` reply about a group that is due, but for this."""
    reply = told(
        now_ms=NOW,
        group=group_row(**other),
        ahead=4,
        above=5,
        holder=[],
        stopped=stopped,
        queue_free_us=queue_free_us,
        doomed=doomed,
        details=details,
        at_it=[*at_it],
    )
    return decode_explanation(reply)


EMPTY: dict[str, Any] = {"due": b"", "depth": 0, "head": b""}
PARKED: dict[str, Any] = {"due": b"1796008021297"}
LEASED: dict[str, Any] = {
    "due": b"1796008021297",
    "token": b"1796007991000123",
    "left_ms": 30_000,
    "holder": b"w-1",
    "heard_ms": b"1796007990000",
}
PAUSED: dict[str, Any] = {"due": b"inf", "paused": b"paused 1796007990000 data fix"}


def test_a_state_in_words():
    for other, state, reason in [
        ({}, "due", "it waits for a worker"),
        (EMPTY, "empty", "no messages: never published, or all handled or set aside"),
        (
            EMPTY | {"paused": b"paused 1796007990000 "},
            "paused",
            "the group has no messages; it is paused: what is published to it will wait",
        ),
        (PARKED, "parked", "it waits until its head is due"),
        (PARKED | {"failures": b"1"}, "parked", "it waits until its head is due after 1 failure"),
        (PARKED | {"failures": b"2"}, "parked", "it waits until its head is due after 2 failures"),
        (
            PARKED | {"free_us": b"1796008021297000"},
            "rate-limited",
            "its rate does not let it go yet",
        ),
        (
            {"due": b"1796008021297.123", "free_us": b"1796008021297123", "rate": b"6000000 1"},
            "rate-limited",
            "its rate does not let it go yet: 10/m",
        ),
        # It waits for something else for longer than its rate asks for.
        (PARKED | {"free_us": b"1796008021296999"}, "parked", "it waits until its head is due"),
        (
            PARKED | {"is_holding": 1},
            "scheduled",
            "its head was published to hold it until it is due",
        ),
        (
            {"doomed": b"17 an-id"},
            "due",
            "it waits for a worker; 17 of its messages are to be set aside with message an-id",
        ),
        (
            {"queue_free_us": b"1796007992497000"},
            "due",
            "it waits for a worker; the queue's rate lets no message go for another 1.2 seconds",
        ),
        ({"queue_free_us": b"1796007991296000"}, "due", "it waits for a worker"),
        (
            PARKED | {"queue_free_us": b"1796007992497000"},
            "parked",
            "it waits until its head is due",
        ),
        (
            {"stopped": b"1796007990000 moving house"},
            "due",
            "it waits for a worker; all of the queue is stopped: moving house",
        ),
        (
            {"stopped": b"1796007990000 "},
            "due",
            "it waits for a worker; all of the queue is stopped",
        ),
        (LEASED, "leased", "w-1 handles its head"),
        (LEASED | {"holder": b""}, "leased", "a worker handles its head"),
        (LEASED | PAUSED, "leased", "w-1 handles its head; then it is paused"),
        (
            LEASED | {"heard_ms": b"1796007951297"},
            "leased",
            "w-1 has its head and has been silent for 40 seconds: if it is dead, another worker is"
            " given the message in 30 seconds",
        ),
        (
            LEASED | {"heard_ms": b""},
            "leased",
            "w-1 has its head and is in no registry: if it is dead, another worker is given the"
            " message in 30 seconds",
        ),
        (PAUSED, "paused", "an operator paused it: data fix"),
        (PAUSED | {"paused": b"paused 1796007990000 "}, "paused", "an operator paused it"),
        (
            PAUSED | {"paused": b"halted 1796007990000 poison"},
            "halted",
            "its head was given up (poison): resume the group or skip the head",
        ),
    ]:
        found = explained(**other)

        assert (found.state, found.reason) == (state, reason)


def test_a_lease_began_when_its_token_was_made():
    found = explained(**LEASED)

    assert found.leased_since == from_epoch_ms(1796007991000)
    assert (found.groups_ahead, found.groups_above) == (4, 5)
    assert explained().leased_since is None


def test_a_letter_without_its_fields_is_shown_empty():
    total, [letter] = dead_letters_decoder(CODEC)([1, [[b"1796007991297-3", [b"note", b"\xff"]]]])

    assert (total, letter.entry, letter.died_at) == (1, "1796007991297-3", from_epoch_ms(NOW))
    assert (letter.group, letter.tier, letter.reason, letter.error) == ("", 0, "", "")
    assert (letter.message.id, letter.message.topic, letter.message.size_bytes) == ("", "", 0)

    pairs = [b"group", b"g", b"tier", b"high", b"deliveries", b"-1", b"failures", b""]

    [letter] = dead_letters_decoder(CODEC)([1, [[b"1-0", pairs]]]).letters

    assert (letter.tier, letter.deliveries, letter.failures) == (0, 0, 0)


def test_bytes_that_no_codec_reads_have_no_topic():
    body = b"\xff\xfe"

    [message] = peek_decoder(CODEC)([1, [HEAD + body]]).messages

    assert (message.id, message.topic, message.payload) == ("0" * 32, "", None)
    assert (message.published_at, message.size_bytes) == (from_epoch_ms(1796007990000), 2)


def test_a_filter_knows_where_its_letters_can_lie():
    for wanted, oldest_first, newest_first in [
        (LetterFilter(), [("-", "+")], [("+", "-")]),
        (LetterFilter(since=from_epoch_ms(5), group="g"), [("5-0", "+")], [("+", "5-0")]),
        (LetterFilter(until=from_epoch_ms(9)), [("-", "(9-0")], [("(9-0", "-")]),
        (
            LetterFilter(entries=["10-1", "9-0", "10-0", "9-0"]),
            [("9-0", "9-0"), ("10-0", "10-0"), ("10-1", "10-1")],
            [("10-1", "10-1"), ("10-0", "10-0"), ("9-0", "9-0")],
        ),
    ]:
        assert wanted.stretches(newest_first=False) == oldest_first
        assert wanted.stretches(newest_first=True) == newest_first
