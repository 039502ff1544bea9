"""Tests for waiting for replicas with the CONFIRM setting."""

from __future__ import annotations

import asyncio
import pickle
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

import pytest
import redis

from groupqueue import (
    Outgoing,
    RedisTransport,
    apublish,
    apublish_many,
    conf,
    publish,
    publish_many,
)
from groupqueue.core import calls
from groupqueue.exceptions import DedupConflict, NotConfirmed, ServerUnavailable
from groupqueue.transport.base import raw_envelope
from support.clusters import HOST, is_in_sync, send_command
from support.servers import Server, free_port, start_server, wait_until
from tests.transport.shards import ONE_HOUR

WAIT_MS = "groupqueue.transport.driver.write_confirmation.WAIT_MS"
pytestmark = pytest.mark.usefixtures("long_waits", "instant_retries")


@pytest.fixture(scope="module")
def replica(spare_server: Server, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    """A replica of `spare_server`."""
    send_command(spare_server, "CONFIG", "SET", "repl-diskless-sync", "no")
    options = ("--replicaof", HOST, str(spare_server.port))
    server = start_server(spare_server.kind, tmp_path_factory.mktemp("replica"), extra_args=options)
    try:
        wait_until(lambda: is_in_sync(server), "the replica")
        yield server
    finally:
        server.kill()


@contextmanager
def lagging(replica: Server) -> Iterator[None]:
    """Suspend a replica, so that it stays connected but acknowledges nothing."""
    replica.pause()
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(WAIT_MS, 1)
            yield
    finally:
        replica.resume()


async def sync_publish(*args: Any, **kwargs: Any) -> str:
    """Run the sync `publish()` in a thread."""
    return await asyncio.to_thread(publish, *args, **kwargs)


@pytest.mark.parametrize("send", [sync_publish, apublish])
async def test_publish_waits_for_replica_or_raises_not_confirmed(
    send: Any, spare_server: Server, replica: Server, settings: Any, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(WAIT_MS, 3_600_000)
    settings.GROUPQUEUE = {"default": {"CONNECTION": spare_server.url, "CONFIRM": 1}}
    group = send.__name__
    key = f"{conf.get_config().prefix}:q:{group}"

    first = await send("topic", 1, group=group, dedup_key=group)
    assert send_command(replica, "LLEN", key) == 1

    with lagging(replica):
        with pytest.raises(NotConfirmed, match=r"replicas acknowledged.*may be lost") as new:
            await send("topic", 2, group=group)
        with pytest.raises(NotConfirmed) as duplicate:
            await send("topic", 1, group=group, dedup_key=group)
        with pytest.raises(DedupConflict):
            await send("topic", 3, group=group, dedup_key=group)
    stored = [element[:32].decode() for element in send_command(spare_server, "LRANGE", key, 0, -1)]
    assert stored == [first, *new.value.ids]
    assert pickle.loads(pickle.dumps(duplicate.value)).ids == [first]


def test_resent_publish_waits_for_replica_confirmation_but_ack_does_not(
    spare_server: Server, replica: Server, queue_prefix: str
):
    call = calls.publish.publish(
        queue_prefix, [raw_envelope("group", b"1", 0)], publisher="p", sequence=1
    )
    transport = RedisTransport(redis.Redis.from_url(spare_server.url), queue_prefix, confirm=1)

    with lagging(replica), closing(transport):
        for _ in range(2):
            transport.close()
            with pytest.raises(NotConfirmed):
                transport.perform(call)
        assert transport.ack(transport.claim("worker", ONE_HOUR)) == 0


async def test_publish_outcome_is_unknown_if_primary_is_demoted_before_replicas_confirm(
    own_server: Server, settings: Any, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(WAIT_MS, 3_600_000)
    send_command(own_server, "ACL", "SETUSER", "default", "-wait")
    settings.GROUPQUEUE = {"default": {"CONNECTION": own_server.url, "CONFIRM": 1}}
    with pytest.raises(NotConfirmed, match="could not wait"):
        publish("topic", 1, group=None)
    send_command(own_server, "ACL", "SETUSER", "default", "+wait")

    tasks = [asyncio.create_task(send("topic", 1, group=None)) for send in (sync_publish, apublish)]
    await asyncio.to_thread(
        wait_until, lambda: b"blocked_clients:2" in send_command(own_server, "INFO"), "both to wait"
    )
    send_command(own_server, "REPLICAOF", HOST, free_port())

    for task in tasks:
        with pytest.raises(ServerUnavailable, match="not known whether"):
            await task


async def test_messages_are_stored_on_all_shards_even_if_replicas_do_not_confirm(
    default_server: Server,
    default_client: redis.Redis,
    settings: Any,
    monkeypatch: pytest.MonkeyPatch,
):
    monkeypatch.setattr(WAIT_MS, 1)
    settings.GROUPQUEUE = {"default": {"CONNECTION": default_server.url, "CONFIRM": 1, "SHARDS": 2}}
    messages = [Outgoing("topic", 1, group=f"group-{number}") for number in range(8)]

    with pytest.raises(NotConfirmed) as first:
        publish_many(messages)
    with pytest.raises(NotConfirmed) as second:
        await apublish_many(messages)

    for message, *ids in zip(messages, first.value.ids, second.value.ids, strict=True):
        [key] = default_client.keys(f"*:q:{message.group}")
        assert [element[:32].decode() for element in default_client.lrange(key, 0, -1)] == ids
