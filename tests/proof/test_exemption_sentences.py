"""Tests that the documentation still has the rows and sentences that the exemptions quote."""

from __future__ import annotations

import re
from typing import Any

import pytest

from proof.commits.exemptions import EXEMPTIONS
from proof.commits.interruptions.checker import NO_WORKER
from proof.exemptions import HISTORY_EXEMPTIONS
from proof.simulation import exemptions as simulation
from proof.simulation.audit_exemptions import AUDIT_EXEMPTIONS
from tests.markdown import ROOT, rows


@pytest.mark.parametrize(
    "exemption",
    [*EXEMPTIONS, NO_WORKER, *HISTORY_EXEMPTIONS, *simulation.EXEMPTIONS, *AUDIT_EXEMPTIONS],
    ids=lambda exemption: exemption.name,
)
def test_page_has_the_sentence(exemption: Any) -> None:
    path, _, row = exemption.page.partition("#")
    if row:
        [text] = [" ".join(cells) for number, *cells in rows(ROOT / path, "Cases") if number == row]
    else:
        text = (ROOT / path).read_text(encoding="utf-8")
    without_links = re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", text)

    assert exemption.sentence in " ".join(without_links.split())
