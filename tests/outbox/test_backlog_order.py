"""Tests for reading the headers of a backlog that needs several calls, and for sorting it."""

from __future__ import annotations

from typing import Any

import pytest
from django.db import DataError

from groupqueue.core.identifiers import new_id
from groupqueue.core.messages import Envelope, EnvelopeOptions
from groupqueue.outbox import commit_times, pending_rows, queries
from groupqueue.outbox.models import OutgoingMessage
from groupqueue.outbox.queries import Row


def build_row(key: int, committed_ms: int, group: str = "g", **options: Any) -> Row:
    return Row(key, Envelope(new_id(), group, 0, b"", EnvelopeOptions(**options)), committed_ms)


def sort(*rows: Row) -> list[int]:
    return [row.key for row in commit_times.sort_by_enqueue_time(rows)]


def test_slow_clock_does_not_let_a_row_overtake_an_unscheduled_row_of_its_group() -> None:
    first = build_row(1, 100)

    assert sort(first, build_row(2, 50)) == [1, 2]
    assert sort(first, build_row(2, 50, due="+10")) == [1, 2]
    assert sort(first, build_row(2, 50, group="other")) == [2, 1]


def test_slow_clock_does_not_let_a_row_overtake_one_with_the_same_delay() -> None:
    first = build_row(1, 100, due="+10")

    assert sort(first, build_row(2, 50, due="+10")) == [1, 2]
    assert sort(first, build_row(2, 50, due="+11")) == [2, 1]


def test_holding_row_keeps_its_place() -> None:
    assert sort(build_row(1, 100, due="+50", hold=True), build_row(2, 110)) == [1, 2]


def test_delayed_original_precedes_a_row_with_its_dedup_key_only_within_its_window() -> None:
    original = build_row(1, 100, due="+50", dedup_key="k", dedup_ms=10)

    assert sort(original, build_row(2, 109, dedup_key="k")) == [1, 2]
    assert sort(original, build_row(2, 110, dedup_key="k")) == [2, 1]


def test_original_does_not_overtake_its_group_to_precede_a_duplicate() -> None:
    original = build_row(2, 100, due="+50", dedup_key="k", dedup_ms=10)
    duplicate = build_row(3, 50, group="other", dedup_key="k")

    assert sort(build_row(1, 100), original, duplicate) == [3, 1, 2]


@pytest.mark.django_db
@pytest.mark.usefixtures("configure")
def test_long_and_corrupt_headers_do_not_prevent_sorting() -> None:
    long = Envelope(new_id(), "g" * queries.TYPICAL_HEADER_BYTES, 0, b"body")
    corrupt = Envelope(new_id(), "other", 0, b"body")
    queries.write("default", "default", [long, corrupt])
    OutgoingMessage.objects.filter(message_id=corrupt.id).update(envelope=b"?")
    entries = pending_rows.list_queue("default", "default", 10).rows

    long_row, corrupt_row = queries.read("default", entries, {}, bodies=False)

    assert long_row.envelope == long._replace(body=b"")
    assert corrupt_row.key == entries[1].key
    with pytest.raises(DataError):
        queries.read("default", entries, {})
