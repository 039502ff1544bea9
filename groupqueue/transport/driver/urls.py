"""Where does a URL lead? A wrong one is refused without showing it: it may have a password."""

from __future__ import annotations

import re
from typing import Any
from urllib.parse import urlsplit

import redis

from groupqueue.exceptions import ConfigurationError
from groupqueue.transport.driver.clusters import Address, Cluster

SCHEMES = ("redis://", "rediss://", "unix://")
CLUSTER_SCHEMES = ("redis+cluster://", "rediss+cluster://")

_PORTS, _DEFAULT_PORT = range(1, 65536), 6379
_HOST = re.compile(
    r"(?:\[(?P<ipv6>[\da-fA-F.]*:[\da-fA-F:.]+)\]|(?P<name>(?:[\w-]{1,63}(?:\.|\b))++))"
    r"(?::(?P<port>\d{1,5}))?",
    re.ASCII,
)


def cluster_from_url(url: str, path: str) -> Cluster:
    """Return the cluster of `redis+cluster://user:password@host:port,host:port?option=value`.

    Raises ConfigurationError naming the path.
    """
    scheme, _, rest = url.partition("+cluster://")
    authority = re.split(r"[/?#]", rest, maxsplit=1)[0]
    user, at, hosts = authority.rpartition("@")
    tail = rest.removeprefix(authority)
    if "@" in tail and not at:  # What stands for hosts here is the beginning of a password.
        raise ConfigurationError(f"{path} is no valid Redis URL: it has an @ behind its hosts")
    if re.search(r"@.*,", user):
        raise ConfigurationError(f"{path} must name user and password once, before the first host")
    seeds = [_seed(host, number, path) for number, host in enumerate(hosts.split(","), start=1)]
    if scheme == "redis" and re.search(r"[?&]ssl_", tail):
        raise ConfigurationError(f"{path} has options of TLS, which take rediss+cluster://")
    model = from_url(f"{scheme}://{user}{at}node{tail}", path)
    if model.connection_pool.connection_kwargs.get("db"):
        raise ConfigurationError(f"{path} names a database; on a cluster queues are in database 0")
    return Cluster(model, seeds)


def from_url(url: str, path: str, **options: Any) -> redis.Redis:
    """Return a client of one server; raises ConfigurationError naming the path."""
    refuse_broken(url, path)
    try:
        return with_known_options(redis.Redis.from_url(url, **options))
    except (ValueError, TypeError, redis.RedisError) as error:
        raise ConfigurationError(f"{path} is no valid Redis URL: {error}") from None


def with_known_options(client: redis.Redis) -> redis.Redis:
    """Return the client; raise TypeError and its like for options that no connection knows."""
    pool = client.connection_pool
    if type(pool) is redis.ConnectionPool:
        pool.connection_class(**pool.connection_kwargs)
    return client


def refuse_broken(url: str, path: str) -> None:
    """Raise ConfigurationError for a URL that falls apart in the wrong places.

    A password whose characters were not escaped makes it so, and nothing of it may be
    shown: not by the driver's errors, and not as the port of a wrong host.
    """
    reason = ""
    try:
        parts = urlsplit(url)
    except ValueError:
        reason = "it cannot be taken apart"
    else:
        try:
            _ = parts.port
        except ValueError:
            reason = "its port is no port's number"
        # The driver would take another path for database 0, and leave the others out.
        if parts.scheme != "unix" and not re.fullmatch(r"/?\d*/?", parts.path):
            reason = "its path is no database's number"
        elif "," in parts.netloc.rpartition("@")[2]:
            reason = "several hosts take redis+cluster:// or rediss+cluster://"
        elif "#" in url:
            reason = "it has a # in it"
        elif parts.query and not all("=" in option for option in parts.query.split("&")):
            reason = "what follows its ? is not name=value"
    if reason:
        raise ConfigurationError(f"{path} is no valid Redis URL: {reason}") from None


def _seed(host: str, number: int, path: str) -> Address:
    found = _HOST.fullmatch(host)
    if found and (port := int(found["port"] or _DEFAULT_PORT)) in _PORTS:
        return found["ipv6"] or found["name"], port
    raise ConfigurationError(
        f"{path} is no valid Redis URL: host number {number} is not written as name, name:port or"
        " [IPv6 address]:port, with commas alone between hosts"
    )
