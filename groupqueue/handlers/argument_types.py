"""Store task arguments such as UUIDs and dates as JSON, and restore their types.

Each of these values is stored as the same string as in any payload. The *types* are recorded
separately, so no argument can be mistaken for a marker. The types of a value are:

- For one of these values, the name of its type.
- For a dict or a list, a dict with the types of its items, by key or index. Plain JSON is omitted.
- For a list whose items all have the same types, `{"*": those types}`.

For example, `{"ids": [UUID(…), UUID(…)], "page": 1}` has the types `{"ids": {"*": "uuid"}}`.
"""

from __future__ import annotations

import datetime
from collections import UserString
from collections.abc import Callable, Iterable, Mapping, Sequence
from decimal import Decimal
from typing import Any, NamedTuple, TypeGuard
from uuid import UUID

from django.utils.dateparse import parse_duration

from groupqueue.core.codec import to_json_types
from groupqueue.exceptions import UnknownTask

_EVERY_ITEM = "*"


class _Type(NamedTuple):
    value_class: type
    parse: Callable[[str], Any]


# These names are stored. A datetime is also a date, so it must come first.
_TYPES = {
    "uuid": _Type(UUID, UUID),
    "decimal": _Type(Decimal, Decimal),
    "datetime": _Type(datetime.datetime, datetime.datetime.fromisoformat),
    "date": _Type(datetime.date, datetime.date.fromisoformat),
    "time": _Type(datetime.time, datetime.time.fromisoformat),
    "timedelta": _Type(datetime.timedelta, parse_duration),
}


class Arguments(NamedTuple):
    """The arguments of a call, as they are stored."""

    args: list[Any]
    kwargs: dict[str, Any]
    types: dict[str, Any] | None = None
    """The types of "args" and "kwargs", or None if all arguments are plain JSON."""

    @classmethod
    def from_payload(cls, payload: Mapping[str, Any]) -> Arguments:
        """Read the arguments in a task's message."""
        return cls(payload["args"], payload["kwargs"], payload.get("types"))

    def restore(self) -> tuple[list[Any], dict[str, Any]]:
        """Return the arguments as the task receives them, or raise UnknownTask."""
        if not self.types:
            return self.args, self.kwargs
        call = _restore({"args": self.args, "kwargs": self.kwargs}, self.types, path=())
        return call["args"], call["kwargs"]


def to_strings(value: Any) -> Any:
    """Replace the UUIDs, dates and so on in a value with strings, and keep everything else.

    Raise TypeError for an instance of a subclass that its string doesn't describe exactly.
    """
    if isinstance(value, Mapping):
        return {key: to_strings(item) for key, item in value.items()}
    if is_list(value):
        return [to_strings(item) for item in value]
    name = get_type_name(value)
    if name is None:
        return value
    text = to_json_types(value, "the value")
    if type(value) is not _TYPES[name].value_class and not _is_restored_equal(value, text, name):
        raise TypeError(f"this {type(value).__name__} cannot be stored as a {name}")
    return text


def find_call_types(args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
    """Return the types of a call. Each positional argument has its own entry, never "*"."""
    by_position = {str(index): value for index, value in enumerate(args)}
    return _find_item_types([("args", by_position), ("kwargs", kwargs)])


def find_types(value: Any) -> Any:
    """Return the types of a value, or None if it has none to record."""
    if isinstance(value, Mapping):
        # Convert a key as Django does. The codec then treats it like the key in the arguments.
        keys = [key.decode() if isinstance(key, bytes) else key for key in value]
        return _find_item_types(zip(keys, value.values(), strict=True)) or None
    if not is_list(value):
        return get_type_name(value)
    types = _find_item_types((str(index), item) for index, item in enumerate(value))
    if not types:
        return None
    is_complete = len(types) == len(value)
    is_uniform = is_complete and all(_are_same(item, types["0"]) for item in types.values())
    return {_EVERY_ITEM: types["0"]} if is_uniform else types


def is_list(value: object) -> TypeGuard[Sequence[Any]]:
    """Return whether a value is stored as a list."""
    return isinstance(value, Sequence) and not isinstance(value, str | bytes | UserString)


def get_type_name(value: object) -> str | None:
    """Return the stored name of a value's type, if it is a UUID, a date and so on."""
    for name, supported in _TYPES.items():
        if isinstance(value, supported.value_class):
            return name
    return None


def _find_item_types(items: Iterable[tuple[Any, Any]]) -> dict[Any, Any]:
    found = {key: find_types(item) for key, item in items}
    return {key: types for key, types in found.items() if types}


def _are_same(first: Any, second: Any) -> bool:
    """Compare two values' types. The keys 1, 1.0 and True are equal, but are stored differently."""
    if first != second:
        return False
    if not isinstance(first, dict):
        return True
    has_same_keys = set(map(repr, first)) == set(map(repr, second))
    return has_same_keys and all(_are_same(first[key], second[key]) for key in first)


def _is_restored_equal(value: Any, text: object, name: str) -> bool:
    try:
        restored = _parse(text, name, path=())
    except UnknownTask:
        return False
    if value == restored:
        return True
    # When the clocks change, a datetime is unequal to the same instant in any other time zone.
    is_aware = name == "datetime" and restored.tzinfo is not None
    return is_aware and bool(value.astimezone(datetime.UTC) == restored)


def _restore(value: Any, types: Any, path: tuple[Any, ...]) -> Any:
    if types is None or value is None:  # An operator may replace any value with null.
        return value
    if not isinstance(types, dict):
        return _parse(value, types, path)
    if isinstance(value, list):
        items = {str(index): item for index, item in enumerate(value)}
        if _EVERY_ITEM in types:
            types = dict.fromkeys(items, types[_EVERY_ITEM])
        return list(_restore(items, types, path).values())
    if not isinstance(value, dict) or not types.keys() <= value.keys():
        raise _describe_mismatch(path, "an item is missing")
    return {key: _restore(item, types.get(key), (*path, key)) for key, item in value.items()}


def _parse(text: object, name: object, path: tuple[Any, ...]) -> Any:
    if not isinstance(name, str) or name not in _TYPES:
        raise _describe_mismatch(path, f"the type must be one of {', '.join(_TYPES)}")
    try:
        value = _TYPES[name].parse(text) if isinstance(text, str) else None
    except (ValueError, ArithmeticError):  # These may quote the value, which must not be logged.
        value = None
    if value is None or (isinstance(value, Decimal) and not value.is_finite()):
        raise _describe_mismatch(path, f"expected a string with a valid {name}")
    return value


def _describe_mismatch(path: tuple[Any, ...], reason: str) -> UnknownTask:
    # Only name the argument, such as "kwargs.due". The keys inside it may be confidential.
    argument = ".".join(path[:2]) or "the call"
    return UnknownTask(f'{argument} does not match its entry in "types": {reason}')
