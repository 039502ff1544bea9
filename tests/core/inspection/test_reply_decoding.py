"""Tests for group explanations and for decoding messages and dead letters."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

from groupqueue.core.codec import JSONCodec
from groupqueue.core.inspection.dead_letters import DeadLetterFilter, dead_letters_decoder
from groupqueue.core.inspection.explanations import decode_explanation
from groupqueue.core.inspection.stored_messages import peek_decoder
from groupqueue.core.messages import from_epoch_ms
from tests.core.script_replies import HEAD, NOW, group_row, make_reply

CODEC = JSONCodec()


def explain(
    *,
    stopped: bytes = b"",
    queue_free_us: bytes = b"",
    cascade: bytes = b"",
    details: bytes = b"",
    running_workers: Sequence[Any] = (),
    **overrides: Any,
) -> Any:
    """Decode an `explain` reply for a due group, with the given overrides."""
    reply = make_reply(
        now_ms=NOW,
        group=group_row(**overrides),
        ahead=4,
        above=5,
        holder=[],
        stopped=stopped,
        queue_free_us=queue_free_us,
        cascade=cascade,
        details=details,
        at_it=[*running_workers],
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


def test_explanation_includes_state_and_reason():
    paused_without_reason = {"paused": b"paused 1796007990000 "}
    own_rate = {"due": b"1796008021297.123", "free_us": b"1796008021297123", "rate": b"6000000 1"}
    for overrides, state, pattern in [
        ({}, "due", "for a worker$"),
        (EMPTY, "empty", "no messages"),
        (EMPTY | paused_without_reason, "paused", "empty and paused"),
        (PARKED, "parked", "^postponed"),
        (PARKED | {"failures": b"1"}, "parked", "1 failure$"),
        (PARKED | {"failures": b"2"}, "parked", "2 failures$"),
        (PARKED | {"free_us": b"1796008021297000"}, "rate-limited", "rate limit$"),
        (own_rate, "rate-limited", "10/m$"),
        # Parked for longer than its rate limit requires.
        (PARKED | {"free_us": b"1796008021296999"}, "parked", "^postponed"),
        (PARKED | {"is_holding": 1}, "scheduled", "the group is blocked"),
        ({"cascade": b"17 an-id"}, "due", "17 .*dead-lettered.* an-id"),
        ({"queue_free_us": b"1796007992497000"}, "due", r"rate limit.* 1\.2 seconds"),
        ({"queue_free_us": b"1796007991296000"}, "due", "for a worker$"),
        (PARKED | {"queue_free_us": b"1796007992497000"}, "parked", "^postponed"),
        ({"stopped": b"1796007990000 maintenance"}, "due", "stopped: maintenance$"),
        ({"stopped": b"1796007990000 "}, "due", "stopped$"),
        (LEASED, "leased", "^w-1 is handling[^;]*$"),
        (LEASED | {"holder": b""}, "leased", "^a worker"),
        (LEASED | PAUSED, "leased", "^w-1.*paused"),
        (LEASED | {"heard_ms": b"1796007951297"}, "leased", "^w-1.* 40 seconds.* 30 seconds"),
        (LEASED | {"heard_ms": b""}, "leased", "^w-1.*not registered.* 30 seconds"),
        (PAUSED, "paused", "operator: data fix$"),
        (PAUSED | paused_without_reason, "paused", "operator$"),
        (PAUSED | {"paused": b"halted 1796007990000 poison"}, "halted", "poison.*retry.*skip"),
    ]:
        explanation = explain(**overrides)

        assert explanation.state == state
        assert re.search(pattern, explanation.reason)


def test_lease_start_time_is_derived_from_the_fencing_token():
    explanation = explain(**LEASED)

    assert explanation.leased_since == from_epoch_ms(1796007991000)
    assert (explanation.groups_ahead, explanation.groups_above) == (4, 5)
    assert explain().leased_since is None


def test_malformed_dead_letter_fields_use_defaults():
    total, [dead_letter] = dead_letters_decoder(CODEC)(
        [1, [[b"1796007991297-3", [b"note", b"\xff"]]]]
    )

    assert (total, dead_letter.entry, dead_letter.died_at) == (
        1,
        "1796007991297-3",
        from_epoch_ms(NOW),
    )
    assert (dead_letter.group, dead_letter.tier, dead_letter.reason, dead_letter.error) == (
        "",
        0,
        "",
        "",
    )
    assert (dead_letter.message.id, dead_letter.message.topic, dead_letter.message.size_bytes) == (
        "",
        "",
        0,
    )

    pairs = [b"group", b"g", b"tier", b"high", b"deliveries", b"-1", b"failures", b""]

    [dead_letter] = dead_letters_decoder(CODEC)([1, [[b"1-0", pairs]]]).letters

    assert (dead_letter.tier, dead_letter.deliveries, dead_letter.failures) == (0, 0, 0)


def test_corrupt_message_has_empty_topic():
    body = b"\xff\xfe"

    [message] = peek_decoder(CODEC)([1, [HEAD + body]]).messages

    assert (message.id, message.topic, message.payload) == ("0" * 32, "", None)
    assert (message.published_at, message.size_bytes) == (from_epoch_ms(1796007990000), 2)


def test_dead_letter_filter_is_converted_to_entry_id_ranges():
    for selection, oldest_first, newest_first in [
        (DeadLetterFilter(), [("-", "+")], [("+", "-")]),
        (DeadLetterFilter(since=from_epoch_ms(5), group="g"), [("5-0", "+")], [("+", "5-0")]),
        (DeadLetterFilter(until=from_epoch_ms(9)), [("-", "(9-0")], [("(9-0", "-")]),
        (
            DeadLetterFilter(entries=["10-1", "9-0", "10-0", "9-0"]),
            [("9-0", "9-0"), ("10-0", "10-0"), ("10-1", "10-1")],
            [("10-1", "10-1"), ("10-0", "10-0"), ("9-0", "9-0")],
        ),
    ]:
        assert selection.stretches(newest_first=False) == oldest_first
        assert selection.stretches(newest_first=True) == newest_first
