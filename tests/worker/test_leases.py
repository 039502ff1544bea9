"""Does a lease last as long as its handler runs, through what befalls the server meanwhile?"""

from __future__ import annotations

from groupqueue import get_queue
from tests.servers import Server
from tests.transport.proxy import Proxy
from tests.worker.harness import WorkerHarness


def test_handlers_keep_their_groups_for_longer_than_a_lease_lasts(harness: WorkerHarness) -> None:
    harness.configure(VISIBILITY_TIMEOUT=4)
    for topic in ("gate", "gate.async"):
        harness.publish(topic, topic)
        harness.publish(topic, "wide", width=2)
    harness.start_worker("--concurrency", 4)
    tokens = {trace.token for trace in harness.wait_for_started(4)}
    # It would take the groups if they came free.
    harness.start_worker("--concurrency", 4)

    def are_overdue(_: object) -> bool:
        leased = harness.snapshot()
        assert {view.token for view in leased.leased} == tokens
        # A token is the server's clock in µs at the claim.
        return leased.taken_at.timestamp() > max(tokens) / 1e6 + 4.5

    harness.wait_until(are_overdue, "the time of a lease")
    harness.open_gate()

    assert not any(trace.lease_lost for trace in harness.wait_for_ended(4))
    harness.wait_until_drained()
    assert harness.snapshot().counters["delivered"] == 4


def test_failure_06_a_handler_that_lets_no_thread_run_for_seconds_costs_no_lease(
    harness: WorkerHarness,
) -> None:
    harness.configure(VISIBILITY_TIMEOUT=5)
    harness.publish("gate", "beside")
    # Again and again, for longer than a lease lasts.
    harness.publish("freeze", "freezing", seconds=1, times=6)
    harness.start_worker("--concurrency", 2)

    harness.wait_for_ended(group="freezing")
    harness.open_gate()

    assert not any(trace.lease_lost for trace in harness.wait_for_ended(2))
    harness.wait_until_drained()
    counters = harness.snapshot().counters
    assert (counters["delivered"], counters["acked"]) == (2, 2)


def test_failure_18_the_lease_keeper_does_not_depend_on_connections_that_handlers_exhaust(
    harness: WorkerHarness,
) -> None:
    harness.configure(CONNECTION="tests.worker.project.connections.one_connection")
    harness.publish("hog")
    harness.start_worker("--concurrency", 2)
    harness.wait_for_started()

    harness.wait_for_renewal()
    harness.open_gate()

    [ended] = harness.wait_for_ended()
    assert not ended.lease_lost


def test_failure_05_renewal_survives_an_outage_shorter_than_the_lease(
    valkey_stage: WorkerHarness, valkey: Server
) -> None:
    valkey_stage.configure(VISIBILITY_TIMEOUT=9)
    valkey_stage.publish("gate")
    worker = valkey_stage.start_worker()
    valkey_stage.wait_for_started()

    valkey.pause()
    # The lease has been due for renewal at a third of its time: an attempt has failed.
    worker.wait_for_logged("cannot be reached by the lease keeper; trying again")
    valkey.resume()

    valkey_stage.wait_for_renewal()
    valkey_stage.open_gate()
    [ended] = valkey_stage.wait_for_ended()
    assert not ended.lease_lost
    assert valkey_stage.traces.all("lease_lost") == []


def test_failure_05_a_handler_learns_that_its_lease_ended_in_an_outage(
    valkey_stage: WorkerHarness, valkey: Server
) -> None:
    valkey_stage.configure(VISIBILITY_TIMEOUT=2)
    valkey_stage.publish("mind_lease")
    worker = valkey_stage.start_worker()
    [started] = valkey_stage.wait_for_started()

    valkey.pause()
    [lost] = valkey_stage.traces.wait_for("lease_lost")
    valkey_stage.traces.wait_for("gave way")
    valkey.resume()

    assert (lost.pid, lost.token) == (started.pid, started.token)
    # Its result counts no more: the message is delivered again.
    again = valkey_stage.wait_for_started(2)[1]
    assert (again.id, again.crashes) == (started.id, 1)
    worker.wait_for_logged("lease lost")


def test_failure_05_an_error_that_is_none_of_the_servers_does_not_end_renewal(
    harness: WorkerHarness,
) -> None:
    harness.add_app("breaking", BREAKING_RENEWAL)
    harness.publish("gate")
    worker = harness.start_worker()
    harness.wait_for_started()

    worker.wait_for_logged("the lease keeper met an error")
    harness.wait_for_renewal()


BREAKING_RENEWAL = """
from groupqueue.transport.redis import RedisTransport

renew = RedisTransport.renew
left = ["once"]

def breaking_renew(*arguments, **options):
    if left:
        left.pop()
        raise ZeroDivisionError("no error of the driver or the server")
    return renew(*arguments, **options)

RedisTransport.renew = breaking_renew
"""


def test_a_lease_that_an_operator_ends_is_noticed_once_while_its_handler_runs(
    harness: WorkerHarness,
) -> None:
    for group, width in (("plain", None), ("wide", 2), ("wide", 2)):
        harness.publish("mind_lease", group, width=width)
    harness.start_worker("--concurrency", 3)
    started = harness.wait_for_started(3)
    taken = [trace for trace in started if trace.group == "plain"] + [
        next(trace for trace in started if trace.group == "wide")
    ]

    for trace in taken:
        assert get_queue(harness.queue).release(trace.group, trace.token)

    gave_way = harness.traces.wait_for("gave way", 2)
    harness.wait_for_started(5)  # so the results of the first ones were refused by now
    assert {trace.token for trace in gave_way} == {trace.token for trace in taken}
    lost = harness.traces.all("lease_lost")
    assert sorted((trace.group, trace.sender) for trace in lost) == [
        ("plain", "mind_lease"),
        ("wide", "mind_lease"),
    ]
    assert [trace.details["arguments"] for trace in lost] == [["delivery"]] * 2


def test_a_claim_whose_reply_comes_after_the_lease_is_not_handled(harness: WorkerHarness) -> None:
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
    answer = begin(transport, call)

    def late_answer():
        turned = answer()
        if turned.rows and not traces.all("claimed"):
            traces.leave("claimed", token=calls.decode_token(turned.rows[0]))
            time.sleep(call.arguments[2] / 1000)  # as long as the lease lasts
        return turned

    return late_answer

RedisTransport.begin = begin_late
"""


# Results that cannot be delivered at once ---------------------------------------------------------


def test_failure_09_a_finished_message_is_acknowledged_after_an_outage_longer_than_many_retries(
    own_stage: WorkerHarness, own_server: Server
) -> None:
    own_stage.configure(VISIBILITY_TIMEOUT=60)
    own_stage.config.constants["groupqueue.worker.logs.REMIND_SECONDS"] = 0
    own_stage.publish("gate", n=0)
    own_stage.publish("note", n=1)
    worker = own_stage.start_worker()
    own_stage.wait_for_started()
    own_server.kill()

    own_stage.open_gate()
    own_stage.wait_for_ended(n=0)
    worker.wait_for_logged("trying again", times=3)
    own_server.start()

    own_stage.wait_for_ended(n=1)
    own_stage.wait_until_drained()
    assert len(own_stage.traces.all("started")) == 2


def test_failure_09_a_result_whose_answer_was_lost_is_told_to_be_unknown(
    valkey_stage: WorkerHarness, valkey: Server
) -> None:
    harness = valkey_stage
    harness.configure(VISIBILITY_TIMEOUT=60)
    # What the worker sends while its only place is taken is the result.
    harness.config.constants["groupqueue.worker.services.heartbeats.HEARTBEAT_SECONDS"] = 3600
    harness.publish("gate", n=0)
    harness.publish("note", n=1)
    with Proxy(valkey.port) as proxy:
        harness.work_through(proxy.url)
        worker = harness.start_worker()
        harness.wait_for_started()
        proxy.lose_reply()
        harness.open_gate()

        worker.wait_for_logged("whether the settlement took effect is unknown")
        harness.wait_for_ended(n=1)
        harness.wait_until_drained()

    # It had, and the group has gone on.
    assert [trace.n for trace in harness.traces.all("started")] == [0, 1]
    assert harness.snapshot().counters["acked"] == 2


def test_failure_09_a_result_that_outlasts_its_lease_is_told_to_be_unknown_and_the_lease_lost(
    own_stage: WorkerHarness, own_server: Server
) -> None:
    own_stage.configure(VISIBILITY_TIMEOUT=2)
    own_stage.publish("gate", n=0)
    worker = own_stage.start_worker()
    [started] = own_stage.wait_for_started()
    own_server.kill()

    own_stage.open_gate()
    own_stage.wait_for_ended(n=0)
    # Until then it is kept, and tried again.
    [lost] = own_stage.traces.wait_for("lease_lost")
    own_server.start()

    worker.wait_for_logged("whether the settlement took effect is unknown")
    assert lost.token == started.token
    again = own_stage.wait_for_ended(2, n=0)[1]
    assert (again.id, again.crashes) == (started.id, 1)
    own_stage.wait_until_drained()
