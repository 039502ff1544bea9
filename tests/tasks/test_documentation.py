"""Check docs/how-to/tasks.md against the code."""

from __future__ import annotations

import ast
from typing import Any
from unittest import mock

import pytest

from groupqueue import Retry
from groupqueue.conf.schema import TASK_KEYS
from groupqueue.testing import run_until_empty
from tests.markdown import DOCS, blocks, coded, rows
from tests.tasks.conftest import Define

PAGE = DOCS / "how-to/tasks.md"


def test_options_table_matches_defaults() -> None:
    table = {coded(key)[0]: coded(default)[0] for key, default, _ in rows(PAGE, "Options")}

    assert {name: ast.literal_eval(default) for name, default in table.items()} == {
        name: key.default for name, key in TASK_KEYS.items()
    }


@pytest.mark.usefixtures("default_client")
def test_examples_run(define: Define) -> None:
    definitions, calls, *_ = blocks(PAGE.read_text(), "python")
    shop = define(definitions.text)

    result = calls.run(charge=shop.charge, ship=shop.ship)["result"]

    assert run_until_empty().processed == 2
    assert shop.ship.get_result(result.id).status == "SUCCESSFUL"


@pytest.mark.usefixtures("default_client")
def test_example_of_argument_types_runs(define: Define, finished: list[Any]) -> None:
    [example] = [block for block in blocks(PAGE.read_text(), "python") if "Decimal" in block.text]
    define(example.text)

    run_until_empty()

    assert finished[0].return_value == "14.90 is due on 01 May"


@pytest.mark.usefixtures("default_client")
def test_celery_guide_finds_the_last_attempt_despite_snoozes(define: Define) -> None:
    guide = (DOCS / "how-to/migrate-from-celery.md").read_text()
    [example] = [block for block in blocks(guide, "python") if "await_payment" in block.text]
    bank = mock.Mock()
    bank.is_open.side_effect = [False, False, True] * 4
    bank.is_paid.return_value = False
    result = define(example.text, bank=bank, Retry=Retry).await_payment.enqueue(17)

    for _ in range(9):  # Each run stops at a snooze.
        run_until_empty(advance_parked=True)

    result.refresh()
    assert (result.return_value, bank.is_paid.call_count, result.attempts) == ("unpaid", 4, 12)
