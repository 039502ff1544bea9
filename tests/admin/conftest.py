"""Users, queues and URL helpers for the admin tests."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import redis
from django.contrib.auth.models import Permission, User
from django.test import Client
from django.urls import reverse

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.messages import Lease
from groupqueue.queues import get_queue
from groupqueue.transport import connections
from groupqueue.transport.redis import RedisTransport
from support.servers import Server
from tests.admin.html_parser import Page

SignIn = Callable[..., Client]
Configure = Callable[[object], None]


@pytest.fixture
def sign_in(db: None) -> SignIn:
    """Return a function that logs in a new staff user with the given permissions."""

    def sign_in(*permissions: str, **options: object) -> Client:
        number = User.objects.count()
        user = User.objects.create_user(f"operator-{number}", is_staff=True)
        user.user_permissions.set(Permission.objects.filter(codename__in=permissions))
        client = Client(**options)
        client.force_login(user)
        return client

    return sign_in


@pytest.fixture
def viewer(sign_in: SignIn) -> Client:
    """A client with only the view permission."""
    return sign_in("view_groupqueue")


@pytest.fixture
def manager(sign_in: SignIn) -> Client:
    """A client with the view and manage permissions."""
    return sign_in("view_groupqueue", "manage_groupqueue")


@pytest.fixture
def shard(default_client: redis.Redis) -> RedisTransport:
    """The transport of the empty default queue."""
    return connections.get_transport("default")


@pytest.fixture
def configure(settings: Any) -> Configure:
    """Set GROUPQUEUE for one test."""

    def configure(setting: object) -> None:
        settings.GROUPQUEUE = setting

    return configure


@pytest.fixture
def busy_shard(shard: RedisTransport) -> RedisTransport:
    """A queue with 13 messages in six groups.

    Two groups are due. The others are parked, halted, paused and leased.
    """
    parked = publish_and_claim(shard, "parked-1", 2, messages=2)
    shard.nack(parked, delay=300, error="TimeoutError: the bank did not answer")
    halted = publish_and_claim(shard, "halted-1", 4, messages=3)
    shard.settle(Settlement.halt(halted, "max_attempts", "ValueError: no such day"))
    shard.publish("paused-1", b"", 0)
    get_queue().pause("paused-1", "by alice")
    publish_and_claim(shard, "leased-1", 4, messages=2)
    shard.publish("due-1", b"", 4)
    for _ in range(4):
        shard.publish("due-2", b"", 0)
    return shard


@pytest.fixture
def two_queues(configure: Configure, default_server: Server, shard: RedisTransport) -> None:
    """The queues "default" and "invoices", both empty."""
    configure(
        {
            "default": {"CONNECTION": default_server.url},
            "invoices": {"CONNECTION": default_server.url},
        }
    )


@pytest.fixture
def calls_made(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """A list that records the name of each script called by a sync transport."""
    scripts: list[str] = []
    evaluate = RedisTransport._evaluate

    def record_call(transport: RedisTransport, call: calls.ScriptCall[object]) -> object:
        scripts.append(call.script)
        return evaluate(transport, call)

    monkeypatch.setattr(RedisTransport, "_evaluate", record_call)
    return scripts


@pytest.fixture
def page_url() -> str:
    """The URL of the landing page."""
    return reverse("admin:groupqueue_groupqueue_changelist")


@pytest.fixture
def live_url() -> str:
    """The URL of the landing page's auto-refreshed fragment."""
    return reverse("admin:groupqueue_groupqueue_changelist") + "?part=live"


def publish_and_claim(shard: RedisTransport, group: str, tier: int, *, messages: int) -> Lease:
    """Publish a message and claim its group, which must be the only due group."""
    for _ in range(messages):
        shard.publish(group, b"", tier)
    lease = shard.claim("worker-1", visibility=300)
    assert lease is not None
    assert lease.group == group
    return lease


def get_page(client: Client, url: str, **query: str) -> Page:
    """Fetch and parse a page, asserting that the request succeeds."""
    response = client.get(url, query)
    assert response.status_code == 200
    return Page(response)


def get_groups(client: Client, order: str, **query: str) -> Page:
    """Fetch and parse one of the lists on the Groups page."""
    return get_page(client, admin_url("groups"), order=order, **query)


def admin_url(page: str) -> str:
    """Return the URL of the named page."""
    return reverse("admin:groupqueue_groupqueue_page", args=[page])


def act_url(action: str) -> str:
    """Return the URL of a group action."""
    return reverse("admin:groupqueue_groupqueue_act", args=[action])


def control_url(action: str) -> str:
    """Return the URL of a queue action."""
    return reverse("admin:groupqueue_groupqueue_control", args=[action])
