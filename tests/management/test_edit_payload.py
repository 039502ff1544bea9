"""Tests for the input and warnings of the `edit` subcommand."""

from __future__ import annotations

import io
import sys
from typing import Any

import pytest

from groupqueue import Delivery, handler, registry
from groupqueue.core.calls import Settlement
from tests.management.conftest import QueueHelper, Terminal, run_cli, type_input

ORDER = {"zip": "01234", "total": 1, "note": None, "items": [{"sku": "a"}], "a.b=": True}


@pytest.fixture(autouse=True)
def _halted_group(helper: QueueHelper, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry, "_handlers", {})

    @handler("note", coalesce=True)
    def handle(delivery: Delivery) -> None: ...

    helper.publish("g", ORDER)
    helper.transport.settle(Settlement.halt(helper.claim(), "max_attempts", "KeyError: 'sku'"))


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


@pytest.mark.parametrize(
    ("text", "encoding"), [("Zoë あ", "utf-8"), ("Zoë あ", "utf-8-sig"), ("Zoë", "cp1252")]
)
def test_piped_payload_is_read_as_utf_8_if_possible(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch, text: str, encoding: str
) -> None:
    pipe = io.BytesIO(f'"{text}"'.encode(encoding))
    # This is how Python opens a redirected standard input on Windows.
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(pipe, "cp1252", "surrogateescape"))

    assert run_cli("edit", "g", "-", "--yes").code == 0
    assert helper.waiting("g") == [text]


@pytest.mark.parametrize(
    ("assignments", "changes"),
    [
        (["zip=12345", "total=2.5"], {"zip": "12345", "total": 2.5}),
        (["zip:=12345", 'total:="2"'], {"zip": 12345, "total": "2"}),
        (["zip=", "note=a=ü", "new=[1]"], {"zip": "", "note": "a=ü", "new": [1]}),
        (["items.0.sku=7", "items.0.n=7"], {"items": [{"sku": "7", "n": 7}]}),
        (["note={}", "note.0=NaN"], {"note": {"0": "NaN"}}),
        ([r"a\.b\==false"], {"a.b=": False}),
    ],
)
def test_set_keeps_the_other_values(
    helper: QueueHelper, assignments: list[str], changes: dict[str, Any]
) -> None:
    options = [part for assignment in assignments for part in ("--set", assignment)]

    assert run_cli("edit", "g", *options, "--yes").code == 0
    assert helper.waiting("g") == [ORDER | changes]


def test_invalid_assignments_change_nothing(helper: QueueHelper) -> None:
    for assignment, error in {
        "zip": "KEY=VALUE",
        "=1": "KEY=VALUE",
        "items..sku=1": "empty part",
        "total=many": "must be JSON",
        "zip:=text": "must be JSON",
        "note={": "must be JSON",
        "items.1=2": "items is a list of length 1",
        "zip.code=1": "zip is not an object",
        "address.zip=1": "address does not exist",
    }.items():
        result = run_cli("edit", "g", "--set", "note:=null", "--set", assignment, "--yes")
        assert (result.code, error in result.error) == (2, True), result.error
    assert run_cli("edit", "g", "{}", "--set", "total=2", "--yes").code == 2
    assert helper.waiting("g") == [ORDER]


def test_replacement_shows_a_diff_and_names_the_removed_keys(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    type_input(monkeypatch, "y\n")

    result = run_cli("edit", "g", '{"zip": "01234", "total": true, "items": [{}]}', "--json")

    assert result.stderr.splitlines()[:6] == [
        "- total: 1",
        "+ total: true",
        "- note: null",
        '- items.0.sku: "a"',
        r"- a\.b\=: true",
        r"This edit removes: note, items.0.sku, a\.b\=.",
    ]
    assert result.document["removed_keys"] == ["note", "items.0.sku", r"a\.b\="]
    assert "sku" not in helper.queue.audit_log()[0].detail


def test_payload_that_changes_during_the_prompt_is_kept(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    class SlowTerminal(Terminal):
        def readline(self, size: int = -1) -> str:
            run_cli("edit", "g", "--set", "total=2", "--yes")
            helper.transport.settle(Settlement.halt(helper.claim(), "max_attempts", ""))
            return "y"

    monkeypatch.setattr(sys, "stdin", SlowTerminal())

    assert "has changed" in run_cli("edit", "g", "--set", "total=3").error
    assert helper.waiting("g") == [ORDER | {"total": 2}]


def test_corrupt_payload_cannot_be_edited(helper: QueueHelper) -> None:
    helper.transport.publish("corrupt", b"not JSON")
    helper.transport.settle(Settlement.halt(helper.claim(), "max_attempts", ""))

    assert run_cli("edit", "corrupt", "1", "--yes", "--json").document["outcome"] == "unsupported"
