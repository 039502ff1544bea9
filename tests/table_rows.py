"""At which row of its table did a test fail?"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def row(*values: object) -> Iterator[None]:
    """Name the row in the report of whatever fails within."""
    try:
        yield
    except BaseException as error:
        error.add_note(f"in the row {values!r:.1000}")
        raise
