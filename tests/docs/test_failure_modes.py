"""Check that every documented failure mode has a numbered test."""

from __future__ import annotations

import re
from collections import Counter

from tests.markdown import DOCS, ROOT, rows

PAGE = DOCS / "reference/failure-modes.md"


def find_tests() -> list[tuple[str, str]]:
    """Return the file and name of every test without importing the test modules."""
    return [
        (str(path.relative_to(ROOT)), name)
        for path in sorted((ROOT / "tests").rglob("test_*.py"))
        for name in re.findall(r"^ *(?:async )?def (test_\w+)\(", path.read_text(), re.MULTILINE)
    ]


def test_every_failure_mode_is_tested():
    listed = [int(number) for number, *_ in rows(PAGE, "Failures")]
    numbers = {
        name: re.match(r"test_failure_(\d\d)_", name)
        for _, name in find_tests()
        if re.match(r"test_failure_\d", name)
    }

    assert listed == list(range(1, len(listed) + 1))
    assert all(numbers.values()), "failure tests must be named test_failure_NN_*"
    assert {int(number[1]) for number in numbers.values() if number} == set(listed)


def test_names_are_unique_per_module():
    # A duplicate name would silently shadow the earlier test.
    assert [test for test, count in Counter(find_tests()).items() if count > 1] == []
