"""Run table-driven tests and report every failing case."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager

import pytest

MAX_NAME_LENGTH = 100


@contextmanager
def collect_failures() -> Iterator[Callable[[str], AbstractContextManager[None]]]:
    """Yield a context manager that records a case's failure, and raise all failures at the end.

    Example::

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
            # Escape surrogates, which cannot be printed.
            name = name.encode(errors="backslashreplace").decode()[:MAX_NAME_LENGTH]
            failure.add_note(f"Test case: {name}")
            failures[name] = failure

    yield row
    if failures:
        raise BaseExceptionGroup(f"failed: {'; '.join(failures)}", list(failures.values()))
