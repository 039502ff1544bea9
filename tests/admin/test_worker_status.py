"""Tests for how the admin shows workers, their calls and workers that were killed."""

from __future__ import annotations

import io

import pytest
import redis
from django.core.management import call_command
from django.test import Client

from groupqueue.admin.pages import workers
from groupqueue.core import calls
from groupqueue.core.inspection import running_calls
from groupqueue.core.inspection.running_calls import RunningCall, StackFrame, encode_report
from groupqueue.core.inspection.snapshot import encode_running
from groupqueue.queues import get_queue
from groupqueue.transport.redis import RedisTransport
from tests.admin.conftest import admin_url, get_page
from tests.management.conftest import run_cli


def test_killed_worker_is_not_shown_as_working(
    viewer: Client, shard: RedisTransport, default_client: redis.Redis
) -> None:
    shard.perform(
        calls.worker.heartbeat(shard.prefix, "w", {"state": "working"}, retention_ms=600_000)
    )
    default_client.zincrby(f"{shard.prefix}:workers", -51_000, "w")
    output = io.StringIO()

    (row,) = get_page(viewer, admin_url("workers")).tables["workers"]
    call_command("group_queues", "stats", stdout=output)

    assert row["State"].text == "unresponsive"
    assert "unresponsive" in output.getvalue()
    assert "working" not in output.getvalue()


def beat(shard: RedisTransport, worker: str, prefix: str = "") -> calls.worker.Heartbeat:
    fields = {"state": "working", "host": "web-1"}
    return shard.perform(
        calls.worker.heartbeat(prefix or shard.prefix, worker, fields, retention_ms=60_000)
    )


def silence(shard: RedisTransport, worker: str, seconds: int, prefix: str = "") -> None:
    shard.client.zincrby(f"{prefix or shard.prefix}:workers", -seconds * 1000, worker)


def get_lost_ids() -> list[str]:
    return [worker.id for worker in get_queue().snapshot().lost_workers]


@pytest.mark.parametrize("removed_by", ["worker", "older worker", "supervisor"])
def test_lost_worker_stays_listed_but_is_not_counted(
    viewer: Client, shard: RedisTransport, removed_by: str
) -> None:
    beat(shard, "killed")
    if removed_by == "supervisor":
        shard.perform(calls.worker.unregister(shard.prefix, "killed", is_lost=True))
    elif removed_by == "worker":
        silence(shard, "killed", 61)
    else:
        silence(shard, "killed", 20)
        beat(shard, "live")
        shard.client.zrem(f"{shard.prefix}:workers", "killed")
    output = io.StringIO()

    reply = beat(shard, "live")
    tables = get_page(viewer, admin_url("workers")).tables
    snapshot = get_queue().snapshot()
    call_command("group_queues", "stats", stdout=output)

    row, live = tables["workers"]
    assert (row["Worker"].text, row["State"].text, row["Host"].text) == ("killed", "lost", "web-1")
    assert live["Worker"].text == "live"
    assert (reply.workers, snapshot.worker_count, snapshot.workers_alive) == (1, 1, 1)
    assert ["killed", "lost"] in (
        [word for word in line.split() if word in ("killed", "lost", "working")]
        for line in output.getvalue().splitlines()
    )
    assert "lost in the last hour: 1" in get_page(viewer, admin_url("now")).html
    for name in ("worker:killed", "workers:lost"):
        assert 3_000_000 < shard.client.pttl(f"{shard.prefix}:{name}") <= 3_600_000


def test_worker_is_no_longer_listed_as_lost_after_a_new_heartbeat(shard: RedisTransport) -> None:
    beat(shard, "frozen")
    silence(shard, "frozen", 61)
    shard.client.delete(f"{shard.prefix}:worker:frozen")  # Its status has expired.
    beat(shard, "live")
    assert get_lost_ids() == ["frozen"]

    beat(shard, "frozen")
    assert get_lost_ids() == []
    shard.perform(calls.worker.unregister(shard.prefix, "frozen"))
    assert get_lost_ids() == []


def test_number_of_recorded_lost_workers_is_limited(shard: RedisTransport) -> None:
    beat(shard, "old")
    silence(shard, "old", 3601)
    beat(shard, "live")
    assert get_lost_ids() == []

    for number in range(105):
        beat(shard, f"w{number:03}")
        shard.perform(calls.worker.unregister(shard.prefix, f"w{number:03}", is_lost=True))

    assert get_lost_ids() == [f"w{number:03}" for number in range(104, 4, -1)]


def test_lost_workers_are_only_recorded_on_shard_zero(shard: RedisTransport) -> None:
    prefix = shard.prefix.replace(":0}", ":1}")
    beat(shard, "elsewhere", prefix)
    silence(shard, "elsewhere", 61, prefix)

    beat(shard, "live", prefix)

    assert not shard.client.exists(f"{prefix}:workers:lost")


def make_call(*groups: str, seconds: float = 1, frames: int = 0) -> RunningCall:
    stack = tuple(StackFrame("/app/<b>\x1b.py", line, f"f{line}") for line in range(frames))
    return RunningCall(
        topic="tasks",
        name="shop.bill",
        groups=groups,
        group_count=len(groups),
        seconds=seconds,
        stack=stack,
    )


def report(shard: RedisTransport, worker: str, *running: RunningCall) -> None:
    encoded = (len(running), encode_report(running))
    shard.perform(
        calls.worker.heartbeat(
            shard.prefix, worker, {"pid": 1}, retention_ms=60_000, report=encoded
        )
    )


def test_calls_are_listed_with_their_stacks(viewer: Client, shard: RedisTransport) -> None:
    report(shard, "a", make_call("slow", seconds=90, frames=60), make_call("fast"))
    report(shard, "b", make_call("slower", seconds=99, frames=60), make_call("x", seconds=70))

    page = get_page(viewer, admin_url("workers"))

    assert [(row["Group"].text, row["Stack"].text) for row in page.tables["calls"]] == [
        ("slower", "<b>\\x1b.py:59 f59"),
        ("slow", "<b>\\x1b.py:59 f59"),
        ("x", "not reported"),
        ("fast", "—"),
    ]
    assert page.html.count("line 0, in f0") == 1
    for text in (page.html, run_cli("workers").stdout):
        assert "line 14, in f14\n" in text
        assert "[frames omitted: 10]" in text
        assert "\x1b" not in text
    assert "<b>" not in page.html
    assert run_cli("workers", "missing").code == 1
    assert not get_queue().check_integrity().faults


@pytest.mark.parametrize("release", ["current", "older"])
def test_lost_worker_names_its_groups(viewer: Client, shard: RedisTransport, release: str) -> None:
    if release == "older":
        fields = {"running": encode_running([("note", name, 1) for name in ("g-one", "g-two")])}
        shard.perform(calls.worker.heartbeat(shard.prefix, "killed", fields, retention_ms=60_000))
    else:
        report(shard, "killed", make_call("g-one", "g-two"))
    silence(shard, "killed", 61)
    beat(shard, "live")

    page = get_page(viewer, admin_url("workers"))

    assert not page.tables.get("calls")
    for text in (page.html, run_cli("workers").stdout):
        assert "g-one" in text
        assert "g-two" in text


def test_long_lists_of_calls_and_groups_are_cut_visibly(
    viewer: Client, shard: RedisTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(running_calls, "MAX_BYTES_READ", 1)
    for worker in "ab":
        report(shard, worker, *[make_call(*(f"{n:0500}" for n in range(20)))] * 100)

    read, unread = sorted(
        run_cli("workers", "--json").document["workers"], key=lambda w: not w["calls"]
    )

    assert (read["call_count"], unread["call_count"], unread["calls"]) == (100, 100, [])
    assert not read["is_complete"]
    shown = len(read["calls"])
    assert 0 < shown < 20
    text = run_cli("workers", unread["id"]).stdout
    assert f"{shown} of 100 calls" in text
    assert "and 12 more" in text
    assert f"{shown} of 200 calls" in get_page(viewer, admin_url("workers")).html


def test_workers_are_paginated_with_unresponsive_ones_first(
    viewer: Client, shard: RedisTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(workers, "WORKERS_PER_PAGE", 2)
    for worker in ("b", "a", "c"):
        report(shard, worker, make_call(f"group-{worker}"))
    silence(shard, "c", 20)

    first, second = (get_page(viewer, admin_url("workers"), start=start) for start in ("0", "2"))

    assert [row["Worker"].text for row in first.tables["workers"]] == ["c group-c", "a"]
    assert [row["Worker"].text for row in second.tables["workers"]] == ["b"]
    assert "Next page" in first.texts["workers"]
    assert sorted(first.groups("calls")) == ["group-a", "group-b"]


def test_malformed_report_is_ignored(viewer: Client, shard: RedisTransport) -> None:
    row = '{"stacks": [], "final": 0, "calls": [["t", ["g"], 1, 1, %s, %s, 0]]}'
    for text in ("", "[", "7", "{}", row % ("NaN", "null"), row % (1, 0), row % ('"1"', "null")):
        shard.perform(
            calls.worker.heartbeat(
                shard.prefix, "w", {"pid": 1}, retention_ms=9999, report=(1, text)
            )
        )

        assert not get_page(viewer, admin_url("workers")).tables.get("calls")
