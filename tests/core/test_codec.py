"""Does a body come back as it was written, and is everything else refused?"""

from __future__ import annotations

import enum
import json
import math
from typing import Any

import pytest

from groupqueue.core import codec as codec_module
from groupqueue.core.codec import MAX_DEPTH, Content, JSONCodec
from groupqueue.exceptions import CorruptMessage, InvalidMessage
from tests.table_rows import row

codec = JSONCodec()


def test_bodies_are_read_with_msgspec_where_it_is_installed(monkeypatch: pytest.MonkeyPatch):
    read: list[bytes] = []

    def note(body: bytes) -> Any:
        read.append(body)
        return ["t", "from note"]

    monkeypatch.setattr(codec_module, "fast_decode", note)
    assert JSONCodec().decode(b'["t",1]') == Content("t", "from note", {})
    assert read == [b'["t",1]']


def test_bodies_are_read_alike_without_it(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(codec_module, "fast_decode", None)
    assert JSONCodec().decode(b' ["t", {"n": 1.5}, {"h": "\\u00fc"}] ') == Content(
        "t", {"n": 1.5}, {"h": "ü"}
    )


class _Texts(enum.StrEnum):
    PAID = "paid"


class _Dict(dict[str, int]):
    pass


def test_plain_content_is_written_with_msgspec_where_it_is_installed(
    monkeypatch: pytest.MonkeyPatch,
):
    monkeypatch.setattr(codec_module, "fast_encode", lambda content: repr(content).encode())
    for payload in [1, "ü", [], {"a": [True, None, {"b": -0.0, "c": 1234.5}]}]:
        content = ["t", payload]
        assert JSONCodec().encode("t", payload, None) == repr(content).encode()
        assert JSONCodec().encode("t", 1, {"h": payload}) == repr(["t", 1, {"h": payload}]).encode()


def test_all_else_is_written_with_the_standard_library(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(codec_module, "fast_encode", lambda content: b"")
    # What msgspec would refuse, or write in another way than the standard library does.
    for payload in [
        (1,),
        {1: 2},
        _Texts.PAID,
        [_Dict(a=1)],
        {_Texts.PAID: 1},
        1e16,
        [1e-5],
        {"a": {"b": -1e22}},
    ]:
        written = json.dumps(["t", payload], separators=(",", ":")).encode()
        assert JSONCodec().encode("t", payload, None) == written


def test_content_that_changes_while_it_is_looked_at_is_written_all_the_same(
    monkeypatch: pytest.MonkeyPatch,
):
    def fail(content: Any) -> bytes:
        raise RuntimeError("dictionary changed size during iteration")

    monkeypatch.setattr(codec_module, "fast_encode", fail)
    assert JSONCodec().encode("t", {"a": 1}, None) == b'["t",{"a":1}]'


def test_content_comes_back_as_it_was_and_tuples_as_lists():
    for headers in [None, {}, {"trace": "a-b", "n": 1}]:
        for payload in [
            None,
            True,
            0,
            -(2**80),
            1.5,
            "",
            "ü🚀\0\n\"'\\",
            [],
            [1, [2, [3]]],
            {},
            {"ä": {"b": [None, False]}},
            "x" * 1_000_000,
        ]:
            body = codec.encode("orders.paid", payload, headers)

            assert codec.decode(body) == Content("orders.paid", payload, headers or {})

    assert codec.decode(codec.encode("t", (1, (2,)), None)).payload == [1, [2]]

    assert codec.decode(codec.encode("t", "[{" * 1000, None)).payload == "[{" * 1000


def test_bodies_are_compact_and_readable():
    assert codec.encode("t", {"a": [1, "ü"]}, None) == '["t",{"a":[1,"ü"]}]'.encode()
    assert codec.encode("t", 1, {"h": 2}) == b'["t",1,{"h":2}]'


def endless() -> list[Any]:
    nested: list[Any] = []
    for _ in range(100_000):
        nested = [nested]
    return nested


def circular() -> list[Any]:
    own: list[Any] = []
    own.append(own)
    return own


def test_what_json_cannot_say_is_refused_naming_the_topic():
    for payload in [
        object(),
        b"bytes",
        {1, 2},
        math.nan,
        math.inf,
        {"a": object()},
        {(1, 2): 3},
        "\ud800",
        circular(),
        endless(),
    ]:
        with row(payload), pytest.raises(InvalidMessage, match="orders\\.paid"):
            codec.encode("orders.paid", payload, None)


def nested(levels: int) -> Any:
    value: Any = 1
    for level in range(levels):
        value = {"deeper": value, "flat": [1]} if level % 2 and level > 1 else (value,)
    return value


def test_a_payload_may_be_nested_as_deep_as_every_reader_can_read():
    wide = [[{"n": n}, [n]] for n in range(200)]

    for part in (nested(MAX_DEPTH), [wide, nested(MAX_DEPTH - 1)]):
        assert codec.decode(codec.encode("orders.paid", part, None)).topic == "orders.paid"
        assert codec.decode(codec.encode("orders.paid", 1, {"h": nested(MAX_DEPTH - 1)}))


def test_what_is_nested_deeper_is_refused_naming_where_it_begins():
    for payload, headers, where in [
        (nested(MAX_DEPTH + 1), None, "payload"),
        # A reader with a deeper stack than the writer's could not read it.
        (nested(700), None, "payload"),
        ([1, nested(MAX_DEPTH)], None, "payload\\[1\\]"),
        ({"order": nested(MAX_DEPTH), "flat": 1}, None, "payload\\['order'\\]"),
        (1, {"trace": nested(MAX_DEPTH)}, "headers\\['trace'\\]"),
    ]:
        with row(where), pytest.raises(InvalidMessage, match=f"orders.paid.*{where}"):
            codec.encode("orders.paid", payload, headers)


def test_a_body_that_is_none_of_ours_is_corrupt_and_not_shown():
    for body in [
        b"",
        b"nonsense",
        b"\xff\xfe",
        b"null",
        b"{}",
        b"[]",
        b'["t"]',
        b"[1,2]",
        b'["t",1,2]',
        b'["t",1,{},4]',
        b"[" * 100_000,
    ]:
        with row(body), pytest.raises(CorruptMessage, match=f"{len(body)} bytes"):
            codec.decode(body)

    with pytest.raises(CorruptMessage) as refusal:
        codec.decode(b'["t", "secret", 5]')
    assert "secret" not in str(refusal.value)
