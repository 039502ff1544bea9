"""Tests for the pages on a custom AdminSite."""

from __future__ import annotations

import re

import pytest
from django.contrib import admin
from django.test import Client
from django.urls import path

from groupqueue.admin import GroupQueueAdmin
from groupqueue.admin.pages import PAGES
from groupqueue.models import GroupQueue
from groupqueue.queues import get_queue
from groupqueue.transport.redis import RedisTransport

site = admin.AdminSite(name="operations")
site.register(GroupQueue, GroupQueueAdmin)
urlpatterns = [path("admin/", admin.site.urls), path("operations/", site.urls)]

ROOT = "/operations/groupqueue/groupqueue/"

pytestmark = [pytest.mark.django_db, pytest.mark.urls(__name__)]


@pytest.mark.long
def test_links_and_forms_stay_on_the_site(admin_client: Client, shard: RedisTransport) -> None:
    params = {"group": "order-17", "text": "order", "entry": "1-1", "topic": "note"}
    params["id"] = shard.publish("order-17", b"")
    urls = ["/operations/", ROOT, *(f"{ROOT}{page}/" for page in PAGES)]

    for url in urls:
        for query in ({}, {"part": "live"}):
            response = admin_client.get(url, params | query, follow=True)

            assert response.status_code == 200, url
            assert not re.findall(r'="/admin/[^"]*', response.content.decode()), url


def test_action_redirects_to_the_site(admin_client: Client, shard: RedisTransport) -> None:
    shard.publish("order-17", b"")

    response = admin_client.post(f"{ROOT}groups/pause/", {"queue": "default", "group": "order-17"})

    assert response["Location"].startswith(ROOT)
    assert [view.group for view in get_queue().snapshot().held] == ["order-17"]
