"""Tests for batches that contain messages from several groups."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable
from typing import Any, ClassVar, TypedDict

import pytest

from groupqueue import Delivery, Outgoing, get_queue, handler, publish_many, registry
from groupqueue.exceptions import HandlerError, Reject, Retry, Snooze
from groupqueue.testing import NotEmpty, run_until_empty
from groupqueue.transport.connections import get_transport
from groupqueue.worker.dispatch import cross_group_batching
from groupqueue.worker.dispatch.dispatcher import Dispatcher
from tests.fuzz.inline_worker import drain_queue, run_dispatcher

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("default_client")]


@pytest.fixture(autouse=True)
def _isolate(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry, "_handlers", {})
    monkeypatch.setattr(cross_group_batching, "MAX_WAIT_SECONDS", 3600)
    monkeypatch.setattr("groupqueue.worker.dispatch.prefetch.MAX_PREFETCH", 0)


@pytest.fixture(params=["worker", "run_until_empty"])
def drain(request: pytest.FixtureRequest) -> Callable[[], object]:
    return drain_queue if request.param == "worker" else lambda: run_until_empty(raise_errors=False)


@pytest.fixture
def configure(settings, default_server) -> Callable[..., None]:
    def configure(**options: object) -> None:
        settings.GROUPQUEUE = {"default": {"CONNECTION": default_server.url, **options}}

    return configure


def send(names: Iterable[str], topic: str = "mixed", **options: Any) -> None:
    """Publish payloads such as "a1", using the first character as the group name."""
    publish_many([Outgoing(topic, name, group=name[0], **options) for name in names])


def declare(
    process: Callable[[Delivery], object] = id, *, is_async: bool = False, **options: Any
) -> list[str]:
    """Declare the handler, and return a list that receives the payloads of each call."""
    calls = []

    def store(deliveries):
        calls.append(" ".join(delivery.payload for delivery in deliveries))
        for delivery in deliveries:
            process(delivery)

    async def astore(deliveries):
        store(deliveries)

    options = {"batch": 100, "backoff": (3600, 3600), **options}
    handler("mixed", across_groups=True, **options)(astore if is_async else store)
    return calls


def fail_on(name: str, error: Exception) -> Callable[[Delivery], None]:
    def process(delivery: Delivery) -> None:
        if delivery.payload == name:
            raise error

    return process


def count_leases() -> int:
    return len(get_transport().client.keys("*:lock:*"))


def remaining(groups: str) -> dict[str, tuple[str, int]]:
    """Return the state and delivery count of the groups that have messages."""
    views = {group: get_queue().explain(group).group for group in groups}
    return {group: (view.state, view.deliveries) for group, view in views.items() if view.depth}


@pytest.mark.parametrize("options", [{"across_groups": True}, {"across_groups": "yes", "batch": 5}])
def test_invalid_declaration_is_rejected(options):
    with pytest.raises(HandlerError, match=r"across_groups.*(requires the batch|got 'yes')"):
        handler("mixed", **options)


@pytest.mark.parametrize("is_async", [False, True])
def test_batch_contains_first_messages_of_several_groups(drain, is_async):
    tokens = set()
    calls = declare(lambda delivery: tokens.add(delivery.fencing_token), is_async=is_async)
    handler("plain")(lambda delivery: calls.append(delivery.payload))
    send(["a1", "b1", "a2"])
    send(["b2", "c1"], "plain")
    send(["b3", "d1", "d2"])

    drain()

    assert calls == ["a1 a2 b1 d1 d2", "c1", "b2", "b3"]
    assert len(tokens) == 4
    assert remaining("abcd") == {}


def test_batch_is_filled_from_all_shards(drain, configure):
    configure(SHARDS=3)
    calls = declare(batch=150)
    publish_many([Outgoing("mixed", "x", group=None) for _ in range(170)])

    drain()

    assert [len(call.split()) for call in calls] == [150, 20]


@pytest.fixture
def undecoded(monkeypatch) -> list[int]:
    """For each fetch that fills a batch, the number of leases that were still to be decoded."""
    counts, claim_more = [], Dispatcher._claim_more

    def record(dispatcher, *args):
        counts.append(len(dispatcher.table.claimed))
        return claim_more(dispatcher, *args)

    monkeypatch.setattr(Dispatcher, "_claim_more", record)
    return counts


def test_next_groups_are_claimed_while_a_fetch_of_shallow_groups_is_decoded(undecoded):
    calls = declare(batch=300)
    publish_many([Outgoing("mixed", f"{number}", group=f"{number:03}") for number in range(350)])

    drain_queue()

    assert any(undecoded)
    assert [len(call.split()) for call in calls] == [300, 50]
    assert " ".join(calls).split() == [f"{number}" for number in range(350)]


@pytest.mark.parametrize(("depth", "padding"), [(5, 0), (1, 70_000)])
def test_groups_are_not_claimed_ahead_if_the_last_fetch_may_fill_the_batch(depth, padding):
    leased = []
    declare(lambda _: leased or leased.append(count_leases()), batch=200)
    headers = {"padding": "x" * padding}
    publish_many([Outgoing("mixed", "x", group=f"a{number:03}") for number in range(73)])
    groups = [f"b{number:03}" for number in range(130) for _ in range(depth)]
    publish_many([Outgoing("mixed", "x", group=group, headers=headers) for group in groups])

    drain_queue()

    assert 73 < leased[0] <= 73 + cross_group_batching.MAX_WAITING_CALLS


@pytest.mark.long
def test_claiming_ahead_leases_a_limited_number_of_other_groups():
    leased = []
    declare(lambda _: leased or leased.append(count_leases()), batch=1000)
    handler("plain")(id)
    publish_many([Outgoing("mixed", "x", group=f"a{number:03}") for number in range(137)])
    publish_many([Outgoing("plain", "x", group=f"b{number:03}") for number in range(400)])

    drain_queue()

    assert 137 < leased[0] <= 137 + 2 * cross_group_batching.MAX_WAITING_CALLS


def test_groups_that_were_claimed_ahead_are_released_on_shutdown(undecoded, monkeypatch):
    calls, claim_more = declare(batch=1000), Dispatcher._claim_more

    def claim_and_stop(dispatcher, *args):
        if dispatcher.table.claimed:
            dispatcher.stop("SIGTERM")
        return claim_more(dispatcher, *args)

    monkeypatch.setattr(Dispatcher, "_claim_more", claim_and_stop)
    publish_many([Outgoing("mixed", "x", group=None) for _ in range(400)])

    run_dispatcher()

    assert any(undecoded)
    assert (calls, count_leases()) == ([], 0)


def test_batch_contains_only_one_group_if_that_group_can_fill_it(drain):
    calls = declare(batch=3)
    send(["a1", "a2", "a3", "b1", "b2", "c1", "c2"])

    drain()

    assert calls == ["a1 a2 a3", "b1 b2 c1", "c2"]


def test_batch_respects_byte_limit(drain, monkeypatch):
    monkeypatch.setattr(cross_group_batching, "MAX_LEASED_BYTES", 1500)
    calls = declare()
    send("abcd", headers={"padding": "x" * 800})

    drain()

    assert calls == ["a b", "c d"]


def test_batch_respects_priorities_and_rate_limits(drain, configure):
    configure(PRIORITY_SHARE=1, RATE={"group": "1/h"})
    calls = declare(batch=2)
    send(["a1", "a2", "b1"])
    send(["c1", "c2", "d1"], priority=4)

    drain()

    assert calls == ["c1 d1", "a1 b1"]


class Tenants:
    required = True
    partition_headers = ("tenant",)
    seen: ClassVar[list[tuple[str, int, str]]] = []

    @contextlib.contextmanager
    def handling(self, call):
        yield
        self.seen.append((call.outcome, call.done, call.delivery.payload))
        if any(delivery.payload == "x" for delivery in call.deliveries):
            raise ValueError("commit failed")


def test_messages_of_different_tenants_are_not_batched_together(drain, configure):
    configure(MIDDLEWARE=[f"{__name__}.Tenants"])
    calls = declare()
    for name, tenant in zip("abcd", (1, 2, 1, 2), strict=True):
        send(name, headers={"tenant": tenant})

    drain()

    assert calls == ["a c", "b d"]


def test_batch_is_split_if_middleware_raises_error_on_exit(drain, configure):
    configure(MIDDLEWARE=[f"{__name__}.Tenants"])
    calls = declare(Delivery.acknowledge)
    send("ax")

    drain()

    assert calls == ["a x", "a", "x"]
    assert remaining("ax") == {"x": ("parked", 1)}


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(
    ("error", "state"),
    [
        (ValueError(), ("halted", 1)),
        (ConnectionError(), ("halted", 1)),  # Not transient, because max_attempts is set.
        (Reject("no"), ("halted", 1)),
        (Retry(), ("halted", 1)),
        (Snooze(3600), ("parked", 0)),
    ],
)
def test_failure_only_counts_against_failing_group(drain, error, state, is_async):
    calls = declare(fail_on("c", error), max_attempts=1, is_async=is_async)
    send("abcd")

    drain()

    assert calls == ["a b c d", "a b", "c d", "c", "d"]
    assert remaining("abcd") == {"c": state}


def test_acknowledgements_are_tracked_per_group(drain, configure):
    def process(delivery):
        fail_on("c1", ValueError())(delivery)
        if delivery.payload in ("a2", "b1"):
            delivery.acknowledge()

    configure(MIDDLEWARE=[f"{__name__}.Tenants"])
    Tenants.seen.clear()
    calls = declare(process)
    send(["a1", "a2", "b1", "b2", "c1"])

    drain()

    assert calls == ["a1 a2 b1 b2 c1", "a1 a2", "c1", "b2"]
    assert Tenants.seen[0] == ("retried", 1, "a1")


class Reading(TypedDict):
    value: int


def test_splitting_a_batch_restores_modified_payloads_and_skips_invalid_ones(drain):
    pytest.importorskip("msgspec")
    stored = []

    @handler("mixed", batch=10, across_groups=True)
    def store(deliveries: list[Delivery[Reading]]) -> None:
        values = [delivery.payload.pop("value") for delivery in deliveries]
        stored.append(values)
        if len(values) > 1:
            raise ValueError

    values = {"a": 1, "b": "two", "c": 3}
    publish_many([Outgoing("mixed", {"value": values[group]}, group=group) for group in values])

    drain()

    assert stored == [[1, 3], [1], [3]]
    assert remaining("abc") == {"b": ("halted", 1)}


def test_groups_in_a_batch_are_retried_separately_after_a_transient_error(drain, default_client):
    def process(delivery):
        if delivery.deliveries == 1:
            raise ConnectionError

    calls = declare(process)
    send("abc")

    drain()
    assert default_client.hlen("gq:{default:0}:outages") == 3
    run_until_empty(advance_parked=True)

    assert (calls[0], sorted(calls[1:])) == ("a b c", ["a", "b", "c"])


def test_max_crashes_of_one_disables_cross_group_batches(drain):
    calls = declare(max_crashes=1)
    send("ab")

    drain()

    assert calls == ["a", "b"]


def test_message_that_must_run_alone_is_not_leased_while_a_batch_runs():
    states = []
    calls = declare(lambda _: states.append(remaining("b")), batch=3)
    handler("fragile", max_crashes=1)(lambda delivery: calls.append(delivery.payload))
    send("a")
    send("b", "fragile")
    send("cdef")

    drain_queue()

    assert states[0] == {"b": ("due", 0)}
    assert calls == ["a c d", "b", "e f"]  # Group b has kept its position.


@pytest.mark.parametrize(
    ("reasons", "expected"),
    [
        (["recycling"], {"a": ("parked", 1), "e": ("due", 0)}),
        (["max_seconds"], {"a": ("parked", 1), "e": ("due", 0)}),
        (["SIGTERM"], dict.fromkeys("abcde", ("due", 0))),
        (["recycling", "SIGTERM"], dict.fromkeys("abcde", ("due", 0))),
    ],
)
def test_failed_batch_is_split_during_process_recycling_but_not_after_sigterm(reasons, expected):
    dispatchers = []

    def stop_and_fail(delivery):
        for reason in reasons:
            dispatchers[0].stop(reason)
        if delivery.payload == "a":
            raise ValueError

    declare(stop_and_fail, batch=4)
    send("abcde")

    run_dispatcher(before_run=dispatchers.append)

    assert remaining("abcde") == expected


@pytest.mark.parametrize("others", ["", "b"])
def test_group_that_is_released_and_claimed_again_is_in_the_batch_once(drain, monkeypatch, others):
    calls, add, released = declare(), cross_group_batching.CrossGroupBatcher.add, []

    def add_and_release(batcher, held):
        add(batcher, held)
        if not released:
            released.append(get_queue().release("a"))

    monkeypatch.setattr(cross_group_batching.CrossGroupBatcher, "add", add_and_release)
    send(["a1", "a2", *others])

    drain()

    assert all(len(set(call.split())) == len(call.split()) for call in calls)
    assert set(" ".join(calls).split()) == {"a1", "a2", *others}


def test_run_until_empty_releases_leases_when_it_raises():
    calls = declare(fail_on("c", ValueError()))
    send("abcde")

    with pytest.raises(NotEmpty):
        run_until_empty(limit=1)
    with pytest.raises(ValueError, match="group 'c'"):
        run_until_empty()

    assert calls[0] == "a"
    released = get_transport().fetch("other", [], 9, visibility=60).leases
    assert sorted(lease.group for lease in released) == ["d", "e"]
