"""Tests for the markup required by auto-refresh, accessibility and Content Security Policy."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from django.contrib.staticfiles import finders
from django.test import Client

from groupqueue.transport.redis import RedisTransport
from tests.admin.conftest import get_groups, get_page
from tests.admin.html_parser import Page

pytestmark = pytest.mark.django_db


def test_auto_refresh_fragment_lists_the_same_groups_as_the_full_page(
    manager: Client, busy_shard: RedisTransport
) -> None:
    page = get_groups(manager, "waiting")

    live = get_groups(manager, "waiting", part="live")

    assert live.groups("waiting") == page.groups("waiting") == ["due-1", "due-2"]
    assert [form.fields["group"] for form in live.actions()] == [
        form.fields["group"] for form in page.actions()
    ]
    assert "<html" not in live.html


def test_page_includes_its_auto_refresh_url(
    viewer: Client, two_queues: None, page_url: str
) -> None:
    page = get_page(viewer, page_url, queue="invoices")

    (region,) = [
        attributes for _, attributes in page.tags if attributes.get("id") == "groupqueue-live"
    ]
    assert region["data-url"] == f"{page_url}?queue=invoices&part=live"


def test_reload_works_without_javascript(
    viewer: Client, shard: RedisTransport, page_url: str
) -> None:
    page = get_page(viewer, page_url)

    links = [attributes.get("href") for tag, attributes in page.tags if tag == "a"]
    assert f"{page_url}?queue=default" in links
    (toggle,) = [
        attributes for _, attributes in page.tags if attributes.get("id") == "groupqueue-toggle"
    ]
    assert "hidden" in toggle


def test_no_inline_scripts_or_styles(
    manager: Client, busy_shard: RedisTransport, page_url: str
) -> None:
    page = get_page(manager, page_url)

    assert page.inline == []
    for tag, attributes in page.tags:
        assert "style" not in attributes, tag
        assert not [name for name in attributes if name.startswith("on")], tag
        assert not (attributes.get("href") or "").startswith("javascript:")


def test_static_files_exist_and_use_theme_colours(
    viewer: Client, shard: RedisTransport, page_url: str
) -> None:
    page = get_page(viewer, page_url)

    linked = {attributes.get("src") or attributes.get("href") for _, attributes in page.tags}
    for name in ("groupqueue/admin.css", "groupqueue/refresh.js"):
        assert f"/static/{name}" in linked
        assert finders.find(name)
    css = Path(finders.find("groupqueue/admin.css") or "").read_text()
    colours = re.findall(r"(?:^|\s)(?:color|background|border-color):\s*([^;]+);", css)
    assert colours
    for colour in colours:
        assert colour.startswith("var(--") or colour in ("inherit", "transparent")
    assert not re.search(r"#[0-9a-f]{3,8}\s*[;,)]|rgba?\(|hsla?\(", css)


def test_every_table_has_a_caption_and_header_scopes(
    manager: Client, busy_shard: RedisTransport, page_url: str
) -> None:
    page = get_page(manager, page_url)

    assert page.captions.keys() == page.tables.keys()
    assert all(page.captions.values())
    for tag, attributes in page.tags:
        if tag == "th":
            assert attributes.get("scope") in ("col", "row")


def test_refresh_status_has_aria_role(viewer: Client, shard: RedisTransport, page_url: str) -> None:
    page = get_page(viewer, page_url)

    (note,) = [
        attributes for _, attributes in page.tags if attributes.get("id") == "groupqueue-status"
    ]
    assert note["role"] == "status"


def test_breadcrumbs_are_rendered_once(
    viewer: Client, shard: RedisTransport, page_url: str
) -> None:
    assert Page(viewer.get(page_url)).html.count('class="breadcrumbs"') == 1
