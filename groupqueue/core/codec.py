"""Encode and decode a message's topic, payload and headers.

A codec must never execute what it reads: decoding has to be safe for untrusted input.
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

from groupqueue.core.display_names import describe_subject
from groupqueue.exceptions import CorruptMessage, InvalidMessage

# msgspec is several times faster than the standard library. Both decode identically, and both
# produce the same bytes for content that `_is_native_json()` accepts.
fast_decode: Any = None
fast_encode: Any = None
with contextlib.suppress(ImportError):  # msgspec is optional.
    from msgspec.json import Decoder, Encoder

    fast_decode = Decoder().decode
    fast_encode = Encoder().encode

MAX_DEPTH = 100
"""The maximum nesting depth of a payload.

The depth that Python can decode depends on the current call stack, so the limit is set low enough
for every worker.
"""

_CONTAINERS = (dict, list, tuple)
_SCALAR_BASES = (str, int, type(None))
_SCALARS = frozenset((str, int, bool, type(None)))
# Hints for objects that are commonly published by mistake. Classes are matched by name to avoid
# importing their packages.
_SERIALIZATION_HINTS = {
    ("django.db.models.base", "Model"): "pass its pk",
    ("django.db.models.query", "QuerySet"): "pass a list of its pks or values",
    ("msgspec", "Struct"): "convert it with msgspec.to_builtins()",
    ("pydantic.main", "BaseModel"): "convert it with model_dump()",
}
_DATE_TYPES = (datetime.date, datetime.time)  # datetime is a subclass of date.
_LAZY_STRING = ("django.utils.functional", "Promise")


class Content(NamedTuple):
    """A decoded message body.

    Attributes:
        topic: The topic, which selects the handler.
        payload: The message's data.
        headers: Metadata published with the message.
    """

    topic: str
    payload: Any
    headers: Mapping[str, Any]


class Codec(Protocol):
    """The interface for message serializers. Set CODEC to a class or instance implementing it."""

    def encode(self, topic: str, payload: Any, headers: Mapping[str, Any] | None) -> bytes:
        """Serialize a message.

        Args:
            topic: The message's topic.
            payload: The message's data.
            headers: The message's headers, if any.

        Returns:
            The body to store.

        Raises:
            InvalidMessage: If the content cannot be serialized.
        """
        ...

    def decode(self, body: bytes) -> Content:
        """Deserialize a message.

        Args:
            body: The stored body.

        Returns:
            The topic, payload and headers.

        Raises:
            CorruptMessage: If the body cannot be decoded.
        """
        ...


class JSONCodec:
    """The default codec. Stores `[topic, payload]` or `[topic, payload, headers]` as JSON.

    Besides the JSON types, it encodes dates, times, timedeltas, decimals, UUIDs, lazy strings,
    enums and dataclasses, nested up to 100 levels deep. NaN, infinity and lone surrogates are
    rejected in both directions. Tuples are decoded as lists. If a stored object has duplicate keys,
    the last value wins.
    """

    def __init__(self) -> None:
        self._encode = json.JSONEncoder(
            ensure_ascii=False, allow_nan=False, separators=(",", ":")
        ).encode
        decoder = json.JSONDecoder(
            parse_float=_parse_finite_float, parse_constant=_parse_finite_float
        )
        self._decode = decoder.decode
        self._raw_decode = decoder.raw_decode
        self._fast_decode: Callable[[bytes], Any] = fast_decode or self._stdlib_decode
        self._fast_encode: Callable[[Any], bytes] | None = fast_encode

    def encode(self, topic: str, payload: Any, headers: Mapping[str, Any] | None) -> bytes:
        content = [topic, payload, dict(headers)] if headers else [topic, payload]
        encode = self._fast_encode
        try:
            # The list around the payload adds one level of nesting.
            if encode and _is_native_json(content, MAX_DEPTH + 1):
                return encode(content)
        except Exception:  # noqa: S110 - the standard library raises a more precise error below
            pass
        return self._stdlib_encode(content)

    def decode(self, body: bytes) -> Content:
        try:
            content = self._fast_decode(body)
        except Exception:
            content = self._stdlib_decode(body)  # Retry for a precise error.
        if type(content) is list and content and type(content[0]) is str:
            if len(content) == 2:
                topic, payload = content
                return tuple.__new__(Content, (topic, payload, {}))  # Faster than Content().
            if len(content) == 3 and type(content[2]) is dict:
                return Content(*content)
        raise CorruptMessage(
            f"message body ({len(body)} bytes) is not a list of the form [topic, payload, headers]"
        )

    def _stdlib_encode(self, content: list[Any]) -> bytes:
        try:
            body = self._to_json(content).encode()
            if not _is_native_json(content, MAX_DEPTH + 1):
                # JSONEncoder doesn't reject excessive nesting or colliding keys.
                _convert_content(content)
        except (TypeError, ValueError, RecursionError) as error:
            subject = describe_subject(topic=content[0], payload=content[1])
            raise InvalidMessage(
                f"the message for {subject} cannot be encoded as JSON: {error}"
            ) from error
        return body

    def _to_json(self, content: list[Any]) -> str:
        try:
            return self._encode(content)
        except ValueError as error:  # A circular reference, NaN or infinity.
            try:
                _convert_content(content)  # Its error says where the invalid value is.
            except InvalidMessage as detail:
                raise InvalidMessage(f"{error}; {detail}") from error
            raise
        except (TypeError, RecursionError):  # Some values need converting first.
            return self._encode(_convert_content(content))

    def _stdlib_decode(self, body: bytes) -> Any:
        try:
            text = body.decode()
            # raw_decode() is faster, and encode() never writes surrounding whitespace.
            content, end = self._raw_decode(text) if text[:1] == "[" else (None, 0)
            if end != len(text):
                content = self._decode(text)
            # Another client may have stored an escaped lone surrogate, which fails to encode.
            if "\\u" in text and _SURROGATE_ESCAPE.search(text):
                self._encode(content).encode()
        except (ValueError, RecursionError) as error:
            raise CorruptMessage(
                f"message body ({len(body)} bytes) is not valid JSON: {error}"
            ) from error
        return content


_SURROGATE_ESCAPE = re.compile(r"\\u[dD][89a-fA-F]")


def _parse_finite_float(text: str) -> float:
    if math.isfinite(number := float(text)):
        return number
    raise ValueError("numbers must be finite")


def _is_native_json(container: Any, max_depth: int) -> bool:
    """Return whether msgspec and the standard library encode a container identically.

    They do if it contains only plain JSON types, nested at most `max_depth` levels deep. Their
    output may differ for subclasses of those types and for floats that need an exponent.
    """
    if type(container) is dict:
        for name in container:
            if type(name) is not str:
                return False
        container = container.values()
    elif type(container) is not list:
        return False
    if not max_depth:
        return False
    for item in container:
        item_type = type(item)
        if item_type is str:
            continue
        if item_type is float:
            if item and not 1e-4 <= abs(item) < 1e16:  # Needs an exponent, or isn't finite.
                return False
        elif item_type not in _SCALARS and not _is_native_json(item, max_depth - 1):
            return False
    return True


def _convert_content(content: list[Any]) -> list[Any]:
    topic, *parts = content
    names = ("payload", "headers")
    return [topic, *(to_json_types(item, name) for name, item in zip(names, parts, strict=False))]


# Conversion of other types to JSON --------------------------------------------------------


def to_json_types(value: Any, *path: object) -> Any:
    """Recursively convert a value to JSON types.

    Args:
        value: The value to convert.
        *path: The name of the top-level value, such as "payload", followed by the keys that lead to
            `value`.

    Raises:
        InvalidMessage: If an item cannot be converted or is nested too deeply.
    """
    if isinstance(value, _SCALAR_BASES) or (isinstance(value, float) and math.isfinite(value)):
        # A lazy object reports the class of the value it wraps, and copying it unwraps it.
        return value if value.__class__ is type(value) else copy.copy(value)
    if not isinstance(value, _CONTAINERS):
        if isinstance(value, enum.Enum):
            return to_json_types(value.value, *path)
        if (text := _to_string(value)) is not None:
            return text
        if not dataclasses.is_dataclass(value) or isinstance(value, type):
            raise InvalidMessage(
                f"{_type_error_prefix(value)}{_format_path(path)} is {_describe_value(value)}"
            )
        value = {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if len(path) > MAX_DEPTH:
        raise InvalidMessage(
            f"{_format_path(path[:2])}… is nested more than {MAX_DEPTH} levels deep"
        )
    # Check for scalars inline: a recursive call for each one would double the run time.
    if isinstance(value, dict):
        if not all(type(key) is str for key in value):
            _reject_colliding_keys(value, path)
        converted = {}
        for key, item in value.items():
            name = key if type(key) is str else _convert_key(key, path)
            converted[name] = item if type(item) in _SCALARS else to_json_types(item, *path, key)
        return converted
    return [
        item if type(item) in _SCALARS else to_json_types(item, *path, index)
        for index, item in enumerate(value)
    ]


def get_base_class_names(value: object) -> Iterable[tuple[str, str]]:
    """Return the module and name of a value's class and of each base, most specific first."""
    # Use __class__ rather than type() to see through lazy objects such as request.user.
    return ((base.__module__, base.__name__) for base in value.__class__.__mro__)


def _to_string(value: object) -> str | None:
    """Return the string form of a supported type, or None for any other type."""
    if isinstance(value, _DATE_TYPES):
        return value.isoformat()
    if isinstance(value, datetime.timedelta):
        return _iso_duration(value)
    if isinstance(value, uuid.UUID) or (isinstance(value, Decimal) and value.is_finite()):
        return str(value)
    return str(value) if _LAZY_STRING in get_base_class_names(value) else None


def _iso_duration(value: datetime.timedelta) -> str:
    """Return an ISO 8601 duration in Django's format, which msgspec and pydantic can parse."""
    # A subclass may redefine the fields: pendulum's `seconds` can be negative. The base class's
    # fields aren't always right either, since pandas leaves them at 0 for some resolutions.
    plain = datetime.timedelta.__pos__(value)
    if value == plain:
        value = plain
    sign = ""
    if value.days < 0:
        sign = "-"
        value = -value
    minutes, seconds = divmod(value.seconds, 60)
    hours, minutes = divmod(minutes, 60)
    fraction = f".{value.microseconds:06}" if value.microseconds else ""
    return f"{sign}P{value.days}DT{hours:02}H{minutes:02}M{seconds:02}{fraction}S"


def _convert_key(key: Any, path: tuple[object, ...]) -> Any:
    name = to_json_types(key, *path, key)
    if isinstance(name, _CONTAINERS):
        raise InvalidMessage(f"{_format_path(path)} has an unsupported key {reprlib.repr(key)}")
    return name


def _reject_colliding_keys(value: dict[Any, Any], path: tuple[object, ...]) -> None:
    """Raise InvalidMessage if two keys have the same JSON form, which would lose a value."""
    keys: dict[str, Any] = {}
    for key in value:
        [text] = json.loads(json.dumps({_convert_key(key, path): None}))
        if text in keys:
            raise InvalidMessage(
                f"{_format_path(path)} has the keys {reprlib.repr(keys[text])} and"
                f" {reprlib.repr(key)}, which would become the same key in JSON"
            )
        keys[text] = key


def _type_error_prefix(value: object) -> str:
    if isinstance(value, float | Decimal):  # NaN or infinity
        return ""
    return f"Object of type {type(value).__name__} is not JSON serializable; "


def _describe_value(value: object) -> str:
    """Describe a value for an error message, avoiding any repr() that may query the database."""
    for class_name, hint in _SERIALIZATION_HINTS.items():
        if class_name in get_base_class_names(value):
            return f"an instance of {value.__class__.__name__}: {hint}"
    return reprlib.repr(value)


def _format_path(path: tuple[object, ...]) -> str:
    """Format a path as subscripts, such as `payload['items'][0]`."""
    name = path[0]
    subscripts = "".join(f"[{reprlib.repr(key)}]" for key in path[1:])
    return f"{name}{subscripts}"
