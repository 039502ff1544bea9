"""Tests that a group's page lists its steps in order, and names the one that matters."""

from __future__ import annotations

import datetime
import time
from types import SimpleNamespace
from typing import Any

import pytest
from django.test import Client

from groupqueue import Outgoing, get_queue, publish, publish_many
from groupqueue.core.calls import Settlement
from groupqueue.reports.message_details import base as details
from groupqueue.tasks import redact_arguments
from groupqueue.testing import run_until_empty
from groupqueue.transport.connections import get_transport
from tests.admin.conftest import admin_url, get_page
from tests.admin.html_parser import Page
from tests.configuration import configure_queues
from tests.management.conftest import run_cli
from tests.tasks.conftest import Define
from tests.tasks.page_helpers import follow, sign_in

pytestmark = [
    pytest.mark.slow,
    pytest.mark.django_db(transaction=True),
    pytest.mark.usefixtures("default_client"),
]

GROUP = "order-17"


@pytest.fixture
def jobs(define: Define, settings: Any) -> Any:
    configure_queues(settings, HISTORY={"count": 1000}, MAX_ATTEMPTS=1)
    return define("""
        @task(group="order-17")
        def reserve(item): ...

        @task(group="order-17")
        def charge(card): raise OSError(f"{card} has expired")

        @task(group="order-17", on_exhausted="dead_letter")
        def invoice(): raise OSError("no rate")

        @task(group="order-17", on_exhausted="dead_letter_group")
        def pay(): raise OSError("no funds")

        @task(group="order-17")
        def ship(): ...
    """)


def open_group(client: Client, **query: str) -> Page:
    return get_page(client, admin_url("group"), group=GROUP, **query)


def get_steps(page: Page) -> list[tuple[str, str]]:
    return [(step.call, step.status) for step in page.steps]


def count_prominent(page: Page) -> int:
    return sum("primary" in (tag.get("class") or "").split() for _name, tag in page.tags)


def delay(task: Any) -> Any:
    return task.using(run_after=datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=1))


def halt_order(jobs: Any) -> None:
    delay(jobs.reserve).enqueue("later")
    jobs.reserve.enqueue("mug")
    jobs.charge.enqueue("visa")
    jobs.ship.enqueue()
    run_until_empty(raise_errors=False)


@pytest.mark.parametrize("shards", [1, 3])
def test_halted_order_is_listed_in_order_with_its_action_at_the_failed_step(
    jobs: Any, admin_client: Client, settings: Any, shards: int
) -> None:
    configure_queues(settings, SHARDS=shards)
    halt_order(jobs)

    page = open_group(admin_client)

    assert get_steps(page) == [
        ('reserve("mug")', "succeeded"),
        ('charge("visa")', "halted"),
        ("ship()", "waiting"),
        ('reserve("later")', "scheduled"),
    ]
    [headline] = page.notices
    assert headline.startswith('charge("visa") failed')
    assert "ship() waits" in headline
    assert [step.error for step in page.steps] == ["", "OSError: visa has expired", "", ""]
    assert [step.actions for step in page.steps] == [[], ["retry", "skip"], [], []]
    assert [form.name() for form in page.actions()][2:] == ["rate", "set-tier", "purge"]
    assert count_prominent(page) == 1


def test_finished_step_has_its_arguments_while_they_are_stored(
    jobs: Any, admin_client: Client
) -> None:
    result = jobs.reserve.enqueue("mug")
    run_until_empty()

    page = open_group(admin_client)
    [row] = get_page(admin_client, admin_url("message"), id=result.id).tables["history"]

    assert page.notices[0].startswith('The last step, reserve("mug"), succeeded.')
    assert row["Call"].text == 'reserve("mug")'
    run_cli("drop-results", "--older-than", "0", "--yes")
    assert get_steps(open_group(admin_client)) == [("reserve(…)", "succeeded")]


def hide_arguments(_topic: str, payload: Any) -> Any:
    payload = redact_arguments(payload, "tests.jobs.reserve", "item")
    return redact_arguments(payload, "tests.jobs.charge", "card")


@pytest.mark.parametrize(
    ("show", "permissions"),
    [(True, ()), (False, ("see_payloads",)), (hide_arguments, ("see_payloads",))],
)
def test_hidden_arguments_and_errors_stay_hidden(
    jobs: Any, settings: Any, show: Any, permissions: tuple[str, ...]
) -> None:
    configure_queues(settings, SHOW_PAYLOADS=show, SHOW_ERRORS=False)
    jobs.invoice.enqueue()
    halt_order(jobs)

    page = open_group(sign_in("view_groupqueue", *permissions))

    assert len(page.steps) == 5
    assert [step.error for step in page.steps if step.error] == ["OSError: (hidden)"] * 2
    for secret in ("mug", "visa", "later&quot;", "no rate"):
        assert secret not in page.html
    assert (page.actions(), count_prominent(page)) == ([], 0)


@pytest.mark.parametrize("history", [{"count": 1000}, None])
def test_dead_letter_stays_in_view_however_many_steps_follow(
    jobs: Any, admin_client: Client, settings: Any, history: Any
) -> None:
    configure_queues(settings, HISTORY=history)
    jobs.invoice.enqueue()
    for number in range(25):
        jobs.reserve.enqueue(number)
    run_until_empty(raise_errors=False)

    assert open_group(admin_client).notices[0].startswith("invoice() failed and stays undone.")
    jobs.ship.enqueue()
    page = open_group(admin_client)

    assert page.notices[0].startswith("ship() is waiting")
    assert page.notices[1].startswith("invoice() failed and stays undone.")
    recent = ["reserve(22)", "reserve(23)", "reserve(24)"] if history else []
    shown = [step.call for step in page.steps if not step.is_folded]
    assert shown == ["invoice()", *recent, "ship()"]
    assert page.steps[0].error == "OSError: no rate"


def test_followers_are_listed_after_the_failure_until_they_are_redriven(
    jobs: Any, admin_client: Client
) -> None:
    jobs.pay.enqueue()
    jobs.reserve.enqueue(1)
    jobs.ship.enqueue()
    run_until_empty(raise_errors=False)

    page = open_group(admin_client)

    calls = ["pay()", "reserve(1)", "ship()"]
    assert get_steps(page) == list(zip(calls, ["failed", "not run", "not run"], strict=True))
    assert page.notices[0].startswith("pay() failed and stays undone.")
    assert count_prominent(page) == 1
    get_queue().redrive()
    page = open_group(admin_client)
    assert get_steps(page) == [(call, "waiting") for call in calls]
    assert "undone" not in " ".join(page.notices)


def test_headline_follows_the_state_of_the_first_step(jobs: Any, admin_client: Client) -> None:
    def check(headline: str, status: str, prominent: int) -> None:
        page = open_group(admin_client)
        assert page.notices[0].startswith(headline)
        assert (page.steps[0].status, count_prominent(page)) == (status, prominent)

    assert open_group(admin_client).notices[0].startswith("No steps are waiting")
    delay(jobs.reserve).enqueue(1)
    check("reserve(1) is scheduled for", "scheduled", 0)
    jobs.ship.enqueue()
    check("ship() is waiting for a worker", "waiting", 0)
    get_queue().pause(GROUP)
    check("This group is paused, so ship() waits", "waiting", 1)
    get_queue().resume(GROUP)
    lease = get_transport().claim("worker-1", 300)
    assert lease is not None
    check("ship() was started, but its worker may have died", "running", 0)
    get_transport().nack(lease, 300, error="OSError: no van")
    check("ship() failed, and will be retried in", "retrying", 1)
    get_queue().stop("a deploy")
    assert "stopped: a deploy" in open_group(admin_client).notices[0]


def test_holding_message_is_listed_once_in_its_place(admin_client: Client) -> None:
    publish("note", 1, group=GROUP, delay=600, hold=True)
    publish("note", 2, group=GROUP)

    steps = get_steps(open_group(admin_client))

    assert steps == [("note 1", "scheduled"), ("note 2", "waiting")]


def test_every_page_of_a_long_group_starts_with_the_failed_step(admin_client: Client) -> None:
    publish_many([Outgoing("note", number, group=GROUP) for number in range(45)])
    lease = get_transport().claim("worker-1", 300)
    assert lease is not None
    get_transport().settle(Settlement.halt(lease, "max_attempts", "OSError: boom"))

    first = open_group(admin_client)
    second = follow(admin_client, first, "Next page")
    beyond = open_group(admin_client, start="500")

    assert "25 more steps" in first.texts["steps"]
    assert [step.call for step in second.steps] == [f"note {n}" for n in (0, *range(20, 40))]
    assert "past the end" in beyond.texts["steps"]
    assert follow(admin_client, beyond, "Previous page").steps[-1].call == "note 44"
    for page in (first, second, beyond):
        assert page.notices[0].startswith("note 0 failed")
        assert page.steps[0].actions == ["retry", "skip"]


def test_each_started_step_of_a_concurrent_group_has_its_own_state(admin_client: Client) -> None:
    for number in range(4):
        publish("note", number, group=GROUP, width=3)
    _running, failing = (get_transport().claim("worker-1", 300) for _ in range(2))
    assert failing is not None
    assert count_prominent(open_group(admin_client)) == 0
    get_transport().nack(failing, 300, error="OSError: boom")

    page = open_group(admin_client)

    assert [(step.call, step.status, step.error) for step in page.steps] == [
        ("note 0", "running", ""),
        ("note 1", "retrying", "OSError: boom"),
        ("note 2", "waiting", ""),
        ("note 3", "waiting", ""),
    ]


def test_headline_does_not_advise_retrying_an_expired_step(
    jobs: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    jobs.charge.using(expires_in=3600).enqueue("visa")
    run_until_empty(raise_errors=False)
    client = sign_in("view_groupqueue")
    assert "then retry it" in open_group(client).notices[0]

    monkeypatch.setattr(details, "time", SimpleNamespace(time=lambda: time.time() + 7200))

    assert "a retry drops it" in open_group(client).notices[0]
