"""Tests for splitting a failed batch, and for retrying the key that caused the failure."""

from __future__ import annotations

from types import SimpleNamespace
from unittest import mock

import pytest
from django.db import DataError, OperationalError, transaction

from groupqueue.outbox import failures
from groupqueue.outbox.failures import BATCH_TIMEOUT_SECONDS, RETRY_TIMEOUT_SECONDS, Failures

pytestmark = pytest.mark.django_db(transaction=True)


class Work:
    """Processes batches in which each letter is a key."""

    def __init__(self) -> None:
        self.now = 0.0
        self.probe = mock.Mock()
        self.skipped: set[str] = set()
        self._failures = Failures("default", "default", "process", self.probe)

    def run(self, keys: str, failing: str = "") -> dict[str, float | None]:
        """Return the time limit of each attempt, by its keys."""
        self.skipped.clear()
        timeouts = {}
        for attempt in self._failures.isolate(keys, self.skipped):
            timeouts["".join(attempt.keys)] = attempt.timeout_seconds
            with attempt.catch():
                if set(failing).intersection(attempt.keys):
                    raise DataError
        return timeouts


@pytest.fixture
def work(monkeypatch: pytest.MonkeyPatch) -> Work:
    work = Work()
    monkeypatch.setattr(failures, "time", SimpleNamespace(monotonic=lambda: work.now))
    return work


def test_failing_key_is_isolated_until_it_succeeds(work: Work) -> None:
    assert list(work.run("abcd", failing="b")) == ["abcd", "ab", "a", "b", "cd"]
    assert list(work.run("abcd", failing="b")) == ["acd", "b"]
    assert list(work.run("abcd")) == ["acd"]
    assert work.skipped == {"b"}

    work.now += 1
    assert list(work.run("abcd")) == ["acd", "b"]
    assert list(work.run("abcd")) == ["abcd"]
    assert not work.skipped


def test_every_fifth_retry_gets_the_full_timeout(work: Work) -> None:
    timeouts = []
    for _ in range(7):
        timeouts.append(work.run("a", failing="a")["a"])
        work.now += failures.MAX_BACKOFF_SECONDS

    short = RETRY_TIMEOUT_SECONDS
    assert timeouts == [BATCH_TIMEOUT_SECONDS, short, short, short, short, None, short]


def test_rest_of_a_batch_is_skipped_after_too_many_failures(
    work: Work, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failures, "MAX_FAILURES_PER_BATCH", 2)

    assert list(work.run("abcd", failing="a")) == ["abcd", "ab"]
    assert work.skipped == set("abcd")


def test_slow_database_gets_the_full_timeout_until_an_attempt_succeeds(work: Work) -> None:
    work.probe.side_effect = OperationalError
    with pytest.raises(DataError):
        work.run("ab", failing="a")

    assert work.run("ab") == {"ab": None}
    assert work.run("ab") == {"ab": BATCH_TIMEOUT_SECONDS}


def test_batch_is_not_split_inside_a_transaction(work: Work) -> None:
    with pytest.raises(DataError), transaction.atomic():
        work.run("ab", failing="a")


def test_old_failures_are_forgotten(work: Work) -> None:
    work.run("a", failing="a")
    work.now += failures.FORGET_SECONDS
    work.run("b", failing="b")

    assert list(work.run("abc")) == ["ac", "b"]
