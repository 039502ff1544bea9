"""Tests for the outbox on fakeredis, which lacks some of a real server's Lua functions."""

from __future__ import annotations

from typing import Any

import pytest
from django.db import transaction

from groupqueue import get_queue, publish
from groupqueue.testing import fake_redis, reset_fake_redis


@pytest.mark.django_db(transaction=True)
def test_delayed_rows_are_scheduled(settings: Any, request: pytest.FixtureRequest) -> None:
    settings.GROUPQUEUE = {"default": {"CONNECTION": fake_redis, "OUTBOX": True}}
    reset_fake_redis()
    request.addfinalizer(reset_fake_redis)

    with transaction.atomic():
        ids = [publish("note", number, group="group", delay=3600) for number in range(2)]

    assert [message.id for message in get_queue().scheduled().messages] == ids
