"""Tests for the shared validators."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial

import pytest

from groupqueue.core import validators
from groupqueue.exceptions import ConfigurationError, InvalidArgument, InvalidMessage


@pytest.mark.parametrize(
    ("validate", "valid", "invalid"),
    [
        (partial(validators.validate_integer, low=1, high=3), [1, 3], [0, 4, 2.0, True, "2"]),
        (partial(validators.validate_number, low=0, high=1), [0, 0.5, 1], [-1, 2, math.nan, True]),
        (partial(validators.validate_choice, choices={"a", "b"}), ["a"], ["c", None, []]),
        (validators.validate_string, ["", "a"], [b"a", None]),
        (partial(validators.validate_utf8, max_bytes=2), ["ab", "é"], ["", "éa", "\ud800", 1]),
    ],
    ids=["integer", "number", "choice", "string", "utf8"],
)
def test_validator_raises_the_requested_exception_class(
    validate: Callable[..., object], valid: list[object], invalid: list[object]
) -> None:
    assert [validate("option", value) for value in valid] == valid
    for value in invalid:
        for error in (InvalidArgument, InvalidMessage, ConfigurationError):
            with pytest.raises(error, match=r"^option ") as exc_info:
                validate("option", value, error=error)
            assert exc_info.type is error
            assert repr(value) in str(exc_info.value)
