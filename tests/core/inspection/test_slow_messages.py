"""Tests for reporting snoozed groups and long-running handlers."""

from __future__ import annotations

import re

import pytest

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.inspection.snapshot import encode_running
from groupqueue.core.operations.resharding import Resharding
from groupqueue.core.shard_router import Shards
from tests.management.conftest import QueueHelper, run_cli

pytestmark = pytest.mark.slow


def snooze(helper: QueueHelper, *, hours_ago: int = 0, delay: int = 0) -> None:
    lease = helper.claim()
    helper.transport.settle(Settlement.snooze(lease, delay))
    member = lease.id + lease.group
    helper.client.zincrby(f"{helper.queue.prefix}:snoozed", -hours_ago * 3_600_000, member)


def beat(helper: QueueHelper, *running: tuple[str, str, float]) -> calls.worker.Heartbeat:
    fields = {"running": encode_running(running)}
    call = calls.worker.heartbeat(helper.queue.prefix, "worker-1", fields, retention_ms=60_000)
    return helper.transport.perform(call)


def test_snooze_duration_is_measured_from_the_first_snooze(helper: QueueHelper) -> None:
    helper.publish("sleepy", 1, 2)
    snooze(helper)
    assert run_cli("stats", "--json").document["snoozed"]["groups"] == 1
    assert "snoozing" not in run_cli("doctor").stdout
    assert not beat(helper).snoozes

    snooze(helper, hours_ago=3)
    snooze(helper)
    for command in ("stats", "doctor"):
        assert re.search(r"sleepy.*\b3 h", run_cli(command).stdout)
    assert [bool(beat(helper).snoozes) for _ in range(2)] == [True, False]
    assert not helper.queue.check_integrity().faults

    helper.transport.ack(helper.claim())
    assert helper.queue.snapshot().snoozed is None
    beat(helper)
    assert not helper.client.exists(f"{helper.queue.prefix}:snoozed")


def test_failed_and_paused_groups_are_not_reported_as_snoozed(helper: QueueHelper) -> None:
    helper.publish("failed")
    snooze(helper)
    helper.transport.nack(helper.claim(), "1h")
    helper.publish("paused")
    snooze(helper)
    helper.queue.pause("paused")

    assert helper.queue.snapshot().snoozed is None


def test_snooze_state_survives_resharding(helper: QueueHelper, settings) -> None:
    for hours in range(8):
        helper.publish(f"g{hours}", 1, 2)
        snooze(helper, hours_ago=hours, delay=3600)

    shards = Shards("default", prefix=helper.queue.prefix.partition(":{")[0])
    calls.run_flow(Resharding(shards, 3, print).flow(), helper.transport.perform, print)
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | {"SHARDS": 3}}

    snoozed = helper.queue.snapshot().snoozed
    assert (snoozed.groups, snoozed.longest_group) == (8, "g7")
    assert snoozed.longest_seconds // 3600 == 7


def test_doctor_reports_long_running_handlers(helper: QueueHelper) -> None:
    beat(helper, ("export", "stuck-group", 660), ("export", "busy-group", 500))

    text = run_cli("doctor").stdout

    assert "11 min 0 s in group 'stuck-group'" in text
    assert "busy-group" not in text


def test_doctor_reports_a_long_running_batch_once(helper: QueueHelper) -> None:
    beat(helper, *[("export", f"group-{number % 3}", 660) for number in range(9)], ("a", "b", 650))

    [report] = run_cli("doctor", "--json").document["queues"]

    assert [item["text"] for item in report["server"] if item["id"] == "long-running"] == [
        "handler 'export' has been running for 11 min 0 s in group 'group-0'",
        "handler 'a' has been running for 10 min 50 s in group 'b'",
    ]
