"""Check docs/how-to/tasks.md against the code."""

from __future__ import annotations

import ast
import sys
import unittest
from pathlib import Path

import pytest

from groupqueue.conf.schema import TASK_KEYS
from groupqueue.tasks.compat import Task
from tests.markdown import DOCS, blocks, coded, rows

PAGE = DOCS / "how-to/tasks.md"


def test_options_table_matches_defaults() -> None:
    table = {coded(key)[0]: coded(default)[0] for key, default, _ in rows(PAGE, "Options")}

    assert {name: ast.literal_eval(default) for name, default in table.items()} == {
        name: key.default for name, key in TASK_KEYS.items()
    }


@pytest.mark.django_db(transaction=True)
def test_examples_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    examples = [block.text for block in blocks(PAGE.read_text(), "python")]
    [shop] = [text for text in examples if text.startswith("# shop/tasks.py")]
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop" / "tasks.py").write_text(shop)
    monkeypatch.syspath_prepend(tmp_path)
    # Before Django 6.0, the framework is imported as django_tasks.
    tests = examples[-1].replace("django.tasks", Task.__module__.removesuffix(".base"))
    namespace = {"__name__": "example"}

    try:
        exec(compile(tests, "example", "exec"), namespace)
        case = unittest.defaultTestLoader.loadTestsFromTestCase(namespace["ChargingTests"])
        result = unittest.TextTestRunner().run(case)
    finally:
        for name in ("shop.tasks", "shop"):
            sys.modules.pop(name, None)

    assert (result.testsRun, result.wasSuccessful()) == (1, True)
