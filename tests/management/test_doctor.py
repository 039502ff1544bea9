"""Tests for the `doctor` subcommand."""

from __future__ import annotations

import sys
from typing import Any

import pytest

from groupqueue import get_queue
from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.operations.integrity import FAULT_KINDS
from groupqueue.core.topic_statistics import TopicStats
from groupqueue.reports.problems import find_problems
from support.servers import free_port
from tests.management.conftest import QueueHelper, dump_keys, run_cli, type_input
from tests.management.queue_states import KEYS, create_orphaned_groups
from tests.markdown import DOCS, coded, rows


def test_healthy_queue_has_no_faults(helper: QueueHelper) -> None:
    helper.publish("group", 1, 2)
    helper.claim()

    result = run_cli("doctor")
    assert (result.code, result.error) == (0, "")
    assert "checked: 1" in result.stdout
    assert "no problems" in result.stdout
    assert run_cli("doctor", "--json").document == {
        "queues": [
            {
                "queue": "default",
                "server": [],
                "notices": [],
                "faults": [],
                "groups": 1,
                "complete": True,
                "mended": [],
                "mended_total": 0,
                "trouble": "",
            }
        ]
    }


def test_faults_are_reported_without_modifying_data(helper: QueueHelper) -> None:
    create_orphaned_groups(helper, "a\x1b[2J")
    before = dump_keys(helper)

    result = run_cli("doctor")
    assert result.code == 4
    assert "default" in result.error
    assert "not-ready" in result.stdout
    assert r"group a\x1b[2J" in result.stdout
    [fault] = run_cli("doctor", "--json").document["queues"][0]["faults"]
    assert fault == {
        "subject": "group",
        "name": "a\x1b[2J",
        "word": "not-ready",
        "detail": "",
        "level": "error",
        "text": FAULT_KINDS["not-ready"].text,
        "mendable": True,
    }
    assert dump_keys(helper) == before


@pytest.mark.failure_mode(row=32)
def test_repair_restores_delivery(helper: QueueHelper) -> None:
    create_orphaned_groups(helper, "group")

    result = run_cli("doctor", "--repair", "--yes")

    assert result.code == 0
    assert "repaired: 1" in result.stdout
    assert helper.claim().group == "group"
    [report] = run_cli("doctor", "--repair", "--yes", "--json").document["queues"]
    assert (report["mended"], report["faults"]) == ([], [])


def test_unrepairable_fault_remains_after_repair(helper: QueueHelper) -> None:
    create_orphaned_groups(helper, "group")
    helper.client.set(KEYS.fifo("other"), "foreign")

    result = run_cli("doctor", "--repair", "--yes", "--json")

    [report] = result.document["queues"]
    assert result.code == 4
    assert [fault["word"] for fault in report["mended"]] == ["not-ready"]
    assert [fault["word"] for fault in report["faults"]] == ["wrong-type"]


def test_fail_level_option_determines_the_exit_code(helper: QueueHelper) -> None:
    helper.client.set(KEYS.named("strange"), 1)

    assert run_cli("doctor").code == 0
    assert "unknown-key" in run_cli("doctor").stdout
    assert run_cli("doctor", "--fail-level", "warning").code == 4
    assert run_cli("doctor", "--fail-level", "error").code == 0


def test_server_findings_affect_exit_code(helper: QueueHelper) -> None:
    helper.client.hset(KEYS.named("meta"), "schema", 99)

    result = run_cli("doctor")
    assert result.code == 4
    assert "'99'" in result.stdout
    assert "Upgrade" in result.stdout
    [finding] = run_cli("doctor", "--json").document["queues"][0]["server"]
    assert (finding["id"], finding["level"]) == ("schema", "error")


def test_halted_groups_stopped_queue_and_missing_workers_cause_warnings(
    helper: QueueHelper,
) -> None:
    for group in ("first", "second"):
        helper.halt(group)
    helper.publish("due")
    helper.client.zadd(KEYS.ready(0), {"due": 1_700_000_000_000})
    helper.queue.stop()

    result = run_cli("doctor")

    assert result.code == 0
    findings = run_cli("doctor", "--json").document["queues"][0]["server"]
    assert [finding["id"] for finding in findings] == ["halted", "stopped", "no-worker"]
    assert "halted groups: 2" in result.stdout
    assert "no problems" not in result.stdout
    assert run_cli("doctor", "--fail-level", "warning").code == 4


def test_topic_that_only_fails_is_a_notice(helper: QueueHelper) -> None:
    queue = get_queue()
    counts = {
        "crm": (20, 0),
        "rare": (19, 0),
        "flaky": (400, 1),
        "paused": (20, 0),
        "django.tasks\x1fshop.sync": (30, 0),
        "django.tasks\x1fshop.mail": (0, 5),
    }
    stats = [(name, TopicStats(failed=bad, handled=good)) for name, (bad, good) in counts.items()]
    queue.perform(calls.worker.report_metrics(queue.prefix, stats))
    queue.pause_topic("paused")
    helper.park("retrying")

    problems = find_problems(queue, queue.snapshot(), None)
    assert [(p.level, p.params["topic"]) for p in problems if p.id == "topic-failing"] == [
        ("notice", "shop.sync"),
        ("notice", "crm"),
    ]
    result = run_cli("doctor")
    assert (result.code, "'crm'" in result.stdout) == (0, True)


def test_clock_rollback_is_reported(helper: QueueHelper) -> None:
    now_us = helper.client.time()[0] * 1_000_000
    for seconds, findings in ((-3600, []), (3, []), (10**10, []), (3600, ["clock-back"])):
        helper.client.set(KEYS.named("fence"), now_us + seconds * 1_000_000)
        [report] = run_cli("doctor", "--json").document["queues"]
        assert [finding["id"] for finding in report["server"]] == findings


def test_fault_list_is_truncated(helper: QueueHelper) -> None:
    create_orphaned_groups(helper, *(f"group-{number}" for number in range(60)))

    assert "10 more" in run_cli("doctor").stdout
    assert len(run_cli("doctor", "--json").document["queues"][0]["faults"]) == 60


def test_doctor_fails_if_its_check_is_incomplete(helper: QueueHelper) -> None:
    helper.client.mset({KEYS.lock(f"group-{number}"): 1 for number in range(3000)})

    result = run_cli("doctor")

    assert result.code == 4
    assert "there may be more" in result.stdout
    assert run_cli("doctor", "--repair", "--yes").code == 0


def test_doctor_still_reports_an_error_among_many_warnings(helper: QueueHelper) -> None:
    helper.client.mset({KEYS.named(f"strange:{number}"): 1 for number in range(1500)})
    assert run_cli("doctor").code == 0
    create_orphaned_groups(helper, "group")

    result = run_cli("doctor")

    assert result.code == 4
    assert "group group" in result.stdout
    assert "1,501" in result.stdout
    assert run_cli("doctor", "--repair", "--yes").code == 0
    assert helper.claim().group == "group"


def test_skipped_check_of_the_data_is_no_all_clear(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The data isn't checked during resharding, whose own warning can be silenced.
    monkeypatch.setattr("groupqueue.management.subcommands.doctor._audit", lambda _queue: None)
    monkeypatch.setattr("groupqueue.management.subcommands.doctor._check_servers", lambda _: [])

    assert run_cli("doctor").stdout.endswith("no problems found in the part that was checked\n")


def test_aborted_check_reports_the_offending_key(helper: QueueHelper) -> None:
    helper.publish("group")
    helper.client.delete(KEYS.named("prio"))
    helper.client.set(KEYS.named("prio"), "foreign")

    result = run_cli("doctor")

    assert result.code == 4
    assert "key prio" in result.stdout
    assert "incomplete" in result.stdout


# Queue selection ------------------------------------------------------------------------------


@pytest.fixture
def two_queues(helper: QueueHelper, settings: Any) -> QueueHelper:
    """Add a second queue whose server is unreachable."""
    unreachable = {"CONNECTION": f"redis://127.0.0.1:{free_port()}/0"}
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"], "unreachable": unreachable}
    return helper


def test_unreachable_queue_does_not_hide_others(
    two_queues: QueueHelper,
) -> None:
    create_orphaned_groups(two_queues, "group")

    result = run_cli("doctor", "--json")

    default, unreachable = result.document["queues"]
    assert result.code == 3
    assert "unreachable" in result.error
    assert "default" in result.error
    assert [fault["word"] for fault in default["faults"]] == ["not-ready"]
    assert "not available" in unreachable["trouble"]
    assert "check failed" in run_cli("doctor").stdout
    assert run_cli("doctor", "--repair", "--yes").code == 3
    assert run_cli("doctor", "default").code == 0


def test_arguments_select_queues_to_check(two_queues: QueueHelper) -> None:
    for argv in [["default"], ["--queue", "default"], ["default"] * 2]:
        result = run_cli("doctor", *argv, "--json")

        assert result.code == 0, argv
        assert [report["queue"] for report in result.document["queues"]] == ["default"], argv
    assert run_cli("doctor", "nowhere").code == 2


# Confirmation ---------------------------------------------------------------------------------


def test_declining_the_prompt_skips_repair(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    create_orphaned_groups(helper, "a", "b")
    before = dump_keys(helper)
    type_input(monkeypatch, "n\n")

    result = run_cli("doctor", "--repair")

    assert (result.code, result.stdout) == (1, "")
    assert "not-ready" in result.stderr
    assert "2 in queue default" in result.stderr
    assert dump_keys(helper) == before


def test_accepting_the_prompt_runs_repair(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    create_orphaned_groups(helper, "group")
    type_input(monkeypatch, "y\n")

    assert run_cli("doctor", "--repair").code == 0
    assert helper.claim().group == "group"
    # Nothing is left to repair, so the command doesn't prompt for input again.
    assert run_cli("doctor", "--repair").code == 0


def test_repair_without_terminal_requires_yes(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "stdin", None)

    result = run_cli("doctor", "--repair")

    assert result.code == 2
    assert "--yes" in result.error
    assert run_cli("doctor").code == 0


# Leases and documentation ---------------------------------------------------------------------


def test_repair_preserves_active_lease(helper: QueueHelper) -> None:
    helper.publish("group", 1, 2)
    lease = helper.claim()
    helper.client.zrem(KEYS.ready(0), "group")
    helper.client.persist(KEYS.lock("group"))

    assert run_cli("doctor", "--repair", "--yes").code == 0

    assert helper.transport.renew([lease], 60) == []
    assert helper.transport.settle(Settlement.ack(lease)) == 1
    assert helper.client.ttl(KEYS.lock("group")) == -2


def test_all_faults_are_documented() -> None:
    listed = {
        coded(row[0])[0]: (level, not row[2].startswith("no"))
        for level in ("error", "warning")
        for row in rows(DOCS / "reference/integrity-faults.md", f"{level.title()}s")
    }

    assert listed == {word: (kind.level, kind.is_repairable) for word, kind in FAULT_KINDS.items()}
