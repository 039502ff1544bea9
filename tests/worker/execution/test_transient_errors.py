"""How long is a message tried again after trouble outside, and after other errors beside it?"""

from __future__ import annotations

import time
import zlib
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import pytest
from django.db import OperationalError

from groupqueue import Delivery, get_queue, handler, handlers, publish
from groupqueue.testing import reset_fake_redis, run_until_empty
from tests.table_rows import row

if TYPE_CHECKING:
    from pytest_django import Settings

HOUR = 3600


@pytest.fixture(autouse=True)
def no_handlers(monkeypatch: pytest.MonkeyPatch) -> None:
    """No handler is declared but those of the test."""
    monkeypatch.setattr(handlers, "_handlers", {})


def configure(settings: Settings, **keys: object) -> None:
    """Have one queue with these settings, on an empty Redis in memory."""
    reset_fake_redis()
    settings.GROUPQUEUE = {
        "default": {"CONNECTION": "groupqueue.testing.fake_redis", "ON_EXHAUSTED": "dead_letter"}
        | keys
    }


def given_up(errors: Iterator[BaseException], **options: Any) -> tuple[str, int, float]:
    """Fail a message with one error after the other until it is given up; return the reason, how
    often it was tried, and for how many seconds."""

    @handler("charge", **options)
    def charge(delivery: Delivery) -> None:
        raise next(errors)

    publish("charge", 1, group="g")
    failures = run_until_empty(advance_parked=True, raise_errors=False).failures
    handlers._handlers.clear()
    [letter] = get_queue().dead_letters().letters
    return letter.reason, len(failures), sum(failure.parked_seconds or 0 for failure in failures)


def always(error: BaseException) -> Iterator[BaseException]:
    while True:
        yield error


def test_trouble_outside_is_waited_for_an_hour_and_other_errors_for_seconds(
    settings: Settings,
) -> None:
    configure(settings)
    started = time.monotonic()
    reason, tries, seconds = given_up(always(OperationalError("connection refused")))
    assert reason == "outage"
    assert tries > 12  # the longest pause is five minutes
    # Real time counts towards the hour as well as the skipped pauses.
    assert seconds == pytest.approx(HOUR, abs=5 + time.monotonic() - started)

    configure(settings)
    reason, tries, seconds = given_up(always(ValueError()))
    assert (reason, tries) == ("max_attempts", 5)
    assert seconds <= 15


def test_trouble_outside_uses_up_no_attempt_of_other_errors(settings: Settings) -> None:
    configure(settings)

    def errors() -> Iterator[BaseException]:
        yield ValueError()
        for _ in range(10):
            yield ConnectionRefusedError()
        yield from always(ValueError())

    reason, tries, _ = given_up(errors())

    assert (reason, tries) == ("max_attempts", 15)


def test_what_is_set_for_all_errors_holds_for_trouble_outside_too(settings: Settings) -> None:
    for keys, options, expected, seconds in (
        ({"MAX_ATTEMPTS": 5}, {}, "max_attempts", 15),
        ({"MAX_BLOCK": 60}, {}, "max_block", 65),
        ({"MAX_BLOCK": 2 * HOUR}, {}, "max_block", 2 * HOUR + 5),
        ({"MAX_ATTEMPTS": 5, "OUTAGE_PATIENCE": 60}, {}, "outage", 65),
        ({}, {"max_attempts": 2}, "max_attempts", 1),
        ({}, {"max_block": 60}, "max_block", 65),
        ({}, {"on_error": {OSError: "dead_letter"}}, "max_attempts", 0),
        ({}, {"on_error": {OSError: "retry"}}, "outage", HOUR + 5),
        ({"OUTAGE_PATIENCE": 60, "BACKOFF": (7, 7)}, {}, "outage", 65),
    ):
        with row(keys, options):
            configure(settings, **keys)
            reason, _, lasted = given_up(always(TimeoutError()), **options)

            assert reason == expected
            assert seconds / 2 <= lasted <= seconds


def test_a_project_names_errors_of_its_own(settings: Settings) -> None:
    configure(settings, OUTAGE_ERRORS=["zlib.error"], OUTAGE_PATIENCE=60)

    assert given_up(always(zlib.error()))[0] == "outage"
