"""Has each failure that the page on reliability lists a test that carries its number?"""

from __future__ import annotations

import re
from collections import Counter

from tests.markdown import DOCS, ROOT, rows

PAGE = DOCS / "reference/failure-modes.md"


def names_of_tests() -> list[tuple[str, str]]:
    """Return the file and the name of every test, without importing it."""
    return [
        (str(path.relative_to(ROOT)), name)
        for path in sorted((ROOT / "tests").rglob("test_*.py"))
        for name in re.findall(r"^ *(?:async )?def (test_\w+)\(", path.read_text(), re.MULTILINE)
    ]


def test_each_failure_has_a_test_with_its_number_and_no_test_has_another():
    listed = [int(number) for number, *_ in rows(PAGE, "Failures")]
    numbers = {
        name: re.match(r"test_failure_(\d\d)_", name)
        for _, name in names_of_tests()
        if name.startswith("test_failure")
    }

    assert listed == list(range(1, len(listed) + 1))
    assert all(numbers.values()), "a test's name has no number of two digits"
    assert {int(number[1]) for number in numbers.values() if number} == set(listed)


def test_no_name_is_used_twice_in_a_file():
    # The later test would hide the earlier one, which then never runs.
    assert [test for test, times in Counter(names_of_tests()).items() if times > 1] == []
