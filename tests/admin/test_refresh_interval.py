"""Tests for refreshing a page less often if it costs Redis much time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from django.test import Client

from groupqueue.admin import template_context
from groupqueue.transport.redis import RedisTransport
from tests.admin.conftest import admin_url, get_page

pytestmark = pytest.mark.django_db

SLOWED = "to limit the load on Redis"


def get_interval(client: Client, page_name: str, **query: str) -> tuple[str | None, bool]:
    page = get_page(client, admin_url(page_name), **query)
    [element] = [attrs for _, attrs in page.tags if attrs.get("id") == "groupqueue-interval"]
    return element["data-seconds"], SLOWED in page.html


@pytest.mark.parametrize("part", ["", "live"])
@pytest.mark.parametrize(
    ("page", "query", "ms_by_server", "expected"),
    [
        ("now", {}, [], ("5", False)),
        ("now", {}, [50], ("5", False)),
        ("now", {}, [51], ("10", True)),
        ("now", {}, [375], ("40", True)),
        ("now", {}, [40, 40, 40], ("5", False)),
        ("now", {}, [1, 120], ("15", True)),
        ("now", {}, [12_000], ("1200", True)),
        ("now", {"hours": "24"}, [375], ("60", False)),
        ("now", {"follow": "1"}, [25], ("3", True)),
        ("runs", {}, [375], ("0", False)),
    ],
)
def test_interval_keeps_the_busiest_server_within_one_percent(
    viewer: Client,
    shard: RedisTransport,
    monkeypatch: pytest.MonkeyPatch,
    *,
    page: str,
    query: dict[str, str],
    ms_by_server: list[int],
    expected: tuple[str, bool],
    part: str,
) -> None:
    @contextmanager
    def measure() -> Iterator[Counter[int]]:
        yield Counter({server: ms * 1000 for server, ms in enumerate(ms_by_server)})

    monkeypatch.setattr(template_context, "measure_server_time", measure)

    assert get_interval(viewer, page, part=part, **query) == expected


def test_counts_on_the_tabs_are_part_of_the_cost(
    viewer: Client, shard: RedisTransport, monkeypatch: pytest.MonkeyPatch, calls_made: list[str]
) -> None:
    monkeypatch.setattr(template_context, "MAX_SERVER_SHARE", 1e-9)

    _seconds, is_slowed = get_interval(viewer, "outbox")

    assert calls_made == ["inspect"]
    assert is_slowed
