"""How does a test go through a table, and tell every row that failed?"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager

import pytest

LONGEST_NAME = 100


@contextmanager
def collect_failures() -> Iterator[Callable[[str], AbstractContextManager[None]]]:
    """Give a context for each row, which keeps its failure; raise all failures at the end.

    with collect_failures() as row:
        for name, case in CASES.items():
            with row(name):
                ...
    """
    failures: dict[str, BaseException] = {}

    @contextmanager
    def row(name: str) -> Iterator[None]:
        try:
            yield
        except (Exception, pytest.fail.Exception) as failure:
            # A name that is no text could not be printed.
            name = name.encode(errors="backslashreplace").decode()[:LONGEST_NAME]
            failure.add_note(f"This was the row {name}.")
            failures[name] = failure

    yield row
    if failures:
        raise BaseExceptionGroup(f"failed: {'; '.join(failures)}", list(failures.values()))
