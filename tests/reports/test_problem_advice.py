"""Following a problem's advice ends it, and a server that rejects writes can be checked."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from typing import Any

import pytest
import redis
from django.test import Client
from django.urls import reverse

from groupqueue import get_queue, handler, publish, registry
from groupqueue.reports.problems import find_problems
from groupqueue.testing import run_until_empty
from support.servers import Server
from tests.configuration import configure_queue
from tests.management.conftest import run_cli
from tests.tasks import shop

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.usefixtures("default_client")]


@pytest.fixture
def own_client(own_server: Server, settings: Any) -> Iterator[redis.Redis]:
    configure_queue(settings, CONNECTION=own_server.url)
    with redis.Redis.from_url(own_server.url) as client:
        yield client


def read_problems() -> dict[str, Any]:
    [report] = run_cli("doctor", "--json").document["queues"]
    return {item["id"]: item for item in report["server"] + report["notices"]}


def follow(problem_id: str, index: int = -1) -> None:
    """Run one of the commands in a hint as an argument of manage.py."""
    command = re.findall("`(.+?)`", read_problems()[problem_id]["hint"])[index]
    program, *arguments = shlex.split(command)
    assert program == "group_queues"
    result = run_cli(*arguments)
    if "--yes" in result.error:  # There is no terminal to confirm on.
        result = run_cli(*arguments, "--yes")
    assert result.code == 0, result


def test_rate_override() -> None:
    run_cli("rate", "5/s")

    follow("rate-override")

    assert "rate-override" not in read_problems()


def test_resharded(settings: Any) -> None:
    publish("note", 1, group="order")
    run_cli("reshard", "--to", "2", "--allow-previous", "--yes")
    configure_queue(settings, SHARDS=2)

    follow("resharded")

    assert "resharded" not in read_problems()


@pytest.mark.parametrize("choice", ["retry", "drop"])
def test_rejected_outbox_row(settings: Any, default_client: redis.Redis, choice: str) -> None:
    configure_queue(settings, OUTBOX=True)
    publish("note", 1, group="one", dedup_key="key")
    publish("note", 2, group="other", dedup_key="key")
    default_client.delete(*default_client.keys(f"{get_queue().prefix}:dedup*"))  # It has expired.

    follow("outbox-refused", ["retry", "drop"].index(choice))

    assert "outbox-refused" not in read_problems()


def test_repeated_webhook_with_a_changed_field(settings: Any, admin_client: Client) -> None:
    configure_queue(settings, OUTBOX=True, DURABLE=True)
    dashboard = reverse("admin:groupqueue_groupqueue_changelist")
    receive = shop.note.using(dedup_key="evt-9")
    original = receive.enqueue(1)
    receive.enqueue(2)
    assert "DEDUP_BY" not in read_problems()["outbox-refused"]["hint"]
    assert "its own keys" in admin_client.get(dashboard).content.decode()

    configure_queue(settings, DEDUP_BY="key")
    with pytest.raises(AssertionError, match="rejected by the queue: 1"):
        follow("outbox-refused", 0)  # The setting doesn't apply to this row, and its key is taken.
    follow("outbox-refused", 1)
    repeat = receive.enqueue(3)

    assert "outbox-refused" not in read_problems()
    assert repeat.id == original.id
    assert run_until_empty().processed == 1


def test_kept_rows_without_durable(settings: Any) -> None:
    configure_queue(settings, OUTBOX=True, DURABLE=True)
    publish("note", 1, group="order")
    run_cli("relay")
    configure_queue(settings, DURABLE=False)

    follow("durable-off")

    assert "durable-off" not in read_problems()


def test_server_configuration(own_client: redis.Redis) -> None:
    own_client.config_set("maxmemory-policy", "allkeys-lru")
    own_client.config_set("appendonly", "no")
    own_client.execute_command("ACL SETUSER default -hset")

    [rule] = re.findall(r"(ACL SETUSER .+?)\. ", read_problems()["permissions"]["hint"])
    own_client.execute_command(*shlex.split(rule))
    for problem_id in ("eviction", "no-append-only-file"):
        name, value = re.findall(r"Set (\S+) to (\w+)", read_problems()[problem_id]["hint"])[0]
        own_client.config_set(name, value)

    assert read_problems().keys().isdisjoint({"permissions", "eviction", "no-append-only-file"})


@pytest.mark.parametrize(
    ("restriction", "level"),
    [
        ("CONFIG SET maxmemory 1", "notice"),
        ("CONFIG SET min-replicas-to-write 1", "warning"),
        ("ACL SETUSER default -@write", "warning"),
    ],
)
def test_unloaded_schedule_on_a_server_that_rejects_writes(
    own_client: redis.Redis, monkeypatch: pytest.MonkeyPatch, restriction: str, level: str
) -> None:
    monkeypatch.setattr(registry, "_handlers", {})
    handler("report", every="365d")(lambda delivery: None)
    own_client.execute_command(*restriction.split())
    queue = get_queue()

    problems = find_problems(queue, queue.snapshot(), None)

    levels = {problem.id: problem.level for problem in problems if problem.id != "memory"}
    assert levels == {"schedule-overdue": level}
