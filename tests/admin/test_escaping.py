"""Tests that untrusted text can't change the HTML structure of admin pages.

Each page is rendered twice, with harmless and with hostile strings, and must have the same tags and
attributes both times.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from urllib.parse import quote

import pytest
import redis
from django.contrib.admin.models import LogEntry
from django.http import HttpResponse
from django.test import Client
from django.urls import reverse

from groupqueue.admin import formatting
from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.codec import JSONCodec
from groupqueue.core.identifiers import new_id
from groupqueue.core.messages import Envelope, EnvelopeOptions
from groupqueue.queues import get_queue
from groupqueue.transport.redis import RedisTransport
from support.servers import wait_for_next_ms
from tests.admin.conftest import act_url, admin_url, publish_and_claim
from tests.admin.html_parser import Page

pytestmark = pytest.mark.django_db

MARKUP = (
    "\"><script>alert('x')</script>'><img src=x onerror=alert(1)>"
    "</title></textarea></style></script><!--{{ 7|add:7 }}{% debug %}%(group)s"
    "javascript:alert(1)//&lt;b&gt;"
)
INVISIBLE = (
    "a\x07\x1b[31m\x1b]0;x\x9b2J\x7f"
    "\u202e\u2066\u200f\u200b\ufeff\u2028\ue000\U000e0041"
    "\r\n\tSet-Cookie: a=b\r\n\r\n"
)


def harmless(marker: str) -> str:
    """Return a harmless string with the same displayed length as `marker`."""
    return "x" * len(formatting.printable(marker))


def publish(shard: RedisTransport, group: str, marker: str, **options: object) -> str:
    """Publish a message with the marker in its topic, payload and headers. Return its id."""
    message_id = new_id()
    body = JSONCodec().encode(marker, {marker: [marker]}, {marker: marker})
    envelope = Envelope(message_id, group, 1, body, EnvelopeOptions(**options))
    shard.publish_envelopes([envelope])
    return message_id


def populate(shard: RedisTransport, client: redis.Redis, marker: str) -> None:
    """Create a group in each state, with the marker in every stored text field."""
    halted = publish_and_claim(shard, f"halted {marker}", 1, messages=2)
    shard.settle(Settlement.halt(halted, marker, marker))
    parked = publish_and_claim(shard, f"parked {marker}", 1, messages=1)
    shard.nack(parked, delay=300, error=marker)
    dead = publish_and_claim(shard, f"dead {marker}", 1, messages=1)
    shard.settle(Settlement.dead(dead, marker, marker))
    publish(shard, f"leased {marker}", marker)
    assert shard.claim(f"worker {marker}", visibility=300) is not None
    for _ in range(2):
        publish(shard, f"wide {marker}", marker, width=3)
    assert shard.claim(f"worker {marker}", visibility=300) is not None
    publish(shard, f"held {marker}", marker, due="+600000", hold=True)
    publish(shard, f"later {marker}", marker, due="+300000")
    publish(shard, f"due {marker}", marker)
    raw = f"raw {marker}"
    publish(shard, raw, marker)
    client.lset(f"{shard.prefix}:q:{raw}", 0, f"no message {marker}")
    wait_for_next_ms(client)  # Held groups are listed by time, and ties in no particular order.
    get_queue().pause(raw, marker)
    wait_for_next_ms(client)
    get_queue().pause(f"paused {marker}", marker)
    names = ("name", "host", "pid", "queues", "concurrency", "state", "processed", "failed")
    fields: dict[str, str | int] = {**dict.fromkeys(names, marker), marker: marker}
    shard.perform(
        calls.worker.heartbeat(shard.prefix, f"worker {marker}", fields, retention_ms=60_000)
    )
    client.hincrby(f"{shard.prefix}:stats", marker, 5)
    get_queue().stop(marker)


def get_structure(response: HttpResponse) -> list[tuple[str, tuple[str, ...]]]:
    """Return a page's tags and attribute names, asserting that it has no inline code."""
    assert response.status_code == 200
    page = Page(response)
    assert page.inline == []
    assert [line for line in page.html.split("\n") if not line.isprintable()] == []
    return [(tag, tuple(sorted(attributes))) for tag, attributes in page.tags]


def assert_same_structure(
    shard: RedisTransport,
    client: redis.Redis,
    marker: str,
    get_page: Callable[[str], HttpResponse],
) -> str:
    """Assert that the marker doesn't change the page's structure, and return the page's HTML."""
    pages = []
    for text in (harmless(marker), marker):
        client.flushdb()
        populate(shard, client, text)
        pages.append(get_page(text))
    assert get_structure(pages[1]) == get_structure(pages[0])
    return pages[1].content.decode()


def test_page_and_fragment_are_escaped(
    manager: Client, shard: RedisTransport, default_client: redis.Redis
) -> None:
    check = partial(assert_same_structure, shard, default_client, MARKUP + INVISIBLE)
    for part in ("", "live"):
        check(lambda _, part=part: manager.get(admin_url("now"), {"part": part}))
        for order, count in {"waiting": 2, "leased": 2, "held": 3, "parked": 2}.items():
            query = {"order": order, "part": part}
            html = check(lambda _, query=query: manager.get(admin_url("groups"), query))

            rows = Page(HttpResponse(html)).tables[order]
            assert len(rows) == count
            assert formatting.printable(MARKUP + INVISIBLE) in rows[0]["Group"].title


def test_message_and_topic_pages_are_escaped(
    admin_client: Client, shard: RedisTransport, default_client: redis.Redis
) -> None:
    def get_message(state: str, text: str) -> HttpResponse:
        group = f"{state} {text}"
        params = {"id": get_queue().peek(group).messages[0].id, "group": group}
        return admin_client.get(admin_url("message"), params)

    def get_topic(text: str) -> HttpResponse:
        return admin_client.get(admin_url("topic"), {"topic": text[:200]})

    for get in (partial(get_message, "halted"), partial(get_message, "leased"), get_topic):
        assert_same_structure(shard, default_client, MARKUP + INVISIBLE, get)


@pytest.mark.long
def test_action_messages_and_log_entries_are_escaped(
    manager: Client, shard: RedisTransport, default_client: redis.Redis
) -> None:
    def act(action: str, state: str, next_page: str, text: str) -> HttpResponse:
        LogEntry.objects.all().delete()
        group = f"{state} {text}"
        head = get_queue().explain(group).group.head_id
        # Encode the fields as the page's forms do.
        form = {"queue": "default", "group": quote(group, safe="")}
        form["message"] = quote(head, safe="", errors="surrogateescape")
        response = manager.post(act_url(action), form, follow=next_page == "changelist")
        return response if next_page == "changelist" else manager.get(reverse("admin:index"))

    # Cover both the success and the failure message of each action.
    for action, state, next_page in [
        ("pause", "due", "changelist"),
        ("pause", "halted", "changelist"),
        ("resume", "halted", "index"),
        ("resume", "due", "changelist"),
        ("skip", "raw", "changelist"),
        ("skip", "raw", "index"),
        ("skip", "leased", "changelist"),
    ]:
        assert_same_structure(
            shard, default_client, MARKUP + INVISIBLE, partial(act, action, state, next_page)
        )


def test_server_error_is_escaped(
    manager: Client, shard: RedisTransport, default_client: redis.Redis
) -> None:
    def act(text: str) -> HttpResponse:
        group = f"wrong {text}"
        default_client.set(f"{shard.prefix}:q:{group}", "foreign")
        form = {"queue": "default", "group": group, "back": "groups", "order": "held"}
        return manager.post(act_url("pause"), form, follow=True)

    html = assert_same_structure(shard, default_client, MARKUP + INVISIBLE, act)

    assert "wrong type" in html


def test_unknown_queue_name_is_not_echoed_in_the_response(viewer: Client) -> None:
    page = reverse("admin:groupqueue_groupqueue_changelist")

    for marker in (MARKUP, INVISIBLE):
        response = viewer.get(page, {"queue": marker})

        assert response.status_code == 404
        assert marker not in response.content.decode()
