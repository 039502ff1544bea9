"""Tests for how a worker reports its running calls."""

from __future__ import annotations

import json

from groupqueue.core.inspection.worker_status import has_own_timeout
from groupqueue.worker.services.call_reports import select_running
from tests.worker.harness import WorkerHarness
from tests.worker.services.heartbeat_helpers import FAST_HEARTBEATS, get_workers
from tests.worker.traces import wait_until

HANDLERS = """
import asyncio, threading
from asgiref.sync import sync_to_async
from groupqueue import handler

def block(value="sensitive"):
    threading.Event().wait()

@handler("plain")
def plain(delivery):
    block()

@handler("across", batch=2, across_groups=True)
def across(deliveries):
    block()

@handler("awaiting")
async def awaiting(delivery):
    await sync_to_async(int)()
    await asyncio.Event().wait()

@handler("in_thread")
async def in_thread(delivery):
    await sync_to_async(block)()

@handler("timed", batch=2, timeout=3600)
async def timed(deliveries):
    await asyncio.to_thread(block)
"""


def test_every_call_is_reported_with_its_stack(harness: WorkerHarness) -> None:
    harness.config.constants |= FAST_HEARTBEATS
    harness.config.constants["groupqueue.core.inspection.running_calls.STACK_AFTER_SECONDS"] = 0
    path = harness.add_app("stuck", HANDLERS)
    groups = {"plain": "a", "across": "bc", "awaiting": "defghijklm", "in_thread": "n"}
    for topic, names in (groups | {"timed": "oo"}).items():
        for name in names:
            harness.publish(topic, name)
    # The groups, the number of messages, the app's frames and the innermost file.
    expected = {
        ("a", 1, ("plain", "block"), "threading.py"),
        ("bc", 2, ("across", "block"), "threading.py"),
        *((name, 1, ("awaiting",), "locks.py") for name in groups["awaiting"]),
        ("n", 1, ("in_thread", "block"), "threading.py"),
        ("o", 2, ("timed", "block"), "threading.py"),
    }
    worker = harness.start_worker("--concurrency", 20, "--shutdown-timeout", 0.001)

    def get_calls() -> set[tuple[object, ...]]:
        return {
            (
                "".join(sorted(call["groups"])),
                call["messages"],
                tuple(frame["function"] for frame in call["stack"] if frame["file"] == str(path)),
                call["stack"][-1]["file"].rpartition("/")[2],
            )
            for entry in get_workers(harness)
            for call in entry["calls"]
            if call["stack"] and call["stack"][0]["file"] == str(path)
        }

    wait_until(lambda: get_calls() == expected, "every call and its stack")

    [entry] = get_workers(harness)
    assert (entry["call_count"], entry["is_complete"]) == (14, True)
    [view] = harness.snapshot().workers
    assert [name for name in (*groups, "timed") if has_own_timeout(view, name)] == ["timed"]
    assert view.fields["min_priority"] == "0"
    assert "sensitive" not in json.dumps(entry)
    worker.signal()
    worker.wait()
    assert not harness.client.keys(harness.keys.worker("*"))


def test_lost_worker_names_a_group_that_no_heartbeat_reported(harness: WorkerHarness) -> None:
    harness.publish("crash.once", "culprit")

    harness.start_worker()

    wait_until(lambda: harness.snapshot().lost_workers, "the crash")
    [lost] = [entry for entry in get_workers(harness) if entry["state"] == "lost"]
    assert [(call["name"], call["groups"]) for call in lost["calls"]] == [
        ("crash.once", ["culprit"])
    ]
    assert lost["is_final"]


def test_large_batch_does_not_hide_other_calls_in_the_status() -> None:
    messages = [(f"batch-{number}", 90.0) for number in range(12)] + [("a", 80.0), ("b", 70.0)]

    assert select_running(messages) == messages[:8] + messages[-2:]
