"""How do a message's topic, payload and headers become bytes, and back?

A codec never executes what it reads: decoding must be safe even for bytes that a stranger wrote
into the queue.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import datetime
import enum
import json
import math
import re
import reprlib
import uuid
from collections.abc import Callable, Iterable, Mapping
from decimal import Decimal
from typing import Any, NamedTuple, Protocol

from groupqueue.exceptions import CorruptMessage, InvalidMessage

# msgspec is several times as fast as the standard library. Both read the same, and both write the
# same bytes for content that `_is_plain` accepts.
fast_decode: Any = None
fast_encode: Any = None
with contextlib.suppress(ImportError):  # It comes with an extra.
    from msgspec.json import Decoder, Encoder

    fast_decode, fast_encode = Decoder().decode, Encoder().encode

MAX_DEPTH = 100
"""How deep a payload may be nested for JSONCodec. A reader deep in its own call stack can read less
deeply nested JSON than others; this much every worker can read."""

_CONTAINERS = (dict, list, tuple)
_WHOLE = (str, int, type(None))
_EXACTLY_WHOLE = frozenset((str, int, bool, type(None)))
# What to publish in place of objects that are often at hand. Classes are known by their names, so
# that none of these packages is imported here.
_IN_PLACE_OF = {
    ("django.db.models.base", "Model"): "pass its pk",
    ("django.db.models.query", "QuerySet"): "pass a list of its pks or values",
    ("msgspec", "Struct"): "pass msgspec.to_builtins(…) of it",
    ("pydantic.main", "BaseModel"): "pass its model_dump()",
}
_MOMENTS = (datetime.date, datetime.time)  # a datetime is a date, too
_LAZY_TEXT = ("django.utils.functional", "Promise")


class Content(NamedTuple):
    """The decoded content of a message's body."""

    topic: str
    payload: Any
    headers: Mapping[str, Any]


class Codec(Protocol):
    """Turns content into bytes and back; the setting CODEC names an instance or class."""

    def encode(self, topic: str, payload: Any, headers: Mapping[str, Any] | None) -> bytes:
        """Return the body; raise InvalidMessage when the content cannot be written."""
        ...

    def decode(self, body: bytes) -> Content:
        """Return the content; raise CorruptMessage when the body cannot be decoded."""
        ...


class JSONCodec:
    """Compact JSON: `[topic, payload]`, or `[topic, payload, headers]`.

    Accepts what JSON can represent exactly, up to 100 levels deep, and what `plain` makes of dates,
    times, Decimals, UUIDs, lazy strings, enums and dataclasses. It refuses to read and to write
    NaN, infinity and halves of surrogate pairs. Tuples come back as lists, as JSON has no tuples.
    When an object has a name twice, the last value counts.
    """

    def __init__(self) -> None:
        self._encode = json.JSONEncoder(
            ensure_ascii=False, allow_nan=False, separators=(",", ":")
        ).encode
        decoder = json.JSONDecoder(parse_float=_finite, parse_constant=_finite)
        self._decode, self._decode_first = decoder.decode, decoder.raw_decode
        self._read_quickly: Callable[[bytes], Any] = fast_decode or self._read
        self._write_quickly: Callable[[Any], bytes] | None = fast_encode

    def encode(self, topic: str, payload: Any, headers: Mapping[str, Any] | None) -> bytes:
        content = [topic, payload, dict(headers)] if headers else [topic, payload]
        quick = self._write_quickly
        try:
            body = quick(content) if quick and _is_plain(content, MAX_DEPTH + 1) else b""
        except Exception:
            body = b""  # `_write` tries again and says what is wrong.
        return body or self._write(content)

    def decode(self, body: bytes) -> Content:
        try:
            content = self._read_quickly(body)
        except Exception:
            content = self._read(body)  # It tries again and says what is wrong.
        if type(content) is list and content and type(content[0]) is str:
            if len(content) == 2:
                return Content(content[0], content[1], {})
            if len(content) == 3 and type(content[2]) is dict:
                return Content(*content)
        raise CorruptMessage(f"a body of {len(body)} bytes is not [topic, payload, headers]")

    def _write(self, content: list[Any]) -> bytes:
        try:
            body = self._encoded(content).encode()
            if not _is_plain(content, MAX_DEPTH + 1):
                # The encoder lets through what is too deep to be read, and keys that become alike.
                _plain_content(content)
        except (TypeError, ValueError, RecursionError) as error:
            raise InvalidMessage(
                f"the message for topic {content[0]!r} cannot be written as JSON: {error}"
            ) from error
        return body

    def _encoded(self, content: list[Any]) -> str:
        try:
            return self._encode(content)
        except ValueError as error:  # a circle, or a number that JSON does not have
            try:
                _plain_content(content)
            except InvalidMessage as place:
                raise InvalidMessage(f"{error}; {place}") from error
            raise
        except (TypeError, RecursionError):  # It has values that JSON does not have.
            return self._encode(_plain_content(content))

    def _read(self, body: bytes) -> Any:
        try:
            text = body.decode()
            # `encode` writes no spaces around the content. Looking for them takes time.
            content, end = self._decode_first(text) if text[:1] == "[" else (None, 0)
            if end != len(text):
                content = self._decode(text)
            # Another program may have written an escape that is half of a surrogate pair.
            if "\\u" in text and _HALF_OF_A_PAIR.search(text):
                self._encode(content).encode()
        except (ValueError, RecursionError) as error:
            raise CorruptMessage(f"a body of {len(body)} bytes is not JSON: {error}") from error
        return content


_SCALARS = frozenset((str, int, bool, type(None)))
_HALF_OF_A_PAIR = re.compile(r"\\u[dD][89a-fA-F]")


def _finite(text: str) -> float:
    """Return the number that JSON's text means; raise ValueError for NaN and infinity."""
    if math.isfinite(number := float(text)):
        return number
    raise ValueError("a number is not finite")


def _is_plain(container: Any, levels: int) -> bool:
    """Say whether msgspec and the standard library write a container alike.

    They do when it is at most so many levels deep and has only the types that JSON has. Subclasses
    of these may be written differently, and so may a float with an exponent.
    """
    if type(container) is dict:
        for name in container:
            if type(name) is not str:
                return False
        container = container.values()
    elif type(container) is not list:
        return False
    if not levels:
        return False
    for part in container:
        kind = type(part)
        if kind is str:
            continue
        if kind is float:
            if part and not 1e-4 <= abs(part) < 1e16:
                return False
        elif kind not in _SCALARS and not _is_plain(part, levels - 1):
            return False
    return True


def _plain_content(content: list[Any]) -> list[Any]:
    topic, *parts = content
    names = ("payload", "headers")
    return [topic, *(to_json_types(part, name) for name, part in zip(names, parts, strict=False))]


# Conversion of other types to JSON --------------------------------------------------------


def to_json_types(value: Any, *path: object) -> Any:
    """Return a value with all that JSON does not have replaced by what stands for it.

    `path` is the name of the value, such as "payload", and the keys that lead to the part. Raises
    InvalidMessage naming the first part that nothing stands for, or that is nested too deep.
    """
    if isinstance(value, _WHOLE) or (isinstance(value, float) and math.isfinite(value)):
        # A lazy object claims the class of what it stands for, and gives that as its copy.
        return value if value.__class__ is type(value) else copy.copy(value)
    if not isinstance(value, _CONTAINERS):
        if isinstance(value, enum.Enum):
            return to_json_types(value.value, *path)
        if (text := _text(value)) is not None:
            return text
        if not dataclasses.is_dataclass(value) or isinstance(value, type):
            raise InvalidMessage(f"{_complaint(value)}{_place(path)} is {_described(value)}")
        value = {part.name: getattr(value, part.name) for part in dataclasses.fields(value)}
    if len(path) > MAX_DEPTH:
        raise InvalidMessage(f"{_place(path[:2])}… goes on beyond {MAX_DEPTH} levels")
    # Most parts are JSON's own; a call for each would take as long as all the rest.
    if isinstance(value, dict):
        if not all(type(key) is str for key in value):
            _refuse_keys_alike(value, path)
        return {
            key if type(key) is str else _key(key, path): part
            if type(part) in _EXACTLY_WHOLE
            else to_json_types(part, *path, key)
            for key, part in value.items()
        }
    return [
        part if type(part) in _EXACTLY_WHOLE else to_json_types(part, *path, index)
        for index, part in enumerate(value)
    ]


def _text(value: object) -> str | None:
    """Return the text that stands for a value; None when none does."""
    if isinstance(value, _MOMENTS):
        return value.isoformat()
    if isinstance(value, datetime.timedelta):
        return _duration(value)
    if isinstance(value, uuid.UUID) or (isinstance(value, Decimal) and value.is_finite()):
        return str(value)
    return str(value) if _LAZY_TEXT in _classes(value) else None


def _duration(value: datetime.timedelta) -> str:
    """Return an ISO 8601 duration, as Django writes it and msgspec and pydantic read it."""
    sign, value = ("-", -value) if value.days < 0 else ("", value)
    minutes, seconds = divmod(value.seconds, 60)
    hours, minutes = divmod(minutes, 60)
    fraction = f".{value.microseconds:06}" if value.microseconds else ""
    return f"{sign}P{value.days}DT{hours:02}H{minutes:02}M{seconds:02}{fraction}S"


def _key(key: Any, path: tuple[object, ...]) -> Any:
    name = to_json_types(key, *path, key)
    if isinstance(name, _CONTAINERS):
        raise InvalidMessage(f"{_place(path)} has the key {reprlib.repr(key)}")
    return name


def _refuse_keys_alike(value: dict[Any, Any], path: tuple[object, ...]) -> None:
    """Raise InvalidMessage if JSON makes one text of two keys: only one of them would arrive."""
    keys: dict[str, Any] = {}
    for key in value:
        [text] = json.loads(json.dumps({_key(key, path): None}))
        if text in keys:
            raise InvalidMessage(
                f"{_place(path)} has the keys {reprlib.repr(keys[text])} and {reprlib.repr(key)},"
                " which are one in JSON"
            )
        keys[text] = key


def _complaint(value: object) -> str:
    if isinstance(value, float | Decimal):  # NaN or infinity
        return ""
    return f"Object of type {type(value).__name__} is not JSON serializable; "


def _described(value: object) -> str:
    """Show a value that JSON cannot have; of a model or queryset only its class, as showing more
    may ask the database."""
    for known, advice in _IN_PLACE_OF.items():
        if known in _classes(value):
            return f"an instance of {value.__class__.__name__}: {advice}"
    return reprlib.repr(value)


def _classes(value: object) -> Iterable[tuple[str, str]]:
    # Not of type(value): Django's request.user is a lazy object, which names the user's class.
    return ((known.__module__, known.__name__) for known in value.__class__.__mro__)


def _place(path: tuple[object, ...]) -> str:
    return f"{path[0]}{''.join(f'[{reprlib.repr(key)}]' for key in path[1:])}"
