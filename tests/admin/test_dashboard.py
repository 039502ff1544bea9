"""Tests for the dashboard, overview and workers pages."""

from __future__ import annotations

import dataclasses
import re
from typing import get_args

import pytest
import redis
from django.test import Client

from groupqueue import publish
from groupqueue.admin.group_tables import state_cell
from groupqueue.admin.pages.group_list import GROUPS_PER_PAGE
from groupqueue.admin.pages.queue_dashboard import counter_rows
from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.display_names import to_label
from groupqueue.core.identifiers import new_id
from groupqueue.core.inspection.snapshot import GroupState
from groupqueue.core.messages import Envelope, EnvelopeOptions
from groupqueue.core.topic_statistics import TopicStats
from groupqueue.queues import get_queue
from groupqueue.transport import connections
from groupqueue.transport.redis import RedisTransport, raw_envelope
from support.servers import Server
from tests.admin.conftest import Configure, admin_url, get_groups, get_page, publish_and_claim
from tests.transport import lua_files

pytestmark = pytest.mark.django_db

HOSTILE = "<script>alert('x')</script>\"&\x00\n\u202e"
HOSTILE_ESCAPED = "<script>alert('x')</script>\"&\\x00\\n\\u202e"


def test_counts_are_shown_for_each_tier(
    viewer: Client, busy_shard: RedisTransport, page_url: str
) -> None:
    page = get_page(viewer, page_url)

    rows = [[cell.text for cell in row.values()][:-1] for row in page.tables["tiers"]]
    assert list(page.totals["tiers"])[:-1] == [
        "Tier",
        "Ready",
        "Running",
        "Postponed",
        "Halted or paused",
        "Messages",
    ]
    assert [" ".join(row) for row in rows] == [
        "4 1 1 0 1 6", "3 0 0 0 0 0", "2 0 0 1 0 2", "1 0 0 0 0 0", "0 1 0 0 1 5",
    ]  # fmt: skip
    assert " ".join([cell.text for cell in page.totals["tiers"].values()][:-1]) == "All 2 1 1 2 13"


def test_longest_wait_tooltip_shows_exact_value(
    viewer: Client, busy_shard: RedisTransport, default_client: redis.Redis, page_url: str
) -> None:
    default_client.zincrby(f"{busy_shard.prefix}:ready:0", -3_605_000, "due-2")

    page = get_page(viewer, page_url)

    lowest = page.tables["tiers"][-1]["Wait for a worker"]
    assert lowest.text == "1 h 0 min"
    assert lowest.title.startswith("3,6")
    assert lowest.title.endswith(" s")
    assert page.totals["tiers"]["Wait for a worker"].text == "1 h 0 min"
    page = get_groups(viewer, "waiting")
    assert page.groups("waiting") == ["due-2", "due-1"]
    assert page.tables["waiting"][0]["Wait time"].text == "1 h 0 min"
    assert page.tables["waiting"][0]["Messages"].text == "4"


def test_leased_group_row_shows_worker_token_and_lease_expiry(
    viewer: Client, busy_shard: RedisTransport, default_client: redis.Redis
) -> None:
    token = default_client.get(f"{busy_shard.prefix}:lock:leased-1")

    (row,) = get_groups(viewer, "leased").tables["leased"]

    assert row["Group"].text == "leased-1"
    assert row["State"].text == "running"
    assert row["Worker"].text == "worker-1"
    assert row["Token"].text == token.decode()
    assert row["Lease expires in"].text.startswith(("4 min", "5 min 0 s"))


def test_halted_and_paused_group_rows_show_state_and_reason(
    viewer: Client, busy_shard: RedisTransport
) -> None:
    page = get_groups(viewer, "held")

    rows = {row["Group"].text: row for row in page.tables["held"]}
    assert rows.keys() == {"halted-1", "paused-1"}
    halted = rows["halted-1"]
    assert halted["State"].text == "halted"
    assert halted["Reason"] == ("no attempts left", "max_attempts")
    assert halted["Last error"].text == "ValueError: no such day"
    assert halted["Messages"].text == "3"
    assert halted["Blocked for"].title.startswith("20")
    assert rows["paused-1"]["State"].text == "paused"
    assert rows["paused-1"]["Reason"].text == "by alice"


def test_parked_group_row_shows_due_time_and_last_error(
    viewer: Client, busy_shard: RedisTransport
) -> None:
    (row,) = get_groups(viewer, "parked").tables["parked"]

    assert row["Group"].text == "parked-1"
    assert row["State"].text == "retrying"
    assert row["Continues in"].text.startswith(("4 min", "5 min 0 s"))
    assert row["Last error"].text == "TimeoutError: the bank did not answer"


def test_group_paused_while_leased_shows_both_states_and_resume_button(
    manager: Client, shard: RedisTransport
) -> None:
    publish_and_claim(shard, "order-17", 1, messages=2)
    get_queue().pause("order-17")

    page = get_groups(manager, "leased")

    assert page.tables["leased"][0]["State"].text == "running, pause pending"
    # A message can't be skipped while it is leased.
    assert {form.name() for form in page.actions()} == {"resume"}


def test_rate_limited_and_scheduled_groups_are_labelled_in_parked_table(
    viewer: Client, shard: RedisTransport
) -> None:
    get_queue().set_rate("1/h", "limited")
    for _ in range(2):
        shard.publish("limited", b"")
    lease = shard.claim("worker-1", visibility=300)
    assert lease is not None
    shard.ack(lease)
    assert shard.claim("worker-1", visibility=300) is None
    publish("note", 1, group="held", delay=7200, hold=True, on_commit=False)

    first, second = get_groups(viewer, "parked").tables["parked"]

    assert (first["Group"].text, first["State"].text) == ("limited", "rate-limited, rate 1/h")
    assert first["Continues in"].text.startswith(("59 min", "1 h 0 min"))
    assert (second["Group"].text, second["State"].text) == ("held", "scheduled")


def test_every_state_has_a_label(shard: RedisTransport) -> None:
    shard.publish("order-17", b"")
    [view] = get_queue().snapshot().waiting
    labels = {"due": "ready", "leased": "running", "parked": "postponed", "unhandled": "no handler"}

    for state in get_args(GroupState):
        cell = state_cell(dataclasses.replace(view, state=state))
        assert (cell.text, cell.badge) == (labels.get(state, state), f"badge {state}")


def test_stopped_queue_shows_notice(
    viewer: Client, shard: RedisTransport, page_url: str, live_url: str
) -> None:
    shard.publish("order-17", b"")
    assert "has been stopped" not in get_page(viewer, page_url).html
    get_queue().stop(f"moving {HOSTILE}")

    for url in (page_url, live_url):
        page = get_page(viewer, url)

        assert "The queue has been stopped since 20" in page.html
        assert "moving &lt;script&gt;" in page.html
        assert "<script>alert" not in page.html


def test_rate_limited_queue_shows_notice(
    viewer: Client, shard: RedisTransport, page_url: str
) -> None:
    assert "rate limit to" not in get_page(viewer, page_url).html

    get_queue().set_rate("100/s")

    assert "rate limit to 100/s" in get_page(viewer, page_url).html


def test_configured_rates_are_shown(
    viewer: Client, configure: Configure, default_server: Server, shard: RedisTransport
) -> None:
    rates = {"queue": "5/s", "group": "10/m"}
    configure({"default": {"CONNECTION": default_server.url, "RATE": rates}})

    assert get_page(viewer, admin_url("now")).counters["Rate"] == "5/s"
    assert get_page(viewer, admin_url("group"), group=" ").counters["Rate"] == "10/m"


def test_idle_queue_with_a_backlog_is_shown_as_not_draining(
    viewer: Client, shard: RedisTransport, default_client: redis.Redis, page_url: str
) -> None:
    shard.publish("order-17", b"")
    # Simulate an old message by deleting the per-minute statistics.
    default_client.delete(*default_client.keys("*:stats:*"))

    assert get_page(viewer, page_url).counters["Time to drain"] == "not draining"


def test_worker_list_flags_stale_heartbeat(
    viewer: Client, shard: RedisTransport, default_client: redis.Redis
) -> None:
    fields: dict[str, str | int] = {
        "host": "web-1",
        "pid": 4711,
        "name": "mail",
        "queues": "default,invoices",
        "concurrency": 16,
        "state": "working",
        "processed": 12_345,
        "failed": 3,
    }
    for worker in ("web-1:a", "web-1:b"):
        shard.perform(calls.worker.heartbeat(shard.prefix, worker, fields, retention_ms=600_000))
    default_client.zincrby(f"{shard.prefix}:workers", -60_000, "web-1:b")

    rows = {
        row["Worker"].text: row for row in get_page(viewer, admin_url("workers")).tables["workers"]
    }

    alive = {column: cell.text for column, cell in rows["web-1:a"].items()}
    assert alive["Host"] == "web-1"
    assert alive["Process"] == "4711"
    assert alive["Queues"] == "default,invoices"
    assert alive["Concurrency"] == "16"
    assert alive["State"] == "working"
    assert alive["Processed"] == "12,345"
    assert alive["Failed"] == "3"
    assert alive["Last heartbeat"].endswith("ago")
    assert rows["web-1:b"]["State"].text == "unresponsive"
    assert rows["web-1:b"]["Last heartbeat"].text.startswith("1 min")


def test_worker_with_missing_fields_is_listed(viewer: Client, shard: RedisTransport) -> None:
    shard.perform(
        calls.worker.heartbeat(shard.prefix, "w", {"processed": "many"}, retention_ms=60_000)
    )

    (row,) = get_page(viewer, admin_url("workers")).tables["workers"]

    assert row["Processed"].text == "many"
    assert row["Host"].text == row["Failed"].text == "—"


@pytest.mark.usefixtures("shard")
def test_every_counter_has_a_unique_label() -> None:
    names = lua_files.counters()
    snapshot = dataclasses.replace(get_queue().snapshot(), counters=dict.fromkeys(sorted(names), 1))

    labels = [label for label, _ in counter_rows(snapshot)]

    assert len(names) > 10
    assert len(set(labels)) == len(labels) == len(names)
    assert not names & set(labels)
    # Unknown counters, such as those from a newer release, fall back to their names.
    unknown = dataclasses.replace(snapshot, counters={"juggled": 1})
    assert [label for label, _ in counter_rows(unknown)] == ["juggled"]


def test_counters_are_shown(viewer: Client, busy_shard: RedisTransport, page_url: str) -> None:
    counters = get_page(viewer, page_url).counters

    assert counters.items() >= {
        "Published": "13", "Delivered": "3", "Retried": "1", "Halted": "1", "Messages": "13",
    }.items()  # fmt: skip


def test_empty_queue_shows_placeholders(
    viewer: Client, shard: RedisTransport, page_url: str
) -> None:
    page = get_page(viewer, page_url)

    for section in ("waiting", "leased", "held", "parked"):
        assert "No groups" in get_groups(viewer, section).texts[section]
    assert "run_group_workers" in get_page(viewer, admin_url("workers")).texts["workers"]
    assert "Nothing has been published yet." in page.texts["counters"]
    assert page.totals["tiers"]["Wait for a worker"].text == "—"


def test_untrusted_text_is_escaped(manager: Client, shard: RedisTransport) -> None:
    lease = publish_and_claim(shard, HOSTILE, 1, messages=2)
    shard.settle(Settlement.halt(lease, "<i>reason</i>", f"<b>{HOSTILE}</b>"))

    page = get_groups(manager, "held")

    (row,) = page.tables["held"]
    assert row["Group"].text == row["Group"].title == HOSTILE_ESCAPED
    assert row["Reason"].text == "<i>reason</i>"
    assert "<script>alert('x')</script>" in row["Last error"].text
    assert page.inline == []
    for raw in ("<script>alert", "<i>", "<b>", "\x00", "\u202e"):
        assert raw not in page.html


def test_worker_fields_are_escaped(viewer: Client, shard: RedisTransport) -> None:
    fields: dict[str, str | int] = {"host": HOSTILE, "state": "<b>", "processed": "<i>"}
    shard.perform(calls.worker.heartbeat(shard.prefix, HOSTILE, fields, retention_ms=60_000))

    page = get_page(viewer, admin_url("workers"))

    assert page.tables["workers"][0]["Worker"].title == HOSTILE_ESCAPED
    assert "<script>alert" not in page.html
    assert "<b>" not in page.html


def test_long_text_is_truncated_with_tooltip(viewer: Client, shard: RedisTransport) -> None:
    lease = publish_and_claim(shard, "g" * 512, 0, messages=1)
    shard.settle(Settlement.halt(lease, "max_attempts", "e" * 900))

    (row,) = get_groups(viewer, "held").tables["held"]

    assert row["Group"].text.endswith("…")
    assert len(row["Group"].text) < 60
    assert row["Group"].title == "g" * 512
    assert row["Last error"].text.endswith("…")
    assert row["Last error"].title == "e" * 900


def test_truncated_list_shows_total(viewer: Client, shard: RedisTransport) -> None:
    shard.publish_envelopes(
        [raw_envelope(f"order-{number}", b"", 0) for number in range(GROUPS_PER_PAGE + 5)]
    )

    page = get_groups(viewer, "waiting")

    assert len(page.tables["waiting"]) == GROUPS_PER_PAGE
    assert f"{GROUPS_PER_PAGE} of {GROUPS_PER_PAGE + 5}" in page.texts["waiting"]


def test_approximate_lease_count_is_flagged(
    viewer: Client, busy_shard: RedisTransport, page_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert "too many leases" not in get_page(viewer, page_url).texts["tiers"]

    monkeypatch.setattr("groupqueue.core.inspection.snapshot.MAX_LEASES_COUNTED", 1)

    assert "too many leases" in get_page(viewer, page_url).texts["tiers"]


def test_tasks_are_counted_once(viewer: Client, shard: RedisTransport, page_url: str) -> None:
    def report(name: str, handled: int) -> dict[str, str]:
        work = [(to_label("tasks", name), TopicStats({"handled": handled, 40: handled}))]
        shard.perform(calls.worker.report_metrics(shard.prefix, work))
        rows = get_page(viewer, page_url).tables["topics"]
        return {row["Task or topic"].text: row["Succeeded"].text for row in rows}

    assert report("shop.mail", 5) == {"shop.mail": "5"}
    # A task whose name can't be read is counted under its topic.
    assert report("tasks", 2) == {"shop.mail": "5", "tasks": "2"}


def test_tabs_show_counts(viewer: Client, busy_shard: RedisTransport) -> None:
    publish("note", 1, group="later", delay=600, on_commit=False)
    busy_shard.settle(Settlement.dead(busy_shard.claim("worker-1", visibility=300), "rejected"))

    html = get_page(viewer, admin_url("jobs"), part="live").html

    counts = dict(re.findall(r'>([\w ]+) <span class="count">(\d+)<', html))
    assert counts == {"Errors": "2", "Groups": "5", "Dead letters": "1", "Scheduled": "1"}


@pytest.mark.failure_mode(row=30)
def test_number_of_redis_calls_is_independent_of_group_count(
    viewer: Client, shard: RedisTransport, page_url: str, calls_made: list[str]
) -> None:
    for thousand in range(100):
        shard.publish_envelopes(
            [raw_envelope(f"g-{thousand}-{number}", b"", thousand % 5) for number in range(1000)]
        )
    calls_made.clear()

    page = get_page(viewer, page_url)

    assert calls_made == ["inspect", "trend", "trend", "sample", "sample", "trend", "late"]
    assert page.totals["tiers"]["Ready"].text == "100,000"


# Several queues -----------------------------------------------------------------------


def test_dashboard_reads_only_the_selected_queue(
    viewer: Client, two_queues: None, page_url: str, calls_made: list[str]
) -> None:
    connections.get_transport("invoices").publish("invoice-9", b"")
    calls_made.clear()

    page = get_page(viewer, page_url, queue="invoices")

    assert calls_made == ["inspect", "trend", "trend", "sample", "sample", "trend", "late"]
    assert page.counters["Messages"] == "1"
    tabs = [
        (attributes["href"], attributes.get("aria-current"))
        for tag, attributes in page.tags
        if tag == "a" and "?queue=" in (attributes.get("href") or "")
    ]
    assert tabs[1:3] == [
        (f"{page_url}?queue=default", None),
        (f"{page_url}?queue=invoices", "page"),
    ]
    links = set(tabs) - set(tabs[:3])  # The phone menu repeats the queue tabs.
    assert {href.partition("queue=")[2].partition("&")[0] for href, _ in links} == {"invoices"}


def test_groups_page_lists_each_started_message_of_a_concurrent_group(
    manager: Client, shard: RedisTransport
) -> None:
    options = EnvelopeOptions(width=3)
    ids = [new_id() for _ in range(3)]
    shard.publish_envelopes([Envelope(message_id, "wide", 0, b"", options) for message_id in ids])
    for number in range(2):
        lease = shard.claim("worker-1", visibility=300)
        assert lease is not None
        if number == 0:
            shard.settle(Settlement.halt(lease, "max_attempts", "boom"))

    waiting, leased, page = (get_groups(manager, name) for name in ("waiting", "leased", "held"))

    assert [row["Group"].text for row in waiting.tables["waiting"]] == ["wide (1 of 3 in flight)"]
    assert [row["Group"].text for row in leased.tables["leased"]] == [f"wide {ids[1]}"]
    assert [row["Group"].text for row in page.tables["held"]] == [f"wide {ids[0]}"]
    assert page.groups("held") == leased.groups("leased") == ["wide"]
    skip = page.action("skip", "wide")
    manager.post(skip.action, skip.fields)
    assert get_groups(manager, "held").groups("held") == []
    assert get_queue().dead_letters().letters[0].message.id == ids[0]


def test_page_of_concurrent_group_shows_the_halted_message(
    admin_client: Client, shard: RedisTransport
) -> None:
    ids = [
        publish("note", f"payload-{number}", group="wide", width=2, on_commit=False)
        for number in range(3)
    ]
    _running, failing = (shard.claim("worker-1", visibility=300) for _ in range(2))
    assert failing is not None
    shard.settle(Settlement.halt(failing, "max_attempts", "boom").with_details("note", "line 7"))

    page = get_page(admin_client, admin_url("group"), group="wide")

    assert [(step.status, step.error) for step in page.steps if step.actions] == [
        ("halted", "boom")
    ]
    assert sorted(step.status for step in page.steps) == ["halted", "running", "waiting"]
    assert "line 7" in page.texts["traceback"]
    assert "payload-1" in page.texts["payload"]
    skip = page.action("skip", "wide")
    admin_client.post(skip.action, skip.fields)
    assert [letter.message.id for letter in get_queue().dead_letters().letters] == [ids[1]]


@pytest.mark.long
def test_overview_lists_all_queues(viewer: Client, two_queues: None, page_url: str) -> None:
    connections.get_transport("default").publish("order-17", b"")

    rows = {row["Queue"].text: row for row in get_page(viewer, page_url).tables["queues"]}

    assert {name: row["Messages"].text for name, row in rows.items()} == {
        "default": "1",
        "invoices": "0",
    }
    get_queue("invoices").stop("a refund")
    assert re.search(r"invoices\s+The queue has been", get_page(viewer, page_url).texts["problems"])
    # The overview has no page tabs, because no queue is selected.
    assert 'class="tabs pages"' not in get_page(viewer, page_url).html
    assert 'class="tabs pages"' in get_page(viewer, page_url, queue="default").html


def test_unknown_queue_returns_404(
    viewer: Client, shard: RedisTransport, page_url: str, live_url: str
) -> None:
    assert viewer.get(page_url, {"queue": "<nope>"}).status_code == 404
    assert viewer.get(f"{live_url}&queue=<nope>").status_code == 404
