"""Operators are told why the retry of a slow failure waits, and what fills the threads."""

from __future__ import annotations

import pytest

from groupqueue.core import calls
from groupqueue.core.settlements import Settlement
from groupqueue.reports.problems import find_problems
from tests.admin.conftest import admin_url, get_page
from tests.management.conftest import run_cli
from tests.reports.problem_site import MINUTE, Site, run_advice

pytestmark = pytest.mark.django_db


def find_texts(site: Site) -> list[str]:
    problems = find_problems(site.queue, site.queue.snapshot(), None)
    return [problem.text for problem in problems if problem.id == "slow-failures"]


def fail_slowly(site: Site, delay: float) -> None:
    site.fill("order", age=1)
    retry = Settlement.retry(site.claim(), delay, "hung")._replace(note="slow")
    settlements = [retry.with_details("note")]
    site.queue.perform(
        calls.worker.fetch(site.queue.prefix, "w", settlements, 1, visibility_ms=1000, turns=0)
    )


@pytest.mark.parametrize(("delay", "is_waiting"), [(0, True), (3600, False)])
def test_retry_is_only_said_to_wait_for_a_turn_once_it_is_due(
    site, admin_client, delay, is_waiting
):
    fail_slowly(site, delay)

    explanation = run_cli("explain", "order", "--json").document
    page = get_page(admin_client, admin_url("group") + "?group=order")
    for text in (str(explanation), page.html, str(find_texts(site))):
        assert ("for a turn" in text) == is_waiting


@pytest.mark.parametrize("delay", [0, 3600])
@pytest.mark.parametrize(("failures", "is_reported"), [(1, False), (2, True)])
def test_one_failure_is_not_reported_as_repeated(site, delay, failures, is_reported):
    fail_slowly(site, delay)
    site.client.hset(site.key("failures"), "order", f"{failures} {site.ms_ago(10 * MINUTE)}")
    site.report(handled=1)

    problems = find_problems(site.queue, site.queue.snapshot(), None)
    assert ("keeps-failing" in {problem.id for problem in problems}) == is_reported


@pytest.mark.parametrize(
    ("threads", "handled", "is_reported"), [(1, 0, True), (4, 0, False), (1, 100, False)]
)
def test_first_attempts_that_fill_the_threads(site, threads, handled, is_reported):
    fail_slowly(site, 3600)
    site.fill("next-order", age=MINUTE)
    site.claim()
    site.fill("mail", age=10)
    site.beat(("note", "next-order", 5), concurrency=threads)
    for _ in range(handled + 1):
        site.report(seconds=10, handled=int(bool(handled)), failed=int(not handled))
    site.report(seconds=10, failed=1)

    assert any("'note'" in text for text in find_texts(site)) == is_reported
    if is_reported:
        run_advice("slow-failures")
        assert [pause.topic for pause in site.queue.snapshot().paused_topics] == ["note"]
