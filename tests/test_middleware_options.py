"""Tests for the middleware attributes `required`, `uses_database` and `partition_headers`."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from contextvars import ContextVar
from types import SimpleNamespace
from typing import Any

import pytest
from asgiref.sync import async_to_sync
from django.utils import translation
from pytest_django import Settings

from groupqueue import (
    Outgoing,
    Reject,
    Snooze,
    apublish,
    apublish_many,
    handler,
    publish,
    publish_many,
    registry,
)
from groupqueue.conf import get_config
from groupqueue.exceptions import ConfigurationError
from groupqueue.middleware import Call
from groupqueue.testing import capture_published, run_until_empty

pytestmark = pytest.mark.usefixtures("default_client")
variable = ContextVar("variable", default="unset")


@pytest.fixture(params=["sync", "async"])
def handled(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """The recorded calls to the batch handler for topic "t"."""
    monkeypatch.setattr(registry, "_handlers", {})
    calls = []

    def record(deliveries: Any) -> None:
        deliveries[0].acknowledge()
        payloads = [delivery.payload for delivery in deliveries]
        state = variable.get(), translation.get_language()
        calls.append(SimpleNamespace(payloads=payloads, state=state, thread=threading.get_ident()))

    async def arecord(deliveries: Any) -> None:
        record(deliveries)

    handler("t", batch=10)(record if request.param == "sync" else arecord)
    return calls


def install(settings: Settings, *middleware: object) -> None:
    options = {"MIDDLEWARE": middleware, "BACKOFF": (3600, 3600)}
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | options}


class Probe:
    """Middleware that records its calls.

    `errors` maps the name of a step to an exception that the step raises once.
    """

    def __init__(self, errors: dict[object, BaseException] | None = None, **options: Any) -> None:
        vars(self).update(options)
        self.errors = errors or {}
        self.threads: dict[object, int] = {}
        self.outcomes: list[str | None] = []

    def step(self, name: object) -> None:
        self.threads[name] = threading.get_ident()
        if name in self.errors:
            raise self.errors.pop(name)

    def publishing(self, message: Outgoing, queue: str) -> None:
        self.step(message.payload)

    @contextlib.contextmanager
    def handling(self, call: Call) -> Iterator[None]:
        self.step("enter")
        token = variable.set("set")
        with translation.override("de"):
            yield
        variable.reset(token)
        self.outcomes.append(call.outcome)
        self.step("exit")


@pytest.mark.parametrize("uses_database", [False, True])
@pytest.mark.parametrize(
    ("error", "outcome"),
    [(KeyError(), "retried"), (Reject(), "exhausted"), (Snooze(3600), "snoozed")],
)
def test_handler_is_not_called_if_required_middleware_fails_before_it(
    settings, handled, error, outcome, uses_database
) -> None:
    outer, inner = Probe(), Probe()
    failing = Probe({"enter": error}, required=True, uses_database=uses_database)
    install(settings, outer, failing, inner)
    publish("t", 1, group="g")

    [failure] = run_until_empty(raise_errors=False).failures

    assert type(failure.error) is type(error)
    assert (handled, outer.outcomes, inner.outcomes) == ([], [outcome], [])


def test_whole_batch_is_redelivered_if_middleware_fails_after_the_handler(
    settings, handled
) -> None:
    outer, error = Probe(), KeyError()
    install(settings, outer, Probe({"exit": error}, required=True))
    publish_many([Outgoing("t", n, group="g") for n in (1, 2)])

    result = run_until_empty(raise_errors=False, advance_parked=True)

    assert [failure.error for failure in result.failures] == [error]
    assert [n for call in handled for n in call.payloads] == [1, 2, 1, 2]
    assert outer.outcomes[:2] == ["retried", "handled"]


@pytest.mark.parametrize(
    "send", [publish_many, async_to_sync(apublish_many)], ids=["sync", "async"]
)
def test_middleware_error_aborts_publishing(settings, send) -> None:
    install(settings, Probe({2: KeyError()}, required=True))

    with capture_published() as published, pytest.raises(KeyError):
        send([Outgoing("t", n, group="g") for n in (1, 2)])

    assert not list(published)


def test_only_database_middleware_runs_in_a_separate_thread(settings, handled) -> None:
    plain, database = Probe(), Probe(uses_database=True)
    install(settings, plain, database)
    publish("t", 1, group="g")

    run_until_empty()

    assert plain.threads["enter"] == plain.threads["exit"] == handled[0].thread
    assert database.threads["enter"] == database.threads["exit"] == threading.get_ident()


def test_context_variables_are_propagated_between_threads(settings, handled) -> None:
    install(settings, Probe(uses_database=True, required=True))
    publish("t", 1, group="g")

    run_until_empty()

    assert [call.state for call in handled] == [("set", "de")]


@pytest.mark.parametrize("uses_database", [False, True])
def test_apublish_runs_database_middleware_in_the_database_thread(settings, uses_database) -> None:
    probe = Probe(uses_database=uses_database)
    install(settings, probe)

    async_to_sync(apublish)("t", 1, group="g")
    async_to_sync(apublish_many)([Outgoing("t", 2, group="g")])

    assert {probe.threads[n] == threading.get_ident() for n in (1, 2)} == {uses_database}


def test_messages_with_different_partition_headers_are_not_batched_together(
    settings, handled
) -> None:
    install(settings, Probe(partition_headers=["a"]), Probe(partition_headers=["b"]))
    headers: list[Any] = [{"a": 1}, {"a": 1, "c": 1}, {"a": True}, {"a": None}, {}, {}, {"b": []}]
    publish_many([Outgoing("t", n, group="g", headers=values) for n, values in enumerate(headers)])

    run_until_empty()

    assert [call.payloads for call in handled] == [[0, 1], [2], [3], [4, 5], [6]]


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("required", "no"),
        ("uses_database", None),
        ("partition_headers", "tenant"),
        ("partition_headers", [1]),
        ("partition_headers", iter(["tenant"])),
    ],
)
def test_invalid_middleware_attributes_are_rejected(settings, name, value) -> None:
    install(settings, Probe(**{name: value}))

    with pytest.raises(ConfigurationError, match=name):
        get_config("default")
