"""Tests that only messages that ran use up attempts, crashes, rate allowance or their place."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import pytest
from asgiref.sync import sync_to_async
from django.contrib.auth.models import Group

from groupqueue import Delivery, Reject, get_queue, handler, registry
from groupqueue.exceptions import HandlerError
from groupqueue.testing import run_until_empty
from groupqueue.transport.connections import get_transport
from groupqueue.worker.dispatch import cross_group_batching
from groupqueue.worker.dispatch.dispatcher import Dispatcher
from groupqueue.worker.dispatch.prefetch import Prefetch
from groupqueue.worker.leases import OwnedLease
from tests.fuzz.inline_worker import drain_queue, run_dispatcher
from tests.worker.harness import WorkerHarness
from tests.worker.lifecycle.scenario import APP, Scenario, requires_tasks
from tests.worker.lost_hosts import ALWAYS, lose_host
from tests.worker.traces import wait_until

ALWAYS_PREFETCH = {
    "groupqueue.worker.dispatch.prefetch.PREFETCH_WINDOW_SECONDS": 3600,
    "groupqueue.worker.dispatch.prefetch.PREFETCH_TIMEOUT_SECONDS": 3600,
}


@pytest.fixture
def inline(harness: WorkerHarness, monkeypatch: pytest.MonkeyPatch) -> WorkerHarness:
    """A harness for handlers that the test declares, and runs in its own process."""
    monkeypatch.setattr(registry, "_handlers", {})
    return harness


@pytest.fixture(scope="module")
def shared(shared_harness: WorkerHarness) -> Scenario:
    """A running worker with the default crash limit."""
    scenario = Scenario(shared_harness, CODEC=f"{APP}.hooks.StepsCodec")
    scenario.start_worker("--concurrency", 4)
    return scenario


class GiveBackSpy:
    """Records the groups that an in-process dispatcher gives back."""

    def __init__(self) -> None:
        self.groups: list[str] = []

    def install(self, dispatcher: Dispatcher) -> None:
        self.dispatcher, give_back = dispatcher, dispatcher.table.give_back

        def record(leases: Iterable[OwnedLease]) -> None:
            leases = list(leases)
            give_back(leases)
            self.groups += [owned.lease.group for owned in leases]

        dispatcher.table.give_back = record  # type: ignore[method-assign]

    def wait_for(self, group: str) -> None:
        wait_until(lambda: self.dispatcher.wake() or group in self.groups, f"{group!r} to return")


# Leases that are given back ---------------------------------------------------------------


@pytest.mark.parametrize(
    ("queue_settings", "width"),
    [
        ({}, None),
        ({}, 2),
        ({"RATE": {"group": "1/h"}}, None),
        ({"RATE": {"queue": "1/h:12"}}, None),
        ({"SHARDS": 2, "RATE": {"group": "1/h"}}, None),
    ],
    ids=["plain", "concurrent", "group rate", "queue rate", "shards"],
)
def test_prefetched_lease_that_is_given_back_costs_nothing(
    inline: WorkerHarness,
    monkeypatch: pytest.MonkeyPatch,
    queue_settings: dict[str, Any],
    width: int | None,
) -> None:
    inline.configure(**queue_settings)
    monkeypatch.setattr(Prefetch, "spare", property(lambda self: 0 if self.is_stalled else 3))
    spy, handled = GiveBackSpy(), []
    groups = [f"g{number:02}" for number in range(12)]
    # Only the first call stalls. Groups that a fetch in progress claims can overtake returned ones.
    is_stalled = property(lambda _: bool(spy.dispatcher.table.running) and not handled)
    monkeypatch.setattr(Prefetch, "is_stalled", is_stalled)

    @handler("t")
    def handle(delivery: Delivery) -> None:
        table = spy.dispatcher.table
        wait_until(lambda: handled or (spy.groups and len(table) == 1), "the others to return")
        handled.append(delivery)

    inline.publish_numbered("t", groups, 1, width=width)

    run_dispatcher(inline.queue, before_run=spy.install)

    order = [delivery.group for delivery in handled]
    assert (sorted(order) if "SHARDS" in queue_settings else order) == groups
    assert {(d.attempt, d.deliveries, d.crashes) for d in handled} == {(1, 1, 0)}


def test_prefetched_lease_costs_nothing_at_shutdown(
    inline: WorkerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    inline.configure(RATE={"group": "1/h"})
    monkeypatch.setattr(Prefetch, "spare", 3)
    monkeypatch.setattr(Prefetch, "is_stalled", False)
    spy, handled = GiveBackSpy(), []
    groups = [f"g{number}" for number in range(8)]

    @handler("t")
    def handle(delivery: Delivery) -> None:
        if not handled:
            wait_until(lambda: spy.dispatcher.table.queued, "a prefetched lease")
            spy.dispatcher.stop("asked to")
        handled.append((delivery.group, delivery.deliveries))

    inline.publish_numbered("t", groups, 1)

    run_dispatcher(inline.queue, before_run=spy.install)
    assert spy.groups
    run_until_empty(inline.queue)

    assert handled == [(group, 1) for group in groups]


def test_rate_limited_group_runs_next_to_an_across_groups_handler(
    inline: WorkerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cross_group_batching, "MAX_WAIT_SECONDS", 0.2)
    spy, handled = GiveBackSpy(), []
    handler("single")(handled.append)

    @handler("across", batch=10, across_groups=True)
    def handle_across(deliveries: list[Delivery]) -> None:
        spy.wait_for("limited")

    inline.publish_numbered("across", ["a", "b"], 1)
    inline.publish_numbered("single", ["limited"], 2)
    get_queue(inline.queue).set_rate("1/h", "limited")

    run_dispatcher(inline.queue, before_run=spy.install)

    assert [(delivery.payload["n"], delivery.deliveries) for delivery in handled] == [(0, 1)]
    assert inline.group("limited").state == "rate-limited"


@pytest.mark.long
def test_crash_costs_prefetched_messages_nothing(harness: WorkerHarness) -> None:
    scenario = Scenario(harness, SHARDS=2, RATE={"group": "1/h"})
    harness.config.constants |= ALWAYS_PREFETCH
    harness.publish_numbered("note", [f"warm-up-{number}" for number in range(15)], 1)
    get_queue(harness.queue).set_rate("100/s", "cause")
    scenario.start_worker()
    harness.wait_until_drained()
    scenario.publish("steps", "cause", "hang", "wait_for_prefetch", "crash")
    scenario.wait_for_hang("cause")
    for group in "abc":
        scenario.publish("steps", group)

    harness.open_gate("cause")

    harness.wait_until_drained()
    assert scenario.counts("cause") == [(1, 0), (1, 1)]
    assert [scenario.counts(group) for group in "abc"] == [[(1, 0)]] * 3


# Crashes ----------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize(
    "stage", ["decoding", "validating", "exiting", pytest.param("importing", marks=requires_tasks)]
)
def test_crash_before_the_handler_is_called_ends_as_poison(
    shared: Scenario, group: str, stage: str
) -> None:
    if stage == "decoding":
        shared.publish("steps", group, on_decode=["crash"])
    elif stage == "validating":
        shared.harness.publish("validated", group, on_validate=["crash"])
    elif stage == "exiting":
        shared.harness.publish("validated", group, on_validate=["exit_python"])
    else:
        from tests.worker.lifecycle.fatal_import import job

        result = job.using(queue_name=shared.harness.queue).enqueue(group)

    wait_until(
        lambda: any("reason" in trace.details for trace in shared.traces.all(group=group)),
        "the message to be exhausted",
    )
    probe = shared.wait_for_round_trip(group)

    [exhausted] = [
        trace for trace in shared.traces.before(probe, group=group) if "reason" in trace.details
    ]
    assert exhausted.reason == "poison"
    assert exhausted.error.startswith("3 workers crashed")
    if stage == "importing":
        assert shared.wait_for_result(result).status == "FAILED"


@pytest.mark.long
def test_only_messages_that_kill_the_process_are_halted(harness: WorkerHarness) -> None:
    scenario = Scenario(harness)
    harness.publish_numbered("note", [f"a{number}" for number in range(30)], 1)
    scenario.publish("steps", "bad-1", "crash", times=ALWAYS)
    harness.publish_numbered("note", [f"c{number}" for number in range(30)], 1)
    scenario.start_worker("--concurrency", 4)
    scenario.traces.wait_for("run", 2, group="bad-1")

    scenario.publish("steps", "bad-2", "crash", times=ALWAYS)
    harness.publish_numbered("note", [f"d{number}" for number in range(30)], 1)

    snapshot = harness.wait_until(
        lambda snapshot: not (snapshot.waiting or snapshot.leased or snapshot.parked),
        "all groups to be empty or halted",
    )
    assert {view.group: view.held_reason for view in snapshot.held} == {
        "bad-1": "poison",
        "bad-2": "poison",
    }


@pytest.mark.long
@pytest.mark.parametrize(("topic", "width"), [("across.final", None), ("steps", 3)])
def test_crash_exhausts_only_its_cause_among_messages_of_one_group(
    harness: WorkerHarness, topic: str, width: int | None
) -> None:
    scenario = Scenario(harness, ON_EXHAUSTED="dead_letter")
    scenario.publish(topic, "g", n=0, width=width)
    cause = scenario.publish(topic, "g", "crash", times=ALWAYS, n=1, width=width)
    scenario.publish(topic, "g", n=2, width=width)

    scenario.start_worker("--concurrency", 3)

    scenario.wait_until_empty("g")
    letters = get_queue(harness.queue).dead_letters().letters
    assert [(letter.message.id, letter.reason) for letter in letters] == [(cause, "poison")]


@pytest.mark.parametrize("runner", [run_until_empty, drain_queue])
@pytest.mark.parametrize("deaths", [2, 3, 7])
@pytest.mark.parametrize(
    "options",
    [{}, {"max_crashes": 2}, {"coalesce": True}, {"batch": 5, "across_groups": True}],
    ids=["plain", "max_crashes", "coalesce", "across_groups"],
)
def test_lost_host_never_exhausts_a_healthy_message(
    inline: WorkerHarness, options: dict[str, Any], deaths: int, runner: Any
) -> None:
    handled: list[Any] = []
    handler("t", **options)(handled.extend if "batch" in options else handled.append)
    inline.publish_numbered("t", "abc", 1)
    lose_host(inline, *"abc", times=deaths)

    runner(inline.queue)

    assert sorted((d.group, d.attempt, d.crashes) for d in handled) == [
        (group, 1, deaths) for group in "abc"
    ]
    assert (inline.backlog(), inline.dead_letters()) == (0, [])


def test_crash_limit_of_one_also_exhausts_a_bystander(inline: WorkerHarness) -> None:
    inline.configure(MAX_CRASHES=1)
    handled: list[Delivery] = []
    handler("t")(handled.append)
    inline.publish("t")
    lose_host(inline, "g")

    run_until_empty(inline.queue, raise_errors=False)

    assert (handled, inline.group().held_reason) == ([], "poison")


def test_topic_named_split_is_not_mistaken_for_a_split_batch(inline: WorkerHarness) -> None:
    inline.publish("split")

    with pytest.raises(HandlerError, match="no handler"):
        run_until_empty(inline.queue)


# Batches ----------------------------------------------------------------------------------


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"])
@pytest.mark.parametrize("across_groups", [False, True], ids=["one group", "across groups"])
@pytest.mark.parametrize(
    ("error", "options"),
    [
        (Reject("invalid"), {"on_exhausted": "dead_letter"}),
        (Reject("invalid"), {}),
        (KeyError(), {"on_error": {KeyError: "dead_letter"}}),
        (KeyError(), {"max_attempts": 2, "on_exhausted": "dead_letter"}),
    ],
    ids=["reject", "reject and halt", "on_error", "max_attempts"],
)
def test_once_batch_exhausts_only_the_invalid_message(
    inline: WorkerHarness,
    error: Exception,
    options: dict[str, Any],
    *,
    across_groups: bool,
    is_async: bool,
) -> None:
    def store(deliveries: list[Delivery]) -> None:
        for delivery in deliveries:
            if delivery.payload["n"] == 9:
                raise error
            Group.objects.create(name=f"{delivery.group}{delivery.payload['n']}")
            delivery.acknowledge()

    async def astore(deliveries: list[Delivery]) -> None:
        await sync_to_async(store)(deliveries)

    declare = handler("t", batch=50, once=True, across_groups=across_groups, **options)
    declare(astore if is_async else store)
    inline.publish_numbered("t", ["g"], 10)
    inline.publish("t", "h", n=0)

    run_until_empty(inline.queue, advance_parked=True, raise_errors=False)

    names = Group.objects.order_by("name").values_list("name", flat=True)
    assert list(names) == [*(f"g{n}" for n in range(9)), "h0"]
    queue = get_queue(inline.queue)
    left = [*queue.peek("g").messages, *(letter.message for letter in queue.dead_letters().letters)]
    assert [message.payload["n"] for message in left] == [9]


@pytest.mark.parametrize("runner", [run_until_empty, drain_queue])
@pytest.mark.parametrize("invalid", [0, 2, 4])
@pytest.mark.parametrize("width", [None, 2], ids=["ordered", "concurrent"])
def test_batch_without_acknowledgements_is_rerun_to_find_the_cause(
    inline: WorkerHarness, width: int | None, invalid: int, runner: Any
) -> None:
    handled: list[tuple[int, int]] = []

    @handler("t", batch=5, on_exhausted="dead_letter")
    def handle(deliveries: list[Delivery]) -> None:
        if any(delivery.payload["n"] == invalid for delivery in deliveries):
            raise Reject("invalid")
        handled.extend((delivery.payload["n"], delivery.attempt) for delivery in deliveries)

    inline.publish_numbered("t", ["g"], 5, width=width)

    runner(inline.queue)

    assert handled == [(n, 1) for n in range(5) if n != invalid]
    [letter] = get_queue(inline.queue).dead_letters().letters
    assert letter.message.payload["n"] == invalid


def test_batch_is_not_rerun_if_acknowledgements_show_the_cause(inline: WorkerHarness) -> None:
    batches: list[list[int]] = []

    @handler("t", batch=5, on_exhausted="dead_letter")
    def handle(deliveries: list[Delivery]) -> None:
        batches.append([delivery.payload["n"] for delivery in deliveries])
        for delivery in deliveries:
            if delivery.payload["n"] == 2:
                raise Reject("invalid")
            delivery.acknowledge()

    inline.publish_numbered("t", ["g"], 5)

    run_until_empty(inline.queue)

    assert batches == [[0, 1, 2, 3, 4], [3, 4]]
    assert len(inline.dead_letters()) == 1


# Coalescing -------------------------------------------------------------------------------


@pytest.mark.parametrize("runner", [run_until_empty, drain_queue])
@pytest.mark.parametrize(("crashes", "inherited"), [(0, 0), (1, 1), (2, 2), (5, 2)])
def test_survivor_inherits_crashes_but_not_attempts(
    inline: WorkerHarness, crashes: int, inherited: int, runner: Any
) -> None:
    handled: list[Delivery] = []
    handler("t", coalesce=True)(handled.append)
    inline.publish("t", n=0)
    transport = get_transport(inline.queue)
    transport.nack(transport.claim("worker", 3600), error="simulated failure")
    lose_host(inline, "g", times=crashes)
    inline.publish("t", n=1)
    inline.publish("t", n=2)

    runner(inline.queue)

    assert [(d.payload["n"], d.attempt, d.crashes) for d in handled] == [(2, 1, inherited)]


@pytest.mark.long
@pytest.mark.extended
def test_frequently_edited_object_stops_killing_workers(shared: Scenario, group: str) -> None:
    shared.publish("steps.coalesce", group, "hang", n=0)
    for n in range(1, 4):
        pid = shared.wait_for_hang(group, n).pid
        shared.publish("steps.coalesce", group, "hang", n=n)
        shared.harness.kill(pid)

    assert shared.wait_until_halted(group).held_reason == "poison"
    assert [(run.n, run.crashes) for run in shared.runs(group)] == [(0, 0), (1, 1), (2, 2)]
