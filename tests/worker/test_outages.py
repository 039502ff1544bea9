"""Does a worker come back by itself when the server, its scripts or its connections go away?"""

from __future__ import annotations

import itertools
import logging
import re
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import redis

from groupqueue.exceptions import ServerUnavailable
from groupqueue.transport import scripts
from groupqueue.worker.logs import OutageLogger
from tests.servers import Server, start_server
from tests.transport.proxy import Proxy
from tests.worker.harness import PATIENT, Worker, WorkerHarness
from tests.worker.traces import by_group, wait_until, without_repeats

GROUPS = [f"g{number}" for number in range(10)]


def publish_load(harness: WorkerHarness, count: int) -> None:
    """Publish messages that take a moment each, so that there is time for mishaps."""
    for n, group in itertools.product(range(count), GROUPS):
        harness.publish("work", group, n=n, seconds=0.002)


@contextmanager
def repeatedly(mishap: Callable[[], object]) -> Iterator[None]:
    """Let something happen again and again meanwhile."""
    over = threading.Event()

    def repeat() -> None:
        while not over.wait(0.01):
            mishap()

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()


@pytest.mark.long
def test_a_worker_comes_back_after_every_restart_of_the_server(
    own_stage: WorkerHarness, own_server: Server
) -> None:
    publish_load(own_stage, 60)
    worker = own_stage.start_worker("--processes", 2, "--concurrency", 3)
    own_stage.wait_for_processes(2)

    for restart in range(2):
        own_stage.wait_for_ended((restart + 1) * 120)
        own_server.kill()
        own_server.start()

    own_stage.wait_until_drained()
    for traces in by_group(own_stage.traces.all("ended")).values():
        assert without_repeats(trace.n for trace in traces) == list(range(60))
    assert "it is replaced" not in worker.log
    assert own_stage.snapshot().counters["published"] == 600


def test_failure_17_an_idle_worker_comes_back_after_a_restart_and_tells_of_the_outage_once(
    valkey_stage: WorkerHarness, valkey: Server
) -> None:
    valkey_stage.config.constants["groupqueue.worker.services.heartbeats.HEARTBEAT_SECONDS"] = 1
    valkey_stage.publish("note", "before")
    worker = valkey_stage.start_worker("--concurrency", 2)
    valkey_stage.wait_for_ended(group="before")
    unreachable = f"queue {valkey_stage.queue!r} cannot be reached"

    valkey.stop()
    worker.wait_for_logged(f"{unreachable}; trying again")
    worker.wait_for_logged(f"{unreachable} by the lease keeper; trying again")
    valkey.start()
    worker.wait_for_logged(f"queue {valkey_stage.queue!r} is reached again after")
    worker.wait_for_logged(f"queue {valkey_stage.queue!r} is reached again by the lease keeper")
    valkey_stage.publish("note", "after")

    valkey_stage.wait_for_ended(group="after")
    assert worker.log.count(unreachable) == 2


def test_an_outage_that_lasts_is_recalled_now_and_then(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, logger="groupqueue.worker")
    outage = OutageLogger("orders")
    outage.answered()
    for _ in range(100):
        outage.failed(ServerUnavailable("gone"))
    monkeypatch.setattr(outage, "_remind_at", 0.0)
    outage.failed(ServerUnavailable("still gone"))
    outage.failed(ServerUnavailable("still gone"))
    outage.answered()
    outage.answered()
    outage.failed(ServerUnavailable("gone again"))

    levels = [record.levelname for record in caplog.records]
    assert levels == ["WARNING", "WARNING", "INFO", "WARNING"]
    first, recalled, over, anew = caplog.messages
    assert first == "queue 'orders' cannot be reached; trying again: gone"
    assert re.fullmatch(
        r"queue 'orders' cannot be reached for \d+ s; trying again: still gone", recalled
    )
    assert re.fullmatch(r"queue 'orders' is reached again after [\d.]+ s", over)
    assert anew == "queue 'orders' cannot be reached; trying again: gone again"


def test_failure_22_flushed_scripts_are_sent_again(harness: WorkerHarness) -> None:
    worker = harness.start_worker()
    for n in range(3):
        harness.client.script_flush()
        harness.publish("note", n=n)
        harness.wait_for_ended(n=n)

    assert "trying again" not in worker.log


@pytest.mark.long
@pytest.mark.parametrize("concurrency", [1, 3])
def test_failure_10_no_message_is_handled_twice_when_all_connections_are_killed_again_and_again(
    own_stage: WorkerHarness, concurrency: int
) -> None:
    own_stage.configure(VISIBILITY_TIMEOUT=60)
    for group in GROUPS:
        own_stage.publish("gate", group, n=-1)
    publish_load(own_stage, 50)
    own_stage.start_worker("--processes", 2, "--concurrency", concurrency)
    own_stage.wait_for_started(2 * concurrency)

    killed: list[int] = []
    with repeatedly(lambda: killed.append(kill_connections(own_stage.client))):
        wait_until(lambda: sum(killed), "a connection that was killed")
        own_stage.open_gate()
        ended = by_group(own_stage.wait_for_ended(510))
    own_stage.wait_until_drained()

    assert {group: [trace.n for trace in traces] for group, traces in ended.items()} == {
        group: list(range(-1, 50)) for group in GROUPS
    }
    started = own_stage.traces.all("started")
    assert len(started) == 510
    assert {(trace.deliveries, trace.crashes) for trace in started} == {(1, 0)}
    assert own_stage.traces.all("lease_lost") == []
    counters = own_stage.snapshot().counters
    assert counters["acked"] == 510
    # Each delivery was acknowledged, or handed back because its turn's reply was lost.
    assert counters["delivered"] - counters.get("released", 0) == 510


def kill_connections(client: redis.Redis) -> int:
    """Cut every connection but the test's own; return how many."""
    return int(client.client_kill_filter(_type="normal", skipme=True))


def test_a_worker_goes_on_when_its_server_is_replaced_by_one_without_the_data(
    valkey_stage: WorkerHarness, valkey: Server
) -> None:
    valkey_stage.publish("gate", "gone")
    valkey_stage.start_worker("--concurrency", 2)
    valkey_stage.wait_for_started(group="gone")

    valkey_stage.client.flushall()
    valkey_stage.open_gate()
    valkey_stage.publish("note", "new")

    valkey_stage.wait_for_ended(group="new")
    valkey_stage.wait_until_drained()


def test_failure_28_a_worker_waits_while_its_server_is_a_replica_or_busy_with_a_script(
    valkey_stage: WorkerHarness,
) -> None:
    valkey_stage.configure(VISIBILITY_TIMEOUT=60)
    for group in ("replica", "busy"):
        valkey_stage.publish("gate", group, gate=group)
    worker = valkey_stage.start_worker("--concurrency", 2)
    valkey_stage.wait_for_started(2)

    valkey_stage.client.replicaof("127.0.0.1", "1")
    valkey_stage.open_gate("replica")
    worker.wait_for_logged("read only replica")
    valkey_stage.client.replicaof("NO", "ONE")
    valkey_stage.wait_until(lambda snapshot: snapshot.counters.get("acked"), "the first result")

    valkey_stage.client.config_set("busy-reply-threshold", 10)
    with endless_script(valkey_stage.client):
        valkey_stage.open_gate("busy")
        worker.wait_for_logged("BUSY")
        valkey_stage.client.script_kill()

    valkey_stage.wait_until_drained()
    assert len(valkey_stage.traces.all("started")) == 2


@contextmanager
def endless_script(client: redis.Redis) -> Iterator[None]:
    """Keep the server busy until the script is killed."""

    def run() -> None:
        with pytest.raises(redis.ResponseError, match="killed"):
            client.eval("while true do end", 0)

    thread = threading.Thread(target=run)
    thread.start()
    yield
    thread.join()


@pytest.mark.long
def test_failure_22_a_worker_goes_on_after_a_failover_to_a_server_without_its_scripts(
    own_stage: WorkerHarness, own_server: Server, tmp_path: Path
) -> None:
    own_stage.configure(VISIBILITY_TIMEOUT=60)
    own_stage.client.config_set("repl-diskless-sync-delay", 0)
    replicating = ["--replicaof", f"127.0.0.1 {own_server.port}"]
    replica = start_server(own_server.kind, tmp_path / "replica", extra_args=replicating)
    client = redis.Redis.from_url(replica.url, retry=None)
    turn_sha = scripts.load("turn").sha
    try:
        with Proxy(own_server.port) as proxy:
            own_stage.publish("gate", n=0)
            own_stage.publish_numbered("note", ["g", "other"], 5)
            own_stage.work_through(proxy.url)
            worker = own_stage.start_worker()
            own_stage.wait_for_started(topic="gate")
            # All that was answered is there; what is not would be lost with the primary.
            own_stage.client.set("the last word", 1)
            assert own_stage.client.wait(1, 10_000) == 1

            own_server.kill()
            proxy.redirect_to(replica.port)
            client.replicaof("NO", "ONE")
            assert client.script_exists(turn_sha) == [False]
            own_stage.open_gate()

            ended = by_group(own_stage.wait_for_ended(11))
            wait_until(lambda: not client.keys("*:q:*"), "an empty queue on the new primary")
            worker.signal()
            assert worker.wait() == 0
    finally:
        client.close()
        replica.stop()
    assert [(trace.topic, trace.n) for trace in ended["g"]] == [
        ("gate", 0),
        *(("note", n) for n in range(5)),
    ]
    assert [trace.n for trace in ended["other"]] == list(range(5))
    assert len(own_stage.traces.all("started")) == 11


def test_failure_25_results_are_delivered_to_a_server_that_is_out_of_memory(
    valkey_stage: WorkerHarness,
) -> None:
    valkey_stage.publish("gate", n=0)
    valkey_stage.publish("note", n=1)
    valkey_stage.start_worker()
    valkey_stage.wait_for_started()

    valkey_stage.client.config_set("maxmemory", "1mb")
    valkey_stage.open_gate()

    assert [trace.n for trace in valkey_stage.wait_for_ended(2)] == [0, 1]
    valkey_stage.wait_until_drained()


# One of two servers ------------------------------------------------------------------------------


def test_a_server_that_hangs_does_not_hold_up_the_queue_on_another(
    harness: WorkerHarness, valkey: Server
) -> None:
    worker = work_on_two(harness, valkey)

    valkey.pause()
    harness.open_gate()
    worker.wait_for_logged("cannot be reached")
    # Were each turn to wait for the server that hangs, this would take minutes.
    for n in range(30):
        harness.publish("note", "healthy", n=n)
        harness.wait_for_ended(n + 1, group="healthy")
    assert harness.traces.all("started", group="elsewhere", topic="note") == []
    valkey.resume()

    harness.wait_for_ended(2, group="elsewhere", topic="note")
    wait_until(lambda: not harness.backlog("elsewhere"), "an empty queue on the healed server")
    assert [trace.n for trace in harness.traces.all("ended", group="healthy")] == list(range(30))
    started = harness.traces.all("started", group="elsewhere")
    assert [(trace.topic, trace.n, trace.crashes) for trace in started] == [
        ("gate", None, 0),
        ("note", 0, 0),
        ("note", 1, 0),
    ]


def test_a_suspect_does_not_wait_for_a_server_that_hangs(
    harness: WorkerHarness, valkey: Server
) -> None:
    harness.configure(MAX_CRASHES=2)
    harness.config.constants |= {
        "groupqueue.worker.dispatch.quarantine.PATIENCE_SECONDS": 0.1,
        "groupqueue.worker.dispatch.quarantine.PARKED_SECONDS": 0.1,
    }
    harness.publish_suspect("note", "suspect")
    worker = work_on_two(harness, valkey)
    valkey.pause()
    harness.open_gate()
    worker.wait_for_logged("cannot be reached")

    harness.let_go("suspect")
    harness.wait_until(
        lambda snapshot: snapshot.counters.get("released"), "the suspect handed back"
    )
    harness.publish("note", "healthy")
    harness.wait_for_ended(group="healthy")
    # Something is beside it: what the other server has not been told yet.
    assert harness.traces.all("started", group="suspect") == []
    valkey.resume()

    harness.wait_for_ended(group="suspect")


def work_on_two(harness: WorkerHarness, valkey: Server) -> Worker:
    """Start a worker of two queues; a message of the one on the other server is at the gate."""
    harness.add_queue("elsewhere", CONNECTION=valkey.url, VISIBILITY_TIMEOUT=60)
    harness.publish("gate", "elsewhere", queue="elsewhere")
    for n in range(2):
        harness.publish("note", "elsewhere", queue="elsewhere", n=n)
    worker = harness.start_worker("--concurrency", 2, queues=[harness.queue, "elsewhere"])
    harness.wait_for_started(group="elsewhere")
    return worker


def test_failure_10_a_turn_that_comes_late_leases_nothing_and_counts_no_crash(
    valkey_stage: WorkerHarness, valkey: Server
) -> None:
    harness = valkey_stage
    # What the worker sends when it is idle are turns alone.
    harness.config.constants["groupqueue.worker.services.heartbeats.HEARTBEAT_SECONDS"] = 3600
    with Proxy(valkey.port) as proxy:
        harness.work_through(proxy.url)
        worker = harness.start_worker()
        harness.wait_for_processes()
        proxy.hold_request()
        worker.wait_for_logged("trying again")
        harness.publish("gate", "busy")
        harness.wait_for_started(group="busy")
        harness.publish("note", "late")

        answer = proxy.deliver_held()

        assert not answer.startswith(b"-")
        assert [view.group for view in harness.snapshot().leased] == ["busy"]
        harness.open_gate()
        [ended] = harness.wait_for_ended(group="late")
        assert (ended.deliveries, ended.crashes) == (1, 0)
        assert len(harness.traces.all("started")) == 2


def test_failure_10_a_claim_whose_reply_was_lost_is_found_and_handed_back_at_once(
    valkey_stage: WorkerHarness, valkey: Server
) -> None:
    harness = valkey_stage
    harness.configure(VISIBILITY_TIMEOUT=3600)
    harness.config.constants |= PATIENT
    harness.config.constants["groupqueue.worker.services.heartbeats.HEARTBEAT_SECONDS"] = 3600
    with Proxy(valkey.port) as proxy:
        harness.work_through(proxy.url)
        worker = harness.start_worker()
        harness.wait_for_processes()
        harness.wait_until_idle()
        proxy.lose_reply()

        harness.publish("note")

        [ended] = harness.wait_for_ended()
        harness.wait_until_drained()
    assert (ended.deliveries, ended.crashes) == (1, 0)
    counters = harness.snapshot().counters
    assert (counters["delivered"], counters["released"]) == (2, 1)
    worker.wait_for_logged("leases of a turn without a reply were handed back")
