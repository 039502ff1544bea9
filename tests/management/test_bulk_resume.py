"""Do thousands of halted groups come back with one command, and only those that were meant?"""

from __future__ import annotations

import datetime

import pytest

from groupqueue import publish
from groupqueue.core.calls import Settlement
from groupqueue.core.operations.halted_groups import HaltFilter
from groupqueue.exceptions import InvalidArgument
from tests.management.conftest import QueueHelper, answering, run_cli
from tests.table_rows import row

HALTS = {
    "a": ("max_attempts", "OperationalError: refused"),
    "b": ("rejected", "ValueError: no"),
}


def halt(
    helper: QueueHelper, *groups: str, error: str = "boom", reason: str = "max_attempts"
) -> None:
    """Have the heads of groups given up."""
    for group in groups:
        helper.publish(group, topic=f"{group}.topic")
        helper.transport.settle(Settlement.halt(helper.claim(), reason, error))


def states(helper: QueueHelper, *groups: str) -> list[str]:
    return [helper.queue.explain(group).state for group in groups]


def test_halted_groups_are_resumed_by_error_reason_topic_and_time(helper: QueueHelper) -> None:
    for group, (reason, error) in HALTS.items():
        halt(helper, group, reason=reason, error=error)
    helper.queue.pause("paused")
    long_ago = datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC)

    for arguments, resumed in (
        (("--error", "operationalerror: refused  "), {"a"}),  # as people type
        (("--reason", "rejected"), {"b"}),
        (("--topic", "a.topic"), {"a"}),
        (("--since", "2h"), {"a", "b"}),
        (("--since", "2h", "--error", "no"), {"b"}),
        (("--all", "--per-second", 1000), {"a", "b"}),
    ):
        with row(arguments):
            said = run_cli("resume", *arguments, "--yes", "--json")

            assert said.document["groups"] == len(resumed)
            for group in ("a", "b"):
                assert (helper.queue.explain(group).state == "due") == (group in resumed)
            for _ in resumed:
                lease = helper.claim()
                reason, error = HALTS[lease.group]
                helper.transport.settle(Settlement.halt(lease, reason, error))
    assert states(helper, "paused") == ["paused"]
    assert helper.queue.halted(HaltFilter(since=long_ago, reason="other")) == []


def test_what_has_changed_since_the_count_is_left_alone(helper: QueueHelper) -> None:
    halt(helper, "a", "b", "c")
    counted = helper.queue.halted()
    for group in ("a", "b"):
        helper.queue.resume(group)
    helper.client.set(helper.queue.prefix + ":later", 1, px=2)
    while helper.client.exists(helper.queue.prefix + ":later"):  # another millisecond
        pass
    helper.transport.settle(Settlement.halt(helper.claim(), "max_attempts", "another error"))

    assert helper.queue.resume_halted(counted) == 1
    assert states(helper, "a", "b", "c") == ["halted", "due", "due"]


def test_halted_messages_of_a_wide_group_are_resumed_one_by_one(helper: QueueHelper) -> None:
    for number, error in enumerate(("this", "that")):
        publish("note", number, group="wide", width=2, on_commit=False)
        helper.transport.settle(Settlement.halt(helper.claim(), "max_attempts", error))

    assert run_cli("resume", "--error", "that", "--yes").stdout == "resumed 1 groups\n"

    assert helper.queue.explain("wide").group.halted == 1
    assert helper.claim().group == "wide"


def test_it_counts_and_asks_and_refuses_what_is_unclear(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    halt(helper, "a", "b")
    for arguments, complaint in (
        ((), "say which groups"),
        (("--all", "--error", "boom"), "--all means every halted group"),
        (("a", "--error", "boom"), "--error is for many groups"),
        (("--all", "--per-second", "0"), "'0' is not a number from 0.001"),
        (("--since", "yesterday"), "neither a time"),
        (("--all",), "resume does not ask when its input is no terminal: add --yes"),
    ):
        with row(arguments):
            said = run_cli("resume", *arguments)
            assert said.code
            assert complaint in said.error

    answering(monkeypatch, "yes\n")
    said = run_cli("resume", "--error", "boom", "--per-second", 50)
    assert said.stderr == "Resume 2 halted groups (error 'boom'), 50 a second? [y/N] "
    assert states(helper, "a", "b") == ["due", "due"]

    with pytest.raises(InvalidArgument, match="per_second must be"):
        helper.queue.resume_halted([], per_second=0)
