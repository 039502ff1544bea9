"""Format untrusted text and exceptions for display and storage."""

from __future__ import annotations

import re
import traceback
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from groupqueue.core.exception_chains import (
    get_cause,
    get_context,
    get_members,
    get_message,
    get_traceback,
)
from groupqueue.core.validators import validate_string
from groupqueue.exceptions import HandlerTimeout, Retry

MAX_CHAINED_ERRORS = 5
MAX_ERROR_CHARACTERS = 1000
_DEFAULT_RETRY_REASON = str(Retry())
# Includes the Unicode line and paragraph separators.
_CONTROL_CHARACTERS = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029]+")
# In an exception group, the margin before each line adds one more space.
_FRAME_START = re.compile(r'(?:(?<=  )|(?<=^ ))(?=File ")', re.MULTILINE)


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


def truncate_for_storage(text: str) -> str:
    """Truncate text to the storage limit and replace characters that UTF-8 cannot encode."""
    return text[:MAX_ERROR_CHARACTERS].encode(errors="replace").decode()


def to_single_line(text: str) -> str:
    """Truncate a reason and replace its line breaks with spaces.

    The scripts use a newline to separate a group's halt reason from its pause reason.
    """
    validate_string("reason", text)
    return _CONTROL_CHARACTERS.sub(" ", truncate_for_storage(text)).strip()


# Exceptions -------------------------------------------------------------------------------


def format_error(error: BaseException) -> str:
    """Format an exception along with its causes and, for an exception group, its members.

    On their own, wrappers such as Retry and ExceptionGroup don't identify the underlying problem.
    """
    chain = [error]
    for current in chain:  # The list grows during iteration.
        cause = get_cause(current)
        if isinstance(current, Retry) and not current.__suppress_context__:
            cause = get_context(current)  # `except Busy: raise Retry(60)` has no cause
        related = [item for item in (cause, *get_members(current)) if item is not None]
        chain += related[: MAX_CHAINED_ERRORS - len(chain)]
    # Remove duplicates: Django's database errors repeat the driver's message.
    return ", from ".join(dict.fromkeys(map(_format_line, chain)))


def format_traceback(error: BaseException, limit: int | None = None) -> str:
    """Format a traceback like `traceback.format_exception()`, but never raise."""
    try:
        return "".join(traceback.format_exception(error, limit=limit))
    except BaseException:  # The traceback module reads attributes that a class can override.
        frames = format_frames(error, limit)
        return f"Traceback (most recent call last):\n{frames}{format_error(error)}\n"


def format_stored_traceback(
    error: BaseException, limit: int | None, is_kept: Callable[[str], bool] | None = None
) -> str:
    """Format a traceback in which an exception's message can't be mistaken for a frame.

    The last frame is the error's origin, which is shown even to users who can't see messages. A
    message can contain frames too, such as those of a subprocess, so they are marked with ">".
    For `is_kept`, see `format_with_messages`.
    """
    if isinstance(error, HandlerTimeout):  # Its note has the stack where the handler hung.
        return format_traceback(error, limit)
    try:
        return format_with_messages(error, _quote_message, limit, is_kept)
    except BaseException:  # See format_traceback().
        frames = format_frames(error, limit)
        return f"Traceback (most recent call last):\n{frames}{_quote_frames(format_error(error))}\n"


def format_with_messages(
    error: BaseException,
    format_message: Callable[..., Iterator[str]],
    limit: int | None = None,
    is_kept: Callable[[str], bool] | None = None,
) -> str:
    """Format a traceback, using a replacement for `TracebackException.format_exception_only()`.

    If `is_kept` is given, it selects frames by their file. The frame that raised `error` is kept
    too.
    """
    root = traceback.TracebackException.from_exception(error, limit=limit, compact=True)
    pending = [root]
    while pending:
        summary = pending.pop()
        if is_kept:
            last = summary.stack[-1] if summary is root and summary.stack else None
            frames = [frame for frame in summary.stack if frame is last or is_kept(frame.filename)]
            summary.stack[:] = frames
        # Override the method on each instance. A subclass wouldn't work, because Python creates
        # plain TracebackExceptions for causes and for the members of exception groups.
        summary.format_exception_only = partial(format_message, summary)  # type: ignore[assignment, method-assign]
        if summary.__cause__:
            pending.append(summary.__cause__)
        if summary.__context__:
            pending.append(summary.__context__)
        if summary.exceptions:
            pending.extend(summary.exceptions)
    return "".join(root.format())


def format_frames(error: BaseException, limit: int | None = None) -> str:
    """Format only the frames of an exception's traceback, and never raise."""
    try:
        return "".join(traceback.format_tb(get_traceback(error), limit))
    except BaseException:
        # Looking up the source can fail in a module's loader. From Python 3.15, it also warns of a
        # module without one, and warnings may be errors.
        frames = [
            (frame.f_code.co_filename, line, frame.f_code.co_name, "")
            for frame, line in traceback.walk_tb(get_traceback(error))
        ]
        if limit is not None:
            frames = frames[limit:] if limit < 0 else frames[:limit]
        return "".join(traceback.format_list(frames))


def _format_line(error: BaseException) -> str:
    message = get_message(error)
    if issubclass(type(error), Retry) and message == _DEFAULT_RETRY_REASON:
        message = "no reason given"  # The default of `reason` is part of the public signature.
    return f"{type(error).__name__}: {message}"


def _quote_message(summary: traceback.TracebackException, **options: Any) -> Iterator[str]:
    lines = traceback.TracebackException.format_exception_only(summary, **options)
    return map(_quote_frames, lines)


def _quote_frames(text: str) -> str:
    return _FRAME_START.sub("> ", text)
