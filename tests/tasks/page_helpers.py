"""Read the admin's pages about tasks."""

from __future__ import annotations

import html
import re
from typing import Any

from django.contrib.auth.models import Permission, User
from django.test import Client

from groupqueue import get_queue
from groupqueue.core.message_history import RawEntry, encode_entry, encode_page
from tests.admin.html_parser import Page


def column(rows: Any, name: str) -> list[str]:
    return [row[name].text for row in rows]


def sign_in(*permissions: str) -> Client:
    user = User.objects.create_user(" ".join(permissions), is_staff=True)
    user.user_permissions.set(Permission.objects.filter(codename__in=permissions))
    client = Client()
    client.force_login(user)
    return client


def get_calls(page: Page) -> list[str]:
    return column(page.tables.get("runs", []), "Call")


def follow(client: Client, page: Page, label: str) -> Page:
    link, *_ = re.findall(rf'href="([^"]*)"\s*>{label}<', page.html)
    return Page(client.get(html.unescape(link)))


def store_page(client: Any, now: int, *ages_seconds: int) -> None:
    """Store a page of the history, with entries whose ids are their ages."""
    entries = []
    for age in ages_seconds:
        data = encode_entry("group", str(age), b"handled", 1, ("note", 1))
        entries.append(RawEntry((now - age) * 10**6, b"worker", data[1:]))
    client.zadd(f"{get_queue().prefix}:history", {encode_page(entries): entries[-1].time_us})
