"""Tests for the assertions about tasks, and for ImmediateBackend's agreement with production."""

from __future__ import annotations

import datetime
import decimal
import functools
import warnings
from typing import TYPE_CHECKING, Any
from unittest import mock

import pytest
from django.db import models
from django.utils.safestring import SafeString

from groupqueue import publish
from groupqueue.exceptions import InvalidMessage
from groupqueue.tasks.compat import ImmediateBackend
from groupqueue.testing import PublishedMessages, run_until_empty
from tests.configuration import use_immediate
from tests.tasks.conftest import Define

if TYPE_CHECKING:
    from pytest_django import Settings


class Status(models.TextChoices):
    PAID = "paid"


class Level(models.IntegerChoices):
    LOW = 1


VALUES = {
    "scalars": [None, True, 1, 1.0, -0.0, 1e300, "é", 2**70],
    "nested": {"a": [{"b": []}]},
    "tuple": (1, 2),
    "bytes": b"text",
    "integer key": {7: "a"},
    "nested key": [{"a": {None: 1}}],
    "colliding keys": {1: "a", "1": "b"},
    "tuple key": {(1, 2): "a"},
    "nan": float("nan"),
    "infinity": [float("inf")],
    "large": "x" * 2_000_000,
    "deep": functools.reduce(lambda value, _: [value], range(120), []),
    "surrogate": "\udc80",
    "text choice": Status.PAID,
    "integer choice": {"level": Level.LOW},
    "safe string": SafeString("<b>"),
    "date": datetime.date(2027, 1, 1),
    "decimal": decimal.Decimal(1),
    "set": {1},
}
JOBS = """
from django.tasks import task

@task
def receive(value): calls.append(value)

@task
def produce(): return value
"""


def observe(jobs: Any, direction: str) -> tuple[tuple[Any, ...], list[str]]:
    """Return what a task's author can see of a value, and the warnings."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", RuntimeWarning)
        try:
            result = (
                jobs.receive.enqueue(jobs.value) if direction == "in" else jobs.produce.enqueue()
            )
        except Exception as error:
            return (type(error),), []
    if not result.is_finished:
        run_until_empty()
        result.refresh()
    seen = jobs.calls.pop() if direction == "in" else result._return_value
    return (result.status, type(seen), ascii(seen)), [str(item.message) for item in caught]


@pytest.mark.usefixtures("default_client")
@pytest.mark.parametrize("direction", ["in", "out"])
@pytest.mark.parametrize("name", VALUES)
def test_immediate_backend_warns_about_exactly_the_differences_that_strict_removes(
    define: Define, settings: Settings, name: str, direction: str
) -> None:
    jobs = define(JOBS, value=VALUES[name])
    production, _ = observe(jobs, direction)
    settings.TASKS = {"default": {"BACKEND": f"{ImmediateBackend.__module__}.ImmediateBackend"}}
    standard, _ = observe(jobs, direction)

    use_immediate(settings)
    lenient, warned = observe(jobs, direction)
    use_immediate(settings, STRICT=True)

    assert lenient == standard
    assert len(warned) == (lenient != production)
    assert observe(jobs, direction) == (production, [])


def test_immediate_backend_logs_instead_of_failing_if_warnings_are_errors(
    define: Define, settings: Settings, caplog: pytest.LogCaptureFixture
) -> None:
    del settings.GROUPQUEUE
    use_immediate(settings)
    jobs = define("@task(takes_context=True)\nasync def echo(context, prices): return prices")

    with warnings.catch_warnings(action="error"):
        result = jobs.echo.enqueue({7: "a"})

    assert result.return_value == {7: "a"}
    assert "argument 'prices' of the task tests.jobs.echo" in caplog.text
    assert "the return value of tests.jobs.echo" in caplog.text


def test_strict_uses_the_limits_of_the_queue_and_leaves_direct_calls_alone(
    define: Define, settings: Settings
) -> None:
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | {"MAX_PAYLOAD_BYTES": 500}}
    use_immediate(settings, STRICT=True)
    jobs = define(
        """
        @task(group="{name}")
        def outer(name): return list(inner.call())

        @task
        def inner(): return {7: "a"}
        """
    )

    assert jobs.outer.enqueue("a").return_value == [7]
    with pytest.raises(InvalidMessage, match="group"):
        jobs.outer.enqueue("")
    with pytest.raises(InvalidMessage, match="MAX_PAYLOAD_BYTES"):
        jobs.outer.enqueue("x" * 250)


@pytest.mark.parametrize("keyword", ["def", "async def"])
def test_assert_published_matches_task_names(
    define: Define, published_messages: PublishedMessages, keyword: str
) -> None:
    define(f"@task(group='g')\n{keyword} charge(): ...").charge.enqueue()
    publish("note", {"task": "tests.jobs.charge"}, group="g")

    [message] = published_messages.assert_published("tests.jobs.charge", group="g", count=1)

    published_messages.assert_published(message.topic, count=1)
    published_messages.assert_published("tests.jobs.other", count=0)
    with pytest.raises(AssertionError, match="found 1"):
        published_messages.assert_published("tests.jobs.charge", count=0)


def test_assert_enqueued_compares_arguments(
    define: Define, published_messages: PublishedMessages
) -> None:
    jobs = define(
        """
        @task(takes_context=True)
        def charge(context, order, task=0, *rest, **extra): ...

        @task
        def refund(order): ...
        """
    )
    assert_enqueued = published_messages.assert_enqueued
    first = jobs.charge.enqueue(17)
    jobs.charge.enqueue({7: (1, 2)}, 5, 6, note="a")
    jobs.refund.enqueue(wrong=1)

    assert [message.id for message in assert_enqueued(jobs.charge, order=17, task=0)] == [first.id]
    assert_enqueued(jobs.charge, {7: (1, 2)}, mock.ANY, 6, note=mock.ANY)
    assert_enqueued(jobs.refund, wrong=1)
    for job, args in [
        (jobs.charge, [18]),
        (jobs.charge, [17, 1]),
        (jobs.charge, []),
        (jobs.refund, [17]),
    ]:
        with pytest.raises(AssertionError, match=f"expected '{job.module_path}'"):
            assert_enqueued(job, *args)
