"""Tests that the simulator's checker reports each kind of violation, and nothing else."""

from __future__ import annotations

from typing import get_args

import pytest

from proof.simulation.checker import check
from proof.simulation.history import NEVER, History, Loss, Run, Send
from proof.simulation.violations import Kind
from tests.proof.simulation.histories import action, history, message, pause

INVALID = {
    "no effect": ("lost", history(message("m0", 1))),
    "no commit": ("lost", history(message("m0", 1, Run(2, 2)))),
    "committed after a purge": ("lost", history(action("purge", 1), message("m0", 3))),
    "skipped and never redriven": ("lost", history(message("m0", 1), action("skip", 2))),
    "refused removal": (
        "lost",
        history(message("m0", 1), action("drop", 2, until=NEVER, is_refused=True)),
    ),
    "declined without an expected error": ("lost", history(message("m0", 1, declined_at=2))),
    "refused cancellation of a waiting task": (
        "lost",
        history(message("m0", 1), action("cancel", 2, until=NEVER, is_refused=True)),
    ),
    "purged dead letter": (
        "lost",
        history(message("m0", 1), action("skip", 2), action("purge", 4)),
    ),
    "only an older call ran": (
        "lost",
        history(message("m0", 1, 3, task="merge"), message("m1", 2, task="merge")),
    ),
    "two effects": ("twice", history(message("m0", 1, 2, 3))),
    "rolled back": ("uncommitted", history(message("m0", 1, 2, committed_at=NEVER))),
    "declined": ("declined", history(message("m0", 1, 3, declined_at=2))),
    "wrong order": ("overtaken", history(message("m0", 1, 4), message("m1", 2, 3))),
    "overdue": ("overtaken", history(message("m0", 1, 9, due_at=2), message("m1", 2.0011, 4))),
    "superseded once call": (
        "superseded",
        history(message("m0", 1, 2, task="merge_once", superseded_at=3)),
    ),
    "superseded call": (
        "superseded",
        history(message("m0", 1, 4, task="merge"), message("m1", 2, 3, task="merge")),
    ),
    "repeat": ("repeated", history(message("m0", 1, 2, 3, task="plain"))),
    "redriven and purged": (
        "revived",
        history(message("m0", 1, 9), action("skip", 2), action("redrive", 4), action("purge", 6)),
    ),
    "cancelled": ("revived", history(message("m0", 1, 2), action("cancel", 3))),
    "purged": ("revived", history(message("m0", 1, 5), action("purge", 3))),
    "started after a purge": ("revived", history(message("m0", 1, Run(5, 5)), action("purge", 3))),
    "skipped": ("revived", history(message("m0", 1, 5), action("skip", 3), repaired_at=6)),
    "delayed": ("early", history(message("m0", 1, 4, due_at=5))),
    "rescheduled": (
        "early",
        history(message("m0", 1, 6, due_at=5), action("reschedule", 2, due_at=9)),
    ),
    "paused": ("unpaused", history(message("m0", 1, 5), pause(2))),
    "pause is never saved": ("unsaved", history(pause(2, is_final=True, saved_at=NEVER))),
    "pause is gone": ("control lost", history(pause(2, is_final=True))),
    "pause is back late": ("late", history(pause(2, is_final=True, settled_at=16))),
    "restored late": ("late", history(message("m0", 1, 18, sends=[Send(16, 17, is_restore=True)]))),
    "sent late": ("late", history(message("m0", 1, 18, sends=[Send(16, 17)]), ended_at=20)),
    "no reason": ("damaged", history(dead_letter_reasons={"skipped", ""})),
    "broken invariant": ("inconsistent", history(inconsistencies=["a shard has m0 twice"])),
    "row left": ("stuck", history(leftovers=["the row of m0"])),
    "bug": ("error", history(errors=["KeyError"])),
}
VALID = {
    "in order": history(message("m0", 1, 3), message("m1", 2, 4)),
    "concurrent transactions": history(message("m0", 1, 5, committed_at=3), message("m1", 2, 4)),
    "delayed": history(message("m0", 1, 5, due_at=5), message("m1", 2, 3)),
    "due time rounded up": history(message("m0", 1, 9, due_at=2), message("m1", 2.0009, 4)),
    "brought forward": history(message("m0", 1, 4, due_at=9), action("reschedule", 2, due_at=4)),
    "declined": history(message("m0", 1, Run(2, 2, has_declined=True), declined_at=3)),
    "asked to stop": history(
        message("m0", 1, leased_at=2), action("cancel", 2, until=NEVER, is_refused=True)
    ),
    "merged": history(message("m0", 1, task="merge"), message("m1", 2, 3, task="merge")),
    "cancelled": history(message("m0", 1), action("cancel", 2)),
    "claimed before a purge": history(message("m0", 1, Run(2, 2, 6)), action("purge", 3)),
    "dead during a purge": history(
        message("m0", 1, 9), action("skip", 2), action("purge", 4), action("redrive", 6)
    ),
    "dead by its policy": history(
        message("m0", 1, 9, task="abandoning"), message("m1", 2, 3, task="abandoning")
    ),
    "redriven": history(message("m0", 1, 7), action("skip", 3), action("redrive", 5)),
    "pause isn't saved yet": history(message("m0", 1, 2.5), pause(2)),
    "lost before it was saved": history(pause(2, is_final=True, saved_at=NEVER), Loss(3)),
    "resumed": history(message("m0", 1, 6), pause(2, replaced_at=5)),
}


@pytest.mark.parametrize("case", INVALID)
def test_only_the_expected_violation_is_reported(case: str) -> None:
    kind, invalid = INVALID[case]

    assert check(invalid).kinds == {kind}


def test_every_kind_has_a_case() -> None:
    assert {kind for kind, _history in INVALID.values()} == set(get_args(Kind))


@pytest.mark.parametrize("valid", VALID.values(), ids=VALID)
def test_valid_history_needs_no_exemption(valid: History) -> None:
    assert check(valid) == ([], set())
