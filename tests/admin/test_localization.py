"""Tests for the admin on a site in another language or time zone."""

from __future__ import annotations

import datetime
from collections.abc import Iterator
from typing import Any

import pytest
from django.conf.urls.i18n import i18n_patterns
from django.contrib import admin
from django.test import Client
from django.urls import path
from django.utils import translation

from groupqueue.actions import bulk
from groupqueue.core.inspection.dead_letters import DeadLetterFilter
from groupqueue.management.base import get_action_context
from groupqueue.queues import get_queue
from groupqueue.transport.redis import RedisTransport
from tests.admin.conftest import admin_url, get_page

urlpatterns = i18n_patterns(path("admin/", admin.site.urls))


@pytest.fixture
def german(settings: Any) -> Iterator[None]:
    """A site that has German URLs."""
    settings.ROOT_URLCONF = __name__
    with translation.override("de"):
        yield


@pytest.mark.parametrize("part", ["", "live"])
def test_page_uses_the_translations_formats_and_urls_of_the_language(
    viewer: Client, busy_shard: RedisTransport, german: None, part: str
) -> None:
    page = get_page(viewer, admin_url("now"), part=part)

    assert "Ansehen" in page.texts["problems"]  # From Django's catalogue.
    assert page.totals["tiers"]["Wait for a worker"].title.count(",") == 1  # A decimal comma.
    links = [attrs.get("href") or "" for tag, attrs in page.tags if tag == "a"]
    assert {link[:4] for link in links if "/admin/" in link} == {"/de/"}


def test_jobs_page_uses_local_time(viewer: Client, shard: RedisTransport, settings: Any) -> None:
    settings.TIME_ZONE = "Europe/Berlin"
    selection = DeadLetterFilter(
        since=datetime.datetime.min.replace(tzinfo=datetime.UTC),
        until=datetime.datetime(2026, 1, 5, 12, tzinfo=datetime.UTC),
    )
    bulk.submit_job(get_action_context(get_queue(), "drop"), "drop", selection)

    [row] = get_page(viewer, admin_url("jobs")).tables["jobs"]

    assert "2026-01-05 13:00:00 CET" in row["Bulk action"].title
