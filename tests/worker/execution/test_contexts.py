"""Does one delivery leave anything behind for the next, and is what was set up there for all?"""

from __future__ import annotations

import pytest

from tests.worker.harness import WorkerHarness

BOTH = pytest.mark.parametrize("suffix", ["", ".async"])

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


def look(delivery):
    found = [
        translation.get_language(),
        timezone.get_current_timezone_name(),
        tenant.get(),
        decimal.getcontext().prec,
    ]
    traces.leave("looked", delivery, found=found, cache=id(caches["default"]))


@handler("set")
def set_all(delivery):
    look(delivery)
    translation.activate("de")
    timezone.activate(ZoneInfo("Asia/Tokyo"))
    tenant.set("acme")
    decimal.getcontext().prec = 3
    traces.leave("ended", delivery)


@handler("set.async")
async def set_all_async(delivery):
    set_all(delivery)


@handler("query")
def query(delivery):
    connection.force_debug_cursor = True  # as DEBUG does
    connection.cursor().execute("SELECT 1")
    traces.leave("ended", delivery, queries=len(connection.queries))
"""


@pytest.fixture(scope="module")
def at_work(lasting_stage: WorkerHarness) -> WorkerHarness:
    """A stage whose worker has handlers that change all that is kept in a context."""
    lasting_stage.add_app("changing", APP)
    lasting_stage.start_worker("--concurrency", 3)
    return lasting_stage


@BOTH
def test_each_delivery_begins_with_what_was_set_up_for_all(
    at_work: WorkerHarness, group: str, suffix: str
) -> None:
    at_work.publish_numbered(f"set{suffix}", [f"{group}-{n}" for n in range(9)], 3)

    looks = at_work.traces.wait_for("looked", 27, topic=f"set{suffix}")

    assert [trace.found for trace in looks] == [["fr", "Europe/Paris", "all", 20]] * 27
    # What is dear to build is kept: a client of a cache for each thread.
    clients = {(trace.thread, trace.cache) for trace in looks}
    assert len(clients) == len({trace.thread for trace in looks})


def test_queries_do_not_pile_up(at_work: WorkerHarness, group: str) -> None:
    at_work.publish_numbered("query", [group], 3)

    ended = at_work.wait_for_ended(3, topic="query")

    assert [trace.queries for trace in ended] == [1, 1, 1]


@BOTH
def test_messages_of_one_lease_have_a_context_each(harness: WorkerHarness, suffix: str) -> None:
    harness.add_app("changing", APP)
    harness.publish_numbered(f"set{suffix}", ["g"], 5)
    harness.start_worker("--burst", "--batch", 5).wait()

    looks = harness.traces.all("looked")

    assert [trace.n for trace in looks] == [0, 1, 2, 3, 4]
    assert len({trace.token for trace in looks}) == 1
    assert {tuple(trace.found) for trace in looks} == {("fr", "Europe/Paris", "all", 20)}
