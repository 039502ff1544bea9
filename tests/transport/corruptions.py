"""Ways to corrupt a shard, with the faults to expect and the messages that survive a repair."""

from __future__ import annotations

import re
import shlex
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from tests.transport.envelopes import concurrent, held, keyed, send
from tests.transport.shards import Shard

# Initial states


async def empty(shard: Shard) -> None:
    """An empty shard."""


async def waiting(shard: Shard) -> None:
    """A group in tier 2 with the messages 1 and 2."""
    await shard.publish("group", b"1", b"2", priority=2)


async def leased(shard: Shard) -> None:
    """Like `waiting`, but leased for a minute."""
    await waiting(shard)
    await shard.transport.claim("worker", 60)


async def paused(shard: Shard) -> None:
    """Like `waiting`, but paused."""
    await waiting(shard)
    await shard.transport.perform(calls.operations.pause(shard.prefix, "group", "why"))


async def failed(shard: Shard) -> None:
    """Like `waiting`, after one failed delivery."""
    await waiting(shard)
    await shard.transport.nack(await shard.transport.claim("worker", 60), error="boom")


async def dead_lettering(shard: Shard) -> None:
    """Like `waiting`, but with message 1 dead-lettered and message 2 about to follow it."""
    await waiting(shard)
    lease = await shard.transport.claim("worker", 60)
    await shard.transport.settle(Settlement.dead_group(lease, "why"))


async def stopped(shard: Shard) -> None:
    """Like `waiting`, in a stopped queue."""
    await waiting(shard)
    await shard.transport.perform(calls.operations.stop(shard.prefix, "why"))


async def rate_limited(shard: Shard) -> None:
    """Like `waiting`, plus another group with a rate limit."""
    await waiting(shard)
    await shard.transport.perform(calls.operations.rate(shard.prefix, "other", "1000000 1"))


async def holding(shard: Shard) -> None:
    """Like `waiting`, but message 1 blocks the group for a minute."""
    await send(shard, held("group", b"1", tier=2))
    await shard.publish("group", b"2")


async def scheduled(shard: Shard) -> None:
    """Message 1, scheduled for a minute from now."""
    await send(shard, keyed("key", "group", due="+60000"))


async def concurrent_waiting(shard: Shard) -> None:
    """A group of width 2 with the messages 1, 2 and 3."""
    await send(shard, *(concurrent("group", b"%d" % n, width=2) for n in (1, 2, 3)))


async def concurrent_leased(shard: Shard) -> None:
    """Like `concurrent_waiting`, with message 1 in flight."""
    await concurrent_waiting(shard)
    await shard.transport.claim("worker", 60)


async def concurrent_halted(shard: Shard) -> None:
    """Like `concurrent_waiting`, with message 1 halted."""
    await concurrent_waiting(shard)
    lease = await shard.transport.claim("worker", 60)
    await shard.transport.settle(Settlement.halt(lease, "why", "boom"))


async def concurrent_parked(shard: Shard) -> None:
    """Like `concurrent_waiting`, with message 1 due for a retry in an hour."""
    await concurrent_waiting(shard)
    lease = await shard.transport.claim("worker", 60)
    await shard.transport.settle(Settlement.retry(lease, 3600, "boom"))


async def all_started(shard: Shard) -> None:
    """A group of width 2 with the messages 1 and 2, both in flight."""
    await send(shard, *(concurrent("group", b"%d" % n, width=2) for n in (1, 2)))
    await shard.transport.fetch("worker", [], 2, visibility=60)


# Corruptions


class Corruption(NamedTuple):
    """Commands that corrupt a shard, and the expected results."""

    before: Callable[[Shard], Awaitable[None]]
    commands: str
    """Redis commands with unprefixed keys. `{name}` is filled in from `PLACEHOLDERS`."""
    faults: str
    """The expected "subject fault" pairs, in any order. Queue-level faults have no subject."""
    handled: str = "12"
    """The messages that should be handled after the repair."""

    async def apply(self, shard: Shard) -> None:
        """Flush the server, set up the initial state and run the commands."""
        shard.redis.flushdb()
        await self.before(shard)
        commands = [shlex.split(command) for command in self.commands.split("; ")]
        expanded = [[_expand(shard, word) for word in command] for command in commands]
        for command, key, *arguments in expanded:
            encoded = [word.encode(errors="surrogateescape") for word in arguments]
            name = shard.named(key).encode(errors="surrogateescape")
            shard.redis.execute_command(command, name, *encoded)


YEAR_MS = 366 * 86_400_000
PLACEHOLDERS: dict[str, Callable[[Shard], object]] = {
    "next_year": lambda shard: shard.now_ms() + YEAR_MS,
    "token_in_20_years": lambda shard: int(shard.now_ms() + 20 * YEAR_MS) * 1000,
    "minute": lambda shard: int(shard.now_ms() // 60_000),
    "scheduled": lambda shard: shard.redis.hkeys(shard.named("scheduled:data"))[0],
    "held": lambda shard: shard.redis.hkeys(shard.named("scheduled:held"))[0],
    "head": lambda shard: shard.redis.lindex(shard.keys.fifo("group"), 0),
    "started": lambda shard: shard.redis.zrange(shard.named("places:group"), 0, -1)[0],
}


def _expand(shard: Shard, word: str) -> str:
    def substitute(name: re.Match[str]) -> str:
        value = PLACEHOLDERS[name[1]](shard)
        return value.decode(errors="surrogateescape") if isinstance(value, bytes) else str(value)

    return re.sub(r"\{([^}]+)\}", substitute, word)


BYTE_FF = b"\xff".decode(errors="surrogateescape")
LONG = "9" * 5000
ID = "0" * 32
NEVER = "0" * 13
ELEMENT = f"{ID}1796007627120{NEVER}1"
"""Message 1, encoded as an element of a group's list."""
SUBGROUP = f"group{BYTE_FF}{ID}"
"""The name of a subgroup of the concurrent group `group`."""

GROUPS = [
    Corruption(waiting, "ZREM ready:2 group", "group not-ready"),
    Corruption(leased, "ZREM ready:2 group", "group not-ready"),
    Corruption(paused, "ZREM ready:2 group", "group not-ready"),
    Corruption(waiting, "DEL q:group", "wrong-backlog, group left-over", ""),
    Corruption(
        leased,
        "DEL q:group",
        "wrong-backlog, group left-over, group lock-without-messages",
        "",
    ),
    Corruption(waiting, "RPOP q:group", "wrong-backlog", "1"),
    Corruption(waiting, "ZADD ready:4 1 group", "group several-tiers"),
    Corruption(leased, "ZADD ready:0 1 group", "group several-tiers"),
    Corruption(waiting, "HDEL prio group", "group no-tier"),
    Corruption(waiting, "HSET prio group high", "group no-tier"),
    Corruption(waiting, "HSET prio group 4", "wrong-backlog, wrong-backlog, group wrong-tier"),
    # Only the message list is missing:
    Corruption(
        leased,
        "ZREM ready:2 group; HDEL prio group; HDEL attempts group; HDEL holders group;"
        " DEL lock:group; DEL backlog",
        "group no-tier, group not-ready",
    ),
    # Records without messages:
    Corruption(
        empty,
        "ZADD ready:3 1 a; HSET prio b 1; HSET attempts c 1; HSET failures d 1; HSET errors e 1;"
        " HSET holders f 1; HSET paused g 'halted 1 why'",
        ", ".join(f"{group} left-over" for group in "abcdefg"),
        "",
    ),
    Corruption(failed, "HSET attempts group some", "group bad-counters"),
    Corruption(failed, "HSET attempts group -4", "group bad-counters"),
    Corruption(failed, "HSET failures group '-1 x'", "group bad-counters"),
    Corruption(failed, f"HSET failures group '{LONG} 5'", "group bad-counters"),
]
LEASES = [
    Corruption(leased, "DEL lock:group", "group lock-gone"),
    Corruption(empty, "SET lock:group 7 PX 60000", "group lock-without-messages", ""),
    Corruption(leased, "PERSIST lock:group", "group lock-without-expiry"),
    Corruption(waiting, "SET lock:group 7", "group lock-without-expiry"),
    Corruption(leased, "PERSIST lock:group; ZADD ready:2 1e300 group", "group lock-without-expiry"),
    Corruption(
        leased, f"PEXPIRE lock:group {10**15}", "group lock-too-long, group not-the-deadline"
    ),
    Corruption(leased, "SET lock:group mine KEEPTTL", "group bad-token"),
    Corruption(leased, f"SET lock:group {'9' * 20} KEEPTTL", "group bad-token"),
    Corruption(leased, "ZADD ready:2 1 group", "group not-the-deadline"),
    Corruption(leased, "ZADD ready:2 {next_year} group", "group not-the-deadline"),
    Corruption(leased, "ZADD ready:2 -inf group", "group not-the-deadline"),
    Corruption(leased, "ZADD ready:2 +inf group", "group held-without-pause"),
    Corruption(waiting, "ZADD ready:2 1e18 group", "group bad-moment"),
    Corruption(waiting, "ZADD ready:2 -inf group", "group bad-moment"),
    Corruption(waiting, "ZADD ready:2 99999999999999 group", "group bad-moment"),
]
PAUSES = [
    Corruption(paused, "HDEL paused group", "group held-without-pause"),
    Corruption(paused, "ZADD ready:2 1 group", "group paused-but-due"),
    Corruption(
        paused,
        "HSET paused group halted a 5 b paused c 'paused x why' d '' e 'held 5 why'"
        f" f 'paused {LONG} why'",
        ", ".join(f"{group} bad-pause" for group in ("group", *"abcdef")),
    ),
    Corruption(stopped, f"HSET meta stopped '{LONG} why'", "bad-pause"),
    Corruption(stopped, "DEL paused", "wrong-flag"),
    Corruption(stopped, "DEL meta", "wrong-flag"),
    Corruption(waiting, "HSET paused '' rates", "wrong-flag"),
    Corruption(waiting, "HSET paused '' xstoppedx", "wrong-flag, wrong-flag"),
    Corruption(waiting, "HSET paused '' widely", "wrong-flag, wrong-flag"),
    Corruption(waiting, "HSET paused '' 'unstopped rates'", "wrong-flag, wrong-flag, wrong-flag"),
    Corruption(waiting, "HSET paused '' foo", "wrong-flag"),
    Corruption(waiting, "HSET paused '' ''", "wrong-flag"),
    Corruption(dead_lettering, "HSET doomed group '99 id'", "group bad-doom", ""),
    Corruption(dead_lettering, "HSET doomed group many", "group bad-doom", "2"),
    Corruption(dead_lettering, "DEL q:group; HSET backlog 2 0", "group left-over", ""),
    Corruption(dead_lettering, "HDEL paused ''", "wrong-flag", ""),
    Corruption(empty, "HSET doomed group '3 id'", "wrong-flag, group left-over", ""),
    Corruption(
        rate_limited,
        f"HSET rates group '' '' often a '0 1' b '1000 0' c '-1 1' d '{'9' * 20} 1' e {BYTE_FF}",
        ", ".join(f"{group} bad-rate" for group in ("group", *"abcde")) + ", bad-rate",
    ),
    Corruption(rate_limited, "HSET rates group '0 1' '' '1000 0'", "group bad-rate, bad-rate"),
]
COUNTERS = [
    Corruption(waiting, "HSET backlog 2 many", "wrong-backlog"),
    Corruption(waiting, "HSET backlog 1 -3", "wrong-backlog"),
    Corruption(waiting, "HSET backlog high 1", "wrong-backlog"),
    Corruption(waiting, "DEL backlog", "wrong-backlog"),
    Corruption(waiting, "HSET stats acked many", "bad-counter"),
    Corruption(
        waiting,
        "HSET stats:{minute} acked many; EXPIRE stats:{minute} 60",
        "minute bad-counter",
    ),
    Corruption(empty, "HSET stats:1000 acked 1", "stats:1000 no-expiry", ""),
    Corruption(waiting, "SET fence high", "bad-fence"),
    Corruption(waiting, f"SET fence {2**53}", "bad-fence"),
    Corruption(waiting, "SET fence {token_in_20_years}", "bad-fence"),
    Corruption(
        empty,
        "ZADD workers inf up; ZADD workers -inf down",
        "up bad-heartbeat, down bad-heartbeat",
        "",
    ),
    Corruption(
        waiting,
        f"SET batch:group '2 7'; SET tat:group '1 1'; SET dedup:key {ID}; SET publisher:p 1;"
        " SET turn:w 1; SET clock '1 1 0 0 0'",
        "batch:group no-expiry, tat:group no-expiry, dedup:key no-expiry, publisher:p no-expiry,"
        " turn:w no-expiry, clock no-expiry",
    ),
    Corruption(
        waiting,
        f"SET batch:group '0 7' EX 60; SET tat:group 1 EX 60; "
        f"SET tat:b '{'9' * 17} {'9' * 17}' EX 60; SET dedup:key {BYTE_FF} EX 60; "
        f"SET publisher:p {LONG} EX 60; SET turn:w x EX 60; SET clock x EX 60",
        "batch:group bad-value, tat:group bad-value, tat:b bad-value, dedup:key bad-value,"
        " publisher:p bad-value, turn:w bad-value, clock bad-value",
    ),
]
SCHEDULED = [
    Corruption(scheduled, "ZADD scheduled -inf {scheduled}", "id bad-moment", "1"),
    Corruption(scheduled, "ZADD scheduled 1e18 {scheduled}", "id bad-moment", "1"),
    Corruption(scheduled, "HDEL scheduled:data {scheduled}", "id moment-alone", ""),
    Corruption(scheduled, "DEL scheduled", "id never-due", "1"),
    Corruption(scheduled, "HSET scheduled:held {scheduled} group", "id scheduled-twice", "1"),
    Corruption(empty, f"HSET scheduled:dedup {ID} key", "id dedup-alone", ""),
    Corruption(holding, "ZADD ready:2 1 group", "group too-early"),
    Corruption(
        holding,
        "ZADD scheduled 1e18 {held}; ZADD ready:2 1e18 group",
        "group bad-moment, id bad-moment",
    ),
    Corruption(holding, "DEL scheduled", "id held-without-moment"),
    Corruption(holding, "LPOP q:group; HSET backlog 2 1", "id held-but-gone", "2"),
    Corruption(holding, "HSET scheduled:data {held} 'M200000005group{head}'", "id scheduled-twice"),
    # Stored under another message's id, with no due time:
    Corruption(
        holding,
        f"HSET scheduled:data {'a' * 32} M200000005group{ELEMENT}",
        "id data-alone",
    ),
]
CONCURRENT = [
    Corruption(concurrent_leased, "DEL lock:{started}", "started lock-gone", "123"),
    Corruption(concurrent_leased, "DEL places:group", "started no-place", "123"),
    # A slot's score shows whether its message is in flight (1), waiting (0) or halted (3).
    Corruption(concurrent_leased, "ZADD places:group 0 {started}", "started no-place", "123"),
    Corruption(concurrent_leased, "ZADD places:group 3 {started}", "started no-place", "123"),
    Corruption(concurrent_halted, "ZADD places:group 0 {started}", "started no-place", "123"),
    Corruption(concurrent_parked, "ZADD places:group 1 {started}", "started no-place", "123"),
    Corruption(concurrent_parked, "ZADD places:group 2 {started}", "started no-place", "123"),
    Corruption(
        concurrent_leased,
        f"ZADD places:group 1 x 1 group 1 other 1 other{BYTE_FF}{ID} 1 group{BYTE_FF}short 2 y",
        ", ".join(["group stray-place"] * 6),
        "123",
    ),
    Corruption(
        concurrent_leased,
        "DEL q:{started}",
        "wrong-backlog, started left-over, started lock-without-messages",
        "23",
    ),
    Corruption(concurrent_leased, "DEL q:group", "wrong-backlog, group left-over", "1"),
    Corruption(concurrent_leased, "DEL wide", "wrong-flag, group bad-width", "123"),
    Corruption(concurrent_leased, "HSET wide group broad", "group bad-width", "123"),
    Corruption(concurrent_leased, f"HSET wide group {'9' * 20}", "group bad-width", "123"),
    Corruption(concurrent_leased, "HDEL paused ''", "wrong-flag", "123"),
    Corruption(empty, "HSET wide group 2", "wrong-flag, group left-over", ""),
    Corruption(all_started, "HSET prio group abc", "group no-tier"),
    Corruption(
        all_started,
        "DEL wide; DEL prio; DEL places:group",
        "wrong-flag, started no-place, started no-tier, started no-place, started no-tier",
    ),
    Corruption(
        all_started,
        "HSET attempts group 7; HSET failures group 7; HSET errors group 7; HSET holders group 7;"
        " ZADD ready:0 5 group; ZADD ready:4 5 group",
        "group left-over",
    ),
    Corruption(all_started, "HSET paused group 'halted 1 why'", "group left-over"),
    Corruption(all_started, "HSET doomed group '1 id'", "wrong-flag, group left-over"),
    Corruption(
        empty,
        f"ZADD places:group 1 {SUBGROUP}",
        "group bad-width, group no-tier, started left-over",
        "",
    ),
    # The group is in no tier, so the backlog counters still look correct.
    Corruption(
        empty,
        f"RPUSH q:{SUBGROUP} {ELEMENT}",
        "started no-place, started no-tier, started not-ready",
        "1",
    ),
]
CORRUPTIONS = {
    "groups": GROUPS,
    "leases": LEASES,
    "pauses": PAUSES,
    "counters": COUNTERS,
    "scheduled": SCHEDULED,
    "concurrent": CONCURRENT,
}
