"""Check benchmark results against performance goals."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from benchmarks.report import Report


class Goal(NamedTuple):
    """A limit on the median of a measurement or on the ratio of two medians."""

    name: str
    limit: float
    is_minimum: bool = False

    def is_met(self, value: float) -> bool:
        return value >= self.limit if self.is_minimum else value <= self.limit


def evaluate(result: Report, goals: Iterable[Goal]) -> Report:
    """Return a copy of the report with each goal's limit, measured value and outcome."""
    medians = {name: figure["median"] for name, figure in result["figures"].items()}
    medians |= {name: ratio["value"] for name, ratio in result["comparisons"].items()}
    return result | {
        "goals": {
            goal.name: {
                "limit": goal.limit,
                "found": medians[goal.name],
                "met": goal.is_met(medians[goal.name]),
            }
            for goal in goals
        }
    }


def exit_code(result: Report) -> int:
    """Return 1 if a goal was missed at full scale, and 0 otherwise."""
    is_missed = not all(goal["met"] for goal in result["goals"].values())
    return 1 if is_missed and result["scale"] >= 1 else 0
