"""Tests for the payload search page."""

from __future__ import annotations

import pytest
import redis
from django.test import Client

from groupqueue.admin.pages import payload_matches
from tests.admin.conftest import admin_url, get_page
from tests.admin.html_parser import Page
from tests.management.conftest import QueueHelper


@pytest.fixture(autouse=True)
def _dead_letters(default_client: redis.Redis) -> None:
    QueueHelper(default_client).dead_letter("g", "<b>Zoë</b> 1", "<b>Zoë</b> 2", "Bob")


def get_links(page: Page, part: str) -> list[str]:
    return [url for tag, item in page.tags if tag == "a" and part in (url := item["href"] or "")]


def test_search_leads_to_a_dead_letter(
    admin_client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(payload_matches, "PAGE_SIZE", 1)

    first = get_page(admin_client, admin_url("payloads"), text="zoË")
    second = Page(admin_client.get(get_links(first, "cursor=")[-1]))

    rows = first.tables["payloads"] + second.tables["payloads"]
    assert [row["Call"].text for row in rows] == ['note "<b>Zoë</b> 2"', 'note "<b>Zoë</b> 1"']
    assert "<b>" not in first.html
    assert 'data-seconds="0"' in first.html
    assert "Zoë</b> 1" in Page(admin_client.get(get_links(second, "/message/")[0])).texts["payload"]


def test_search_requires_permission_to_see_payloads(manager: Client, calls_made: list[str]) -> None:
    assert not get_links(get_page(manager, admin_url("find"), text="zoë"), "/payloads/")
    assert "payloads" not in get_page(manager, admin_url("payloads"), text="zoë").texts
    assert "scan_messages" not in calls_made
