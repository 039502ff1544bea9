"""A test wrapper around one shard that works with either transport and any server."""

from __future__ import annotations

import asyncio
import functools
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager
from typing import Any, TypeVar

import fakeredis
import redis
import redis.asyncio
from redis.asyncio.retry import Retry as AsyncRetry
from redis.backoff import ConstantBackoff
from redis.retry import Retry

from groupqueue.core import calls
from groupqueue.core.calls import FetchResult, ScriptCall, Settlement
from groupqueue.core.identifiers import new_id
from groupqueue.core.messages import Envelope, Lease
from groupqueue.transport import scripts
from groupqueue.transport.async_redis import AsyncRedisTransport
from groupqueue.transport.redis import RedisTransport
from support.keys import ShardKeys

T = TypeVar("T")

THREADS = 32
ONE_HOUR = 3600.0
"""A lease duration that no test outlasts, even on a slow machine."""


class ThreadedTransport:
    """Runs a RedisTransport's methods in threads, so that tests can await either transport."""

    def __init__(self, transport: RedisTransport) -> None:
        self.unwrapped = transport
        self.may_block = False
        """Whether to block the event loop, which is faster, if it has no other task."""
        self._threads = ThreadPoolExecutor(THREADS)

    def __getattr__(self, name: str) -> Any:
        method = getattr(self.unwrapped, name)

        async def call(*args: Any, **kwargs: Any) -> Any:
            if self.may_block and name != "wait_for_wakeup" and len(asyncio.all_tasks()) == 1:
                return method(*args, **kwargs)
            bound = functools.partial(method, *args, **kwargs)
            return await asyncio.get_running_loop().run_in_executor(self._threads, bound)

        return call

    async def close(self) -> None:
        """Shut down the threads, then close the connections."""
        self._threads.shutdown()
        self.unwrapped.close()


class Shard:
    """A shard with the transport under test and a raw client for inspecting its keys."""

    def __init__(self, transport: Any, client: redis.Redis, prefix: str) -> None:
        self.transport = transport
        self.unwrapped = getattr(transport, "unwrapped", transport)
        """The underlying transport, for tests that change its options."""
        self.redis = client
        self.prefix = prefix
        self.keys = ShardKeys(prefix)
        self._created = time.monotonic()

    @property
    def clock_tolerance_ms(self) -> float:
        """The tolerance when comparing two clock readings. It allows for process preemption."""
        return 5 + (time.monotonic() - self._created) * 1000

    async def publish(self, group: str, *payloads: bytes, priority: int = 0) -> list[str]:
        """Publish the payloads in order and return the message ids."""
        return [await self.transport.publish(group, body, priority) for body in payloads or [b"1"]]

    async def publish_many(self, messages: Sequence[tuple[str, bytes, int]]) -> list[str]:
        """Publish (group, payload, tier) tuples in bulk and return the message ids."""
        envelopes = [envelope(group, body, tier) for group, body, tier in messages]
        for start in range(0, len(envelopes), 1000):
            await self.transport.publish_envelopes(envelopes[start : start + 1000])
        return [message.id for message in envelopes]

    async def claim(self) -> Any:
        """Lease the group that has waited longest; return the lease, or None."""
        return await self.transport.claim("worker", ONE_HOUR)

    async def turn(
        self,
        *settlements: Settlement,
        want: int = 50,
        worker: str = "worker",
        visibility: float = ONE_HOUR,
        **options: Any,
    ) -> FetchResult:
        """Settle deliveries and claim due groups."""
        return await self.transport.fetch(
            worker, settlements, want, visibility=visibility, **options
        )

    async def perform(self, build: Callable[..., ScriptCall[T]], *args: Any, **options: Any) -> T:
        """Perform one of the calls in `core.calls` on this shard."""
        return await self.transport.perform(build(self.prefix, *args, **options))

    async def count(self, operation: Awaitable[object]) -> dict[str, int]:
        """Count the commands that an operation runs, including those inside scripts."""
        self.redis.config_resetstat()
        await operation
        stats = self.redis.info("commandstats")
        # EXPIRE only runs for the first counter update of each minute.
        excluded = ("cmdstat_info", "cmdstat_config|resetstat", "cmdstat_expire")
        return {name: row["calls"] for name, row in stats.items() if name not in excluded}

    async def follow(self, flow: Generator[ScriptCall[Any], Any, T], reply: Any = None) -> T:
        """Run a flow to completion. To resume a started flow, pass the `reply` that it expects."""
        try:
            while True:
                reply = await self.transport.perform(flow.send(reply))
        except StopIteration as end:
            return end.value

    async def redrive(self, *, to_tail: bool = False) -> int:
        """Redrive up to 100 dead letters, oldest first, and return how many were redriven."""
        entries = [entry.decode() for entry, _ in self.redis.xrange(self.named("dead"), count=100)]
        return await self.perform(calls.dead_letters.redrive, entries, to_tail=to_tail)

    @contextmanager
    def row(self, name: object) -> Iterator[None]:
        """Run one case of a table-driven test on an empty database."""
        self.redis.flushdb()
        with row(name):
            yield

    async def claim_all(self, worker_id: str = "worker", visibility: float = 60) -> list[Lease]:
        """Claim groups until none is due."""
        leases: list[Lease] = []
        while lease := await self.transport.claim(worker_id, visibility):
            leases.append(lease)
        return leases

    def expire_lease(self, group: str) -> None:
        """Simulate lease expiry by deleting the lock and making the group due."""
        tier, _ = self.place(group)
        self.redis.delete(self.keys.lock(group))
        self.make_due(group, tier)

    def make_due(self, group: str, tier: int) -> None:
        """Move a group's due time into the past."""
        self.redis.zadd(self.keys.ready(tier), {group: self.now_ms() - 1000})

    def place(self, group: str) -> tuple[int, float]:
        """Return a group's tier and score, asserting that it is in exactly one ready set."""
        entries = self.places(group)
        assert len(entries) == 1, f"{group!r} is in {entries}"
        return entries[0]

    def places(self, group: str) -> list[tuple[int, float]]:
        """Return (tier, score) for each ready set that contains the group."""
        member = group.encode(errors="surrogateescape")
        scores = [(tier, self.redis.zscore(self.keys.ready(tier), member)) for tier in range(5)]
        return [(tier, score) for tier, score in scores if score is not None]

    def now_ms(self) -> float:
        """Return the server's time."""
        seconds, microseconds = self.redis.time()
        return seconds * 1000 + microseconds / 1000

    def depth(self, group: str) -> int:
        """Return how many messages a group has."""
        return self.redis.llen(self.keys.fifo(group).encode(errors="surrogateescape"))

    def named(self, name: str) -> str:
        """Return the full name of a shard-level key."""
        return self.keys.named(name)

    def names(self) -> set[str]:
        """Return the shard's keys without their prefix."""
        keys = self.redis.keys("*")
        return {
            key.decode(errors="surrogateescape").removeprefix(self.prefix + ":") for key in keys
        }

    def dump(self, *, without: str = "") -> dict[str, tuple[str, Any, int]]:
        """Return the type, value and expiry of each key that doesn't have the prefix `without`."""
        excluded = self.named(without).encode() if without else b"-"
        return {
            key.decode(errors="surrogateescape"): (kind.decode(), _DECODERS[kind](value), expiry)
            for key, kind, value, expiry in self.redis.eval(READ_ALL, 0)
            if not key.startswith(excluded)
        }

    def expiry(self, key: str | bytes) -> int:
        """Return a key's expiry in epoch milliseconds, or -1 if it has none."""
        return self.redis.execute_command("PEXPIRETIME", key)


@contextmanager
def row(name: object) -> Iterator[None]:
    """Run one case of a table-driven test, adding its name to any failure."""
    try:
        yield
    except BaseException as error:
        error.add_note(f"Test case: {name!r}")
        raise


async def until(attempt: Callable[[], Awaitable[Any]], *, seconds: float = 20.0) -> Any:
    """Poll `attempt` and return its first truthy result, or raise TimeoutError."""
    async with asyncio.timeout(seconds):
        while True:
            if result := await attempt():
                return result
            await asyncio.sleep(0.01)


def envelope(group: str, body: bytes = b"1", tier: int = 0) -> Envelope:
    """Return a message ready to be sent."""
    return Envelope(new_id(), group, tier, body)


@contextmanager
def open_client(url: str, *, flush: bool = True) -> Iterator[redis.Redis]:
    """Yield a redis-py client, flushing the database first by default."""
    client = redis.Redis.from_url(url, retry=None)
    try:
        if flush:
            client.flushdb()
        yield client
    finally:
        client.close()


@asynccontextmanager
async def open_transport(mode: str, url: str, prefix: str, **options: Any) -> AsyncIterator[Any]:
    """Yield a sync or async transport for a URL, with awaitable methods in both cases."""
    with contextmanager(_project_client)(mode, url) as client:
        transport: Any = (
            AsyncRedisTransport(client, prefix, **options)
            if mode == "async"
            else ThreadedTransport(RedisTransport(client, prefix, **options))
        )
        try:
            yield transport
        finally:
            await transport.close()


@asynccontextmanager
async def open_fake_shard(mode: str, prefix: str) -> AsyncIterator[Shard]:
    """Yield a shard backed by fakeredis."""
    server = fakeredis.FakeServer()
    raw_client = fakeredis.FakeRedis(server=server)
    transport: Any = (
        AsyncRedisTransport(fakeredis.FakeAsyncRedis(server=server), prefix)
        if mode == "async"
        else ThreadedTransport(RedisTransport(fakeredis.FakeRedis(server=server), prefix))
    )
    try:
        yield Shard(transport, raw_client, prefix)
    finally:
        await transport.close()
        raw_client.close()


def load_scripts(client: redis.Redis) -> None:
    """Preload all scripts, so that no call falls back to EVAL."""
    for name in scripts.names():
        client.script_load(scripts.load(name).source)


def _project_client(mode: str, url: str) -> Iterator[Any]:
    # Enable retries on purpose. A transport that inherited them would send a fetch twice.
    errors: list[type[Exception]] = [redis.ConnectionError, redis.TimeoutError]
    if mode == "async":
        retry = AsyncRetry(ConstantBackoff(0.01), 5)
        yield redis.asyncio.Redis.from_url(url, retry=retry, retry_on_error=errors)
        return
    client = redis.Redis.from_url(url, retry=Retry(ConstantBackoff(0.01), 5), retry_on_error=errors)
    try:
        yield client
    finally:
        client.close()


READ_ALL = """
local found = {}
for index, key in ipairs(redis.call("KEYS", "*")) do
  local kind, content = redis.call("TYPE", key).ok, nil
  if kind == "string" then content = redis.call("GET", key)
  elseif kind == "list" then content = redis.call("LRANGE", key, 0, -1)
  elseif kind == "hash" then content = redis.call("HGETALL", key)
  elseif kind == "zset" then content = redis.call("ZRANGE", key, 0, -1, "WITHSCORES")
  elseif kind == "set" then content = redis.call("SMEMBERS", key)
  else content = redis.call("XRANGE", key, "-", "+") end
  found[index] = { key, kind, content, redis.call("PEXPIRETIME", key) }
end
return found"""


def _pairs_to_dict(flat: list[bytes]) -> dict[bytes, bytes]:
    return dict(zip(flat[::2], flat[1::2], strict=True))


_DECODERS: dict[bytes, Callable[[Any], Any]] = {
    b"string": bytes,
    b"list": list,
    b"hash": _pairs_to_dict,
    b"zset": lambda flat: {member: float(score) for member, score in _pairs_to_dict(flat).items()},
    b"set": set,
    b"stream": list,
}
