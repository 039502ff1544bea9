"""Inspect exceptions without trusting their classes. Nothing in this module raises."""

from __future__ import annotations

import traceback
from collections.abc import Iterator, Sequence
from dataclasses import FrozenInstanceError
from types import FrameType, TracebackType
from typing import Any


def walk(error: BaseException, *, with_context: bool = False) -> Iterator[BaseException]:
    """Yield an exception, its causes and the members of exception groups, each only once."""
    found, seen = [error], {id(error)}
    for current in found:  # The list grows during iteration.
        yield current
        context = get_context(current) if with_context else None
        for related in (get_cause(current), context, *get_members(current)):
            if related is not None and id(related) not in seen:
                seen.add(id(related))
                found.append(related)


def unmask(error: BaseException) -> BaseException:
    """Return a frozen dataclass exception instead of the error that it caused in `contextlib`."""
    is_mask = type(error) is FrozenInstanceError and "'__traceback__'" in get_message(error)
    original = get_context(error) if is_mask else None
    return error if original is None else original


def get_cause(error: BaseException) -> BaseException | None:
    """Return the exception that `error` was raised from."""
    cause: BaseException | None = _read(error, "__cause__")
    return cause


def get_context(error: BaseException) -> BaseException | None:
    """Return the exception that was being handled when `error` was raised."""
    context: BaseException | None = _read(error, "__context__")
    return context


def get_members(error: BaseException) -> Sequence[BaseException]:
    """Return the members of an exception group, or nothing for other exceptions."""
    is_group = issubclass(type(error), BaseExceptionGroup)
    return _read(error, "exceptions", BaseExceptionGroup) if is_group else ()


def get_traceback(error: BaseException) -> TracebackType | None:
    """Return an exception's traceback."""
    traceback: TracebackType | None = _read(error, "__traceback__")
    return traceback


def get_frames(error: BaseException) -> list[FrameType]:
    """Return the frames of an exception's traceback, outermost first."""
    return [frame for frame, _line in traceback.walk_tb(get_traceback(error))]


def get_source_files(error: BaseException) -> set[str]:
    """Return the files in the tracebacks of an exception's chain, and those with syntax errors."""
    files = set()
    for related in walk(error, with_context=True):
        files |= {frame.f_code.co_filename for frame in get_frames(related)}
        if issubclass(type(related), SyntaxError):
            files.add(str(_read(related, "filename", SyntaxError)))
    return files


def get_exc_info(
    error: BaseException | None,
) -> tuple[type[BaseException], BaseException, TracebackType | None] | None:
    """Return a log call's `exc_info`. Given the exception itself, logging would call `bool()`."""
    return None if error is None else (type(error), error, get_traceback(error))


def get_message(error: object) -> str:
    """Return `str(error)`, or a placeholder if that fails."""
    try:
        return str.__str__(str(error))  # Convert a subclass of str to a plain string.
    except BaseException:
        return "<exception str() failed>"


def _read(error: BaseException, name: str, base: type = BaseException) -> Any:
    """Read a built-in attribute, even if a subclass overrides it."""
    return vars(base)[name].__get__(error)
