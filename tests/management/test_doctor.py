"""Does `doctor` say how a queue and its server are, and mend what it was asked to?"""

from __future__ import annotations

import sys
from typing import Any

import pytest

from groupqueue.core.calls import Settlement
from groupqueue.core.keys import ShardKeys
from groupqueue.core.operations.integrity import FAULT_KINDS
from tests.management.conftest import QueueHelper, everything, run_cli
from tests.management.test_terminal import answering
from tests.markdown import DOCS, coded, rows
from tests.servers import free_port

KEYS = ShardKeys("gq:{default:0}")


def break_order(helper: QueueHelper, *groups: str) -> None:
    """Let groups stand in no tier."""
    for group in groups:
        helper.publish(group)
        helper.client.zrem(KEYS.ready(0), group)


def test_a_queue_in_order_is_well(helper: QueueHelper) -> None:
    helper.publish("group", 1, 2)
    helper.claim()

    said = run_cli("doctor")
    assert (said.code, said.error) == (0, "")
    assert said.stdout == "queue default\ngroups with messages looked at: 1\nall is well\n"
    assert run_cli("doctor", "--json").document == {
        "queues": [
            {
                "queue": "default",
                "server": [],
                "faults": [],
                "groups": 1,
                "complete": True,
                "mended": [],
                "mended_total": 0,
                "trouble": "",
            }
        ]
    }


def test_what_is_wrong_is_named_and_nothing_is_changed(helper: QueueHelper) -> None:
    break_order(helper, "a\x1b[2J")
    before = everything(helper)

    said = run_cli("doctor")
    assert (said.code, said.error) == (4, "something is wrong with default")
    assert "not-ready" in said.stdout
    assert r"group a\x1b[2J" in said.stdout
    [fault] = run_cli("doctor", "--json").document["queues"][0]["faults"]
    assert fault == {
        "subject": "group",
        "name": "a\x1b[2J",
        "word": "not-ready",
        "detail": "",
        "level": "error",
        "text": "has messages and stands in no tier: no worker is given them",
        "mendable": True,
    }
    assert everything(helper) == before


def test_failure_32_repair_mends_and_the_group_goes_on(helper: QueueHelper) -> None:
    break_order(helper, "group")

    said = run_cli("doctor", "--repair", "--yes")

    assert said.code == 0
    assert "mended, 1 in all" in said.stdout
    assert helper.claim().group == "group"
    [examined] = run_cli("doctor", "--repair", "--yes", "--json").document["queues"]
    assert (examined["mended"], examined["faults"]) == ([], [])


def test_what_cannot_be_mended_is_still_wrong_after_repair(helper: QueueHelper) -> None:
    break_order(helper, "group")
    helper.client.set(KEYS.fifo("other"), "foreign")

    said = run_cli("doctor", "--repair", "--yes", "--json")

    [examined] = said.document["queues"]
    assert said.code == 4
    assert [fault["word"] for fault in examined["mended"]] == ["not-ready"]
    assert [fault["word"] for fault in examined["faults"]] == ["wrong-type"]


def test_warnings_alone_are_no_failure_unless_they_are_asked_for(helper: QueueHelper) -> None:
    helper.client.set(KEYS.named("strange"), 1)

    assert run_cli("doctor").code == 0
    assert "unknown-key" in run_cli("doctor").stdout
    assert run_cli("doctor", "--fail-level", "warning").code == 4
    assert run_cli("doctor", "--fail-level", "error").code == 0


def test_a_servers_findings_count_as_well(helper: QueueHelper) -> None:
    helper.client.hset(KEYS.named("meta"), "schema", 99)

    said = run_cli("doctor")
    assert said.code == 4
    assert "error: the queue's data has layout '99'" in said.stdout
    assert "Upgrade groupqueue here" in said.stdout
    [finding] = run_cli("doctor", "--json").document["queues"][0]["server"]
    assert (finding["id"], finding["level"]) == ("schema", "error")


def test_a_queue_that_stands_still_is_not_well(helper: QueueHelper) -> None:
    for group in ("first", "second"):
        helper.halt(group)
    helper.publish("due")
    helper.client.zadd(KEYS.ready(0), {"due": 1_700_000_000_000})
    helper.queue.stop()

    said = run_cli("doctor")

    assert said.code == 0
    assert "2 halted groups wait for an operator" in said.stdout
    assert "the queue is stopped since" in said.stdout
    assert "no worker is alive" in said.stdout
    assert "all is well" not in said.stdout
    assert run_cli("doctor", "--fail-level", "warning").code == 4


def test_many_faults_are_shown_in_part(helper: QueueHelper) -> None:
    break_order(helper, *(f"group-{number}" for number in range(60)))

    assert "and 10 more, which --json lists" in run_cli("doctor").stdout
    assert len(run_cli("doctor", "--json").document["queues"][0]["faults"]) == 60


def test_an_audit_that_ends_early_is_no_good_news(helper: QueueHelper) -> None:
    helper.client.mset({KEYS.lock(f"group-{number}"): 1 for number in range(3000)})

    said = run_cli("doctor")

    assert said.code == 4
    assert "there may be more" in said.stdout
    assert run_cli("doctor", "--repair", "--yes").code == 0


def test_any_number_of_warnings_hides_no_error(helper: QueueHelper) -> None:
    helper.client.mset({KEYS.named(f"strange:{number}"): 1 for number in range(1500)})
    assert run_cli("doctor").code == 0
    break_order(helper, "group")

    said = run_cli("doctor")

    assert said.code == 4
    assert "group group" in said.stdout
    assert "1,501 in all" in said.stdout
    assert run_cli("doctor", "--repair", "--yes").code == 0
    assert helper.claim().group == "group"


def test_keys_that_stop_an_audit_are_named(helper: QueueHelper) -> None:
    helper.publish("group")
    helper.client.delete(KEYS.named("prio"))
    helper.client.set(KEYS.named("prio"), "foreign")

    said = run_cli("doctor")

    assert said.code == 4
    assert "key prio" in said.stdout
    assert "not all could be looked at" in said.stdout


# Which queues ---------------------------------------------------------------------------------


@pytest.fixture
def two_queues(helper: QueueHelper, settings: Any) -> QueueHelper:
    """Beside the default queue one whose server does not answer."""
    away = {"CONNECTION": f"redis://127.0.0.1:{free_port()}/0"}
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"], "away": away}
    return helper


def test_all_queues_are_examined_and_one_that_is_away_hides_no_other(
    two_queues: QueueHelper,
) -> None:
    break_order(two_queues, "group")

    said = run_cli("doctor", "--json")

    default, away = said.document["queues"]
    assert said.code == 3
    assert "away" in said.error
    assert "default" in said.error
    assert [fault["word"] for fault in default["faults"]] == ["not-ready"]
    assert "not available" in away["trouble"]
    assert "could not be examined" in run_cli("doctor").stdout
    assert run_cli("doctor", "--repair", "--yes").code == 3
    assert run_cli("doctor", "default").code == 0


def test_queues_can_be_named(two_queues: QueueHelper) -> None:
    for named in [["default"], ["--queue", "default"], ["default"] * 2]:
        said = run_cli("doctor", *named, "--json")

        assert said.code == 0, named
        assert [examined["queue"] for examined in said.document["queues"]] == ["default"], named
    assert run_cli("doctor", "nowhere").code == 2


# Questions ------------------------------------------------------------------------------------


def test_repair_says_how_much_it_mends_and_takes_no_for_an_answer(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    break_order(helper, "a", "b")
    before = everything(helper)
    answering(monkeypatch, "n\n")

    said = run_cli("doctor", "--repair")

    assert (said.code, said.error, said.stdout) == (1, "nothing was changed", "")
    assert "not-ready" in said.stderr
    assert said.stderr.endswith("Mend what is wrong (2 in queue default)? [y/N] ")
    assert everything(helper) == before


def test_repair_mends_after_a_yes_and_asks_no_more(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    break_order(helper, "group")
    answering(monkeypatch, "y\n")

    assert run_cli("doctor", "--repair").code == 0
    assert helper.claim().group == "group"
    # There is nothing left to mend, and no answer left to read.
    assert run_cli("doctor", "--repair").code == 0


def test_repair_without_a_terminal_needs_a_yes_beforehand(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "stdin", None)

    said = run_cli("doctor", "--repair")

    assert said.code == 2
    assert "--yes" in said.error
    assert run_cli("doctor").code == 0


# What is kept, and on paper ----------------------------------------------------------------------


def test_a_repaired_queue_keeps_what_a_holder_does(helper: QueueHelper) -> None:
    helper.publish("group", 1, 2)
    lease = helper.claim()
    helper.client.zrem(KEYS.ready(0), "group")
    helper.client.persist(KEYS.lock("group"))

    assert run_cli("doctor", "--repair", "--yes").code == 0

    assert helper.transport.renew([lease], 60) == []
    assert helper.transport.settle(Settlement.ack(lease)) == 1
    assert helper.client.ttl(KEYS.lock("group")) == -2


def test_the_documentation_lists_every_fault_with_its_level() -> None:
    listed = {
        coded(row[0])[0]: (row[1], not row[3].startswith("no"))
        for row in rows(DOCS / "reference/integrity-faults.md", "Faults")
    }

    assert listed == {word: (kind.level, kind.is_mendable) for word, kind in FAULT_KINDS.items()}
    assert list(listed) == list(FAULT_KINDS)
