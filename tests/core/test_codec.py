"""Tests for JSONCodec."""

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


def test_decode_uses_msgspec(monkeypatch: pytest.MonkeyPatch):
    bodies: list[bytes] = []

    def fake_decode(body: bytes) -> Any:
        bodies.append(body)
        return ["t", "from msgspec"]

    monkeypatch.setattr(codec_module, "fast_decode", fake_decode)
    assert JSONCodec().decode(b'["t",1]') == Content("t", "from msgspec", {})
    assert bodies == [b'["t",1]']


def test_decode_works_without_msgspec(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(codec_module, "fast_decode", None)
    assert JSONCodec().decode(b' ["t", {"n": 1.5}, {"h": "\\u00fc"}] ') == Content(
        "t", {"n": 1.5}, {"h": "ü"}
    )


class _Status(enum.StrEnum):
    PAID = "paid"


class _Dict(dict[str, int]):
    pass


def test_json_types_are_encoded_with_msgspec(
    monkeypatch: pytest.MonkeyPatch,
):
    monkeypatch.setattr(codec_module, "fast_encode", lambda content: repr(content).encode())
    for payload in [1, "ü", [], {"a": [True, None, {"b": -0.0, "c": 1234.5}]}]:
        content = ["t", payload]
        assert JSONCodec().encode("t", payload, None) == repr(content).encode()
        assert JSONCodec().encode("t", 1, {"h": payload}) == repr(["t", 1, {"h": payload}]).encode()


def test_other_types_are_encoded_with_stdlib(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(codec_module, "fast_encode", lambda content: b"")
    # msgspec rejects these values or encodes them differently.
    for payload in [
        (1,),
        {1: 2},
        _Status.PAID,
        [_Dict(a=1)],
        {_Status.PAID: 1},
        1e16,
        [1e-5],
        {"a": {"b": -1e22}},
    ]:
        expected = json.dumps(["t", payload], separators=(",", ":")).encode()
        assert JSONCodec().encode("t", payload, None) == expected


def test_encode_falls_back_if_msgspec_fails(
    monkeypatch: pytest.MonkeyPatch,
):
    def fail(content: Any) -> bytes:
        raise RuntimeError("dictionary changed size during iteration")

    monkeypatch.setattr(codec_module, "fast_encode", fail)
    assert JSONCodec().encode("t", {"a": 1}, None) == b'["t",{"a":1}]'


def test_payload_and_headers_survive_encoding_and_decoding():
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


def deeply_nested() -> list[Any]:
    nested: list[Any] = []
    for _ in range(100_000):
        nested = [nested]
    return nested


def circular() -> list[Any]:
    items: list[Any] = []
    items.append(items)
    return items


def test_encoding_error_includes_topic():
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
        deeply_nested(),
    ]:
        with row(payload), pytest.raises(InvalidMessage, match="orders\\.paid"):
            codec.encode("orders.paid", payload, None)


def nested(levels: int) -> Any:
    value: Any = 1
    for level in range(levels):
        value = {"deeper": value, "flat": [1]} if level % 2 and level > 1 else (value,)
    return value


def test_maximum_nesting_depth_is_accepted():
    wide = [[{"n": n}, [n]] for n in range(200)]

    for part in (nested(MAX_DEPTH), [wide, nested(MAX_DEPTH - 1)]):
        assert codec.decode(codec.encode("orders.paid", part, None)).topic == "orders.paid"
        assert codec.decode(codec.encode("orders.paid", 1, {"h": nested(MAX_DEPTH - 1)}))


def test_excessive_nesting_error_includes_path():
    for payload, headers, path in [
        (nested(MAX_DEPTH + 1), None, "payload"),
        # This payload could be encoded, but decoding it might exceed the recursion limit.
        (nested(700), None, "payload"),
        ([1, nested(MAX_DEPTH)], None, "payload\\[1\\]"),
        ({"order": nested(MAX_DEPTH), "flat": 1}, None, "payload\\['order'\\]"),
        (1, {"trace": nested(MAX_DEPTH)}, "headers\\['trace'\\]"),
    ]:
        with row(path), pytest.raises(InvalidMessage, match=f"orders.paid.*{path}"):
            codec.encode("orders.paid", payload, headers)


def test_corrupt_body_is_rejected_without_leaking_content():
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

    with pytest.raises(CorruptMessage) as exc_info:
        codec.decode(b'["t", "secret", 5]')
    assert "secret" not in str(exc_info.value)
