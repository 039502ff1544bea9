"""Tests for the page and the subcommand that show one message."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import pytest
import redis
from django.db import DatabaseError
from django.test import Client

from groupqueue import Outgoing, get_queue, handler, publish, publish_many, registry
from groupqueue.admin.pages import message_detail
from groupqueue.core.calls import Flow, ScriptCall, Settlement
from groupqueue.core.identifiers import new_id
from groupqueue.core.inspection import message_finder
from groupqueue.exceptions import InvalidMessage, ServerUnavailable
from groupqueue.outbox.row_inspector import OutboxUnavailable
from groupqueue.reports.message_details import find_message, lookup
from groupqueue.testing import run_until_empty
from groupqueue.transport.redis import RedisTransport
from groupqueue.transport.shard_placement import FailedNodes
from tests.admin.conftest import SignIn, admin_url, get_page
from tests.admin.page_helpers import get_actions, get_links, run_jobs
from tests.configuration import configure_queue
from tests.management.conftest import QueueHelper, run_cli
from tests.management.sharded_queue import GROUPS, ShardedQueue

pytestmark = pytest.mark.django_db

ACTIONS = {
    "handled": [],
    "dead": ["redrive", "drop"],
    "halted": ["retry", "skip", "cancel"],
    "retrying": ["retry", "skip", "cancel"],
    "running": ["release"],
    "waiting": ["cancel"],
    "scheduled": ["reschedule", "reschedule", "cancel"],
    "outbox": ["cancel", "outbox-retry", "outbox-delete"],
}


@pytest.fixture
def helper(default_client: redis.Redis, monkeypatch: pytest.MonkeyPatch) -> QueueHelper:
    monkeypatch.setattr(registry, "_handlers", {})
    handler("note")(lambda _: None)
    return QueueHelper(default_client)


@pytest.fixture
def ids(helper: QueueHelper, settings: Any) -> dict[str, str]:
    """A message in each state. Its payload is "<state> payload", and its group "<state>/g"."""
    configure_queue(settings, HISTORY={"count": 100}, OUTBOX=True)
    ids = {}

    def add(state: str, **options: Any) -> None:
        options = {"group": f"{state}/g", "on_commit": False} | options
        ids[state] = publish("note", f"{state} payload", **options)

    add("handled")
    run_until_empty()
    for state, settle in (("dead", Settlement.dead), ("halted", Settlement.halt)):
        add(state)
        settlement = settle(helper.claim(), "max_attempts", f"KeyError: {state} error")
        helper.transport.settle(settlement.with_details("note", f"{state} traceback"))
    add("retrying")
    helper.transport.nack(helper.claim(), 3600, error="KeyError: retrying error")
    add("running")
    helper.claim()
    publish("note", "another payload", group="waiting/g", on_commit=False)
    add("waiting")
    add("scheduled", delay=3600)
    add("outbox", on_commit=True)
    return ids


def test_every_state_is_shown_with_its_payload_and_actions(
    ids: dict[str, str], admin_client: Client, viewer: Client, calls_made: list[str]
) -> None:
    for state, message_id in ids.items():
        calls_made.clear()
        page = get_page(admin_client, admin_url("message"), id=message_id, group=f"{state}/g")
        assert len(calls_made) <= 10
        restricted = get_page(viewer, admin_url("message"), id=message_id)
        document = run_cli("message", message_id, "--payloads", "--json").document

        assert (document["state"], document["group"]) == (state, f"{state}/g")
        assert get_actions(page) == ACTIONS[state]
        assert get_actions(restricted) == []
        assert restricted.counters["Topic"] == document["topic"] == "note"
        assert f"{state} payload" not in restricted.html + run_cli("message", message_id).stdout
        if state != "handled":
            assert document["payload"] == f"{state} payload"
            assert f"{state} payload" in page.texts["payload"]
        if state in ("dead", "halted", "retrying"):
            assert f"{state} error" in page.html
            assert (page.counters["Deliveries"], document["deliveries"]) == ("1", 1)
        if state in ("dead", "halted"):
            assert f"{state} traceback" in page.texts["traceback"]


def test_the_end_of_an_id_is_searchable_and_links_to_the_message(
    ids: dict[str, str], viewer: Client
) -> None:
    for state, message_id in ids.items():
        links = get_links(
            get_page(viewer, admin_url("find"), text=f"…{message_id[-8:]}"), "message"
        )
        assert links, state
        assert all(message_id in link and f"group={state}%2Fg" in link for link in links)
        assert any(
            message_id in link
            for link in get_links(
                get_page(viewer, admin_url("group"), group=f"{state}/g"), "message"
            )
        )
        assert run_cli("find", message_id[-8:]).code == 0
        found = get_queue().find(message_id[-8:]).messages
        assert bool(found) == (state not in ("handled", "outbox"))


def test_actions_return_to_the_message(ids: dict[str, str], admin_client: Client) -> None:
    for state, action, expected in [
        ("halted", "retry", "waiting"),
        ("retrying", "skip", "dead"),
        ("running", "release", "waiting"),
        ("dead", "redrive", "waiting"),
        ("scheduled", "cancel", "cancelled"),
        ("waiting", "cancel", "cancelled"),
    ]:
        page = get_page(admin_client, admin_url("message"), id=ids[state])
        [form] = (form for form in page.forms if form.name() == action)

        location = admin_client.post(form.action, form.fields)["Location"]
        run_jobs()

        assert f"id={ids[state]}&group={state}%2Fg" in location
        assert run_cli("message", ids[state], "--json").document["state"] == expected


def test_payload_search_hit_opens_its_own_whole_payload(
    helper: QueueHelper, admin_client: Client
) -> None:
    helper.publish("order", "first", "x" * 50_000 + "needle")

    [link] = set(get_links(get_page(admin_client, admin_url("payloads"), text="needle"), "message"))

    page = get_page(admin_client, link)
    assert "needle" in page.texts["payload"]
    assert "ahead of it: 1." in page.html


def test_message_is_found_at_any_position_of_its_group(
    helper: QueueHelper, viewer: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    helper.dead_letter("long")
    [letter] = helper.queue.dead_letters().letters
    publish_many([Outgoing("note", 1, group="long")] * 1200, on_commit=False)
    helper.queue.redrive(to_tail=True)  # The oldest id is now behind newer ones.
    publish_many([Outgoing("note", 1, group="long")] * 400, on_commit=False)
    monkeypatch.setattr(message_finder, "GROUP_MESSAGES_PER_CALL", 1100)
    query = {"id": letter.message.id, "group": "long"}

    assert "ahead of it: 1,200." in get_page(viewer, admin_url("message"), **query).html
    bare = get_page(viewer, admin_url("message"), id=query["id"])
    assert "incomplete" in bare.html
    assert bare.forms[-1].fields == {"queue": "default", "id": query["id"], "group": ""}
    monkeypatch.setattr(message_detail, "MAX_CALLS", 1)
    assert "incomplete" in get_page(viewer, admin_url("message"), **query).html


def test_messages_of_a_concurrent_group_have_their_own_state(helper: QueueHelper) -> None:
    ids = [publish("note", n, group="wide", width=2, on_commit=False) for n in range(3)]
    first, _second = helper.claim(), helper.claim()
    helper.transport.settle(Settlement.halt(first, "max_attempts", "KeyError: first"))
    ids.append(publish("note", 3, group="held", delay=600, hold=True, on_commit=False))

    documents = [run_cli("message", id_, "--payloads", "--json").document for id_ in ids]

    assert [(item["state"], item["payload"], item["error"]) for item in documents] == [
        ("halted", 0, "KeyError: first"),
        ("running", 1, ""),
        ("waiting", 2, ""),
        ("scheduled", 3, ""),
    ]


def test_forgotten_message_names_the_setting(helper: QueueHelper, viewer: Client) -> None:
    [message_id] = helper.publish("order")
    run_until_empty()

    result = run_cli("message", message_id)

    assert result.code == 1
    for text in (result.stdout, get_page(viewer, admin_url("message"), id=message_id).html):
        assert "HISTORY" in text
        assert "incomplete" not in text
    assert run_cli("message", message_id[-8:]).code == 2
    assert "32 hex digits" in get_page(viewer, admin_url("message"), id="<b>").html


def test_payload_is_redacted(helper: QueueHelper, sign_in: SignIn, settings: Any) -> None:
    message_id = publish(
        "note", {"card": "4242-"}, group="g", headers={"a": "4242-"}, on_commit=False
    )
    configure_queue(settings, SHOW_PAYLOADS=lambda *_: "redacted")
    client = sign_in("view_groupqueue", "see_payloads")

    for text in (
        get_page(client, admin_url("message"), id=message_id).html,
        run_cli("message", message_id, "--payloads").stdout,
    ):
        assert ("redacted" in text, "4242-" in text) == (True, False)


def test_entry_of_another_message_is_ignored(
    default_client: redis.Redis, settings: Any, admin_client: Client
) -> None:
    sharded = ShardedQueue(default_client, settings)
    message_id = sharded.dead_letter(1, "5-0")
    queued_id = publish("note", "queued", group=GROUPS[2], on_commit=False)

    def get_payload(**query: str) -> str:
        return get_page(admin_client, admin_url("message"), **query).texts.get("payload", "")

    assert "5-0" in get_payload(id=message_id, entry="5-0@1")
    assert "5-0" in get_payload(id=message_id, group=GROUPS[1])
    assert "queued" in get_payload(id=queued_id, entry="5-0@1")
    assert not get_payload(id=new_id(), entry="5-0@1")


def test_outbox_row_is_shown_while_redis_is_unavailable(
    helper: QueueHelper, admin_client: Client, settings: Any, tmp_path: Any
) -> None:
    configure_queue(settings, OUTBOX=True)
    message_id = publish("note", "unsent", group="order")
    configure_queue(settings, CONNECTION=f"unix://{tmp_path}/missing.sock")

    assert "unsent" in get_page(admin_client, admin_url("message"), id=message_id).texts["payload"]


@pytest.mark.django_db(transaction=True)
def test_lost_message_is_shown_from_its_kept_row(helper: QueueHelper, settings: Any) -> None:
    configure_queue(settings, OUTBOX=True, DURABLE=True)
    message_id = publish("note", "lost", group="order")
    run_cli("relay")
    helper.client.flushdb()

    document = run_cli("message", message_id, "--payloads", "--json").document

    assert (document["state"], document["group"], document["payload"]) == ("kept", "order", "lost")


@pytest.mark.usefixtures("helper")
def test_group_json_is_not_redirected_to_the_followed_message(admin_client: Client) -> None:
    message_id = publish("note", 1, group="a", on_commit=False)
    params = {"group": "a", "follow": message_id, "format": "json"}
    response = admin_client.get(admin_url("group"), params)
    assert response.json()["messages"][0]["id"] == message_id


def test_history_leads_to_a_redriven_message_that_the_search_missed(
    helper: QueueHelper, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def give_up(*args: object, **kwargs: object) -> Flow[message_finder.SearchResult]:
        yield from ()
        return message_finder.SearchResult((), (), scanned=0, is_complete=False)

    configure_queue(settings, HISTORY={"count": 100})
    helper.publish("earlier")
    run_until_empty()  # A worker starts the history.
    [message_id] = helper.publish("order")
    get_queue().skip("order", message_id)
    get_queue().redrive()
    monkeypatch.setattr(lookup, "find_in_queue", give_up)

    details = find_message(get_queue().partial(), message_id, max_calls=10)

    assert (details.state, details.group, details.is_complete) == ("waiting", "order", True)


def test_entry_alone_finds_a_dead_letter_until_it_is_gone(helper: QueueHelper) -> None:
    helper.dead_letter("order")
    [letter] = helper.queue.dead_letters().letters

    before = find_message(helper.queue.partial(), "", entry=letter.entry, max_calls=1)
    helper.queue.redrive()
    after = find_message(helper.queue.partial(), "", entry=letter.entry, max_calls=1)

    assert (before.state, before.id, before.dead_letter) == ("dead", letter.message.id, letter)
    assert (after.state, after.id, after.dead_letter) == ("dead", "", None)


@pytest.mark.usefixtures("helper")
@pytest.mark.parametrize(
    ("query", "error"), [("list_rows", OutboxUnavailable), ("find_unfinished", DatabaseError)]
)
def test_search_is_incomplete_if_the_database_cannot_be_read(
    monkeypatch: pytest.MonkeyPatch, query: str, error: type[Exception]
) -> None:
    assert find_message(get_queue().partial(), new_id(), max_calls=10).is_complete
    monkeypatch.setattr(lookup, query, Mock(side_effect=error("connection refused")))

    details = find_message(get_queue().partial(), new_id(), max_calls=10)

    assert (details.state, details.is_complete) == ("unknown", False)


@pytest.mark.usefixtures("helper")
def test_lookup_rejects_an_invalid_group() -> None:
    with pytest.raises(InvalidMessage):
        find_message(get_queue().partial(), new_id(), group="g" * 513, max_calls=1)


@pytest.mark.usefixtures("helper")
def test_lookup_without_a_row_fails_while_redis_is_unavailable(
    settings: Any, tmp_path: Any
) -> None:
    configure_queue(settings, CONNECTION=f"unix://{tmp_path}/missing.sock")

    with pytest.raises(ServerUnavailable):
        find_message(get_queue().partial(), new_id(), max_calls=1)


def test_lookup_skips_an_unavailable_shard_unless_it_has_the_entry(
    default_client: redis.Redis, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    sharded = ShardedQueue(default_client, settings)
    dead_id = sharded.dead_letter(1, "5-0")
    queued_id = publish("note", "queued", group=GROUPS[2], on_commit=False)

    def fail_on_one_shard(
        self: FailedNodes, transport: RedisTransport, call: ScriptCall[Any]
    ) -> Any:
        if call.prefix == sharded.queue.shards.prefix(1):
            raise ServerUnavailable("connection refused")
        return transport.perform(call)

    # The shards share a server, so a failure in the transport would count against all of them.
    monkeypatch.setattr(FailedNodes, "perform", fail_on_one_shard)

    queued = find_message(get_queue().partial(), queued_id, max_calls=10)
    dead = find_message(get_queue().partial(), dead_id, max_calls=10)

    assert (queued.state, queued.is_complete) == ("waiting", True)
    assert (dead.state, dead.is_complete) == ("unknown", False)
    with pytest.raises(ServerUnavailable):
        find_message(get_queue().partial(), "", entry="5-0@1", max_calls=10)
