"""Which client of redis-py's, sync or async, leads where another client leads?

A project hands in one client, and both kinds are needed: `publish` and `apublish` go to the same
server. It may also be one of valkey-py, which is a fork of redis-py and calls everything the same.
"""

from __future__ import annotations

import inspect
from typing import Any

import redis
import redis.asyncio
import redis.asyncio.connection
import redis.asyncio.sentinel
import redis.connection
import redis.sentinel

from groupqueue.exceptions import InvalidArgument
from groupqueue.transport.driver.credentials import InThread
from groupqueue.transport.embedded.connections import AsyncEmbeddedConnection, EmbeddedConnection

_VALKEY_CLIENTS = {"valkey.client": False, "valkey.asyncio.client": True}
_CLUSTER_CLIENTS = ("RedisCluster", "ValkeyCluster")
# Options that the driver adds for one pool alone begin with these; another pool must not get them.
OF_THE_POOL = ("connection_pool", "himport_", "maint_", "maintenance_", "orig_", "oss_cluster_")
# What is of one kind of connection, and what a driver says of itself.
_OF_ONE_KIND = (
    "command_packer",
    "encoder_class",
    "lib_name",
    "lib_version",
    "parser_class",
    "retry",
)
# Without these a connection would be another one, or be made by a function for other connections.
_INDISPENSABLE = ("redis_connect_func", "ssl_", "valkey_connect_func")


def is_async(client: object) -> bool | None:
    """Say whether a client is one for coroutines; None for what is no client."""
    if isinstance(client, redis.asyncio.Redis | redis.Redis):
        return isinstance(client, redis.asyncio.Redis)
    for base in type(client).__mro__:
        if base.__name__ == "Valkey" and base.__module__ in _VALKEY_CLIENTS:
            return _VALKEY_CLIENTS[base.__module__]
    return None


def is_cluster(client: object) -> bool:
    """Say whether a client is a driver's own for clusters, sync or async."""
    return any(base.__name__ in _CLUSTER_CLIENTS for base in type(client).__mro__)


def node_twin(cluster: Any) -> redis.Redis:
    """Return a sync client of redis-py's that connects as a cluster's client does to its nodes."""
    given = dict(cluster.nodes_manager.connection_kwargs)
    plain = redis.SSLConnection if given.get("ssl") else redis.Connection
    theirs = given.get("connection_class", plain)
    is_ours = issubclass(theirs, redis.Connection)
    ours = theirs if is_ours else _connection_class(theirs, to_async=False)
    if ours is None:
        raise InvalidArgument(f"no sync counterpart of {theirs.__name__} is known")
    # The cluster's own function prepares for reading from replicas, and then calls the project's.
    given |= {
        "redis_connect_func": getattr(cluster, "user_on_connect_func", None),
        "valkey_connect_func": None,
    }
    if not issubclass(ours, redis.SSLConnection):
        given = {name: value for name, value in given.items() if not name.startswith("ssl_")}
    kwargs = _kwargs(cluster, given, ours, to_async=False)
    return redis.Redis(connection_pool=redis.ConnectionPool(connection_class=ours, **kwargs))


def sync_twin(client: Any) -> redis.Redis:
    """Return a sync client of redis-py's to where a client leads: itself if it is one."""
    if isinstance(client, redis.Redis):
        return client
    return redis.Redis(connection_pool=_pool(client, to_async=False))


def async_twin(client: Any) -> redis.asyncio.Redis:
    """Return an `async` client of redis-py's to where a client leads: itself if it is one."""
    if isinstance(client, redis.asyncio.Redis):
        return client
    return redis.asyncio.Redis(connection_pool=_pool(client, to_async=True))


def _pool(client: Any, *, to_async: bool) -> Any:
    pool = client.connection_pool
    ours = _connection_class(pool.connection_class, to_async=to_async)
    if ours is None:
        kind, remedy = (
            ("async", "make an AsyncRedisTransport from a redis.asyncio.Redis client")
            if to_async
            else ("sync", "make a RedisTransport from a redis.Redis client")
        )
        name = pool.connection_class.__name__
        raise InvalidArgument(f"no {kind} counterpart of {name} is known; {remedy}")
    kwargs = _kwargs(client, pool.connection_kwargs, ours, to_async=to_async)
    module: Any = redis.asyncio if to_async else redis
    if not hasattr(pool, "sentinel_manager"):
        return module.ConnectionPool(connection_class=ours, **kwargs)
    former = pool.sentinel_manager
    manager = module.sentinel.Sentinel(
        (),
        min_other_sentinels=former.min_other_sentinels,
        force_master_ip=getattr(former, "_force_master_ip", None),
    )
    counterpart = async_twin if to_async else sync_twin
    manager.sentinels = [counterpart(sentinel) for sentinel in former.sentinels]
    return module.sentinel.SentinelConnectionPool(
        pool.service_name, manager, is_master=pool.is_master, connection_class=ours, **kwargs
    )


def _connection_class(theirs: type, *, to_async: bool) -> type | None:
    """Return the class that connects as another one does, or None if that is not known.

    It has the same name in each driver, and in both halves of it.
    """
    if theirs.__module__.startswith("fakeredis."):
        return _fake_connection_class(to_async=to_async)
    if theirs in (EmbeddedConnection, AsyncEmbeddedConnection):
        return AsyncEmbeddedConnection if to_async else EmbeddedConnection
    driver, _, home = theirs.__module__.partition(".")
    module: Any = redis.asyncio if to_async else redis
    homes = {"connection": module.connection, "sentinel": module.sentinel}
    found = homes.get(home.removeprefix("asyncio.")) if driver in ("redis", "valkey") else None
    return getattr(found, theirs.__name__, None)


def _fake_connection_class(*, to_async: bool) -> type:
    import fakeredis  # noqa: PLC0415 - only where tests use it

    fake: Any = fakeredis.FakeAsyncRedis if to_async else fakeredis.FakeRedis
    found: type = fake().connection_pool.connection_class
    return found


def _kwargs(client: Any, given: dict[str, Any], ours: type, *, to_async: bool) -> dict[str, Any]:
    """Return the options of the client's connections that ours know as well."""
    known = given if ours.__module__.startswith("fakeredis.") else _known_options(ours)
    lost = [name for name in given if given[name] and name.startswith(_INDISPENSABLE)]
    if lost := [name for name in lost if name not in known]:
        raise InvalidArgument(
            f"{kind_of(client)} has {' and '.join(lost)}, which"
            f" {'async' if to_async else 'sync'} connections of redis-py do not know"
        )
    kwargs = {
        name: value
        for name, value in given.items()
        if name in known and name not in _OF_ONE_KIND and not name.startswith(OF_THE_POOL)
    }
    if to_async and (provider := kwargs.get("credential_provider")):
        kwargs["credential_provider"] = InThread(provider)
    return kwargs


def _known_options(connection_class: type) -> set[str]:
    return {
        name
        for base in connection_class.__mro__
        if "__init__" in vars(base)
        for name in inspect.signature(vars(base)["__init__"]).parameters
    } - {"redis_connect_func"}


def kind_of(thing: object) -> str:
    """Say what a thing is that is no client: some drivers show a client's password, and a text
    that was meant for one may be a URL with a password in it."""
    kind = type(thing)
    in_module = "" if kind.__module__ == "builtins" else f"{kind.__module__}."
    return in_module + kind.__qualname__
