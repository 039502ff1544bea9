"""Tests that a lease covers several messages only if the handler accepts batches."""

from __future__ import annotations

import pytest

from groupqueue import Outgoing, get_queue, handler, publish_many, registry
from groupqueue.core import calls
from groupqueue.core.rate_limits import Rate, Rates
from groupqueue.exceptions import ServerUnavailable
from groupqueue.transport.connections import get_transport
from groupqueue.transport.redis import RedisTransport
from groupqueue.worker.dispatch import batch_leasing
from groupqueue.worker.dispatch.dispatcher import Dispatcher
from groupqueue.worker.dispatch.handler_pool import HandlerPool
from tests.fuzz.inline_worker import drain_queue
from tests.outbox.lease_helpers import claim
from tests.worker.local_worker import LocalWorker

pytestmark = pytest.mark.usefixtures("default_client")

PREFIX = "gq:{default:0}"


@pytest.fixture(autouse=True)
def leased(monkeypatch: pytest.MonkeyPatch) -> dict[str, list[int]]:
    """The number of messages leased for each handler call, by topic."""
    monkeypatch.setattr(registry, "_handlers", {})
    monkeypatch.setattr(batch_leasing, "HEADS_ONLY_SECONDS", 3600)
    monkeypatch.setattr("groupqueue.worker.dispatch.prefetch.MAX_PREFETCH", 0)
    sizes: dict[str, list[int]] = {"plain": [], "small": [], "large": []}

    def record(delivery):
        sizes[delivery.topic].append(len(delivery.leased_ids))

    handler("plain")(record)
    handler("small", batch=2)(lambda deliveries: record(deliveries[0]))
    handler("large", batch=50)(lambda deliveries: record(deliveries[0]))
    return sizes


def send(group: str, topics: list[str]) -> None:
    publish_many([Outgoing(topic, None, group=group) for topic in topics])


def extend(*leases, **options):
    requests = [(lease, 5) for lease in leases]
    return get_transport().perform(
        calls.worker.extend(PREFIX, requests, visibility_ms=1, **options)
    )


def test_lease_size_matches_handler_batch_size(leased):
    for topic in leased:
        send(topic, [topic] * 4)

    drain_queue()

    assert leased == {"plain": [1] * 4, "small": [2, 2], "large": [4]}


@pytest.fixture
def scripts(monkeypatch) -> list[str]:
    scripts, begin = [], RedisTransport.begin
    monkeypatch.setattr(
        RedisTransport, "begin", lambda self, call: scripts.append(call.script) or begin(self, call)
    )
    return scripts


def test_small_groups_are_leased_in_one_call(scripts):
    for number, topic in enumerate(["plain", "large"] * 5):
        send(str(number), [topic])

    assert drain_queue().table.processed == 10
    assert scripts.count("extend") == 1


def test_later_leases_do_not_overtake_a_lease_that_is_being_extended(monkeypatch):
    started, start = [], HandlerPool.start

    def record(pool, handler_calls):
        started.extend(call.deliveries[0].group for call in handler_calls)
        start(pool, handler_calls)

    monkeypatch.setattr(HandlerPool, "start", record)
    monkeypatch.setattr(Dispatcher, "_groups_to_claim", lambda self: 0 if len(self.table) else 2)
    send("large", ["large"] * 3)
    send("plain", ["plain"])

    drain_queue()

    assert started == ["large", "plain"]


def test_consecutive_batches_of_the_same_size_need_only_one_extend_call(leased, scripts):
    send("g", ["small"] * 10 + ["large"] * 5)

    drain_queue()

    assert (leased["small"], leased["large"]) == ([2] * 5, [5])
    assert scripts.count("extend") == 2  # The first batch of each size.


def test_few_messages_are_leased_in_advance_if_a_group_alternates_between_topics(leased):
    send("g", ["plain", "large"] * 30)

    drain_queue()

    assert max(leased["large"][1:]) == batch_leasing.MIN_READ_AHEAD


def test_lost_reply_is_not_mistaken_for_a_crash(leased, monkeypatch):
    begin = RedisTransport.begin

    def lose_reply(self, call):
        if call.script != "extend":
            return begin(self, call)
        begin(self, call)()
        monkeypatch.setattr(RedisTransport, "begin", begin)
        raise ServerUnavailable("the reply was lost")

    monkeypatch.setattr(RedisTransport, "begin", lose_reply)
    send("g", ["large"] * 5)

    drain_queue()

    assert leased["large"] == [1, 4]


def test_leases_are_extended_in_several_calls_if_needed(monkeypatch):
    monkeypatch.setattr(calls.worker.leases, "MAX_LEASED_BYTES", 1)
    monkeypatch.setattr(calls.worker, "MAX_LEASED_BYTES", 1)
    for group in "abc":
        send(group, ["large"] * 3)
    worker = LocalWorker()
    client, leases = worker.create_client(), worker.claim(3)
    for owned in leases:
        worker.prepare(owned)

    client.run(client.extender.extend(leases))

    assert [len(owned.deliveries) for owned in leases] == [3, 3, 3]


@pytest.mark.parametrize(
    ("options", "added"),
    [
        ({}, [4, 4]),
        ({"max_messages": 5}, [4, 1]),
        ({"max_bytes": 1}, [4, 0]),
        ({"rates": Rates(queue=Rate(10**10, 6))}, [4, 2]),
        ({"rates": Rates(group=Rate(10**10, 3))}, [3, 3]),
    ],
)
def test_adding_messages_to_a_lease_respects_limits(options, added):
    for group in "ab":
        send(group, ["large"] * 6)

    assert [len(lease.rest) for lease in extend(claim().lease, claim().lease, **options)] == added


@pytest.mark.parametrize("change", ["released", "paused", "stopped", "widened", "extended"])
def test_no_messages_are_added_to_a_lease_if_the_group_or_lease_has_changed(change):
    send("g", ["large"] * 6)
    lease = claim().lease
    {
        "released": lambda: (get_queue().release("g"), claim()),
        "paused": lambda: get_queue().pause("g"),
        "stopped": lambda: get_transport().perform(calls.operations.stop(PREFIX, "")),
        "widened": lambda: publish_many([Outgoing("large", None, group="g", width=2)]),
        "extended": lambda: extend(lease, max_messages=1),
    }[change]()

    assert extend(lease) == [lease]
