"""Clone a project's client with the options that a transport needs.

The clone returns bytes and has retries disabled, because redis-py would run a script a second time
when only its reply was lost.
"""

from __future__ import annotations

import copy

# Import this eagerly: a fork during its lazy import on connect would leave the import lock held.
import encodings.idna  # noqa: F401
import functools
import inspect
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import redis
import redis.asyncio
from redis.asyncio.retry import Retry as AsyncRetry
from redis.backoff import NoBackoff
from redis.retry import Retry

from groupqueue.exceptions import InvalidArgument
from groupqueue.transport.driver.credential_rotation import SharedCredentials
from groupqueue.transport.driver.interrupt_safety import make_interrupt_safe
from groupqueue.transport.driver.sentinel_monitor import attach_monitor
from groupqueue.transport.driver.sync_async_conversion import (
    POOL_OPTION_PREFIXES,
    get_type_name,
    is_async,
    to_async_client,
    to_sync_client,
)
from groupqueue.transport.redaction import register_secret

# A server that doesn't respond for this long is unavailable. Blocking waits must be shorter.
SOCKET_TIMEOUT_SECONDS = 5.0
CONNECT_TIMEOUT_SECONDS = 2.0
MAX_CONNECTIONS = 100

# The pool needs no limit: sync calls are bounded by threads, and async calls by a semaphore.
_UNLIMITED = 2**31
_RETRY_OPTIONS = ("retry", "retry_on_timeout", "retry_on_error")
# Firewalls drop idle connections within minutes, but the default keepalive time is two hours.
# TCP_KEEPALIVE is macOS's name for TCP_KEEPIDLE.
KEEPALIVE = {"TCP_KEEPIDLE": 30, "TCP_KEEPALIVE": 30, "TCP_KEEPINTVL": 5, "TCP_KEEPCNT": 3}

# For interactive use: the connect and read timeouts add up to less than two seconds.
FAIL_FAST_TIMEOUT_SECONDS = 0.9
MAX_WAIT_SECONDS = 2.5


def clone_client(client: redis.Redis, *, fail_fast: bool = False) -> redis.Redis:
    """Return a client for the same server, with a separate connection pool."""
    if is_async(client) is not False:
        raise InvalidArgument(
            f"RedisTransport requires a redis.Redis client, got {get_type_name(client)}"
        )
    client = to_sync_client(client)
    kwargs = _get_connection_options(client, fail_fast=fail_fast) | {"retry": Retry(NoBackoff(), 0)}
    clone = functools.partial(clone_client, fail_fast=fail_fast)
    return redis.Redis(connection_pool=_clone_pool(client, redis.ConnectionPool, kwargs, clone))


def clone_async_client(
    client: redis.asyncio.Redis, *, fail_fast: bool = False
) -> redis.asyncio.Redis:
    """Async version of `clone_client()`."""
    if not is_async(client):
        raise InvalidArgument(
            "AsyncRedisTransport requires a redis.asyncio.Redis client, got"
            f" {get_type_name(client)}"
        )
    client = to_async_client(client)
    kwargs = _get_connection_options(client, fail_fast=fail_fast) | {
        "retry": AsyncRetry(NoBackoff(), 0)
    }
    clone = functools.partial(clone_async_client, fail_fast=fail_fast)
    return redis.asyncio.Redis(
        connection_pool=_clone_pool(client, redis.asyncio.ConnectionPool, kwargs, clone)
    )


def connection_limit(client: redis.asyncio.Redis) -> int:
    """Return the maximum number of async connections per node."""
    return min(int(client.connection_pool.max_connections), MAX_CONNECTIONS)


def pools(client: redis.Redis | redis.asyncio.Redis) -> list[Any]:
    """Return a client's connection pools, including those of its Sentinels."""
    pool: Any = client.connection_pool
    sentinels = pool.sentinel_manager.sentinels if has_sentinels(client) else ()
    return [pool, *(sentinel.connection_pool for sentinel in sentinels)]


def has_sentinels(client: redis.Redis | redis.asyncio.Redis) -> bool:
    """Return whether the client discovers its primary through Sentinel."""
    return hasattr(client.connection_pool, "sentinel_manager")


def is_fake(client: redis.Redis | redis.asyncio.Redis) -> bool:
    """Return whether the client uses fakeredis, which doesn't support script flags."""
    return "fakeredis" in client.connection_pool.connection_class.__module__


def _get_connection_options(client: Any, *, fail_fast: bool) -> dict[str, Any]:
    options = {
        name: value
        for name, value in client.get_connection_kwargs().items()
        if name not in _RETRY_OPTIONS and not name.startswith(POOL_OPTION_PREFIXES)
    }
    for name in ("password", "ssl_password"):
        register_secret(options.get(name))
    options.update(decode_responses=False, encoding="utf-8", encoding_errors="surrogateescape")
    # Without a timeout, an unresponsive server would block forever. A shorter timeout would
    # interrupt blocking waits.
    options["socket_timeout"] = max(options.get("socket_timeout") or 0, SOCKET_TIMEOUT_SECONDS)
    options["socket_connect_timeout"] = (
        options.get("socket_connect_timeout") or CONNECT_TIMEOUT_SECONDS
    )
    if options.get("socket_keepalive") is None and _is_tcp(client):
        options["socket_keepalive"] = True
        options["socket_keepalive_options"] = options.get("socket_keepalive_options") or {
            getattr(socket, name): seconds
            for name, seconds in KEEPALIVE.items()
            if hasattr(socket, name)
        }
    provider = options.get("credential_provider")
    if provider is not None and not isinstance(provider, SharedCredentials):
        options["credential_provider"] = SharedCredentials(provider)
    if fail_fast:
        options["socket_timeout"] = options["socket_connect_timeout"] = FAIL_FAST_TIMEOUT_SECONDS
    return options


def _is_tcp(client: Any) -> bool:
    connection_class = client.connection_pool.connection_class
    return issubclass(connection_class, redis.Connection | redis.asyncio.Connection)


def _clone_pool(
    client: Any, pool_class: Any, kwargs: dict[str, Any], clone: Callable[[Any], Any]
) -> Any:
    """Return a new pool with the client's options, including any Sentinel discovery."""
    pool = client.connection_pool
    kwargs |= {"connection_class": pool.connection_class, "max_connections": _UNLIMITED}
    if not is_fake(client):
        kwargs["connection_class"] = make_interrupt_safe(pool.connection_class)
    if "maint_notifications_config" in inspect.signature(pool_class).parameters:
        from redis.maint_notifications import (  # noqa: PLC0415 - not in redis-py 6
            MaintNotificationsConfig,
        )

        # When these are enabled, the pool can return connections that have an unread reply.
        kwargs["maint_notifications_config"] = MaintNotificationsConfig(enabled=False)
    if hasattr(pool, "sentinel_manager"):
        # Clone the Sentinel clients too, since their locks may also be held during a fork.
        manager = copy.copy(pool.sentinel_manager)
        manager.sentinels = [clone(sentinel) for sentinel in manager.sentinels]
        cloned = type(pool)(pool.service_name, manager, is_master=pool.is_master, **kwargs)
        attach_monitor(cloned, _clone_sentinel)
        return cloned
    if not isinstance(pool, redis.ConnectionPool | redis.asyncio.ConnectionPool):
        raise InvalidArgument(f"a client with a {type(pool).__name__} is not supported")
    return pool_class(**kwargs)


def _clone_sentinel(client: Any) -> Any:
    """Return a client for the monitor's threads. It is sync unless it has async-only options."""
    if not is_async(client):
        return clone_client(client)
    if not client.get_connection_kwargs().get("credential_provider"):
        with suppress(InvalidArgument):
            return clone_client(to_sync_client(client))
    return clone_async_client(client)
