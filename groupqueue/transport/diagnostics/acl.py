"""Check that a queue's Redis user has the ACL permissions that groupqueue needs."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from groupqueue.transport.redis import RedisTransport

# A complete example of every command that groupqueue or its scripts send. The arguments are
# required: checking a command without them can make the server read out of bounds and crash.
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

# Checks permissions without running the commands. `acl_check_cmd` is not available in fakeredis or
# before Redis 7.0. It raises an error for a renamed command, which counts as denied.
_CHECK_SCRIPT = """
local denied = {}
for index, example in ipairs(redis.acl_check_cmd and ARGV or {}) do
  local words = {}
  for word in string.gmatch(example, "%S+") do
    words[#words + 1] = word == "KEY" and KEYS[1] .. ":permissions" or word
  end
  local is_known, is_allowed = pcall(redis.acl_check_cmd, unpack(words))
  if not (is_known and is_allowed) then denied[#denied + 1] = string.lower(words[1]) end
end
return denied
"""


def required_commands(transport: RedisTransport) -> list[str]:
    """Return the ACL names of all commands that the transport's Redis user needs."""
    return [*COMMANDS, *(name for name, _ in _extra_commands(transport))]


def denied_commands(transport: RedisTransport, prefix: str = "") -> list[str]:
    """Return the lowercase names of required commands that are denied for a shard's keys.

    Raises:
        redis.exceptions.NoPermissionError: If the user is not allowed to run the check itself.
    """
    prefix = prefix or transport.prefix
    examples = [*EXAMPLES, *(example for _, example in _extra_commands(transport))]
    denied: list[bytes] = transport.client_of(prefix).eval(_CHECK_SCRIPT, 1, prefix, *examples)
    names = [_SLOTS if name == b"cluster" else name.decode() for name in denied]
    # INFO is only used for diagnostics, and redis-py only sends PING for health checks.
    checks_health = transport.connection_options.get("health_check_interval")
    optional = ["info"] if checks_health else ["info", "ping"]
    return [name for name in names if name not in optional]


def acl_rule(transport: RedisTransport, commands: Sequence[str]) -> str:
    """Return an ACL SETUSER command that grants `commands` to the transport's user."""
    user = transport.connection_options.get("username") or "default"
    prefix = transport.prefix.partition(":")[0]
    rules = [f"+{command}" for command in commands]
    # A user who may run EVAL on the keys needs no pattern, and Redis rejects one after `~*`.
    if "eval" in commands:
        rules.insert(0, f"~{prefix}:*")
    return f"ACL SETUSER {user} {' '.join(rules)}"


def _extra_commands(transport: RedisTransport) -> Iterator[tuple[str, str]]:
    """Yield (name, example call) for each command that only some configurations need."""
    if transport.cluster:
        yield _SLOTS, "CLUSTER SLOTS"
    if transport.confirm:
        yield "wait", "WAIT 0 0"
