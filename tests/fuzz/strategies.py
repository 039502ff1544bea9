"""Shared Hypothesis settings and strategies.

`make test-both` runs a few deterministic examples. Setting `FUZZ_TIMES`, as `make fuzz` does, runs
many random ones.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st

FUZZ_TIMES = os.environ.get("FUZZ_TIMES", "")


fuzz_timeout = pytest.mark.timeout(0 if FUZZ_TIMES else 120)
"""Disables the test timeout during full fuzzing runs."""


def fuzzed(examples: int) -> Callable[[Any], Any]:
    """Return Hypothesis settings that multiply the number of `examples` by FUZZ_TIMES.

    If FUZZ_TIMES isn't set, only a few examples are run.
    """
    return settings(
        max_examples=examples * int(FUZZ_TIMES) if FUZZ_TIMES else max(3, examples // 10),
        derandomize=not FUZZ_TIMES,
        deadline=None,
        database=None,
        print_blob=True,
        report_multiple_bugs=False,
        # Examples share function-scoped fixtures and do their own cleanup.
        suppress_health_check=list(HealthCheck),
    )


UNICODE = st.characters(exclude_categories=["Cs"])
# Possible shell arguments: no NUL, and invalid UTF-8 bytes appear as lone surrogates.
SHELL_ARGUMENTS = st.text(
    st.one_of(
        st.characters(exclude_categories=["Cs"], exclude_characters="\0"),
        st.characters(min_codepoint=0xDC80, max_codepoint=0xDCFF),
    ),
    max_size=40,
)
GROUPS = st.text(UNICODE, min_size=1, max_size=512).filter(lambda group: len(group.encode()) <= 512)
