"""Fuzz tests for JSONCodec."""

from __future__ import annotations

import dataclasses
import re
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from groupqueue.core.codec import Content, JSONCodec
from groupqueue.core.messages import split_element
from groupqueue.exceptions import CorruptMessage, InvalidMessage
from tests.fuzz.strategies import UNICODE, fuzz_timeout, fuzzed

pytestmark = fuzz_timeout

codec = JSONCodec()
# Behaves as if msgspec weren't installed.
stdlib_codec = JSONCodec()
stdlib_codec._fast_decode, stdlib_codec._fast_encode = stdlib_codec._stdlib_decode, None
texts = st.text(UNICODE)


@dataclasses.dataclass
class Pair:
    """A dataclass with arbitrary values."""

    one: Any
    other: Any


scalars = (
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats(allow_nan=False, allow_infinity=False)
    | texts
)
payloads = st.recursive(
    scalars,
    lambda parts: st.lists(parts, max_size=5) | st.dictionaries(texts, parts, max_size=5),
    max_leaves=30,
)
headers = st.dictionaries(texts, payloads, max_size=3)
anything = st.recursive(
    scalars
    | st.floats()
    | st.binary()
    | st.text()
    | st.complex_numbers()
    | st.decimals()
    | st.dates()
    | st.datetimes(timezones=st.none() | st.timezones())
    | st.timedeltas()
    | st.times()
    | st.uuids()
    | st.integers(min_value=10**4000, max_value=10**5000),
    lambda parts: (
        st.lists(parts, max_size=4)
        | st.tuples(parts, parts)
        | st.builds(Pair, parts, parts)
        | st.dictionaries(scalars | st.binary() | st.uuids(), parts, max_size=4)
        | st.sets(st.integers(), max_size=2)
    ),
    max_leaves=20,
)


@given(texts, payloads, headers)
@fuzzed(300)
def test_generated_payloads_survive_encoding_and_decoding(
    topic: str, payload: Any, message_headers: Any
) -> None:
    body = codec.encode(topic, payload, message_headers)

    assert stdlib_codec.encode(topic, payload, message_headers) == body
    assert codec.decode(body) == Content(topic, payload, message_headers)


@given(st.text(), anything, st.none() | st.dictionaries(st.text(), anything, max_size=2))
@fuzzed(100)
def test_arbitrary_values_are_encoded_or_rejected(
    topic: str, payload: Any, message_headers: Any
) -> None:
    try:
        body = codec.encode(topic, payload, message_headers)
    except InvalidMessage as error:
        with pytest.raises(InvalidMessage, match=re.escape(str(error))):
            stdlib_codec.encode(topic, payload, message_headers)
        return
    # Different encodings of the same content would cause false dedup conflicts.
    assert stdlib_codec.encode(topic, payload, message_headers) == body
    content = codec.decode(body)
    # The first round trip normalizes tuples and keys. After that, the encoding is stable.
    assert codec.encode(*content) == codec.encode(*codec.decode(codec.encode(*content)))


def outcome(decoder: JSONCodec, body: bytes) -> str:
    try:
        return repr(decoder.decode(body))
    except CorruptMessage as error:
        return str(error)


def assert_decoded_or_rejected(body: bytes) -> None:
    """Assert that both decoders agree, and that the body either round-trips or is rejected."""
    assert outcome(codec, body) == outcome(stdlib_codec, body)
    try:
        content = codec.decode(body)
    except CorruptMessage as error:
        message = str(error)
    else:
        message = ""
        assert codec.decode(codec.encode(*content)) == content
    assert message.isprintable()


@given(st.binary(max_size=200))
@fuzzed(500)
def test_random_bytes_are_decoded_or_rejected(body: bytes) -> None:
    assert_decoded_or_rejected(body)


@given(st.text(alphabet='[]{}",:0123456789eE+-.\\u tfnrasl dD8N', max_size=60))
@fuzzed(500)
def test_json_like_text_is_decoded_or_rejected(body: str) -> None:
    assert_decoded_or_rejected(body.encode())
    assert_decoded_or_rejected(f'["t",{body}]'.encode())


@given(st.data(), texts, payloads)
@fuzzed(300)
def test_mutated_body_is_decoded_or_rejected(data: st.DataObject, topic: str, payload: Any) -> None:
    body = bytearray(codec.encode(topic, payload, None))
    for _ in range(data.draw(st.integers(1, 4))):
        offset = data.draw(st.integers(0, len(body)))
        body[offset : offset + data.draw(st.integers(0, 3))] = data.draw(st.binary(max_size=3))

    assert_decoded_or_rejected(bytes(body))


@given(st.binary(max_size=120))
@fuzzed(300)
def test_split_element_accepts_any_bytes(element: bytes) -> None:
    identifier, published_ms, expires_ms, body = split_element(element)

    assert element.endswith(body)
    assert (published_ms, expires_ms) == (0, 0) or len(identifier) == 32
