"""With every task option, work that keeps failing or falls behind causes a warning.

A new option needs one row in OPTIONS.
"""

from __future__ import annotations

import datetime
import itertools
import logging
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import pytest
import redis
from django.test import Client, TestCase

from groupqueue import Snooze
from groupqueue.exceptions import HandlerTimeout
from groupqueue.monitoring import responses
from groupqueue.reports.problems import find_problems
from tests.reports.problem_site import MINUTE, check
from tests.tasks.conftest import Define
from tests.tasks.simulated_site import SimulatedSite

pytestmark = [pytest.mark.django_db, pytest.mark.slow]

BURST_MINUTES = 6
SILENT = ""


class Row(NamedTuple):
    """A task's options, and the warning that each behaviour must cause."""

    options: dict[str, Any]
    too_fast: str
    hanging: str = "timed-out"
    failing: str = "topic-failing"
    healthy: str = SILENT
    declining: str = SILENT


# Calls that are superseded, expire or are skipped form no backlog, however fast they arrive.
OPTIONS = {
    "plain": Row({}, "long-wait"),
    "low priority": Row({"priority": -10}, "long-wait"),
    "group": Row({"group": "key-{key}"}, "group-behind"),
    "concurrency": Row({"concurrency": 2}, "group-behind"),
    "concurrency key": Row({"concurrency": 1, "concurrency_key": "key-{key}"}, "group-behind"),
    "coalesce": Row({"coalesce": True}, SILENT, "topic-failing"),
    "coalesce group": Row({"coalesce": True, "group": "key-{key}"}, SILENT, "topic-failing"),
    "expires_in": Row({"expires_in": 50}, SILENT, "keeps-failing"),
    "schedule": Row({"overlap": "skip"}, SILENT),
    "queued schedule": Row({"overlap": "queue"}, "schedule-behind"),
}


class SoldOut(Exception):
    """The expected error of every task."""


class Behaviour(NamedTuple):
    call_seconds: int = 20
    calls_per_minute: int = 1
    error: type[Exception] | None = None


BEHAVIOURS = {
    "healthy": Behaviour(),
    "failing": Behaviour(error=ValueError),
    "declining": Behaviour(error=SoldOut),
    "hanging": Behaviour(call_seconds=10 * MINUTE, error=HandlerTimeout),
    "too_fast": Behaviour(call_seconds=4 * MINUTE, calls_per_minute=3),
}


@pytest.fixture
def site(
    default_client: redis.Redis, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> SimulatedSite:
    monkeypatch.setattr(responses, "QUERY_TIMEOUT_SECONDS", 60)
    return SimulatedSite(default_client, settings, monkeypatch)


def define_job(define: Define, options: dict[str, Any], errors: dict[int, Any]) -> Any:
    """Define a task that raises the error for its key, if there is one."""
    source = """
        @task(**options)
        def job(key=0):
            if errors.get(key):
                raise errors[key]("broken")
    """
    options = {"on_error": {SoldOut: "fail"}} | options
    return define(source, options=options, errors=errors).job


def run(
    site: SimulatedSite, job: Any, minutes: int, count_calls: Callable[[int], int]
) -> list[set[str]]:
    """Enqueue calls with alternating keys each minute, and return each minute's warnings."""
    keys = itertools.cycle((0, 1))
    warnings = []
    for _ in range(minutes):
        with TestCase.captureOnCommitCallbacks(execute=True):
            for key in itertools.islice(keys, count_calls(site.minute)):
                job.enqueue(key)
        site.run_minute()
        problems = find_problems(site.queue, site.queue.snapshot(limit=1), None)
        assert not any("groupqueue:" in problem.text for problem in problems)
        warnings.append({problem.id for problem in problems if problem.level != "notice"})
    assert site.queue.snapshot().counters["delivered"]
    return warnings


def list_cells() -> Iterator[Any]:
    """Yield the whole table. CI only runs the cells that are most likely to hide a problem."""
    for option, behaviour, arrival in itertools.product(OPTIONS, BEHAVIOURS, ("steady", "bursts")):
        in_ci = [("failing", "steady"), ("too_fast", "bursts")]
        if OPTIONS[option].hanging != "timed-out":  # The call that timed out is removed.
            in_ci.append(("hanging", "steady"))
        if option in ("group", "queued schedule"):
            in_ci.append(("declining", "steady"))
        marks = [] if (behaviour, arrival) in in_ci else [pytest.mark.long, pytest.mark.extended]
        yield pytest.param(option, behaviour, arrival, marks=marks)


@pytest.mark.parametrize(("option", "behaviour", "arrival"), list(list_cells()))
def test_outcome_decides_the_warning(
    site: SimulatedSite,
    define: Define,
    admin_client: Client,
    *,
    option: str,
    behaviour: str,
    arrival: str,
) -> None:
    options = OPTIONS[option].options
    expected = getattr(OPTIONS[option], behaviour)
    site.call_seconds, calls_per_minute, error = BEHAVIOURS[behaviour]
    period = BURST_MINUTES if arrival == "bursts" else 1
    if "overlap" in options:
        minutes = ",".join(str(minute) for minute in range(60) if minute % period < 4)
        options = options | {"cron": f"{minutes} * * * *"}
        calls_per_minute = 0
    job = define_job(define, options, {0: error, 1: error})

    warnings = run(
        site, job, 18, lambda minute: 0 if minute % period else calls_per_minute * period
    )

    assert set(check(admin_client)) == warnings[-1]
    assert not any(warnings[:4])
    if expected:  # Throughout a whole cycle of bursts.
        assert all(expected in found for found in warnings[-BURST_MINUTES:]), str(warnings)
    else:
        assert not any(warnings), str(warnings)


@pytest.mark.parametrize(
    ("options", "shards"),
    [
        ({"coalesce": True}, 1),
        ({"coalesce": True, "group": "key-{key}"}, 3),
        ({"expires_in": 50}, 3),
        ({"expires_in": 50, "group": "key-{key}"}, 1),
        ({"expires_in": 50, "concurrency": 2}, 1),
        ({"expires_in": 50, "coalesce": True}, 1),
    ],
    ids=str,
)
def test_one_key_fails_until_it_is_fixed(
    site: SimulatedSite, define: Define, admin_client: Client, options: dict[str, Any], shards: int
) -> None:
    site.configure(SHARDS=shards)
    errors = {0: ValueError}
    job = define_job(define, options, errors)

    warnings = run(site, job, 10, lambda _: 2)
    assert not any(warnings[:5])
    assert warnings[-3:] == [{"keeps-failing"}] * 3
    assert "tests.jobs.job" in check(admin_client)["keeps-failing"]

    errors.clear()
    assert not run(site, job, 11 if "expires_in" in options else 1, lambda _: 2)[-1]
    errors[0] = ValueError
    assert not any(run(site, job, 3, lambda _: 2))


@pytest.mark.parametrize("option", ["plain", "group", "coalesce", "expires_in"])
def test_one_key_may_fail_within_its_retry_for(
    site: SimulatedSite, define: Define, option: str
) -> None:
    job = define_job(define, OPTIONS[option].options | {"retry_for": "1d"}, {0: ValueError})

    assert not any(run(site, job, 10, lambda _: 2))


def test_rare_calls_that_expire_warn_until_one_succeeds(
    site: SimulatedSite, define: Define
) -> None:
    errors = {0: ValueError, 1: ValueError}
    job = define_job(define, {"expires_in": 50}, errors)

    warnings = run(site, job, 40, lambda minute: minute % 20 == 0)
    assert warnings == [set()] * 20 + [{"topic-failing"}] * 20

    errors.clear()
    assert run(site, job, 1, lambda _: 1) == [set()]


@pytest.mark.parametrize("option", ["low priority", "concurrency", "concurrency key"])
def test_large_mailing_that_drains_is_silent_despite_later_calls(
    site: SimulatedSite, define: Define, option: str
) -> None:
    job = define_job(define, OPTIONS[option].options, {})

    warnings = run(site, job, 12, lambda minute: 90 if minute < 2 else 1)

    assert not any(warnings), str(warnings)
    assert sum(tier.messages for tier in site.queue.snapshot().tiers) > 30


def test_groups_that_take_turns_are_not_arrivals(site: SimulatedSite, define: Define) -> None:
    job = define_job(define, {"priority": -10, "group": "key-{key}"}, {})
    site.call_seconds = MINUTE
    with TestCase.captureOnCommitCallbacks(execute=True):
        for key in [*range(30)] * 3:
            job.enqueue(key)

    assert not any(run(site, job, 12, lambda _: 0))
    assert site.queue.snapshot().waiting[0].wait_seconds > 5 * MINUTE


def test_draining_batch_of_long_calls_is_silent(site: SimulatedSite, define: Define) -> None:
    job = define_job(define, {"priority": -10}, {})
    site.call_seconds = 9 * MINUTE

    warnings = run(site, job, 8, lambda minute: {0: 20, 5: 1}.get(minute, 0))

    assert not any(warnings), str(warnings)


def test_snoozing_is_not_failing(site: SimulatedSite, define: Define) -> None:
    errors: dict[int, Any] = {0: ValueError}
    job = define_job(define, {"coalesce": True}, errors)
    run(site, job, 2, lambda _: 1)
    errors[0] = lambda _: Snooze(30)

    assert not any(run(site, job, 8, lambda _: 1))


@pytest.mark.parametrize("is_growing", [False, True])
def test_small_group_at_its_rate_limit(
    site: SimulatedSite, define: Define, *, is_growing: bool
) -> None:
    job = define_job(define, {"group": "partner"}, {})
    site.queue.set_rate("1/h", group="partner")

    warnings = run(site, job, 8, lambda minute: 3 if is_growing or minute == 0 else 0)

    assert warnings[-1] == ({"group-behind"} if is_growing else set())


@pytest.mark.parametrize("is_growing", [False, True])
def test_delayed_calls_arrive_when_they_are_due(
    site: SimulatedSite, define: Define, *, is_growing: bool
) -> None:
    job = define_job(define, {"priority": -10}, {})
    site.call_seconds = 4 * MINUTE
    with TestCase.captureOnCommitCallbacks(execute=True):
        for number in range(40):
            due = site.now + MINUTE + (20 * number if is_growing else 0)
            job.using(run_after=datetime.datetime.fromtimestamp(due, datetime.UTC)).enqueue()

    warnings = run(site, job, 12, lambda _: 0)

    assert warnings[-1] == ({"long-wait"} if is_growing else set())


@pytest.mark.parametrize("options", [{}, {"retry_for": "10m"}], ids=str)
def test_rare_calls_keep_expiring_while_others_succeed(
    site: SimulatedSite, define: Define, options: dict[str, Any]
) -> None:
    job = define_job(define, {"expires_in": 50} | options, {0: ValueError})
    warnings = []
    for _ in range(3):
        warnings.append(run(site, job, 2, lambda _: 2)[-1])
        run(site, job, 1, lambda _: 0)
        site.wait(30 * MINUTE)

    assert warnings == [set(), set(), set() if options else {"keeps-failing"}]
    assert run(site, job, 1, lambda _: 0) == [set()]


def test_calls_that_expire_before_they_run_cause_a_notice(
    site: SimulatedSite, define: Define
) -> None:
    site.configure(SHARDS=3)
    job = define_job(define, {"expires_in": 50}, {})
    site.call_seconds = MINUTE
    run(site, job, 2, lambda minute: 0 if minute else 10)

    [problem] = find_problems(site.queue, site.queue.snapshot(), None)
    assert (problem.id, problem.level) == ("expired", "notice")
    assert problem.text.endswith(": 6")

    site.wait(60 * MINUTE)
    assert not find_problems(site.queue, site.queue.snapshot(), None)


def test_record_of_expiries_is_bounded(site: SimulatedSite, define: Define) -> None:
    key = site.key("expiries")
    site.client.zadd(key, {f"{minute} old": minute * 60_000 for minute in range(2000)})
    job = define_job(define, {"expires_in": 50}, {0: ValueError})

    assert not any(run(site, job, 3, lambda _: 2))

    assert site.client.zcard(key) == 2000
    assert site.client.zscore(key, "0 old") is None


def test_damaged_records_of_failures_do_not_stop_work(site: SimulatedSite, define: Define) -> None:
    for name in ("expiries", "streak:key-0"):
        site.client.rpush(site.key(name), "damaged")
    options = {"expires_in": 100, "coalesce": True, "group": "key-{key}"}
    job = define_job(define, options, {0: ValueError})

    run(site, job, 4, lambda minute: 2 if minute < 2 else 0)

    counters = site.queue.snapshot().counters
    assert (counters["superseded"], counters["expired"]) == (1, 1)


def test_failing_coalescing_task_logs_an_error(
    site: SimulatedSite, define: Define, caplog: pytest.LogCaptureFixture
) -> None:
    def get_errors() -> list[logging.LogRecord]:
        return [record for record in caplog.records if record.levelno >= logging.ERROR]

    job = define_job(define, {"coalesce": True}, {0: ValueError})
    run(site, job, 5, lambda _: 2)
    assert not get_errors()

    run(site, job, 4, lambda _: 2)
    [record] = get_errors()
    assert (record.action, record.exc_info[0]) == ("keeps_failing", ValueError)
    assert not site.queue.snapshot().dead_letters
