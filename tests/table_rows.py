"""Identify the failing case in table-driven tests."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def row(*values: object) -> Iterator[None]:
    """Add the row's values as a note to any exception raised in the block."""
    try:
        yield
    except BaseException as error:
        error.add_note(f"in the row {values!r:.1000}")
        raise
