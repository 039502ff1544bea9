"""Tests for the size of the errors in a task's record."""

from __future__ import annotations

import json
import logging
import pickle
import traceback
from typing import Any
from unittest import mock

import pytest
import redis
import requests
from django.utils.translation import gettext_lazy

from groupqueue import Reject, get_queue
from groupqueue.reports.message_details import find_message
from groupqueue.tasks.compat import TaskError
from groupqueue.testing import run_until_empty
from tests.clients.services import serve
from tests.tasks.conftest import Define

pytestmark = pytest.mark.usefixtures("default_client")

LENGTH = 5000


def fail_with(define: Define, letters: str) -> Any:
    """Run a task whose attempts each fail with a long message made of the next letter."""
    source = f"""
        @task(max_attempts={len(letters)}, on_exhausted="dead_letter")
        def job(): raise ValueError(next(letters) * {LENGTH})
    """
    result = define(source, letters=iter(letters)).job.enqueue()
    run_until_empty(raise_errors=False, advance_parked=True)
    result.refresh()
    return result


def get_whole(errors: Any) -> str:
    """Return the letter of each whole traceback, and a dash for each shortened one."""
    return "".join(
        error.traceback[-2] if len(error.traceback) > LENGTH else "-" for error in errors
    )


@pytest.mark.parametrize(
    ("letters", "stored", "read"),
    [
        ("aaaa", "---a", "aaaa"),
        ("abab", "--ab", "abab"),
        ("abcd", "a--d", "a--d"),
        ("abcb", "a--b", "ab-b"),
        ("abbc", "a--c", "a--c"),
    ],
)
def test_tracebacks_are_stored_once_and_bounded(
    define: Define, default_client: redis.Redis, letters: str, stored: str, read: str
) -> None:
    result = fail_with(define, letters)

    assert get_whole(result.errors) == read
    assert (
        get_whole(find_message(get_queue().partial(), result.id, max_calls=1).task_attempts) == read
    )
    key = f"{get_queue().prefix}:result:{result.id}"
    assert 0 < default_client.ttl(key) <= 86_400
    # This is how earlier releases decode the entries.
    details = [entry.split(b" ", 3)[3] for entry in default_client.lrange(key, 3, -1)[::2]]
    errors = [TaskError(**json.loads(detail)[1]) for detail in details]
    assert get_whole(errors) == stored
    assert "".join(error.traceback[-2] for error in result.errors) == letters
    assert {error.exception_class for error in errors} == {ValueError}


def test_repeated_traceback_outlives_the_oldest_entries(define: Define) -> None:
    assert get_whole(fail_with(define, "a" * 53).errors) == "a" * 50


@pytest.mark.parametrize("fault", ["timeout", "refusal"])
def test_outage_behind_a_client_takes_little_memory(
    define: Define, default_client: redis.Redis, fault: Any
) -> None:
    source = """
        @task(group="order", max_attempts=25, on_exhausted="halt")
        def job(url): session.post(url, timeout=0.001)
    """
    with serve(fault) as port, requests.Session() as session:
        session.trust_env = False
        result = define(source, session=session).job.enqueue(f"http://127.0.0.1:{port}")
        run_until_empty(raise_errors=False, advance_parked=True)

    result.refresh()
    assert len(result.errors) == 25
    assert all("HTTPConnectionPool" in error.message for error in result.errors)
    assert all("requests.exceptions" in error.traceback for error in result.errors)
    entries = default_client.lrange(f"{get_queue().prefix}:result:{result.id}", 0, -1)
    assert sum(map(len, entries)) < 10_000


def test_traceback_is_formatted_once(define: Define, caplog: pytest.LogCaptureFixture) -> None:
    for name in (None, "django.tasks", "django_tasks"):
        caplog.set_level(logging.CRITICAL, name)
    cls = traceback.TracebackException
    with mock.patch.object(cls, "format", autospec=True, side_effect=cls.format) as formatted:
        fail_with(define, "ab")

    assert formatted.call_count == 2


class Unprintable(Exception):
    def __str__(self) -> str:
        raise RuntimeError


def chain(error: Exception) -> Exception:
    error.__cause__ = KeyError("cause")
    return error


@pytest.mark.parametrize(
    ("error", "message"),
    [
        (ValueError("Sold out:\n\n  row 7"), "Sold out:\n\n  row 7"),
        (chain(ValueError("outer")), "outer"),
        (chain(Reject("reason")), "'cause'"),
        (ValueError(gettext_lazy("Sold out")), "Sold out"),
        (ValueError("é" * 20_000), "é" * 1000),
        (ValueError("\udcff"), "?"),
        (ValueError(), ""),
        (Unprintable(), "<exception str() failed>"),
    ],
    ids=["lines", "chained", "rejected", "lazy", "long", "surrogate", "empty", "unprintable"],
)
def test_error_has_its_message(
    define: Define, caplog: pytest.LogCaptureFixture, error: Exception, message: str
) -> None:
    caplog.set_level(logging.CRITICAL)  # xdist can't send a captured log with a surrogate.
    caplog.set_level(logging.CRITICAL, "django.tasks")  # Django's logger has its own level.
    result = define("@task(max_attempts=1)\ndef job(): raise error", error=error).job.enqueue()
    run_until_empty(raise_errors=False)

    result.refresh()

    [stored] = result.errors
    assert stored.message == pickle.loads(pickle.dumps(stored)).message == message
    plain = TaskError(exception_class_path=stored.exception_class_path, traceback=stored.traceback)
    assert {plain} == {stored}


def test_message_is_only_shortened_with_its_traceback(define: Define) -> None:
    errors = fail_with(define, "abcb").errors

    assert [error.message for error in errors] == ["a" * 1000, "b" * 1000, "c" * 200, "b" * 1000]
    assert ["[Shortened]" in error.traceback for error in errors] == [False, False, True, False]


def test_error_of_an_earlier_release_has_an_empty_message(
    define: Define, default_client: redis.Redis
) -> None:
    result = fail_with(define, "a")
    key = f"{get_queue().prefix}:result:{result.id}"
    *start, detail = default_client.lindex(key, -1).split(b" ", 3)
    without_headers = json.dumps(json.loads(detail)[:2]).encode()
    default_client.lset(key, -1, b" ".join([*start, without_headers]))

    result.refresh()

    assert [(error.exception_class, error.message) for error in result.errors] == [(ValueError, "")]
