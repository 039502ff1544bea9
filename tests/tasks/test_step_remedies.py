"""Follow the remedies of the warnings about steps and of the manual, and count the effects.

Each remedy is tried while the first step fails, while the second fails, and with a rollback.
"""

from __future__ import annotations

import copy
import datetime
from collections import Counter
from functools import partial
from typing import Any, NamedTuple
from unittest import mock

import pytest
from django.contrib.auth.models import Group
from django.db import transaction
from django.utils import timezone

from groupqueue import Retry, Snooze, get_queue, handler, publish
from groupqueue.tasks import cancel
from tests.configuration import configure_queues
from tests.markdown import DOCS, blocks, section
from tests.tasks.conftest import Define
from tests.tasks.settings_block import _block  # noqa: F401 - a fixture
from tests.tasks.step_helpers import read_checks, read_warnings, run_queues

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]

Log = pytest.LogCaptureFixture
FAULTS = ("none", "charge", "ship", "rollback")
STEPS = """
    @task(**{{"group": "order-{{order_id}}"}} | first)
    def charge(customer_id=None, order_id=1):
        {charge}

    @task(**{{"group": "order-{{order_id}}"}} | second)
    def ship(customer_id=None, order_id=1):
        perform("ship")

    def request():
        {request}
"""


class Service:
    """Another service, whose effects no rollback undoes. It fails twice for one step."""

    def __init__(self, failing_step: str) -> None:
        self.effects: list[str] = []
        self.failures = Counter({failing_step: 2})

    def perform(self, step: str) -> None:
        if self.failures[step]:
            self.failures[step] -= 1
            raise ValueError(step)
        self.effects.append(step)


class Remedy(NamedTuple):
    """An order's two steps, as written by someone who has followed a remedy."""

    first: Any = None
    second: Any = None
    charge: str = "perform('charge')"
    request: str = "charge.enqueue(); ship.enqueue()"


def get_example(page: str, heading: str) -> str:
    return blocks(section(DOCS / page, heading), "python")[0].text


def get_group(**arguments: Any) -> str:
    [example] = blocks((DOCS / "concepts/groups.md").read_text(), "python")
    return str(example.run()["get_group"](**{"customer_id": None, "order_id": 1} | arguments))


def snooze_until_due(is_due: mock.Mock) -> None:
    if not is_due():
        raise Snooze(3600)


ONCE = {"once": True}
REMEDIES = {
    "enqueue all the steps together": Remedy(ONCE, ONCE),
    "enqueue the next step with once": Remedy(
        ONCE, ONCE, charge="ship.enqueue(); perform('charge')", request="charge.enqueue()"
    ),
    "an f-string in using()": Remedy(
        second={"group": None},
        request="charge.enqueue(); ship.using(group=f'order-{1}').enqueue()",
    ),
    "one queue": Remedy({"queue_name": "mail"}, {"queue_name": "mail"}),
    "an ungrouped task on another queue": Remedy(
        ONCE,
        {"queue_name": "mail", "group": None},
        charge="ship.enqueue(); perform('charge')",
        request="charge.enqueue()",
    ),
    "snooze until it is due": Remedy(charge="wait(); perform('charge')"),
    "snooze with once": Remedy(ONCE, charge="wait(); perform('charge')"),
    "hold": Remedy(
        request="publish('charge', {}, group='order-1', delay=3600, hold=True); ship.enqueue()"
    ),
    "enqueue the delayed step last": Remedy(
        request="charge.enqueue(); ship.using(run_after=later).enqueue()"
    ),
    "retry_for": Remedy({"retry_for": "1h"}),
    "name the task in the key": Remedy(
        {"dedup_key": "charge-{order_id}"},
        {"dedup_key": "ship-{order_id}"},
        request="charge.enqueue(); ship.enqueue(); charge.enqueue(); ship.enqueue()",
    ),
    "no key for a missing value": Remedy({"dedup_key": lambda: None}, {"dedup_key": lambda: None}),
    "another group for a guest": Remedy({"group": get_group}, {"group": get_group}),
    "let the group halt": Remedy({"max_attempts": 2}, {"max_attempts": 2}),
}


def make_request(request: Any, *, is_rolled_back: bool) -> None:
    with transaction.atomic():
        request()
        transaction.set_rollback(is_rolled_back)


def define_shop(define: Define, remedy: Remedy, service: Service) -> Any:
    handler("charge")(lambda delivery: service.perform("charge"))
    is_due = mock.Mock(side_effect=[False, False, *[True] * 10])
    return define(
        STEPS.format(charge=remedy.charge, request=remedy.request),
        first=remedy.first or {},
        second=remedy.second or {},
        perform=service.perform,
        publish=publish,
        wait=partial(snooze_until_due, is_due),
        later=timezone.now() + datetime.timedelta(hours=1),
    )


def run_to_the_end() -> None:
    """Run the queues, retrying a halted group and waiting for any snooze."""
    for _ in range(3):
        run_queues(advance=True)
        for queue in ("default", "mail"):
            get_queue(queue).resume("order-1")


def use_celery_settings(define: Define, settings: Any) -> None:
    configured = define(
        get_example("how-to/migrate-from-celery.md", "Settings"),
        "tests.configured",
        GROUPQUEUE={"default": dict(settings.GROUPQUEUE["default"])},
        TASKS=copy.deepcopy(settings.TASKS),
    )
    settings.GROUPQUEUE, settings.TASKS = configured.GROUPQUEUE, configured.TASKS


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("remedy", REMEDIES.values(), ids=REMEDIES)
def test_each_step_takes_effect_once_and_in_order(
    define: Define, settings: Any, caplog: Log, remedy: Remedy, fault: str
) -> None:
    configure_queues(settings, DEDUP_BY="key")
    service = Service(fault)
    shop = define_shop(define, remedy, service)

    make_request(shop.request, is_rolled_back=fault == "rollback")
    run_to_the_end()

    assert service.effects == ([] if fault == "rollback" else ["charge", "ship"])
    assert not read_warnings(caplog)
    assert not read_checks()


@pytest.mark.parametrize(
    ("remedy", "fault", "effects"),
    [
        (
            Remedy(request="transaction.on_commit(charge.enqueue); ship.enqueue()"),
            "none",
            ["ship", "charge"],
        ),
        (
            Remedy(ONCE, ONCE, "perform('charge'); ship.call()", "charge.enqueue()"),
            "ship",
            ["charge", "charge", "charge", "ship"],
        ),
        (Remedy(*[{"group": lambda: None}] * 2), "charge", ["ship", "charge"]),
    ],
    ids=["on_commit() around the first step", "call()", "a function that returns None"],
)
def test_what_the_manual_warns_of(
    define: Define, remedy: Remedy, fault: str, effects: list[str]
) -> None:
    service = Service(fault)
    shop = define_shop(define, remedy, service)
    shop.transaction = transaction

    make_request(shop.request, is_rolled_back=False)
    run_to_the_end()

    assert service.effects == effects


def test_guests_do_not_wait_for_each_other() -> None:
    guests = {get_group(customer_id=missing, order_id=n) for n, missing in enumerate([None, ""])}

    assert len(guests) == 2
    assert get_group(customer_id=7, order_id=1) == get_group(customer_id=7, order_id=2)


@pytest.mark.parametrize("is_rolled_back", [False, True])
@pytest.mark.parametrize(
    "options", [{"max_attempts": 1}, {"backoff": (3600, 3600)}], ids=["halted", "retrying"]
)
def test_cancelling_the_later_step_first(
    define: Define, options: Any, *, is_rolled_back: bool
) -> None:
    service = Service("charge")
    shop = define_shop(define, Remedy(options), service)
    results = [shop.charge.enqueue(), shop.ship.enqueue()]
    run_queues()  # The charge fails, and the shipment waits behind it.

    def cancel_steps() -> None:
        for result in reversed(results):
            assert cancel(result)
            run_queues()  # A worker can claim a step between two cancellations.

    make_request(cancel_steps, is_rolled_back=is_rolled_back)
    run_to_the_end()

    assert not service.effects


@pytest.mark.parametrize(
    ("fault", "effects"),
    [("none", ["charge", "ship"]), ("charge", []), ("ship", ["charge"]), ("rollback", [])],
)
@pytest.mark.parametrize("recipe", ["chain", "link"])
def test_celery_recipes(
    define: Define, settings: Any, caplog: Log, *, recipe: str, fault: str, effects: list[str]
) -> None:
    """With the guide's settings, nothing is retried."""
    use_celery_settings(define, settings)
    service = Service(fault)
    if recipe == "link":
        request = define_shop(define, REMEDIES["enqueue the next step with once"], service).request
    else:
        source = get_example("how-to/migrate-from-celery.md", "Chains and chords")
        bank = mock.Mock(charge=lambda order_id: service.perform("charge"))
        source = source.replace("(order_id): ...", "(order_id): perform('ship')")
        request = partial(define(source, bank=bank, perform=service.perform).fulfil, 1)

    make_request(request, is_rolled_back=fault == "rollback")
    run_to_the_end()

    assert service.effects == effects
    assert not read_warnings(caplog)


@pytest.mark.parametrize("fault", FAULTS)
def test_celery_retry_keeps_what_changes_in_a_model(
    define: Define, settings: Any, caplog: Log, fault: str
) -> None:
    use_celery_settings(define, settings)
    service = Service(fault)
    options = {"max_attempts": 10, "on_exhausted": "halt"}
    shop = define_shop(define, Remedy(options, options, charge="try_next_card()"), service)

    def try_next_card() -> None:
        card = Group.objects.count()
        if card < 2:
            service.perform(f"card {card} declined")
            Group.objects.create(name=str(card))
            raise Retry(delay=60)
        service.perform("charge")

    shop.try_next_card = try_next_card
    make_request(shop.request, is_rolled_back=fault == "rollback")
    run_to_the_end()

    expected = ["card 0 declined", "card 1 declined", "charge", "ship"]
    assert service.effects == ([] if fault == "rollback" else expected)
    assert not read_warnings(caplog)


@pytest.mark.parametrize("fault", ["none", "page 0", "page 3"])
def test_sync_that_enqueues_its_next_page(define: Define, caplog: Log, fault: str) -> None:
    service = Service(fault)
    source = """
        @task(group="sync", once=True)
        def sync(page=0):
            if page < 4:
                sync.enqueue(page + 1)
            perform(f"page {page}")
    """
    define(source, perform=service.perform).sync.enqueue()

    run_to_the_end()

    assert service.effects == [f"page {page}" for page in range(5)]
    assert not read_warnings(caplog)
