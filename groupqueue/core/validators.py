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
"""A week: a longer lease or wait between attempts is a typing error."""


def number(demand: str, *, low: float, high: float) -> Validator:
    """Return a check for an int or float within limits."""

    def check(path: str, value: object) -> float:
        if _is_number(value) and low <= value <= high:  # NaN fails both
            return float(value)
        raise invalid_value(path, demand, value)

    return check


def integer(demand: str, *, low: int, high: float = float("inf")) -> Validator:
    """Return a check for an int within limits."""

    def check(path: str, value: object) -> int:
        if type(value) is int and low <= value <= high:
            return value
        raise invalid_value(path, demand, value)

    return check


def boolean(path: str, value: object) -> bool:
    """Accept True and False: a text such as "false", from a file of settings, would be true."""
    if isinstance(value, bool):
        return value
    raise invalid_value(path, "True or False", value)


def seconds(path: str, value: object) -> float:
    """Accept a positive number of seconds up to a week, or a timedelta."""
    return _seconds(path, value, MAX_SECONDS)


def long_seconds(path: str, value: object) -> float:
    """Accept a positive number of seconds up to ten years, or a timedelta."""
    return _seconds(path, value, 10 * 366 * 24 * 3600)


def _seconds(path: str, value: object, longest: int) -> float:
    if isinstance(value, datetime.timedelta):
        value = value.total_seconds()
    if not _is_number(value) or not value > 0:
        raise invalid_value(path, "a positive number of seconds", value)
    # The server counts in whole milliseconds.
    if not 0.001 <= value <= longest:
        raise invalid_value(path, f"from 0.001 to {longest} seconds", value)
    return float(value)


def parse_duration(text: str) -> float | None:
    """Return the seconds of a length of time such as 90s, 15m, 2h or 7d; None for other text."""
    found = _LENGTH.fullmatch(text)
    return float(found[1]) * _UNITS[found[2]] if found else None


def format_duration(seconds: float) -> str:
    """Return a length of time as `parse_duration` reads it, in the largest unit that fits."""
    unit = next((unit for unit in "dhm" if seconds % _UNITS[unit] == 0), "s")
    return f"{seconds / _UNITS[unit]:.15g}{unit}"


def optional(check: Validator) -> Validator:
    """Return a check that accepts None as well."""

    def check_unless_none(path: str, value: object) -> Any:
        return None if value is None else check(path, value)

    return check_unless_none


def one_of(choices: Collection[str]) -> Validator:
    """Return a check for one of several words."""
    demand = " or ".join(repr(choice) for choice in choices)

    def check(path: str, value: object) -> str:
        if isinstance(value, str) and value in choices:
            return value
        raise invalid_value(path, demand, value)

    return check


def backoff(path: str, value: object) -> dict[str, float]:
    """Accept `(base, cap)` or a mapping with `base`, `cap` or both, in seconds.

    Returns the fields of a RetryPolicy that were given.
    """
    match value:
        case (base, cap):
            given = {"base": base, "cap": cap}
        case Mapping() if value:
            given = dict(value)
        case _:
            raise invalid_value(path, "(base, cap) or {'base': …, 'cap': …} in seconds", value)
    reject_unknown_keys(path, given, ("base", "cap"))
    parts = {name: seconds(f"{path}[{name!r}]", part) for name, part in given.items()}
    if parts.get("base", 0) > parts.get("cap", MAX_SECONDS):
        raise invalid_value(path, "a base no longer than its cap", value)
    return {f"backoff_{name}_seconds": part for name, part in parts.items()}


def reject_unknown_keys(path: str, given: Iterable[object], known: Collection[str]) -> None:
    """Raise ConfigurationError for the first key that is not a known one."""
    for key in given:
        if key not in known:
            raise ConfigurationError(f"{path}[{key!r}] is unknown{_meant(key, known)}")


def invalid_value(path: str, demand: str, value: object) -> ConfigurationError:
    """Return the error for a wrong value; `demand` says what it must be."""
    return ConfigurationError(f"{path} must be {demand}, not {_shown.repr(value)}")


def _is_number(value: object) -> TypeGuard[int | float]:
    # isinstance would accept True as an int.
    return type(value) in (int, float)


def _meant(key: object, known: Collection[str]) -> str:
    """Return a hint: the key that was probably meant, or all known keys."""
    if isinstance(key, str):
        by_lower = {name.lower(): name for name in known}
        close = difflib.get_close_matches(key.lower(), by_lower, n=1)
        if close:
            return f"; did you mean {by_lower[close[0]]!r}?"
    return f"; the keys are {', '.join(known)}"


_LENGTH = re.compile(r"(\d{1,9}(?:\.\d+)?)([smhd])")
_UNITS = {"s": 1, "m": 60, "h": 3600, "d": 86_400}

_shown = reprlib.Repr()
_shown.maxstring = _shown.maxother = 80
