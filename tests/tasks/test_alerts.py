"""Problems take a task's own options and results into account."""

from __future__ import annotations

import re
from typing import Any

import pytest
import redis

from groupqueue.core.calls import Settlement
from groupqueue.core.display_names import to_label
from groupqueue.testing import run_until_empty
from tests.management.conftest import run_cli
from tests.reports.problem_site import HOUR, Site, run_advice
from tests.tasks.conftest import Define

pytestmark = pytest.mark.django_db(transaction=True)

PATH = "tests.jobs.charge"
LABEL = to_label("django.tasks", PATH)


@pytest.fixture
def site(default_client: redis.Redis, settings: Any, monkeypatch: pytest.MonkeyPatch) -> Site:
    return Site(default_client, settings, monkeypatch)


def get_warnings() -> dict[str, str]:
    [report] = run_cli("doctor", "--json").document["queues"]
    return {item["id"]: item["text"] for item in report["server"]}


@pytest.mark.parametrize("keyword", ["def", "async def"])
def test_task_may_block_its_group_within_its_retry_for(
    site: Site, define: Define, keyword: str
) -> None:
    jobs = define(f"@task(group='ledger')\n{keyword} charge(): ...")
    jobs.charge.enqueue()
    jobs.charge.enqueue()
    site.transport.settle(Settlement.retry(site.claim(), HOUR, "OSError").with_details(LABEL, ""))
    site.client.hset(site.key("failures"), "ledger", f"1 {site.ms_ago(HOUR)}")
    assert list(get_warnings()) == ["topic-failing"]
    assert get_warnings()["topic-failing"].startswith(f"task {PATH!r}")

    define(f"@task(group='ledger', retry_for='1d')\n{keyword} charge(): ...")
    assert get_warnings() == {}


def test_advice_on_a_timed_out_task_ends_the_warning(site: Site, define: Define) -> None:
    message_id = define("@task(timeout=60)\ndef charge(): ...").charge.enqueue().id
    site.backdate(message_id, HOUR, HOUR)
    error = f"HandlerTimeout: {PATH!r} in group {message_id!r} timed out after 60 s"
    site.transport.settle(Settlement.crash(site.claim(), HOUR, error))

    run_advice("timed-out")
    [ending] = re.findall(r"…(\w+)", get_warnings()["timed-out"])
    for short_id in (ending, f"…{ending}"):
        result = run_cli("explain", short_id)
        assert (result.code, "timed out" in result.stdout) == (0, True)

    define("@task(timeout=90)\ndef charge(): ...")
    assert get_warnings() == {}


def test_declined_run_is_no_failure_of_its_schedule(site: Site, define: Define) -> None:
    define("@task(every='365d', on_error={KeyError: 'fail'})\ndef charge(): raise KeyError")
    site.tick()

    run_cli("schedule", "--run", PATH)
    run_until_empty()

    assert run_cli("schedule", "--json").document["schedules"][0]["last_run"] == "declined"
    assert get_warnings() == {}


def test_successful_manual_run_replaces_a_failed_one(site: Site, define: Define) -> None:
    def run_now() -> str:
        run_cli("schedule", "--run", PATH)
        run_until_empty(raise_errors=False)
        return run_cli("schedule", "--json").document["schedules"][0]["last_run"]

    jobs = define("""
        @task(every="365d", max_attempts=1, on_exhausted="dead_letter")
        def charge():
            assert calls
    """)
    site.tick()
    assert run_now() == "failed"
    assert "schedule-failed" in get_warnings()

    jobs.calls.append("fixed")
    assert run_now() == "succeeded"
    assert "schedule-failed" not in get_warnings()
