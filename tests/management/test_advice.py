"""Tests for what the commands tell a user about a blocked group, and about their own effects."""

from __future__ import annotations

import re
import shlex
import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from groupqueue import handler, publish, registry
from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.inspection import message_counts
from groupqueue.core.inspection.stored_messages import get_expiry_ms
from groupqueue.management.subcommands import stats
from groupqueue.reports.message_details import base as details
from groupqueue.reports.problems.rules import failures
from groupqueue.testing import run_until_empty
from tests.management.conftest import QueueHelper, run_cli, type_input

COMMAND_LINE = re.compile(r"(?m)^  python \S+ group_queues (.+)$")


@pytest.fixture(autouse=True)
def _empty_registry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry, "_handlers", {})


def halt_order(helper: QueueHelper, group: str = "order") -> list[str]:
    """Halt a group at its first message, and return the ids of its three messages."""
    ids = [publish(topic, 1, group=group) for topic in ("charge", "ship", "thank")]
    helper.transport.settle(Settlement.halt(helper.claim(), "max_attempts", "RuntimeError: boom"))
    return ids


def get_commands(group: str) -> list[list[str]]:
    return list(map(shlex.split, COMMAND_LINE.findall(run_cli("explain", "--", group).stdout)))


def get_counts() -> dict[str, int]:
    first_line = run_cli("stats").stdout.splitlines()[0]
    return {word: int(count) for count, word in re.findall(r"(\d+) (\w+)", first_line)}


def read_prompt(monkeypatch: pytest.MonkeyPatch, *arguments: str) -> str:
    type_input(monkeypatch, "n\n")
    result = run_cli(*arguments)
    assert result.code == 1
    return result.stderr


# explain and doctor ----------------------------------------------------------------------


def test_explain_names_the_cause_and_the_waiting_messages(helper: QueueHelper) -> None:
    charge, ship, thank = halt_order(helper)

    text = run_cli("explain", "order").stdout

    assert re.match(r"Group order is halted: .*no attempts left.*\n.*RuntimeError: boom", text)
    assert re.findall(r"(?m)^(\w+) +(\w+) +([0-9a-f]{32})", text) == [
        ("charge", "halted", charge),
        ("ship", "waiting", ship),
        ("thank", "waiting", thank),
    ]
    assert "lets ship run" in text


def test_explain_counts_the_messages_that_it_does_not_list(helper: QueueHelper) -> None:
    ids = helper.publish("long", *range(13))

    text = run_cli("explain", "long").stdout

    assert re.findall(r"[0-9a-f]{32}", text) == ids[:10]
    assert "and 3 more" in text


@pytest.mark.parametrize("group", ["order", "-it's $HOME"])
def test_explain_and_doctor_give_the_same_retry(helper: QueueHelper, group: str) -> None:
    halt_order(helper, group)

    retry, _skip = get_commands(group)
    advised = re.findall(r"`python \S+ group_queues (.+?)`", run_cli("doctor").stdout)

    assert retry in map(shlex.split, advised)
    assert run_cli(*retry).code == 0
    assert helper.queue.explain(group).state == "due"


def test_advised_skip_lets_the_next_message_run(helper: QueueHelper) -> None:
    _charge, ship, _thank = halt_order(helper)

    _retry, skip = get_commands("order")
    result = run_cli(*skip, "--yes")

    assert f"starting with ship ({ship})" in result.stdout
    assert helper.claim().id == ship


@pytest.mark.parametrize("state", ["halted", "paused"])
def test_advice_on_an_expired_step_runs_no_later_step(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch, state: str
) -> None:
    publish("charge", 1, group="order", expires_in=3600)
    publish("ship", 1, group="order")
    if state == "halted":
        helper.transport.settle(Settlement.halt(helper.claim(), "max_attempts", "KeyError"))
    else:
        helper.queue.pause("order")
    assert "expired" not in run_cli("explain", "order").stdout + run_cli("doctor").stdout
    monkeypatch.setattr(details, "time", SimpleNamespace(time=lambda: time.time() + 7200))
    monkeypatch.setattr(failures, "get_expiry_ms", lambda view: get_expiry_ms(view) - 7_200_000)

    purge, last_resort = get_commands("order")

    assert "has expired" in run_cli("explain", "order").stdout
    assert "retry" not in run_cli("explain", "order").stdout.splitlines()[0]
    assert "group_queues retry" not in run_cli("doctor").stdout
    assert last_resort[0] == {"halted": "skip", "paused": "resume"}[state]
    assert run_cli(*purge, "--yes").code == 0
    assert not helper.queue.peek("order").messages


def test_step_is_not_called_expired_while_it_runs(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    publish("charge", 1, group="order", expires_in=3600)
    publish("ship", 1, group="order")
    lease = helper.claim()
    helper.queue.pause("order")
    monkeypatch.setattr(details, "time", SimpleNamespace(time=lambda: time.time() + 7200))

    assert "expired" not in run_cli("explain", "order").stdout
    assert get_commands("order") == [["resume", "order"]]

    helper.transport.settle(Settlement.release(lease))
    assert [command[0] for command in get_commands("order")] == ["purge", "resume"]


@pytest.mark.parametrize("expires_in", [None, 3600])
def test_reason_only_advises_a_retry_that_cannot_drop_the_step(
    helper: QueueHelper, expires_in: int | None
) -> None:
    publish("charge", 1, group="order", expires_in=expires_in)
    ship = publish("ship", 1, group="order")
    helper.transport.settle(Settlement.halt(helper.claim(), "max_attempts", "KeyError"))

    for arguments in (("explain", "order", "--json"), ("message", ship)):
        text = run_cli(*arguments).stdout
        assert "failed permanently" in text
        assert ("retry or skip it" in text) == (expires_in is None)


@pytest.mark.parametrize("options", [{"group": None}, {"group": "limited", "width": 2}], ids=str)
def test_expired_message_without_later_steps_is_not_purged(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch, options: Any
) -> None:
    message_id = publish("charge", 1, expires_in=3600, **options)
    helper.transport.settle(Settlement.halt(helper.claim(), "max_attempts", "KeyError"))
    monkeypatch.setattr(details, "time", SimpleNamespace(time=lambda: time.time() + 7200))
    group = options["group"] or message_id

    assert "has expired" in run_cli("explain", group).stdout
    assert [command[0] for command in get_commands(group)] == ["retry", "skip"]


def test_advised_redrives_leave_only_skipped_messages(helper: QueueHelper) -> None:
    handler("pay", max_attempts=1, on_exhausted="dead_letter_group")(lambda delivery: 1 / 0)
    for topic in ("pay", "ship"):
        publish(topic, 1, group="failed")
    run_until_empty(raise_errors=False)
    skipped, *_ = halt_order(helper)
    helper.queue.skip("order", skipped)

    for reason in re.findall(r"--reason\s+(\w+)", run_cli("doctor").stdout):
        assert run_cli("redrive", "--reason", reason).code == 0

    assert [message.topic for message in helper.queue.peek("failed").messages] == ["pay", "ship"]
    assert [letter.message.id for letter in helper.queue.dead_letters().letters] == [skipped]


def pause_group(helper: QueueHelper) -> None:
    helper.publish("group")
    helper.queue.pause("group")


def pause_topic(helper: QueueHelper) -> None:
    handler("note")(lambda delivery: None)
    helper.publish("group")
    helper.queue.pause_topic("note")
    run_until_empty()


def stop_queue(helper: QueueHelper) -> None:
    helper.publish("group")
    helper.queue.stop()


def halt_concurrent_group(helper: QueueHelper) -> None:
    publish("note", 1, group="group", width=2)
    helper.transport.settle(Settlement.halt(helper.claim(), "max_attempts", "RuntimeError: boom"))


def halt_and_pause_concurrent_group(helper: QueueHelper) -> None:
    halt_concurrent_group(helper)
    helper.queue.pause("group")


def park_concurrent_group(helper: QueueHelper) -> None:
    publish("note", 1, group="group", width=2)
    helper.transport.nack(helper.claim(), 3600, error="RuntimeError: boom")


@pytest.mark.parametrize(
    ("block", "subcommand", "counted_as"),
    [
        (pause_group, "resume", "blocked"),
        (pause_topic, "resume-topic", "blocked"),
        (stop_queue, "start", "waiting"),
        (halt_concurrent_group, "retry", "blocked"),
        (halt_and_pause_concurrent_group, "resume", "blocked"),
        (park_concurrent_group, "retry", "retrying"),
        (lambda helper: helper.park("group"), "retry", "retrying"),
        (
            lambda _: publish("note", 1, group="group", delay=600, hold=True),
            "reschedule",
            "waiting",
        ),
    ],
)
def test_first_advised_command_unblocks_the_group(
    helper: QueueHelper, block: Callable[[QueueHelper], None], subcommand: str, counted_as: str
) -> None:
    block(helper)
    assert {word: count for word, count in get_counts().items() if count} == {counted_as: 1}

    command, *_ = get_commands("group")

    assert (command[0], run_cli(*command).code) == (subcommand, 0)
    assert helper.claim().group == "group"


def test_explain_shows_the_error_of_a_concurrent_group(helper: QueueHelper) -> None:
    halt_concurrent_group(helper)

    assert "RuntimeError: boom" in run_cli("explain", "group").stdout


def test_explain_only_suggests_a_worker_if_there_is_none(helper: QueueHelper) -> None:
    helper.publish("group")
    assert run_cli("explain", "group").stdout.endswith(" run_group_workers\n")

    beat = calls.worker.heartbeat(helper.queue.prefix, "worker-1", {"pid": 3}, retention_ms=60_000)
    helper.transport.perform(beat)

    assert "run_group_workers" not in run_cli("explain", "group").stdout


# stats -----------------------------------------------------------------------------------


def test_stats_counts_each_message_once(helper: QueueHelper) -> None:
    halt_order(helper)
    helper.park("retrying")
    helper.publish("retrying", 2, 3)
    helper.park("running again")
    helper.queue.retry("running again")
    helper.claim()
    helper.publish("running again")
    helper.queue.pause("running again")

    assert get_counts() == {"running": 1, "waiting": 2, "retrying": 1, "blocked": 4}


def test_stats_estimates_beyond_the_listed_groups(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (stats, message_counts):
        monkeypatch.setattr(module, "GROUPS_PER_LIST", 2)
    monkeypatch.setattr(message_counts, "MAX_HELD", 2)
    for number in range(3):
        helper.park(f"parked-{number}")
    assert "estimated" not in run_cli("stats").stdout
    for number in range(4):
        helper.halt(f"halted-{number}")

    assert get_counts() == {"running": 0, "waiting": 0, "retrying": 3, "blocked": 4}
    assert "estimated" in run_cli("stats").stdout


# Prompts ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("subcommand", "position"), [(["skip", "order"], 0), (["cancel"], 0), (["cancel"], 1)]
)
def test_prompt_and_output_name_the_next_message(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch, subcommand: list[str], position: int
) -> None:
    ids = halt_order(helper)
    following = f"starting with ship ({ids[1]})"
    if position:
        following = f"halted at charge ({ids[0]}). If that changes, thank ({ids[2]})"

    assert following in read_prompt(monkeypatch, *subcommand, ids[position])
    assert following in run_cli(*subcommand, ids[position], "--yes").stdout
    assert following not in run_cli(*subcommand, ids[position], "--yes").stdout


def test_prompt_names_no_next_message_in_a_concurrent_group(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    ids = [publish("note", number, group="group", width=2) for number in range(3)]

    assert "starting with" not in read_prompt(monkeypatch, "cancel", ids[1])


def test_prompt_says_that_a_paused_group_stays_paused(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, _second = helper.publish("group", 1, 2)
    helper.queue.pause("group")

    assert "because the group is paused" in read_prompt(monkeypatch, "cancel", first)


def test_prompt_promises_nothing_for_a_delayed_message(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    message_id = publish("note", 1, group="group", delay=600)

    assert "Later messages" not in read_prompt(monkeypatch, "cancel", message_id)


@pytest.mark.parametrize("arguments", [("purge", "order"), ("purge", "--all")])
def test_purge_says_that_a_halted_group_continues(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch, arguments: tuple[str, str]
) -> None:
    halt_order(helper)

    assert re.search("will (still )?run", read_prompt(monkeypatch, *arguments))
    assert "will run" in run_cli(*arguments, "--yes").stdout
    [later] = helper.publish("order")
    assert helper.claim().id == later


def test_cancel_topic_says_that_groups_continue(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    halt_order(helper)

    assert "will run without them" in read_prompt(monkeypatch, "cancel-topic", "charge")


# Outcomes --------------------------------------------------------------------------------


def test_outcomes_have_the_words_of_the_admin_except_in_json(helper: QueueHelper, settings) -> None:
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | {"HISTORY": {"count": 10}}}
    handler("note")(lambda delivery: None)
    message_id = publish("note", 1, group="group")
    run_until_empty()

    for arguments in (["runs"], ["history", "group"], ["message", message_id], ["topic", "note"]):
        text = run_cli(*arguments).stdout.lower()
        assert ("succeeded" in text, "handled" in text) == (True, False), arguments
    assert "succeeded 1" in run_cli("stats").stdout
    [run] = run_cli("runs", "--outcome", "handled", "--json").document["runs"]
    assert run["outcome"] == "handled"


def test_find_suggests_searching_the_runs_of_the_same_queue(
    helper: QueueHelper, settings: Any
) -> None:
    settings.GROUPQUEUE = settings.GROUPQUEUE | {"mail": settings.GROUPQUEUE["default"]}

    result = run_cli("find", "ada", "--payloads", "--queue=mail")

    assert "group_queues runs TEXT --queue=mail" in result.stdout
