"""Tests for the options of run_group_workers."""

from __future__ import annotations

import os
import re

import pytest
from django.core.management import CommandError, call_command

from groupqueue import Outgoing, publish_many
from groupqueue.conf import get_config
from groupqueue.core.calls.worker import Preference
from groupqueue.worker.options import ClaimShares, WorkerOptions
from support.servers import Server
from tests.worker.harness import WorkerHarness
from tests.worker.local_worker import LocalWorker


def test_burst_worker_exits_when_nothing_is_due(harness: WorkerHarness) -> None:
    harness.configure(BACKOFF=(3600, 3600))
    harness.publish("fail", "parked")
    harness.publish_numbered("note", ["g1", "g2", "g3"], 5)
    worker = harness.start_worker("--burst", "--processes", 2, "--concurrency", 2)

    assert worker.wait() == 0
    assert len(harness.traces.all("ended")) == 15
    assert harness.backlog() == 1
    assert {trace.reason for trace in harness.traces.all("worker_stopping")} == {"burst"}


def test_burst_worker_handles_messages_published_by_handlers(
    harness: WorkerHarness,
) -> None:
    other = f"{harness.queue}.other"
    harness.add_queue(other)
    harness.publish("relay", n=1, to=other)
    harness.publish("relay", queue=other, n=2, to=harness.queue)

    assert harness.start_worker("--burst", queues=[harness.queue, other]).wait() == 0

    assert {trace.n for trace in harness.traces.all("ended", topic="note")} == {1, 2}


@pytest.mark.parametrize(
    ("number", "options"), [(7, ["--processes", 2, "--concurrency", 2]), (4, ["--batch", 3])]
)
def test_max_messages_is_exact_across_processes(
    harness: WorkerHarness, number: int, options: list[object]
) -> None:
    harness.publish_numbered("note", ["g1", "g2", "g3"], 5)
    worker = harness.start_worker("--max-messages", number, *options)

    assert worker.wait() == 0
    assert len(harness.traces.all("ended")) == number
    assert harness.backlog() == 15 - number
    assert f"{number} processed, 0 failed" in worker.printed
    assert {trace.reason for trace in harness.traces.all("worker_stopping")} == {"max_messages"}


def test_messages_claimed_by_a_crashed_process_count_towards_max_messages(
    harness: WorkerHarness,
) -> None:
    harness.publish("crash.once", "deadly", priority=4)
    harness.publish_numbered("note", ["g"], 5)
    worker = harness.start_worker("--max-messages", 3)

    assert worker.wait() == 0
    assert len(harness.traces.all("started")) == 3
    assert "2 processed, 0 failed, 1 restart in" in worker.printed
    assert "exclude 1 process" in worker.printed


def test_crashed_process_is_not_restarted_once_max_messages_is_reached(
    harness: WorkerHarness,
) -> None:
    harness.publish("crash.once")
    worker = harness.start_worker("--max-messages", 1)

    assert worker.wait() == 0
    assert len(harness.traces.all("started")) == 1
    worker.wait_for_logged("not restarting")


@pytest.mark.long
def test_worker_waits_for_running_handlers_when_max_seconds_is_reached(
    harness: WorkerHarness,
) -> None:
    harness.publish("gate")
    harness.publish("note", n=1)
    worker = harness.start_worker("--max-seconds", 2)
    harness.wait_for_started()
    [stopping] = harness.traces.wait_for("worker_stopping")

    harness.open_gate()

    assert worker.wait() == 0
    assert stopping.reason == "max_seconds"
    assert [trace.topic for trace in harness.traces.all("ended")] == ["gate"]


# Priorities -------------------------------------------------------------------------------


def test_options_override_settings(
    harness: WorkerHarness,
) -> None:
    harness.configure(VISIBILITY_TIMEOUT=3600, PRIORITY_SHARE=0)
    for name, priority in (("lowest", 0), ("low", 1), ("mid", 2), ("high", 4)):
        for number in (1, 2):
            harness.publish("note", f"{name}{number}", priority=priority)
    options = ("--min-priority", 1, "--priority-share", 0.5, "--visibility", 2.5)
    worker = harness.start_worker("--burst", *options)

    assert worker.wait() == 0
    handled = [trace.group for trace in harness.traces.all("ended")]
    assert handled == ["high1", "low1", "high2", "low2", "mid1", "mid2"]
    assert {tier.tier: tier.messages for tier in harness.snapshot().tiers if tier.messages} == {
        0: 2
    }
    assert "visibility timeout 2.5 s" in worker.printed


def test_first_claim_takes_highest_priority(
    harness: WorkerHarness,
) -> None:
    low = [Outgoing("note", {}, group=f"low{number}", delay=3600) for number in range(1100)]
    urgent = Outgoing("note", {}, group="urgent", delay=3600, priority=4)
    publish_many([*low, urgent], queue=harness.queue, on_commit=False)
    scheduled = harness.keys.named("scheduled")
    harness.client.zadd(scheduled, dict.fromkeys(harness.client.zrange(scheduled, 0, -1), 1))

    assert harness.start_worker("--max-messages", 1).wait() == 0
    assert [trace.group for trace in harness.traces.all("ended")] == ["urgent"]


def test_priority_share_is_maintained_across_fetches() -> None:
    shares = ClaimShares(WorkerOptions(queues=(), priority_share=0.3), get_config())
    ratio = WorkerOptions(queues=(), high_ratio=1.0, priority_threshold=2, min_priority=1)
    preferred = []
    for _ in range(10):
        preference = shares.preference(1)
        shares.charge(preference, 1)
        preferred.append(preference.preferred)

    assert preferred == [1, 0, 0, 0, 1, 0, 0, 1, 0, 0]
    assert shares.preference(10) == Preference(0, 3, -1)
    assert ClaimShares(ratio, get_config()).preference(4) == Preference(1, 4, 2)


@pytest.mark.usefixtures("default_client")
def test_leases_that_are_given_back_do_not_use_up_their_share() -> None:
    high = [Outgoing("batch", {}, group=f"high{number}", priority=4) for number in range(50)]
    publish_many([Outgoing("other", {}, group=f"low{n}", priority=0) for n in range(9)] + high)
    worker = LocalWorker()
    client, first_tiers = worker.create_client(), []

    for _ in range(3):  # A batch takes the high-priority groups, and the others wait too long.
        for groups in (1, 9):
            client.finish_fetch(client.start_fetch(groups, groups))
        claimed = worker.table.take_claimed()
        first_tiers.append(claimed[0].lease.priority)
        worker.table.give_back(held for held in claimed if not held.lease.priority)
        client.finish_fetch(client.start_fetch(0))

    assert first_tiers[:2] == [4, 0]


# Output -----------------------------------------------------------------------------------


def test_worker_prints_banner_and_summary(harness: WorkerHarness, default_server: Server) -> None:
    harness.publish_numbered("note", ["g1", "g2"], 2)
    harness.publish("steer", "g3", error="reject")
    options = ("--burst", "--processes", 2, "--concurrency", 3, "--verbosity", 2)
    worker = harness.start_worker(*options, queues=[harness.queue, harness.queue])

    assert worker.wait() == 0

    assert re.search("2 processes, each running 3 (tasks|messages) at a time", worker.printed)
    address = f"redis://127.0.0.1:{default_server.port}/0"
    line = f"queue    {harness.queue} at {address}, visibility timeout 6 s"
    assert worker.printed.count(line) == 1
    assert re.search("handler  note +tests.worker.project.handlers.note", worker.printed)
    assert "stop with Ctrl-C or SIGTERM" in worker.printed
    assert "groupqueue: 4 processed, 1 failed, 0 restarts in" in worker.printed


def test_worker_serves_all_queues_by_default_and_is_silent_at_verbosity_0(
    harness: WorkerHarness,
) -> None:
    second = f"{harness.queue}.second"
    harness.add_queue(second)
    harness.publish("note")
    harness.publish("note", queue=second)
    worker = harness.start_worker("--burst", "--verbosity", 0, queues=[])

    assert worker.wait() == 0
    assert len(harness.traces.all("ended")) == 2
    assert worker.printed == ""
    assert "started" not in worker.log


def test_verbosity_2_logs_messages_without_payloads(harness: WorkerHarness) -> None:
    message = harness.publish("note", "g1", secret="moonlight")
    worker = harness.start_worker("--burst", "--verbosity", 2)

    assert worker.wait() == 0
    assert message in worker.log
    assert "moonlight" not in worker.log + worker.printed


# Validation -------------------------------------------------------------------------------

INVALID_VALUES = {
    "--processes": ["0", "two"],
    "--concurrency": ["-1", "1.5"],
    "--visibility": ["0", "nan", "soon", "0.0001"],
    "--min-priority": ["5", "high"],
    "--priority-share": ["1.5", "nan"],
    "--high-ratio": ["-0.1"],
    "--priority-threshold": ["9"],
    "--batch": ["0", "1001", "many"],
    "--max-messages": ["0"],
    "--max-seconds": ["0", "inf"],
    "--shutdown-timeout": ["-3"],
    "--http": ["0", "65536", "localhost", "localhost:http"],
}


def test_invalid_value_error_names_option_and_value() -> None:
    for option, values in INVALID_VALUES.items():
        for value in values:
            for arguments, options in (
                ([f"{option}={value}"], {}),
                ([], {option.strip("-").replace("-", "_"): value}),
            ):
                with pytest.raises(CommandError) as excinfo:
                    call_command("run_group_workers", *arguments, **options)

                assert option in str(excinfo.value)
                assert value in str(excinfo.value)
                # The message must not expose the name of an internal function.
                assert "_" not in str(excinfo.value).replace(value, "")

    with pytest.raises(CommandError, match=r"--burst.*'no'"):
        call_command("run_group_workers", burst="no")


def test_unknown_queue_and_incomplete_options_are_rejected() -> None:
    for argument, expected in (
        ("nowhere", "'nowhere'"),
        ("--priority-threshold=2", "--high-ratio"),
        ("--high-ratio=0.5", "--priority-threshold"),
    ):
        with pytest.raises(CommandError, match=expected):
            call_command("run_group_workers", argument)

    with pytest.raises(CommandError, match="'nowhere'"):
        call_command("run_group_workers", queues=["nowhere"])


def test_invalid_input_exits_without_traceback(harness: WorkerHarness) -> None:
    bad_name = harness.start_worker("--name", os.fsdecode(b"\xff"))
    unknown_queue = harness.start_worker(queues=["nowhere"])
    assert (bad_name.wait(), unknown_queue.wait()) == (2, 1)
    harness.config.queues[harness.queue]["VISIBILITY_TIMEOUT"] = "soon"
    wrong_setting = harness.start_worker("--skip-checks")

    assert wrong_setting.wait() == 1
    assert re.search(r"argument --name: .*\\udcff", bad_name.log)
    assert re.search(r"CommandError: .*'nowhere'", unknown_queue.log)
    assert f"GROUPQUEUE['{harness.queue}']['VISIBILITY_TIMEOUT']" in wrong_setting.log
    assert "Traceback" not in bad_name.log + unknown_queue.log + wrong_setting.log
