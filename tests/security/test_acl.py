"""Tests that the documented ACL rules are sufficient and deny unrelated commands."""

from __future__ import annotations

import uuid
from collections.abc import Iterator

import pytest
import redis

from groupqueue import apublish, get_queue
from groupqueue.transport.connections import get_async_transport, get_transport, reset_transports
from support.servers import Server
from tests.management.conftest import run_cli
from tests.markdown import DOCS, blocks
from tests.worker.harness import WorkerHarness

QUEUE = "minimal"


@pytest.fixture
def acl_admin(
    harness: WorkerHarness, server: Server, redis_client: redis.Redis
) -> Iterator[redis.Redis]:
    """Configure a queue with the documented ACL user, and yield an unrestricted client."""
    [recipe] = blocks((DOCS / "operations/security.md").read_text(), "text")
    user = f"user-{uuid.uuid4().hex}"
    redis_client.execute_command(
        *recipe.text.replace("SETUSER groupqueue", f"SETUSER {user}").split()
    )
    redis_client.acl_log_reset()
    url = server.url.replace("redis://", f"redis://{user}:password@")
    harness.add_queue(QUEUE, CONNECTION=url)
    yield redis_client
    harness.close()
    reset_transports()
    redis_client.acl_deluser(user)


def test_acl_allows_workers(harness: WorkerHarness, acl_admin: redis.Redis) -> None:
    harness.add_queue(
        QUEUE,
        **harness.config.queues[QUEUE],
        RATE="1000/s",
        DEAD_RETENTION={"age": 3600, "count": 10},
        ON_EXHAUSTED="dead_letter",
        MAX_ATTEMPTS=1,
    )
    for topic in ("note", "note.async", "fail", "snooze", "steer"):
        harness.publish(topic, topic, queue=QUEUE, error="reject", until="seconds")
    worker = harness.start_worker("--concurrency", 4, queues=[QUEUE])
    harness.wait_for_ended(2)
    harness.open_gate()
    harness.wait_for_ended(3)
    harness.traces.wait_for("message_dead", 2)

    worker.signal()

    assert worker.wait() == 0
    reasons = {letter.reason for letter in get_queue(QUEUE).dead_letters().letters}
    assert reasons == {"max_attempts", "no such order"}
    assert denied_commands(acl_admin) == []


def test_acl_allows_management_commands(harness: WorkerHarness, acl_admin: redis.Redis) -> None:
    for command in [
        ["stats"],
        ["groups"],
        ["groups", "--state", "held", "--all"],
        ["explain", "g"],
        ["peek", "g", "--payloads"],
        ["scheduled"],
        ["dead"],
        ["pause", "g"],
        ["resume", "g"],
        ["stop", "--yes"],
        ["start"],
        ["rate", "10/m", "--group", "g"],
        ["rate", "none"],
        ["set-tier", "g", "3"],
        ["skip", "g", "0", "--yes"],
        ["release", "g", "--yes"],
        ["redrive", "--all"],
        ["drop", "--all", "--yes"],
        ["cancel", "0", "--yes"],
        ["reschedule", "0", "--delay", "5"],
        ["purge", "g", "--yes"],
        ["doctor", "--repair", "--yes"],
        ["watch", "--count", "1"],
    ]:
        harness.publish("note", "g", queue=QUEUE)

        result = run_cli(*command, "--queue", QUEUE)

        assert result.code in (0, 1), result
        assert denied_commands(acl_admin) == [], command


async def test_acl_allows_async_api(harness: WorkerHarness, acl_admin: redis.Redis) -> None:
    await apublish("note", {}, group="g", queue=QUEUE, on_commit=False)
    transport = get_async_transport(QUEUE)
    lease = await transport.claim("worker", 60)
    assert lease is not None
    assert await transport.wait_for_wakeup(10)
    await transport.ack(lease)
    assert (await get_queue(QUEUE).aexplain("g")).state == "empty"
    await transport.close()

    assert denied_commands(acl_admin) == []


def test_acl_denies_other_commands(harness: WorkerHarness, acl_admin: redis.Redis) -> None:
    client = get_transport(QUEUE).client
    forbidden = (
        ["FLUSHALL"],
        ["CONFIG", "GET", "*"],
        ["KEYS", "*"],
        ["ACL", "LIST"],
        ["SHUTDOWN"],
        ["SCRIPT", "FLUSH"],
        ["GET", "session:1"],
        ["PUBLISH", "channel", "1"],
        ["MONITOR"],
        ["EVAL", "return redis.call('GET', 'session:1')", "0"],
    )

    for command in forbidden:
        with pytest.raises(redis.ResponseError, match=r"permission|can't access"):
            client.execute_command(*command)


def denied_commands(client: redis.Redis) -> list[object]:
    """Return the entries in the server's ACL log."""
    return list(client.acl_log())
