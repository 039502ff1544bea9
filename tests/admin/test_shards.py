"""Tests for admin pages of a sharded queue."""

from __future__ import annotations

from typing import Any

import pytest
import redis
from django.test import Client

from groupqueue import Outgoing, publish, publish_many
from groupqueue.admin.pages import PAGES
from groupqueue.core import calls
from groupqueue.core.inspection.dead_letters import DeadLetterFilter
from groupqueue.transport import connections
from tests.admin.conftest import admin_url, control_url, get_page
from tests.management.sharded_queue import GROUPS, SHARDS, ShardedQueue, group_in


@pytest.fixture
def sharded(default_client: redis.Redis, settings: Any) -> ShardedQueue:
    return ShardedQueue(default_client, settings)


@pytest.mark.long
def test_round_trips_and_connections_are_bounded(
    sharded: ShardedQueue, manager: Client, calls_made: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    publish_many(
        [Outgoing("note", 1, group=f"group-{number}") for number in range(100)], on_commit=False
    )
    for shard, group in enumerate(GROUPS):
        sharded.dead_letter(shard, "5-0")
        sharded.halt(group_in(shard, "halted"))
        publish("note", 1, group=group, delay=600, on_commit=False)
    params = {"text": "group", "group": GROUPS[1], "entry": "5-0@2", "topic": "note"}
    params["id"] = sharded.queue.peek(GROUPS[1]).messages[0].id
    opened, new_transport = list[str](), connections.new_transport

    def record_connection(queue: str, **options: Any) -> Any:
        opened.append(queue)
        return new_transport(queue, **options)

    monkeypatch.setattr(connections, "new_transport", record_connection)
    for name, page in PAGES.items():
        del calls_made[:], opened[:]
        get_page(
            manager,
            admin_url(name),
            part="live",
            **({page.required_param: params[page.required_param]} if page.required_param else {}),
            **({"group": GROUPS[1]} if name == "message" else {}),  # Otherwise it is a search.
        )
        # The statistics of topics are all in shard 0.
        statistics_calls = {"now": 1, "topic": 3}.get(name, 0)
        assert len(calls_made) <= 6 * SHARDS + statistics_calls, name
        assert len(opened) <= 6, name


def test_pages_show_shard_sizes_and_which_shard_holds_a_group(
    sharded: ShardedQueue, viewer: Client
) -> None:
    publish_many([Outgoing("note", 1, group=GROUPS[2])] * 7, on_commit=False)

    rows = get_page(viewer, admin_url("now")).tables["shards"]

    assert [row["Messages"].text for row in rows] == ["0", "0", "7"]
    assert get_page(viewer, admin_url("group"), group=GROUPS[2]).counters["Shard"] == "2"


def test_partly_stopped_queue_shows_start_and_stop_buttons(
    sharded: ShardedQueue, manager: Client
) -> None:
    sharded.queue.run(sharded.queue.shards.at(1, lambda prefix: calls.operations.stop(prefix, "")))

    page = get_page(manager, admin_url("now"))

    assert "stopped only in shards 1" in page.html
    assert [form.name() for form in page.controls()] == ["start", "stop"]


def test_bulk_delete_excludes_dead_letters_added_after_page_load(
    sharded: ShardedQueue, manager: Client
) -> None:
    sharded.dead_letter(0, "900-0")
    sharded.dead_letter(1, "5-0")
    form = get_page(manager, admin_url("dead")).controls()[-1]
    sharded.dead_letter(1, "6-0")

    manager.post(control_url("drop"), form.fields)

    [job] = sharded.queue.jobs()
    assert job.request is not None
    assert job.request.filter == DeadLetterFilter(cutoff="900-0@0,5-0@1,0-0@2")


def test_truncated_worker_list_shows_total(sharded: ShardedQueue, viewer: Client) -> None:
    sharded.client.zadd(sharded.key(0, "workers"), {f"w-{n}": n for n in range(1000)})

    assert "200 of 1,000 workers" in get_page(viewer, admin_url("workers")).html


def test_pages_warn_about_resharding_and_wrong_shards_setting(
    sharded: ShardedQueue, viewer: Client, settings: Any
) -> None:
    sharded.set_layout("3 4 3 moving")
    assert "from 3 to 4 shards" in get_page(viewer, admin_url("now")).html

    sharded.configure(1)
    settings.GROUPQUEUE = settings.GROUPQUEUE | {"mail": settings.GROUPQUEUE["default"]}
    assert "set it to 4" in get_page(viewer, admin_url("now")).html
    overview = viewer.get(admin_url("overview")).content.decode()
    assert "set it to 4" in overview
    assert "Wait for a worker" in overview  # The other queue is still shown.
