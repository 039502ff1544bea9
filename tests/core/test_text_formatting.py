"""Tests for exception formatting."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from groupqueue import Retry
from groupqueue.core.text_formatting import (
    MAX_CHAINED_ERRORS,
    format_error,
    format_stored_traceback,
    format_traceback,
)


def with_cause(error: Exception, cause: Exception) -> Exception:
    error.__cause__ = cause
    return error


def test_format_error_includes_causes() -> None:
    refused = ConnectionRefusedError("refused")

    assert format_error(ValueError("no")) == "ValueError: no"
    assert format_error(with_cause(Retry(), refused)) == (
        "Retry: no reason given, from ConnectionRefusedError: refused"
    )
    while_handling = Retry()
    while_handling.__context__ = refused
    assert format_error(while_handling) == format_error(with_cause(Retry(), refused))
    assert format_error(ExceptionGroup("two", [refused, KeyError(7)])) == (
        "ExceptionGroup: two (2 sub-exceptions), from ConnectionRefusedError: refused,"
        " from KeyError: 7"
    )
    # Django wraps driver errors in exceptions with the same name and message.
    assert format_error(with_cause(OSError("gone"), OSError("gone"))) == "OSError: gone"

    circular, other = ValueError("a"), KeyError("b")
    with_cause(circular, with_cause(other, circular))
    many = ExceptionGroup("many", [ValueError(str(number)) for number in range(50)])
    assert format_error(circular) == "ValueError: a, from KeyError: 'b'"
    assert format_error(many).count("from") == MAX_CHAINED_ERRORS - 1


@pytest.mark.parametrize(
    "loader", [None, SimpleNamespace(get_source=lambda _: 1 / 0)], ids=["missing", "broken"]
)
def test_traceback_is_formatted_without_a_working_loader(loader: object) -> None:
    path = f"/generated/{id(loader)}.py"
    namespace = {"__name__": "generated", "__spec__": None, "__loader__": loader}
    try:
        exec(compile("raise KeyError('no')", path, "exec"), namespace)
    except KeyError as error:
        texts = [format_traceback(error, -1), format_stored_traceback(error, -1)]

    frame = f'  File "{path}", line 1, in <module>'
    assert texts == [f"Traceback (most recent call last):\n{frame}\nKeyError: 'no'\n"] * 2
