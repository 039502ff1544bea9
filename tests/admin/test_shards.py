"""What does the admin show of a queue with several shards, and at what cost?"""

from __future__ import annotations

from typing import Any

import pytest
import redis
from django.test import Client

from groupqueue import Outgoing, publish, publish_many
from groupqueue.admin.pages import PAGES
from groupqueue.core import calls
from groupqueue.core.inspection.details import LetterFilter
from groupqueue.transport import connections
from tests.admin.conftest import admin_url, control_url, get_page
from tests.management.sharded_queue import GROUPS, SHARDS, Sharded, group_in


@pytest.fixture
def sharded(default_client: redis.Redis, settings: Any) -> Sharded:
    return Sharded(default_client, settings)


def test_each_page_takes_a_few_round_trips_per_shard_and_few_connections(
    sharded: Sharded, manager: Client, calls_made: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    publish_many(
        [Outgoing("note", 1, group=f"group-{number}") for number in range(100)], on_commit=False
    )
    for shard, group in enumerate(GROUPS):
        sharded.bury(shard, "5-0")
        sharded.halt(group_in(shard, "halted"))
        publish("note", 1, group=group, delay=600, on_commit=False)
    needed = {"text": "group", "group": GROUPS[1], "entry": "5-0@2"}
    opened, new_transport = list[str](), connections.new_transport

    def counting(queue: str, **options: Any) -> Any:
        opened.append(queue)
        return new_transport(queue, **options)

    monkeypatch.setattr(connections, "new_transport", counting)
    for name, page in PAGES.items():
        del calls_made[:], opened[:]
        get_page(
            manager,
            admin_url(name),
            part="live",
            **({page.needs: needed[page.needs]} if page.needs else {}),
        )
        assert len(calls_made) <= 3 * SHARDS, name
        assert len(opened) <= 4, name


def test_a_hot_shard_shows_and_a_group_names_its_own(sharded: Sharded, viewer: Client) -> None:
    publish_many([Outgoing("note", 1, group=GROUPS[2])] * 7, on_commit=False)

    rows = get_page(viewer, admin_url("now")).tables["shards"]

    assert [row["Messages"].text for row in rows] == ["0", "0", "7"]
    assert get_page(viewer, admin_url("group"), group=GROUPS[2]).counters["Shard"] == "2"


def test_a_queue_that_is_stopped_in_part_can_be_stopped_or_started(
    sharded: Sharded, manager: Client
) -> None:
    sharded.queue.run(sharded.queue.shards.at(1, lambda prefix: calls.stop(prefix, "")))

    page = get_page(manager, admin_url("now"))

    assert "stopped only in shards 1" in page.html
    assert [form.name() for form in page.controls()] == ["start", "stop"]


def test_a_job_takes_the_dead_letters_that_were_seen(sharded: Sharded, manager: Client) -> None:
    sharded.bury(0, "900-0")
    sharded.bury(1, "5-0")
    form = get_page(manager, admin_url("dead")).controls()[-1]
    sharded.bury(1, "6-0")

    manager.post(control_url("drop"), form.fields)

    [job] = sharded.queue.jobs()
    assert job.asked is not None
    assert job.asked.wanted == LetterFilter(upto="900-0@0,5-0@1,0-0@2")


def test_workers_beyond_the_list_are_counted(sharded: Sharded, viewer: Client) -> None:
    sharded.client.zadd(sharded.key(0, "workers"), {f"w-{n}": n for n in range(1000)})

    assert "200 of 1,000 workers" in get_page(viewer, admin_url("workers")).html


def test_a_change_and_a_wrong_setting_are_said(
    sharded: Sharded, viewer: Client, settings: Any
) -> None:
    sharded.lay_out("3 4 3 moving")
    assert "from 3 to 4 shards" in get_page(viewer, admin_url("now")).html

    sharded.configure(1)
    settings.GROUPQUEUE = settings.GROUPQUEUE | {"mail": settings.GROUPQUEUE["default"]}
    assert "set it to 4" in get_page(viewer, admin_url("now")).html
    overview = viewer.get(admin_url("overview")).content.decode()
    assert "set it to 4" in overview
    assert "Longest wait" in overview  # of the other queue
