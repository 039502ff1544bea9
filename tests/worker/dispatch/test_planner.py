"""Tests for the planner's decisions, one fetch at a time."""

from __future__ import annotations

from typing import TypedDict

import pytest

from groupqueue import Delivery, Outgoing, handler, publish_many, registry
from groupqueue.worker.dispatch.planner import Planner
from tests.worker.local_worker import LocalWorker


class Order(TypedDict):
    number: int


class PlanningWorker(LocalWorker):
    def __init__(self) -> None:
        super().__init__()
        self.client = self.create_client()
        self.planner = Planner(self.table, use_windows=False)

    def fetch(self, topic: str, count: int = 1) -> None:
        """Publish messages, each in a group of its own, and claim them."""
        publish_many([Outgoing(topic, {}, group=None) for _ in range(count)])
        self.client.finish_fetch(self.client.start_fetch(count, count))

    def plan(self, *topics: str) -> None:
        """Publish, claim and plan a message for each topic in turn."""
        for topic in topics:
            self.fetch(topic)
            self.client.run(self.planner.plan(self.client.extender))


@pytest.fixture
def worker(default_client, monkeypatch: pytest.MonkeyPatch) -> PlanningWorker:
    monkeypatch.setattr(registry, "_handlers", {})
    monkeypatch.setattr("groupqueue.worker.dispatch.batch_leasing.HEADS_ONLY_SECONDS", 3600)
    handler("plain")(lambda delivery: None)
    handler("mixed", batch=100, across_groups=True)(lambda deliveries: None)
    return PlanningWorker()


@pytest.mark.parametrize(
    ("planned", "ready"),
    [
        (["mixed", "mixed", "plain"], ["mixed"]),
        (["plain", "mixed", "mixed"], ["plain"]),
        (["mixed", "plain"], ["mixed", "plain"]),  # This batch has only one group.
    ],
)
def test_cross_group_batch_prevents_prefetching(worker, planned, ready):
    worker.plan(*planned)
    worker.planner.batcher.stop_gathering()

    assert [call.handler.topic for call in worker.planner.take_ready(spare=10)] == ready


@pytest.mark.parametrize(
    ("planned", "claims_ahead"),
    [(["mixed", "mixed"], True), (["mixed"], False), (["mixed", "mixed", "plain"], False)],
)
def test_batcher_claims_ahead_only_if_leases_are_likely_to_join(worker, planned, claims_ahead):
    worker.plan(*planned)
    worker.fetch("mixed", 4)

    assert bool(worker.planner.batcher.next_claim(worker.table.claimed)) is claims_ahead


def test_invalid_message_is_not_refunded_to_the_rate_limits(worker):
    @handler("order", on_exhausted="dead_letter")
    def handle(delivery: Delivery[Order]) -> None:
        pass

    worker.plan("order")

    assert worker.outcomes == ["dead"]
    assert worker.owned.settlement.unused == 0


def test_only_messages_that_ran_count_as_attempted(worker):
    @handler("failing")
    def fail(delivery: Delivery) -> None:
        raise ValueError

    worker.plan("failing", "plain")
    worker.table.enqueue(worker.planner.take_ready())
    worker.run_next()
    worker.table.give_back_queued(keep_splits=False)

    assert worker.outcomes == ["retry", "release"]
    assert worker.table.attempted == 1


@pytest.mark.parametrize(("is_isolated", "lease_size"), [(False, 100), (True, 1)])
def test_isolation_process_never_claims_batches(worker, is_isolated, lease_size):
    worker.plan("mixed")
    worker.client.source.is_isolated = is_isolated

    fetch = worker.client.start_fetch(1)
    worker.client.finish_fetch(fetch)

    assert fetch.lease_size == lease_size
