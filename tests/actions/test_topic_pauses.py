"""Tests for pausing a topic."""

from __future__ import annotations

import datetime
import json
import time
from typing import Any

import pytest

from groupqueue import Delivery, get_queue, handler, periodic, publish, registry
from groupqueue.core import calls
from groupqueue.core.inspection.dead_letters import DeadLetterFilter
from groupqueue.core.settlements import Settlement
from groupqueue.exceptions import InvalidArgument
from groupqueue.testing import run_until_empty
from groupqueue.transport.connections import get_transport
from tests.management.conftest import run_cli
from tests.management.queue_states import PAUSES
from tests.worker.local_worker import LocalWorker


@pytest.fixture(autouse=True)
def own_registry(default_client: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry, "_handlers", {})


def record(*topics: str, **options: Any) -> list[tuple[Any, int]]:
    handled: list[tuple[Any, int]] = []
    for topic in topics:

        @handler(topic, **options)
        def handle(argument: Any) -> None:
            deliveries = argument if isinstance(argument, list) else [argument]
            handled.extend((delivery.payload, delivery.attempt) for delivery in deliveries)

    return handled


def send_heartbeat(worker: str = "worker", **fields: Any) -> calls.worker.Heartbeat:
    call = calls.worker.heartbeat(
        get_queue().prefix, worker, {"pid": 1, **fields}, retention_ms=60_000
    )
    return get_queue().perform(call)


@pytest.mark.parametrize(
    "options", [{}, {"batch": 10}, {"batch": 10, "across_groups": True}], ids=str
)
@pytest.mark.parametrize("concurrency", [{}, {"width": 2}], ids=["ordered", "wide"])
def test_groups_wait_in_order_without_using_attempts(options: Any, concurrency: Any) -> None:
    queue, handled = get_queue(), record("crm", "mail", max_attempts=1, **options)
    publish("mail", "a0", group="a")
    publish("crm", "a1", group="a")
    publish("mail", "a2", group="a")
    publish("mail", "b0", group="b")
    publish("crm", "c0", group="c", **concurrency)

    assert queue.pause_topic("crm")
    assert not queue.pause_topic("crm")
    assert not run_until_empty(advance_parked=True).failures
    assert sorted(handled) == [("a0", 1), ("b0", 1)]
    assert not queue.check_integrity().faults

    handled.clear()
    assert queue.resume_topic("crm")
    assert not queue.resume_topic("crm")
    run_until_empty()
    assert sorted(handled) == [("a1", 1), ("a2", 1), ("c0", 1)]
    assert handled.index(("a1", 1)) < handled.index(("a2", 1))
    assert not queue.check_integrity().faults


@pytest.mark.parametrize("kind", PAUSES)
@pytest.mark.parametrize(
    ("limit", "concurrency"),
    [({}, {}), ({"retry_for": "1h"}, {"width": 2}), ({"max_block": "1h"}, {})],
    ids=["outage", "retry_for", "max_block"],
)
def test_pause_restarts_time_limits_once(
    default_client: Any, kind: str, limit: Any, concurrency: Any
) -> None:
    queue, (pause, resume) = get_queue(), PAUSES[kind]

    @handler("crm", backoff=(600, 600), **limit)
    def fail(delivery: Delivery) -> None:
        raise ConnectionRefusedError

    def attempt() -> str:
        queue.retry("a")
        [failure] = run_until_empty(raise_errors=False, advance_parked=False).failures
        return failure.outcome

    def let_two_hours_pass() -> None:
        for key in (f"{queue.prefix}:failures", f"{queue.prefix}:outages"):
            for group, entry in default_client.hgetall(key).items():
                count, since_ms = map(int, entry.split())
                default_client.hset(key, group, f"{count} {since_ms - 7_200_000}")
        for key in default_client.keys(f"{queue.prefix}:resumed:*"):
            default_client.decrby(key, 7_200_000)

    publish("crm", 1, group="a", **concurrency)
    assert attempt() == "retry"
    pause(queue)
    let_two_hours_pass()
    resume(queue)

    if kind in ("topic", "group", "queue"):
        assert attempt() == "retry"
        assert not queue.check_integrity().faults
        let_two_hours_pass()
    assert attempt() == "halt"


def test_pause_is_reported_as_a_pause() -> None:
    queue = get_queue()
    record("crm")
    publish("crm", 1, group="a")
    queue.pause_topic("crm", "The CRM\tis down\n", user="eve")
    run_until_empty()

    snapshot, explanation = queue.snapshot(), queue.explain("a")
    [pause] = snapshot.paused_topics
    assert (pause.topic, pause.user, pause.reason) == ("crm", "eve", "The CRM is down")
    assert (pause.groups, snapshot.unhandled) == (1, ())
    assert not any(tier.longest_wait_seconds for tier in snapshot.tiers)
    assert (explanation.state, explanation.group.paused_topic) == ("parked", "crm")
    assert explanation.reason.endswith("paused by eve: The CRM is down")
    assert queue.errors()[:2] == ((), 0)
    report = run_cli("doctor", "--json").stdout
    assert '"topic-paused"' in report
    assert "by eve" in report
    assert '"unhandled"' not in report
    assert json.loads(run_cli("stats", "--json").stdout)["paused_topics"][0]["groups"] == 1


def test_concurrent_group_waits_in_order() -> None:
    queue, handled = get_queue(), record("crm", "mail")
    ids = [publish("crm", number, group="a", width=2) for number in range(10)]
    publish("mail", 10, group="a")
    queue.pause_topic("crm", "down", user="eve")
    run_until_empty(advance_parked=True)

    explanation = queue.explain("a")
    view = explanation.group
    assert (view.state, view.started, view.in_flight, view.depth) == ("parked", 2, 0, 9)
    assert explanation.reason.endswith("'crm' has been paused by eve: down")
    assert not queue.check_integrity().faults

    assert queue.skip("a", ids[0]) == "ok"
    run_until_empty()
    assert (queue.explain("a").group.started, handled) == (2, [])

    queue.resume_topic("crm")
    assert not queue.explain("a").group.in_flight
    assert not queue.check_integrity().faults
    run_until_empty()
    assert handled == [(number, 1) for number in range(1, 11)]


def test_waiting_message_has_no_retry_or_due_time() -> None:
    record("crm")
    message_id = publish("crm", 1, group="a")
    get_queue().pause_topic("crm")
    run_until_empty()

    assert json.loads(run_cli("message", message_id, "--json").stdout)["actions"] == [
        "skip",
        "cancel",
    ]
    assert "next attempt" not in run_cli("explain", "a").stdout
    assert "topic is paused" in run_cli("retry", "a").stderr


def test_failing_message_keeps_its_error_and_its_attempts() -> None:
    queue = get_queue()

    @handler("crm", max_attempts=2, backoff=(60, 60))
    def fail(delivery: Delivery) -> None:
        raise ConnectionError("refused")

    publish("crm", 1, group="a")
    run_until_empty(raise_errors=False)
    queue.pause_topic("crm")
    assert not run_until_empty(advance_parked=True).failures

    view = queue.explain("a").group
    assert (view.paused_topic, view.failures, view.deliveries) == ("crm", 1, 1)
    queue.resume_topic("crm")
    assert "refused" in queue.explain("a").group.last_error


def test_pause_applies_within_a_lease_of_several_messages() -> None:
    handled = record("crm", "mail")
    for topic in ("mail", "mail", "crm", "mail"):
        publish(topic, topic, group="a")
    get_queue().pause_topic("crm")
    worker = LocalWorker(batch=10)
    client = worker.create_client()

    client.finish_fetch(client.start_fetch(1, 1))
    [held] = worker.table.take_claimed()
    worker.table.enqueue([worker.prepare(held)])
    worker.run_next()

    assert handled == [("mail", 1), ("mail", 1)]


def test_group_that_is_parked_after_the_resume_is_due() -> None:
    queue, transport = get_queue(), get_transport()
    publish("crm", 1, group="a")
    queue.pause_topic("crm")
    reply = transport.fetch("worker", [], 1, visibility=60)
    assert reply.paused_topics == ["crm"]

    queue.resume_topic("crm")
    transport.fetch(
        "worker", [Settlement.paused(reply.leases[0], 600, "crm", "crm")], 0, visibility=60
    )

    assert queue.explain("a").state == "due"


def test_heartbeats_only_scan_the_groups_after_an_interrupted_resume() -> None:
    queue, handled = get_queue(), record("crm")
    publish("crm", 1, group="a")
    queue.pause_topic("crm")
    queue.pause_topic("other")
    run_until_empty()
    assert not send_heartbeat().unhandled
    assert not queue.perform(calls.worker.adopt(queue.prefix, ["crm"]))[1]

    queue.perform(calls.operations.resume_topic(queue.prefix, "crm"))

    assert send_heartbeat().unhandled
    queue.perform(calls.worker.adopt(queue.prefix, ["another topic"]))
    run_until_empty()
    assert handled == [(1, 1)]


def test_group_goes_on_when_its_first_message_changes() -> None:
    queue, handled = get_queue(), record("crm", "mail")
    redriven = publish("mail", "redriven", group="c")
    queue.skip("c", redriven)
    skipped = publish("crm", 1, group="a")
    publish("mail", "after the skip", group="a")
    publish("crm", 1, group="b", expires_in=120)
    publish("crm", 1, group="c")
    queue.pause_topic("crm")
    run_until_empty()

    queue.redrive(DeadLetterFilter())
    queue.skip("a", skipped)
    assert not queue.explain("c").group.paused_topic
    run_until_empty()

    assert sorted(handled) == [("after the skip", 1), ("redriven", 1)]
    view = queue.explain("b").group
    assert view.due_at
    assert view.head_published_at
    assert view.due_at <= view.head_published_at + datetime.timedelta(seconds=120)


def test_schedule_skips_its_ticks_during_the_pause() -> None:
    queue = get_queue()
    record("report", every=3600)
    schedule = periodic.get_schedules("default")["report"]

    def tick(seconds_ago: int) -> str:
        at = datetime.datetime.fromtimestamp(now - seconds_ago, datetime.UTC)
        envelope = periodic.build_tick_envelope(schedule, at)
        tick_ms = (now - seconds_ago) * 1000
        return queue.run(periodic.tick_flow(schedule, envelope, tick_ms=tick_ms)).word

    now = int(time.time())
    queue.pause_topic("report")
    assert [tick(30), tick(20)] == ["paused", "paused"]
    [status] = periodic.upcoming(queue)
    assert (status.state, status.became, status.backlog) == ("paused", "paused", 0)

    queue.resume_topic("report")
    assert [tick(20), tick(10)] == ["known", "published"]


def test_commands_log_the_action_and_warn_about_older_workers_and_typos() -> None:
    record("crm.sync")
    send_heartbeat("new", topic_pauses=1)
    assert not run_cli("pause-topic", "crm.sync", "--comment", "down").stderr
    assert "pause-ignored" not in run_cli("doctor", "--json").stdout

    send_heartbeat("old")
    warnings = run_cli("pause-topic", "crm.snyc").stderr
    assert "too old" in warnings
    assert "spelling" in warnings
    assert "pause-ignored" in run_cli("doctor", "--json").stdout
    run_cli("resume-topic", "crm.snyc")

    [pause] = get_queue().snapshot().paused_topics
    first, _, last = reversed(get_queue().audit_log())
    assert (pause.topic, pause.reason, pause.user) == ("crm.sync", "down", first.user)
    assert (first.action, last.action) == ("pause-topic", "resume-topic")
    assert "spelling" in run_cli("retry-topic", "crm.snyc").stderr
    assert "spelling" not in run_cli("retry-topic", "crm.sync").stderr


def test_pausing_an_empty_group_warns_if_a_topic_has_its_name() -> None:
    record("crm.sync", "busy")
    publish("busy", 1, group="busy")

    assert "pause-topic" in run_cli("pause", "crm.sync").stderr
    assert not run_cli("pause", "busy").stderr
    assert not run_cli("pause", "order-17").stderr
    assert get_queue().explain("crm.sync").state == "paused"


def test_limits_and_similar_names() -> None:
    queue = get_queue()
    names = [f"%[.{number}\N{ROCKET}" for number in range(99)] + ["%["]
    assert all(map(queue.pause_topic, names))
    for topic in ("one too many", "line\nbreak"):
        with pytest.raises(InvalidArgument):
            queue.pause_topic(topic)

    assert queue.resume_topic(names.pop(1))
    assert [pause.topic for pause in queue.snapshot().paused_topics] == names
