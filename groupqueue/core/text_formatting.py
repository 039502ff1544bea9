"""Format untrusted text and exceptions for display."""

from __future__ import annotations

from groupqueue.exceptions import Retry

MAX_CHAINED_ERRORS = 5


def printable(text: str) -> str:
    """Escape all non-printable characters."""
    if text.isprintable():
        return text
    return "".join(
        character if character.isprintable() else character.encode("unicode_escape").decode()
        for character in text
    )


def truncate(text: str, max_length: int) -> str:
    """Shorten text to `max_length` characters, ending with an ellipsis if it was cut."""
    return text if len(text) <= max_length else f"{text[: max_length - 1]}…"


# Exceptions -------------------------------------------------------------------------------


def format_error(error: BaseException) -> str:
    """Format an exception along with its causes and, for an exception group, its members.

    On their own, wrappers such as Retry and ExceptionGroup don't identify the underlying problem.
    """
    chain = [error]
    for current in chain:  # The list grows during iteration.
        cause = current.__cause__
        if isinstance(current, Retry) and not current.__suppress_context__:
            cause = current.__context__  # `except Busy: raise Retry(60)` has no cause
        members = current.exceptions if isinstance(current, BaseExceptionGroup) else ()
        related = [exception for exception in (cause, *members) if exception is not None]
        chain += related[: MAX_CHAINED_ERRORS - len(chain)]
    # Remove duplicates: Django's database errors repeat the driver's message.
    return ", from ".join(dict.fromkeys(map(_format_single_error, chain)))


def _format_single_error(error: BaseException) -> str:
    name = type(error).__name__
    try:
        return f"{name}: {error}"
    except Exception:  # A custom __str__() may raise.
        return f"{name}: <exception str() failed>"
