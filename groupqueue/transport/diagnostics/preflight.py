"""Whether a server can be trusted with a queue: permissions, version, eviction, persistence."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Literal, NamedTuple

import redis

from groupqueue import conf
from groupqueue.exceptions import ServerRefused
from groupqueue.transport.connections import new_transport
from groupqueue.transport.diagnostics.acl import acl_rule, needed_commands, refused_commands
from groupqueue.transport.driver.clusters import shown
from groupqueue.transport.errors import ANY, ASK, NO_PERMISSION, NOT_TOLD, NotReached, translated
from groupqueue.transport.redis import RedisTransport

OLDEST_REDIS, OLDEST_VALKEY = (7, 0), (7, 2)

Info = Mapping[str, object]
# What INFO tells in which field, and how it should be.
_TOLD = {
    "redis_version": ("version", "it is Redis 7.0, Valkey 7.2 or newer"),
    "maxmemory_policy": ("eviction policy", "maxmemory-policy is noeviction"),
    "aof_enabled": ("persistence", "its data survives a crash"),
    "role": ("role", "it is the primary"),
}


class Finding(NamedTuple):
    """One thing about a server that an operator should know."""

    id: str
    level: Literal["error", "warning"]
    text: str
    hint: str


Examine = Callable[[RedisTransport, Sequence[str]], list[Finding]]


def check_queue(queue: str) -> list[Finding]:
    """Ask each server that has a shard of the queue, and return what is wrong.

    Raises ServerUnavailable or ServerRefused when none answers.
    """
    transport = new_transport(queue, patient=False)
    try:
        return check_transport(transport, conf.get_config(queue).shards.prefixes)
    finally:
        transport.close()


def check_transport(transport: RedisTransport, prefixes: Sequence[str] = ()) -> list[Finding]:
    """The same for a transport at hand and these shards, or its own."""
    return of_each_server(transport, prefixes, of_server)


def of_each_server(
    transport: RedisTransport, prefixes: Sequence[str], examine: Examine
) -> list[Finding]:
    """Examine each server once, given its shards; findings in a cluster name their node.

    A node that does not answer is a finding as long as another does.
    """
    try:
        by_client = _by_client(transport, prefixes or [transport.prefix])
    except ServerRefused as error:
        if isinstance(error.__cause__, NO_PERMISSION):
            return [_refused_altogether(transport, error.__cause__)]
        raise
    found, failures = [], 0
    for client, its_prefixes in by_client.items():
        try:
            of_node = examine(transport, its_prefixes)
        except ANY as error:
            failures += 1
            ours = translated(error)
            if transport.cluster and isinstance(error, ASK):
                ours = NotReached(f"a slot is moving to another node: {error}")
            if failures == len(by_client):
                raise ours from error
            hint = "Look at the node, then check again."
            of_node = [Finding("no-answer", "warning", f"it could not be checked: {ours}", hint)]
        where = f"node {_address(client)}: " if transport.cluster else ""
        found += [finding._replace(text=where + finding.text) for finding in of_node]
    return found


def of_server(transport: RedisTransport, prefixes: Sequence[str]) -> list[Finding]:
    """Return what is wrong with the server of these shards; raises the driver's errors."""
    for prefix in prefixes:
        if (permissions := _permissions(transport, prefix)) is not None:
            return [permissions]  # Nothing works without them, perhaps not even to ask on.
    info, refusal = told(transport.client_of(prefixes[0]))
    found = [
        _unknown(transport, info, refusal),
        *(judge(info) for judge in (_version, _eviction, _persistence, _role)),
        _replicas(info, transport.confirm),
    ]
    return [finding for finding in found if finding is not None]


def told(client: redis.Redis, *sections: str) -> tuple[Info, str]:
    """Return what INFO tells, and why it tells nothing: some services do not let it be asked."""
    try:
        return client.info(*sections), ""
    except NOT_TOLD as error:
        return {}, str(error) or type(error).__name__


def _by_client(transport: RedisTransport, prefixes: Sequence[str]) -> dict[redis.Redis, list[str]]:
    by_client: dict[redis.Redis, list[str]] = {}
    for prefix in prefixes:
        by_client.setdefault(transport.client_of(prefix), []).append(prefix)
    return by_client


def _address(client: redis.Redis) -> str:
    options = client.connection_pool.connection_kwargs
    return shown((options["host"], options["port"]))


def _permissions(transport: RedisTransport, prefix: str) -> Finding | None:
    try:
        refused = refused_commands(transport, prefix)
    except NO_PERMISSION as error:
        return _refused_altogether(transport, error)
    text = f"the Redis user may not send {', '.join(refused)} for the keys {prefix}:*"
    return _to_permit(transport, text, refused) if refused else None


def _refused_altogether(transport: RedisTransport, error: Exception) -> Finding:
    # Perhaps even the choice of the database, which needs one more.
    needed = needed_commands(transport) + ([] if transport.cluster else ["select"])
    return _to_permit(transport, f"the Redis user is refused: {error}", needed)


def _to_permit(transport: RedisTransport, text: str, needed: Sequence[str]) -> Finding:
    return Finding(
        "permissions",
        "error",
        text,
        f"Let it: {acl_rule(transport, needed)}. A script that may not go on stops half way.",
    )


def _unknown(transport: RedisTransport, info: Info, refusal: str) -> Finding | None:
    unknown = [_TOLD[field] for field in _TOLD if field not in info]
    if not unknown:
        return None
    facts, wishes = (_listed(words) for words in zip(*unknown, strict=True))
    why = f"the server does not answer INFO ({refusal})" if refusal else "INFO leaves that out"
    is_forbidden = "permission" in refusal
    remedy = f"Let it be asked: {acl_rule(transport, ['info'])}. Or see" if is_forbidden else "See"
    return Finding(
        "not-known",
        "warning",
        f"the server's {facts} cannot be told: {why}",
        f"{remedy} for yourself that {wishes}.",
    )


def _listed(words: Sequence[str]) -> str:
    *others, last = words
    return f"{', '.join(others)} and {last}" if others else last


def _version(info: Info) -> Finding | None:
    if "redis_version" not in info and "valkey_version" not in info:
        return None
    name, oldest, text = "Redis", OLDEST_REDIS, str(info.get("redis_version"))
    if "valkey_version" in info:
        name, oldest, text = "Valkey", OLDEST_VALKEY, str(info["valkey_version"])
    numbers = tuple(int(part) for part in re.findall(r"\d+", text)[:2])
    if numbers >= oldest:
        return None
    wanted = ".".join(map(str, oldest))
    return Finding(
        "old-server",
        "error",
        f"the server is {name} {text}; groupqueue needs {name} {wanted} or newer",
        "Upgrade the server, or point CONNECTION at a newer one.",
    )


def _eviction(info: Info) -> Finding | None:
    policy = str(info.get("maxmemory_policy", "noeviction"))
    if policy == "noeviction":
        return None
    harm = "Redis throws messages away"
    if policy.startswith("volatile-"):
        harm = (
            "Redis throws away keys that expire. No message does, but leases do, and notes of what"
            " was published: messages may be delivered again, or be stored twice"
        )
    return Finding(
        "eviction",
        "error",
        f"maxmemory-policy is {policy}: when memory runs out, {harm}",
        "Set maxmemory-policy to noeviction, or give the queue a server of its own. ElastiCache has"
        " volatile-lru by default, and other policies in parameter groups of your own.",
    )


def _persistence(info: Info) -> Finding | None:
    if int(str(info.get("aof_enabled", 1))):
        return None
    return Finding(
        "no-append-only-file",
        "warning",
        "the append-only file is off: a crash of the server loses what was published and "
        "settled since the last snapshot, or everything where it makes none",
        "Set appendonly to yes; appendfsync everysec loses at most a second.",
    )


def _replicas(info: Info, confirm: int) -> Finding | None:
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
        f"CONFIRM is {confirm}, and {online} replicas are online ({syncing} still syncing): each"
        " publish waits, and raises NotConfirmed",
        "Add replicas, at best one more than CONFIRM, or lower CONFIRM.",
    )


def _role(info: Info) -> Finding | None:
    if info.get("role", "master") == "master":
        return None
    return Finding(
        "replica",
        "error",
        f"the server is a {info.get('role')}; scripts need the primary",
        "Point CONNECTION at the primary, or use a Sentinel connection.",
    )
