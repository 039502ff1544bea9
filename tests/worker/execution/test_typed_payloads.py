"""Does a handler get its payloads in the type that it names, and none that does not fit?"""

from __future__ import annotations

import dataclasses
import datetime
import time
from decimal import Decimal
from typing import TYPE_CHECKING, Any

import pytest

from groupqueue import Delivery, get_queue, handler, handlers, publish
from groupqueue.conf import get_config
from groupqueue.core.codec import JSONCodec
from groupqueue.core.messages import Lease, Leased
from groupqueue.exceptions import GroupQueueError
from groupqueue.signals import group_halted
from groupqueue.testing import reset_fake_redis, run_until_empty
from groupqueue.worker.execution.executor import advance, call, prepare
from groupqueue.worker.in_flight import InFlight

if TYPE_CHECKING:
    from pytest_django import Settings

pytest.importorskip("msgspec")


@dataclasses.dataclass
class Paid:
    """What is published and handled."""

    order: int
    total: Decimal
    at: datetime.datetime


PAID = Paid(17, Decimal("9.50"), datetime.datetime(2027, 3, 1, 12, tzinfo=datetime.UTC))
MISFIT = {"order": "17", "total": "9.50", "at": "2027-03-01T12:00:00Z"}


@pytest.fixture(autouse=True)
def handled(settings: Settings, monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """The payloads that were handled, of a queue in memory with two typed handlers and a plain."""
    reset_fake_redis()
    settings.GROUPQUEUE = {"default": {"CONNECTION": "groupqueue.testing.fake_redis"}}
    monkeypatch.setattr(handlers, "_handlers", {})
    payloads: list[Any] = []

    @handler("one", max_attempts=5)
    def one(delivery: Delivery[Paid]) -> None:
        payloads.append(delivery.payload)

    @handler("many", batch=10, on_exhausted="dead_letter")
    async def many(deliveries: list[Delivery[Paid]]) -> None:
        payloads.append([delivery.payload for delivery in deliveries])

    @handler("plain")
    def plain(delivery: Delivery) -> None:
        payloads.append(delivery.payload)

    return payloads


def test_a_handler_gets_the_type_that_its_annotation_names(handled: list[Any]) -> None:
    publish("one", PAID, group="g")
    publish("many", PAID, group="g")
    publish("many", PAID, group="g")
    publish("plain", PAID, group="g")

    assert run_until_empty().processed == 4

    stored = {"order": 17, "total": "9.50", "at": "2027-03-01T12:00:00+00:00"}
    assert handled == [PAID, [PAID, PAID], stored]


def test_what_does_not_fit_is_exhausted_at_once_naming_the_field(handled: list[Any]) -> None:
    told: list[Any] = []

    def receive(reason: str, delivery: Delivery, **_: object) -> None:
        told.append((reason, delivery.payload))

    group_halted.connect(receive)
    publish("one", MISFIT, group="g")
    publish("one", PAID, group="g")

    with pytest.raises(
        GroupQueueError, match=r"no Paid: Expected `int`, got `str` - at `\$.order`"
    ):
        run_until_empty()

    group_halted.disconnect(receive)
    assert handled == []
    assert told == [("payload", MISFIT)]
    (held,) = get_queue().snapshot().held
    assert held.held_reason == "payload"


def test_in_a_batch_the_messages_before_it_are_handled_and_those_behind_it_too(
    handled: list[Any],
) -> None:
    for payload in (PAID, PAID, MISFIT, PAID):
        publish("many", payload, group="g")

    ran = run_until_empty(raise_errors=False)

    assert handled == [[PAID, PAID], [PAID]]
    assert [(failure.outcome, failure.attempt) for failure in ran.failures] == [("dead", 1)]
    (letter,) = get_queue().dead_letters().letters
    assert letter.reason == "payload"
    assert "`$.order`" in letter.error


def test_a_lease_of_several_ends_before_what_does_not_fit(handled: list[Any]) -> None:
    bodies = [JSONCodec().encode("one", payload, None) for payload in (PAID, PAID, MISFIT)]
    rest = tuple(Leased(b"1" * 32 + b"1".zfill(13) + b"0" * 13 + body) for body in bodies[1:])
    now = time.monotonic()
    lease = Lease("g", 1, "0" * 32, bodies[0], 0, 1, 0, 1, 0, rest)
    held = InFlight(get_config(), lease, now + 60, now, handles_all=True)

    assert prepare(held)
    call(held)
    assert advance(held)
    call(held)
    assert not advance(held)

    assert handled == [PAID, PAID]
    assert held.settlement is not None
    assert (held.settlement.outcome, held.settlement.done) == ("ack", 2)
