"""Parse and validate Redis URLs. Errors never include the URL, which may contain a password."""

from __future__ import annotations

import re
from typing import Any

import redis

from groupqueue.exceptions import ConfigurationError
from groupqueue.transport.driver.cluster_routing import Address, Cluster
from groupqueue.transport.redaction import redact_error
from groupqueue.transport.urls import validate_url

_PORTS, _DEFAULT_PORT = range(1, 65536), 6379
_HOST = re.compile(
    r"(?:\[(?P<ipv6>[\da-fA-F.]*:[\da-fA-F:.]+)\]|(?P<name>(?:[\w-]{1,63}(?:\.|\b))++))"
    r"(?::(?P<port>\d{1,5}))?",
    re.ASCII,
)


def cluster_from_url(url: str, path: str) -> Cluster:
    """Parse `redis+cluster://user:password@host:port,host:port?option=value`.

    Raises:
        ConfigurationError: If the URL is invalid. `path` names the setting in the message.
    """
    scheme, _, rest = url.partition("+cluster://")
    authority = re.split(r"[/?#]", rest, maxsplit=1)[0]
    user, at, hosts = authority.rpartition("@")
    tail = rest.removeprefix(authority)
    if "@" in tail and not at:  # `hosts` is really the start of an unescaped password.
        raise ConfigurationError(f"{path} is not a valid Redis URL: unexpected @ after the hosts")
    if re.search(r"@.*,", user):
        raise ConfigurationError(
            f"{path} must specify credentials only once, before the first host"
        )
    seeds = [
        _parse_host(host, number, path) for number, host in enumerate(hosts.split(","), start=1)
    ]
    if scheme == "redis" and re.search(r"[?&]ssl_", tail):
        raise ConfigurationError(f"{path} has TLS options, which require rediss+cluster://")
    template = from_url(f"{scheme}://{user}{at}node{tail}", path)
    if template.get_connection_kwargs().get("db"):
        raise ConfigurationError(
            f"{path} selects a database, but queues on a cluster must use database 0"
        )
    return Cluster(template, seeds)


def from_url(url: str, path: str, **options: Any) -> redis.Redis:
    """Return a client for a standalone server. Raise ConfigurationError if `url` is invalid."""
    validate_url(url, path)
    try:
        return validate_options(redis.Redis.from_url(url, **options))
    except (ValueError, TypeError, redis.RedisError) as error:
        reason = redact_error(error)
        raise ConfigurationError(f"{path} is not a valid Redis URL: {reason}") from None


def validate_options(client: redis.Redis) -> redis.Redis:
    """Return the client after checking that its connection class accepts its options."""
    pool = client.connection_pool
    if type(pool) is redis.ConnectionPool:
        pool.connection_class(**pool.connection_kwargs)
    return client


def _parse_host(host: str, number: int, path: str) -> Address:
    match = _HOST.fullmatch(host)
    if match and (port := int(match["port"] or _DEFAULT_PORT)) in _PORTS:
        return match["ipv6"] or match["name"], port
    raise ConfigurationError(
        f"{path} is not a valid Redis URL: host number {number} must have the form name, name:port"
        " or [IPv6 address]:port, and hosts must be separated by commas only"
    )
