"""Tests for opening a count on the Errors page as a list of groups."""

from __future__ import annotations

from typing import Any

import pytest
import redis
from django.test import Client

from groupqueue.admin.pages import error_summary
from tests.admin.conftest import admin_url, get_page
from tests.admin.html_parser import Page
from tests.management.conftest import QueueHelper
from tests.management.sharded_queue import GROUPS, ShardedQueue


def open_counts(client: Client, **params: str) -> list[Page]:
    page = get_page(client, admin_url("errors"), **params)
    urls = (tag.get("href") or "" for _, tag in page.tags)
    return [Page(client.get(url)) for url in urls if "kind=" in url]


def test_counts_open_their_groups_while_errors_are_redacted(
    default_client: redis.Redis, viewer: Client, settings: Any
) -> None:
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | {"SHOW_ERRORS": False}}
    helper = QueueHelper(default_client)
    helper.halt("b")
    helper.halt("a")
    helper.park("parked")

    pages = open_counts(viewer)

    assert [page.groups("error-groups") for page in pages] == [["a", "b"], ["parked"]]
    assert not any("boom" in page.html or "paint" in page.html for page in pages)


def test_list_spans_shards_and_keeps_the_filter(
    default_client: redis.Redis, viewer: Client, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(error_summary, "GROUPS_PER_PAGE", 2)
    sharded = ShardedQueue(default_client, settings)
    for shard, group in enumerate(GROUPS):
        sharded.halt(group)
        default_client.hset(sharded.key(shard, "errors"), group, f"KeyError: {shard}")

    [first] = open_counts(viewer)
    [url] = (tag["href"] for _, tag in first.tags if "start=2" in (tag.get("href") or ""))

    names = first.groups("error-groups") + Page(viewer.get(url)).groups("error-groups")
    assert names == sorted(GROUPS)
    assert open_counts(viewer, error=": 1")[0].groups("error-groups") == [GROUPS[1]]
