"""Convert between sync and async clients for the same server.

A project configures one client, but `publish()` and `apublish()` need one of each kind. Clients
from valkey-py, a fork of redis-py with the same API, are converted to redis-py.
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
from groupqueue.transport.driver.credential_rotation import ThreadedProvider
from groupqueue.transport.embedded.autostart_connections import (
    AsyncEmbeddedConnection,
    EmbeddedConnection,
)

_VALKEY_CLIENTS = {"valkey.client": False, "valkey.asyncio.client": True}
_CLUSTER_CLIENTS = ("RedisCluster", "ValkeyCluster")
# Prefixes of options that redis-py adds for a specific pool. They must not be copied to another.
POOL_OPTION_PREFIXES = (
    "connection_pool",
    "himport_",
    "maint_",
    "maintenance_",
    "orig_",
    "oss_cluster_",
)
# Options that are specific to sync or async connections, or that identify the client library.
_NON_PORTABLE_OPTIONS = (
    "command_packer",
    "encoder_class",
    "lib_name",
    "lib_version",
    "parser_class",
    "retry",
)
# Options that must not be dropped silently, because they change how the connection is set up.
_ESSENTIAL_OPTIONS = ("redis_connect_func", "ssl_", "valkey_connect_func")


def is_async(client: object) -> bool | None:
    """Return whether a client is async, or None if the object is not a client."""
    if isinstance(client, redis.asyncio.Redis | redis.Redis):
        return isinstance(client, redis.asyncio.Redis)
    for base in type(client).__mro__:
        if base.__name__ == "Valkey" and base.__module__ in _VALKEY_CLIENTS:
            return _VALKEY_CLIENTS[base.__module__]
    return None


def is_cluster(client: object) -> bool:
    """Return whether a client is a sync or async RedisCluster or ValkeyCluster."""
    return any(base.__name__ in _CLUSTER_CLIENTS for base in type(client).__mro__)


def to_node_client(cluster: Any) -> redis.Redis:
    """Return a sync redis-py client with the connection options of a cluster client."""
    options = dict(cluster.nodes_manager.connection_kwargs)
    default_class = redis.SSLConnection if options.get("ssl") else redis.Connection
    source_class = options.get("connection_class", default_class)
    is_compatible = issubclass(source_class, redis.Connection)
    target_class = (
        source_class if is_compatible else _connection_class(source_class, to_async=False)
    )
    if target_class is None:
        raise InvalidArgument(f"cannot convert {source_class.__name__} to a sync connection")
    # Drop the cluster's own callback, which only sets up replica reads. A callback supplied by the
    # project takes its place, so that `_convert_options()` rejects it instead of ignoring it.
    options |= {
        "redis_connect_func": getattr(cluster, "user_on_connect_func", None),
        "valkey_connect_func": None,
    }
    if not issubclass(target_class, redis.SSLConnection):
        options = {name: value for name, value in options.items() if not name.startswith("ssl_")}
    kwargs = _convert_options(cluster, options, target_class, to_async=False)
    return redis.Redis(
        connection_pool=redis.ConnectionPool(connection_class=target_class, **kwargs)
    )


def to_sync_client(client: Any) -> redis.Redis:
    """Return a sync redis-py client for the same server, converting `client` if necessary."""
    if isinstance(client, redis.Redis):
        return client
    return redis.Redis(connection_pool=_convert_pool(client, to_async=False))


def to_async_client(client: Any) -> redis.asyncio.Redis:
    """Return an async redis-py client for the same server, converting `client` if necessary."""
    if isinstance(client, redis.asyncio.Redis):
        return client
    return redis.asyncio.Redis(connection_pool=_convert_pool(client, to_async=True))


def _convert_pool(client: Any, *, to_async: bool) -> Any:
    pool = client.connection_pool
    target_class = _connection_class(pool.connection_class, to_async=to_async)
    if target_class is None:
        kind, hint = (
            ("async", "create an AsyncRedisTransport from a redis.asyncio.Redis client")
            if to_async
            else ("sync", "create a RedisTransport from a redis.Redis client")
        )
        name = pool.connection_class.__name__
        raise InvalidArgument(f"cannot convert the connection class {name} for {kind} use; {hint}")
    kwargs = _convert_options(client, pool.connection_kwargs, target_class, to_async=to_async)
    module: Any = redis.asyncio if to_async else redis
    if not hasattr(pool, "sentinel_manager"):
        return module.ConnectionPool(connection_class=target_class, **kwargs)
    source_manager = pool.sentinel_manager
    manager = module.sentinel.Sentinel(
        (),
        min_other_sentinels=source_manager.min_other_sentinels,
        force_master_ip=getattr(source_manager, "_force_master_ip", None),
    )
    convert = to_async_client if to_async else to_sync_client
    manager.sentinels = [convert(sentinel) for sentinel in source_manager.sentinels]
    return module.sentinel.SentinelConnectionPool(
        pool.service_name,
        manager,
        is_master=pool.is_master,
        connection_class=target_class,
        **kwargs,
    )


def _connection_class(source_class: type, *, to_async: bool) -> type | None:
    """Return the equivalent redis-py connection class, or None if there is none.

    Equivalent classes have the same name in redis-py and valkey-py, both sync and async.
    """
    if source_class.__module__.startswith("fakeredis."):
        return _fake_connection_class(to_async=to_async)
    if source_class in (EmbeddedConnection, AsyncEmbeddedConnection):
        return AsyncEmbeddedConnection if to_async else EmbeddedConnection
    driver, _, submodule = source_class.__module__.partition(".")
    module: Any = redis.asyncio if to_async else redis
    submodules = {"connection": module.connection, "sentinel": module.sentinel}
    target_module = (
        submodules.get(submodule.removeprefix("asyncio."))
        if driver in ("redis", "valkey")
        else None
    )
    return getattr(target_module, source_class.__name__, None)


def _fake_connection_class(*, to_async: bool) -> type:
    import fakeredis  # noqa: PLC0415 - only needed in tests

    fake: Any = fakeredis.FakeAsyncRedis if to_async else fakeredis.FakeRedis
    connection_class: type = fake().connection_pool.connection_class
    return connection_class


def _convert_options(
    client: Any, options: dict[str, Any], target_class: type, *, to_async: bool
) -> dict[str, Any]:
    """Return the connection options that `target_class` supports."""
    known = (
        options
        if target_class.__module__.startswith("fakeredis.")
        else _known_options(target_class)
    )
    essential = [name for name in options if options[name] and name.startswith(_ESSENTIAL_OPTIONS)]
    if unsupported := [name for name in essential if name not in known]:
        raise InvalidArgument(
            f"{get_type_name(client)} uses {' and '.join(unsupported)}, which"
            f" {'async' if to_async else 'sync'} redis-py connections do not support"
        )
    kwargs = {
        name: value
        for name, value in options.items()
        if name in known
        and name not in _NON_PORTABLE_OPTIONS
        and not name.startswith(POOL_OPTION_PREFIXES)
    }
    if to_async and (provider := kwargs.get("credential_provider")):
        kwargs["credential_provider"] = ThreadedProvider(provider)
    return kwargs


def _known_options(connection_class: type) -> set[str]:
    return {
        name
        for base in connection_class.__mro__
        if "__init__" in vars(base)
        for name in inspect.signature(vars(base)["__init__"]).parameters
    } - {"redis_connect_func"}


def get_type_name(value: object) -> str:
    """Return an object's type name for error messages. Its repr() could contain a password."""
    kind = type(value)
    module_prefix = "" if kind.__module__ == "builtins" else f"{kind.__module__}."
    return module_prefix + kind.__qualname__
