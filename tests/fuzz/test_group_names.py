"""Fuzz tests: any valid group name must work in the API, the CLI and the admin."""

from __future__ import annotations

from typing import Any
from urllib.parse import parse_qs, urlsplit

import pytest
import redis
from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import User
from django.test import Client
from django.urls import reverse
from hypothesis import example, given
from hypothesis import strategies as st
from pytest_django import Settings

from groupqueue import publish
from groupqueue.admin import formatting
from groupqueue.core.calls import Settlement
from groupqueue.exceptions import InvalidMessage
from groupqueue.queues import get_queue
from groupqueue.transport.connections import get_transport
from support.servers import Server
from tests.admin.conftest import get_page
from tests.fuzz.strategies import FUZZ_TIMES, GROUPS, fuzz_timeout, fuzzed
from tests.management.conftest import run_cli

pytestmark = fuzz_timeout

PERMANENT_KEYS = {"backlog", "dead", "fence", "log", "meta", "stats", "wake"}
EXPIRING_PREFIXES = (
    "dedup:",
    "publisher:",
    "receipt:",
    "redriven:",
    "stats:",
    "streak:",
    "watched",
    "work:",
)
EDGE_CASES = (
    "\0", "\ud7ff", "\U0010ffff", "{a}:{b}", "..", "%00%2F", " ", "\r\n", "-", "é" * 256, "g" * 512,
)  # fmt: skip


@pytest.fixture
def queue_url(server: Server, settings: Settings) -> str:
    """Configure the default queue. Tests that use this fixture run on each server type."""
    settings.GROUPQUEUE = {"default": {"CONNECTION": server.url}}
    return server.url


@pytest.fixture
def superuser_client(db: None) -> Client:
    """A test client logged in as a superuser."""
    client = Client()
    client.force_login(User.objects.create_superuser("root"))
    return client


def assert_no_leftover_keys(client: redis.Redis) -> None:
    """Assert that every remaining key is a permanent key of the shard or one that will expire."""
    prefix = get_queue().prefix + ":"
    keys = {key.decode("utf-8", "replace").removeprefix(prefix) for key in client.keys("*")}
    assert {
        name for name in keys - PERMANENT_KEYS if not name.startswith(EXPIRING_PREFIXES)
    } == set()


def with_edge_cases(test: Any) -> Any:
    """Add known edge cases to a test's random examples."""
    for group in EDGE_CASES if FUZZ_TIMES else EDGE_CASES[::2]:
        test = example(group)(test)
    return test


@pytest.mark.long
def test_group_lifecycle_works_with_any_valid_name(
    queue_url: str, redis_client: redis.Redis, superuser_client: Client
) -> None:
    page_url = reverse("admin:groupqueue_groupqueue_page", args=["groups"])

    @given(GROUPS)
    @fuzzed(20)
    @with_edge_cases
    def check(group: str) -> None:
        redis_client.flushdb()
        for number in range(2):
            publish("note", {"n": number}, group=group, on_commit=False)
        lease = get_transport().claim("worker", 60)
        assert lease is not None
        assert lease.group == group
        assert get_queue().explain(group).state == "leased"
        get_transport().settle(Settlement.halt(lease, group, group))

        result = run_cli("explain", "--json", "--", group)
        assert (result.code, result.document["group"], result.document["state"]) == (
            0,
            group,
            "halted",
        )
        assert run_cli("explain", "--", group).stdout.replace("\n", "").isprintable()

        page = get_page(superuser_client, page_url, order="held")
        [row] = page.tables["held"]
        # Compare titles, because the HTML parser collapses whitespace in text.
        assert row["Group"].title == formatting.identifier(group).title
        resume = page.action("resume", page.actions()[0].fields["group"])
        assert superuser_client.post(resume.action, resume.fields).status_code == 302
        assert get_queue().explain(group).state == "due"
        entry = LogEntry.objects.latest("id").get_admin_url()
        query = parse_qs(urlsplit(superuser_client.get(entry or "")["Location"]).query)
        assert query == {"queue": ["default"], "group": [formatting.printable(group)]}

        assert get_queue().purge(group) == 2
        assert get_queue().explain(group).state == "empty"
        assert_no_leftover_keys(redis_client)

    check()


def test_purge_removes_all_group_keys(queue_url: str, redis_client: redis.Redis) -> None:
    @given(GROUPS)
    @fuzzed(40)
    @with_edge_cases
    def check(group: str) -> None:
        redis_client.flushdb()
        queue, transport = get_queue(), get_transport()
        ids = [publish("note", n, group=group, width=2, on_commit=False) for n in range(3)]
        leases = [transport.claim("worker", 60) for _ in range(2)]
        assert [lease and lease.group for lease in leases] == [group, group]
        assert [lease and lease.id for lease in leases] == ids[:2]
        later = publish("note", 3, group=group, delay=60, dedup_key=group[:50], on_commit=False)
        [scheduled] = queue.scheduled().messages
        assert (scheduled.id, scheduled.group) == (later, group)
        assert queue.cancel(later)
        queue.set_rate("10/m", group)
        queue.set_rate(None, group)
        assert queue.set_tier(group, 3)
        assert leases[0] is not None
        transport.settle(Settlement.dead(leases[0], group, group))
        [dead_letter] = queue.dead_letters().letters
        assert dead_letter.group == group
        assert queue.redrive() == 1
        queue.release(group)
        assert queue.purge(group) == 3
        assert_no_leftover_keys(redis_client)

    check()


@given(st.text().map(lambda text: text + "\ud800") | st.text(min_size=1).map(lambda t: t * 513))
@fuzzed(50)
def test_invalid_group_name_is_rejected(group: str) -> None:
    with pytest.raises(InvalidMessage):
        publish("note", 1, group=group, on_commit=False)
    assert run_cli("explain", "--", group).code == 2
