"""Does a worker keep to the queue's rates, stand still while it is stopped, and tidy up?"""

from __future__ import annotations

import pytest

from groupqueue import get_queue
from groupqueue.core.messages import split_element
from tests.worker.harness import WorkerHarness

HOUR_US = 3_600_000_000
QUICK = {"groupqueue.worker.services.heartbeats.HEARTBEAT_SECONDS": 0.1}


def test_a_worker_handles_each_group_at_its_rate(harness: WorkerHarness) -> None:
    harness.configure(RATE={"group": "1/h:2"})
    harness.publish_numbered("note", ["a", "b"], 5)

    assert harness.start_worker("--concurrency", 2, "--burst").wait() == 0

    for group in ("a", "b"):
        ended = harness.traces.all("ended", group=group)
        assert [trace.n for trace in ended] == [0, 1]
        view = harness.group(group)
        assert (view.state, view.depth) == ("rate-limited", 3)
        # A token is the server's clock in µs at the claim: an interval after the first one.
        score = harness.client.zscore(harness.keys.ready(0), group)
        assert score == pytest.approx((ended[0].token + HOUR_US) / 1000, abs=1)


def test_what_runs_when_a_queue_is_stopped_is_renewed_and_settled(harness: WorkerHarness) -> None:
    queue = get_queue(harness.queue)
    harness.publish("gate")
    harness.publish("note")
    worker = harness.start_worker()
    harness.wait_for_started()

    queue.stop()
    harness.wait_for_renewal()
    harness.open_gate()
    harness.wait_until(lambda snapshot: not snapshot.leased, "the end of the delivery")
    worker.signal()

    assert worker.wait() == 0
    assert [trace.topic for trace in harness.traces.all("ended")] == ["gate"]
    # A burst does not wait for what is stopped.
    assert harness.start_worker("--burst").wait() == 0
    assert harness.backlog() == 1


def test_failure_39_a_worker_throws_old_dead_letters_away_and_says_so(
    harness: WorkerHarness,
) -> None:
    harness.config.constants |= QUICK
    harness.configure(
        MAX_ATTEMPTS=1, ON_EXHAUSTED="dead_letter", DEAD_RETENTION={"age": 3600, "count": 2}
    )
    # Set aside at the beginning of time.
    harness.client.xadd(harness.keys.named("dead"), {"group": "old"}, id="1-1")
    ids = [harness.publish("fail", str(number)) for number in range(4)]
    worker = harness.start_worker()
    harness.traces.wait_for("message_dead", 4)

    harness.wait_until(lambda snapshot: snapshot.counters.get("trimmed") == 3, "trimmed letters")

    kept = [split_element(letter["element"].encode())[0] for letter in harness.dead_letters()]
    assert kept == ids[2:]
    worker.wait_for_logged("were thrown away, as DEAD_RETENTION says")


def test_letters_that_cannot_be_thrown_away_cost_no_worker_its_heartbeat(
    harness: WorkerHarness,
) -> None:
    harness.config.constants |= QUICK
    harness.configure(DEAD_RETENTION={"count": 1})
    harness.client.set(harness.keys.named("dead"), "foreign")
    worker = harness.start_worker()

    worker.wait_for_logged("dead letters could not be thrown away", times=2)

    assert "the lease keeper met an error" not in worker.log
