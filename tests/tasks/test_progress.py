"""Tests for reporting and reading a task's progress."""

from __future__ import annotations

from decimal import Decimal
from typing import Any

import pytest
import redis
from asgiref.sync import async_to_sync
from django.db import transaction
from django.test import Client

from groupqueue import get_queue
from groupqueue.core import calls
from groupqueue.core.inspection.running_calls import RunningCall, encode_report
from groupqueue.core.messages import Lease
from groupqueue.exceptions import InvalidArgument, ServerUnavailable
from groupqueue.tasks import Progress, aget_progress, get_progress, progress, report_progress
from groupqueue.testing import run_until_empty
from groupqueue.transport.connections import get_transport
from tests.admin.conftest import admin_url, get_page
from tests.shards.conftest import Configure, configure, group_in_shard, reshard  # noqa: F401
from tests.tasks.conftest import Define

pytestmark = pytest.mark.usefixtures("default_client")


@pytest.fixture
def reports(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """The reports that were sent. The background thread sends none."""
    sent: list[Any] = []
    transport = get_transport()
    perform = transport.perform

    def record(call: Any) -> Any:
        if call.script == "report_task":
            sent.append(call)
        return perform(call)

    monkeypatch.setattr(transport, "perform", record)
    monkeypatch.setattr(progress.unsent, "items", set())
    monkeypatch.setattr(progress.unsent, "flush", lambda: None)
    return sent


def define_job(define: Define, body: str, keyword: str = "def", options: str = "") -> Any:
    source = f"@task({options})\n{keyword} job():\n    {body}"
    return define(source, report=report_progress).job


@pytest.mark.parametrize("keyword", ["def", "async def"])
@pytest.mark.parametrize(("ending", "status"), [("", "SUCCESSFUL"), ("1 / 0", "FAILED")])
def test_tight_loop_sends_only_its_last_report(
    define: Define, reports: list[Any], keyword: str, ending: str, status: str
) -> None:
    body = f"[report(n + 1, 5000, f'row {{n}}') for n in range(5000)]; {ending}"
    result = define_job(define, body, keyword, "max_attempts=1").enqueue()
    assert get_progress(result) is None

    run_until_empty(raise_errors=False)

    result.refresh()
    cancellation_checks = 1 if status == "FAILED" else 0  # They use the same script.
    assert (result.status, len(reports)) == (status, 1 + cancellation_checks)
    assert get_progress(result) == Progress(5000, 5000, "row 4999")
    assert async_to_sync(aget_progress)(result.id) == get_progress(result)


@pytest.mark.django_db(transaction=True)
def test_progress_is_visible_during_a_transaction(define: Define) -> None:
    def work() -> None:
        with transaction.atomic():
            for done in (1, 2.5):
                report_progress(done)
                seen.append(get_progress(result.id))

    seen: list[Progress | None] = []
    result = define("@task(group='g')\ndef job(): work()", work=work).job.enqueue()

    run_until_empty()

    assert seen == [(1, None, ""), (2.5, None, "")]


@pytest.mark.parametrize("ends_in_outage", [False, True])
def test_outage_delays_a_report_without_failing_the_task(
    define: Define, monkeypatch: pytest.MonkeyPatch, *, ends_in_outage: bool
) -> None:
    def fail(*_: Any, **__: Any) -> None:
        raise ServerUnavailable

    def work() -> None:
        patch.setattr(calls.tasks, "report_task", fail)
        report_progress(1)
        seen.append(get_progress(result))
        if not ends_in_outage:
            patch.undo()
            seen.append(get_progress(result))

    seen: list[Progress | None] = []
    result = define("@task\ndef job(): work()", work=work).job.enqueue()

    with monkeypatch.context() as patch:
        assert run_until_empty().processed == 1

    assert seen == ([None] if ends_in_outage else [None, Progress(1)])
    assert not progress.unsent.items


def test_late_report_does_not_replace_a_newer_one(define: Define) -> None:
    result, queue = define_job(define, "pass").enqueue(), get_queue()

    for token, number, done in [(7, 2, 1), (7, 10, 2), (7, 9, 3), (8, 1, 4), (7, 11, 5)]:
        lease = Lease(result.id, token, result.id, b"", 0, 1, 0, 0, 0)
        report = queue._codec.encode("t", [done], None)
        queue.perform(calls.tasks.report_task(queue.prefix, lease, number, report, retention_ms=1))
        assert get_progress(result) == Progress({3: 2, 5: 4}.get(done, done))


def test_report_is_normalised(define: Define) -> None:
    job = define(
        "@task\ndef job(): report(half, 1, text)",
        report=report_progress,
        half=Decimal("0.5"),
        text="\udcff" + "x" * 999,
    ).job
    result = job.enqueue()

    run_until_empty()

    assert get_progress(result) == (0.5, 1, "?" + "x" * 199)


@pytest.mark.parametrize("value", [-1, float("nan"), float("inf"), "3", 10**400, Decimal("nan")])
def test_invalid_amount_is_rejected_even_outside_a_worker(value: Any) -> None:
    with pytest.raises(InvalidArgument, match="done"):
        report_progress(value)
    with pytest.raises(InvalidArgument, match="total"):
        report_progress(1, value)


def test_nothing_is_stored_outside_a_worker_or_without_results(
    define: Define, settings: Any, default_client: redis.Redis
) -> None:
    job = define_job(define, "report(1)", options="result_retention=0")
    job.enqueue()
    run_until_empty()
    job.call()
    assert get_progress("unknown") is None

    settings.TASKS = {"default": {"BACKEND": "groupqueue.tasks.ImmediateBackend"}}
    result = job.enqueue()

    assert result.status == "SUCCESSFUL"
    assert get_progress(result) is get_progress(result.id) is None
    assert not default_client.keys("*:task:*")


def test_progress_moves_with_its_group(define: Define, configure: Configure) -> None:  # noqa: F811
    result = define_job(define, "report(1)").using(group=group_in_shard(1, 2)).enqueue()
    run_until_empty()

    reshard(2)

    assert get_progress(result) == Progress(1)


@pytest.mark.django_db(transaction=True)
def test_admin_shows_progress_bars(define: Define, admin_client: Client, settings: Any) -> None:
    result, queue = define_job(define, "report(1, 4, '<secret>')").enqueue(), get_queue()
    run_until_empty()
    call = RunningCall(
        topic="t", name="t", groups=("g",), group_count=1, seconds=1, done=3, total=4
    )
    queue.perform(calls.worker.heartbeat(queue.prefix, "w", {"pid": 1}, retention_ms=90_000))
    get_transport().client.hset(
        f"{queue.prefix}:worker:w:calls", mapping={"count": 1, "report": encode_report([call])}
    )

    message = get_page(admin_client, admin_url("message"), id=result.id)
    workers = get_page(admin_client, admin_url("workers"))

    assert message.counters["Progress"] == "1 / 4 <secret>"
    assert '<progress max="100" value="25"' in message.html
    assert workers.tables["calls"][0]["Progress"].text == "3 / 4"
    assert '<progress max="100" value="75"' in workers.html

    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | {"SHOW_PAYLOADS": False}}
    assert (
        get_page(admin_client, admin_url("message"), id=result.id).counters["Progress"] == "1 / 4"
    )
