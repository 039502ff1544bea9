"""Decide which failures are the same kind of error, for failing groups and dead letters alike."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Iterable
from functools import lru_cache
from typing import Protocol, TypeVar

MAX_KIND_BYTES = 300
MAX_SAMPLES = 3
TIMEOUT_CLASS = "HandlerTimeout"

_EXCEPTION_CLASS = re.compile(r"[A-Z]\w*(?=:(?: |\Z))", re.ASCII)
_DIGITS_TO_ZERO = bytes.maketrans(b"123456789", b"0" * 9)
_WORD_WITH_DIGIT = re.compile(rb"(?<![A-Za-z0])[A-Za-z]*0[A-Za-z0]*")
_SEQUENCE = re.compile(rb"#[A-Fa-f\-.:,#]*#")  # Several such words, as in a UUID.


class Failure(Protocol):
    """A failing group or a dead letter."""

    @property
    def error(self) -> str:
        """The last error message."""

    @property
    def origin(self) -> str:
        """The exception's class and where it was raised, or "" if there is no traceback."""


F = TypeVar("F", bound=Failure)

Identity = tuple[str, str]
"""What the failures of one kind share: their task or topic, and a description of the error."""


def group_by_kind(
    failures: Iterable[F], get_name: Callable[[F], str], *, hide_text: bool
) -> list[tuple[Identity, list[F]]]:
    """Group failures by task or topic and by origin, most frequent first.

    Failures without an origin are grouped by their normalized text. With `hide_text`, they are
    grouped by exception class instead, so that no count or order depends on the text.
    """
    describe = get_exception_class if hide_text else normalize_error
    kinds = defaultdict[Identity, list[F]](list)
    for failure in failures:
        description = get_shared_origin(failure) or describe(failure.error)
        kinds[get_name(failure), description].append(failure)
    # Sorting by identity too keeps ties on the same page between requests.
    return sorted(kinds.items(), key=lambda kind: (-len(kind[1]), kind[0]))


def get_shared_origin(failure: Failure) -> str:
    """Return the origin by which a failure is grouped. For a timeout, that is the class alone.

    A timeout's frame only says where the call happened to be when its time ran out.
    """
    return TIMEOUT_CLASS if is_timeout(failure.error) else failure.origin


def is_timeout(error: str) -> bool:
    """Return whether an error says that a call timed out."""
    return error.startswith(f"{TIMEOUT_CLASS}: ")


def pick_samples(failures: Iterable[F]) -> list[F]:
    """Return the first few failures that have different errors."""
    samples: dict[str, F] = {}
    for failure in failures:
        samples.setdefault(failure.error, failure)
        if len(samples) == MAX_SAMPLES:
            break
    return list(samples.values())


def normalize_error(text: str) -> str:
    """Return the first line of an error, with numbers, ids and addresses replaced by `#`.

    For example, "order 17 timed out at 10.0.0.1:80" becomes "order # timed out at #".
    """
    line = text.partition("\n")[0].encode(errors="replace")[:MAX_KIND_BYTES]
    return _replace_numbers(line.translate(_DIGITS_TO_ZERO))


def get_exception_class(text: str) -> str:
    """Return the name of the exception class that an error starts with, or an empty string."""
    match = _EXCEPTION_CLASS.match(text)
    return match.group() if match else ""


@lru_cache(maxsize=1024)  # Once all digits are zeros, thousands of errors are often identical.
def _replace_numbers(line: bytes) -> str:
    return _SEQUENCE.sub(b"#", _WORD_WITH_DIGIT.sub(b"#", line)).decode(errors="replace")
