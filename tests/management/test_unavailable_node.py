"""Tests for schedules, reports and metrics while one cluster node is unavailable."""

from __future__ import annotations

import itertools
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from typing import Any, NamedTuple

import pytest
from django.test import Client, override_settings
from redis.crc import key_slot

from groupqueue import get_queue, handler, publish, registry
from groupqueue.core.inspection.dead_letters import DeadLetterFilter
from groupqueue.core.shard_layout import Layout
from groupqueue.exceptions import ServerUnavailable
from groupqueue.transport.connections import new_transport
from groupqueue.transport.redis import RedisTransport
from groupqueue.worker.services.periodic_scheduler import Scheduler
from support.clusters import HOST, SLOTS, running_cluster
from support.servers import available_kinds
from tests.admin.conftest import admin_url, get_page
from tests.management.conftest import run_cli

pytestmark = [pytest.mark.long, pytest.mark.django_db]

SHARDS = 6
GROUPS = [
    next(f"group-{n}" for n in itertools.count() if Layout(SHARDS).shard_of(f"group-{n}") == shard)
    for shard in range(SHARDS)
]


class Outage(NamedTuple):
    setting: dict[str, Any]
    up: list[int]
    down: list[int]
    entries: dict[str, str]
    """Each group's dead letter."""

    @property
    def healthy_groups(self) -> list[str]:
        return sorted(GROUPS[shard] for shard in self.up)


@pytest.fixture(scope="module", params=["node of shard 0", "other node"])
def outage(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Outage]:
    """Kill one of a cluster's two nodes.

    Each shard has waiting, scheduled and dead-lettered messages.
    """
    directory = tmp_path_factory.mktemp("cluster")
    with running_cluster(available_kinds()[0], directory, primaries=2) as cluster:
        url = "redis+cluster://" + ",".join(f"{HOST}:{node.port}" for node in cluster.nodes)
        setting = {"CONNECTION": url, "SHARDS": SHARDS}
        with override_settings(GROUPQUEUE={"default": setting}):
            queue = get_queue()
            for group in GROUPS:
                queue.skip(group, publish("note", 1, group=group, on_commit=False))
                publish("note", 2, group=group, on_commit=False)
                publish("note", 3, group=group, delay=3600, on_commit=False)
                queue.pause(group)
            entries = {
                dead_letter.group: dead_letter.entry for dead_letter in queue.dead_letters().letters
            }
            owners = [cluster.get_primary(prefix) for prefix in queue.shards.prefixes]
        failed = owners[0]
        if request.param == "other node":
            failed = next(node for node in owners if node is not owners[0])
        failed.kill()
        down = [shard for shard, node in enumerate(owners) if node is failed]
        yield Outage(setting, sorted(set(range(SHARDS)) - set(down)), down, entries)


@pytest.fixture(autouse=True)
def _configure(outage: Outage, settings: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    settings.GROUPQUEUE = {"default": outage.setting}
    monkeypatch.setattr(registry, "_handlers", {})
    monkeypatch.setattr("groupqueue.transport.base.RETRY_DELAYS_SECONDS", ())
    monkeypatch.setattr("groupqueue.transport.driver.client_cloning.FAIL_FAST_TIMEOUT_SECONDS", 30)


def test_commands_report_partial_results_from_healthy_shards(outage: Outage) -> None:
    def read(*arguments: str) -> Any:
        result = run_cli(*arguments, "--json")
        assert (result.code, result.document["partial"]) == (3, True)
        assert result.document["unavailable_shards"] == outage.down
        return result.document

    for key, *arguments in (
        ("groups", "groups"),
        ("groups", "groups", "--state", "held", "--all"),
        ("groups", "groups", "--order", "messages"),
        ("groups", "find", "group-"),
        ("letters", "dead"),
        ("messages", "scheduled"),
    ):
        assert sorted(row["group"] for row in read(*arguments)[key]) == outage.healthy_groups
    assert [row["shard"] for row in read("stats")["shards"]] == outage.up
    assert read("watch", "--count", "1")["totals"]["messages"] == len(outage.up)
    assert read("scheduled", "--start", "500")["total"] == len(outage.up)
    assert not read("errors")["is_complete"]
    assert not read("find", GROUPS[outage.down[0]])["is_complete"]
    assert run_cli("stats").stdout.startswith("partial result")
    empty = next(name for name in "abcdefgh" if Layout(SHARDS).shard_of(name) in outage.up)
    for subcommand in ("explain", "peek"):
        assert run_cli(subcommand, GROUPS[outage.up[0]]).code == 0
        assert run_cli(subcommand, empty).code == 1
    assert run_cli("explain", GROUPS[outage.down[0]]).code == 3


def test_skipping_unavailable_shards_is_opt_in() -> None:
    queue = get_queue(fail_fast=True)
    with pytest.raises(ServerUnavailable):
        queue.snapshot()
    with pytest.raises(ServerUnavailable):
        queue.partial().drop(DeadLetterFilter())


def test_unavailable_node_is_contacted_only_once(
    outage: Outage, monkeypatch: pytest.MonkeyPatch
) -> None:
    view, perform, called = get_queue().partial(), RedisTransport.perform, []

    def record(transport: RedisTransport, call: Any) -> Any:
        called.append(view.shards.number(call.prefix))
        return perform(transport, call)

    monkeypatch.setattr(RedisTransport, "perform", record)
    view.snapshot()
    view.trend()

    assert [shard for shard in called if shard in outage.down] == outage.down[:1]


def test_doctor_audits_healthy_shards_and_lists_the_shards_on_each_node(outage: Outage) -> None:
    result = run_cli("doctor", "--json")

    [report] = result.document["queues"]
    assert (result.code, report["groups"], report["complete"]) == (3, len(outage.up), False)
    assert sorted(report["placement"].values()) == sorted([outage.up, outage.down])
    assert "unused-primaries" not in {finding["id"] for finding in report["server"]}


def name_on(default_shard: int) -> str:
    """Return a queue name whose shards 0 and 1 are both on one node.

    That node is the one that holds shard number `default_shard` of the default queue.
    """

    def half(name: str, shard: int) -> int:
        return key_slot(f"{name}:{shard}".encode()) * 2 // SLOTS

    names = (f"queue{number}" for number in range(100))
    return next(n for n in names if half(n, 0) == half(n, 1) == half("default", default_shard))


def test_doctor_flags_primaries_without_shards(outage: Outage, settings: Any) -> None:
    settings.GROUPQUEUE = {name_on(outage.up[0]): outage.setting | {"SHARDS": 2}}

    [report] = run_cli("doctor", "--json").document["queues"]

    assert sorted(report["placement"].values()) == [[], [0, 1]]
    [finding] = [finding for finding in report["server"] if finding["id"] == "unused-primaries"]
    assert "at least 3 shards" in finding["hint"]


def test_metrics_omit_queue_wide_counters_while_a_shard_is_unavailable(
    outage: Outage, admin_client: Client
) -> None:
    text = admin_client.get("/queues/metrics").content.decode()

    assert 'groupqueue_up{queue="default"} 0.0' in text
    assert 'groupqueue_partial{queue="default"} 1.0' in text
    assert f'groupqueue_dead_letters{{queue="default"}} {len(outage.up)}.0' in text
    assert '_total{queue="default"}' not in text
    assert ("groupqueue_workers{" in text) == (0 in outage.up)
    for shard in range(SHARDS):
        labels, is_up = f'{{queue="default",shard="{shard}"}}', shard in outage.up
        assert f"groupqueue_shard_up{labels} {is_up:.1f}" in text
        assert (f"groupqueue_shard_dead_total{labels} 1.0" in text) == is_up
    [stats] = admin_client.get("/queues/stats.json").json()["queues"]
    assert stats.keys() >= {"error", "partial", "totals", "trend"}


def test_problems_of_healthy_shards_are_reported_with_the_outage(
    outage: Outage, admin_client: Client, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("groupqueue.monitoring.responses.QUERY_TIMEOUT_SECONDS", 60)
    settings.GROUPQUEUE = {"default": outage.setting | {"MAX_LATENESS": 0.001}}
    handler("unreachable", every="1h", group=GROUPS[outage.down[0]])(lambda delivery: None)

    text = admin_client.get("/queues/metrics").content.decode()
    [report] = run_cli("doctor", "--json").document["queues"]

    expected = {"unavailable": 1, "group-paused": len(outage.up)}
    found = Counter(item["id"] for item in report["server"] if item["id"] != "no-answer")
    assert found == expected
    gauge = re.findall(r'problems\{id="(.+)",level="(?:error|warning)".* (\d+)', text)
    assert {name: int(count) for name, count in gauge} == expected
    assert 'groupqueue_due_work{queue="default"} 0.0' in text
    assert "can't be read" in get_page(admin_client, admin_url("now")).texts["problems"]


def test_admin_shows_groups_on_healthy_shards(outage: Outage, admin_client: Client) -> None:
    healthy, lost = GROUPS[outage.up[0]], GROUPS[outage.down[0]]

    for name in ("overview", "now", "errors", "groups", "dead", "scheduled", "workers"):
        assert "Partial data" in get_page(admin_client, admin_url(name), part="live").html
    now = get_page(admin_client, admin_url("now"))
    assert [int(row["Shard"].text) for row in now.tables["shards"]] == outage.up
    assert get_page(admin_client, admin_url("dead")).controls() == []
    assert get_page(admin_client, admin_url("group"), group=healthy).action("resume", healthy)
    assert (
        healthy in get_page(admin_client, admin_url("letter"), entry=outage.entries[healthy]).html
    )
    assert "No matching groups" not in get_page(admin_client, admin_url("find"), text=lost).html
    gaps = get_page(admin_client, admin_url("find"), text=healthy).tables["not-searched"]
    assert any("Unavailable shards" in row["Left out"].text for row in gaps)
    for name, query in (("group", {"group": lost}), ("letter", {"entry": outage.entries[lost]})):
        assert admin_client.get(admin_url(name), query | {"part": "live"}).status_code == 503


def test_overview_shows_other_queues_when_one_is_unavailable(
    outage: Outage, admin_client: Client, settings: Any
) -> None:
    lost = {name_on(outage.down[0]): outage.setting | {"SHARDS": 1}}
    settings.GROUPQUEUE = lost | {"default": outage.setting}

    assert b"default (partial)" in admin_client.get(admin_url("overview")).content


def test_schedules_of_healthy_shards_keep_running(outage: Outage) -> None:
    names = [f"report-{number}" for number in range(12)]
    healthy = {name for name in names if Layout(SHARDS).shard_of(name) in outage.up}
    assert set() < healthy < set(names)
    for name in names:
        handler(name, every="1000d")(lambda delivery: None)

    with closing(new_transport("default", fail_fast=True)) as transport:
        for _ in range(2):
            worker = Scheduler("default", transport, send_signal=lambda *_, **__: None)
            worker._started_at -= 1000 * 86_400  # Before the last tick.
            worker.publish_due()
    listed = run_cli("schedule", "--json")
    published = {name: get_queue().purge(name) for name in healthy}

    assert published == dict.fromkeys(healthy, 1)
    assert listed.code == 3
    states = {row["topic"]: row["state"] for row in listed.document["schedules"]}
    assert states == {name: "active" if name in healthy else "unavailable" for name in names}


@pytest.mark.extended
def test_payload_search_is_partial_and_the_export_fails(outage: Outage) -> None:
    result = run_cli("find", "2", "--payloads", "--json")

    assert sorted(match["group"] for match in result.document["matches"]) == outage.healthy_groups
    assert (result.code, result.document["is_complete"]) == (3, False)
    assert result.document["unavailable_shards"] == outage.down
    assert run_cli("dead", "--payloads")[:2] == (3, "")
