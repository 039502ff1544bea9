"""Tests for the system check of SQLite's transaction mode."""

from __future__ import annotations

from typing import Any

import pytest
from django.core.checks import run_checks
from django.db import connection

from groupqueue import handler, registry
from tests.outbox.conftest import Configure


@pytest.fixture(autouse=True)
def _default_options(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry, "_handlers", {})
    monkeypatch.setitem(connection.settings_dict, "OPTIONS", {})


def get_ids() -> list[str | None]:
    return [message.id for message in run_checks(tags=["groupqueue"])]


@pytest.mark.usefixtures("configure")
@pytest.mark.parametrize(
    ("options", "is_safe"),
    [
        ({}, False),
        ({"transaction_mode": "DEFERRED"}, False),
        ({"timeout": 30, "init_command": "PRAGMA journal_mode = WAL"}, False),
        ({"transaction_mode": "immediate"}, True),
        ({"transaction_mode": "EXCLUSIVE"}, True),
    ],
)
def test_outbox_needs_immediate_transactions(options: dict[str, Any], *, is_safe: bool) -> None:
    connection.settings_dict["OPTIONS"] = options

    assert get_ids() == ([] if is_safe else ["groupqueue.W015"])


def test_only_outbox_and_inbox_files_are_checked(
    configure: Configure, monkeypatch: pytest.MonkeyPatch
) -> None:
    configure(OUTBOX=False)
    assert get_ids() == []

    handler("add", once=True)(lambda delivery: None)
    assert get_ids() == ["groupqueue.W015"]

    for name in (":memory:", "file:shared?mode=memory&cache=shared"):
        monkeypatch.setitem(connection.settings_dict, "NAME", name)
        assert get_ids() == []
