"""Do thousands of halted groups come back with one command, and only those that were meant?"""

from __future__ import annotations

import datetime

import pytest

from groupqueue import publish
from groupqueue.core.calls import Settlement
from groupqueue.core.operations.halted_groups import HaltFilter
from groupqueue.exceptions import InvalidArgument
from tests.management.conftest import Bench, answering, operate
from tests.table_rows import row

HALTS = {
    "a": ("max_attempts", "OperationalError: refused"),
    "b": ("rejected", "ValueError: no"),
}


def halt(bench: Bench, *groups: str, error: str = "boom", reason: str = "max_attempts") -> None:
    """Have the heads of groups given up."""
    for group in groups:
        bench.publish(group, topic=f"{group}.topic")
        bench.transport.settle(Settlement.halt(bench.claim(), reason, error))


def states(bench: Bench, *groups: str) -> list[str]:
    return [bench.queue.explain(group).state for group in groups]


def test_halted_groups_are_resumed_by_error_reason_topic_and_time(bench: Bench) -> None:
    for group, (reason, error) in HALTS.items():
        halt(bench, group, reason=reason, error=error)
    bench.queue.pause("paused")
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
            said = operate("resume", *arguments, "--yes", "--json")

            assert said.document["groups"] == len(resumed)
            for group in ("a", "b"):
                assert (bench.queue.explain(group).state == "due") == (group in resumed)
            for _ in resumed:
                lease = bench.claim()
                reason, error = HALTS[lease.group]
                bench.transport.settle(Settlement.halt(lease, reason, error))
    assert states(bench, "paused") == ["paused"]
    assert bench.queue.halted(HaltFilter(since=long_ago, reason="other")) == []


def test_what_has_changed_since_the_count_is_left_alone(bench: Bench) -> None:
    halt(bench, "a", "b", "c")
    counted = bench.queue.halted()
    for group in ("a", "b"):
        bench.queue.resume(group)
    bench.client.set(bench.queue.prefix + ":later", 1, px=2)
    while bench.client.exists(bench.queue.prefix + ":later"):  # another millisecond
        pass
    bench.transport.settle(Settlement.halt(bench.claim(), "max_attempts", "another error"))

    assert bench.queue.resume_halted(counted) == 1
    assert states(bench, "a", "b", "c") == ["halted", "due", "due"]


def test_halted_messages_of_a_wide_group_are_resumed_one_by_one(bench: Bench) -> None:
    for number, error in enumerate(("this", "that")):
        publish("note", number, group="wide", width=2, on_commit=False)
        bench.transport.settle(Settlement.halt(bench.claim(), "max_attempts", error))

    assert operate("resume", "--error", "that", "--yes").out == "resumed 1 groups\n"

    assert bench.queue.explain("wide").group.halted == 1
    assert bench.claim().group == "wide"


def test_it_counts_and_asks_and_refuses_what_is_unclear(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    halt(bench, "a", "b")
    for arguments, complaint in (
        ((), "say which groups"),
        (("--all", "--error", "boom"), "--all means every halted group"),
        (("a", "--error", "boom"), "--error is for many groups"),
        (("--all", "--per-second", "0"), "'0' is not a number from 0.001"),
        (("--since", "yesterday"), "neither a time"),
        (("--all",), "resume does not ask when its input is no terminal: add --yes"),
    ):
        with row(arguments):
            said = operate("resume", *arguments)
            assert said.code
            assert complaint in said.trouble

    answering(monkeypatch, "yes\n")
    said = operate("resume", "--error", "boom", "--per-second", 50)
    assert said.asked == "Resume 2 halted groups (error 'boom'), 50 a second? [y/N] "
    assert states(bench, "a", "b") == ["due", "due"]

    with pytest.raises(InvalidArgument, match="per_second must be"):
        bench.queue.resume_halted([], per_second=0)
