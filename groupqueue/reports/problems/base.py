"""A problem and its severity."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal, get_args

from groupqueue.core.problem_ids import PROBLEM_IDS

Severity = Literal["error", "warning", "notice"]
"""An error or a warning means that a person must act. A notice never affects an exit code."""
SEVERITIES: tuple[Severity, ...] = get_args(Severity)

MAX_LISTED = 10
"""The most topics, groups or calls that are reported for one kind of problem."""


@dataclass(frozen=True, slots=True)
class Problem:
    """A condition that needs an operator's attention."""

    id: str
    level: Severity
    text: str
    hint: str
    page: str = ""
    """The admin page that has the details, if any."""
    params: Mapping[str, str] = field(default_factory=dict)
    """The query parameters of that page."""

    def __post_init__(self) -> None:
        if self.id not in PROBLEM_IDS:
            raise ValueError(f"a problem's id must be in PROBLEM_IDS, got {self.id!r}")


def warn_if(condition: object) -> Severity:
    """Return "warning" if the condition is true, otherwise "notice"."""
    return "warning" if condition else "notice"
