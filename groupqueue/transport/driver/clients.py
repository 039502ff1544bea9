"""How a client that a user hands in becomes the client a transport needs.

Ours speaks bytes both ways and never repeats a command by itself: redis-py's own
retry would run a script a second time when only its reply was lost.
"""

from __future__ import annotations

import copy

# Connecting imports it; a fork in the middle of that would leave the child its lock, held.
import encodings.idna  # noqa: F401
import functools
import inspect
import socket
from collections.abc import Callable
from typing import Any

import redis
import redis.asyncio
from redis.asyncio.retry import Retry as AsyncRetry
from redis.backoff import NoBackoff
from redis.retry import Retry

from groupqueue.exceptions import InvalidArgument
from groupqueue.transport.driver.client_conversion import (
    OF_THE_POOL,
    async_twin,
    is_async,
    kind_of,
    sync_twin,
)
from groupqueue.transport.driver.credentials import NewestCredentials
from groupqueue.transport.driver.interrupt_safety import resynchronising

# A server that answers nothing for this long counts as gone. Blocking waits are shorter.
SOCKET_TIMEOUT_SECONDS = 5.0
CONNECT_TIMEOUT_SECONDS = 2.0
MOST_CONNECTIONS = 100

# No call is refused a connection: threads are limit enough, and coroutines wait for their turn.
_UNLIMITED = 2**31
_RETRYING = ("retry", "retry_on_timeout", "retry_on_error")
# Firewalls forget idle connections within minutes; the system's own pace is two hours.
KEEPALIVE = {"TCP_KEEPIDLE": 30, "TCP_KEEPINTVL": 5, "TCP_KEEPCNT": 3}

# For people who wait for a page: an answer within two seconds, or word that there is none.
FAIL_FAST_TIMEOUT_SECONDS = 0.9
MAX_WAIT_SECONDS = 2.5


def own_client(client: redis.Redis, *, patient: bool = True) -> redis.Redis:
    """Return a client of ours to the same server, with connections of its own."""
    if is_async(client) is not False:
        raise InvalidArgument(f"RedisTransport takes a redis.Redis client, not {kind_of(client)}")
    client = sync_twin(client)
    kwargs = _own_kwargs(client, patient=patient) | {"retry": Retry(NoBackoff(), 0)}
    own = functools.partial(own_client, patient=patient)
    return redis.Redis(connection_pool=_pool(client, redis.ConnectionPool, kwargs, own))


def own_async_client(client: redis.asyncio.Redis, *, patient: bool = True) -> redis.asyncio.Redis:
    """Return a client of ours to the same server, with connections of its own."""
    if not is_async(client):
        raise InvalidArgument(
            f"AsyncRedisTransport takes a redis.asyncio.Redis, not {kind_of(client)}"
        )
    client = async_twin(client)
    kwargs = _own_kwargs(client, patient=patient) | {"retry": AsyncRetry(NoBackoff(), 0)}
    own = functools.partial(own_async_client, patient=patient)
    return redis.asyncio.Redis(
        connection_pool=_pool(client, redis.asyncio.ConnectionPool, kwargs, own)
    )


def connection_limit(client: redis.asyncio.Redis) -> int:
    """Return how many connections coroutines, who come by the thousand, may share."""
    return min(int(client.connection_pool.max_connections), MOST_CONNECTIONS)


def pools(client: redis.Redis | redis.asyncio.Redis) -> list[Any]:
    """Return all pools that a client has connections in: Sentinels are asked by others."""
    pool: Any = client.connection_pool
    sentinels = pool.sentinel_manager.sentinels if has_sentinels(client) else ()
    return [pool, *(sentinel.connection_pool for sentinel in sentinels)]


def has_sentinels(client: redis.Redis | redis.asyncio.Redis) -> bool:
    """Say whether Sentinels tell the client where the primary is."""
    return hasattr(client.connection_pool, "sentinel_manager")


def is_fake(client: redis.Redis | redis.asyncio.Redis) -> bool:
    """Say whether there is no server, but fakeredis, which does not know a script's flags."""
    return "fakeredis" in client.connection_pool.connection_class.__module__


def _own_kwargs(client: Any, *, patient: bool) -> dict[str, Any]:
    own = {
        name: value
        for name, value in client.connection_pool.connection_kwargs.items()
        if name not in _RETRYING and not name.startswith(OF_THE_POOL)
    }
    own.update(decode_responses=False, encoding="utf-8", encoding_errors="surrogateescape")
    # None would wait for ever on a server that has gone without a word, and a shorter
    # one would cut a blocking wait.
    own["socket_timeout"] = max(own.get("socket_timeout") or 0, SOCKET_TIMEOUT_SECONDS)
    own["socket_connect_timeout"] = own.get("socket_connect_timeout") or CONNECT_TIMEOUT_SECONDS
    if own.get("socket_keepalive") is None and _is_tcp(client):
        own["socket_keepalive"] = True
        own["socket_keepalive_options"] = own.get("socket_keepalive_options") or {
            getattr(socket, name): seconds
            for name, seconds in KEEPALIVE.items()
            if hasattr(socket, name)  # macOS lacks some
        }
    provider = own.get("credential_provider")
    if provider is not None and not isinstance(provider, NewestCredentials):
        own["credential_provider"] = NewestCredentials(provider)
    if not patient:
        own["socket_timeout"] = own["socket_connect_timeout"] = FAIL_FAST_TIMEOUT_SECONDS
    return own


def _is_tcp(client: Any) -> bool:
    connection_class = client.connection_pool.connection_class
    return issubclass(connection_class, redis.Connection | redis.asyncio.Connection)


def _pool(client: Any, ours: Any, kwargs: dict[str, Any], own: Callable[[Any], Any]) -> Any:
    """Return a new pool like the client's. Sentinel's asks for the primary by itself."""
    pool = client.connection_pool
    kwargs |= {"connection_class": pool.connection_class, "max_connections": _UNLIMITED}
    if not is_fake(client):
        kwargs["connection_class"] = resynchronising(pool.connection_class)
    if "maint_notifications_config" in inspect.signature(ours).parameters:
        from redis.maint_notifications import (  # noqa: PLC0415 - not in redis-py 6
            MaintNotificationsConfig,
        )

        # With them a pool hands out connections that still have an unread reply.
        kwargs["maint_notifications_config"] = MaintNotificationsConfig(enabled=False)
    if hasattr(pool, "sentinel_manager"):
        # With clients of its own, since theirs can be locked at a fork like any other.
        manager = copy.copy(pool.sentinel_manager)
        manager.sentinels = [own(sentinel) for sentinel in manager.sentinels]
        return type(pool)(pool.service_name, manager, is_master=pool.is_master, **kwargs)
    if not isinstance(pool, redis.ConnectionPool | redis.asyncio.ConnectionPool):
        raise InvalidArgument(f"a client with a {type(pool).__name__} is not supported")
    return ours(**kwargs)
