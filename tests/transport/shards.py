"""How does a test reach one shard, whatever executor and server it is on?"""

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
from groupqueue.core.calls import ScriptCall, Settlement, Turned
from groupqueue.core.identifiers import new_id
from groupqueue.core.keys import ShardKeys
from groupqueue.core.messages import Envelope, Lease
from groupqueue.transport import scripts
from groupqueue.transport.async_redis import AsyncRedisTransport
from groupqueue.transport.redis import RedisTransport

T = TypeVar("T")

THREADS = 32
ONE_HOUR = 3600.0
"""A lease that does not run out under a test, however slow the machine."""


class InThreads:
    """A RedisTransport whose every call runs in a thread, so that it is awaited as its twin is."""

    def __init__(self, transport: RedisTransport) -> None:
        self.unwrapped = transport
        self._threads = ThreadPoolExecutor(THREADS)

    def __getattr__(self, name: str) -> Any:
        method = getattr(self.unwrapped, name)

        async def call(*args: Any, **kwargs: Any) -> Any:
            bound = functools.partial(method, *args, **kwargs)
            return await asyncio.get_running_loop().run_in_executor(self._threads, bound)

        return call

    async def close(self) -> None:
        """End the threads, then the connections."""
        self._threads.shutdown()
        self.unwrapped.close()


class Shard:
    """One shard: a transport to work with and a plain client to look inside."""

    def __init__(self, transport: Any, client: redis.Redis, prefix: str) -> None:
        self.transport = transport
        self.unwrapped = getattr(transport, "unwrapped", transport)
        """The transport itself, whose settings a test may change."""
        self.redis = client
        self.prefix = prefix
        self.keys = ShardKeys(prefix)
        self._created = time.monotonic()

    @property
    def clock_tolerance_ms(self) -> float:
        """How far two clock readings may differ: a process can be preempted between them."""
        return 5 + (time.monotonic() - self._created) * 1000

    async def publish(self, group: str, *payloads: bytes, priority: int = 0) -> list[str]:
        """Publish the payloads one after the other; return the messages' ids."""
        return [await self.transport.publish(group, body, priority) for body in payloads or [b"1"]]

    async def publish_many(self, messages: Sequence[tuple[str, bytes, int]]) -> list[str]:
        """Publish (group, payload, tier) by the thousand; return the messages' ids."""
        envelopes = [envelope(group, body, tier) for group, body, tier in messages]
        for start in range(0, len(envelopes), 1000):
            await self.transport.publish_envelopes(envelopes[start : start + 1000])
        return [sent.id for sent in envelopes]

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
    ) -> Turned:
        """Settle, and claim what is due."""
        return await self.transport.turn(
            worker, settlements, want, visibility=visibility, **options
        )

    async def perform(self, build: Callable[..., ScriptCall[T]], *args: Any, **options: Any) -> T:
        """Perform one of the calls in `core.calls` on this shard."""
        return await self.transport.perform(build(self.prefix, *args, **options))

    async def count(self, operation: Awaitable[object]) -> dict[str, int]:
        """Return how often an operation sent each command, its script's among them."""
        self.redis.config_resetstat()
        await operation
        told = self.redis.info("commandstats")
        # The first to count in a minute lets that minute's figures expire.
        left_out = ("cmdstat_info", "cmdstat_config|resetstat", "cmdstat_expire")
        return {name: row["calls"] for name, row in told.items() if name not in left_out}

    async def follow(self, flow: Generator[ScriptCall[Any], Any, T], reply: Any = None) -> T:
        """Perform an operation that takes several calls, from its first call or a reply on."""
        try:
            while True:
                reply = await self.transport.perform(flow.send(reply))
        except StopIteration as end:
            return end.value

    async def redrive(self, *, to_tail: bool = False) -> int:
        """Put up to a hundred dead letters back, the oldest first; return how many it were."""
        entries = [entry.decode() for entry, _ in self.redis.xrange(self.named("dead"), count=100)]
        return await self.perform(calls.redrive, entries, to_tail=to_tail)

    @contextmanager
    def row(self, name: object) -> Iterator[None]:
        """Try one row of a table on an empty server; a failure names the row."""
        self.redis.flushdb()
        with row(name):
            yield

    async def claim_all(self, worker_id: str = "worker", visibility: float = 60) -> list[Lease]:
        """Claim until nothing is due."""
        leases: list[Lease] = []
        while lease := await self.transport.claim(worker_id, visibility):
            leases.append(lease)
        return leases

    def expire_lease(self, group: str) -> None:
        """Do what time would: the lock is gone and the deadline has passed."""
        tier, _ = self.place(group)
        self.redis.delete(self.keys.lock(group))
        self.make_due(group, tier)

    def make_due(self, group: str, tier: int) -> None:
        """Move a group's moment into the past."""
        self.redis.zadd(self.keys.ready(tier), {group: self.now_ms() - 1000})

    def place(self, group: str) -> tuple[int, float]:
        """Return the one tier that a group stands in, and its score there."""
        found = self.places(group)
        assert len(found) == 1, f"{group!r} stands in {found}"
        return found[0]

    def places(self, group: str) -> list[tuple[int, float]]:
        """Return each tier that a group stands in, with its score there."""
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
        """Return the full name of one of the shard's own keys."""
        return self.keys.named(name)

    def names(self) -> set[str]:
        """Return the shard's keys without their prefix."""
        found = self.redis.keys("*")
        return {
            key.decode(errors="surrogateescape").removeprefix(self.prefix + ":") for key in found
        }

    def dump(self, *, without: str = "") -> dict[str, tuple[str, Any, int]]:
        """Return everything that the server holds: type, content and expiry of each key.

        What begins with a name may be left out.
        """
        left_out = self.named(without).encode() if without else b"-"
        return {
            key.decode(errors="surrogateescape"): (kind.decode(), _CONTENT[kind](found), expiry)
            for key, kind, found, expiry in self.redis.eval(READ_ALL, 0)
            if not key.startswith(left_out)
        }

    def expiry(self, key: str | bytes) -> int:
        """Return the epoch-ms at which a key expires, -1 for never."""
        return self.redis.execute_command("PEXPIRETIME", key)


@contextmanager
def row(name: object) -> Iterator[None]:
    """Try one row of a table; a failure names the row."""
    try:
        yield
    except BaseException as error:
        error.add_note(f"in the row {name!r}")
        raise


async def until(attempt: Callable[[], Awaitable[Any]], *, seconds: float = 20.0) -> Any:
    """Return the first answer of an attempt that is true; raise TimeoutError without one."""
    async with asyncio.timeout(seconds):
        while True:
            if answer := await attempt():
                return answer
            await asyncio.sleep(0.01)


def envelope(group: str, body: bytes = b"1", tier: int = 0) -> Envelope:
    """Return a message ready to be sent."""
    return Envelope(new_id(), group, tier, body)


@contextmanager
def open_client(url: str, *, emptied: bool = True) -> Iterator[redis.Redis]:
    """Give a plain client of a server, which is emptied first."""
    client = redis.Redis.from_url(url, retry=None)
    try:
        if emptied:
            client.flushdb()
        yield client
    finally:
        client.close()


@asynccontextmanager
async def open_transport(mode: str, url: str, prefix: str, **options: Any) -> AsyncIterator[Any]:
    """Give a transport to a server by URL, to be awaited whichever executor it is."""
    with contextmanager(_handed_in)(mode, url) as client:
        transport: Any = (
            AsyncRedisTransport(client, prefix, **options)
            if mode == "async"
            else InThreads(RedisTransport(client, prefix, **options))
        )
        try:
            yield transport
        finally:
            await transport.close()


@asynccontextmanager
async def reach_fake(mode: str, prefix: str) -> AsyncIterator[Shard]:
    """Give a shard that lives in this process, as users' unit tests have it."""
    server = fakeredis.FakeServer()
    raw_client = fakeredis.FakeRedis(server=server)
    transport: Any = (
        AsyncRedisTransport(fakeredis.FakeAsyncRedis(server=server), prefix)
        if mode == "async"
        else InThreads(RedisTransport(fakeredis.FakeRedis(server=server), prefix))
    )
    try:
        yield Shard(transport, raw_client, prefix)
    finally:
        await transport.close()
        raw_client.close()


def load_scripts(client: redis.Redis) -> None:
    """Have the server know every script, so that no call needs its EVAL fallback."""
    for name in scripts.names():
        client.script_load(scripts.load(name).source)


def _handed_in(mode: str, url: str) -> Iterator[Any]:
    # A transport opens connections of its own; this client is only asked where to. Being told
    # to retry, it would send a turn twice.
    errors: list[type[Exception]] = [redis.ConnectionError, redis.TimeoutError]
    if mode == "async":
        patience = AsyncRetry(ConstantBackoff(0.01), 5)
        yield redis.asyncio.Redis.from_url(url, retry=patience, retry_on_error=errors)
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


def _by_name(flat: list[bytes]) -> dict[bytes, bytes]:
    return dict(zip(flat[::2], flat[1::2], strict=True))


_CONTENT: dict[bytes, Callable[[Any], Any]] = {
    b"string": bytes,
    b"list": list,
    b"hash": _by_name,
    b"zset": lambda flat: {member: float(score) for member, score in _by_name(flat).items()},
    b"set": set,
    b"stream": list,
}
