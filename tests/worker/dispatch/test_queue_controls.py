"""Tests for rate limits, stopped queues and dead-letter retention in a worker."""

from __future__ import annotations

import pytest

from groupqueue import get_queue
from groupqueue.core.messages import split_element
from tests.worker.harness import WorkerHarness

HOUR_US = 3_600_000_000
FAST_HEARTBEATS = {"groupqueue.worker.services.heartbeats.HEARTBEAT_SECONDS": 0.1}


def test_group_rate_limit_is_enforced(harness: WorkerHarness) -> None:
    harness.configure(RATE={"group": "1/h:2"})
    harness.publish_numbered("note", ["a", "b"], 5)

    assert harness.start_worker("--concurrency", 2, "--burst").wait() == 0

    for group in ("a", "b"):
        ended = harness.traces.all("ended", group=group)
        assert [trace.n for trace in ended] == [0, 1]
        view = harness.group(group)
        assert (view.state, view.depth) == ("rate-limited", 3)
        # The group is due one interval after the first claim, whose token is the server time in µs.
        score = harness.client.zscore(harness.keys.ready(0), group)
        assert score == pytest.approx((ended[0].token + HOUR_US) / 1000, abs=1)


@pytest.mark.long
def test_running_handler_finishes_after_queue_is_stopped(harness: WorkerHarness) -> None:
    queue = get_queue(harness.queue)
    harness.publish("gate")
    harness.publish("note")
    worker = harness.start_worker()
    harness.wait_for_started()

    queue.stop()
    harness.wait_for_renewal()
    harness.open_gate()
    harness.wait_until(lambda snapshot: not snapshot.leased, "the lease to be settled")
    worker.signal()

    assert worker.wait() == 0
    assert [trace.topic for trace in harness.traces.all("ended")] == ["gate"]
    # A worker in burst mode doesn't wait for a stopped queue.
    assert harness.start_worker("--burst").wait() == 0
    assert harness.backlog() == 1


@pytest.mark.failure_mode(row=39)
def test_old_dead_letters_are_trimmed_and_logged(
    harness: WorkerHarness,
) -> None:
    harness.config.constants |= FAST_HEARTBEATS
    harness.configure(
        MAX_ATTEMPTS=1, ON_EXHAUSTED="dead_letter", DEAD_RETENTION={"age": 3600, "count": 2}
    )
    # A dead letter from 1970.
    harness.client.xadd(harness.keys.named("dead"), {"group": "old"}, id="1-1")
    ids = [harness.publish("fail", str(number)) for number in range(4)]
    worker = harness.start_worker()
    harness.traces.wait_for("message_dead", 4)

    harness.wait_until(
        lambda snapshot: snapshot.counters.get("trimmed") == 3, "dead letters to be trimmed"
    )

    kept = [split_element(letter["element"].encode())[0] for letter in harness.dead_letters()]
    assert kept == ids[2:]
    worker.wait_for_logged("DEAD_RETENTION")


def test_trim_failure_does_not_stop_heartbeats(
    harness: WorkerHarness,
) -> None:
    harness.config.constants |= FAST_HEARTBEATS
    harness.configure(DEAD_RETENTION={"count": 1})
    harness.client.set(harness.keys.named("dead"), "foreign")
    worker = harness.start_worker()

    worker.wait_for_logged("Could not trim", times=2)

    assert "error in the lease-renewer" not in worker.stop().log
