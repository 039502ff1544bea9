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

THREADS_APP = """
import asyncio, dataclasses, decimal, threading
from zoneinfo import ZoneInfo

from asgiref.sync import sync_to_async
from django import urls
from django.utils import timezone, translation

from groupqueue import Delivery, handler, signals
from tests.worker.project.handlers import traces

urls.set_script_prefix("/shop/")  # as django.setup() does for FORCE_SCRIPT_NAME
urls.set_urlconf("shop.urls")
translation.activate("fr")
timezone.activate(ZoneInfo("Europe/Paris"))
decimal.getcontext().prec = 20
barrier = threading.Barrier(3)


def observe(place):
    found = [
        urls.get_script_prefix(),
        urls.get_urlconf(),
        translation.get_language(),
        timezone.get_current_timezone_name(),
        decimal.getcontext().prec,
    ]
    traces.record("observed", place=place, found=found)


@dataclasses.dataclass
class Payload:
    n: int

    def __post_init__(self):
        observe("validation")


@handler("typed")
def typed(delivery: Delivery[Payload]):
    pass


@handler("threads")
def in_threads(delivery):
    barrier.wait()
    observe("thread")


@handler("loop")
async def in_loop(delivery):
    observe("loop")
    await sync_to_async(observe)("sync_to_async")
    await sync_to_async(observe, thread_sensitive=False)("insensitive")
    await asyncio.to_thread(observe, place="to_thread")
    await asyncio.get_running_loop().run_in_executor(None, observe, "run_in_executor")


signals.worker_stopped.connect(lambda **_: observe("signal"), weak=False)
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


@pytest.mark.long
def test_all_threads_that_run_project_code_have_the_state_of_the_main_thread(
    harness: WorkerHarness,
) -> None:
    harness.add_app("observing", THREADS_APP)
    harness.publish_numbered("threads", "abc", 1)
    harness.publish("loop", "d")
    # While only one group is left, handler threads fetch and validate its messages.
    harness.publish_numbered("typed", "e", 200)

    assert harness.start_worker("--burst", "--concurrency", 3).wait() == 0

    observed = {(trace.place, *trace.found) for trace in harness.traces.all("observed")}
    places = ["thread", "loop", "sync_to_async", "insensitive", "to_thread", "run_in_executor"]
    assert observed == {
        (place, "/shop/", "shop.urls", "fr", "Europe/Paris", 20)
        for place in [*places, "validation", "signal"]
    }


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
