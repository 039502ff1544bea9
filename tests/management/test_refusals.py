"""A subcommand that is refused early has the same JSON fields as one that finds nothing to do."""

from __future__ import annotations

from typing import Any
from unittest import mock

import pytest

from groupqueue.actions.base import ActionResult
from groupqueue.management.subcommands import consequences, unfinished_jobs
from tests.management.conftest import run_cli

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("default_client")]

ID = "01a2d8f5a65474ab9f4a748ee2871d6b"
AFTER_A_PROMPT = [
    f"cancel {ID} --yes",
    "edit order-1 {} --yes",
    f"reschedule {ID} --delay 1h",
    "resume order-1",
    "retry order-1",
    f"skip order-1 {ID} --yes",
]
AFTER_A_JOB = [
    *AFTER_A_PROMPT,
    "drop --all --yes",
    "purge --all --yes",
    "purge order-1 --yes",
    "rate 5/s --group order-1",
    "redrive --all",
    "release order-1 --yes",
    "resume --all --yes",
    "resume-topic note",
    "start",
]


def assert_same_fields(refused: dict[str, Any], usual: dict[str, Any]) -> None:
    assert (refused["done"], refused.keys()) == (False, usual.keys())
    for name in usual.keys() - {"done", "outcome", "former", "holder", "remaining"}:
        assert refused[name] == usual[name]


def test_every_subcommand_that_waits_for_jobs_is_listed() -> None:
    assert {line.split()[0] for line in AFTER_A_JOB} == set(unfinished_jobs._ORDERED_SUBCOMMANDS)


@pytest.mark.parametrize("outcome", ["interrupted", "changed"])
@pytest.mark.parametrize("line", AFTER_A_JOB)
def test_refusal_after_an_earlier_job(line: str, outcome: str) -> None:
    usual = run_cli(*line.split(), "--json").document
    job = mock.Mock(state="failed")
    finish = mock.Mock(side_effect=KeyboardInterrupt if outcome == "interrupted" else [job])

    with mock.patch.multiple(
        unfinished_jobs,
        find_overtaken=lambda *_: [job],
        read_overlap=lambda *_: mock.Mock(jobs=[job], is_wider=True),
        find_redrives_of_freed_steps=lambda *_: [],
        finish_job=finish,
    ):
        refused = run_cli(*line.split(), "--json").document

    assert refused["outcome"] == outcome
    assert_same_fields(refused, usual)


@pytest.mark.parametrize("line", [*AFTER_A_PROMPT, f"run-again {ID} --yes"])
def test_refusal_after_the_effect_has_changed(line: str) -> None:
    usual = run_cli(*line.split(), "--json").document

    with mock.patch.object(
        consequences, "refuse_changed", return_value=ActionResult("changed", "")
    ):
        refused = run_cli(*line.split(), "--json").document

    assert refused["outcome"] == "changed"
    assert_same_fields(refused, usual)
