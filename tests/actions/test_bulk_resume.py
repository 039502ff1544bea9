"""Tests for resuming halted groups in bulk."""

from __future__ import annotations

import datetime

import pytest

from groupqueue import publish
from groupqueue.core.calls import Settlement
from groupqueue.core.inspection.halted_group_finder import HaltFilter
from groupqueue.exceptions import InvalidArgument
from tests.management.conftest import QueueHelper, run_cli, type_input
from tests.table_rows import row

HALTS = {
    "a": ("max_attempts", "OperationalError: refused"),
    "b": ("rejected", "ValueError: no"),
}


def halt(
    helper: QueueHelper, *groups: str, error: str = "boom", reason: str = "max_attempts"
) -> None:
    """Publish a message to each group, then halt the group."""
    for group in groups:
        helper.publish(group, topic=f"{group}.topic")
        helper.transport.settle(Settlement.halt(helper.claim(), reason, error))


def states(helper: QueueHelper, *groups: str) -> list[str]:
    return [helper.queue.explain(group).state for group in groups]


def test_only_groups_matching_the_filters_are_resumed(helper: QueueHelper) -> None:
    for group, (reason, error) in HALTS.items():
        halt(helper, group, reason=reason, error=error)
    helper.queue.pause("paused")
    long_ago = datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC)

    for arguments, resumed in (
        # Case and surrounding whitespace are ignored.
        (("--error", "operationalerror: refused  "), {"a"}),
        (("--reason", "rejected"), {"b"}),
        (("--topic", "a.topic"), {"a"}),
        (("--since", "2h"), {"a", "b"}),
        (("--since", "2h", "--error", "no"), {"b"}),
        (("--all", "--per-second", 1000), {"a", "b"}),
    ):
        with row(arguments):
            result = run_cli("resume", *arguments, "--yes", "--json")

            assert result.document["groups"] == len(resumed)
            for group in ("a", "b"):
                assert (helper.queue.explain(group).state == "due") == (group in resumed)
            for _ in resumed:
                lease = helper.claim()
                reason, error = HALTS[lease.group]
                helper.transport.settle(Settlement.halt(lease, reason, error))
    assert states(helper, "paused") == ["paused"]
    assert helper.queue.halted(HaltFilter(since=long_ago, reason="other")) == []


def test_groups_changed_since_listing_are_skipped(helper: QueueHelper) -> None:
    halt(helper, "a", "b", "c")
    counted = helper.queue.halted()
    for group in ("a", "b"):
        helper.queue.resume(group)
    helper.client.set(helper.queue.prefix + ":later", 1, px=2)
    while helper.client.exists(helper.queue.prefix + ":later"):  # Wait for the clock to advance.
        pass
    helper.transport.settle(Settlement.halt(helper.claim(), "max_attempts", "another error"))

    assert helper.queue.resume_halted(counted) == 1
    assert states(helper, "a", "b", "c") == ["halted", "due", "due"]


def test_resume_by_error_leaves_other_messages_of_concurrent_group_halted(
    helper: QueueHelper,
) -> None:
    for number, error in enumerate(("this", "that")):
        publish("note", number, group="wide", width=2, on_commit=False)
        helper.transport.settle(Settlement.halt(helper.claim(), "max_attempts", error))

    assert run_cli("resume", "--error", "that", "--yes", "--json").document["groups"] == 1

    assert helper.queue.explain("wide").group.halted == 1
    assert helper.claim().group == "wide"


def test_bulk_resume_validates_filters_and_asks_for_confirmation(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    halt(helper, "a", "b")
    for arguments, expected in (
        ((), "Select groups"),
        (("--all", "--error", "boom"), "--all cannot"),
        (("a", "--error", "boom"), "--error cannot"),
        (("--all", "--per-second", "0"), "0.001"),
        (("--since", "yesterday"), "'yesterday'"),
        (("--all",), "--yes"),
    ):
        with row(arguments):
            result = run_cli("resume", *arguments)
            assert result.code
            assert expected in result.error

    type_input(monkeypatch, "yes\n")
    result = run_cli("resume", "--error", "boom", "--per-second", 50)
    for value in ("2 halted groups", "'boom'", "50 per second"):
        assert value in result.stderr
    assert states(helper, "a", "b") == ["due", "due"]

    with pytest.raises(InvalidArgument, match="per_second must be"):
        helper.queue.resume_halted([], per_second=0)


def test_errors_with_long_text_are_grouped_by_source_line(helper: QueueHelper) -> None:
    for name in ("ann", "bob"):
        helper.publish(name)
        error = f"OSError: {name}@example.com {'response body ' * 1000}"
        settlement = Settlement.halt(helper.claim(), "max_attempts", error)
        traceback = f'Traceback:\n  File "shop/mail.py", line 7, in send\n{error}\n'
        helper.transport.settle(settlement.with_details("mail", traceback))

    [kind] = helper.queue.errors().kinds

    assert (kind.origin, kind.halted) == ("OSError at shop/mail.py:7", 2)
