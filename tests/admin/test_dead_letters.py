"""Tests for selecting dead letters in the admin, and for exporting them there and with `dead`."""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterator
from typing import Any
from urllib.parse import parse_qsl, urlencode

import pytest
import redis
from asgiref.sync import async_to_sync
from django.contrib.auth.models import User
from django.test import AsyncClient, Client

from groupqueue import publish
from groupqueue.admin import downloads
from groupqueue.admin.pages import dead_letters
from groupqueue.exceptions import GroupQueueError
from tests.admin.conftest import SignIn, admin_url, control_url, get_page
from tests.admin.html_parser import Page
from tests.admin.page_helpers import run_jobs
from tests.configuration import configure_queue
from tests.management.conftest import run_cli
from tests.management.sharded_queue import GROUPS, SHARDS, ShardedQueue

COUNT = 330
EXPORT = {"format": "jsonl"}


@pytest.fixture
def sharded(
    default_client: redis.Redis, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> ShardedQueue:
    """A queue with more than a page of dead letters on each shard. Their payloads are "N-0"."""
    monkeypatch.setattr("groupqueue.core.inspection.dead_letter_reader.DEAD_LETTERS_PER_CALL", 100)
    sharded = ShardedQueue(default_client, settings)
    for number in range(1, COUNT + 1):
        sharded.dead_letter(number % SHARDS, f"{number}-0", error="KeyError: 'secret'")
    return sharded


def parse(text: str | bytes) -> list[dict[str, Any]]:
    return list(map(json.loads, text.splitlines()))


def get_checkboxes(page: Page) -> list[str]:
    return [tag["value"] or "" for _, tag in page.tags if tag.get("name") == "selected"]


@pytest.mark.parametrize("action", ["redrive", "drop"])
def test_only_selected_dead_letters_are_changed(
    sharded: ShardedQueue, manager: Client, calls_made: list[str], action: str
) -> None:
    selected = get_checkboxes(get_page(manager, admin_url("dead"), cursor="231-0@0"))[::3]
    selected += get_checkboxes(get_page(manager, admin_url("dead")))[1:2]
    calls_made.clear()

    page = Page(manager.get(admin_url("dead"), {"action": action, "selected": selected}))

    assert len(calls_made) <= 10
    assert len(page.tables["dead"]) == 10
    assert not sharded.queue.jobs()
    [form] = page.controls()
    manager.post(form.action, form.fields | {"why": "Duplicates"})
    run_jobs()
    total, letters = sharded.queue.dead_letters(limit=COUNT)
    assert total == COUNT - 10
    assert {letter.entry for letter in letters}.isdisjoint(selected)
    assert sum(sharded.queue.peek(group).depth for group in GROUPS) == 10 * (action == "redrive")
    assert (action, "Duplicates") in {
        (item.action, item.reason) for item in sharded.queue.audit_log()
    }


def test_pages_say_which_dead_letters_an_action_affects(
    sharded: ShardedQueue, manager: Client
) -> None:
    listing = get_page(manager, admin_url("dead"))
    selection = get_page(manager, admin_url("dead"), action="drop", selected="3-0@0")

    assert f"Matching dead letters: {COUNT}." in listing.html
    assert "all matching" in listing.html
    assert "all matching" not in selection.html


def test_invalid_selections_offer_no_action(
    sharded: ShardedQueue, manager: Client, sign_in: SignIn
) -> None:
    too_many = [f"{number}-0@0" for number in range(51)]
    for selected in ([], ["nonsense"], ["2-0@0"], ["3-0@9"], ["9" * 5000 + "-0@0"], too_many):
        page = Page(manager.get(admin_url("dead"), {"action": "drop", "selected": selected}))
        assert not page.controls()
    page = get_page(sign_in("act_on_groups"), admin_url("dead"), action="drop", selected="3-0@0")
    assert (page.controls(), get_checkboxes(page)) == ([], [])


def test_admin_and_command_export_the_same_lines(
    sharded: ShardedQueue, admin_client: Client
) -> None:
    result = run_cli("dead", "--payloads")
    records = parse(result.stdout)

    assert [item["message"]["payload"] for item in records] == [
        f"{number}-0" for number in range(COUNT, 0, -1)
    ]
    assert admin_client.get(admin_url("dead"), EXPORT).getvalue().decode() == result.stdout
    assert parse(run_cli("dead", "--payloads", "--limit", 2).stdout) == records[:2]
    listed = run_cli("dead", "--json").document["letters"]
    assert [item["entry"] for item in listed] == [item["entry"] for item in records[:20]]
    assert "payload" not in listed[0]["message"]

    page = get_page(admin_client, admin_url("dead"), group=GROUPS[1])
    [url] = (tag["href"] for _, tag in page.tags if "jsonl" in (tag.get("href") or ""))
    expected = [item for item in records if item["group"] == GROUPS[1]]
    assert parse(admin_client.get(url).getvalue()) == expected
    assert parse(run_cli("dead", "--payloads", "--group", GROUPS[1]).stdout) == expected


def test_export_is_redacted(
    sharded: ShardedQueue, admin_client: Client, viewer: Client, settings: Any
) -> None:
    configure_queue(settings, SHOW_PAYLOADS=lambda *_: "…", SHOW_ERRORS=False)

    trusted, untrusted = (
        parse(client.get(admin_url("dead"), EXPORT).getvalue())[0]
        for client in (admin_client, viewer)
    )

    assert (trusted["message"]["payload"], trusted["is_redacted"]) == ("…", True)
    assert trusted["error"] == "KeyError: (hidden)"
    assert {"payload", "headers"}.isdisjoint(untrusted["message"])
    assert viewer.get(admin_url("dead"), EXPORT | {"error": "secret"}).status_code == 403
    [record] = parse(run_cli("dead", "--payloads", "--limit", 1).stdout)
    assert record["message"] == trusted["message"]


def test_export_is_streamed_under_wsgi_and_asgi(
    sharded: ShardedQueue,
    admin_client: Client,
    admin_user: User,
    calls_made: list[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(downloads, "CHUNK_SIZE", 1000)
    calls_made.clear()
    wsgi = [len(calls_made) for _ in admin_client.get(admin_url("dead"), EXPORT)]

    async def download() -> list[int]:
        client = AsyncClient()
        await client.aforce_login(admin_user)
        return [len(calls_made) async for _ in await client.get(admin_url("dead"), EXPORT)]

    calls_made.clear()
    assert async_to_sync(download)() == wsgi
    assert wsgi[0] < wsgi[len(wsgi) * 99 // 100]


@pytest.mark.parametrize("fault", ["error", "resharding"])
def test_failure_during_an_export_is_visible(
    sharded: ShardedQueue, admin_client: Client, fault: str
) -> None:
    chunks: Iterator[bytes] = iter(admin_client.get(admin_url("dead"), EXPORT))
    if fault == "error":
        sharded.client.set(sharded.key(1, "dead"), "wrong type")
    else:
        sharded.set_layout("2 3 2 moving")

    received: list[bytes] = []
    with pytest.raises(GroupQueueError):
        received.extend(chunks)

    *records, last = parse(b"".join(received))
    assert last["export_failed"]
    assert last["exported"] == len(records) > 0
    result = run_cli("dead", "--payloads")
    assert result.code == 3
    assert ("export_failed" in result.stdout) == (fault == "resharding")


def test_export_that_cannot_start_returns_to_the_page(
    sharded: ShardedQueue, admin_client: Client
) -> None:
    response = admin_client.get(admin_url("dead"), EXPORT | {"since": "never"}, follow=True)

    assert "The download failed" in response.content.decode()


def test_selection_can_include_distant_entries(sharded: ShardedQueue, manager: Client) -> None:
    selected = ["330-0@0", "329-0@2", "328-0@1", "31-0@1", "3-0@0"]

    page = Page(manager.get(admin_url("dead"), {"action": "drop", "selected": selected}))

    [form] = page.controls()
    assert dict(parse_qsl(form.fields["wanted"]))["entry"].split(",") == selected


def test_corrupt_message_is_not_shown_as_null(sharded: ShardedQueue, admin_client: Client) -> None:
    sharded.dead_letter(0, "400-0", element=b"\xff")

    assert get_page(admin_client, admin_url("dead")).tables["dead"][0]["Call"].text == "unreadable"
    assert (
        "corrupt" in get_page(admin_client, admin_url("letter"), entry="400-0@0").texts["payload"]
    )


def read_all_pages(client: Client, **params: str) -> list[list[str]]:
    """Follow the list's links to its end, and return the entries on each page."""
    page, pages = get_page(client, admin_url("dead"), **params), []
    while True:
        pages.append(get_checkboxes(page))
        links = (tag.get("href") or "" for _, tag in page.tags)
        cursor = f"cursor={params.get('cursor')}"
        links = [
            link for link in links if "cursor=" in link and cursor not in link.replace("%40", "@")
        ]
        if not links:
            return pages
        params = dict(parse_qsl(links[0].partition("?")[2]))
        page = get_page(client, admin_url("dead"), **params)


@pytest.mark.parametrize("until", ["", "9999-12-31", "2100-01-01"])
def test_filter_continues_to_the_oldest_dead_letter(
    default_client: redis.Redis,
    settings: Any,
    manager: Client,
    monkeypatch: pytest.MonkeyPatch,
    until: str,
) -> None:
    sharded, expected = ShardedQueue(default_client, settings), []
    for number in range(1, 121):
        for shard in range(SHARDS):  # The shards have the same entry ids.
            sharded.dead_letter(shard, f"7-{number}", reason="rare" if number <= 10 else "common")
            expected += [f"7-{number}@{shard}"] * (number <= 10)
    monkeypatch.setattr(dead_letters, "MAX_SCANNED", 200)

    pages = read_all_pages(manager, reason="rare", until=until)

    assert pages == [[], expected[:4:-1], expected[4::-1]]


def test_dates_at_the_ends_of_the_calendar_are_accepted(
    sharded: ShardedQueue, admin_client: Client, settings: Any
) -> None:
    message_id = publish("note", 1, group="later", delay=60, on_commit=False)
    for zone, day in itertools.product(
        ("Pacific/Kiritimati", "Pacific/Pago_Pago"), ("0001-01-01", "9999-12-30", "9999-12-31")
    ):
        settings.TIME_ZONE = zone
        for name in ("since", "until"):
            wanted = {name: day, "group": "none"}
            get_page(admin_client, admin_url("dead"), **wanted, cursor="2-0@2")
            for cutoff in (f"{day}T23:59", f"{day}T23:59-12:00", f"{day}T00:00+14:00"):
                form = {"queue": "default", "wanted": urlencode(wanted | {"before": cutoff})}
                assert admin_client.post(control_url("drop"), form).status_code == 302
        for time in ("00:00", "23:59"):
            form = {"queue": "default", "id": message_id, "eta": f"{day}T{time}"}
            assert admin_client.post(control_url("reschedule"), form).status_code == 302
            assert run_cli("reschedule", message_id, "--eta", form["eta"]).code in (0, 2)
            assert run_cli("dead", "--since", form["eta"], "--until", form["eta"]).code == 0
            assert run_cli("resume", "--since", form["eta"], "--yes").code == 1
        get_page(admin_client, admin_url("message"), id=message_id, group="later")
    for name in ("scheduled", "jobs"):
        get_page(admin_client, admin_url(name))
