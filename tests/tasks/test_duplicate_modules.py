"""Tests for the check that finds a tasks module that is imported under two names."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from django.core import checks

SOURCE = "from groupqueue.tasks import task\n\n@task({})\ndef invoice(): ...\n"

pytestmark = pytest.mark.usefixtures("define")


@pytest.fixture
def app(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """An app that can be imported both as `site_apps.invoices` and as `invoices`."""
    directory = tmp_path / "site_apps/invoices"
    directory.mkdir(parents=True)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.syspath_prepend(directory.parent)
    yield directory
    for name in list(sys.modules):
        if name.partition(".")[0] in ("site_apps", "invoices"):
            del sys.modules[name]


def get_warnings() -> list[str]:
    messages = checks.run_checks(tags=["groupqueue"])
    return [message.msg for message in messages if message.id == "groupqueue.W019"]


@pytest.mark.parametrize("options", ["", "every='1h'", "concurrency=1", "coalesce=True"])
def test_second_name_of_a_module_is_reported(app: Path, options: str) -> None:
    (app / "tasks.py").write_text(SOURCE.format(options))
    importlib.import_module("invoices.tasks")
    assert get_warnings() == []

    importlib.import_module("site_apps.invoices.tasks")

    [warning] = get_warnings()
    assert "imported as 'invoices.tasks' and as 'site_apps.invoices.tasks'" in warning


def test_aliases_copies_and_reloads_are_not_reported(app: Path) -> None:
    (app / "tasks.py").write_text(SOURCE.format(""))
    (app / "copied.py").write_text(SOURCE.format(""))
    (app / "exported.py").write_text("from invoices.tasks import invoice")

    for name in ("invoices.copied", "invoices.exported", "site_apps.invoices.exported"):
        importlib.import_module(name)
    sys.modules["site_apps.invoices.tasks"] = importlib.reload(sys.modules["invoices.tasks"])

    assert get_warnings() == []
