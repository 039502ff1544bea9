"""Is the type of a handler's payloads found in its annotations, and are they made that type?"""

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
    """An enum of Django's."""

    PAID = "paid"


@dataclasses.dataclass
class Line:
    """A part of an order."""

    sku: str
    price: Decimal

    def __post_init__(self) -> None:
        """Refuse what no line can be."""
        if self.price < 0:
            raise ValueError("a price is at least 0")


@dataclasses.dataclass
class Order:
    """A dataclass."""

    id: int
    at: datetime.datetime
    lines: list[Line]
    status: Status = Status.PAID


class Paid(TypedDict):
    """A dict with known names."""

    id: int
    at: datetime.datetime


class Struct(msgspec.Struct):  # type: ignore[misc,name-defined]
    """A type of msgspec's."""

    id: int
    after: datetime.timedelta


class Model(pydantic.BaseModel, strict=True):  # type: ignore[misc,name-defined]
    """A type of pydantic's, which takes no text for a date but from JSON."""

    id: int
    at: datetime.datetime
    after: datetime.timedelta


Orders = list[Delivery[Order]]


def decorated(function: Callable[..., Any]) -> Callable[[Any], Any]:
    """Give a function another argument before the delivery."""

    @functools.wraps(function)
    def inner(delivery: Any) -> Any:
        return function("another", delivery)

    return inner


# Finding the type ------------------------------------------------------------------------------


def test_a_type_is_found_wherever_the_function_is():
    def plainly(delivery: Delivery[Order]) -> Missing: ...
    def in_a_list(deliveries: list[Delivery[Order]]) -> None: ...
    def in_a_sequence(deliveries: Sequence[Delivery[Order]]) -> None: ...
    def by_an_alias(deliveries: Orders) -> None: ...
    def with_a_note(delivery: Annotated[Delivery[Order], "a note"]) -> None: ...
    async def by_a_coroutine(delivery: Delivery[Order]) -> None: ...
    def with_more(other: Missing, delivery: Delivery[Order]) -> None: ...

    class Object:
        def method(self, delivery: Delivery[Order]) -> None: ...

        async def __call__(self, delivery: Delivery[Order]) -> None: ...

    for function in [
        plainly,
        in_a_list,
        in_a_sequence,
        by_an_alias,
        with_a_note,
        by_a_coroutine,
        functools.partial(with_more, "another"),
        decorated(with_more),
        decorated(functools.partial(with_more)),
        Object().method,
        Object(),
    ]:
        with row(function):
            found = get_payload_type(function)

            assert found.read is not None, found.fault
            made = found.read({"id": 1, "at": "2027-03-01T12:00:00Z", "lines": []})
            assert type(made) is Order


def test_annotations_that_name_no_type_mean_what_they_meant():
    def bare(delivery: Delivery) -> None: ...
    def bare_list(deliveries: list[Delivery]) -> None: ...
    def of_anything(delivery: Delivery[Any]) -> None: ...
    def of_objects(delivery: Delivery[object]) -> None: ...
    def of_a_variable(delivery: Delivery[T]) -> None: ...
    def none(delivery): ...  # type: ignore[no-untyped-def]
    def another(delivery: SimpleNamespace) -> None: ...
    def unknown(delivery: Missing) -> None: ...
    def nonsense(delivery: 1 / 0) -> None: ...  # type: ignore[valid-type]

    class Endless:
        def __getattr__(self, name: str) -> Endless:
            return self

    for function in [
        bare,
        bare_list,
        of_anything,
        of_objects,
        of_a_variable,
        none,
        another,
        unknown,
        nonsense,
        lambda delivery: None,
        print,
        functools.partial(print, 1),
    ]:
        with row(function):
            assert get_payload_type(function) == (None, "", "")
    assert get_payload_type(Endless()) == (None, "", "")


def test_delivery_may_be_imported_for_type_checkers_only():
    for annotation in ("'Delivery[Order]'", "Delivery['Order']"):
        with row(annotation):
            names: dict[str, Any] = {"Order": Order}
            exec(f"def handle(delivery: {annotation!r}): ...", names)

            assert get_payload_type(names["handle"]).read is not None


def test_a_type_that_cannot_be_used_is_told_with_what_helps(monkeypatch: pytest.MonkeyPatch):
    class Unfinished(pydantic.BaseModel):  # type: ignore[misc,name-defined]
        part: Missing

    def for_checkers(delivery: Delivery[Missing]) -> None: ...
    def of_a_model(delivery: Delivery[list[User]]) -> None: ...

    def unfinished(delivery: Any) -> None: ...

    unfinished.__annotations__["delivery"] = Delivery[Unfinished]
    for function, fault, hint in [
        (for_checkers, "'Delivery[Missing]' cannot be resolved: name 'Missing'", "TYPE_CHECKING"),
        (of_a_model, "no payload can become User", "Use a dataclass"),
        (unfinished, "name 'Missing' is not defined", ""),
    ]:
        with row(function):
            found = get_payload_type(function)

            assert found.read is None
            assert fault in found.fault
            assert hint in found.hint

    def typed(delivery: Delivery[Order]) -> None: ...

    def missing(name: str) -> Any:
        raise ImportError(name)

    monkeypatch.setattr(importlib, "import_module", missing)
    assert get_payload_type(typed) == (
        None,
        "Delivery[Order] takes msgspec, which is not installed",
        "pip install 'groupqueue[msgspec]'",
    )


# Reading ---------------------------------------------------------------------------------------


def reader(wanted: Any) -> Callable[[Any], Any]:
    """Return what makes payloads a type."""

    def handle(delivery: Any) -> None: ...

    handle.__annotations__["delivery"] = Delivery[wanted]
    read = get_payload_type(handle).read
    assert read is not None
    return read


NOON = datetime.datetime(2027, 3, 1, 12, 0, 0, 123456, tzinfo=datetime.UTC)
HOURS = datetime.timedelta(days=-1, hours=5, microseconds=7)


def test_what_is_published_comes_back_as_it_was():
    order = Order(1, NOON, [Line("a", Decimal("1.10"))])
    for wanted, published, expected in [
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
        with row(wanted):
            payload = codec.decode(codec.encode("t", published, None)).payload

            assert reader(wanted)(payload) == expected


def test_what_does_not_fit_is_told_with_the_name_of_its_field():
    good = {"id": 1, "at": "2027-03-01T12:00:00Z", "lines": []}
    for wanted, payload, complaint in [
        (
            Order,
            good | {"id": "one"},
            "the payload is no Order: Expected `int`, got `str` - at `$.id`",
        ),
        (Order, {"id": 1}, "missing required field `at`"),
        (Order, good | {"lines": [{"sku": "a", "price": "-1"}]}, "at least 0 - at `$.lines[0]`"),
        (Order, None, "Expected `object`, got `null`"),
        (Paid, {"id": 1, "at": "noon"}, "`$.at`"),
        (Struct, [], "the payload is no Struct"),
        (
            Model,
            {"id": "secret", "at": "2027-03-01T12:00:00Z"},
            "the payload is no Model: id: Input should be a valid integer; after: Field required",
        ),
        (Model, None, "the payload is no Model: Input should be an object"),
    ]:
        with row(wanted, payload):
            with pytest.raises(PayloadMismatch) as caught:
                reader(wanted)(payload)

            assert complaint in str(caught.value)
            assert "secret" not in str(caught.value)
