"""Does an error's text say what went wrong?"""

from __future__ import annotations

from groupqueue import Retry
from groupqueue.core.text import MAX_CHAINED_ERRORS, format_error


def raised(error: Exception, cause: Exception) -> Exception:
    """Return an error that another one has caused."""
    error.__cause__ = cause
    return error


def test_the_text_names_what_is_behind_an_error() -> None:
    refused = ConnectionRefusedError("refused")

    assert format_error(ValueError("no")) == "ValueError: no"
    assert format_error(raised(Retry(), refused)) == (
        "Retry: asked for, from ConnectionRefusedError: refused"
    )
    while_handling = Retry()
    while_handling.__context__ = refused
    assert format_error(while_handling) == format_error(raised(Retry(), refused))
    assert format_error(ExceptionGroup("two", [refused, KeyError(7)])) == (
        "ExceptionGroup: two (2 sub-exceptions), from ConnectionRefusedError: refused,"
        " from KeyError: 7"
    )
    # Django's errors are caused by a driver's of the same name and text.
    assert format_error(raised(OSError("gone"), OSError("gone"))) == "OSError: gone"

    going_round, other = ValueError("a"), KeyError("b")
    raised(going_round, raised(other, going_round))
    many = ExceptionGroup("many", [ValueError(str(number)) for number in range(50)])
    assert format_error(going_round) == "ValueError: a, from KeyError: 'b'"
    assert format_error(many).count("from") == MAX_CHAINED_ERRORS - 1
