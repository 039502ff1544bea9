"""Check that every documented failure mode has a test."""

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
    tested = {
        int(number)
        for path in (ROOT / "tests").rglob("test_*.py")
        for number in re.findall(r"@pytest.mark.failure_mode\(row=(\d+)\)", path.read_text())
    }

    assert listed == list(range(1, len(listed) + 1))
    assert tested == set(listed)


def test_names_of_tests_are_unique_within_each_module():
    # A duplicate name would silently shadow the earlier test.
    assert [test for test, count in Counter(find_tests()).items() if count > 1] == []
