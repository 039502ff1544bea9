"""Does a worker keep to the queue's rates, stand still while it is stopped, and tidy up?"""

from __future__ import annotations

import pytest

from groupqueue import get_queue
from groupqueue.core.messages import split_element
from tests.worker.harness import Stage

HOUR_US = 3_600_000_000
QUICK = {"groupqueue.worker.services.heartbeats.HEARTBEAT_SECONDS": 0.1}


def test_a_worker_handles_each_group_at_its_rate(stage: Stage) -> None:
    stage.configure(RATE={"group": "1/h:2"})
    stage.publish_numbered("note", ["a", "b"], 5)

    assert stage.work("--concurrency", 2, "--burst").wait() == 0

    for group in ("a", "b"):
        ended = stage.traces.all("ended", group=group)
        assert [trace.n for trace in ended] == [0, 1]
        view = stage.group(group)
        assert (view.state, view.depth) == ("rate-limited", 3)
        # A token is the server's clock in µs at the claim: an interval after the first one.
        score = stage.client.zscore(stage.keys.ready(0), group)
        assert score == pytest.approx((ended[0].token + HOUR_US) / 1000, abs=1)


def test_what_runs_when_a_queue_is_stopped_is_renewed_and_settled(stage: Stage) -> None:
    queue = get_queue(stage.queue)
    stage.publish("gate")
    stage.publish("note")
    worker = stage.work()
    stage.wait_for_started()

    queue.stop()
    stage.wait_for_renewal()
    stage.open_gate()
    stage.wait_until(lambda snapshot: not snapshot.leased, "the end of the delivery")
    worker.signal()

    assert worker.wait() == 0
    assert [trace.topic for trace in stage.traces.all("ended")] == ["gate"]
    # A burst does not wait for what is stopped.
    assert stage.work("--burst").wait() == 0
    assert stage.backlog() == 1


def test_failure_39_a_worker_throws_old_dead_letters_away_and_says_so(stage: Stage) -> None:
    stage.plan.constants |= QUICK
    stage.configure(
        MAX_ATTEMPTS=1, ON_EXHAUSTED="dead_letter", DEAD_RETENTION={"age": 3600, "count": 2}
    )
    # Set aside at the beginning of time.
    stage.client.xadd(stage.keys.named("dead"), {"group": "old"}, id="1-1")
    ids = [stage.publish("fail", str(number)) for number in range(4)]
    worker = stage.work()
    stage.traces.wait_for("message_dead", 4)

    stage.wait_until(lambda snapshot: snapshot.counters.get("trimmed") == 3, "trimmed letters")

    kept = [split_element(letter["element"].encode())[0] for letter in stage.dead_letters()]
    assert kept == ids[2:]
    worker.wait_for_logged("were thrown away, as DEAD_RETENTION says")


def test_letters_that_cannot_be_thrown_away_cost_no_worker_its_heartbeat(stage: Stage) -> None:
    stage.plan.constants |= QUICK
    stage.configure(DEAD_RETENTION={"count": 1})
    stage.client.set(stage.keys.named("dead"), "foreign")
    worker = stage.work()

    worker.wait_for_logged("dead letters could not be thrown away", times=2)

    assert "the lease keeper met an error" not in worker.log
