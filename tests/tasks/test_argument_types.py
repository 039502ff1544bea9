"""Tests that UUIDs, decimals, dates and times reach a task with their types."""

import codecs
import enum
import io
import json
import re
from collections import UserString
from dataclasses import make_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from operator import attrgetter
from pathlib import Path
from unittest import mock
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from django.contrib.auth.models import User
from django.db.models import QuerySet
from django.utils.functional import SimpleLazyObject
from django.utils.translation import gettext_lazy

from groupqueue import get_queue, publish
from groupqueue.core.codec import to_json_types
from groupqueue.core.inspection.dead_letters import DeadLetterFilter
from groupqueue.exceptions import InvalidMessage, UnknownTask
from groupqueue.reports.dead_letter_export import export_dead_letters
from groupqueue.tasks import compat, enqueue_many, redact_arguments
from groupqueue.testing import capture_published, run_until_empty
from tests.admin.conftest import admin_url
from tests.configuration import configure_queue, configure_tasks, use_immediate
from tests.durable.conftest import relay
from tests.management.conftest import run_cli
from tests.table_rows import row
from tests.tasks.conftest import Define
from tests.tasks.job_helpers import run_failures

pytestmark = pytest.mark.usefixtures("default_client")

ID = UUID("0b7e3f52-91c4-4d0a-8e65-3a1f27c9d4b8")
DAY = date(2030, 5, 1)
PRICE = Decimal("9.90")
OFFSET = timezone(-timedelta(hours=3, minutes=30))
VALUES = [
    ID,
    *map(Decimal, ["9.90", "-0", "1E+30", "0." + "123456789" * 9]),
    datetime(2030, 5, 1, 2, 3, 4, 5, tzinfo=OFFSET),
    datetime(2030, 5, 1, tzinfo=UTC),
    datetime.fromisoformat("0001-01-01T00:00"),
    DAY,
    time(0),
    time(1, 2, 3, 4, tzinfo=OFFSET),
    *[timedelta(0), timedelta(microseconds=-1), timedelta.min, timedelta.max],
    [ID, ID],
    [ID, str(ID), None, DAY, [], {}],
    [{"price": PRICE, "name": "9.90"}] * 2,
    {"*": ID, "0": str(ID), "a.b": [[DAY]]},
    {"types": {"args": {"0": "uuid"}}, "args": [str(ID)]},
    str(ID),
]


NumPyScalar = type("generic", (), {"__module__": "numpy"})


class NaTType(datetime):
    __module__ = "pandas.api.typing"

    def isoformat(self):
        return "NaT"


class RoundedTime(time):
    def isoformat(self):
        return super().isoformat("minutes")


class Money(Decimal):
    def __str__(self):
        return f"${self:.2f}"


class SignedInterval(timedelta):
    """Like pendulum's intervals, whose fields all have the interval's sign."""

    days = property(lambda self: int(self.total_seconds() / 86400))
    seconds = property(lambda self: int(self.total_seconds()) - self.days * 86400)


class CoarseInterval(timedelta):
    """Like a pandas Timedelta in seconds, which leaves the base class's fields at 0."""

    seconds = 5
    __hash__ = None

    def __eq__(self, other):
        return other == timedelta(seconds=self.seconds)


def define_job(define, **options):
    """Define `job`, which records its arguments, and fails while `failures` has items."""
    source = """
        @task(**options)
        def job(key, due=None):
            calls.append((key, due))
            if failures:
                raise failures.pop()
        """
    return define(source, options=options, failures=[])


@pytest.mark.parametrize("immediate", [None, {}, {"STRICT": True}, {"EAGER": True}])
@pytest.mark.parametrize(
    "declaration",
    ["@task(group='g')\ndef job(", "@task(group='g', takes_context=True)\nasync def job(context, "],
)
def test_values_arrive_unchanged(define, settings, declaration, immediate):
    if immediate is not None:
        use_immediate(settings, **immediate)
    jobs = define(f"{declaration}a: UUID, **rest): calls.extend([a, rest['b']])", UUID=UUID)

    for value in VALUES:
        jobs.job.enqueue(value, b=value)
    enqueue_many(jobs.job, [{"a": value, "b": value} for value in VALUES])
    run_until_empty()

    assert list(map(repr, jobs.calls)) == [repr(value) for value in VALUES for _ in "ab"] * 2


def test_containers_and_time_zones_are_converted(define):
    jobs = define_job(define)
    repeated_hour = datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))

    jobs.job.enqueue({7: (ID, b"text"), None: DAY, b"price": PRICE}, repeated_hour)
    run_until_empty()

    [(key, due)] = jobs.calls
    assert key == {"7": [ID, "text"], "null": DAY, "price": PRICE}
    assert due.isoformat() == "2030-10-27T02:30:00+01:00"


@pytest.mark.parametrize("kind", ["result", "context", "task"])
def test_advice_for_the_frameworks_own_objects_works(define: Define, kind: str) -> None:
    jobs = define("@task(takes_context=True)\ndef job(context, key): calls.append((context, key))")
    result = jobs.job.enqueue(None)
    run_until_empty()
    context, _key = jobs.calls.pop()
    value = {"result": result, "context": context, "task": jobs.job}[kind]

    with pytest.raises(TypeError) as raised:
        jobs.job.enqueue(value)
    [attribute] = re.findall(r" \.([\w.]*\w)", str(raised.value))
    jobs.job.enqueue(attrgetter(attribute)(value))
    run_until_empty()

    [(_context, key)] = jobs.calls
    assert key == ("tests.jobs.job" if kind == "task" else result.id)


def test_stored_form_is_stable(define, published_messages):
    job = define_job(define).job
    job.enqueue([str(ID)], due="2030-05-01")
    job.enqueue([ID], due=DAY)

    plain, typed = (message.payload for message in published_messages)
    assert list(plain) == ["task", "args", "kwargs", "using"]
    assert plain["using"]["backend"] == "default"
    assert typed == plain | {
        "using": plain["using"] | {"backend": "default:typed-arguments"},
        "types": {"args": {"0": {"*": "uuid"}}, "kwargs": {"due": "date"}},
        "result_retention": 86400,
    }


def test_results_stay_json(define, settings, finished):
    job = define("@task\ndef job(key, due): return due").job
    result = job.enqueue(ID, due=DAY)
    run_until_empty()
    stored = job.get_result(result.id)
    stored.refresh()
    settings.TASKS = {"default": {"BACKEND": "groupqueue.tasks.DummyBackend"}}

    assert stored.return_value == "2030-05-01"
    for seen in (result, stored, finished[0], job.enqueue(ID, due=DAY)):
        assert (seen.args, seen.kwargs) == ([str(ID)], {"due": "2030-05-01"})
        assert seen.backend == seen.task.backend == "default"


@pytest.mark.parametrize("group", [None, "{key}"])
def test_keys_that_are_only_equal_in_python_or_only_in_json(define, group):
    jobs = define_job(define, group=group)

    jobs.job.enqueue([{"a": {1: ID}}, {"a": {True: ID}}, {"a": {1.0: ID}}])
    run_until_empty()

    assert jobs.calls == [([{"a": {"1": ID}}, {"a": {"true": ID}}, {"a": {"1.0": ID}}], None)]
    with pytest.raises(InvalidMessage, match="same key"):
        jobs.job.enqueue({1: ID, "1": "text"})


def test_other_values_are_rejected_with_the_fix(define):
    job = define_job(define).job
    for value, error_class, text in [
        (User(pk=1), TypeError, "primary key"),
        ({ID: 1}, TypeError, "dict's key"),
        ({ID}, TypeError, "list instead of a set"),
        (Decimal("NaN"), ValueError, "NaN"),
        ({(1, 2): 3}, TypeError, "dict's key.*tuple"),
        (SimpleLazyObject(User), TypeError, "User; pass its primary key"),
        (io.BytesIO(b"one\ntwo"), TypeError, "BytesIO; pass its contents"),
        (io.StringIO("one"), TypeError, "StringIO; pass its contents"),
        (codecs.getreader("utf-8")(io.BytesIO()), TypeError, "StreamReader; pass its contents"),
        (User.objects.all(), TypeError, "QuerySet; pass a list"),
        ({"a": enum.Enum("Plain", ["A"]).A}, TypeError, r"Plain; pass its \.value"),
        (Path("a"), TypeError, r"Path; pass str\(\)"),
        (gettext_lazy("a"), TypeError, "lazy string"),
        (b"\xff", ValueError, "base64"),
        (iter([]), TypeError, r"list\(\)"),
        (make_dataclass("Line", [])(), TypeError, "Line; .*asdict"),
        (type("int64", (NumPyScalar,), {})(), TypeError, r"int64; pass its \.item"),
        (UserString("a"), TypeError, r"UserString; pass str\(\)"),
        (object(), TypeError, "object; convert it"),
    ]:
        with row(text):
            with pytest.raises(error_class, match=f"argument 'due'.*{text}") as raised:
                job.enqueue(ID, [DAY, value])
            assert ("primary key" in str(raised.value)) == isinstance(value, User | QuerySet)


@pytest.mark.parametrize("backend", ["GroupQueueBackend", "ImmediateBackend", "DummyBackend"])
def test_subclass_that_would_not_arrive_equal_is_rejected_by_name(define, settings, backend):
    settings.TASKS = {"default": {"BACKEND": f"groupqueue.tasks.{backend}"}}
    job = define_job(define).job
    for value, text in [
        (NaTType(1, 1, 1), "NaTType; pass None"),
        (RoundedTime(1, 2, 3), "RoundedTime; .*plain time"),
        (Money("9.90"), "Money; .*plain decimal"),
    ]:
        with row(text), pytest.raises(TypeError, match=f"argument 'due'.*{text}"):
            job.enqueue(ID, {"a": [value]})


def test_other_subclasses_arrive_equal(define):
    jobs = define_job(define)
    moment = type("Moment", (datetime,), {})
    repeated_hour = moment(2030, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))
    values = [SignedInterval(hours=-1), CoarseInterval(), moment(2030, 1, 1)]

    jobs.job.enqueue(values, repeated_hour)
    run_until_empty()

    [(key, due)] = jobs.calls
    assert key == [timedelta(hours=-1), timedelta(seconds=5), datetime.fromisoformat("2030-01-01")]
    assert due == datetime(2030, 10, 27, 1, 30, tzinfo=UTC)


def test_payload_has_the_value_of_a_timedelta_subclass():
    assert to_json_types(SignedInterval(hours=-1), "payload") == "-P0DT01H00M00S"


@pytest.mark.parametrize("backend", ["GroupQueueBackend", "ImmediateBackend", "DummyBackend"])
def test_djangos_decorator_keeps_djangos_rule(define, settings, backend):
    settings.TASKS = {"default": {"BACKEND": f"groupqueue.tasks.{backend}"}}
    job = define("from django.tasks import task\n@task\ndef job(key): ...").job

    with pytest.raises(TypeError, match=r"groupqueue\.tasks\.task"):
        job.enqueue(ID)


def test_enqueue_many_rejects_types_before_it_calls_another_backend(define, settings):
    job = define_job(define).job
    settings.TASKS = {"default": {"BACKEND": f"{compat.DummyBackend.__module__}.DummyBackend"}}

    with pytest.raises(TypeError, match=r"item 1.*groupqueue's backends"):
        enqueue_many(job, [(1,), (ID,)])

    assert job.get_backend().results == []


def test_rules_receive_the_types(define, published_messages):
    define_job(define, group="{key}:{due:%Y}", dedup_key=lambda key, _: key.hex).job.enqueue(
        ID, DAY
    )
    define_job(define, concurrency=2, concurrency_key="{key.hex}").job.enqueue(ID)

    ordered, limited = published_messages
    assert (ordered.group, ordered.dedup_key) == (f"{ID}:2030", ID.hex)
    assert limited.group.endswith(ID.hex)


def test_only_calls_with_equal_types_are_coalesced(define):
    jobs = define("@task(coalesce=True)\ndef job(a, b=DAY): calls.append((a, b))", DAY=DAY)
    enqueue_many(jobs.job, [(ID,), {"b": DAY, "a": ID}, (str(ID), DAY), (str(ID),), (ID, str(DAY))])

    assert run_until_empty().processed == 3
    assert set(jobs.calls) == {(ID, DAY), (str(ID), DAY), (ID, str(DAY))}


@pytest.mark.django_db(transaction=True)
def test_types_survive_a_restore_a_retry_a_redrive_and_running_again(
    define, settings, default_client
):
    configure_queue(settings, OUTBOX=True, DURABLE=True)
    configure_tasks(
        settings, TASK_OPTIONS={"*": {"max_attempts": 2, "on_exhausted": "dead_letter"}}
    )
    jobs = define_job(define, once=True, coalesce=True)
    jobs.failures += [KeyError, KeyError]
    user = User.objects.create()
    [result] = enqueue_many(jobs.job, User.objects.values_list("pk", "date_joined"))
    relay()
    default_client.flushdb()
    relay()

    run_until_empty(raise_errors=False, advance_parked=True)
    [line] = export_dead_letters(get_queue(), DeadLetterFilter(), with_payloads=True)
    assert run_cli("redrive", "--all").code == 0
    run_until_empty()
    assert run_cli("run-again", result.id, "--yes").code == 0
    run_until_empty()
    exported = json.loads(line)["message"]
    publish(exported["topic"], exported["payload"], group=None)
    run_until_empty()

    assert jobs.calls == [(user.pk, user.date_joined)] * 5


@pytest.mark.django_db(transaction=True)
def test_edits_keep_the_types_and_are_validated(define):
    jobs = define_job(define, group="g", max_attempts=1, on_exhausted="halt")
    jobs.failures += [KeyError] * 10
    jobs.job.enqueue([PRICE], due=DAY)
    assert run_failures() == ["halt"]

    for change in [
        "--set=kwargs.due=soon",
        "--set=args.0.0=NaN",
        "--set=args.0.0:=9.9",
        "--set=args.0:=1",
        "--set=types.kwargs.due=datetime.date",
        '{"args": [["1"], "2030-05-01"], "kwargs": {}}',
    ]:
        with row(change):
            assert run_cli("edit", "g", change, "--yes").code == 2
    for change, expected in [
        ("--set=kwargs.due=2031-01-02", ([PRICE], date(2031, 1, 2))),
        ('{"args": [["9.90", "9.90"]], "kwargs": {"due": null}}', ([PRICE, PRICE], None)),
        ('{"args": ["9.90"], "kwargs": {}, "types": {}}', ("9.90", None)),
    ]:
        with row(change):
            assert run_cli("edit", "g", change, "--yes").code == 0
            assert run_failures() == ["halt"]
            assert jobs.calls.pop() == expected


def test_unknown_type_fails_like_an_unknown_task(define):
    jobs = define_job(define)
    with capture_published() as published:
        jobs.job.enqueue(ID)
    payload = published[0].payload | {"types": {"args": {"0": "pathlib.Path"}}}
    publish(published[0].topic, payload, group=None)

    with pytest.raises(UnknownTask, match=r"args\.0"):
        run_until_empty()
    assert jobs.calls == []


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("hidden", ["key", "due"])
def test_uuid_is_found_unless_it_is_redacted(define, settings, admin_client, hidden):
    def show(_topic, payload):
        return redact_arguments(payload, "tests.jobs.job", hidden)

    configure_queue(settings, SHOW_PAYLOADS=show)
    result = define_job(define).job.enqueue({"ada@example.com": ID}, DAY)

    search = admin_client.get(admin_url("payloads"), {"text": str(ID)}).content.decode()
    page = admin_client.get(admin_url("message"), {"id": result.id}).content.decode()

    is_visible = hidden != "key"
    assert (result.id in search) == is_visible
    assert (str(ID) in page) == is_visible
    assert ("ada@example.com" in page) == is_visible


def test_assert_enqueued_compares_the_types(define, published_messages):
    job = define_job(define).job
    job.enqueue({7: (ID,)}, due=DAY)

    published_messages.assert_enqueued(job, {7: (ID,)}, DAY)
    published_messages.assert_enqueued(job, {"7": [mock.ANY]}, due=DAY)
    published_messages.assert_enqueued(job, {7: (str(ID),)}, DAY, count=0)
    published_messages.assert_enqueued(job, mock.ANY, str(DAY), count=0)
