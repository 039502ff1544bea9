"""Does JSON keep in full what it has no form for, and is the rest refused where it stands?"""

from __future__ import annotations

import dataclasses
import datetime
import enum
import json
import uuid
from decimal import Decimal
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from django.contrib.auth.models import User
from django.db import models
from django.utils.dateparse import parse_duration
from django.utils.functional import SimpleLazyObject
from django.utils.translation import gettext_lazy, override

from groupqueue.core.codec import MAX_DEPTH, JSONCodec
from groupqueue.exceptions import InvalidMessage
from tests.table_rows import row

codec = JSONCodec()
NUMBER = uuid.UUID("0190a6f5-7c1e-7000-8000-000000000017")
MOMENT = datetime.datetime(2027, 3, 1, 12, 30, 15, 123456, tzinfo=datetime.UTC)


class Status(models.TextChoices):
    """A choice with a text."""

    PAID = "paid", gettext_lazy("Paid")


class Urgency(models.IntegerChoices):
    """A choice with a number."""

    HIGH = 3


class Colour(enum.Enum):
    """An enum of the standard library's."""

    RED = "red"
    MIXED = (1, 2)
    SINCE = MOMENT


@dataclasses.dataclass
class Line:
    """A part of an order."""

    sku: str
    price: Decimal


@dataclasses.dataclass(frozen=True, slots=True)
class Order:
    """A dataclass with others in it."""

    id: uuid.UUID
    lines: tuple[Line, ...]
    status: Status = Status.PAID
    note: Any = None


# What is published, and what a handler gets.
STORED = [
    (MOMENT, "2027-03-01T12:30:15.123456+00:00"),
    (MOMENT.astimezone(ZoneInfo("Asia/Kolkata")), "2027-03-01T18:00:15.123456+05:30"),
    (MOMENT.replace(tzinfo=None, microsecond=0), "2027-03-01T12:30:15"),
    (MOMENT.date(), "2027-03-01"),
    (MOMENT.time(), "12:30:15.123456"),
    (datetime.timedelta(days=1, seconds=7384, microseconds=5), "P1DT02H03M04.000005S"),
    (-datetime.timedelta(seconds=1.5), "-P0DT00H00M01.500000S"),
    (Decimal("1.10"), "1.10"),
    (Decimal("1E+400"), "1E+400"),
    (Decimal("0.1234567890123456789012345678901234567890"), f"0.{'1234567890' * 4}"),
    (NUMBER, str(NUMBER)),
    (Status.PAID, "paid"),
    (Urgency.HIGH, 3),
    (Colour.RED, "red"),
    (SimpleLazyObject(lambda: "lazy"), "lazy"),
    (Colour.MIXED, [1, 2]),
    (Colour.SINCE, "2027-03-01T12:30:15.123456+00:00"),
    (
        Order(NUMBER, (Line("a", Decimal("9.50")),), note=MOMENT.date()),
        {
            "id": str(NUMBER),
            "lines": [{"sku": "a", "price": "9.50"}],
            "status": "paid",
            "note": "2027-03-01",
        },
    ),
]


def test_what_django_projects_have_is_stored_in_full_at_any_depth():
    for value, stored in STORED:
        with row(value):
            headers = {"h": value}
            content = codec.decode(codec.encode("t", {"a": [(value, 1.5)], "b": value}, headers))

            assert content.payload == {"a": [[stored, 1.5]], "b": stored}
            assert content.headers == {"h": stored}
            assert codec.decode(codec.encode("t", value, None)).payload == stored


def test_a_lazy_text_is_stored_in_the_language_of_its_publisher():
    with override("de"):
        assert codec.decode(codec.encode("t", [gettext_lazy("Yes")], None)).payload == ["Ja"]


def test_such_values_may_be_the_keys_of_a_dict():
    payload = {NUMBER: 1, MOMENT.date(): 2, Colour.RED: 3, Urgency.HIGH: 4, 5: 6, None: 7}

    stored = codec.decode(codec.encode("t", payload, None)).payload

    assert stored == {str(NUMBER): 1, "2027-03-01": 2, "red": 3, "3": 4, "5": 6, "null": 7}


def test_a_duration_is_read_back_exactly():
    for duration in [
        datetime.timedelta.min,
        datetime.timedelta.max,
        datetime.timedelta(microseconds=-1),
        datetime.timedelta(hours=23, microseconds=999_999),
    ]:
        with row(duration):
            assert (
                parse_duration(codec.decode(codec.encode("t", duration, None)).payload) == duration
            )


def test_parts_that_json_has_are_written_as_ever_beside_those_it_lacks():
    ever = [1e16, 1e-5, -0.0, 2**80, "ü\n", (True, None), {1: 2.5}, Status.PAID]
    written = json.dumps(ever, ensure_ascii=False, separators=(",", ":")).encode()

    assert codec.encode("t", [*ever, NUMBER], None) == b'["t",%b,"%b"]]' % (
        written[:-1],
        str(NUMBER).encode(),
    )


def test_other_objects_are_refused_naming_their_place():
    user = User(pk=17, username="secret")
    for payload, headers, complaint in [
        (b"bytes", None, "payload is b'bytes'"),
        ({"a": [MOMENT, {1}]}, None, "payload['a'][1] is {1}"),
        ({"a": float("nan")}, None, "payload['a'] is nan"),
        ([Decimal("Infinity")], None, "payload[0] is Decimal('Infinity')"),
        (Line, None, "payload is <class"),
        (Order(NUMBER, (), note=b""), None, "payload['note'] is b''"),
        ({(1, 2): 3}, None, "payload has the key (1, 2)"),
        ([{1: "a", "1": "b"}], None, "payload[0] has the keys 1 and '1', which are one in JSON"),
        (1, {"trace": object()}, "headers['trace'] is <object"),
        ({"user": user}, None, "payload['user'] is an instance of User: pass its pk"),
        ([SimpleLazyObject(lambda: user)], None, "payload[0] is an instance of User: pass its pk"),
        (
            {"users": User.objects.all()},  # which is not asked for its rows
            None,
            "payload['users'] is an instance of QuerySet: pass a list of its pks or values",
        ),
    ]:
        with row(complaint):
            with pytest.raises(InvalidMessage) as refusal:
                codec.encode("orders.paid", payload, headers)

            assert complaint in str(refusal.value)
            assert "'orders.paid'" in str(refusal.value)


def test_dataclasses_count_as_levels_and_circles_end():
    nested: Any = MOMENT
    for _ in range(MAX_DEPTH - 1):  # the last one has a tuple
        nested = Order(NUMBER, (), note=nested)
    circle = Line("a", Decimal(1))
    circle.price = [circle, circle]  # type: ignore[assignment]

    assert codec.encode("t", nested, None)
    for payload, complaint in [
        ([nested], r"payload\[0\]… goes on beyond 100 levels"),
        (circle, r"payload\['price'\]… goes on beyond 100 levels"),
    ]:
        with row(complaint), pytest.raises(InvalidMessage, match=complaint):
            codec.encode("t", payload, None)
