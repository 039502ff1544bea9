"""Tests that a call has the same names as one with the arguments that its task received."""

import enum
from collections import OrderedDict, UserString, deque, namedtuple
from datetime import UTC, datetime, timedelta, timezone
from itertools import count
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from django.db import models
from django.http import QueryDict
from django.utils.functional import SimpleLazyObject
from django.utils.safestring import mark_safe
from hypothesis import HealthCheck, example, given
from hypothesis import settings as hypothesis_settings
from hypothesis import strategies as st

from groupqueue.tasks import enqueue_many, schedules
from groupqueue.tasks.routing import get_message_group
from groupqueue.testing import capture_published, run_until_empty
from tests.table_rows import row

pytestmark = pytest.mark.usefixtures("default_client")

Source = enum.Enum("Source", {"SHOP": "shop"}, type=str)
Level = enum.Enum("Level", {"HIGH": 3}, type=int)
Ratio = enum.Enum("Ratio", {"HALF": 0.5}, type=float)
Access = enum.IntFlag("Access", ["READ", "WRITE"])
Status = models.TextChoices("Status", ["PAID"])
Plain = enum.Enum("Plain", {"SHOP": "shop"})
Point = namedtuple("Point", ["x", "y"])


class Secret(str):
    __slots__ = ()

    def __str__(self):
        return "***"


class Book(str, enum.Enum):  # noqa: UP042 - StrEnum formats differently
    DUNE = "dune"

    @property
    def title(self):
        return "Dune (1965)"


BERLIN = ZoneInfo("Europe/Berlin")
ZONES = st.sampled_from([None, UTC, BERLIN, timezone(timedelta(hours=-3), "Recife")])
TEXT = st.text(max_size=3)
KEYS = st.one_of(
    TEXT,
    TEXT.map(str.encode),
    TEXT.map(mark_safe),
    TEXT.map(Secret),
    st.integers(),
    st.floats(allow_nan=False, allow_infinity=False),
    st.sampled_from([None, True, False, Access.READ | Access.WRITE]),
    st.sampled_from([*Source, *Level, *Ratio, *Status]),
)
VALUES = st.recursive(
    st.one_of(
        KEYS,
        TEXT.map(lambda text: SimpleLazyObject(lambda: text)),
        st.binary(max_size=2).map(bytearray),
        st.sampled_from([range(2), QueryDict("a=1&a=2")]),
        st.uuids(),
        st.decimals(-1000, 1000, places=2),
        st.dates(),
        st.datetimes(timezones=ZONES),
        st.times(timezones=ZONES),
        st.timedeltas(),
    ),
    lambda items: st.one_of(
        st.lists(items, max_size=2),
        st.tuples(items),
        st.builds(Point, items, items),
        st.lists(items, max_size=2).map(deque),
        st.dictionaries(KEYS, items, max_size=1),
        st.builds(OrderedDict, b=items, a=items),
    ),
    max_leaves=3,
)


def get_names(enqueue):
    """Return the group and the dedup key of each message that a function publishes."""
    with capture_published() as published:
        enqueue()
    return [(message.group, message.dedup_key) for message in published]


@pytest.mark.slow
def test_received_arguments_give_the_same_names(define):
    echo = define("@task\ndef job(value): calls.append(value)", name="tests.echo")
    source = """
        @task(**options)
        def job(value=default, *rest, **named): ...
        """
    numbers = count()

    @hypothesis_settings(max_examples=40, deadline=None, suppress_health_check=list(HealthCheck))
    @given(VALUES)
    @example(Source.SHOP)
    @example((Level.HIGH, b"a"))
    @example({Source.SHOP: 1, None: 2, True: 3})
    @example({7: UUID(int=1)})
    @example(datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=BERLIN))
    def check(value):
        echo.job.enqueue(value)
        run_until_empty()
        received = echo.calls.pop()

        for options in [
            {"group": "g{value!s:.40}", "dedup_key": "d{value!a:.99}{rest!a:.40}{named!a:.40}"},
            {"concurrency": 1, "concurrency_key": "c{value}"},
            {"coalesce": True},
        ]:
            name = f"tests.jobs{next(numbers)}"
            job = define(source, name=name, options=options, default=value).job

            def get_all_names(item, job=job):
                return get_names(lambda: enqueue_many(job, [(item,), (0, item), {"extra": item}]))

            expected = get_all_names(received)
            assert get_all_names(value) == expected
            assert get_names(job.enqueue) == expected[:1]

    check()


@pytest.mark.parametrize("backend", ["GroupQueueBackend", "ImmediateBackend", "DummyBackend"])
@pytest.mark.filterwarnings("ignore:In production")
def test_every_backend_fills_in_received_values(define, settings, backend):
    settings.TASKS = {"default": {"BACKEND": f"groupqueue.tasks.{backend}"}}
    for template, value, expected in [
        ("{a}", Source.SHOP, "shop"),
        ("{a!r}", Status.PAID, "'PAID'"),
        ("{a:03d}", Level.HIGH, "003"),
        ("{a[0]:>{a[1]}}", ("x", Level.HIGH), "  x"),
        ("{a}", (1, b"b"), "[1, 'b']"),
        ("{a[0]}", b"xy", "x"),
        ("{a[tag]}", QueryDict("tag=x&tag=y"), "y"),
        ("{a[0][7]}", [{7: Source.SHOP}], "shop"),
        ("{a[0][7]}", [{"7": "shop"}], "shop"),
        ("{a[null]}", {None: 1}, "1"),
        ("{a.name}:{a.value}", Source.SHOP, "SHOP:shop"),
        ("{a.value}", "shop", "shop"),
        ("{a[0].value:03d}", [Level.HIGH], "003"),
        ("{a[0].value:03d}", [3], "003"),
        ("{a[0].label}", [Status.PAID], "Paid"),
        ("{a.title}", Book.DUNE, "Dune (1965)"),
        ("{a.year} {a:%Z}", datetime(2030, 1, 1, tzinfo=BERLIN), "2030 UTC+01:00"),
    ]:
        with row(template):
            source = "@task(group=template)\ndef job(a=default): ..."
            job = define(source, template=template, default=value).job
            results = [job.enqueue(value), job.enqueue(), *enqueue_many(job, [{"a": value}])]
            assert [result.task.group for result in results] == [expected] * 3


def test_names_of_plain_values_are_stable(define):
    source = "@task(group='{rest} {named} {kind} {kind.name}')\ndef job(*rest, kind=K, **named): 0"
    job = define(source, K=Plain.SHOP).job

    group = job.enqueue(1, [2.0], b={"c": None}).task.group

    assert group == "(1, [2.0]) {'b': {'c': None}} Plain.SHOP SHOP"


def test_default_that_cannot_be_stored_keeps_its_text(define):
    job = define("@task(group='{a}')\ndef job(a=default): ...", default=UserString("text")).job

    assert job.enqueue().task.group == "text"


@pytest.mark.parametrize("attribute", ["name", "title"])
def test_attribute_that_the_received_value_lacks_is_an_error(define, attribute):
    job = define(f"@task(group='{{book.{attribute}}}')\ndef job(book): ...").job

    with pytest.raises(AttributeError, match="convert it back to the member"):
        job.enqueue("dune")


def test_functions_get_the_callers_enum_member(define):
    source = """
        def get_name(source):
            calls.append(source)
            return source

        @task(concurrency=1, concurrency_key=get_name, dedup_key=get_name)
        def limited(source): ...

        @task(group=get_name)
        def ordered(source): ...
        """
    jobs = define(source)

    results = [jobs.limited.enqueue(Source.SHOP), jobs.ordered.enqueue(Source.SHOP)]

    assert [type(value) for value in jobs.calls] == [Source] * 3
    groups = [get_message_group(result.task) for result in results]
    assert groups == ["groupqueue:concurrency:shop", "shop"]
    assert jobs.limited.enqueue("shop").id == results[0].id


@pytest.mark.parametrize(
    "options", ["group='sync:{source}'", "concurrency=1, concurrency_key='sync:{source}'"]
)
def test_ticks_share_the_group_of_calls(define, options):
    job = define(f"@task(every=60, {options})\ndef job(source=S): ...", S=Source.SHOP).job

    [schedule] = schedules.find_schedules()

    assert schedule.group == get_message_group(job.enqueue("shop").task)
