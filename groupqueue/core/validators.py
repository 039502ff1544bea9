"""Which values may a setting or a handler's option have?

A check takes the value's path, such as GROUPQUEUE['default']['ARRIVAL'], and the
value. It returns the value to use, or raises ConfigurationError naming both.
"""

from __future__ import annotations

import datetime
import difflib
import re
import reprlib
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, TypeGuard

from groupqueue.exceptions import ConfigurationError

Validator = Callable[[str, object], Any]

MAX_SECONDS = 7 * 24 * 3600
"""One week. A longer lease or retry delay is probably a typo."""


def number(expected: str, *, low: float, high: float) -> Validator:
    """Return a validator for a number in a range."""

    def validate(path: str, value: object) -> float:
        if _is_number(value) and low <= value <= high:  # NaN fails both
            return float(value)
        raise invalid_value(path, expected, value)

    return validate


def integer(expected: str, *, low: int, high: float = float("inf")) -> Validator:
    """Return a validator for an integer in a range."""

    def validate(path: str, value: object) -> int:
        if type(value) is int and low <= value <= high:
            return value
        raise invalid_value(path, expected, value)

    return validate


def boolean(path: str, value: object) -> bool:
    """Accept only True and False, since a string such as "false" would be truthy."""
    if isinstance(value, bool):
        return value
    raise invalid_value(path, "True or False", value)


def seconds(path: str, value: object) -> float:
    """Accept a positive number of seconds up to a week, or a timedelta."""
    return _positive_seconds(path, value, MAX_SECONDS)


def long_seconds(path: str, value: object) -> float:
    """Accept a positive number of seconds up to ten years, or a timedelta."""
    return _positive_seconds(path, value, 10 * 366 * 24 * 3600)


def _positive_seconds(path: str, value: object, maximum: int) -> float:
    if isinstance(value, datetime.timedelta):
        value = value.total_seconds()
    if not _is_number(value) or not value > 0:
        raise invalid_value(path, "a positive number of seconds", value)
    # The server counts in whole milliseconds.
    if not 0.001 <= value <= maximum:
        raise invalid_value(path, f"from 0.001 to {maximum} seconds", value)
    return float(value)


def parse_duration(text: str) -> float | None:
    """Convert a duration such as 90s, 15m, 2h or 7d to seconds. Return None if it is malformed."""
    match = _DURATION.fullmatch(text)
    return float(match[1]) * _UNIT_SECONDS[match[2]] if match else None


def format_duration(seconds: float) -> str:
    """Format a duration for `parse_duration()`, using the largest unit that divides it evenly."""
    unit = next((unit for unit in "dhm" if seconds % _UNIT_SECONDS[unit] == 0), "s")
    return f"{seconds / _UNIT_SECONDS[unit]:.15g}{unit}"


def optional(validate: Validator) -> Validator:
    """Wrap a validator so that it also accepts None."""

    def validate_optional(path: str, value: object) -> Any:
        return None if value is None else validate(path, value)

    return validate_optional


def one_of(choices: Collection[str]) -> Validator:
    """Return a validator for a fixed set of strings."""
    expected = " or ".join(repr(choice) for choice in choices)

    def validate(path: str, value: object) -> str:
        if isinstance(value, str) and value in choices:
            return value
        raise invalid_value(path, expected, value)

    return validate


def backoff(path: str, value: object) -> dict[str, float]:
    """Accept `(base, cap)` or a mapping with `base`, `cap` or both, in seconds.

    Return the corresponding keyword arguments for RetryPolicy.
    """
    match value:
        case (base, cap):
            options = {"base": base, "cap": cap}
        case Mapping() if value:
            options = dict(value)
        case _:
            raise invalid_value(path, "(base, cap) or {'base': …, 'cap': …} in seconds", value)
    reject_unknown_keys(path, options, ("base", "cap"))
    parts = {name: seconds(f"{path}[{name!r}]", part) for name, part in options.items()}
    if parts.get("base", 0) > parts.get("cap", MAX_SECONDS):
        raise invalid_value(path, "a (base, cap) pair with base <= cap", value)
    return {f"backoff_{name}_seconds": part for name, part in parts.items()}


def reject_unknown_keys(path: str, keys: Iterable[object], known: Collection[str]) -> None:
    """Raise ConfigurationError for the first unknown key."""
    for key in keys:
        if key not in known:
            raise ConfigurationError(f"{path}[{key!r}] is unknown{_suggest_key(key, known)}")


def invalid_value(path: str, expected: str, value: object) -> ConfigurationError:
    """Return the error for a wrong value; `demand` says what it must be."""
    return ConfigurationError(f"{path} must be {expected}, not {_short_repr.repr(value)}")


def _is_number(value: object) -> TypeGuard[int | float]:
    # isinstance would accept True as an int.
    return type(value) in (int, float)


def _suggest_key(key: object, known: Collection[str]) -> str:
    """Suggest the closest known key, or list all of them."""
    if isinstance(key, str):
        by_lower = {name.lower(): name for name in known}
        matches = difflib.get_close_matches(key.lower(), by_lower, n=1)
        if matches:
            return f"; did you mean {by_lower[matches[0]]!r}?"
    return f"; valid keys are {', '.join(known)}"


_DURATION = re.compile(r"(\d{1,9}(?:\.\d+)?)([smhd])")
_UNIT_SECONDS = {"s": 1, "m": 60, "h": 3600, "d": 86_400}

_short_repr = reprlib.Repr()
_short_repr.maxstring = _short_repr.maxother = 80
