"""Format untrusted text and exceptions for display."""

from __future__ import annotations

from groupqueue.exceptions import Retry

MAX_CHAINED_ERRORS = 5


def printable(text: str) -> str:
    """Return the text with an escape for every character that cannot be seen."""
    if text.isprintable():
        return text
    return "".join(
        character if character.isprintable() else character.encode("unicode_escape").decode()
        for character in text
    )


def truncate(text: str, most: int) -> str:
    """Return the text if it has at most so many characters, else its beginning and an ellipsis."""
    return text if len(text) <= most else f"{text[: most - 1]}…"


# Exceptions -------------------------------------------------------------------------------


def format_error(error: BaseException) -> str:
    """Return an error in words, with its cause, or with the errors of which it is a group.

    "Retry: asked for" or "ExceptionGroup: unhandled errors in a TaskGroup" alone would not say what
    went wrong, and would be the same for everything.
    """
    found = [error]
    for each in found:  # which grows meanwhile
        cause = each.__cause__
        if isinstance(each, Retry) and not each.__suppress_context__:
            cause = each.__context__  # `except Busy: raise Retry(60)` has no cause
        parts = each.exceptions if isinstance(each, BaseExceptionGroup) else ()
        behind = [one for one in (cause, *parts) if one is not None]
        found += behind[: MAX_CHAINED_ERRORS - len(found)]
    # Django's errors have the same text as those of the driver that caused them.
    return ", from ".join(dict.fromkeys(map(_alone, found)))


def _alone(error: BaseException) -> str:
    name = type(error).__name__
    try:
        return f"{name}: {error}"
    except Exception:  # its __str__ is the project's code
        return f"{name}, whose text cannot be shown"
