"""Do workers have as many messages of a wide group in hand as it is wide, and no more?"""

from __future__ import annotations

import pytest

from groupqueue.queues import get_queue
from tests.worker.harness import WorkerHarness
from tests.worker.traces import Trace


@pytest.fixture(scope="module")
def at_work(lasting_stage: WorkerHarness) -> WorkerHarness:
    """A stage with a worker of two processes."""
    lasting_stage.configure(MAX_ATTEMPTS=1)
    lasting_stage.start_worker("--processes", 2, "--concurrency", 3)
    lasting_stage.wait_for_processes(2)
    return lasting_stage


def most_at_once(traces: list[Trace]) -> int:
    """Return how many handlers ran at the same time, given the traces of starts and ends."""
    running = most = 0
    for trace in sorted(traces, key=lambda trace: trace.at):
        running += 1 if trace.event == "started" else -1
        most = max(most, running)
    return most


def test_processes_together_never_have_more_in_hand_than_the_width(
    at_work: WorkerHarness, group: str
) -> None:
    at_work.publish_numbered("note", [group], 30, width=3)
    at_work.publish_numbered("note.async", [group], 30, width=3)

    at_work.wait_for_ended(60, group=group)

    ran = [
        trace for trace in at_work.traces.all(group=group) if trace.event in ("started", "ended")
    ]
    assert most_at_once(ran) <= 3
    assert len(ran) == 120


def test_messages_are_started_in_order_with_as_many_in_hand_as_the_width(
    at_work: WorkerHarness, group: str
) -> None:
    for n in range(5):
        at_work.publish("gate", group, width=2, n=n, gate=f"{group}.{n}")

    for n in range(5):
        started = at_work.wait_for_started(min(n + 2, 5), group=group)
        assert sorted(trace.n for trace in started) == list(range(min(n + 2, 5)))
        at_work.open_gate(f"{group}.{n}")


def test_what_is_given_up_is_told_under_the_groups_own_name_and_the_rest_goes_on(
    at_work: WorkerHarness, group: str
) -> None:
    identifier = at_work.publish("fail", group, width=2)
    at_work.publish_numbered("note", [group], 5)

    at_work.wait_for_ended(5, group=group)
    [halted] = at_work.traces.wait_for("group_halted", group=group)

    assert halted.message_id == identifier
    [worker] = at_work.workers
    worker.wait_for_logged(f"group {group!r} is halted")
    assert "\\xff" not in worker.log
    assert "\\udcff" not in worker.log
    found = get_queue(at_work.queue).explain(group)
    assert (found.state, found.group.halted, found.group.depth) == ("halted", 1, 0)
