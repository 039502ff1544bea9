"""Tests for what a developer sees in a worker's terminal, with the README's settings."""

from __future__ import annotations

import re

import pytest

from tests.markdown import Block
from tests.worker.developer_site import COMMAND, Site, find_outcomes

MORE_HANDLERS = """# shop/handlers.py, at the end
import os, time
from django.conf import settings
from groupqueue import Delivery

def is_first_call(name):
    path = settings.BASE_DIR / name
    is_first = not path.exists()
    path.touch()
    return is_first

@handler("crash")
def crash(delivery):
    if is_first_call("crashed"):
        os._exit(3)

@handler("slow.rows", batch=10, timeout=0.5)
def slow_rows(deliveries):
    if is_first_call("hung"):
        time.sleep(3600)

@handler("bad.rows", batch=10, max_attempts=1)
def bad_rows(deliveries):
    if len(deliveries) > 1:
        raise ValueError("too many")

@handler("rows", batch=10)
def rows(deliveries): ...

@handler("count")
def count(delivery: Delivery[int]): ...
"""


@pytest.mark.long
@pytest.mark.parametrize("is_restarted", [False, True], ids=["running", "restarted"])
def test_printed_commands_finish_the_halted_groups(site: Site, *, is_restarted: bool) -> None:
    site.create()
    site.call(
        "charge.enqueue(17, 'hunter2'); ship.enqueue(17); send.enqueue(True); send.enqueue(False);"
        " publish('orders.paid', 1, group='-1'); publish('orders.paid', 0, group='-1')"
    )
    worker = site.start("--processes", 2)
    shown = worker.wait_for_logged("group_queues retry", times=3)
    assert shown.count("Later tasks in this group wait") == 2
    assert "attempt 1 of 2, retrying" in shown
    if is_restarted:
        worker.stop()
        worker = site.start("--processes", 2)
        worker.wait_for_printed("retry --queue=mail")  # The last queue.
        shown = worker.stop().printed
        assert shown.count("is halted") == shown.count("ValueError: card declined") == 3
        assert shown.count("1 later task waits") == 2
        worker = site.start("--processes", 2)
    else:
        shown = worker.wait_for_logged("restart the worker first", times=3)

    site.fix()
    for command in COMMAND.findall(shown):
        site.project.run(command)

    worker.wait_for_logged("succeeded", times=6)
    worker.stop()
    assert {("charge", "succeeded"), ("ship", "succeeded")} <= {
        *find_outcomes(worker.log, "order-17")
    }
    assert find_outcomes(worker.log, "Ada's mail").count(("send", "succeeded")) == 2
    assert find_outcomes(worker.log, "-1").count(("paid", "succeeded")) == 2
    assert "hunter2" not in shown + worker.printed + worker.log


def test_each_attempt_has_one_line(site: Site) -> None:
    site.create()
    site.call(
        "ship.enqueue(1); charge.enqueue(1); look_up.enqueue(); poll.enqueue(); sync.enqueue();"
        " connect.enqueue(); refund.enqueue(2); export.enqueue()"
    )
    worker = site.start("default")
    worker.wait_for_logged("restart the worker first", times=2)
    log = worker.stop().log

    assert find_outcomes(log, "order-1") == [
        ("ship", "succeeded"),
        ("charge", "failed"),
        ("charge", "failed"),
        ("charge", "halted"),
    ]
    assert find_outcomes(log, "(limited)") == [("look_up", "declined")]
    assert find_outcomes(log, "(coalesced)") == [("poll", "snoozed")]
    assert re.search(r"refund .* ms  attempt 1 of 12, retrying in \d+ min", log)
    assert re.search(r"sync .* attempt 1, retrying in", log)
    assert re.search(r"connect .* attempt 1, retrying in", log)
    assert "attempt 2 of 2, not retrying: ValueError: card declined" in log
    first_frames = re.findall(r"^Traceback .*\n.*, in (\w+)$", log, re.M)
    assert sorted(first_frames) == ["charge", "export", "refund", "sync"]
    assert re.search(r'ConnectionRefusedError: ?\n +File ".*tasks.py", line \d+, in connect\n', log)
    assert "Task id=" not in log
    assert "\x1b" not in log

    site.fix()
    site.project.run(next(command for command in COMMAND.findall(log) if "redrive" in command))
    assert find_outcomes(site.burst("default").log, "-") == [("export", "succeeded")]


def test_time_limit_does_not_restart_the_count_of_attempts(site: Site) -> None:
    site.create()
    site.call("give_up.enqueue()")

    log = site.start("default").wait_for_logged("halted")

    counts = re.findall(r"attempt ([^,]+),", log)
    assert counts == [str(number + 1) for number in range(len(counts))]
    assert f"attempt {len(counts)}, not retrying after max_block" in log


@pytest.mark.long
def test_call_that_joins_blocked_work_is_explained(site: Site) -> None:
    site.create()
    site.call("charge.enqueue(1); refund.enqueue(3); get_queue().pause('order-2', 'Fraud check')")
    worker = site.start("default")
    worker.wait_for_logged("halted")
    worker.wait_for_printed("Group order-2 is paused (Fraud check).")

    site.call("ship.enqueue(1); ship.enqueue(2); ship.enqueue(3)")

    worker.wait_for_printed("shop.tasks.ship is waiting. Group order-1 is halted")
    worker.wait_for_printed("shop.tasks.ship is waiting. Group order-2 is paused")
    worker.wait_for_printed("shop.tasks.ship is waiting. Group order-3 is retrying")
    assert worker.stop().printed.count("is waiting") == 3


def test_less_common_outcomes_have_lines(site: Site) -> None:
    site.create()
    site.project.write(Block("python", MORE_HANDLERS))
    site.call(
        "stop.enqueue(); publish('count', 'many', group='typed');"
        " [publish('rows', number, group='batch') for number in range(3)];"
        " [publish('bad.rows', number, group='split') for number in range(2)];"
        " publish('rows', 0, group='late', expires_in=0.001)"
    )

    log = site.burst("default").log

    assert find_outcomes(log, "-") == [("stop", "cancelled")]
    assert re.search(r"rows +batch +succeeded .* 3 messages", log)
    assert re.search(r"count +typed +halted .*int", log)
    assert COMMAND.findall(log) == ["python -m django group_queues retry typed"]
    assert re.search(r"split +failed .* 2 messages, retrying in smaller batches", log)
    assert find_outcomes(log, "split")[1:] == [("rows", "succeeded")] * 2
    assert find_outcomes(log, "late") == [("-", "expired")]


@pytest.mark.long
def test_attempts_that_end_their_process_have_lines(site: Site) -> None:
    site.create()
    site.project.write(Block("python", MORE_HANDLERS))
    site.call(
        "publish('crash', 0, group='exit');"
        " [publish('slow.rows', number, group='batch') for number in range(2)]"
    )

    worker = site.start("default")
    worker.wait_for_logged("exit            succeeded")
    worker.wait_for_logged("batch           succeeded")
    log = worker.stop().log

    assert find_outcomes(log, "exit") == [("crash", "crashed"), ("crash", "succeeded")]
    assert find_outcomes(log, "batch")[:2] == [("rows", "timed out"), ("rows", "succeeded")]
    assert "ended while running" not in log


def test_without_debug_only_failures_are_logged(site: Site) -> None:
    site.create(debug=False)
    site.call("ship.enqueue(1); send.enqueue(True)")

    worker = site.burst("--force-color")

    assert "ship" not in worker.log
    assert re.findall(r"^Traceback .*\n.*, in (\w+)$", worker.log, re.M) == ["send"]
    assert re.search(r"\x1b\[[\d;]+mERROR\x1b\[0m Task 'shop.tasks.send' halted group", worker.log)
    site.fix()
    site.project.run(COMMAND.findall(worker.log)[0])
    assert "1 processed, 0 failed" in site.burst().printed


def test_error_trackers_receive_whole_records(site: Site) -> None:
    site.create()
    site.project.write(
        Block(
            "python",
            """# shop/handlers.py, at the end
import logging

def track(record):
    print("tracked", getattr(record, "action", ""), "executor.py" in (record.exc_text or ""))
    return True

logging.getLogger("groupqueue.worker").addHandler(tracker := logging.Handler())
tracker.emit = track
""",
        )
    )
    site.call("ship.enqueue(1); send.enqueue(True)")

    worker = site.burst()

    assert "tracked group_halted True" in worker.printed
    assert "tracked message_succeeded" not in worker.printed
    assert "executor.py" not in worker.log


@pytest.mark.long
def test_printed_text_survives_a_timeout(site: Site) -> None:
    site.create()
    site.call("hang.enqueue()")

    worker = site.start(launcher=("env", "-u", "PYTHONUNBUFFERED"))

    worker.wait_for_logged("group_queues retry slow")
    worker.stop()
    assert "a whole line\npart of a line" in worker.printed
    assert find_outcomes(worker.log, "slow") == [("hang", "timed out"), ("hang", "halted")]
    assert re.findall(r'File ".*, in (\w+)', worker.log) == ["hang"]


def test_banner_describes_the_tasks_and_stays_short(site: Site) -> None:
    site.create()

    banner = re.sub(" +", " ", site.burst("default").printed)

    assert "task shop.tasks.charge group order-{number}\n" in banner
    assert "task shop.tasks.look_up 3 at a time\n" in banner
    assert "queue mail (needs another worker)\n" in banner
    assert "handler orders.paid shop.handlers.order_paid\n" in banner
    assert "task shop.tasks.give_up group (set by a function)\n" in banner
    assert "groupqueue.tasks" not in banner
    assert "group_queues" not in banner

    more = "".join(f"@task(every='1d')\ndef task_{number}(): ...\n" for number in range(288))
    site.project.write(Block("python", f"# shop/tasks.py, at the end\n{more}"))
    worker = site.burst("default")
    assert "300 in shop; 288 scheduled" in worker.printed
    assert len(worker.printed.splitlines()) < 15
