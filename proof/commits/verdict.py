"""Summarize a run's coverage and determine whether the run passed."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

MAX_EXAMPLES = 3


def summarize(
    exercised: Mapping[str, int], violations: Mapping[str, Sequence[str]]
) -> dict[str, Any]:
    """Return the verdict.

    `exercised` maps each required feature or fault, named as "section.name", to how often it
    occurred.
    """
    sections: dict[str, dict[str, int]] = {}
    for key, count in exercised.items():
        section, name = key.split(".")
        sections.setdefault(section, {})[name] = count
    missing = [key for key, count in exercised.items() if not count]
    return {
        "exercised": sections,
        "never_exercised": missing,
        "violations": {
            check: {"count": len(texts), "examples": texts[:MAX_EXAMPLES]}
            for check, texts in violations.items()
        },
        "ok": not missing and not violations,
    }
