"""Tests for forking while the parent's threads are using groupqueue."""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest
import redis
import redis.asyncio

from groupqueue import signals
from groupqueue.signals import message_published
from groupqueue.transport import connections
from groupqueue.transport.async_redis import AsyncRedisTransport
from groupqueue.transport.redis import RedisTransport
from support.servers import Server
from tests.transport.shards import ThreadedTransport
from tests.worker.fork_server import run_python

DEADLINE_SECONDS = 60

PROGRAM = """
import asyncio, os, sys, threading, time, warnings
import django, redis
from django.conf import settings

warnings.simplefilter("ignore")
url, children = sys.argv[1], int(sys.argv[2])
settings.configure(INSTALLED_APPS=["groupqueue"], GROUPQUEUE={"default": {"CONNECTION": url}})
django.setup()

from groupqueue import apublish, publish, signals
from groupqueue.transport.redis import RedisTransport

signals.message_published.connect(lambda **kwargs: None, weak=False)
own = RedisTransport(redis.Redis.from_url(url), "gq:{own:0}")

def publish_everywhere(group):
    publish("topic", {}, group=group)
    own.publish(group, b"1")

def publish_forever(group):
    while True:
        publish_everywhere(group)

publish_everywhere("parent")  # Trigger lazy imports first, since they hold locks too.
for number in range(6):
    threading.Thread(target=publish_forever, args=(f"parent-{number}",), daemon=True).start()

pids = []
for number in range(children):
    pid = os.fork()
    if pid == 0:
        publish_everywhere("child")
        asyncio.run(apublish("topic", {}, group="child"))
        os._exit(0)
    pids.append(pid)

deadline = time.monotonic() + float(sys.argv[3])
ended = []
while len(ended) < children and time.monotonic() < deadline:
    pid, status = os.waitpid(-1, os.WNOHANG)
    if pid:
        ended.append(status)
    else:
        time.sleep(0.01)
for pid in pids:
    try:
        os.kill(pid, 9)
    except ProcessLookupError:
        pass
print(ended.count(0), flush=True)
os._exit(0)
"""


@pytest.mark.long
@pytest.mark.failure_mode(row=19)
def test_fork_is_safe_while_threads_are_publishing(server: Server, redis_client: redis.Redis):
    children = 10

    result = run_python("-c", PROGRAM, server.url, str(children), str(DEADLINE_SECONDS))

    assert (result.stdout, result.stderr) == (f"{children}\n", "")
    assert redis_client.llen("gq:{default:0}:q:child") == 2 * children
    assert redis_client.llen("gq:{own:0}:q:child") == children


@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
@pytest.mark.parametrize("mode", ["sync", "async"])
@pytest.mark.failure_mode(row=19)
async def test_child_does_not_share_parent_connections(
    server: Server, redis_client: redis.Redis, queue_prefix: str, mode: str
):
    transport: Any = (
        AsyncRedisTransport(redis.asyncio.Redis.from_url(server.url), queue_prefix)
        if mode == "async"
        else ThreadedTransport(RedisTransport(redis.Redis.from_url(server.url), queue_prefix))
    )
    unwrapped = getattr(transport, "unwrapped", transport)

    async def connection_after(body: bytes) -> int:
        await transport.publish("group", body)
        client_id = unwrapped.client.client_id()
        return await client_id if mode == "async" else client_id

    parent_id = await connection_after(b"parent")
    reader, writer = os.pipe()

    def work() -> None:
        # The child must not use the parent's event loop.
        gc.collect()
        asyncio.set_event_loop(None)
        asyncio._set_running_loop(None)
        if mode == "sync":
            unwrapped.publish("group", b"child")
            os.write(writer, b"%d" % unwrapped.client.client_id())
            unwrapped.close()
        else:
            os.write(writer, b"%d" % asyncio.run(connection_after(b"child")))

    assert run_in_child(work) == 0

    assert int(os.read(reader, 100)) != parent_id
    os.close(reader)
    os.close(writer)
    # The parent's connection survives the child's exit.
    assert await connection_after(b"parent again") == parent_id
    await transport.close()
    # With a shared publisher name, one of the calls would have been dropped as a retry.
    assert redis_client.llen(f"{queue_prefix}:q:group") == 3
    assert len(redis_client.keys(f"{queue_prefix}:publisher:*")) == 2


def run_in_child(work: Callable[[], object]) -> int:
    """Call `work` in a forked child and return its exit status."""
    pid = os.fork()
    if pid == 0:
        try:
            work()
        except BaseException:
            os._exit(1)
        os._exit(0)
    deadline = time.monotonic() + DEADLINE_SECONDS
    while time.monotonic() < deadline:
        ended, status = os.waitpid(pid, os.WNOHANG)
        if ended:
            return status
        time.sleep(0.01)
    os.kill(pid, signal.SIGKILL)
    return os.waitpid(pid, 0)[1]


@contextmanager
def held_in_thread(lock: Any) -> Iterator[None]:
    """Hold a lock in another thread."""
    held, free = threading.Event(), threading.Event()

    def hold() -> None:
        with lock:
            held.set()
            free.wait()

    thread = threading.Thread(target=hold)
    thread.start()
    held.wait()
    try:
        yield
    finally:
        free.set()
        thread.join()


@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
def test_fork_is_safe_while_pool_lock_is_held(
    server: Server, redis_client: redis.Redis, queue_prefix: str
):
    transport = RedisTransport(redis.Redis.from_url(server.url), queue_prefix)
    transport.publish("group", b"parent")

    with held_in_thread(transport.client.connection_pool._lock):
        assert run_in_child(lambda: transport.publish("group", b"child")) == 0

    transport.publish("group", b"parent again")
    transport.close()
    assert redis_client.llen(f"{queue_prefix}:q:group") == 3


@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
def test_fork_is_safe_while_transport_cache_lock_is_held():
    connections.reset_transports()

    with held_in_thread(connections._lock):
        assert run_in_child(connections.get_transport) == 0


@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
def test_fork_is_safe_while_signal_lock_is_held():
    def receiver(**_arguments: object) -> None:
        """Do nothing. The signal is only sent if it has at least one receiver."""

    message_published.connect(receiver)
    try:
        with held_in_thread(message_published.lock):
            assert run_in_child(lambda: signals.send(message_published, None)) == 0
    finally:
        message_published.disconnect(receiver)
