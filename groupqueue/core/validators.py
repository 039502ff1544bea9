"""Validate arguments, message options and settings.

Every validator takes a name and a value, and returns the value to use. The `validate_*` functions
raise the exception class passed as `error`. The other validators are for settings and handler
options. They take a path such as GROUPQUEUE['default']['ARRIVAL'] as the name, and raise
ConfigurationError.
"""

from __future__ import annotations

import math
import reprlib
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from typing import Any, NamedTuple, TypeGuard

from groupqueue.common.durations import DURATION_HINT, UNIT_SECONDS, Duration, to_seconds
from groupqueue.core.unknown_options import suggest_option
from groupqueue.exceptions import ConfigurationError, InvalidArgument

Validator = Callable[[str, object], Any]

MAX_SECONDS = 7 * 24 * 3600
"""One week. A longer lease or retry delay is probably a typo."""
MAX_DURATION_SECONDS = 10**9


def validate_integer(
    name: str,
    value: object,
    low: int,
    high: float = math.inf,
    *,
    expected: str = "",
    error: type[Exception] = InvalidArgument,
) -> int:
    """Return `value` if it is an integer from `low` to `high`, and raise `error` otherwise.

    `expected` replaces the description of the valid values in the error message.
    """
    if type(value) is int and low <= value <= high:
        return value
    raise invalid_value(name, expected or f"an integer {_format_range(low, high)}", value, error)


def validate_number(
    name: str,
    value: object,
    low: float,
    high: float,
    *,
    expected: str = "",
    error: type[Exception] = InvalidArgument,
) -> float:
    """Accept an integer or float from `low` to `high`, and return it as a float."""
    if _is_number(value) and low <= value <= high:  # NaN fails both comparisons.
        return float(value)
    raise invalid_value(name, expected or f"a number {_format_range(low, high)}", value, error)


def validate_duration(
    name: str,
    value: object,
    low: float,
    high: float,
    *,
    expected: str = "",
    error: type[Exception] = InvalidArgument,
) -> float:
    """Accept a duration from `low` to `high` seconds, and return it in seconds.

    The duration can be a number, a timedelta or a string.
    """
    converted = to_seconds(value)
    if _is_number(converted) and low <= converted <= high:
        return float(converted)
    if isinstance(converted, str):
        expected = f"{expected or 'a number of seconds'}, or {DURATION_HINT}"
    expected = expected or f"from {low} to {high} seconds"
    raise invalid_value(name, expected, value if isinstance(value, str) else converted, error)


def to_milliseconds(seconds: Duration, name: str, *, positive: bool = False) -> int:
    """Validate a duration and convert it to whole milliseconds."""
    low = 0.001 if positive else 0
    expected = f"a number of seconds from {low} to {MAX_DURATION_SECONDS:,}"
    return round(
        validate_duration(name, seconds, low, MAX_DURATION_SECONDS, expected=expected) * 1000
    )


def validate_choice(
    name: str, value: object, choices: Collection[str], *, error: type[Exception] = InvalidArgument
) -> str:
    """Accept one of a fixed set of strings."""
    if isinstance(value, str) and value in choices:
        return value
    raise invalid_value(name, " or ".join(map(repr, choices)), value, error)


def validate_string(name: str, value: object, *, error: type[Exception] = InvalidArgument) -> str:
    """Accept any string."""
    if isinstance(value, str):
        return value
    raise invalid_value(name, "a string", value, error)


def validate_utf8(
    name: str, value: object, max_bytes: int, *, error: type[Exception] = InvalidArgument
) -> str:
    """Accept a non-empty string that encodes to at most `max_bytes` of UTF-8."""
    text = validate_string(name, value, error=error)
    try:
        size = len(text.encode())
    except UnicodeEncodeError as cause:
        raise invalid_value(name, "encodable as UTF-8", text, error) from cause
    if not 0 < size <= max_bytes:
        raise error(
            f"{name} must be 1 to {max_bytes} bytes long, got {size} bytes:"
            f" {_short_repr.repr(text)}"
        )
    return text


def invalid_value(
    name: str, expected: str, value: object, error: type[Exception] = ConfigurationError
) -> Exception:
    """Return an exception that states the rule and the offending value."""
    return error(f"{name} must be {expected}, got {_short_repr.repr(value)}")


# Settings and handler options ---------------------------------------------------------------


class Key(NamedTuple):
    """The definition of a setting."""

    default: object
    check: Validator
    description: str


def number(expected: str, *, low: float, high: float) -> Validator:
    """Return a validator for a number in a range."""
    return partial(validate_number, low=low, high=high, expected=expected, error=ConfigurationError)


def integer(expected: str, *, low: int, high: float = math.inf) -> Validator:
    """Return a validator for an integer in a range."""
    return partial(
        validate_integer, low=low, high=high, expected=expected, error=ConfigurationError
    )


def positive_integer(path: str, value: object) -> int:
    """Accept an integer of at least 1."""
    return validate_integer(path, value, 1, error=ConfigurationError)


def boolean(path: str, value: object) -> bool:
    """Accept only True and False. A string such as "false" would otherwise count as true."""
    if isinstance(value, bool):
        return value
    raise invalid_value(path, "True or False", value)


def duration(*, low: float, high: int) -> Validator:
    """Return a validator for a duration in a range of seconds."""
    return partial(validate_duration, low=low, high=high, error=ConfigurationError)


def seconds(path: str, value: object) -> float:
    """Accept a positive duration of up to a week."""
    return _positive_seconds(path, value, MAX_SECONDS)


def long_seconds(path: str, value: object) -> float:
    """Accept a positive duration of up to ten years."""
    return _positive_seconds(path, value, 10 * 366 * 24 * 3600)


def _positive_seconds(path: str, value: object, maximum: int) -> float:
    if not _is_number(converted := to_seconds(value)) or not converted > 0:
        raise invalid_value(path, f"a positive number of seconds or {DURATION_HINT}", value)
    # The server counts in whole milliseconds.
    return validate_duration(path, value, 0.001, maximum, error=ConfigurationError)


def format_duration(seconds: float) -> str:
    """Format a duration for `parse_duration()`, using the largest unit that divides it evenly."""
    unit = next((unit for unit in "dhm" if seconds % UNIT_SECONDS[unit] == 0), "s")
    return f"{seconds / UNIT_SECONDS[unit]:.15g}{unit}"


def optional(validate: Validator) -> Validator:
    """Wrap a validator so that it also accepts None."""

    def validate_optional(path: str, value: object) -> Any:
        return None if value is None else validate(path, value)

    return validate_optional


def one_of(choices: Collection[str]) -> Validator:
    """Return a validator for a fixed set of strings."""
    return partial(validate_choice, choices=choices, error=ConfigurationError)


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


def _is_number(value: object) -> TypeGuard[int | float]:
    return isinstance(value, int | float) and not isinstance(value, bool)


def _format_range(low: float, high: float) -> str:
    return f"of at least {low}" if high == math.inf else f"from {low} to {high}"


def _suggest_key(key: object, known: Collection[str]) -> str:
    """Suggest the closest known key, or list all of them."""
    if isinstance(key, str) and (advice := suggest_option(key, known)):
        return f"; {advice}"
    return f"; valid keys are {', '.join(known)}"


_short_repr = reprlib.Repr()
_short_repr.maxstring = _short_repr.maxother = 80
