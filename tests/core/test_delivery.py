"""Tests for the Delivery class."""

from __future__ import annotations

import pytest

from groupqueue.core.codec import Content
from groupqueue.core.delivery import Delivery, build_message
from groupqueue.core.messages import from_epoch_ms
from tests.core.sample_messages import CONTENT, LEASE
from tests.table_rows import row

MESSAGE = build_message(LEASE, CONTENT)


def test_build_message_copies_fields_from_lease_and_content():
    assert (MESSAGE.id, MESSAGE.group, MESSAGE.topic) == ("0" * 32, "group-1", "orders.paid")
    assert (MESSAGE.payload, MESSAGE.headers, MESSAGE.priority) == ({"id": 17}, {"trace": "x"}, 3)
    assert MESSAGE.published_at == from_epoch_ms(1796007991297)
    assert MESSAGE.expires_at == from_epoch_ms(1796007999000)
    assert build_message(LEASE._replace(expires_ms=0), Content("t", 1, {})).expires_at is None


def test_delivery_exposes_message_fields_and_lease_counters():
    delivery = Delivery(LEASE, CONTENT, "default")

    assert (delivery.deliveries, delivery.attempt, delivery.crashes) == (6, 3, 3)
    assert (delivery.fencing_token, delivery.lease, delivery.queue) == (7001, LEASE, "default")
    assert (delivery.id, delivery.group, delivery.topic) == (MESSAGE.id, "group-1", "orders.paid")
    assert (delivery.payload, delivery.headers) == ({"id": 17}, {"trace": "x"})
    assert delivery.message == MESSAGE
    assert delivery.message is delivery.message


def test_marking_a_lease_as_lost_sets_lease_lost_on_the_delivery():
    delivery = Delivery(LEASE, CONTENT, "default")
    assert delivery.lease_lost is False

    delivery.mark_lost()

    assert delivery.lease_lost is True


def test_acknowledge_sets_is_acknowledged():
    delivery = Delivery(LEASE, CONTENT, "default")
    assert not delivery.is_acknowledged

    delivery.acknowledge()

    assert delivery.is_acknowledged


def test_attributes_are_read_only():
    for name in ("payload", "message", "fencing_token", "note"):
        with row(name), pytest.raises(AttributeError):
            setattr(Delivery(LEASE, CONTENT, "default"), name, 1)


def test_repr_omits_payload():
    text = repr(Delivery(LEASE, CONTENT, "default"))

    assert text == f"<Delivery of 'orders.paid' {'0' * 32} in group 'group-1', attempt 3>"
