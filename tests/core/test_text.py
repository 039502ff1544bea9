"""Does an error's text say what went wrong?"""

from __future__ import annotations

from groupqueue import Retry
from groupqueue.core.text import MOST_ERRORS, text_of


def raised(error: Exception, cause: Exception) -> Exception:
    """Return an error that another one has caused."""
    error.__cause__ = cause
    return error


def test_the_text_names_what_is_behind_an_error() -> None:
    refused = ConnectionRefusedError("refused")

    assert text_of(ValueError("no")) == "ValueError: no"
    assert text_of(raised(Retry(), refused)) == (
        "Retry: asked for, from ConnectionRefusedError: refused"
    )
    while_handling = Retry()
    while_handling.__context__ = refused
    assert text_of(while_handling) == text_of(raised(Retry(), refused))
    assert text_of(ExceptionGroup("two", [refused, KeyError(7)])) == (
        "ExceptionGroup: two (2 sub-exceptions), from ConnectionRefusedError: refused,"
        " from KeyError: 7"
    )
    # Django's errors are caused by a driver's of the same name and text.
    assert text_of(raised(OSError("gone"), OSError("gone"))) == "OSError: gone"

    going_round, other = ValueError("a"), KeyError("b")
    raised(going_round, raised(other, going_round))
    many = ExceptionGroup("many", [ValueError(str(number)) for number in range(50)])
    assert text_of(going_round) == "ValueError: a, from KeyError: 'b'"
    assert text_of(many).count("from") == MOST_ERRORS - 1
