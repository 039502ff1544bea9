"""Tests that no exception breaks the code that reports it."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable
from typing import Any

import django
import pytest
from django.dispatch import Signal
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from groupqueue import Delivery, get_queue, handler, publish, registry, signals
from groupqueue.core.exception_chains import get_exc_info
from groupqueue.integrations.opentelemetry import OpenTelemetryMiddleware
from groupqueue.testing import run_until_empty
from groupqueue.worker import log_escaping
from tests.integrations.conftest import MemoryTransport, sentry, sentry_options  # noqa: F401
from tests.worker.execution.fake_queue import configure
from tests.worker.execution.unusual_exceptions import (
    every_error,
    unusual,
)

pytestmark = pytest.mark.slow


@every_error
@pytest.mark.django_db
@pytest.mark.parametrize("kind", ["once", pytest.param("async", marks=pytest.mark.long)])
def test_error_is_recorded_and_reported(
    build: Callable[[], BaseException],
    kind: str,
    settings: Any,
    monkeypatch: pytest.MonkeyPatch,
    sentry: MemoryTransport,  # noqa: F811
) -> None:
    monkeypatch.setattr(registry, "_handlers", {})
    spans, provider = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(spans))
    middleware = [OpenTelemetryMiddleware(provider)]
    configure(settings, MAX_ATTEMPTS=2, TRANSIENT_RETRY_FOR=0.001, MIDDLEWARE=middleware)

    def charge(delivery: Delivery) -> None:
        raise build()

    async def acharge(delivery: Delivery) -> None:
        charge(delivery)

    handler("charge", once=kind == "once")(acharge if kind == "async" else charge)
    publish("charge", 1, group="g")
    run_until_empty(advance_parked=True, raise_errors=False)

    [letter] = get_queue().dead_letters().letters
    assert letter.error.startswith("Unusual: ")
    assert letter.traceback
    assert len(sentry.events) == 1
    span = spans.get_finished_spans()[-1]
    assert (span.attributes["error.type"], len(span.events)) == ("Unusual", 1)


@every_error
def test_error_is_logged(build: Callable[[], BaseException]) -> None:
    record = logging.makeLogRecord({"exc_info": get_exc_info(build())})
    log_escaping.escape_record(record)

    assert "Unusual" in logging.Formatter().format(record)


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("kind", ["sync", "async"])
def test_exception_group_of_a_once_handler_is_not_copied(
    kind: str, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(registry, "_handlers", {})
    configure(settings, MAX_ATTEMPTS=1)
    error = unusual(ExceptionGroup, "outer", [ValueError()])

    def charge(delivery: Delivery) -> None:
        raise error

    async def acharge(delivery: Delivery) -> None:
        raise error

    handler("charge", once=True)(acharge if kind == "async" else charge)
    publish("charge", 1, group="g")

    [failure] = run_until_empty(raise_errors=False).failures

    assert failure.error is error


@pytest.mark.django_db
def test_receiver_of_an_async_failure_runs_in_the_except_block(
    settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A sync receiver can use `logger.exception()` there, but only from Django 6.1."""
    monkeypatch.setattr(registry, "_handlers", {})
    monkeypatch.setattr(signals, "message_failed", Signal())
    configure(settings, MAX_ATTEMPTS=1)
    error = ValueError()
    active = []
    signals.message_failed.connect(lambda **_: active.append(sys.exception()), weak=False)

    @handler("charge")
    async def charge(delivery: Delivery) -> None:
        raise error

    publish("charge", 1, group="g", on_commit=False)
    run_until_empty(raise_errors=False)

    assert active == [error if django.VERSION >= (6, 1) else None]
