"""Tests for context isolation between deliveries."""

from __future__ import annotations

import pytest

from tests.worker.harness import WorkerHarness

sync_and_async = pytest.mark.parametrize("suffix", ["", ".async"])

APP = """
import decimal
from contextvars import ContextVar
from zoneinfo import ZoneInfo

from django.core.cache import caches
from django.db import connection
from django.utils import timezone, translation

from groupqueue import handler, signals
from tests.worker.project.handlers import traces

tenant = ContextVar("tenant", default="none")
decimal.getcontext().prec = 20


def set_up(**_):
    translation.activate("fr")
    timezone.activate(ZoneInfo("Europe/Paris"))
    tenant.set("all")


signals.worker_started.connect(set_up)


def observe(delivery):
    found = [
        translation.get_language(),
        timezone.get_current_timezone_name(),
        tenant.get(),
        decimal.getcontext().prec,
    ]
    traces.record("observed", delivery, found=found, cache=id(caches["default"]))


@handler("set")
def set_all(delivery):
    observe(delivery)
    translation.activate("de")
    timezone.activate(ZoneInfo("Asia/Tokyo"))
    tenant.set("acme")
    decimal.getcontext().prec = 3
    traces.record("ended", delivery)


@handler("set.async")
async def set_all_async(delivery):
    set_all(delivery)


@handler("query")
def query(delivery):
    connection.force_debug_cursor = True  # as DEBUG does
    connection.cursor().execute("SELECT 1")
    traces.record("ended", delivery, queries=len(connection.queries))
"""


@pytest.fixture(scope="module")
def live_harness(shared_harness: WorkerHarness) -> WorkerHarness:
    """A harness whose handlers modify their context variables."""
    shared_harness.add_app("changing", APP)
    shared_harness.start_worker("--concurrency", 3)
    return shared_harness


@sync_and_async
def test_each_delivery_starts_with_the_context_variables_set_at_worker_startup(
    live_harness: WorkerHarness, group: str, suffix: str
) -> None:
    live_harness.publish_numbered(f"set{suffix}", [f"{group}-{n}" for n in range(9)], 3)

    observed = live_harness.traces.wait_for("observed", 27, topic=f"set{suffix}")

    assert [trace.found for trace in observed] == [["fr", "Europe/Paris", "all", 20]] * 27
    # Cache clients are expensive to create, so each thread reuses one.
    clients = {(trace.thread, trace.cache) for trace in observed}
    assert len(clients) == len({trace.thread for trace in observed})


def test_query_log_is_cleared_between_messages(live_harness: WorkerHarness, group: str) -> None:
    live_harness.publish_numbered("query", [group], 3)

    ended = live_harness.wait_for_ended(3, topic="query")

    assert [trace.queries for trace in ended] == [1, 1, 1]


@sync_and_async
def test_messages_in_one_lease_have_separate_contexts(harness: WorkerHarness, suffix: str) -> None:
    harness.add_app("changing", APP)
    harness.publish_numbered(f"set{suffix}", ["g"], 5)
    harness.start_worker("--burst", "--batch", 5).wait()

    observed = harness.traces.all("observed")

    assert [trace.n for trace in observed] == [0, 1, 2, 3, 4]
    assert len({trace.token for trace in observed}) == 1
    assert {tuple(trace.found) for trace in observed} == {("fr", "Europe/Paris", "all", 20)}
