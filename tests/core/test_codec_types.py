"""Tests for encoding dates, decimals, enums and other non-JSON types."""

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
ORDER_ID = uuid.UUID("0190a6f5-7c1e-7000-8000-000000000017")
TIMESTAMP = datetime.datetime(2027, 3, 1, 12, 30, 15, 123456, tzinfo=datetime.UTC)


class Status(models.TextChoices):
    """Django text choices."""

    PAID = "paid", gettext_lazy("Paid")


class Urgency(models.IntegerChoices):
    """Django integer choices."""

    HIGH = 3


class Colour(enum.Enum):
    """A standard library enum."""

    RED = "red"
    MIXED = (1, 2)
    SINCE = TIMESTAMP


@dataclasses.dataclass
class Line:
    """An order line."""

    sku: str
    price: Decimal


@dataclasses.dataclass(frozen=True, slots=True)
class Order:
    """A dataclass with nested dataclasses."""

    id: uuid.UUID
    lines: tuple[Line, ...]
    status: Status = Status.PAID
    note: Any = None


# Pairs of (published value, value received by the handler).
CONVERSIONS = [
    (TIMESTAMP, "2027-03-01T12:30:15.123456+00:00"),
    (TIMESTAMP.astimezone(ZoneInfo("Asia/Kolkata")), "2027-03-01T18:00:15.123456+05:30"),
    (TIMESTAMP.replace(tzinfo=None, microsecond=0), "2027-03-01T12:30:15"),
    (TIMESTAMP.date(), "2027-03-01"),
    (TIMESTAMP.time(), "12:30:15.123456"),
    (datetime.timedelta(days=1, seconds=7384, microseconds=5), "P1DT02H03M04.000005S"),
    (-datetime.timedelta(seconds=1.5), "-P0DT00H00M01.500000S"),
    (Decimal("1.10"), "1.10"),
    (Decimal("1E+400"), "1E+400"),
    (Decimal("0.1234567890123456789012345678901234567890"), f"0.{'1234567890' * 4}"),
    (ORDER_ID, str(ORDER_ID)),
    (Status.PAID, "paid"),
    (Urgency.HIGH, 3),
    (Colour.RED, "red"),
    (SimpleLazyObject(lambda: "lazy"), "lazy"),
    (Colour.MIXED, [1, 2]),
    (Colour.SINCE, "2027-03-01T12:30:15.123456+00:00"),
    (
        Order(ORDER_ID, (Line("a", Decimal("9.50")),), note=TIMESTAMP.date()),
        {
            "id": str(ORDER_ID),
            "lines": [{"sku": "a", "price": "9.50"}],
            "status": "paid",
            "note": "2027-03-01",
        },
    ),
]


def test_supported_types_are_converted():
    for value, stored in CONVERSIONS:
        with row(value):
            headers = {"h": value}
            content = codec.decode(codec.encode("t", {"a": [(value, 1.5)], "b": value}, headers))

            assert content.payload == {"a": [[stored, 1.5]], "b": stored}
            assert content.headers == {"h": stored}
            assert codec.decode(codec.encode("t", value, None)).payload == stored


def test_lazy_string_uses_active_language():
    with override("de"):
        assert codec.decode(codec.encode("t", [gettext_lazy("Yes")], None)).payload == ["Ja"]


def test_supported_types_are_converted_to_strings_when_used_as_dict_keys():
    payload = {ORDER_ID: 1, TIMESTAMP.date(): 2, Colour.RED: 3, Urgency.HIGH: 4, 5: 6, None: 7}

    stored = codec.decode(codec.encode("t", payload, None)).payload

    assert stored == {str(ORDER_ID): 1, "2027-03-01": 2, "red": 3, "3": 4, "5": 6, "null": 7}


def test_timedelta_survives_encoding_and_decoding():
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


def test_conversion_leaves_json_types_unchanged():
    native = [1e16, 1e-5, -0.0, 2**80, "ü\n", (True, None), {1: 2.5}, Status.PAID]
    encoded = json.dumps(native, ensure_ascii=False, separators=(",", ":")).encode()

    assert codec.encode("t", [*native, ORDER_ID], None) == b'["t",%b,"%b"]]' % (
        encoded[:-1],
        str(ORDER_ID).encode(),
    )


def test_unsupported_type_error_includes_path():
    user = User(pk=17, username="secret")
    for payload, headers, message in [
        (b"bytes", None, "payload is b'bytes'"),
        ({"a": [TIMESTAMP, {1}]}, None, "payload['a'][1] is {1}"),
        ({"a": float("nan")}, None, "payload['a'] is nan"),
        ([Decimal("Infinity")], None, "payload[0] is Decimal('Infinity')"),
        (Line, None, "payload is <class"),
        (Order(ORDER_ID, (), note=b""), None, "payload['note'] is b''"),
        ({(1, 2): 3}, None, "unsupported key (1, 2)"),
        ([{1: "a", "1": "b"}], None, "payload[0] has the keys 1 and '1'"),
        (1, {"trace": object()}, "headers['trace'] is <object"),
        ({"user": user}, None, "payload['user'] is an instance of User: pass its pk"),
        ([SimpleLazyObject(lambda: user)], None, "payload[0] is an instance of User: pass its pk"),
        (
            {"users": User.objects.all()},  # Must not be evaluated.
            None,
            "payload['users'] is an instance of QuerySet: pass a list of its pks or values",
        ),
    ]:
        with row(message):
            with pytest.raises(InvalidMessage) as exc_info:
                codec.encode("orders.paid", payload, headers)

            assert message in str(exc_info.value)
            assert "'orders.paid'" in str(exc_info.value)


def test_depth_limit_applies_to_dataclasses_and_cycles():
    nested: Any = TIMESTAMP
    for _ in range(MAX_DEPTH - 1):  # The innermost tuple adds one more level.
        nested = Order(ORDER_ID, (), note=nested)
    circular = Line("a", Decimal(1))
    circular.price = [circular, circular]  # type: ignore[assignment]

    assert codec.encode("t", nested, None)
    for payload, message in [
        ([nested], r"payload\[0\]….* 100 levels"),
        (circular, r"payload\['price'\]….* 100 levels"),
    ]:
        with row(message), pytest.raises(InvalidMessage, match=message):
            codec.encode("t", payload, None)
