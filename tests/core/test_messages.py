"""Tests for message validation and the storage format."""

from __future__ import annotations

import datetime

import pytest

from groupqueue.core.message_validation import priority_to_tier, validate_group, validate_topic
from groupqueue.core.messages import HEADER_LENGTH, Message, Outgoing, from_epoch_ms, split_element
from groupqueue.exceptions import InvalidMessage
from tests.table_rows import row

ID = "01a22a6b17f97d1a8366acf11c966662"


def test_split_element_returns_id_timestamps_and_body():
    element = f"{ID}17960079912971796007999999body".encode()

    assert HEADER_LENGTH == 58
    assert split_element(element) == (ID, 1796007991297, 1796007999999, b"body")

    element = f"{ID}1796007991297{'0' * 13}".encode()

    assert split_element(element) == (ID, 1796007991297, 0, b"")


def test_malformed_stored_message_is_returned_unparsed_as_the_body():
    for element in [
        b"",
        b"short",
        b"x" * 45,
        b"x" * 57,
        b"x" * 58,
        ID.encode() + b"1796007991297",
        ID.encode() + b"1796007991297" + b"12",
        ID.encode() + b"-796007991297" + b"0" * 13 + b"body",
        ID.encode() + "\uff11\uff17\uff19\uff16".encode() + b"0" * 20,
        b"\xff" * 100,
    ]:
        message_id, published_ms, expires_ms, body = split_element(element)

        assert message_id.encode(errors="surrogateescape") == element[:32]
        assert (published_ms, expires_ms, body) == (0, 0, element)


def test_group_must_be_a_utf8_string_of_1_to_512_bytes():
    for group in ["a", " ", "\0", "x" * 512, "ü" * 256, "🚀" * 128]:
        assert validate_group(group) is group

    for group, pattern in [
        ("", "''"),
        ("x" * 513, "513 bytes"),
        ("ü" * 257, "514 bytes"),
        ("\ud800", "UTF-8"),
        (b"x", "str"),
        (None, "None"),
        (1, "1"),
    ]:
        with row(group, pattern), pytest.raises(InvalidMessage, match=pattern):
            validate_group(group)

    with pytest.raises(InvalidMessage) as exc_info:
        validate_group("x" * 100_000)

    assert len(str(exc_info.value)) < 200


def test_priorities_are_integers_and_clamped_to_tiers():
    for priority, tier in [(-(10**9), 0), (-1, 0), (0, 0), (4, 4), (99, 4)]:
        assert priority_to_tier(priority) == tier

    for priority in [1.5, 2.0, "high", "1", None, True]:
        with row(priority), pytest.raises(InvalidMessage, match="priority"):
            priority_to_tier(priority)


def test_topic_must_be_a_string_of_1_to_200_characters():
    for topic, pattern in [("", "''"), ("x" * 201, "201"), (None, "None")]:
        with row(topic, pattern):
            assert validate_topic("x" * 200) == "x" * 200
            with pytest.raises(InvalidMessage, match=pattern):
                validate_topic(topic)


def test_from_epoch_ms_returns_utc():
    assert from_epoch_ms(1796007991297) == datetime.datetime(
        2026, 11, 30, 3, 6, 31, 297000, tzinfo=datetime.UTC
    )


def test_repr_omits_payload_and_headers():
    message = Message(
        id=ID,
        group="group",
        topic="topic",
        payload="secret",
        headers={"token": "secret"},
        priority=0,
        published_at=from_epoch_ms(0),
        expires_at=None,
    )

    assert "secret" not in repr(message)
    assert "secret" not in repr(Outgoing("topic", "secret", group="g", headers={"a": "secret"}))
