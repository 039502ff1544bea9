"""Tests for concurrent groups in running workers."""

from __future__ import annotations

import pytest

from groupqueue.queues import get_queue
from tests.worker.harness import WorkerHarness
from tests.worker.traces import Trace


@pytest.fixture(scope="module")
def live_harness(shared_harness: WorkerHarness) -> WorkerHarness:
    """A harness with a two-process worker."""
    shared_harness.configure(MAX_ATTEMPTS=1)
    shared_harness.start_worker("--processes", 2, "--concurrency", 3)
    shared_harness.wait_for_processes(2)
    return shared_harness


def peak_concurrency(traces: list[Trace]) -> int:
    """Return the peak number of concurrent handlers, given their start and end traces."""
    running = peak = 0
    for trace in sorted(traces, key=lambda trace: trace.at):
        running += 1 if trace.event == "started" else -1
        peak = max(peak, running)
    return peak


def test_width_limits_concurrency_across_processes(live_harness: WorkerHarness, group: str) -> None:
    live_harness.publish_numbered("note", [group], 30, width=3)
    live_harness.publish_numbered("note.async", [group], 30, width=3)

    ended = live_harness.wait_for_ended(60, group=group)

    traces = [*live_harness.traces.all("started", group=group), *ended]
    assert peak_concurrency(traces) <= 3
    assert len(traces) == 120


def test_messages_start_in_order_up_to_width(live_harness: WorkerHarness, group: str) -> None:
    for n in range(5):
        live_harness.publish("gate", group, width=2, n=n, gate=f"{group}.{n}")

    for n in range(5):
        started = live_harness.wait_for_started(min(n + 2, 5), group=group)
        assert sorted(trace.n for trace in started) == list(range(min(n + 2, 5)))
        live_harness.open_gate(f"{group}.{n}")


def test_halt_is_reported_with_group_name_and_other_messages_continue(
    live_harness: WorkerHarness, group: str
) -> None:
    message_id = live_harness.publish("fail", group, width=2)
    live_harness.publish_numbered("note", [group], 5)

    live_harness.wait_for_ended(5, group=group)
    [halted] = live_harness.traces.wait_for("group_halted", group=group)

    assert halted.message_id == message_id
    [worker] = live_harness.workers
    log = worker.wait_for_logged(f"halted group {group!r}")
    assert "\\xff" not in log
    assert "\\udcff" not in log
    # A handler records that it has ended before the worker acknowledges its message.
    live_harness.wait_until(
        lambda snapshot: all(view.group != group for view in snapshot.leased), "the last ack"
    )
    explanation = get_queue(live_harness.queue).explain(group)
    assert (explanation.state, explanation.group.halted, explanation.group.depth) == (
        "halted",
        1,
        0,
    )
