"""Tests for `coalesce` and `window`."""

from __future__ import annotations

import datetime
import time
from typing import Any, TypedDict
from unittest import mock

import pytest

from groupqueue import Delivery, Outgoing, get_queue, handler, publish_many, registry
from groupqueue.conf import get_config
from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.calls.worker import Window
from groupqueue.core.operations.resharding import Resharding
from groupqueue.exceptions import HandlerError, ServerUnavailable
from groupqueue.testing import run_until_empty
from groupqueue.transport.connections import get_transport
from groupqueue.worker.dispatch import message_coalescing, planner
from groupqueue.worker.dispatch.shard_client import ShardClient
from groupqueue.worker.leases import OwnedLease
from tests.shards.conftest import group_in_shard
from tests.worker.harness import NO_POLLING, WorkerHarness
from tests.worker.local_worker import LocalWorker

HOUR, HOUR_MS = 3600, 3_600_000


class Edit(TypedDict):
    n: int


class Tenants:
    partition_headers = ("tenant",)

    def publishing(self, message: object, queue: str) -> None:
        pass


@pytest.fixture
def handled(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Register the handlers, and return the message numbers that they receive."""
    monkeypatch.setattr(registry, "_handlers", {})
    numbers: list[Any] = []

    @handler("plain")
    @handler("edit", coalesce=True, on_exhausted="dead_letter")
    @handler("edit.window", coalesce=True, window=HOUR)
    def single(delivery: Delivery[Edit]) -> None:
        numbers.append(delivery.payload["n"])

    @handler("batch", batch=3, window=HOUR)
    @handler("mixed", batch=3, window=HOUR, across_groups=True)
    def batch(deliveries: list[Delivery]) -> None:
        numbers.append([delivery.payload["n"] for delivery in deliveries])

    return numbers


pytestmark = pytest.mark.usefixtures("handled")


def make_client(harness: WorkerHarness, batch: int | None = None) -> ShardClient:
    return LocalWorker(harness.queue, concurrency=1000, batch=batch).create_client()


def fetch(client: ShardClient) -> list[OwnedLease]:
    """Fetch as the dispatcher does, and return the leases that are ready to be handled."""
    client.finish_fetch(client.start_fetch(400, 400))
    lease_planner = planner.Planner(client._table, use_windows=True)
    client.run(lease_planner.plan(client.extender))
    lease_planner.batcher.stop_gathering()
    return [owned for call in lease_planner.take_ready() for owned in call.leases]


def heads(items: list[OwnedLease]) -> list[int]:
    return [item.deliveries[0].payload["n"] for item in items]


def sweep(harness: WorkerHarness, window: Window, **options: int) -> int:
    call = calls.worker.sweep_windows(get_config(harness.queue).prefix, window, **options)
    return get_transport(harness.queue).perform(call)


def get_wait_ms(harness: WorkerHarness, position: int = 0, group: str = "g") -> float:
    """Return the delay between a message's publish time and its group's due time."""
    element = harness.client.lindex(harness.keys.named(f"q:{group}"), position)
    return harness.client.zscore(harness.keys.ready(0), group) - int(element[32:45])


def intercept_removal(client: ShardClient, replacement: Any) -> None:
    """Intercept the second `supersede` call, which removes the superseded messages.

    `replacement` is called instead. It receives a function that performs the original call.
    """
    perform, sent = client.transport.perform, []

    def intercept(call: Any) -> Any:
        sent.append(call)
        return replacement(lambda: perform(call)) if len(sent) == 2 else perform(call)

    client.run = lambda flow: calls.run_flow(flow, intercept, time.sleep)


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"coalesce": "yes"}, "'yes'"),
        ({"coalesce": True, "batch": 5}, "batch=5"),
        ({"window": 5}, "window=5"),
        ({"window": 5, "batch": 1}, "window=5"),
        *(({"coalesce": True, "window": bad}, repr(bad)) for bad in (0, -1, True, "soon", 10**9)),
    ],
)
def test_invalid_options_are_rejected(options, named):
    with pytest.raises(HandlerError, match=named):
        handler("topic", **options)


@pytest.mark.parametrize("window", [90, "90s", datetime.timedelta(seconds=90)])
def test_window_accepts_durations(window):
    assert handler("topic", coalesce=True, window=window)(print).window_ms == 90_000


# Coalescing -----------------------------------------------------------------------------


def test_only_the_newest_of_consecutive_messages_is_handled(harness, handled):
    harness.publish_numbered("edit", ["g"], 2500)
    for n, topic in enumerate(["plain", "edit", "edit", "edit.window"]):
        harness.publish(topic, n=n)

    assert run_until_empty(harness.queue).processed == 4

    assert handled == [2499, 0, 2, 3]
    counters = harness.snapshot().counters
    assert (counters["superseded"], counters["acked"]) == (2500, 2504)
    assert not get_queue(harness.queue).check_integrity().faults


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ({"headers": {"tenant": "a"}}, {"headers": {"tenant": "b"}}, [1, 2]),
        ({"headers": {"trace": "a"}}, {"headers": {"trace": "b"}}, [2]),
        ({}, {"expires_in": HOUR}, [1, 2]),
        ({"expires_in": 2 * HOUR}, {"expires_in": HOUR}, [1, 2]),
        ({"expires_in": HOUR}, {"expires_in": HOUR}, [2]),
        ({"expires_in": HOUR}, {}, [2]),
        ({}, {"delay": HOUR, "hold": True}, [1]),
    ],
)
def test_superseding_respects_tenants_expiry_times_and_held_messages(
    harness, handled, first, second, expected
):
    harness.configure(MIDDLEWARE=[f"{__name__}.Tenants"])
    harness.publish("edit", n=1, options=first)
    harness.publish("edit", n=2, options=second)

    run_until_empty(harness.queue)

    assert handled == expected


@pytest.mark.parametrize("body", [b"corrupt", b'["edit",{"n":"text"}]'])
def test_invalid_message_does_not_supersede_earlier_messages(harness, handled, body):
    harness.publish_numbered("edit", ["g"], 3)
    get_transport(harness.queue).publish("g", body)

    assert run_until_empty(harness.queue, raise_errors=False).failed == 1
    assert handled == [2]


def test_concurrent_groups_ignore_coalesce_and_window(harness):
    harness.publish_numbered("edit.window", ["g"], 5, width=2)

    assert heads(fetch(make_client(harness))) == [0, 1]


def test_superseded_messages_are_in_the_history_if_a_wakeup_follows_a_loss(harness):
    harness.configure(HISTORY={"count": 100})
    client = make_client(harness)
    harness.publish_numbered("edit", ["g"], 3)
    client.record_wakeup()  # As after a loss, no fetch has stored the history's limits yet.

    assert heads(fetch(client)) == [2]

    entries = get_queue(harness.queue).history("g").entries
    assert [entry.outcome for entry in entries] == ["superseded", "superseded"]


def test_superseded_messages_are_not_redelivered_after_crash(harness):
    harness.publish_numbered("edit", ["g"], 6)
    client = make_client(harness, batch=4)
    assert heads(fetch(client)) == [5]
    harness.expire_lease("g")

    [item] = fetch(client)

    assert (heads([item]), item.lease.crashes, harness.group("g").depth) == ([5], 1, 1)


def test_attempt_count_is_reset_when_a_failed_message_is_superseded(harness):
    harness.publish("edit", n=1)
    client = make_client(harness)
    client.transport.settle(Settlement.retry(fetch(client)[0].lease, 0, "boom"))
    harness.publish("edit", n=2)

    [item] = fetch(client)

    assert (heads([item]), item.delivery.attempt) == ([2], 1)
    view = harness.group("g")
    assert (view.deliveries, view.failures, view.last_error) == (1, 0, "")


@pytest.mark.parametrize("to_tail", [True, False])
def test_redriven_message_does_not_supersede_newer_messages(harness, handled, to_tail):
    queue, client = get_queue(harness.queue), make_client(harness)
    harness.publish_numbered("edit", ["g"], 4)
    queue.skip("g", harness.group("g").head_id)
    intercept_removal(client, lambda perform: queue.redrive(to_tail=to_tail) and perform())

    [item] = fetch(client)
    client.transport.settle(Settlement.release(item.lease))
    run_until_empty(harness.queue)

    assert handled == ([3, 0] if to_tail else [1, 3])


def test_several_redriven_messages_are_coalesced(harness):
    queue = get_queue(harness.queue)
    harness.publish_numbered("edit", ["g"], 4)
    # A redriven message only supersedes a message from an earlier millisecond.
    key = harness.keys.fifo("g")
    for index, element in enumerate(harness.client.lrange(key, 0, -1)):
        published = b"%d" % (1_700_000_000_000 + index)
        harness.client.lset(key, index, element[:32] + published + element[45:])
    for _ in range(4):
        queue.skip("g", harness.group("g").head_id)
    queue.redrive()

    with mock.patch.object(calls.worker, "supersede", wraps=calls.worker.supersede) as supersede:
        assert heads(fetch(make_client(harness))) == [3]

    # They are offered one at a time, so larger reads would be wasted.
    limits = [item.read_limit for call in supersede.call_args_list for item in call.args[1]]
    assert max(limits) == limits[0]


def test_delayed_message_does_not_supersede_a_message_published_after_it(harness, handled):
    delayed, _ = publish_many(
        [Outgoing("edit", {"n": 0}, group="g", delay=HOUR), Outgoing("edit", {"n": 1}, group="g")],
        queue=harness.queue,
    )
    get_queue(harness.queue).reschedule(delayed, delay=0)

    run_until_empty(harness.queue)

    assert handled == [1, 0]


def test_stale_lease_cannot_supersede_messages(harness):
    harness.publish_numbered("edit", ["g"], 3)
    client = make_client(harness)
    intercept_removal(client, lambda perform: harness.expire_lease("g") or perform())

    assert fetch(client) == []
    assert harness.group("g").depth == 3


@pytest.mark.parametrize("has_run", [True, False])
def test_lost_reply_does_not_increase_delivery_count(harness, monkeypatch, has_run):
    def lose_reply(perform):
        if has_run:
            perform()
        raise ServerUnavailable("no reply")

    monkeypatch.setattr(planner, "ERROR_DELAY_SECONDS", 0)
    harness.publish_numbered("edit", ["g"], 3)
    client = make_client(harness)
    intercept_removal(client, lose_reply)

    assert fetch(client) == []
    [item] = fetch(client)

    assert (heads([item]), item.lease.deliveries) == ([2], 1)


def test_long_backlog_is_coalesced_over_several_fetches(harness, monkeypatch):
    monkeypatch.setattr(message_coalescing, "MAX_ROUNDS", 2)
    harness.publish_numbered("edit", ["g"], 25)
    client = make_client(harness)

    assert [heads(fetch(client)), heads(fetch(client))] == [[], [24]]


def test_backlog_of_large_messages_is_coalesced_in_one_fetch(harness):
    for n in range(12):
        for group in "abc":
            harness.publish("edit", group, n=n, padding="x" * 200_000)

    assert heads(fetch(make_client(harness))) == [11, 11, 11]


@pytest.mark.parametrize("scope", ["queue", "group"])
def test_only_handler_calls_count_towards_rate_limit(harness, scope):
    harness.configure(RATE={scope: "1/h:3"})
    client, started = make_client(harness, batch=10), []
    for _ in range(4):
        harness.publish_numbered("edit.window", ["g"], 20)
        assert fetch(client) == []
        sweep(harness, Window("edit.window", 0))
        for item in fetch(client):
            started.append(item)
            client.transport.ack(item.lease)

    assert heads(started) == [19, 19, 19]


# Windows --------------------------------------------------------------------------------


def test_later_messages_do_not_extend_the_batching_window(harness):
    client = make_client(harness)
    harness.publish("edit.window", n=1)
    assert fetch(client) == []
    harness.publish("edit.window", n=2)
    sweep(harness, Window("edit.window", HOUR_MS))

    assert (get_wait_ms(harness), harness.group("g").deliveries) == (HOUR_MS, 0)
    assert not get_queue(harness.queue).check_integrity().faults

    get_queue(harness.queue).retry("g")
    client._table.give_back(fetch(client))  # Simulate a worker whose threads are all busy.
    assert heads(fetch(client)) == [2]


def test_batching_window_ends_before_any_message_expires(harness):
    harness.publish("edit.window", n=1, options={"expires_in": HOUR})
    fetch(make_client(harness))
    assert get_wait_ms(harness) == HOUR_MS / 2

    harness.publish("plain", n=2, options={"expires_in": 600})
    sweep(harness, Window("edit.window", HOUR_MS))
    assert get_wait_ms(harness, position=1) == 300_000


@pytest.mark.parametrize(("count", "max_batch"), [(3, None), (2, 2)])
def test_full_batch_is_delivered_before_window_ends(harness, count, max_batch):
    harness.publish_numbered("batch", ["g"], count)

    assert heads(fetch(make_client(harness, max_batch))) == [0]


def test_sweep_of_batching_windows_is_throttled_and_covers_all_groups(harness):
    client, window = make_client(harness), Window("batch", HOUR_MS, 3)
    harness.publish_numbered("batch", [f"g{n:04}" for n in range(1100)], 1)
    assert fetch(client) + fetch(client) + fetch(client) == []
    harness.publish_numbered("batch", ["g1099"], 2)

    assert sweep(harness, window) == sweep(harness, window, interval_ms=HOUR_MS) == 1100
    assert sweep(harness, window) == 1099
    assert [item.lease.group for item in fetch(client)] == ["g1099"]


@pytest.mark.parametrize("last_group", ["a", "c"])
def test_groups_that_are_batched_together_share_a_batching_window(harness, last_group):
    client = make_client(harness)
    for group in "ab":
        harness.publish("mixed", group, n=0)
        assert fetch(client) == []
    assert harness.group("a").due_at == harness.group("b").due_at

    harness.publish("mixed", last_group, n=1)
    if last_group == "a":
        sweep(harness, Window("mixed", HOUR_MS, 3, is_shared=True))

    assert {item.lease.group for item in fetch(client) + fetch(client)} == {"a", "b", last_group}


def test_run_until_empty_skips_batching_windows_but_not_pauses_or_retry_delays(harness, handled):
    client, queue = make_client(harness), get_queue(harness.queue)
    for n, group in enumerate(["waiting", "paused", "failed"]):
        harness.publish("edit.window", group, n=n)
    fetch(client)
    queue.pause("paused")
    queue.retry("failed")
    client.transport.settle(Settlement.retry(fetch(client)[0].lease, 600))

    run_until_empty(harness.queue)

    assert handled == [0]


def test_window_continues_after_resharding(harness):
    group, queue = group_in_shard(1, 2), get_queue(harness.queue)
    client = make_client(harness)
    harness.publish("batch", group, n=0)
    fetch(client)
    due_at = harness.group(group).due_at

    queue.run(Resharding(queue.shards, 2, print).flow())
    harness.configure(SHARDS=2)

    assert fetch(client.for_shard(1)) == []
    assert harness.group(group).due_at == due_at
    assert run_until_empty(harness.queue).processed == 1


# Worker processes -------------------------------------------------------------------------

HANDLERS = """
from groupqueue import handler
from tests.worker.project.handlers import traces

@handler("w.plain")
@handler("w.short", coalesce=True, window=0.2)
@handler("w.long", coalesce=True, window=3600)
async def single(delivery):
    traces.record("called", delivery, numbers=[delivery.payload["n"]])

@handler("w.batch", batch=3, window=3600)
@handler("w.mixed", batch=3, window=3600, across_groups=True)
def batch(deliveries):
    traces.record("called", deliveries[0], numbers=[d.payload["n"] for d in deliveries])
"""


@pytest.mark.long
def test_worker_waits_for_batching_windows_except_in_burst_mode(harness):
    def wait_for_call(number: int) -> list[int]:
        return harness.traces.wait_for("called", number)[number - 1].numbers

    harness.add_app("windows", HANDLERS)
    harness.config.constants |= NO_POLLING
    harness.publish("w.plain", "long", n=-1)
    harness.publish_numbered("w.long", ["long"], 50)
    harness.publish("w.batch", "batch", n=7)
    harness.publish_numbered("w.mixed", ["a", "b"], 1)
    worker = harness.start_worker("--concurrency", 1, "--batch", 5)
    harness.wait_until(lambda snapshot: len(snapshot.parked) == 4, "the windows to open")

    harness.publish_numbered("w.short", ["short"], 20)
    assert wait_for_call(2) == [19]
    harness.publish_numbered("w.batch", ["batch"], 2)
    assert wait_for_call(3) == [7, 0, 1]
    harness.publish("w.mixed", "c", n=1)
    assert wait_for_call(4) == [0, 0, 1]
    worker.request_stop()
    assert worker.wait() == 0

    harness.publish("w.batch", "batch", n=8)
    assert harness.start_worker("--burst").wait() == 0
    assert sorted(trace.numbers for trace in harness.traces.all("called")[4:]) == [[8], [49]]
