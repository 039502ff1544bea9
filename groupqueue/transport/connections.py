"""Create transports from the CONNECTION setting and cache them per process."""

from __future__ import annotations

import asyncio
import functools
import importlib.util
import re
import threading
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

import redis
import redis.asyncio
from django.core.cache import InvalidCacheBackendError
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

from groupqueue import conf
from groupqueue.common import fork_safety, key_prefix_for_tests
from groupqueue.common.system import system
from groupqueue.exceptions import ConfigurationError, GroupQueueError
from groupqueue.transport.async_redis import AsyncRedisTransport
from groupqueue.transport.driver.client_cloning import has_sentinels, is_fake
from groupqueue.transport.driver.cluster_routing import Cluster, format_address, get_cluster
from groupqueue.transport.driver.node_health import Health
from groupqueue.transport.driver.sync_async_conversion import (
    get_type_name,
    is_async,
    to_async_client,
    to_sync_client,
)
from groupqueue.transport.driver.url_parsing import cluster_from_url, from_url, validate_options
from groupqueue.transport.embedded import parse_embedded_url
from groupqueue.transport.embedded.autostart_connections import embedded_client
from groupqueue.transport.error_translation import DRIVER_ERRORS, translate_discovery_error
from groupqueue.transport.redaction import redact_error
from groupqueue.transport.redis import RedisTransport
from groupqueue.transport.urls import CLUSTER_SCHEMES, SCHEMES, validate_url

if TYPE_CHECKING:
    from fakeredis import FakeRedis, FakeServer

MOVING_HINT = (
    "Moving a queue that is in use can lose or repeat its messages, so see"
    ' "Moving to a new Redis" in the manual (docs/operations/moving-data.md).'
)
SHARED_CACHE_HINT = (
    "Move the cache, not the queue, to another server or database. If CONNECTION refers to that"
    f" cache, first set it to the cache's current URL. {MOVING_HINT}"
)

_EMBEDDED_SCHEME = "embedded://"
_DATABASE_NUMBER = re.compile(r"(/|\?db=)\d+(?= |$)")

_lock = threading.Lock()
_transports: dict[str, RedisTransport] = {}
# One per event loop: a connection belongs to the loop it was opened in, and keeps it alive.
_async_transports: dict[asyncio.AbstractEventLoop, dict[str, AsyncRedisTransport]] = {}
# Transports created before the settings changed. Only their own event loop can close them.
_stale_transports: list[tuple[asyncio.AbstractEventLoop, AsyncRedisTransport]] = []
_close_tasks: set[asyncio.Task[None]] = set()
# All transports of a queue share one slot map.
_clusters: dict[str, Cluster] = {}
# Queues with the same CONNECTION share their outage state.
_health: dict[str | int, Health] = {}
used_in_tests: dict[tuple[str, str], redis.Redis | Cluster] = {}
"""A client for each server that tests have used in this process, by location and PREFIX."""


def get_transport(queue: str = "default") -> RedisTransport:
    """Return the process-wide transport for a queue.

    Args:
        queue: Name of the queue.

    Raises:
        UnknownQueue: If the queue is not configured.
    """
    transport = _transports.get(queue)
    if transport is None:
        created = new_transport(queue)
        with _get_lock():
            _share_connections(queue, created, _transports)
            transport = _transports.setdefault(queue, created)
    return transport


def get_async_transport(queue: str = "default") -> AsyncRedisTransport:
    """Return the async transport for a queue in the running event loop.

    Args:
        queue: Name of the queue.

    Raises:
        UnknownQueue: If the queue is not configured.
    """
    loop = asyncio.get_running_loop()
    with _get_lock():
        if loop not in _async_transports:
            _drop_closed_loops()
        by_queue = _async_transports.setdefault(loop, {})
    if queue not in by_queue:
        if _stale_transports:
            task = loop.create_task(_close_stale_transports())
            _close_tasks.add(task)  # The loop only keeps a weak reference.
            task.add_done_callback(_close_tasks.discard)
        config = conf.get_config(queue)
        client = _get_tracked_client(config)
        async_client = client if isinstance(client, Cluster) else to_async_client(client)
        by_queue[queue] = AsyncRedisTransport(async_client, config.prefix, **_options(config))
    return by_queue[queue]


def close() -> None:
    """Close this process's Redis connections for all queues. They reopen on the next call.

    Calls in progress in other threads fail. Use `aclose()` to close async connections.
    """
    for transport in list(_transports.values()):
        transport.close()


async def aclose() -> None:
    """Close the running event loop's Redis connections for all queues.

    This also happens automatically when the loop shuts down.
    """
    await _close_stale_transports()
    for transport in list(_async_transports.get(asyncio.get_running_loop(), {}).values()):
        await transport.close()


async def _close_stale_transports() -> None:
    """Close this event loop's transports that were created before the settings last changed."""
    loop = asyncio.get_running_loop()
    with _get_lock():
        transports = [transport for owner, transport in _stale_transports if owner is loop]
        _stale_transports[:] = [
            (owner, transport) for owner, transport in _stale_transports if owner is not loop
        ]
    for transport in transports:
        await transport.close()


def new_transport(queue: str, *, fail_fast: bool = False) -> RedisTransport:
    """Return a transport with connections that no other transport uses."""
    config = conf.get_config(queue)
    return RedisTransport(
        _get_tracked_client(config), config.prefix, fail_fast=fail_fast, **_options(config)
    )


def new_transports(queues: Iterable[str], *, fail_fast: bool) -> dict[str, RedisTransport]:
    """Return a transport for each queue. They share connections only with each other."""
    transports: dict[str, RedisTransport] = {}
    for queue in queues:
        transport = new_transport(queue, fail_fast=fail_fast)
        _share_connections(queue, transport, transports)
        transports[queue] = transport
    return transports


def location(queue: str) -> str:
    """Return the URL of a queue's server for display, without credentials."""
    return _format_location(_get_client(conf.get_config(queue)))


@functools.cache
def get_identity(queue: str) -> str:
    """Return the configured server and key prefix of a queue. A failover doesn't change them."""
    config = conf.get_config(queue)
    client = _get_client(config)
    parts = [config.prefix, _normalize_location(_format_location(client))]
    if not isinstance(client, Cluster) and has_sentinels(client):
        pool: Any = client.connection_pool
        parts += [
            pool.service_name,
            *sorted(map(_format_location, pool.sentinel_manager.sentinels)),
        ]
    return " ".join(parts)


def get_server_name(queue: str) -> str:
    """Return a name that queues on one server or cluster share, even in different databases."""
    _prefix, _, server = get_identity(queue).partition(" ")
    return _DATABASE_NUMBER.sub("", server)


def shares_cache_database(queue: str, alias: str) -> bool:
    """Return whether a queue uses the same Redis database as the cache `alias`."""
    cache_urls = [
        _format_location(from_url(url, f"CACHES[{alias!r}]['LOCATION']", db=options.get("db") or 0))
        for url, options in conf.cache_locations(alias)
        if url.startswith(SCHEMES)
    ]
    if not cache_urls:
        return False
    queue_url = _normalize_location(location(queue))
    return any(_normalize_location(url) == queue_url for url in cache_urls)


def shares_default_cache(queue: str) -> bool:
    """Return whether clearing the default cache would delete a queue's data."""
    if conf.get_config(queue).connection == "default":
        return True
    try:
        return shares_cache_database(queue, "default")
    except GroupQueueError:
        return False  # Other checks report a CONNECTION that cannot be used.


def check_url(url: str, path: str) -> None:
    """Raise ConfigurationError if `url` is invalid. `path` names the setting in the message."""
    if url.startswith(CLUSTER_SCHEMES):
        cluster_from_url(url, path)
    else:
        from_url(url, path)


def in_memory_client() -> FakeRedis:
    """Return a client for this process's in-memory server, which is only for tests."""
    server = _fake_server()
    from fakeredis import FakeRedis  # noqa: PLC0415 - optional dependency

    return FakeRedis(server=server, host="in-memory")


def _share_connections(
    queue: str, transport: RedisTransport, others: Mapping[str, RedisTransport]
) -> None:
    """Make a new transport use the connections of another queue with the same CONNECTION."""
    connection = conf.get_config(queue).connection
    for name, other in others.items():
        if conf.get_config(name).connection == connection:
            transport.share_connections(other)
            return


def _options(config: conf.QueueConfig) -> dict[str, Any]:
    key = config.connection if isinstance(config.connection, str) else id(config.connection)
    return {
        "health": _health.setdefault(key, Health()),
        "arrival": config.arrival,
        "max_group_depth": config.max_group_depth or 0,
        "failover_timeout": config.failover_timeout,
        "confirm": config.confirm,
    }


def _drop_closed_loops() -> None:
    """Drop the transports of closed loops. Each `async_to_sync()` call can leave one behind."""
    for loop in [loop for loop in _async_transports if loop.is_closed()]:
        del _async_transports[loop]
    _stale_transports[:] = [
        (owner, transport) for owner, transport in _stale_transports if not owner.is_closed()
    ]


@conf.on_reset
def reset_transports() -> None:
    """Drop the cached transports, so that changed settings take effect."""
    with _get_lock():
        dropped = list(_transports.values())
        _transports.clear()
        _clusters.clear()
        get_identity.cache_clear()
        while _health:
            _, health = _health.popitem()
            health.outages.clear()  # Stops the probes.
        _stale_transports.extend(
            (loop, transport)
            for loop, by_queue in _async_transports.items()
            for transport in by_queue.values()
        )
        _async_transports.clear()
    for transport in dropped:
        transport.close()


def uses_cluster(queue: str) -> bool:
    """Return whether this process has a cluster client for a queue, without connecting."""
    return queue in _clusters


def _format_location(client: redis.Redis | Cluster) -> str:
    if isinstance(client, Cluster):
        scheme = _format_location(client.template).partition(":")[0]
        return f"{scheme}+cluster://{','.join(map(format_address, client.seeds))}"
    pool = client.connection_pool
    kwargs = pool.connection_kwargs
    if "path" in kwargs:
        return f"unix://{kwargs['path']}?db={kwargs.get('db') or 0}"
    scheme = "rediss" if issubclass(pool.connection_class, redis.SSLConnection) else "redis"
    host, port = kwargs.get("host", "?"), kwargs.get("port", 6379)
    return f"{scheme}://{host}:{port}/{kwargs.get('db') or 0}"


def _normalize_location(url: str) -> str:
    return url.replace("//localhost:", "//127.0.0.1:")


def _get_tracked_client(config: conf.QueueConfig) -> redis.Redis | Cluster:
    """Return the queue's client. During tests, also record its server for cleanup."""
    client = _get_client(config)
    run = key_prefix_for_tests.current()
    if run and run in config.prefix:
        prefix_setting = config.prefix.partition(":")[0]
        used_in_tests[_format_location(client), prefix_setting] = client
        if isinstance(client, Cluster) or not is_fake(client):
            key_prefix_for_tests.record_server(_format_location(client))
    return client


def _get_client(config: conf.QueueConfig) -> redis.Redis | Cluster:
    client = _clusters.get(config.name) or _new_client(config)
    return _clusters.setdefault(config.name, client) if isinstance(client, Cluster) else client


def _new_client(config: conf.QueueConfig) -> redis.Redis | Cluster:
    connection = config.connection
    path = f"GROUPQUEUE[{config.name!r}]['CONNECTION']"
    if isinstance(connection, str):
        if connection.startswith(_EMBEDDED_SCHEME):
            is_test = key_prefix_for_tests.current() or key_prefix_for_tests.is_django_test_run()
            if config.embedded_requires_debug and not (conf.is_debug() or is_test):
                origin = config.preset.describe_origin("EMBEDDED_REQUIRES_DEBUG")
                raise ConfigurationError(
                    f"{path} is the embedded server, which EMBEDDED_REQUIRES_DEBUG{origin} forbids"
                    " with DEBUG off: use a Redis server's URL. If your settings read it from an"
                    " environment variable such as REDIS_URL, set that variable"
                )
            if is_test and not system.HAS_EMBEDDED_SERVER:
                return in_memory_client()
            return embedded_client(parse_embedded_url(connection))
        if connection.startswith(SCHEMES):
            return from_url(connection, path)
        if connection.startswith(CLUSTER_SCHEMES):
            return cluster_from_url(connection, path)
        if "." not in connection:  # A cache alias rather than a dotted path.
            return _from_django_redis(connection, path)
        try:
            connection = import_string(connection)
        except ImportError as error:
            raise ConfigurationError(f"{path}: {connection!r} cannot be imported") from error
    return _from_callable(connection, path)


def _from_callable(connection: object, path: str) -> redis.Redis | Cluster:
    try:
        client: Any = connection() if callable(connection) else connection
    except DRIVER_ERRORS as error:
        raise translate_discovery_error(error) from error
    if cluster := get_cluster(client):
        return cluster
    if is_async(client) is None:  # Neither a sync nor an async client.
        raise ConfigurationError(
            f"{path} must resolve to a redis.Redis client, got {get_type_name(client)}"
        )
    return to_sync_client(client)


def _from_django_redis(alias: str, path: str) -> redis.Redis:
    try:
        from django_redis import get_redis_connection  # noqa: PLC0415 - optional dependency
    except ImportError as error:
        raise ConfigurationError(
            f"{path} names the cache {alias!r}, which requires django-redis: "
            'pip install "groupqueue[django-redis]", or use a redis:// URL'
        ) from error
    for url, _ in conf.cache_locations(alias):
        if url.startswith(SCHEMES):
            validate_url(url, f"CACHES[{alias!r}]['LOCATION']")
    try:
        return validate_options(get_redis_connection(alias))
    except (InvalidCacheBackendError, NotImplementedError) as error:
        raise ConfigurationError(
            f"{path} names the cache {alias!r}, which is not a django-redis cache in CACHES"
        ) from error
    except (ImproperlyConfigured, ValueError, TypeError, redis.RedisError) as error:
        raise ConfigurationError(
            f"CACHES[{alias!r}], used by {path}, is misconfigured: {redact_error(error)}"
        ) from None


@functools.cache
def _fake_server() -> FakeServer:
    missing = [name for name in ("fakeredis", "lupa") if importlib.util.find_spec(name) is None]
    if missing:
        raise ConfigurationError(
            f"the in-memory Redis for tests requires {' and '.join(missing)}: pip install"
            ' "groupqueue[testing]", or set CONNECTION to the URL of a Redis server'
        )
    from fakeredis import FakeServer  # noqa: PLC0415 - optional dependency

    return FakeServer()


def _get_lock() -> threading.Lock:
    fork_safety.check()
    return _lock


@fork_safety.after_fork
def _unlock_after_fork() -> None:
    """Replace the lock, which another thread may have held at the time of the fork."""
    global _lock  # noqa: PLW0603
    _lock = threading.Lock()
