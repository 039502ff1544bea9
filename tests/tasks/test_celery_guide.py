"""Run the Celery guide's tasks with its settings while they fail, time out or are cancelled."""

from __future__ import annotations

import copy
from typing import TYPE_CHECKING, Any
from unittest import mock

import pytest

from groupqueue import HandlerTimeout, get_queue
from groupqueue.tasks import cancel, task
from groupqueue.testing import run_until_empty
from tests.markdown import DOCS, blocks, coded, rows, section
from tests.tasks.conftest import Define

if TYPE_CHECKING:
    from pytest_django import Settings

pytestmark = [pytest.mark.usefixtures("default_client"), pytest.mark.django_db(transaction=True)]

GUIDE = DOCS / "how-to/migrate-from-celery.md"
ERRORS = [ValueError(), ConnectionError(), HandlerTimeout("timed out")]


def get_example(heading: str) -> str:
    return blocks(section(GUIDE, heading), "python")[0].text


@pytest.fixture
def shop(define: Define, settings: Settings) -> Any:
    """The guide's tasks for retries and chains, with its settings and a mock bank."""
    configured = define(
        get_example("Settings"),
        GROUPQUEUE={"default": dict(settings.GROUPQUEUE["default"])},
        TASKS={"default": copy.deepcopy(settings.TASKS["default"]) | {"OPTIONS": {}}},
    )
    settings.GROUPQUEUE, settings.TASKS = configured.GROUPQUEUE, configured.TASKS
    source = get_example("Retries") + get_example("Chains and chords")
    return define(source.replace("from shop import bank", ""), bank=mock.Mock())


def run(*results: Any) -> list[tuple[str, int]]:
    """Run the queue, and return each result's status and number of attempts."""
    run_until_empty(advance_parked=True, raise_errors=False)
    for result in results:
        result.refresh()
    return [(result.status, result.attempts) for result in results]


@pytest.mark.parametrize("error", ERRORS, ids=repr)
def test_chain_stops_at_a_failure(shop: Any, error: Exception) -> None:
    shop.bank.charge.side_effect = error

    assert run(*shop.fulfil(17)) == [("FAILED", 1), ("FAILED", 0)]


@pytest.mark.parametrize("name", ["charge", "check_payment"])
def test_task_with_its_own_policies_times_out_once(shop: Any, name: str) -> None:
    shop.bank.charge.side_effect = shop.bank.is_paid.side_effect = HandlerTimeout("timed out")

    assert run(getattr(shop, name).enqueue(17)) == [("FAILED", 1)]


@pytest.mark.parametrize("error", ERRORS, ids=repr)
def test_no_retry_keeps_the_tasks_on_exhausted(shop: Any, define: Define, error: Exception) -> None:
    source = """
    @task(group="order", max_attempts=4, on_exhausted="halt", on_error={type(error): NO_RETRY})
    def step(): raise error
    """
    step = define(source, "tests.steps", error=error, NO_RETRY=shop.NO_RETRY).step

    assert run(step.enqueue(), step.enqueue()) == [("FAILED", 1), ("READY", 0)]
    assert get_queue().dead_letters().total == 0


def test_chain_continues_unless_every_step_is_cancelled(shop: Any) -> None:
    first, second = shop.fulfil(17), shop.fulfil(18)
    for result in (first[0], *reversed(second)):
        cancel(result)

    assert run(*first) == [("FAILED", 0), ("SUCCESSFUL", 1)]
    assert run(*second) == [("FAILED", 0), ("FAILED", 0)]


def test_decorator_can_be_shared(shop: Any, define: Define) -> None:
    source = """
    @retrying_task
    def first(): raise ValueError
    @retrying_task
    def second(): raise KeyError
    """
    jobs = define(source, "tests.steps", retrying_task=task(max_attempts=4))

    assert run(jobs.first.enqueue(), jobs.second.enqueue()) == [("FAILED", 4)] * 2


def get_advice(heading: str, celery_code: str) -> list[str]:
    """Return the code that a table's row gives for something in Celery."""
    [advice] = [new for old, new in rows(GUIDE, heading) if celery_code in coded(old)]
    return coded(advice)


@pytest.mark.parametrize("index", [0, 1], ids=["context", "none"])
@pytest.mark.parametrize(
    ("answer", "paid", "shipped"), [(False, 10, 10), (True, 0, 10), (ValueError, 0, 0)]
)
def test_direct_call_of_a_bound_task_returns_and_raises(
    shop: Any, define: Define, *, index: int, answer: object, paid: int, shipped: int
) -> None:
    source = f"""
    @task(takes_context=True)
    def is_paid(context, order_id):
        return bank.is_paid(order_id)

    @task(takes_context=True)
    def fulfil(context):
        if not {get_advice("Tasks", "is_paid(17)")[index]}:
            bank.charge(17)
        calls.append("ship")
    """
    jobs = define(source, "tests.steps", bank=shop.bank)
    shop.bank.is_paid.side_effect = [answer] * 10

    run(*(jobs.fulfil.enqueue() for _ in range(10)))

    assert (shop.bank.charge.call_count, len(jobs.calls)) == (paid, shipped)
