"""Tests that the documentation still has the sentences on which the checkers' exemptions rest."""

from __future__ import annotations

import pytest

from proof.commits.exemptions import EXEMPTIONS
from proof.commits.interruptions.checker import NO_WORKER
from proof.exemptions import HISTORY_EXEMPTIONS, Exemption
from proof.soak.processes import REPOSITORY


@pytest.mark.parametrize(
    "exemption", [*EXEMPTIONS, NO_WORKER, *HISTORY_EXEMPTIONS], ids=lambda exemption: exemption.name
)
def test_page_has_the_sentence(exemption: Exemption) -> None:
    page = (REPOSITORY / exemption.page).read_text(encoding="utf-8")

    assert exemption.sentence in " ".join(page.split())
