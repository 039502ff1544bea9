"""Tests for the retry window of transient errors."""

from __future__ import annotations

import time
import zlib
from collections.abc import Callable, Iterator
from functools import partial
from importlib.util import module_from_spec, spec_from_file_location
from typing import TYPE_CHECKING, Any

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.db import OperationalError

from groupqueue import Delivery, get_queue, handler, publish, registry
from groupqueue.testing import run_until_empty
from tests.table_rows import row
from tests.worker.execution.fake_queue import configure

if TYPE_CHECKING:
    from pytest_django import Settings

HOUR = 3600


@pytest.fixture(autouse=True)
def no_handlers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Start each test with an empty handler registry."""
    monkeypatch.setattr(registry, "_handlers", {})


def fail_until_exhausted(errors: Iterator[BaseException], **options: Any) -> tuple[str, int, float]:
    """Fail a message with each error in turn until it is dead-lettered.

    Return the dead letter's reason, the number of attempts and the total retry delay in seconds.
    """

    @handler("charge", **options)
    def charge(delivery: Delivery) -> None:
        raise next(errors)

    publish("charge", 1, group="g")
    failures = run_until_empty(advance_parked=True, raise_errors=False).failures
    registry._handlers.clear()
    [letter] = get_queue().dead_letters().letters
    return letter.reason, len(failures), sum(failure.parked_seconds or 0 for failure in failures)


def always(error: BaseException) -> Iterator[BaseException]:
    while True:
        yield error


CLIENT = """
class ClientError(Exception):
    status_code = "N/A"

class ServerError(Exception):
    status_code = 500

def connect():
    raise ConnectionRefusedError

def request(on_error):
    try:
        connect()
    except OSError:
        on_error()

def fail(error_class=ClientError, *args):
    raise error_class(*args)

def hide():
    raise ClientError from None

async def afail():
    fail()

def decorate(function):
    try:
        function()
    except OSError:
        fail()

def store():
    try:
        connect()
    except OSError as cause:
        error = ClientError()
        error.inner = cause
    raise error
"""
# From Python 3.15, formatting a traceback warns of a module that has no loader.
client = module_from_spec(spec_from_file_location("client", "/env/site-packages/client.py"))
exec(compile(CLIENT, client.__file__, "exec"), vars(client))


def recover(fallback: Callable[[OSError], object]) -> None:
    """Handle an outage in the project's own code."""
    try:
        client.connect()
    except ConnectionError as error:
        fallback(error)


async def arecover() -> None:
    try:
        client.connect()
    except ConnectionError:
        await sync_to_async(client.fail)()  # As in `await Order.objects.aget()`.


def connect() -> None:
    client.connect()


def raise_own_error(*_: object) -> None:
    raise client.ClientError


@pytest.mark.parametrize(
    ("function", "outcome"),
    [
        pytest.param(partial(client.request, client.fail), "retry", id="wrapped"),
        pytest.param(partial(client.request, client.hide), "retry", id="from None"),
        pytest.param(client.store, "retry", id="stored"),
        pytest.param(partial(client.decorate, connect), "retry", id="decorator"),
        pytest.param(client.fail, "dead", id="no outage"),
        pytest.param(
            partial(client.request, partial(client.fail, client.ServerError)), "dead", id="HTTP 500"
        ),
        pytest.param(
            partial(client.request, partial(client.fail, KeyError)), "dead", id="library's bug"
        ),
        pytest.param(partial(client.request, lambda: client.fail()), "dead", id="callback"),  # noqa: PLW0108
        pytest.param(partial(recover, raise_own_error), "dead", id="project's error"),
        pytest.param(partial(recover, lambda _: client.fail()), "dead", id="project's fallback"),
        pytest.param(
            partial(recover, partial(client.fail, client.ClientError)), "dead", id="passed on"
        ),
        pytest.param(async_to_sync(arecover), "dead", id="sync_to_async"),
        pytest.param(
            partial(recover, lambda _: async_to_sync(client.afail)()), "dead", id="async_to_sync"
        ),
    ],
)
def test_error_is_transient_if_a_library_wrapped_an_outage(
    settings: Settings, function: Callable[[], None], outcome: str
) -> None:
    configure(settings, MAX_ATTEMPTS=1, TRANSIENT_RETRY_FOR=HOUR, BACKOFF=(600, 600))

    @handler("charge")
    def charge(delivery: Delivery) -> None:
        function()

    publish("charge", 1, group="g")

    assert [item.outcome for item in run_until_empty(raise_errors=False).failures] == [outcome]


def test_transient_errors_are_retried_for_an_hour(
    settings: Settings,
) -> None:
    configure(settings)
    started = time.monotonic()
    reason, attempts, seconds = fail_until_exhausted(always(OperationalError("connection refused")))
    assert reason == "outage"
    assert attempts > 12  # The maximum backoff is five minutes.
    # Both the real elapsed time and the skipped retry delays count towards the hour.
    assert seconds == pytest.approx(HOUR, abs=5 + time.monotonic() - started)

    configure(settings)
    reason, attempts, seconds = fail_until_exhausted(always(ValueError()))
    assert (reason, attempts) == ("max_attempts", 5)
    assert seconds <= 15


def test_transient_errors_do_not_use_up_attempts(settings: Settings) -> None:
    configure(settings)

    def errors() -> Iterator[BaseException]:
        yield ValueError()
        for _ in range(10):
            yield ConnectionRefusedError()
        yield from always(ValueError())

    reason, attempts, _ = fail_until_exhausted(errors())

    assert (reason, attempts) == ("max_attempts", 15)


@pytest.mark.long
def test_configured_retry_limits_also_apply_to_transient_errors(settings: Settings) -> None:
    for keys, options, expected, seconds in (
        ({"MAX_ATTEMPTS": 5}, {}, "max_attempts", 15),
        ({"MAX_BLOCK": 60}, {}, "max_block", 65),
        ({"MAX_BLOCK": 2 * HOUR}, {}, "max_block", 2 * HOUR + 5),
        ({"MAX_ATTEMPTS": 5, "TRANSIENT_RETRY_FOR": 60}, {}, "outage", 65),
        ({}, {"max_attempts": 2}, "max_attempts", 1),
        ({}, {"max_block": 60}, "max_block", 65),
        ({}, {"on_error": {OSError: "dead_letter"}}, "max_attempts", 0),
        ({}, {"on_error": {OSError: "retry"}}, "outage", HOUR + 5),
        ({"TRANSIENT_RETRY_FOR": 60, "BACKOFF": (7, 7)}, {}, "outage", 65),
    ):
        with row(keys, options):
            configure(settings, **keys)
            reason, _, elapsed = fail_until_exhausted(always(TimeoutError()), **options)

            assert reason == expected
            assert seconds / 2 <= elapsed <= seconds


def test_outage_errors_setting_adds_exception_classes(settings: Settings) -> None:
    configure(settings, TRANSIENT_ERRORS=["zlib.error"], TRANSIENT_RETRY_FOR=60)

    assert fail_until_exhausted(always(zlib.error()))[0] == "outage"
