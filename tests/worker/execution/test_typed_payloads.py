"""Tests for converting payloads to a handler's annotated type."""

from __future__ import annotations

import dataclasses
import datetime
from decimal import Decimal
from typing import TYPE_CHECKING, Any

import pytest

from groupqueue import Delivery, get_queue, handler, publish, registry
from groupqueue.core.codec import JSONCodec
from groupqueue.core.messages import Lease, Leased
from groupqueue.exceptions import GroupQueueError
from groupqueue.signals import group_halted
from groupqueue.testing import reset_fake_redis, run_until_empty
from tests.worker.local_worker import LocalWorker

if TYPE_CHECKING:
    from pytest_django import Settings

pytest.importorskip("msgspec")


@dataclasses.dataclass
class Paid:
    order: int
    total: Decimal
    at: datetime.datetime


PAID = Paid(17, Decimal("9.50"), datetime.datetime(2027, 3, 1, 12, tzinfo=datetime.UTC))
INVALID = {"order": "17", "total": "9.50", "at": "2027-03-01T12:00:00Z"}


@pytest.fixture(autouse=True)
def handled(settings: Settings, monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Register two typed handlers and an untyped one, and return the payloads they receive."""
    reset_fake_redis()
    settings.GROUPQUEUE = {"default": {"CONNECTION": "groupqueue.testing.fake_redis"}}
    monkeypatch.setattr(registry, "_handlers", {})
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


def test_payload_is_converted_to_annotated_type(handled: list[Any]) -> None:
    publish("one", PAID, group="g")
    publish("many", PAID, group="g")
    publish("many", PAID, group="g")
    publish("plain", PAID, group="g")

    assert run_until_empty().processed == 4

    stored = {"order": 17, "total": "9.50", "at": "2027-03-01T12:00:00+00:00"}
    assert handled == [PAID, [PAID, PAID], stored]


def test_invalid_payload_fails_permanently_and_error_names_field(handled: list[Any]) -> None:
    received: list[Any] = []

    def receive(reason: str, delivery: Delivery, **_: object) -> None:
        received.append((reason, delivery.payload))

    group_halted.connect(receive)
    publish("one", INVALID, group="g")
    publish("one", PAID, group="g")

    with pytest.raises(GroupQueueError, match=r"Paid.*Expected `int`, got `str` - at `\$.order`"):
        run_until_empty()

    group_halted.disconnect(receive)
    assert handled == []
    assert received == [("payload", INVALID)]
    (held,) = get_queue().snapshot().held
    assert held.held_reason == "payload"


def test_invalid_payload_does_not_fail_rest_of_batch(
    handled: list[Any],
) -> None:
    for payload in (PAID, PAID, INVALID, PAID):
        publish("many", payload, group="g")

    result = run_until_empty(raise_errors=False)

    assert handled == [[PAID, PAID], [PAID]]
    assert [(failure.outcome, failure.attempt) for failure in result.failures] == [("dead", 1)]
    (letter,) = get_queue().dead_letters().letters
    assert letter.reason == "payload"
    assert "`$.order`" in letter.error


def test_batch_lease_ends_before_message_with_invalid_payload(handled: list[Any]) -> None:
    bodies = [JSONCodec().encode("one", payload, None) for payload in (PAID, PAID, INVALID)]
    rest = tuple(Leased(b"1" * 32 + b"1".zfill(13) + b"0" * 13 + body) for body in bodies[1:])
    lease = Lease("g", 1, "0" * 32, bodies[0], 0, 1, 0, 1, 0, rest)
    worker = LocalWorker(batch=3)
    held = worker.add(lease)

    second = worker.run_call(worker.start(held))
    assert second
    assert worker.run_call(second) is None

    assert handled == [PAID, PAID]
    assert held.settlement is not None
    assert (held.settlement.outcome, held.settlement.done) == ("ack", 2)
