"""What may the Redis user of a queue not do that groupqueue needs?"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from groupqueue.transport.redis import RedisTransport

# Every command that groupqueue sends or its scripts call, as one complete example: asked
# about one whose arguments are missing, a server may read beyond them and crash.
EXAMPLES = (
    "BLPOP KEY 0",
    "DEL KEY",
    "EVAL script 1 KEY",
    "EVALSHA sha 1 KEY",
    "EXISTS KEY",
    "EXPIRE KEY 1",
    "GET KEY",
    "HDEL KEY field",
    "HEXISTS KEY field",
    "HGET KEY field",
    "HGETALL KEY",
    "HINCRBY KEY field 1",
    "HLEN KEY",
    "HMGET KEY field",
    "HSCAN KEY 0",
    "HSET KEY field value",
    "HSETNX KEY field value",
    "INFO",
    "LINDEX KEY 0",
    "LLEN KEY",
    "LPOP KEY",
    "LPUSH KEY element",
    "LRANGE KEY 0 0",
    "LREM KEY 1 element",
    "MGET KEY",
    "PEXPIRE KEY 1",
    "PING",
    "PTTL KEY",
    "RPUSH KEY element",
    "SCAN 0",
    "SET KEY value",
    "TIME",
    "TYPE KEY",
    "UNLINK KEY",
    "XADD KEY * field value",
    "XDEL KEY 0-1",
    "XLEN KEY",
    "XRANGE KEY - +",
    "XREVRANGE KEY + -",
    "XTRIM KEY MAXLEN 1",
    "ZADD KEY 1 member",
    "ZCARD KEY",
    "ZCOUNT KEY 0 1",
    "ZRANGE KEY 0 0",
    "ZREM KEY member",
    "ZREMRANGEBYSCORE KEY 0 1",
    "ZSCAN KEY 0",
    "ZSCORE KEY member",
)
_SLOTS = "cluster|slots"
COMMANDS = tuple(example.split()[0].lower() for example in EXAMPLES)

# Asks and does nothing. Servers before Redis 7.0, which are too old, cannot be asked, and
# neither can fakeredis. A command that the server does not have, as it was renamed, is an
# error to it, and as good as refused.
_ASK = """
local refused = {}
for index, example in ipairs(redis.acl_check_cmd and ARGV or {}) do
  local words = {}
  for word in string.gmatch(example, "%S+") do
    words[#words + 1] = word == "KEY" and KEYS[1] .. ":permissions" or word
  end
  local is_known, is_allowed = pcall(redis.acl_check_cmd, unpack(words))
  if not (is_known and is_allowed) then refused[#refused + 1] = string.lower(words[1]) end
end
return refused
"""


def needed_commands(transport: RedisTransport) -> list[str]:
    """Return all commands that a transport's user needs, as ACL rules name them."""
    return [*COMMANDS, *(name for name, _ in _further(transport))]


def refused_commands(transport: RedisTransport, prefix: str = "") -> list[str]:
    """Return the commands that the user needs and may not send for a shard's keys, in small
    letters.

    Raises the driver's NoPermissionError when the user may not even ask.
    """
    prefix = prefix or transport.prefix
    examples = [*EXAMPLES, *(example for _, example in _further(transport))]
    refused: list[bytes] = transport.client_of(prefix).eval(_ASK, 1, prefix, *examples)
    names = [_SLOTS if name == b"cluster" else name.decode() for name in refused]
    # Without INFO there is only less to know. The driver sends PING for health checks alone.
    checks_health = transport.connection_options.get("health_check_interval")
    dispensable = ["info"] if checks_health else ["info", "ping"]
    return [name for name in names if name not in dispensable]


def acl_rule(transport: RedisTransport, commands: Sequence[str]) -> str:
    """Return the command that permits these commands to the transport's user."""
    user = transport.connection_options.get("username") or "default"
    prefix = transport.prefix.partition(":")[0]
    return f"ACL SETUSER {user} ~{prefix}:* " + " ".join(f"+{command}" for command in commands)


def _further(transport: RedisTransport) -> Iterator[tuple[str, str]]:
    """Give name and example of the commands that only some transports send."""
    if transport.cluster:
        yield _SLOTS, "CLUSTER SLOTS"
    if transport.confirm:
        yield "wait", "WAIT 0 0"
