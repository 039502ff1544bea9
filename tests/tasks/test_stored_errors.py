"""Tests for the size of the errors in a task's record."""

from __future__ import annotations

import json
from typing import Any

import pytest
import redis

from groupqueue import get_queue
from groupqueue.actions.message_details import find_message
from groupqueue.tasks.compat import TaskError
from groupqueue.testing import run_until_empty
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
    assert "".join(error.traceback[-2] for error in errors) == letters
    assert {error.exception_class for error in errors} == {ValueError}


def test_repeated_traceback_outlives_the_oldest_entries(define: Define) -> None:
    assert get_whole(fail_with(define, "a" * 53).errors) == "a" * 50
