"""A site whose problems `doctor`, the admin and the gauge report."""

from __future__ import annotations

import hashlib
import re
import shlex
import time
from collections import Counter
from functools import cache
from typing import Any

import pytest
import redis
from django.test import Client

from groupqueue import handler, publish, registry
from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.inspection.snapshot import encode_running
from groupqueue.core.messages import Lease
from groupqueue.core.topic_statistics import TopicStats, bin_durations
from groupqueue.monitoring import responses
from groupqueue.transport.redis import RedisTransport
from groupqueue.transport.scripts import Script
from groupqueue.worker.services.periodic_scheduler import Scheduler
from tests.admin.conftest import admin_url, get_page
from tests.management.conftest import QueueHelper, run_cli

MINUTE, HOUR = 60, 3600


class Site(QueueHelper):
    """The default queue, with the priority and timeout of the production settings."""

    def __init__(self, client: redis.Redis, settings: Any, patch: pytest.MonkeyPatch) -> None:
        super().__init__(client)
        self.settings, self.patch, self.now = settings, patch, time.time()
        self.configure(DEFAULT_PRIORITY=2, HANDLER_TIMEOUT="10m")

    def configure(self, **options: object) -> None:
        self.settings.GROUPQUEUE = {"default": self.settings.GROUPQUEUE["default"] | options}

    def stop_clock(self) -> None:
        """Fix the time of the scripts, so that no state depends on the speed of the test."""
        self.replace_clock(f"{{ 0, {self.ms_ago(0)}000 }}")

    def replace_clock(self, now: str) -> None:
        """Make the scripts use a Lua expression instead of TIME."""
        load = RedisTransport._script

        def load_with_fixed_time(*args: Any) -> Script:
            return replace_time(load(*args))

        @cache
        def replace_time(script: Script) -> Script:
            source = script.source.replace('redis.call("TIME")', now)
            # Keys still expire in real time, so the integrity check can't compare the two clocks.
            source = source.replace("math.abs(difference_ms) > TOLERANCE_MS", "false")
            sha = hashlib.sha1(source.encode(), usedforsecurity=False).hexdigest()
            return Script(script.name, source, sha)

        self.patch.setattr(RedisTransport, "_script", load_with_fixed_time)

    def ms_ago(self, seconds: float) -> int:
        return round((self.now - seconds) * 1000)

    def claim(self, worker_id: str = "worker-1") -> Lease:
        lease = self.transport.claim(worker_id, HOUR)
        assert lease is not None
        return lease

    def key(self, name: str) -> str:
        return f"{self.queue.prefix}:{name}"

    def fill(
        self, group: str, count: int = 1, *, age: float, until: Any = None, tier: int = 2
    ) -> None:
        """Publish messages at even intervals, from `age` seconds ago `until` seconds ago."""
        self.publish(group, *range(count), tier=tier)
        self.backdate(group, age, age if until is None else until)
        self.client.zadd(self.key(f"ready:{tier}"), {group: self.ms_ago(age)})

    def backdate(self, group: str, age: float, until: float) -> None:
        key = self.key(f"q:{group}")
        elements = self.client.lrange(key, 0, -1)
        for index, element in enumerate(elements):
            published = self.ms_ago(age - (age - until) * index / max(1, len(elements) - 1))
            self.client.lset(key, index, element[:32] + b"%013d" % published + element[45:])

    def beat(self, *running: tuple[str, str, float], **fields: Any) -> None:
        fields["running"] = encode_running(running)
        self.queue.perform(
            calls.worker.heartbeat(self.queue.prefix, "w", fields, retention_ms=10**6)
        )

    def report(self, *, seconds: float = 1, handled: int = 0, failed: int = 0) -> None:
        stats = bin_durations([seconds]) + TopicStats(handled=handled, failed=failed)
        self.queue.perform(calls.worker.report_metrics(self.queue.prefix, [("note", stats)]))

    def count(self, **counters: int) -> None:
        """Set the counters of the recent minutes."""
        for minute in range(int(self.now // 60) - 5, int(self.now // 60) + 1):
            self.client.hset(self.key(f"stats:{minute}"), mapping=counters)
            self.client.expire(self.key(f"stats:{minute}"), HOUR)

    def succeed(self, *, age: float) -> None:
        """Record a success in the statistics of an earlier minute."""
        before = set(self.client.keys())
        self.report(handled=1)
        minute = str(int(self.now // 60))
        for key in set(self.client.keys(f"*:{minute}")) - before:
            self.client.rename(key, key.decode().replace(minute, str(self.ms_ago(age) // 60_000)))

    def fail(self, group: str, count: int = 1, *, age: float) -> None:
        self.fill(group, count, age=age, until=0 if count > 1 else None)
        retry = Settlement.retry(self.claim(), HOUR, "ConnectionError: refused")
        self.transport.settle(retry.with_details("note", ""))
        self.client.hset(self.key("failures"), group, f"9 {self.ms_ago(age)}")

    def recover(self) -> None:
        """Let every failing message succeed."""
        for group in self.client.hkeys(self.key("failures")):
            self.client.zadd(self.key("ready:2"), {group: 1})
            self.transport.ack(self.claim())
        self.report(handled=1)

    def run(self, group: str, *, seconds: float) -> Lease:
        """Claim a group as if that had happened some time ago."""
        lease = self.claim()
        self.client.set(self.key(f"lock:{group}"), self.ms_ago(seconds) * 1000, keepttl=True)
        return lease

    def schedule(self, *, is_loaded: bool = True, **options: Any) -> None:
        handler("report", **{"every": "365d"} | options)(lambda delivery: None)
        if is_loaded:
            self.tick()

    def tick(self) -> None:
        Scheduler("default", self.transport, send_signal=lambda *_, **__: None).publish_due()


def get_hint(problem_id: str) -> str:
    reports = run_cli("doctor", "--json").document["queues"]
    found = [item for report in reports for item in report["server"] + report["notices"]]
    return next(item["hint"] for item in found if item["id"] == problem_id)


def run_advice(problem_id: str) -> None:
    """Run the commands in a problem's hint exactly as they are printed."""
    commands = re.findall(r"`group_queues (.+?)`", get_hint(problem_id))
    assert commands
    for command in commands:
        result = run_cli(*shlex.split(command))
        if "--yes" in result.error:  # There is no terminal to confirm on.
            result = run_cli(*shlex.split(command), "--yes")
        assert result.code == 0, (command, result)


def make_overdue(site: Site) -> None:
    message_id = publish("note", 1, group="reminder", delay=HOUR, on_commit=False)
    site.client.zadd(site.key("scheduled"), {message_id: site.ms_ago(10 * MINUTE)})


@pytest.fixture
def site(default_client: redis.Redis, settings: Any, monkeypatch: pytest.MonkeyPatch) -> Site:
    monkeypatch.setattr(registry, "_handlers", {})
    monkeypatch.setattr(responses, "QUERY_TIMEOUT_SECONDS", 60)
    site = Site(default_client, settings, monkeypatch)
    site.beat()
    return site


def scrape(client: Client) -> str:
    return client.get("/queues/metrics").content.decode()


def check(client: Client) -> dict[str, str]:
    """Return the text of each warning and error by id, and check that all three sources agree."""
    result = run_cli("doctor", "--json", "--fail-level=warning")
    found = result.document["queues"][0]["server"]
    sample = r'groupqueue_problems\{id="(.+)",level="(error|warning)".* (.+)'
    gauge = {(name, level): float(n) for name, level, n in re.findall(sample, scrape(client))}
    page = get_page(client, admin_url("overview"))

    assert bool(result.code) == bool(found)
    assert gauge == Counter((item["id"], item["level"]) for item in found)
    assert len(re.findall('<li class="level-(?:error|warning)', page.html)) == len(found)
    for item in found:
        assert item["text"][1:20] in page.texts["problems"]
    return {item["id"]: item["text"] for item in found}
