"""Tests that no exception breaks the code that reports it."""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Callable
from typing import Any, NoReturn

import pytest
from django.db import OperationalError
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from groupqueue import Delivery, Reject, Retry, get_queue, handler, publish, registry
from groupqueue.core.exception_chains import get_exc_info
from groupqueue.integrations.opentelemetry import OpenTelemetryMiddleware
from groupqueue.testing import run_until_empty
from groupqueue.worker import log_escaping
from tests.integrations.conftest import MemoryTransport, sentry, sentry_options  # noqa: F401
from tests.worker.execution.test_transient_errors import configure

pytestmark = pytest.mark.slow


def fail(*_: object) -> NoReturn:
    raise RuntimeError("a broken exception class")


def exit_process(*_: object) -> NoReturn:
    raise SystemExit


def unusual(base: type[BaseException] = Exception, *args: object, **members: object) -> Any:
    return type("Unusual", (base,), members)(*args)


def chain(length: int, *, is_circular: bool = False) -> BaseException:
    errors = [unusual(), *(ValueError() for _ in range(length - 1))]
    for error, cause in zip(errors, [*errors[1:], errors[0] if is_circular else None], strict=True):
        error.__cause__ = error.__context__ = cause
    return errors[0]


def nested_groups(depth: int) -> BaseException:
    leaf = inner = ValueError()
    for _ in range(depth):
        inner = ExceptionGroup("inner", [inner])
    leaf.__cause__ = group = unusual(ExceptionGroup, "outer", [inner])
    return group


@dataclasses.dataclass(frozen=True)
class Unusual(Exception):
    code: int = 0


ERRORS: dict[str, Callable[[], BaseException]] = {
    "own cause": lambda: chain(1, is_circular=True),
    "circular causes": lambda: chain(3, is_circular=True),
    "long chain": lambda: chain(1100),
    "circular group": lambda: nested_groups(0),
    "deep group": lambda: nested_groups(1100),
    "str": lambda: unusual(__str__=fail, __repr__=fail),
    "exiting str": lambda: unusual(__str__=exit_process),
    "getattr": lambda: unusual(__getattr__=fail),
    "bool": lambda: unusual(__bool__=fail),
    "empty": lambda: unusual(__len__=lambda _: 0),
    "comparison": lambda: unusual(__eq__=fail, __hash__=None),
    "cause": lambda: unusual(__cause__=property(fail), __context__="text"),
    "errno": lambda: unusual(OSError, [], "text"),
    "args": lambda: unusual(OperationalError, args=property(fail)),
    "surrogate": lambda: unusual(Exception, "\udcff\0"),
    "frozen": Unusual,
    "retry": lambda: unusual(Retry, __init__=lambda _: None),
    "reject": lambda: unusual(Reject, __init__=lambda _: None),
}
every_error = pytest.mark.parametrize("build", ERRORS.values(), ids=ERRORS)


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
