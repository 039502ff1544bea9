"""Tests for the tracking of topics that have no handler."""

from __future__ import annotations

import math

import pytest

from groupqueue.worker.execution import unknown_topics


def test_topics_beyond_the_limit_share_one_log_record(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(unknown_topics, "_unknown_topics", {})
    monkeypatch.setattr(unknown_topics, "MAX_UNKNOWN_TOPICS", 2)
    monkeypatch.setattr(unknown_topics, "LOG_INTERVAL_SECONDS", math.inf)

    for topic in ("a", "b", "a", "c", "d", "e"):
        unknown_topics.record_unknown_topic(topic, "group", "default")

    assert [vars(record)["topic"] for record in caplog.records] == ["a", "b", "c"]
