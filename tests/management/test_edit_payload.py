"""Tests for the input and warnings of the `edit` subcommand."""

from __future__ import annotations

import io
import sys

import pytest

from groupqueue import Delivery, handler, handlers
from tests.management.conftest import QueueHelper, run_cli


@pytest.fixture(autouse=True)
def _halted_group(helper: QueueHelper, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handlers, "_handlers", {})

    @handler("note", coalesce=True)
    def handle(delivery: Delivery) -> None: ...

    helper.halt("g")


@pytest.mark.parametrize("next_topic", ["note", "other"])
def test_edit_warns_if_a_newer_message_may_supersede_the_edited_one(
    helper: QueueHelper, next_topic: str
) -> None:
    helper.publish("g", topic=next_topic)

    result = run_cli("edit", "g", "2", "--yes")

    assert (result.code, "supersede" in result.stderr) == (0, next_topic == "note")


def test_oversized_input_is_not_read_in_full(monkeypatch: pytest.MonkeyPatch) -> None:
    stdin = io.StringIO("x" * 9 * 2**20)
    monkeypatch.setattr(sys, "stdin", stdin)

    assert "MAX_PAYLOAD_BYTES" in run_cli("edit", "g", "-", "--yes").error
    assert stdin.read(1)


def test_byte_order_mark_is_ignored(helper: QueueHelper, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdin", io.StringIO('\ufeff"fixed"\r\n'))

    assert run_cli("edit", "g", "-", "--yes").code == 0
    assert helper.waiting("g") == ["fixed"]
