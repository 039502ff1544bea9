"""Test finding the cause of dead letters, and telling whether it has run again."""

from __future__ import annotations

import re
import shlex
import uuid
from collections.abc import Iterable
from typing import Any

import pytest
import redis
from django.test import Client

from groupqueue import get_queue
from groupqueue.core import calls
from groupqueue.core.inspection import recent_dead_letters
from groupqueue.management.subcommands import dead_letters
from groupqueue.tasks import cancel
from tests.management.conftest import run_cli
from tests.reports.problem_site import Site
from tests.tasks.conftest import Define
from tests.tasks.operated_shop import SOURCE, Shop

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture
def shop(settings: Any, define: Define, admin_client: Client, default_client: redis.Redis) -> Shop:
    options = {"PRESET": "production", "BACKGROUND_SEND": True}
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | options}
    return Shop(define(SOURCE, policy="dead_letter_group"), admin_client, default_client)


class Stream:
    """Replaces the dead letters with copies of real ones, a millisecond apart."""

    def __init__(self, shop: Shop) -> None:
        shop.order(1)
        shop.jobs.ship.enqueue(2)
        shop.jobs.pack.enqueue(3)
        shop.work("charge", "pack", "ship")
        self._client, self._key = shop.helper.client, f"{get_queue().prefix}:dead"
        entries = [fields for _, fields in self._client.xrange(self._key)]
        failures = {fields[b"group"]: fields for fields in entries if fields[b"reason"] != b"group"}
        names = {"charge": b"order-1", "ship": b"order-2", "pack": b"order-3"}
        self._fields = {name: failures[group] for name, group in names.items()}
        self._fields["follower"] = next(item for item in entries if item[b"reason"] == b"group")
        self._created_ms = self._now_ms = int(entries[0][b"order"]) // 1000
        self._client.delete(self._key)

    def create_id(self) -> bytes:
        return f"{self._created_ms:012x}{uuid.uuid4().hex[12:]}".encode()

    def add(self, name: str, group: str, cause_id: bytes = b"") -> bytes:
        self._now_ms += 1
        message_id, fields = self.create_id(), self._fields[name]
        fields = fields | {
            b"element": message_id + fields[b"element"][32:],
            b"group": group,
            b"order": self._now_ms * 1000,
        }
        if cause_id:
            fields[b"error"] = b"queued behind failed message " + cause_id
        self._client.xadd(self._key, fields, id=f"{self._now_ms}-0")
        return message_id

    def add_incident(self, name: str, numbers: Iterable[int], *, is_mixed: bool = False) -> None:
        causes = {number: self.add(name, f"order-{number}") for number in numbers}
        for number, cause_id in causes.items():
            for _ in range(2):
                self.add("follower", f"order-{number}", cause_id)
            if is_mixed and number % 3 == 0:
                self.add("ship", f"other-{number}")


@pytest.fixture
def stream(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> Stream:
    monkeypatch.setattr(recent_dead_letters, "MAX_SCANNED", 200)
    monkeypatch.setattr(recent_dead_letters, "MIN_SCANNED_PER_SHARD", 200)
    return Stream(shop)


def read_names() -> set[str]:
    return set(re.findall(r"^tests\.jobs\.(\w+)", run_cli("errors").stdout, re.MULTILINE))


@pytest.mark.parametrize(("earlier", "latest"), [(150, 250), (900, 300)])
def test_latest_of_two_incidents_is_shown(stream: Stream, earlier: int, latest: int) -> None:
    stream.add_incident("pack", range(earlier))
    stream.add_incident("charge", range(1000, 1000 + latest))

    assert "charge" in read_names()


def test_cause_is_found_among_unrelated_failures(stream: Stream) -> None:
    stream.add_incident("charge", range(400), is_mixed=True)

    assert read_names() == {"charge", "ship"}


def test_later_steps_are_shown_if_their_causes_are_gone(shop: Shop, stream: Stream) -> None:
    for number in range(500):
        stream.add("follower", f"order-{number}", stream.create_id())

    assert read_names() == {"pack"}
    assert shop.forms("redrive", "errors") == []  # Its dialog couldn't warn.


def test_advised_redrive_leaves_an_order_that_was_given_up(shop: Shop) -> None:
    for number in (1, 2, 3):
        shop.order(number)
    shop.work("charge")
    charges = ("--topic", "tests.jobs.charge", "--yes")
    assert run_cli("drop", *charges, "--group", "order-1").code == 0

    [command] = re.findall(r"group_queues (redrive .*?)`", run_cli("drop", *charges).stderr)
    assert run_cli(*shlex.split(command)).code == 0

    shop.work()
    assert sorted(shop.jobs.calls) == [("pack", 2), ("pack", 3), ("ship", 2), ("ship", 3)]


@pytest.mark.parametrize("advised", [0, 1], ids=["first", "second"])
@pytest.mark.parametrize("numbers", [[1], [1, 2]], ids=["one group", "two groups"])
def test_advised_redrive_leaves_the_steps_of_another_deletion(
    shop: Shop, numbers: list[int], advised: int
) -> None:
    commands = []
    for _ in range(2):
        for number in numbers:
            shop.order(number)
        shop.work("charge")
        warning = run_cli("drop", "--topic", "tests.jobs.charge", "--yes").stderr
        commands += re.findall(r"group_queues (redrive .*?)`", warning)

    assert run_cli(*shlex.split(commands[advised])).code == 0

    assert sorted(shop.work()) == sorted(["pack", "ship"] * len(numbers))


def test_incomplete_check_is_reported_with_json(
    stream: Stream, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dead_letters, "MAX_CHECKED", 10)
    stream.add_incident("charge", range(300))

    options = ("--topic", "tests.jobs.charge", "--background", "--yes", "--json")
    assert "Not all dead letters were checked" in run_cli("drop", *options).stderr


@pytest.mark.parametrize("ending", ["runs", "is cancelled", "is purged", "Queue.purge", "expires"])
def test_redrive_is_forgotten_unless_the_message_runs(
    shop: Shop, settings: Any, monkeypatch: pytest.MonkeyPatch, ending: str
) -> None:
    charge = shop.jobs.charge.using(expires_in=3600).enqueue(1)
    shop.jobs.ship.enqueue(1)
    shop.work("charge")
    assert run_cli("redrive", "--topic", "tests.jobs.charge").code == 0
    if ending == "is cancelled":
        assert cancel(charge)
    elif ending == "is purged":
        assert run_cli("purge", "order-1", "--yes").code == 0
    elif ending == "Queue.purge":
        assert get_queue().purge("order-1")
    elif ending == "expires":
        site = Site(shop.helper.client, settings, monkeypatch)
        site.now += 7200
        site.stop_clock()

    assert shop.work() == ["charge"] * (ending == "runs")
    queue = get_queue()
    call = calls.dead_letters.were_redriven(queue.prefix, [charge.id])
    assert queue.perform(call) == [ending == "runs"]
    assert ("deleted" in run_cli("redrive", "--reason", "group").stderr) == (ending != "runs")
