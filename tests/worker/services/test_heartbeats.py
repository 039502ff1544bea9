"""What can be seen of the workers from outside, while they live and afterwards?"""

from __future__ import annotations

import re
import signal
import socket
import time

from groupqueue.core.inspection.snapshot import Snapshot
from groupqueue.queues import get_queue
from tests.worker.harness import WorkerHarness
from tests.worker.traces import wait_until

QUICK = {
    "groupqueue.worker.services.heartbeats.HEARTBEAT_SECONDS": 0.1,
    "groupqueue.worker.services.heartbeats.REGISTRY_TTL_MS": 3000,
}


def test_each_process_says_who_it_is_and_what_it_does(harness: WorkerHarness) -> None:
    started_before = int(time.time())
    harness.add_queue(f"{harness.queue}.second")
    queues = [harness.queue, f"{harness.queue}.second"]
    harness.start_worker("--processes", 2, "--concurrency", 3, queues=queues)
    pids = harness.wait_for_processes(2)
    harness.start_worker("--name", "night shift")
    [night] = set(harness.wait_for_processes(3)) - set(pids)

    for queue in queues:
        workers = {int(worker.fields["pid"]): worker for worker in harness.snapshot(queue).workers}
        assert set(workers) == {*pids, night} if queue == harness.queue else set(pids)
        for pid in pids:
            fields = workers[pid].fields
            assert fields["host"] == fields["name"] == socket.gethostname()
            assert fields["queues"] == ",".join(queues)
            assert (fields["concurrency"], fields["state"]) == ("3", "working")
            assert started_before <= int(fields["started_at"]) <= time.time()
    named = next(one for one in harness.snapshot().workers if one.fields["pid"] == str(night))
    assert named.fields["name"] == "night shift"
    assert re.fullmatch(rf"night shift:{night}:[0-9a-f]{{8}}", named.id)


def test_heartbeats_tell_what_was_done_and_that_a_worker_is_leaving(harness: WorkerHarness) -> None:
    harness.config.constants |= QUICK
    harness.configure(MAX_ATTEMPTS=1)
    harness.publish_numbered("note", ["g1"], 3)
    harness.publish("fail", "g2")
    harness.publish("gate", "g3")
    worker = harness.start_worker("--concurrency", 2)
    harness.wait_for_started(topic="gate")
    taken = harness.wait_until(
        lambda snapshot: figures(snapshot) == ("3", "1", "working"), "the figures"
    )
    [running] = taken.workers[0].running
    assert (running.topic, running.group) == ("gate", "g3")
    assert 0 <= (taken.taken_at - running.since).total_seconds() < 60

    queue = get_queue(harness.queue)
    queue.release("g3")  # Its handler goes on, and another thread gets the message.
    wait_until(lambda: queue.explain("g3").abandoned != (), "the handler without a lease")
    [stuck] = queue.explain("g3").abandoned
    assert [(each.topic, each.group) for each in stuck.running] == [("gate", "g3")]

    worker.signal()

    harness.wait_until(
        lambda snapshot: figures(snapshot) == ("3", "1", "asked to"), "the new state"
    )


def test_a_trend_knows_what_workers_have_handled_however_short_they_lived(
    harness: WorkerHarness,
) -> None:
    harness.configure(MAX_ATTEMPTS=1)
    harness.publish_numbered("note", ["g1"], 3)
    harness.publish("fail", "g2")

    assert harness.start_worker("--burst", "--processes", 2).wait() == 0

    topics = get_queue(harness.queue).trend().topics
    assert {(one.topic, one.handled, one.failed) for one in topics} == {
        ("note", 3, 0),
        ("fail", 0, 1),
    }
    assert all(0 < one.median_seconds < 60 for one in topics)


def test_a_worker_warns_once_that_the_servers_clock_went_back(harness: WorkerHarness) -> None:
    harness.config.constants |= QUICK
    harness.client.set(harness.keys.named("fence"), int(time.time() + 7200) * 1_000_000)
    harness.publish("note", "g1")
    worker = harness.start_worker()
    warning = f"the clock of the server of queue {harness.queue!r} went back by "

    worker.wait_for_logged(warning)
    harness.wait_until(
        lambda snapshot: figures(snapshot) == ("1", "0", "working"), "more heartbeats"
    )

    assert worker.log.count(warning) == 1


def figures(snapshot: Snapshot) -> tuple[str, str, str] | None:
    """Return processed, failed and state of the only worker; None when it is not there."""
    if not snapshot.workers:
        return None
    fields = snapshot.workers[0].fields
    return fields["processed"], fields["failed"], fields["state"]


def test_a_worker_killed_as_a_whole_is_forgotten_when_its_heartbeats_are_missed(
    harness: WorkerHarness,
) -> None:
    harness.config.constants |= QUICK
    worker = harness.start_worker()
    harness.wait_for_processes()
    [entry] = harness.snapshot().workers
    harness.start_worker()
    harness.wait_for_processes(2)

    worker.signal_all(signal.SIGKILL)

    wait_until(lambda: entry.id not in {w.id for w in harness.snapshot().workers}, "its oblivion")
    wait_until(
        lambda: not harness.client.exists(harness.keys.worker(entry.id)), "the end of its key"
    )
