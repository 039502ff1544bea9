"""Tests for lease renewal and lease loss."""

from __future__ import annotations

import time

import pytest

from groupqueue import get_queue
from support.proxy import Proxy
from support.servers import Server, wait_until
from tests.worker.harness import WorkerHarness


@pytest.mark.long
def test_leases_are_renewed_past_visibility_timeout(harness: WorkerHarness) -> None:
    harness.configure(VISIBILITY_TIMEOUT=4)
    for topic in ("gate", "gate.async"):
        harness.publish(topic, topic)
        harness.publish(topic, "concurrent", width=2)
    harness.start_worker("--concurrency", 4)
    tokens = {trace.token for trace in harness.wait_for_started(4)}
    # This worker would claim the groups if their leases expired.
    harness.start_worker("--concurrency", 4)

    def is_past_timeout(_: object) -> bool:
        leased = harness.snapshot()
        assert {view.token for view in leased.leased} == tokens
        # A token is the server time of the claim in µs.
        return leased.taken_at.timestamp() > max(tokens) / 1e6 + 4.5

    harness.wait_until(is_past_timeout, "the visibility timeout to pass")
    harness.open_gate()

    assert not any(trace.lease_lost for trace in harness.wait_for_ended(4))
    harness.wait_until_drained()
    assert harness.snapshot().counters["delivered"] == 4


@pytest.mark.long
@pytest.mark.failure_mode(row=6)
def test_lease_survives_handler_holding_gil(
    harness: WorkerHarness,
) -> None:
    harness.configure(VISIBILITY_TIMEOUT=5)
    harness.publish("gate", "neighbour")
    # In total, the GIL is held for longer than the visibility timeout.
    harness.publish("freeze", "freezing", seconds=1, times=6)
    harness.start_worker("--concurrency", 2)

    harness.wait_for_ended(group="freezing")
    harness.open_gate()

    assert not any(trace.lease_lost for trace in harness.wait_for_ended(2))
    harness.wait_until_drained()
    counters = harness.snapshot().counters
    assert (counters["delivered"], counters["acked"]) == (2, 2)


@pytest.mark.long
@pytest.mark.failure_mode(row=18)
def test_renewal_survives_exhausted_connection_pool(
    harness: WorkerHarness,
) -> None:
    harness.configure(CONNECTION="tests.worker.project.connections.one_connection")
    harness.publish("hold_connection")
    harness.start_worker("--concurrency", 2)
    harness.wait_for_started()

    harness.wait_for_renewal()
    harness.open_gate()

    [ended] = harness.wait_for_ended()
    assert not ended.lease_lost


@pytest.mark.long
@pytest.mark.failure_mode(row=5)
def test_renewal_survives_short_outage(valkey_harness: WorkerHarness, valkey: Server) -> None:
    valkey_harness.configure(VISIBILITY_TIMEOUT=9)
    valkey_harness.publish("gate")
    worker = valkey_harness.start_worker()
    valkey_harness.wait_for_started()

    valkey.pause()
    # Wait for the first renewal, at a third of the timeout, to fail.
    worker.wait_for_logged("from the lease renewer; trying again")
    valkey.resume()

    valkey_harness.wait_for_renewal()
    valkey_harness.open_gate()
    [ended] = valkey_harness.wait_for_ended()
    assert not ended.lease_lost
    valkey_harness.stop_workers()
    assert valkey_harness.traces.all("lease_lost") == []


@pytest.mark.long
@pytest.mark.failure_mode(row=5)
def test_handler_sees_lease_lost_during_outage(
    valkey_harness: WorkerHarness, valkey: Server
) -> None:
    valkey_harness.configure(VISIBILITY_TIMEOUT=2)
    valkey_harness.publish("watch_lease")
    worker = valkey_harness.start_worker()
    [started] = valkey_harness.wait_for_started()

    valkey.pause()
    [lost] = valkey_harness.traces.wait_for("lease_lost")
    valkey_harness.traces.wait_for("aborted")
    valkey.resume()

    assert (lost.pid, lost.token) == (started.pid, started.token)
    # The result is discarded. Either the worker releases the lease, or Redis expires it first.
    redelivered = valkey_harness.wait_for_started(2)[1]
    assert (redelivered.id, redelivered.token > started.token) == (started.id, True)
    worker.wait_for_logged("Lease lost")


@pytest.mark.long
@pytest.mark.failure_mode(row=5)
def test_lease_is_lost_at_its_deadline_while_the_renewer_waits_on_a_silent_connection(
    valkey_harness: WorkerHarness, valkey: Server
) -> None:
    harness = valkey_harness
    harness.configure(VISIBILITY_TIMEOUT=2)
    timeout = "groupqueue.transport.driver.client_cloning.FAIL_FAST_TIMEOUT_SECONDS"
    harness.config.constants[timeout] = 3600
    harness.publish("watch_lease")
    with Proxy(valkey.port) as proxy:
        harness.connect_workers_via(proxy.url)
        harness.start_worker()
        [started] = harness.wait_for_started()

        with proxy.silenced():
            [aborted] = harness.traces.wait_for("aborted")
            [lost] = harness.traces.wait_for("lease_lost")

        assert aborted.token == lost.token == started.token
        # The handler returned normally, but its message wasn't acknowledged.
        assert harness.wait_for_started(2)[1].id == started.id


@pytest.mark.long
@pytest.mark.failure_mode(row=5)
def test_renewal_survives_unexpected_error(
    harness: WorkerHarness,
) -> None:
    harness.add_app("breaking", FAILING_RENEWAL)
    harness.publish("gate")
    worker = harness.start_worker()
    harness.wait_for_started()

    worker.wait_for_logged("error in the lease-renewer")
    harness.wait_for_renewal()


FAILING_RENEWAL = """
from groupqueue.transport.redis import RedisTransport

renew = RedisTransport.renew
left = ["once"]

def failing_renew(*arguments, **options):
    if left:
        left.pop()
        raise ZeroDivisionError("unexpected error")
    return renew(*arguments, **options)

RedisTransport.renew = failing_renew
"""


@pytest.mark.long
def test_operator_release_sends_lease_lost_signal_once(
    harness: WorkerHarness,
) -> None:
    for group, width in (("plain", None), ("concurrent", 2), ("concurrent", 2)):
        harness.publish("watch_lease", group, width=width)
    harness.start_worker("--concurrency", 3)
    started = harness.wait_for_started(3)
    released = [trace for trace in started if trace.group == "plain"] + [
        next(trace for trace in started if trace.group == "concurrent")
    ]

    for trace in released:
        assert get_queue(harness.queue).release(trace.group, trace.token)

    aborted = harness.traces.wait_for("aborted", 2)
    harness.wait_for_started(5)  # The stale results have been rejected by now.
    assert {trace.token for trace in aborted} == {trace.token for trace in released}
    harness.stop_workers()
    lost = harness.traces.all("lease_lost")
    assert sorted((trace.group, trace.sender) for trace in lost) == [
        ("concurrent", "watch_lease"),
        ("plain", "watch_lease"),
    ]
    assert [trace.details["arguments"] for trace in lost] == [["delivery"]] * 2


@pytest.mark.long
def test_handler_is_not_called_if_the_lease_expires_before_the_fetch_reply_arrives(
    harness: WorkerHarness,
) -> None:
    harness.configure(VISIBILITY_TIMEOUT=2)
    harness.add_app("late", LATE_REPLY)
    harness.publish("note")
    harness.start_worker()

    [ended] = harness.wait_for_ended()

    [claimed] = harness.traces.all("claimed")
    assert ended.token > claimed.token
    assert [trace.token for trace in harness.traces.all("started")] == [ended.token]


LATE_REPLY = """
import time

from groupqueue.core import calls
from groupqueue.transport.redis import RedisTransport
from tests.worker.project.handlers import traces

begin = RedisTransport.begin

def begin_late(transport, call):
    get_reply = begin(transport, call)

    def late_reply():
        reply = get_reply()
        if call.script == "fetch" and reply.rows and not traces.all("claimed"):
            traces.record("claimed", token=calls.worker.decode_token(reply.rows[0]))
            time.sleep(call.arguments[2] / 1000)  # as long as the lease lasts
        return reply

    return late_reply

RedisTransport.begin = begin_late
"""


# Settlement during outages ----------------------------------------------------------------


@pytest.mark.long
@pytest.mark.failure_mode(row=9)
def test_ack_is_retried_until_server_returns(
    own_harness: WorkerHarness, own_server: Server
) -> None:
    own_harness.configure(VISIBILITY_TIMEOUT=60)
    own_harness.config.constants["groupqueue.worker.logs.LOG_INTERVAL_SECONDS"] = 0
    own_harness.publish("gate", n=0)
    own_harness.publish("note", n=1)
    worker = own_harness.start_worker()
    own_harness.wait_for_started()
    own_server.kill()

    own_harness.open_gate()
    own_harness.wait_for_ended(n=0)
    worker.wait_for_logged("trying again", times=3)
    own_server.start()

    own_harness.wait_for_ended(n=1)
    own_harness.wait_until_drained()
    assert len(own_harness.traces.all("started")) == 2


@pytest.mark.failure_mode(row=9)
def test_worker_logs_an_unknown_outcome_if_a_settlement_reply_is_lost(
    valkey_harness: WorkerHarness, valkey: Server
) -> None:
    harness = valkey_harness
    harness.configure(VISIBILITY_TIMEOUT=60)
    # Without heartbeats, the busy worker's next request is the settlement.
    harness.config.constants["groupqueue.worker.services.heartbeats.HEARTBEAT_SECONDS"] = 3600
    harness.publish("gate", n=0)
    harness.publish("note", n=1)
    with Proxy(valkey.port) as proxy:
        harness.connect_workers_via(proxy.url)
        worker = harness.start_worker()
        harness.wait_for_started()
        proxy.lose_reply()
        harness.open_gate()

        worker.wait_for_logged("Could not confirm")
        harness.wait_for_ended(n=1)
        harness.wait_until_drained()

    # The first settlement did take effect.
    assert [trace.n for trace in harness.traces.all("started")] == [0, 1]
    assert harness.snapshot().counters["acked"] == 2


@pytest.mark.long
@pytest.mark.failure_mode(row=9)
def test_message_is_redelivered_if_lease_expires_before_settlement(
    own_harness: WorkerHarness, own_server: Server
) -> None:
    own_harness.configure(VISIBILITY_TIMEOUT=2)
    own_harness.publish("gate", n=0)
    worker = own_harness.start_worker()
    [started] = own_harness.wait_for_started()
    own_server.kill()
    expires_by = time.time() + 2

    own_harness.open_gate()
    own_harness.wait_for_ended(n=0)
    # The settlement is retried while the lease expires.
    [lost] = own_harness.traces.wait_for("lease_lost")
    # The worker's deadline is slightly earlier than the server's.
    wait_until(lambda: time.time() > expires_by, "the lease to expire in Redis")
    own_server.start()

    worker.wait_for_logged("Could not confirm")
    assert lost.token == started.token
    redelivered = own_harness.wait_for_ended(2, n=0)[1]
    assert (redelivered.id, redelivered.crashes) == (started.id, 1)
    own_harness.wait_until_drained()
