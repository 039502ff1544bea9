"""Tests for converting payloads to the types in handler annotations."""

from __future__ import annotations

import dataclasses
import datetime
import functools
import importlib
from collections.abc import Callable, Sequence
from decimal import Decimal
from types import SimpleNamespace
from typing import TYPE_CHECKING, Annotated, Any, TypedDict, TypeVar

import pytest
from django.contrib.auth.models import User
from django.db import models

from groupqueue import Delivery
from groupqueue.core.codec import JSONCodec
from groupqueue.core.payload_types import PayloadMismatch, get_payload_type
from tests.table_rows import row

if TYPE_CHECKING:
    from tests.nowhere import Missing  # type: ignore[import-not-found]

msgspec = pytest.importorskip("msgspec")
pydantic = pytest.importorskip("pydantic")
codec = JSONCodec()
T = TypeVar("T")


class Status(models.TextChoices):
    """A `TextChoices` enum for use in payloads."""

    PAID = "paid"


@dataclasses.dataclass
class Line:
    """An order line."""

    sku: str
    price: Decimal

    def __post_init__(self) -> None:
        """Validate the price."""
        if self.price < 0:
            raise ValueError("a price is at least 0")


@dataclasses.dataclass
class Order:
    """A dataclass payload."""

    id: int
    at: datetime.datetime
    lines: list[Line]
    status: Status = Status.PAID


class Paid(TypedDict):
    """A TypedDict payload."""

    id: int
    at: datetime.datetime


class Struct(msgspec.Struct):  # type: ignore[misc,name-defined]
    """A msgspec payload."""

    id: int
    after: datetime.timedelta


class Model(pydantic.BaseModel, strict=True):  # type: ignore[misc,name-defined]
    """A strict pydantic model, which only parses date strings in JSON mode."""

    id: int
    at: datetime.datetime
    after: datetime.timedelta


Orders = list[Delivery[Order]]


def decorated(function: Callable[..., Any]) -> Callable[[Any], Any]:
    """Wrap a function so that it receives an extra argument before the delivery."""

    @functools.wraps(function)
    def inner(delivery: Any) -> Any:
        return function("another", delivery)

    return inner


# Finding the type ------------------------------------------------------------------------------


def test_payload_type_is_detected_for_all_callable_types():
    def single(delivery: Delivery[Order]) -> Missing: ...
    def as_list(deliveries: list[Delivery[Order]]) -> None: ...
    def as_sequence(deliveries: Sequence[Delivery[Order]]) -> None: ...
    def aliased(deliveries: Orders) -> None: ...
    def annotated(delivery: Annotated[Delivery[Order], "a note"]) -> None: ...
    async def coroutine(delivery: Delivery[Order]) -> None: ...
    def extra_argument(other: Missing, delivery: Delivery[Order]) -> None: ...

    class Object:
        def method(self, delivery: Delivery[Order]) -> None: ...

        async def __call__(self, delivery: Delivery[Order]) -> None: ...

    for function in [
        single,
        as_list,
        as_sequence,
        aliased,
        annotated,
        coroutine,
        functools.partial(extra_argument, "another"),
        decorated(extra_argument),
        decorated(functools.partial(extra_argument)),
        Object().method,
        Object(),
    ]:
        with row(function):
            result = get_payload_type(function)

            assert result.read is not None, result.fault
            payload = result.read({"id": 1, "at": "2027-03-01T12:00:00Z", "lines": []})
            assert type(payload) is Order


def test_payload_is_not_converted_unless_its_type_is_annotated():
    def bare(delivery: Delivery) -> None: ...
    def bare_list(deliveries: list[Delivery]) -> None: ...
    def any_payload(delivery: Delivery[Any]) -> None: ...
    def object_payload(delivery: Delivery[object]) -> None: ...
    def generic(delivery: Delivery[T]) -> None: ...
    def unannotated(delivery): ...  # type: ignore[no-untyped-def]
    def other_type(delivery: SimpleNamespace) -> None: ...
    def unknown(delivery: Missing) -> None: ...
    def invalid(delivery: 1 / 0) -> None: ...  # type: ignore[valid-type]

    class InfiniteProxy:
        def __getattr__(self, name: str) -> InfiniteProxy:
            return self

    for function in [
        bare,
        bare_list,
        any_payload,
        object_payload,
        generic,
        unannotated,
        other_type,
        unknown,
        invalid,
        lambda delivery: None,
        print,
        functools.partial(print, 1),
    ]:
        with row(function):
            assert get_payload_type(function) == (None, "", "")
    assert get_payload_type(InfiniteProxy()) == (None, "", "")


def test_payload_type_is_detected_if_delivery_is_imported_only_for_type_checking():
    for annotation in ("'Delivery[Order]'", "Delivery['Order']"):
        with row(annotation):
            namespace: dict[str, Any] = {"Order": Order}
            exec(f"def handle(delivery: {annotation!r}): ...", namespace)

            assert get_payload_type(namespace["handle"]).read is not None


def test_unsupported_type_is_reported_with_hint(monkeypatch: pytest.MonkeyPatch):
    class Unfinished(pydantic.BaseModel):  # type: ignore[misc,name-defined]
        part: Missing

    def type_checking_only(delivery: Delivery[Missing]) -> None: ...
    def django_model(delivery: Delivery[list[User]]) -> None: ...

    def unfinished(delivery: Any) -> None: ...

    unfinished.__annotations__["delivery"] = Delivery[Unfinished]
    for function, fault, hint in [
        (
            type_checking_only,
            "'Delivery[Missing]' cannot be resolved: name 'Missing'",
            "TYPE_CHECKING",
        ),
        (django_model, "unsupported type User", "dataclass"),
        (unfinished, "name 'Missing' is not defined", ""),
    ]:
        with row(function):
            result = get_payload_type(function)

            assert result.read is None
            assert fault in result.fault
            assert hint in result.hint

    def typed(delivery: Delivery[Order]) -> None: ...

    def missing(name: str) -> Any:
        raise ImportError(name)

    monkeypatch.setattr(importlib, "import_module", missing)
    result = get_payload_type(typed)
    assert result.read is None
    assert "msgspec" in result.fault
    assert "groupqueue[msgspec]" in result.hint


# Conversion ------------------------------------------------------------------------------------


def get_converter(payload_type: Any) -> Callable[[Any], Any]:
    """Return the converter for a payload type."""

    def handle(delivery: Any) -> None: ...

    handle.__annotations__["delivery"] = Delivery[payload_type]
    read = get_payload_type(handle).read
    assert read is not None
    return read


NOON = datetime.datetime(2027, 3, 1, 12, 0, 0, 123456, tzinfo=datetime.UTC)
HOURS = datetime.timedelta(days=-1, hours=5, microseconds=7)


def test_encoded_payload_is_converted_back_to_its_annotated_type():
    order = Order(1, NOON, [Line("a", Decimal("1.10"))])
    for payload_type, published, expected in [
        (Order, order, order),
        (Paid, {"id": 1, "at": NOON}, {"id": 1, "at": NOON}),
        (Struct, {"id": 1, "after": HOURS}, Struct(id=1, after=HOURS)),
        (
            Model,
            {"id": 2**70, "at": NOON, "after": HOURS},
            Model(id=2**70, at=NOON, after=HOURS),
        ),
        (
            list[Model],
            [{"id": 1, "at": NOON, "after": HOURS}],
            [Model(id=1, at=NOON, after=HOURS)],
        ),
        (dict[int, Decimal], {17: Decimal("1.10")}, {17: Decimal("1.10")}),
        (Order | None, None, None),
    ]:
        with row(payload_type):
            payload = codec.decode(codec.encode("t", published, None)).payload

            assert get_converter(payload_type)(payload) == expected


def test_payload_mismatch_error_names_the_invalid_field():
    valid = {"id": 1, "at": "2027-03-01T12:00:00Z", "lines": []}
    for payload_type, payload, message in [
        (
            Order,
            valid | {"id": "one"},
            "Order: Expected `int`, got `str` - at `$.id`",
        ),
        (Order, {"id": 1}, "missing required field `at`"),
        (Order, valid | {"lines": [{"sku": "a", "price": "-1"}]}, "at least 0 - at `$.lines[0]`"),
        (Order, None, "Expected `object`, got `null`"),
        (Paid, {"id": 1, "at": "noon"}, "`$.at`"),
        (Struct, [], "Struct: Expected"),
        (
            Model,
            {"id": "secret", "at": "2027-03-01T12:00:00Z"},
            "Model: id: Input should be a valid integer; after: Field required",
        ),
        (Model, None, "Model: Input should be an object"),
    ]:
        with row(payload_type, payload):
            with pytest.raises(PayloadMismatch) as exc_info:
                get_converter(payload_type)(payload)

            assert message in str(exc_info.value)
            assert "secret" not in str(exc_info.value)
