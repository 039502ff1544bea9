"""Tests that admin pages indicate when a list is truncated, and link to the remaining items."""

from __future__ import annotations

from typing import Any

import pytest
from django.test import Client

from groupqueue import publish
from groupqueue.admin.pages import audit_log, dead_letters
from groupqueue.core.calls import Settlement
from groupqueue.transport.redis import RedisTransport
from tests.admin.conftest import act_url, admin_url, get_page, publish_and_claim
from tests.admin.html_parser import Page


@pytest.fixture
def one_of_each(db: None, shard: RedisTransport, settings: Any) -> None:
    """Create data so that the group "order" has a row in every paginated table."""
    for settle in (Settlement.dead, Settlement.halt):
        shard.settle(settle(publish_and_claim(shard, "order", 0, messages=1), "poison", "Error"))
    publish("note", 1, group="order", delay=600, on_commit=False)
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | {"OUTBOX": True}}
    publish("note", 1, group="order")


def get_links(page: Page, param: str) -> list[str]:
    links = (attributes.get("href") or "" for tag, attributes in page.tags if tag == "a")
    return [link for link in links if f"{param}=0" in link]


@pytest.mark.usefixtures("one_of_each")
@pytest.mark.parametrize(
    ("name", "table", "param"),
    [
        ("scheduled", "scheduled", "start"),
        ("errors", "errors", "start"),
        ("outbox", "waiting", "waiting"),
    ],
)
def test_out_of_range_page_links_to_an_earlier_page(
    viewer: Client, name: str, table: str, param: str
) -> None:
    page = get_page(viewer, admin_url(name), group="order", **{param: "200"})

    assert "past the end" in page.texts[table]
    (link,) = get_links(page, param)
    assert len(get_page(viewer, link).tables[table]) == 1


@pytest.mark.usefixtures("one_of_each")
def test_empty_search_result_says_when_only_some_dead_letters_were_scanned(
    viewer: Client, shard: RedisTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    shard.settle(Settlement.dead(publish_and_claim(shard, "newer", 0, messages=1), "poison"))
    monkeypatch.setattr(dead_letters, "MAX_SCANNED", 1)

    page = get_page(viewer, admin_url("dead"), group="other")

    assert "among the scanned" in page.texts["dead"]


@pytest.mark.usefixtures("shard")
def test_audit_log_says_when_it_is_truncated(
    manager: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit_log, "ACTIONS_PER_PAGE", 2)
    is_truncated = []
    for group in ("first", "second"):
        manager.post(act_url("pause"), {"queue": "default", "group": group})
        is_truncated.append("newest 2" in get_page(manager, admin_url("log")).texts["log"])

    assert is_truncated == [False, True]


@pytest.mark.usefixtures("shard")
def test_unknown_format_parameter_falls_back_to_html(viewer: Client) -> None:
    assert "steps" in get_page(viewer, admin_url("group"), group="order", format="csv").texts


@pytest.mark.usefixtures("busy_shard")
def test_action_started_from_group_list_redirects_back_to_the_list(manager: Client) -> None:
    form = get_page(manager, admin_url("groups"), order="held").action("resume", "halted-1")

    response = manager.post(form.action, form.fields)

    assert response["Location"] == f"{admin_url('groups')}?queue=default&order=held"
