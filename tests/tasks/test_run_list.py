"""Tests for the list of runs: the Runs page, its uses on other pages, and `group_queues runs`."""

from __future__ import annotations

import datetime
import time
from typing import Any

import pytest
from django.test import Client
from django.utils import timezone

from groupqueue import get_queue, handler, handlers, publish, registry
from groupqueue.core.inspection import history_scan
from groupqueue.core.inspection.history_scan import HistoryFilter
from groupqueue.exceptions import ServerUnavailable
from groupqueue.reports import runs
from groupqueue.testing import run_until_empty
from groupqueue.transport.connections import get_transport
from groupqueue.transport.shard_placement import FailedNodes
from tests.admin.conftest import admin_url, get_page
from tests.configuration import configure_queues
from tests.management.conftest import run_cli
from tests.tasks.conftest import Define
from tests.tasks.page_helpers import column, follow, get_calls, sign_in, store_page

pytestmark = [
    pytest.mark.slow,
    pytest.mark.django_db(transaction=True),
    pytest.mark.usefixtures("default_client"),
]

SEND = "tests.jobs.send"


@pytest.fixture
def jobs(define: Define, settings: Any, monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setattr(registry, "_handlers", dict(handlers.registered()))
    monkeypatch.setattr(runs, "MAX_SECONDS", 3600)
    configure_queues(settings, HISTORY={"count": 1000, "age": "7d"})
    return define("""
        @task(max_attempts=1, on_exhausted="dead_letter")
        def send(number, to=""): return 1 / number

        @task
        async def archive(to): ...
    """)


def list_ids(cursor: str = "", *, limit: int, **options: Any) -> list[str]:
    ids = []
    selection = HistoryFilter(**options)
    while True:
        page = runs.find_runs(get_queue().partial(), selection, limit=limit, cursor=cursor)
        ids += (run.entry.id for run in page.runs)
        cursor = page.cursor
        if not cursor:
            return ids


@pytest.mark.parametrize("shards", [1, 3])
def test_filters(jobs: Any, admin_client: Client, settings: Any, shards: int) -> None:
    configure_queues(settings, SHARDS=shards)
    handler("note")(lambda _: None)
    jobs.send.using(group="order-17").enqueue(17, to="<b>Zoë")
    jobs.send.enqueue(0, to="ada")
    jobs.archive.enqueue("ada")
    publish("note", "ada", group="notes")
    run_until_empty(raise_errors=False)
    sent = 'send(17, to="<b>Zoë")'
    failed = 'send(0, to="ada") ZeroDivisionError: division by zero'

    for query, options, expected in (
        ({}, [], {sent, failed, 'archive("ada")', "note"}),
        ({"arguments": "ZOË"}, ["ZOË"], {sent}),
        ({"arguments": 'to="ada"'}, ['to="ada"'], {failed}),
        ({"arguments": "default"}, ["default"], set()),
        ({"arguments": "ada", "name": "ARCH"}, ["ada", "--name", "ARCH"], {'archive("ada")'}),
        ({"name": "order"}, ["--name", "order"], set()),
        ({"outcome": "dead"}, ["--outcome", "dead"], {failed}),
        ({"outcome": "handled", "name": SEND}, ["--outcome", "handled", "--topic", SEND], {sent}),
        ({"since": "9999-12-31"}, ["--since", "9999-12-31"], set()),
        ({"before": "0001-01-01"}, ["--until", "1d"], set()),
    ):
        page = get_page(admin_client, admin_url("runs"), **query)
        output = run_cli("runs", *options, "--json")

        assert set(get_calls(page)) == expected
        assert "<b>Zo" not in page.html
        assert len(output.document["runs"]) == len(expected)
        assert output.code == (0 if expected else 1)
    assert "Zoë" not in run_cli("runs").stdout + str(run_cli("runs", "--json").document)
    assert sent in run_cli("runs", "--payloads").stdout


@pytest.mark.parametrize("shards", [1, 3])
def test_paging_lists_each_run_once_while_others_finish(
    jobs: Any, settings: Any, shards: int
) -> None:
    configure_queues(settings, SHARDS=shards)
    handler("note")(lambda _: None)
    ids = [publish("note", 1, group=f"g{number % 5}") for number in range(20)]
    run_until_empty()
    first = runs.find_runs(get_queue().partial(), HistoryFilter(), limit=3)
    for _ in range(64):  # These merge a shard's small pages into a newer one.
        publish("note", 1, group="g0")
    run_until_empty()

    listed = [run.entry.id for run in first.runs] + list_ids(first.cursor, limit=3)

    assert sorted(listed) == sorted(ids)
    assert listed == list_ids(limit=100)[64:]


@pytest.mark.usefixtures("jobs")
def test_paging_covers_pages_that_resharding_made_overlap(
    default_client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(history_scan, "FIRST_READ_BYTES", 1)
    monkeypatch.setattr(runs, "MAX_CALLS", 1)
    now = int(time.time())
    store_page(default_client, now, 900, 10)
    store_page(default_client, now, 30, 20)
    store_page(default_client, now, 8 * 86400, 40)
    boundary = datetime.datetime.fromtimestamp(now - 30, datetime.UTC)

    for limit in (1, 10):
        assert sorted(list_ids(limit=limit)) == ["10", "20", "30", "40", "900"]
        assert sorted(list_ids(limit=limit, until=boundary)) == ["40", "900"]
        assert list_ids(limit=limit, since=boundary) == ["10", "20", "30"]


def test_bounded_search_offers_to_continue(
    jobs: Any, admin_client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runs, "MAX_SECONDS", 0)
    monkeypatch.setattr(runs, "BODIES_PER_CALL", 2)
    for name in ("bob", "ada", "eve", "joe"):
        jobs.send.using(group="g").enqueue(1, name)
    run_until_empty()

    for name, query in (
        ("runs", {"arguments": "ada"}),
        ("topic", {"arguments": "ada", "topic": SEND}),
        ("payloads", {"text": "ada"}),
    ):
        page = get_page(admin_client, admin_url(name), **query)
        assert "in this part of the history" in page.texts["runs"]
        assert 'data-seconds="0"' in page.html
        assert get_calls(follow(admin_client, page, "Continue searching")) == ['send(1, "ada")']
    first = run_cli("runs", "ada", "--json").document
    second = run_cli("runs", "ada", "--cursor", first["cursor"], "--json").document
    assert (first["runs"], first["counts"]["searched"], first["is_complete"]) == ([], 2, False)
    assert (len(second["runs"]), second["is_complete"]) == (1, True)


def test_large_arguments_are_read_in_several_calls(
    jobs: Any, admin_client: Client, settings: Any
) -> None:
    configure_queues(settings, MAX_PAYLOAD_BYTES=2_000_000)
    for _ in range(4):
        jobs.send.enqueue(1, "x" * 1_500_000 + "ada")
    run_until_empty()

    calls = get_calls(get_page(admin_client, admin_url("runs"), arguments="ada"))

    assert ["ada" in call for call in calls] == [True] * 4


def test_expired_arguments_are_reported(
    jobs: Any, admin_client: Client, default_client: Any
) -> None:
    result = jobs.send.enqueue(1, "ada")
    run_until_empty()
    default_client.delete(f"{get_queue().prefix}:result:{result.id}")

    [call] = get_calls(get_page(admin_client, admin_url("runs")))

    assert call == "send(…) The arguments have expired."
    assert "expired" in get_page(admin_client, admin_url("runs"), arguments="ada").texts["runs"]
    assert run_cli("runs", "ada", "--json").document["counts"]["expired"] == 1
    assert "(expired)" in run_cli("runs", "--payloads").stdout


@pytest.mark.parametrize(
    "show",
    [True, False, lambda _, payload: payload | {"kwargs": {}}, lambda _, payload: payload["?"]],
    ids=["no permission", "hidden", "redacted", "failing"],
)
def test_right_and_wrong_guesses_get_the_same_answer(jobs: Any, settings: Any, show: Any) -> None:
    jobs.send.enqueue(1, to="secret")
    run_until_empty()
    configure_queues(settings, SHOW_PAYLOADS=show)
    client = sign_in("view_groupqueue", "" if show is True else "see_payloads")

    def ask(name: str, guess: str) -> str:
        query = {"arguments": guess, "text": guess, "topic": SEND, "part": "live"}
        return get_page(client, admin_url(name), **query).html.replace(guess, "")

    for name in ("runs", "payloads"):
        assert ask(name, "secret") == ask(name, "mistake")
    page = get_page(client, admin_url("runs"))
    assert get_calls(page) in (["send(…)"], ["send(1)"])
    assert "secret" not in page.html
    if show is not True:
        assert run_cli("runs", "secret") == run_cli("runs", "mistake")
        assert "secret" not in run_cli("runs", "--payloads", "--json").stdout


@pytest.mark.parametrize("script", ["read_history", "read_bodies"])
def test_unavailable_shard_makes_the_list_partial(
    jobs: Any, settings: Any, monkeypatch: pytest.MonkeyPatch, script: str
) -> None:
    configure_queues(settings, SHARDS=2)
    groups = [f"g{number}" for number in range(8)]
    for group in groups:
        jobs.send.using(group=group).enqueue(1, "ada")
    run_until_empty()
    shards = get_queue().shards
    perform = FailedNodes.perform

    def fail_on_shard_1(nodes: FailedNodes, transport: Any, call: Any) -> Any:
        if call.script == script and call.prefix == shards.prefix(1):
            raise ServerUnavailable("down")
        return perform(nodes, transport, call)

    monkeypatch.setattr(FailedNodes, "perform", fail_on_shard_1)
    document = run_cli("runs", "ada", "--json").document

    available = [group for group in groups if shards.layout.shard_of(group) == 0]
    assert sorted(run["group"] for run in document["runs"]) == available
    assert (document["is_complete"], document["counts"]["expired"]) == (False, 0)


@pytest.mark.usefixtures("jobs")
def test_invalid_input_is_explained(admin_client: Client, settings: Any) -> None:
    for query, cause in (
        ({"cursor": "1.2"}, "previous page"),
        ({"cursor": "end-end"}, "number of shards"),
        ({"outcome": "fine"}, "must be one of"),
        ({"since": "soon"}, "YYYY-MM-DD"),
        ({"since": "2030-01-02", "before": "2030-01-01"}, "start before"),
        ({"arguments": "x" * 1001}, "characters long"),
    ):
        assert cause in get_page(admin_client, admin_url("runs"), **query).html
    assert run_cli("runs", "--cursor", "1.2").code == 2
    configure_queues(settings, HISTORY=None)
    assert "HISTORY" in get_page(admin_client, admin_url("runs")).html
    assert not run_cli("runs", "--json").document["is_complete"]


def test_other_searches_lead_to_a_finished_task(jobs: Any, admin_client: Client) -> None:
    jobs.send.enqueue(1, "ada")
    run_until_empty()

    by_name = get_page(admin_client, admin_url("find"), text="send")
    by_argument = get_page(admin_client, admin_url("find"), text="ada")

    assert "No record" not in by_name.html
    assert get_calls(follow(admin_client, by_name, "Show runs")) == ['send(1, "ada")']
    assert column(by_argument.tables["runs-default"], "Call") == ['send(1, "ada")']
    assert "group_queues runs" in run_cli("find", "ada", "--payloads").stdout


def test_running_and_retrying_tasks_are_not_called_queued(jobs: Any, admin_client: Client) -> None:
    transport = get_transport()
    jobs.send.enqueue(1, "ada")
    transport.nack(transport.claim("worker", visibility=300), 3600, error="OSError")
    jobs.send.using(group="g").enqueue(2, "ada")
    jobs.send.using(group="g").enqueue(3, "ada")
    transport.claim("worker", visibility=300)

    topic = get_page(admin_client, admin_url("topic"), topic=SEND)
    search = get_page(admin_client, admin_url("payloads"), text="ada")

    expected = ["retrying", "running", "queued"]
    assert column(topic.tables["waiting"], "Status") == expected
    assert set(column(search.tables["payloads"], "Status")) == set(expected)
    waiting = run_cli("topic", SEND, "--json").document["waiting"]
    assert [item["status"] for item in waiting] == expected


def test_topic_page_counts_delayed_tasks_and_omits_empty_panels(
    jobs: Any, admin_client: Client
) -> None:
    tomorrow = timezone.now() + datetime.timedelta(days=1)
    for _ in range(25):
        jobs.send.using(run_after=tomorrow).enqueue(1)

    page = get_page(admin_client, admin_url("topic"), topic=SEND)

    assert page.counters["Delayed"] == "25"
    assert "25 delayed, and 0 in the backlog" in page.html
    assert set(page.texts) == {"summary", "waiting"}
