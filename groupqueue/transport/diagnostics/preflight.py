"""Check a server's permissions, version, eviction policy, persistence and replication."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from functools import partial
from typing import Literal, NamedTuple

import redis

from groupqueue import conf
from groupqueue.exceptions import ServerRefused
from groupqueue.transport.connections import MOVING_HINT, new_transport
from groupqueue.transport.diagnostics.acl import acl_rule, denied_commands, required_commands
from groupqueue.transport.driver.cluster_routing import format_address
from groupqueue.transport.error_translation import (
    ASK,
    DRIVER_ERRORS,
    NO_PERMISSION,
    RESPONSE_ERROR,
    CommandNotExecuted,
    translate_error,
)
from groupqueue.transport.redis import RedisTransport

MIN_REDIS_VERSION, MIN_VALKEY_VERSION = (7, 0), (7, 2)
CHECK_IDS = {
    "old-server": "E101",
    "eviction": "E102",
    "replica": "E103",
    "permissions": "E104",
    "no-append-only-file": "W101",
    "not-known": "W102",
    "few-replicas": "W103",
    "snapshots-only": "W104",
    "no-answer": "W004",
}

_APPEND_ONLY_HINT = (
    "Set appendonly to yes on the running server, with CONFIG SET appendonly yes. Wait until INFO"
    " persistence shows 0 for both aof_rewrite_in_progress and aof_rewrite_scheduled, and then add"
    " the setting to its configuration. If you only edit the configuration, it restarts empty."
)

Info = Mapping[str, object]
# Maps each INFO field to its label and the requirement that it is used to check.
_INFO_FIELDS = {
    "redis_version": ("version", "it runs at least Redis 7.0 or Valkey 7.2"),
    "maxmemory_policy": ("eviction policy", "maxmemory-policy is noeviction"),
    "aof_enabled": ("persistence", "its data survives a crash"),
    "role": ("role", "it is the primary"),
}


class Finding(NamedTuple):
    """A problem found by a check, with a hint on how to fix it."""

    id: str
    level: Literal["error", "warning"]
    text: str
    hint: str


ServerCheck = Callable[[RedisTransport, Sequence[str]], list[Finding]]


def check_transport(
    transport: RedisTransport, prefixes: Sequence[str] = (), *, is_durable: bool = False
) -> list[Finding]:
    """Check the servers of the given shards, or of the transport's shard by default."""
    return check_each_server(transport, prefixes, partial(check_server, is_durable=is_durable))


def check_queue(queue: str, check: Callable[..., list[Finding]] = check_transport) -> list[Finding]:
    """Check every server that holds a shard of the queue, and return the findings.

    Raises:
        ServerUnavailable: If no server can be reached.
        ServerRefused: If the server rejects the connection.
    """
    config = conf.get_config(queue)
    with closing(new_transport(queue, fail_fast=True)) as transport:
        return check(transport, config.shards.prefixes, is_durable=config.durable)


def check_each_server(
    transport: RedisTransport, prefixes: Sequence[str], check: ServerCheck
) -> list[Finding]:
    """Call `check` once for each server, passing the shards that the server holds.

    In a cluster, each finding includes the address of its node. An unreachable node is reported as
    a finding, unless all nodes are unreachable.
    """
    try:
        by_client = _group_by_client(transport, prefixes or [transport.prefix])
    except ServerRefused as error:
        if isinstance(error.__cause__, NO_PERMISSION):
            return [_access_denied_finding(transport, error.__cause__)]
        raise
    findings, failures = [], 0
    for client, node_prefixes in by_client.items():
        try:
            node_findings = check(transport, node_prefixes)
        except DRIVER_ERRORS as error:
            failures += 1
            node_error = translate_error(error)
            if transport.cluster and isinstance(error, ASK):
                node_error = CommandNotExecuted(f"a hash slot is moving to another node: {error}")
            if failures == len(by_client):
                raise node_error from error
            hint = "Make sure that the node is running, then run the check again."
            node_findings = [
                Finding("no-answer", "warning", f"could not be checked: {node_error}", hint)
            ]
        label = f"node {_address(client)}: " if transport.cluster else ""
        findings += [finding._replace(text=label + finding.text) for finding in node_findings]
    return findings


def check_server(
    transport: RedisTransport, prefixes: Sequence[str], *, is_durable: bool = False
) -> list[Finding]:
    """Check the server that holds these shards. redis-py errors are not translated."""
    for prefix in prefixes:
        if (permissions := _check_permissions(transport, prefix)) is not None:
            return [permissions]  # The remaining checks could be denied too.
    client = transport.client_of(prefixes[0])
    info, info_error = read_info(client)
    snapshots = _check_snapshots(client, info) if is_durable else None
    if is_durable:  # The database provides the persistence.
        info = {**info, "aof_enabled": 1}
    findings = [
        _check_missing_info(transport, info, info_error),
        *(
            check(info)
            for check in (_check_version, _check_eviction, _check_persistence, _check_role)
        ),
        _check_replicas(info, transport.confirm),
        snapshots,
    ]
    return [finding for finding in findings if finding is not None]


def read_info(client: redis.Redis, *sections: str) -> tuple[Info, str]:
    """Return the INFO reply and an error message, if any. Some managed services disable INFO."""
    try:
        return client.info(*sections), ""
    except RESPONSE_ERROR as error:
        return {}, str(error) or type(error).__name__


def _group_by_client(
    transport: RedisTransport, prefixes: Sequence[str]
) -> dict[redis.Redis, list[str]]:
    by_client: dict[redis.Redis, list[str]] = {}
    for prefix in prefixes:
        by_client.setdefault(transport.client_of(prefix), []).append(prefix)
    return by_client


def _address(client: redis.Redis) -> str:
    options = client.get_connection_kwargs()
    return format_address((options["host"], options["port"]))


def _check_permissions(transport: RedisTransport, prefix: str) -> Finding | None:
    try:
        denied = denied_commands(transport, prefix)
    except NO_PERMISSION as error:
        return _access_denied_finding(transport, error)
    text = f"the Redis user is not allowed to run {', '.join(denied)} on the keys {prefix}:*"
    return _permissions_finding(transport, text, denied) if denied else None


def _access_denied_finding(transport: RedisTransport, error: Exception) -> Finding:
    # The denied command may have been SELECT, so include it in the rule.
    required = required_commands(transport) + ([] if transport.cluster else ["select"])
    return _permissions_finding(transport, f"the Redis user was denied access: {error}", required)


def _permissions_finding(transport: RedisTransport, text: str, required: Sequence[str]) -> Finding:
    hint = (
        f"Grant the permissions with: {acl_rule(transport, required)}. Without them, groupqueue's"
        " Lua scripts can fail partway through."
    )
    if "eval" in required:
        hint += " If the user can already access all keys, leave out the key pattern."
    return Finding("permissions", "error", text, hint)


def _check_missing_info(transport: RedisTransport, info: Info, info_error: str) -> Finding | None:
    unknown = [_INFO_FIELDS[field] for field in _INFO_FIELDS if field not in info]
    if not unknown:
        return None
    labels, requirements = (_join_words(words) for words in zip(*unknown, strict=True))
    reason = f"INFO failed ({info_error})" if info_error else "not reported by INFO"
    is_forbidden = "permission" in info_error
    fix = f"Allow INFO with: {acl_rule(transport, ['info'])}. Or check" if is_forbidden else "Check"
    return Finding(
        "not-known",
        "warning",
        f"could not determine the server's {labels}: {reason}",
        f"{fix} manually that {requirements}.",
    )


def _join_words(words: Sequence[str]) -> str:
    *others, last = words
    return f"{', '.join(others)} and {last}" if others else last


def _check_version(info: Info) -> Finding | None:
    if "redis_version" not in info and "valkey_version" not in info:
        return None
    name, minimum, text = "Redis", MIN_REDIS_VERSION, str(info.get("redis_version"))
    if "valkey_version" in info:
        name, minimum, text = "Valkey", MIN_VALKEY_VERSION, str(info["valkey_version"])
    numbers = tuple(int(part) for part in re.findall(r"\d+", text)[:2])
    if numbers >= minimum:
        return None
    required = ".".join(map(str, minimum))
    return Finding(
        "old-server",
        "error",
        f"the server is {name} {text}; groupqueue needs {name} {required} or newer",
        f"Upgrade the server. {MOVING_HINT}",
    )


def _check_eviction(info: Info) -> Finding | None:
    policy = str(info.get("maxmemory_policy", "noeviction"))
    if policy == "noeviction":
        return None
    consequence = "Redis evicts messages"
    if policy.startswith("volatile-"):
        consequence = (
            "Redis evicts keys that have a TTL. This does not delete messages, but it can delete"
            " leases and deduplication records, so messages may be redelivered or stored twice"
        )
    return Finding(
        "eviction",
        "error",
        f"maxmemory-policy is {policy}: when memory runs out, {consequence}",
        "Set maxmemory-policy to noeviction. ElastiCache defaults to volatile-lru; change it in a"
        " custom parameter group. If a cache needs eviction, move the cache to another server."
        f" {MOVING_HINT}",
    )


def _check_persistence(info: Info) -> Finding | None:
    if int(str(info.get("aof_enabled", 1))):
        return None
    return Finding(
        "no-append-only-file",
        "warning",
        "the append-only file is disabled: a server crash loses all changes since the last "
        "snapshot, or all data if snapshots are disabled too",
        f"{_APPEND_ONLY_HINT} With appendfsync set to everysec, a crash loses at most one second"
        " of writes. Or set the queue's OUTBOX and DURABLE to True, so that new messages can be"
        " restored from the database. If you rely on a replica with automatic failover or on"
        " your provider's own durability option, as on ElastiCache, add groupqueue.W101 to"
        " SILENCED_SYSTEM_CHECKS.",
    )


def _check_snapshots(client: redis.Redis, info: Info) -> Finding | None:
    if info.get("aof_enabled", 1):
        return None
    try:
        takes_snapshots: object = client.config_get("save")["save"]
    except (RESPONSE_ERROR, KeyError):  # CONFIG GET is often not permitted.
        takes_snapshots = info.get("rdb_saves") or info.get("rdb_last_load_keys_loaded")
    if not takes_snapshots:
        return None
    return Finding(
        "snapshots-only",
        "warning",
        "the server takes snapshots but has no append-only file: a restart from a snapshot repeats"
        " finished messages, and undoes cancel, reschedule, purge and resume",
        _APPEND_ONLY_HINT,
    )


def _check_replicas(info: Info, confirm: int) -> Finding | None:
    # A replica that is still syncing is connected, but doesn't count for WAIT.
    syncing = sum(
        name.startswith("slave") and isinstance(value, dict) and value.get("state") != "online"
        for name, value in info.items()
    )
    online = int(str(info.get("connected_slaves", confirm))) - syncing
    if online >= confirm:
        return None
    return Finding(
        "few-replicas",
        "warning",
        f"CONFIRM is {confirm}, but {online} replicas are online ({syncing} still syncing): every"
        " publish will time out and raise NotConfirmed",
        "Add replicas or lower CONFIRM. Ideally, run one more replica than CONFIRM requires.",
    )


def _check_role(info: Info) -> Finding | None:
    if info.get("role", "master") == "master":
        return None
    return Finding(
        "replica",
        "error",
        f"the server is not a primary (its role is {info.get('role')!r}); groupqueue must connect"
        " to the primary",
        "Point CONNECTION at the primary, or use a Sentinel connection.",
    )
