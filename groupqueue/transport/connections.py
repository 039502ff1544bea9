"""Which server a queue lives on: its setting CONNECTION becomes a client, once per process."""

from __future__ import annotations

import asyncio
import threading
from typing import Any

import redis
import redis.asyncio
from django.core.cache import InvalidCacheBackendError
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

from groupqueue import conf, forks, key_isolation
from groupqueue.exceptions import ConfigurationError
from groupqueue.transport.async_redis import AsyncRedisTransport
from groupqueue.transport.driver.client_conversion import async_twin, is_async, kind_of, sync_twin
from groupqueue.transport.driver.clients import is_fake
from groupqueue.transport.driver.clusters import Cluster, cluster_of, shown
from groupqueue.transport.driver.node_health import Health
from groupqueue.transport.driver.urls import (
    CLUSTER_SCHEMES,
    SCHEMES,
    cluster_from_url,
    from_url,
    refuse_broken,
    with_known_options,
)
from groupqueue.transport.embedded import parse_embedded_url
from groupqueue.transport.embedded.connections import embedded_client
from groupqueue.transport.errors import ANY, of_searching
from groupqueue.transport.redis import RedisTransport

_EMBEDDED_SCHEME = "embedded://"

_lock = threading.Lock()
_transports: dict[str, RedisTransport] = {}
# One per event loop: a connection belongs to the loop it was opened in, and keeps it alive.
_async_transports: dict[asyncio.AbstractEventLoop, dict[str, AsyncRedisTransport]] = {}
# Those of former settings, which only their own event loop can close.
_former: list[tuple[asyncio.AbstractEventLoop, AsyncRedisTransport]] = []
_closing: set[asyncio.Task[None]] = set()
# All transports of a queue share what is known of its cluster.
_clusters: dict[str, Cluster] = {}
# Queues with the same CONNECTION share what is known of its outages.
_health: dict[str | int, Health] = {}
used_in_tests: dict[tuple[str, str], redis.Redis | Cluster] = {}
"""A client of each server that tests have used in this process, by its place and the PREFIX."""


def get_transport(queue: str = "default") -> RedisTransport:
    """Return this process's transport of a queue; raises UnknownQueue."""
    transport = _transports.get(queue)
    if transport is None:
        made = new_transport(queue)
        with _get_lock():
            transport = _transports.setdefault(queue, made)
    return transport


def get_async_transport(queue: str = "default") -> AsyncRedisTransport:
    """Return the running event loop's transport of a queue; raises UnknownQueue."""
    loop = asyncio.get_running_loop()
    with _get_lock():
        if loop not in _async_transports:
            _forget_closed_loops()
        of_loop = _async_transports.setdefault(loop, {})
    if queue not in of_loop:
        if _former:
            _closing.add(closing := loop.create_task(_close_former()))
            closing.add_done_callback(_closing.discard)
        config = conf.get_config(queue)
        client = _noted_client(config)
        twin = client if isinstance(client, Cluster) else async_twin(client)
        of_loop[queue] = AsyncRedisTransport(twin, config.prefix, **_options(config))
    return of_loop[queue]


def close() -> None:
    """Close this process's connections to all queues' servers; the next call opens new ones.

    Calls that are under way in other threads fail. Those of `async` code are closed by `aclose`.
    """
    for transport in list(_transports.values()):
        transport.close()


async def aclose() -> None:
    """Close the running event loop's connections to all queues' servers, as its end does, too."""
    await _close_former()
    for transport in list(_async_transports.get(asyncio.get_running_loop(), {}).values()):
        await transport.close()


async def _close_former() -> None:
    """Close what former settings have left in the running event loop."""
    loop = asyncio.get_running_loop()
    with _get_lock():
        transports = [transport for of_loop, transport in _former if of_loop is loop]
        _former[:] = [entry for entry in _former if entry[0] is not loop]
    for transport in transports:
        await transport.close()


def new_transport(queue: str, *, patient: bool = True) -> RedisTransport:
    """Return a transport with connections that no other transport uses."""
    config = conf.get_config(queue)
    return RedisTransport(_noted_client(config), config.prefix, patient=patient, **_options(config))


def location(queue: str) -> str:
    """Return where the queue lives, for people: never with a password in it."""
    return _place(_client(conf.get_config(queue)))


def shares_cache_database(queue: str, alias: str) -> bool:
    """Say whether the queue lives in the database that a cache of the project uses."""
    places = [
        _place(from_url(url, f"CACHES[{alias!r}]['LOCATION']", db=options.get("db") or 0))
        for url, options in conf.cache_locations(alias)
        if url.startswith(SCHEMES)
    ]
    return bool(places) and _comparable(location(queue)) in map(_comparable, places)


def check_url(url: str, path: str) -> None:
    """Raise ConfigurationError naming the path unless the URL is one that can be connected to."""
    (cluster_from_url if url.startswith(CLUSTER_SCHEMES) else from_url)(url, path)


def _options(config: conf.QueueConfig) -> dict[str, Any]:
    key = config.connection if isinstance(config.connection, str) else id(config.connection)
    return {
        "health": _health.setdefault(key, Health()),
        "arrival": config.arrival,
        "max_group_depth": config.max_group_depth or 0,
        "failover_patience": config.failover_patience,
        "confirm": config.confirm,
    }


def _forget_closed_loops() -> None:
    """Let go of transports whose loop has ended, as each `async_to_sync` ends one."""
    for loop in [loop for loop in _async_transports if loop.is_closed()]:
        del _async_transports[loop]
    _former[:] = [entry for entry in _former if not entry[0].is_closed()]


@conf.on_reset
def reset_transports() -> None:
    """Drop the cached transports, so that changed settings take effect."""
    with _get_lock():
        dropped = list(_transports.values())
        _transports.clear()
        _clusters.clear()
        while _health:
            _health.popitem()[1].outages.clear()  # Stops the probes.
        _former.extend(
            (loop, transport)
            for loop, of_loop in _async_transports.items()
            for transport in of_loop.values()
        )
        _async_transports.clear()
    for transport in dropped:
        transport.close()


def _place(client: redis.Redis | Cluster) -> str:
    if isinstance(client, Cluster):
        scheme = _place(client.model).partition(":")[0]
        return f"{scheme}+cluster://{','.join(map(shown, client.seeds))}"
    pool = client.connection_pool
    kwargs = pool.connection_kwargs
    if "path" in kwargs:
        return f"unix://{kwargs['path']}?db={kwargs.get('db') or 0}"
    scheme = "rediss" if issubclass(pool.connection_class, redis.SSLConnection) else "redis"
    host, port = kwargs.get("host", "?"), kwargs.get("port", 6379)
    return f"{scheme}://{host}:{port}/{kwargs.get('db') or 0}"


def _comparable(place: str) -> str:
    return place.replace("//localhost:", "//127.0.0.1:")


def _noted_client(config: conf.QueueConfig) -> redis.Redis | Cluster:
    """Return a client of the queue's server, where tests may leave messages from now on."""
    client = _client(config)
    run = key_isolation.current()
    if run and run in config.prefix and (isinstance(client, Cluster) or not is_fake(client)):
        used_in_tests[_place(client), config.prefix.partition(":")[0]] = client
        key_isolation.record_server(_place(client))
    return client


def _client(config: conf.QueueConfig) -> redis.Redis | Cluster:
    client = _clusters.get(config.name) or _new_client(config)
    return _clusters.setdefault(config.name, client) if isinstance(client, Cluster) else client


def _new_client(config: conf.QueueConfig) -> redis.Redis | Cluster:
    connection = config.connection
    path = f"GROUPQUEUE[{config.name!r}]['CONNECTION']"
    if isinstance(connection, str):
        if connection.startswith(_EMBEDDED_SCHEME):
            return embedded_client(parse_embedded_url(connection))
        if connection.startswith(SCHEMES):
            return from_url(connection, path)
        if connection.startswith(CLUSTER_SCHEMES):
            return cluster_from_url(connection, path)
        if "." not in connection:
            return _from_django_redis(connection, path)
        try:
            connection = import_string(connection)
        except ImportError as error:
            raise ConfigurationError(f"{path}: {connection!r} cannot be imported") from error
    return _from_callable(connection, path)


def _from_callable(connection: object, path: str) -> redis.Redis | Cluster:
    try:
        client: Any = connection() if callable(connection) else connection
    except ANY as error:
        raise of_searching(error) from error
    if cluster := cluster_of(client):
        return cluster
    if is_async(client) is None:
        raise ConfigurationError(f"{path} must lead to a redis.Redis client, not {kind_of(client)}")
    return sync_twin(client)


def _from_django_redis(alias: str, path: str) -> redis.Redis:
    try:
        from django_redis import get_redis_connection  # noqa: PLC0415 - an extra
    except ImportError as error:
        raise ConfigurationError(
            f"{path} names the cache {alias!r}, which takes django-redis: "
            "pip install 'groupqueue[django-redis]', or give a redis:// URL"
        ) from error
    for url, _ in conf.cache_locations(alias):
        if url.startswith(SCHEMES):
            refuse_broken(url, f"CACHES[{alias!r}]['LOCATION']")
    try:
        return with_known_options(get_redis_connection(alias))
    except (InvalidCacheBackendError, NotImplementedError) as error:
        raise ConfigurationError(
            f"{path} names the cache {alias!r}, which is not a django-redis cache in CACHES"
        ) from error
    except (ImproperlyConfigured, ValueError, TypeError, redis.RedisError) as error:
        raise ConfigurationError(
            f"CACHES[{alias!r}], which is {path}, leads to no server: {error}"
        ) from None


def _get_lock() -> threading.Lock:
    forks.check()
    return _lock


@forks.after_fork
def _unlock_after_fork() -> None:
    """Have a lock of one's own: another thread may have held the parent's at the fork."""
    global _lock  # noqa: PLW0603 - a lock cannot be told that its holder is gone
    _lock = threading.Lock()
