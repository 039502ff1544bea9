"""Does the log tell what operators have done, to which group, and why?"""

from __future__ import annotations

import getpass

from groupqueue.core import calls
from groupqueue.core.operations.audit_log import Action
from tests.management.conftest import QueueHelper, run_cli


def test_the_command_line_notes_what_it_changes_and_nothing_else(helper: QueueHelper) -> None:
    helper.dead_letter("b", topic="orders.paid")
    [head] = helper.publish("a")
    for line in (
        ("pause", "a", "--why", "no supplies"),
        ("pause", "a", "--why", "it is held already"),
        ("explain", "a"),
        ("skip", "a", head, "--yes"),
        ("rate", "10/m"),
        ("redrive", "--topic", "orders.paid", "--why", "the bank is back"),
    ):
        run_cli(*line)

    found = helper.queue.actions()

    assert [(one.verb, one.target, one.detail, one.why) for one in found] == [
        ("redrive", "", "1 dead letters were put back; topic orders.paid", "the bank is back"),
        ("rate", "", "queue default: rate 10/m, formerly default", ""),
        ("skip", "a", f"skipped message {head}, the head of group a", ""),
        ("pause", "a", "paused group a", "no supplies"),
    ]
    assert {(one.who, one.via) for one in found} == {(getpass.getuser(), "command line")}
    assert found[0].at is not None
    assert found[-1].at is not None
    assert found[0].at >= found[-1].at
    shown = run_cli("log", "--group", "a", "--limit", 1)
    assert "skipped message" in shown.stdout
    assert "no supplies" not in shown.stdout


def test_a_groups_actions_are_found_among_thousands_and_the_oldest_go(helper: QueueHelper) -> None:
    odd = Action(verb="pause", target="Ä\n\x1b", who="eve", why="two\nlines", via="admin")
    helper.queue.note(odd)
    for number in range(1500):
        helper.transport.perform(calls.note(helper.queue.prefix, {"target": str(number)}))

    [found] = helper.queue.actions(group=odd.target)

    assert (found.target, found.who, found.why, found.via) == (odd.target, "eve", odd.why, "admin")
    newest = helper.queue.actions(limit=700)
    assert [one.target for one in newest] == [str(number) for number in range(1499, 799, -1)]
    with helper.client.pipeline(transaction=False) as many:
        for _ in range(4000):
            many.xadd(f"{helper.queue.prefix}:log", {"verb": "stop"})
        many.execute()
    helper.queue.note(odd)
    assert helper.client.xlen(f"{helper.queue.prefix}:log") <= 5100


def test_what_was_done_and_cannot_be_noted_is_said(helper: QueueHelper) -> None:
    helper.client.set(f"{helper.queue.prefix}:log", "another program's")

    said = run_cli("pause", "a")

    assert (said.code, said.stdout) == (0, "paused group a\n")
    assert "this was done, and is not in the log: a key holds a value" in said.stderr


async def test_coroutines_note_and_read(helper: QueueHelper) -> None:
    await helper.queue.anote(Action(verb="purge", target="a", who="eve"))

    assert [one.verb for one in await helper.queue.aactions(group="a")] == ["purge"]
    assert await helper.queue.aactions(group="b") == ()
