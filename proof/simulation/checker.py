"""Judge a history: find its violations, and set aside those that the manual allows."""

from __future__ import annotations

from typing import NamedTuple

from proof.simulation.exemptions import EXEMPTIONS
from proof.simulation.history import History
from proof.simulation.violations import Violation, find_violations


class Verdict(NamedTuple):
    violations: list[Violation]
    exemptions: set[str]
    """The names of the exemptions that have applied."""

    @property
    def kinds(self) -> set[str]:
        return {violation.kind for violation in self.violations}


def check(history: History) -> Verdict:
    """Return the verdict on a history."""
    verdict = Verdict([], set(history.audit_exemptions))
    for violation in find_violations(history):
        for exemption in EXEMPTIONS:
            if exemption.applies(history, violation):
                verdict.exemptions.add(exemption.name)
                break
        else:
            verdict.violations.append(violation)
    return verdict
