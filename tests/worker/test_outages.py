"""Tests for recovery from server restarts, failovers and lost connections."""

from __future__ import annotations

import itertools
import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import redis

from groupqueue.exceptions import ServerUnavailable
from groupqueue.transport import scripts
from groupqueue.worker.logs import OutageLogger
from support.proxy import Proxy
from support.servers import Server, start_server
from tests.worker.harness import NO_POLLING, Worker, WorkerHarness
from tests.worker.traces import by_group, collapse_repeats, wait_until

GROUPS = [f"g{number}" for number in range(10)]


def publish_load(harness: WorkerHarness, count: int) -> None:
    """Publish messages whose handlers are slow enough for the test to inject faults."""
    for n, group in itertools.product(range(count), GROUPS):
        harness.publish("work", group, n=n, seconds=0.002)


@contextmanager
def repeatedly(function: Callable[[], object]) -> Iterator[None]:
    """Call a function repeatedly in the background during the block."""
    stopped = threading.Event()

    def repeat() -> None:
        while not stopped.wait(0.01):
            function()

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()


@pytest.mark.long
def test_worker_survives_server_restarts(own_harness: WorkerHarness, own_server: Server) -> None:
    publish_load(own_harness, 60)
    worker = own_harness.start_worker("--processes", 2, "--concurrency", 3)
    own_harness.wait_for_processes(2)

    for restart in range(2):
        own_harness.wait_for_ended((restart + 1) * 120)
        own_server.kill()
        own_server.start()

    own_harness.wait_until_drained()
    for traces in by_group(own_harness.traces.all("ended")).values():
        assert collapse_repeats(trace.n for trace in traces) == list(range(60))
    assert "restarting" not in worker.stop().log
    assert own_harness.snapshot().counters["published"] == 600


@pytest.mark.long
@pytest.mark.failure_mode(row=17)
def test_idle_worker_reconnects_and_logs_outage_once(
    valkey_harness: WorkerHarness, valkey: Server
) -> None:
    valkey_harness.config.constants["groupqueue.worker.services.heartbeats.HEARTBEAT_SECONDS"] = 1
    valkey_harness.publish("note", "before")
    worker = valkey_harness.start_worker("--concurrency", 2)
    valkey_harness.wait_for_ended(group="before")
    unreachable = f"Cannot reach queue {valkey_harness.queue!r}"

    valkey.stop()
    worker.wait_for_logged(f"{unreachable}; trying again")
    worker.wait_for_logged(f"{unreachable} from the lease renewer")
    valkey.start()
    worker.wait_for_logged(f"Reconnected to queue {valkey_harness.queue!r} after")
    worker.wait_for_logged(f"Reconnected to queue {valkey_harness.queue!r} from the lease renewer")
    valkey_harness.publish("note", "after")

    valkey_harness.wait_for_ended(group="after")
    assert worker.stop().log.count(unreachable) == 2


def test_ongoing_outage_is_logged_periodically(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, logger="groupqueue.worker")
    outage = OutageLogger("orders")
    outage.record_success()
    for _ in range(100):
        outage.record_failure(ServerUnavailable("gone"))
    monkeypatch.setattr(outage, "_next_log_at", 0.0)
    outage.record_failure(ServerUnavailable("still gone"))
    outage.record_failure(ServerUnavailable("still gone"))
    outage.record_success()
    outage.record_success()
    outage.record_failure(ServerUnavailable("gone again"))

    levels = [record.levelname for record in caplog.records]
    assert levels == ["WARNING", "WARNING", "INFO", "WARNING"]
    first, reminder, recovery, second = caplog.records
    assert first.action == reminder.action == second.action == "queue_unreachable"
    assert recovery.action == "queue_reached_again"
    assert first.outage_seconds == second.outage_seconds == 0
    errors = [record.getMessage().rpartition(": ")[2] for record in (first, reminder, second)]
    assert errors == ["gone", "still gone", "gone again"]
    assert all("'orders'" in message for message in caplog.messages)


@pytest.mark.failure_mode(row=22)
def test_flushed_scripts_are_reloaded(harness: WorkerHarness) -> None:
    worker = harness.start_worker()
    for n in range(3):
        harness.client.script_flush()
        harness.publish("note", n=n)
        harness.wait_for_ended(n=n)

    assert "trying again" not in worker.stop().log


@pytest.mark.long
@pytest.mark.parametrize("concurrency", [1, 3])
@pytest.mark.failure_mode(row=10)
def test_killed_connections_cause_no_duplicates(
    own_harness: WorkerHarness, concurrency: int
) -> None:
    own_harness.configure(VISIBILITY_TIMEOUT=60)
    for group in GROUPS:
        own_harness.publish("gate", group, n=-1)
    publish_load(own_harness, 50)
    own_harness.start_worker("--processes", 2, "--concurrency", concurrency)
    own_harness.wait_for_started(2 * concurrency)

    killed: list[int] = []
    with repeatedly(lambda: killed.append(kill_connections(own_harness.client))):
        wait_until(lambda: sum(killed), "a connection that was killed")
        own_harness.open_gate()
        ended = by_group(own_harness.wait_for_ended(510))
    own_harness.wait_until_drained()

    assert {group: [trace.n for trace in traces] for group, traces in ended.items()} == {
        group: list(range(-1, 50)) for group in GROUPS
    }
    started = own_harness.traces.all("started")
    assert len(started) == 510
    assert {(trace.deliveries, trace.crashes) for trace in started} == {(1, 0)}
    own_harness.stop_workers()
    assert own_harness.traces.all("lease_lost") == []
    counters = own_harness.snapshot().counters
    assert counters["acked"] == 510
    # Each delivery was either acknowledged or released after a lost reply.
    assert counters["delivered"] - counters.get("released", 0) == 510


def kill_connections(client: redis.Redis) -> int:
    """Kill every connection except the test's own, and return the number killed."""
    return int(client.client_kill_filter(_type="normal", skipme=True))


def test_worker_survives_data_loss(valkey_harness: WorkerHarness, valkey: Server) -> None:
    valkey_harness.publish("gate", "gone")
    valkey_harness.start_worker("--concurrency", 2)
    valkey_harness.wait_for_started(group="gone")

    valkey_harness.client.flushall()
    valkey_harness.open_gate()
    valkey_harness.publish("note", "new")

    valkey_harness.wait_for_ended(group="new")
    valkey_harness.wait_until_drained()


@pytest.mark.failure_mode(row=28)
def test_worker_waits_for_read_only_or_busy_server(
    valkey_harness: WorkerHarness,
) -> None:
    valkey_harness.configure(VISIBILITY_TIMEOUT=60)
    for group in ("replica", "busy"):
        valkey_harness.publish("gate", group, gate=group)
    worker = valkey_harness.start_worker("--concurrency", 2)
    valkey_harness.wait_for_started(2)

    valkey_harness.client.replicaof("127.0.0.1", "1")
    valkey_harness.open_gate("replica")
    worker.wait_for_logged("read only replica")
    valkey_harness.client.replicaof("NO", "ONE")
    valkey_harness.wait_until(lambda snapshot: snapshot.counters.get("acked"), "the first result")

    valkey_harness.client.config_set("busy-reply-threshold", 10)
    with endless_script(valkey_harness.client):
        valkey_harness.open_gate("busy")
        worker.wait_for_logged("BUSY")
        valkey_harness.client.script_kill()

    valkey_harness.wait_until_drained()
    assert len(valkey_harness.traces.all("started")) == 2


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
@pytest.mark.failure_mode(row=22)
def test_worker_survives_failover_to_replica_without_cached_scripts(
    own_harness: WorkerHarness, own_server: Server, tmp_path: Path
) -> None:
    own_harness.configure(VISIBILITY_TIMEOUT=60)
    own_harness.client.config_set("repl-diskless-sync-delay", 0)
    replicating = ["--replicaof", f"127.0.0.1 {own_server.port}"]
    replica = start_server(own_server.kind, tmp_path / "replica", extra_args=replicating)
    client = redis.Redis.from_url(replica.url, retry=None)
    fetch_sha = scripts.load("fetch").sha
    try:
        with Proxy(own_server.port) as proxy:
            own_harness.publish("gate", n=0)
            own_harness.publish_numbered("note", ["g", "other"], 5)
            own_harness.connect_workers_via(proxy.url)
            worker = own_harness.start_worker()
            own_harness.wait_for_started(topic="gate")
            # Wait for replication, because unreplicated writes would be lost with the primary.
            own_harness.client.set("replication-marker", 1)
            assert own_harness.client.wait(1, 10_000) == 1

            own_server.kill()
            proxy.redirect_to(replica.port)
            client.replicaof("NO", "ONE")
            assert client.script_exists(fetch_sha) == [False]
            own_harness.open_gate()

            ended = by_group(own_harness.wait_for_ended(11))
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
    assert len(own_harness.traces.all("started")) == 11


@pytest.mark.failure_mode(row=25)
def test_settlement_succeeds_when_server_is_out_of_memory(
    valkey_harness: WorkerHarness,
) -> None:
    valkey_harness.publish("gate", n=0)
    valkey_harness.publish("note", n=1)
    valkey_harness.start_worker()
    valkey_harness.wait_for_started()

    valkey_harness.client.config_set("maxmemory", "1mb")
    valkey_harness.open_gate()

    assert [trace.n for trace in valkey_harness.wait_for_ended(2)] == [0, 1]
    valkey_harness.wait_until_drained()


# Queues on separate servers ---------------------------------------------------------------


@pytest.mark.long
def test_hung_server_does_not_block_other_queue(harness: WorkerHarness, valkey: Server) -> None:
    worker = start_on_two_servers(harness, valkey)

    valkey.pause()
    harness.open_gate()
    worker.wait_for_logged("Cannot reach")
    # This would take minutes if every fetch waited for the hung server.
    for n in range(30):
        harness.publish("note", "healthy", n=n)
        harness.wait_for_ended(n + 1, group="healthy")
    assert harness.traces.all("started", group="elsewhere", topic="note") == []
    valkey.resume()

    harness.wait_for_ended(2, group="elsewhere", topic="note")
    wait_until(lambda: not harness.backlog("elsewhere"), "an empty queue on the recovered server")
    assert [trace.n for trace in harness.traces.all("ended", group="healthy")] == list(range(30))
    started = harness.traces.all("started", group="elsewhere")
    assert [(trace.topic, trace.n, trace.crashes) for trace in started] == [
        ("gate", None, 0),
        ("note", 0, 0),
        ("note", 1, 0),
    ]


@pytest.mark.long
def test_message_suspected_of_crashing_runs_while_another_server_is_unresponsive(
    harness: WorkerHarness, valkey: Server
) -> None:
    harness.configure(MAX_CRASHES=2)
    harness.publish_suspect("note", "suspect")
    worker = start_on_two_servers(harness, valkey)
    valkey.pause()
    harness.open_gate()
    worker.wait_for_logged("Cannot reach")

    harness.expire_lease("suspect")

    harness.wait_for_ended(group="suspect")
    valkey.resume()


def start_on_two_servers(harness: WorkerHarness, valkey: Server) -> Worker:
    """Start a worker for two queues on separate servers.

    Return once a handler for the second queue has started. That handler blocks on a gate file.
    """
    harness.add_queue("elsewhere", CONNECTION=valkey.url, VISIBILITY_TIMEOUT=60)
    harness.publish("gate", "elsewhere", queue="elsewhere")
    for n in range(2):
        harness.publish("note", "elsewhere", queue="elsewhere", n=n)
    worker = harness.start_worker("--concurrency", 2, queues=[harness.queue, "elsewhere"])
    harness.wait_for_started(group="elsewhere")
    return worker


@pytest.mark.long
@pytest.mark.failure_mode(row=10)
def test_fetch_that_reaches_server_after_timing_out_claims_nothing(
    valkey_harness: WorkerHarness, valkey: Server
) -> None:
    harness = valkey_harness
    # Without heartbeats, an idle worker only sends fetches.
    harness.config.constants["groupqueue.worker.services.heartbeats.HEARTBEAT_SECONDS"] = 3600
    with Proxy(valkey.port) as proxy:
        harness.connect_workers_via(proxy.url)
        worker = harness.start_worker()
        harness.wait_for_processes()
        proxy.hold_request()
        worker.wait_for_logged("trying again")
        harness.publish("gate", "busy")
        harness.wait_for_started(group="busy")
        harness.publish("note", "late")

        reply = proxy.deliver_held()

        assert not reply.startswith(b"-")
        assert [view.group for view in harness.snapshot().leased] == ["busy"]
        harness.open_gate()
        [ended] = harness.wait_for_ended(group="late")
        assert (ended.deliveries, ended.crashes) == (1, 0)
        assert len(harness.traces.all("started")) == 2


@pytest.mark.failure_mode(row=10)
def test_lease_is_released_if_reply_to_its_claim_is_lost(
    valkey_harness: WorkerHarness, valkey: Server
) -> None:
    harness = valkey_harness
    harness.configure(VISIBILITY_TIMEOUT=3600)
    harness.config.constants |= NO_POLLING
    harness.config.constants["groupqueue.worker.services.heartbeats.HEARTBEAT_SECONDS"] = 3600
    with Proxy(valkey.port) as proxy:
        harness.connect_workers_via(proxy.url)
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
    worker.wait_for_logged("claim request was lost")
