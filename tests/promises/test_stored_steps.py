"""Tests for compatibility with the dedup keys, errors and waiting retries that 0.7 stores.

`store_steps.py` (commits 6f19d62f, 72fd171e, e758c533, cc36511e, 55f51541, b023c154 and f3c9f1fd)
generated the data and describes each group.
"""

from __future__ import annotations

import json
from collections import defaultdict
from pathlib import Path
from typing import Any

import pytest
import redis

from groupqueue import Delivery, get_queue, handler, publish, registry
from groupqueue.core import calls
from groupqueue.core.calls.worker.lease_rows import decode_lease, decode_waited_ms
from groupqueue.exceptions import DedupConflict
from groupqueue.tasks import cancel
from groupqueue.testing import rejections, run_until_empty
from support.servers import Server
from tests.management.conftest import run_cli
from tests.promises import orders
from tests.promises.stored import restore
from tests.tasks import shop

QUEUES = ("default", "tasks", "jobs", "workers")


@pytest.fixture(
    params=["6f19d62f", "72fd171e", "e758c533", "cc36511e", "55f51541", "b023c154", "f3c9f1fd"]
)
def file(request: pytest.FixtureRequest) -> Path:
    return Path(__file__).with_name(f"release-{request.param}.json")


@pytest.fixture
def ids(file: Path) -> dict[str, str]:
    return dict(json.loads(file.read_text())["tasks"])


@pytest.fixture(autouse=True)
def _restored(
    file: Path,
    settings: Any,
    default_server: Server,
    default_client: redis.Redis,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    settings.GROUPQUEUE = {name: {"CONNECTION": default_server.url} for name in QUEUES}
    settings.GROUPQUEUE["default"]["DEDUP_BY"] = "key"
    monkeypatch.setattr(rejections, "_reported_ids", set())
    restore(default_client, file)


@pytest.mark.parametrize("queue", QUEUES)
def test_data_passes_the_integrity_check(queue: str) -> None:
    assert get_queue(queue).check_integrity().faults == ()


def test_displaced_call_has_failed_and_is_not_the_other_task(ids: dict[str, str]) -> None:
    result = orders.charge.get_result(ids["displaced"])
    assert (result.status, result.args, result.task.group) == ("FAILED", [2], "order:2")
    assert result.errors[-1].exception_class is DedupConflict
    assert not cancel(result)

    [failure] = run_until_empty().failures

    assert (failure.outcome, failure.message_id) == ("rejected", ids["displaced"])
    assert isinstance(failure.error, DedupConflict)
    assert (failure.error.dedup_key, failure.error.first_id) == ("event-1", ids["original"])
    assert sorted(shop.calls) == [("charge", 3), ("ship", 1)]


@pytest.mark.parametrize("dedup_by", ["key", "content"])
def test_repeats_are_duplicates_despite_the_digest_suffix(
    ids: dict[str, str], settings: Any, dedup_by: str
) -> None:
    default = settings.GROUPQUEUE["default"] | {"DEDUP_BY": dedup_by}
    settings.GROUPQUEUE = settings.GROUPQUEUE | {"default": default}

    assert orders.ship.using(dedup_key="event-1").enqueue(1).id == ids["original"]
    assert publish("promises.step", 1, group="plain", dedup_key="event-2") == ids["plain"]
    assert get_queue().snapshot().counters["collisions"] == 1


def test_digest_suffix_reveals_another_task_or_group() -> None:
    result = orders.charge.using(dedup_key="event-1").enqueue(1)
    publish("promises.step", 1, group="another", dedup_key="event-2")

    assert orders.charge.get_result(result.id).status == "FAILED"
    assert get_queue().snapshot().counters["collisions"] == 3


def test_overridden_group_is_not_reported_as_changed(
    ids: dict[str, str], caplog: pytest.LogCaptureFixture
) -> None:
    run_until_empty()

    result = orders.charge.get_result(ids["overridden"])
    assert (result.status, result.task.group) == ("SUCCESSFUL", "rush:3")
    assert "task_group_changed" not in [getattr(item, "action", "") for item in caplog.records]


def test_expired_steps_are_listed_with_their_errors(
    ids: dict[str, str], file: Path, default_client: redis.Redis
) -> None:
    def read_latest_expiry() -> tuple[str, str, str]:
        [item] = json.loads(run_cli("errors", "--queue=tasks", "--json").stdout)["expired"]
        assert {"expired_at", "name", "topic"} <= set(item)
        return item["id"], item["group"], item["error"]

    default_client.flushdb()
    restore(default_client, file, hours_ago=0.25)  # The resumed step has expired by now.
    assert read_latest_expiry() == (ids["expired"], "order:1", "ValueError: No funds.")

    run_until_empty("tasks")

    assert shop.calls == [("ship", 2)]
    assert read_latest_expiry() == (ids["resumed"], "order:2", "LookupError: No card.")


def test_waiting_retries_are_delivered_in_order_with_their_failures(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(registry, "_handlers", {})
    attempts: dict[str, list[tuple[int, int]]] = defaultdict(list)

    @handler("promises.step", queue="jobs")
    def handle(delivery: Delivery) -> None:
        attempts[delivery.group].append((delivery.payload, delivery.attempt))

    run_until_empty("jobs", advance_parked=True)

    assert attempts["steps"] == [(1, 3), (2, 1)]
    assert sorted(attempts["wide"]) == [(1, 3), (2, 2)]
    assert get_queue("jobs").check_integrity().faults == ()


def test_waiting_retry_takes_a_turn() -> None:
    queue = get_queue("jobs")
    fetch = calls.worker.fetch(
        queue.prefix, "worker", [], 10, visibility_ms=60_000, turns=10, decode_leases=False
    )

    [row] = [row for row in queue.perform(fetch).rows if decode_lease(row).group == "steps"]

    assert decode_lease(row).failures == 2
    assert decode_waited_ms(row) > 0


def test_repeated_errors_are_restored_from_their_digest(ids: dict[str, str]) -> None:
    errors = orders.charge.get_result(ids["repeated"]).errors

    messages = ["No funds.", "No card.", "No funds.", "No funds."]
    assert [error.message for error in errors] == messages
    for error in errors:
        assert error.exception_class is ValueError
        assert error.traceback.endswith(f"ValueError: {error.message}\n")
