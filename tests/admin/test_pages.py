"""What do the other pages tell of groups, messages and dead letters, and to whom?"""

from __future__ import annotations

import datetime
from typing import Any

import pytest
from django.test import Client

from groupqueue import Delivery, handler, handlers, publish
from groupqueue.admin.pages import search
from groupqueue.core.calls import Settlement
from groupqueue.core.inspection.details import LetterFilter
from groupqueue.core.operations.bulk_jobs import BulkJob
from groupqueue.core.operations.halted_groups import HaltFilter
from groupqueue.queues import get_queue
from groupqueue.transport.redis import RedisTransport
from tests.admin.conftest import Configure, SignIn, admin_url, get_page
from tests.servers import Server

pytestmark = pytest.mark.django_db

HOSTILE = "a/b?c=<script>&\n\u202e"


@pytest.fixture
def halted(shard: RedisTransport) -> str:
    """A group with three messages whose first one was given up."""
    for number in range(3):
        publish("orders.paid", {"n": number, "card": "4111"}, group=HOSTILE, on_commit=False)
    lease = shard.claim("worker-1", visibility=300)
    assert lease is not None
    details = "Traceback:\n  line 17\nValueError: no rate\x1b[0m"
    halt = Settlement.halt(lease, "max_attempts", "ValueError: no rate")
    shard.settle(halt.with_details("orders.paid", details))
    return HOSTILE


def test_a_group_has_a_page_that_says_why_it_stands_still(
    admin_client: Client, halted: str
) -> None:
    link = next(
        given["href"] or ""
        for tag, given in get_page(admin_client, admin_url("now")).tags
        if tag == "a" and "group=" in (given.get("href") or "")
    )

    page = get_page(admin_client, link)

    notices = page.html.partition('class="buttons')[0]
    assert "its head was given up (max_attempts)" in notices
    assert "ValueError: no rate" in notices
    assert '"card": "4111"' in page.texts["payload"]
    assert "line 17\nValueError: no rate\\x1b[0m" in page.texts["traceback"]
    assert [row["Topic"].text for row in page.tables["messages"]] == ["orders.paid"] * 3
    assert "<script>" not in page.html


def test_a_group_is_handed_on_as_json(sign_in: SignIn, halted: str) -> None:
    def told(*permissions: str) -> dict[str, Any]:
        asked = {"group": halted, "format": "json"}
        answer: dict[str, Any] = sign_in(*permissions).get(admin_url("group"), asked).json()
        return answer

    facts = told("view_groupqueue", "see_payloads")
    assert (facts["group"], facts["state"], facts["depth"]) == (halted, "halted", 3)
    assert facts["messages"][0]["payload"] == {"n": 0, "card": "4111"}
    assert "payload" not in told("view_groupqueue")["messages"][0]


def test_errors_are_counted_and_have_their_groups_resumed(
    manager: Client, halted: str, shard: RedisTransport
) -> None:
    page = get_page(manager, admin_url("errors"))
    [row] = page.tables["errors"]
    assert (row["Error"].text, row["Halted"].text) == ("ValueError: no rate", "1")
    [resume] = page.controls()

    for speed, answer in [("fast", "is no number"), ("-1", "must be"), ("10", "Workers begin")]:
        said = resume.fields | {"per_second": speed, "why": "mended"}
        assert answer in manager.post(resume.action, said, follow=True).content.decode()

    [job] = get_queue().jobs()
    assert job.asked == BulkJob(
        kind="resume",
        wanted=HaltFilter(topic="orders.paid", error_kind="ValueError: no rate"),
        per_second=10,
        who="operator-0",
        why="mended",
    )
    jobs = get_page(manager, admin_url("jobs"))
    what = "Resume halted groups: topic orders.paid, error ValueError: no rate"
    assert jobs.tables["jobs"][0]["Job"].text == what
    [noted] = get_queue().actions()
    assert what in noted.detail
    [stop] = jobs.controls()
    manager.post(stop.action, stop.fields)
    assert get_queue().jobs()[0].state == "stopped"


def test_what_a_search_finds_leads_to_its_page(admin_client: Client, halted: str) -> None:
    [head, *_] = get_queue().peek(halted).messages

    assert get_page(admin_client, admin_url("find"), text="A/B").groups("groups-default")
    [row] = get_page(admin_client, admin_url("find"), text=head.id[:20]).tables["messages-default"][
        :1
    ]
    assert (row["Message"].text, row["Where"].text) == (head.id, "the next one of its group")
    assert (
        "never published, or all handled"
        in get_page(admin_client, admin_url("find"), text="x").html
    )
    assert "Search for a part" in get_page(admin_client, admin_url("find"), text=" ").html


def test_a_search_that_ends_early_does_not_say_that_there_is_nothing(
    viewer: Client, halted: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    last = get_queue().peek(halted).messages[-1].id
    assert get_page(viewer, admin_url("find"), text=last).tables["messages-default"]

    monkeypatch.setattr(search, "MOST_CALLS", 2)
    page = get_page(viewer, admin_url("find"), text=last)

    assert "not all was looked at" in page.html
    assert "never published" not in page.html


def test_an_address_that_asks_for_nonsense_does_not_blame_redis(
    viewer: Client, shard: RedisTransport
) -> None:
    for page, asked in [("groups", {"cursor": "zzz"}), ("group", {"group": "x" * 600})]:
        assert "Workers wait for the server" not in get_page(viewer, admin_url(page), **asked).html


def test_payloads_are_for_those_who_may_see_them(
    sign_in: SignIn, configure: Configure, default_server: Server, halted: str
) -> None:
    def shown(*permissions: str) -> str:
        return get_page(sign_in(*permissions), admin_url("group"), group=halted).texts["payload"]

    assert "4111" in shown("view_groupqueue", "see_payloads")
    assert "4111" not in shown("manage_groupqueue")
    for show, expected in [
        (False, "hidden"),
        (lambda topic, payload: [topic, payload["n"]], '"orders.paid",\n  0'),
        (lambda topic, payload: payload["none"], "hidden"),
    ]:
        configure({"default": {"CONNECTION": default_server.url, "SHOW_PAYLOADS": show}})
        assert expected in shown("view_groupqueue", "see_payloads")


def test_dead_letters_are_filtered_and_opened(admin_client: Client, shard: RedisTransport) -> None:
    for number, topic in enumerate(("mail", "mail", "stock")):
        publish(topic, {"n": number}, group=f"g-{number}", on_commit=False)
        lease = shard.claim("worker-1", visibility=300)
        assert lease is not None
        shard.settle(Settlement.dead(lease, "rejected", f"OSError: mailbox {number} is full"))
    today = datetime.datetime.now(datetime.UTC).date().isoformat()

    def groups(**asked: str) -> list[str]:
        return get_page(admin_client, admin_url("dead"), **asked).groups("dead")

    assert groups() == ["g-2", "g-1", "g-0"]
    assert groups(topic=" mail ", since=today, until=today) == ["g-1", "g-0"]
    assert groups(error="mailbox 1") == ["g-1"]
    assert groups(until="2026-01-31") == groups(topic="Mail") == []
    for nonsense in ("31.1.2026", "2026-02-31"):
        assert "is no day" in get_page(admin_client, admin_url("dead"), since=nonsense).html
    [letter] = get_queue().dead_letters(limit=1).letters
    page = get_page(admin_client, admin_url("letter"), entry=letter.entry)
    assert "OSError: mailbox 2 is full" in page.html
    assert '"n": 2' in page.texts["payload"]
    put_back, _ = page.controls()
    admin_client.post(put_back.action, put_back.fields)
    [job] = get_queue().jobs()
    assert job.asked is not None
    assert job.asked.wanted == LetterFilter(entries=(letter.entry,))
    _, drop = get_page(admin_client, admin_url("dead"), topic="stock").controls()
    admin_client.post(drop.action, drop.fields)
    [*_, job] = get_queue().jobs()
    assert job.asked is not None
    # What dies after the page was read is not meant.
    until = letter.died_at + datetime.timedelta(milliseconds=1)
    assert job.asked.wanted == LetterFilter(topic="stock", until=until)
    for entry, status in [("1-1", 200), ("nonsense", 404), ("", 404)]:
        assert admin_client.get(admin_url("letter"), {"entry": entry}).status_code == status


def test_scheduled_messages_are_listed_page_by_page(
    admin_client: Client, shard: RedisTransport
) -> None:
    for number in range(51):
        publish("later", None, group=f"g-{number}", delay=3600 + number, on_commit=False)

    first = get_page(admin_client, admin_url("scheduled"))
    rest = get_page(admin_client, admin_url("scheduled"), start="50")

    assert len(first.tables["scheduled"]) == 50
    assert [row["Group"].text for row in rest.tables["scheduled"]] == ["g-50"]
    assert any("start=50" in (given.get("href") or "") for _, given in first.tags)


def test_periodic_messages_are_listed_and_published_by_those_who_may_act(
    sign_in: SignIn, shard: RedisTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(handlers, "_handlers", {})

    @handler("reports.daily", every="1d", group="reports")
    def report(delivery: Delivery) -> None: ...

    looking, acting = sign_in("view_groupqueue"), sign_in("act_on_groups")

    assert get_page(looking, admin_url("periodic")).controls() == []
    page = get_page(acting, admin_url("periodic"))
    [row] = page.tables["periodic"]
    assert (row["Topic"].text, row["Schedule"].text) == ("reports.daily", "every 1d")
    [run] = page.controls()
    answer = acting.post(run.action, run.fields, follow=True).content.decode()

    [message] = get_queue().peek("reports").messages
    assert f"Published message {message.id} of reports.daily." in answer
