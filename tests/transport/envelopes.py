"""Helpers to publish messages with options, change their due times and audit a shard."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.codec import JSONCodec
from groupqueue.core.identifiers import new_id
from groupqueue.core.inspection.stored_messages import ScheduledPage, agenda_decoder
from groupqueue.core.messages import Envelope, EnvelopeOptions, Lease, split_subgroup
from tests.transport.shards import Shard, until

SOON_MS = 60_000


def scheduled(
    group: str, body: bytes = b"1", *, tier: int = 0, due: str = f"+{SOON_MS}"
) -> Envelope:
    """Return a message that joins its group when it is due."""
    return Envelope(new_id(), group, tier, body, EnvelopeOptions(due=due))


def held(group: str, body: bytes = b"1", *, tier: int = 0, due: str = f"+{SOON_MS}") -> Envelope:
    """Return a message that joins its group immediately and blocks the group until it is due."""
    return Envelope(new_id(), group, tier, body, EnvelopeOptions(due=due, hold=True))


def keyed(
    key: str, group: str = "group", body: bytes = b"1", *, due: str = "", window_ms: int = 300_000
) -> Envelope:
    """Return a message with a dedup key and a digest of its group and body."""
    digest = f"{group}/{body.decode()}"
    options = EnvelopeOptions(due=due, dedup_key=key, dedup_ms=window_ms, digest=digest)
    return Envelope(new_id(), group, 0, body, options)


def by_key(key: str, group: str = "group", body: bytes = b"1") -> Envelope:
    """Return a message that is deduplicated by key only."""
    message = keyed(key, group, body)
    options = message.options or EnvelopeOptions()
    return message._replace(options=options._replace(digest=f"*{options.digest}"))


def expiring(group: str, body: bytes = b"1", *, tier: int = 0, expires_ms: int = 1) -> Envelope:
    """Return a message that expires almost immediately."""
    return Envelope(new_id(), group, tier, body, EnvelopeOptions(expires_ms=expires_ms))


def concurrent(group: str, body: bytes = b"1", *, width: int = 3) -> Envelope:
    """Return a message for a concurrent group."""
    return Envelope(new_id(), group, 0, body, EnvelopeOptions(width=width))


# Keys that may remain after a shard has been drained.
PERMANENT_KEYS = {"backlog", "fence", "stats", "wake"}


async def send(shard: Shard, *envelopes: Envelope) -> list[str]:
    """Publish messages in chunks and return their ids."""
    for chunk in calls.common.chunked(envelopes, calls.publish.MAX_MESSAGES_WITH_OPTIONS_PER_CALL):
        await shard.transport.publish_envelopes(chunk)
    return [envelope.id for envelope in envelopes]


async def send_expired(shard: Shard, *envelopes: Envelope) -> list[str]:
    """Publish messages, wait until they have expired, and return their ids."""
    ids = await send(shard, *envelopes)
    await wait_server_time(
        shard, max(envelope.options.expires_ms or 0 for envelope in envelopes if envelope.options)
    )
    return ids


def expire_head(shard: Shard, group: str = "group") -> None:
    """Move the expiry of a group's head into the past."""
    key = shard.keys.fifo(group)
    head, past = shard.redis.lindex(key, 0), b"%013d" % (shard.now_ms() - 1000)
    shard.redis.lset(key, 0, head[:45] + past + head[58:])


async def wait_server_time(shard: Shard, milliseconds: int) -> None:
    """Wait until `milliseconds` have passed on the server's clock."""
    deadline = shard.now_ms() + milliseconds + 1

    async def has_elapsed() -> bool:
        return shard.now_ms() > deadline

    await until(has_elapsed)


def set_due(shard: Shard, *ids: str, in_ms: int = -10_000) -> None:
    """Make scheduled messages, and any groups they block, due in `in_ms` milliseconds.

    The messages become due in the given order. By default, they are already overdue.
    """
    groups = shard.redis.hgetall(shard.named("scheduled:held"))
    now = int(shard.now_ms())
    for index, message_id in enumerate(ids):
        due = now + in_ms + index
        shard.redis.zadd(shard.named("scheduled"), {message_id: due})
        group = groups.get(message_id.encode(), b"").decode()
        if group and _is_unleased_head(shard, group, message_id):
            tier, score = shard.place(group)
            if score != float("inf"):
                shard.redis.zadd(shard.keys.ready(tier), {group: due})


def _is_unleased_head(shard: Shard, group: str, message_id: str) -> bool:
    head = shard.redis.lindex(shard.keys.fifo(group), 0) or b""
    return head.startswith(message_id.encode()) and not shard.redis.exists(shard.keys.lock(group))


async def cancel(shard: Shard, message_id: str) -> str:
    """Cancel a scheduled message and return the script's status."""
    return await shard.transport.perform(calls.scheduling.cancel(shard.prefix, message_id))


async def reschedule(shard: Shard, message_id: str, due: str) -> bool:
    """Change when a scheduled message is due."""
    return await shard.transport.perform(calls.scheduling.reschedule(shard.prefix, message_id, due))


async def agenda(shard: Shard, start: int = 0, limit: int = 100) -> ScheduledPage:
    """List the scheduled messages."""
    decode = agenda_decoder(JSONCodec())
    return await shard.transport.perform(
        calls.scheduling.list_scheduled(shard.prefix, start, limit, decode)
    )


async def promote(shard: Shard) -> calls.FetchResult:
    """Move due scheduled messages into their groups, using a fetch that claims nothing."""
    return await shard.transport.fetch("promoter", [], 0, visibility=30)


async def handle_all(shard: Shard, want: int = 50) -> list[Lease]:
    """Claim and acknowledge all due messages, and return the leases."""
    handled: list[Lease] = []
    finished: list[Settlement] = []
    while True:
        result = await shard.transport.fetch("worker", finished, want, visibility=60)
        handled += result.leases
        finished = [Settlement.ack(lease) for lease in result.leases]
        if not finished and result.wait_ms != 0:
            return handled


def bodies(leases: Sequence[Lease]) -> list[bytes]:
    """Return the payloads of the leases."""
    return [lease.payload for lease in leases]


def get_due_ms(shard: Shard, message_id: str) -> float | None:
    """Return a scheduled message's due time."""
    return shard.redis.zscore(shard.named("scheduled"), message_id)


def stat(shard: Shard, name: str) -> int:
    """Return the value of a counter."""
    return int(shard.redis.hget(shard.named("stats"), name) or 0)


def leftover_keys(shard: Shard) -> set[str]:
    """Return the keys that are neither permanent nor set to expire."""
    prefixes = ("publisher:", "stats:", "deep", "receipt:", "watched", "streak:", "work:")
    expiring = {name for name in shard.names() if name.startswith(prefixes)}
    for name in expiring:  # A subgroup's name isn't UTF-8.
        assert shard.redis.pttl(shard.named(name).encode(errors="surrogateescape")) > 0
    return shard.names() - expiring - PERMANENT_KEYS


def audit(shard: Shard, dump: KeyDump | None = None) -> None:
    """Assert that each group is in exactly one tier, and that counters and records agree."""
    dump = dump or KeyDump(shard)
    groups, locked = dump.named("q:"), set(dump.named("lock:"))
    ready = [dump.read(f"ready:{tier}") for tier in range(5)]
    now_ms, backlog = shard.now_ms(), dict.fromkeys(range(5), 0)
    tiers = {group: int(tier) for group, tier in dump.read("prio").items()}
    for group, elements in groups.items():
        [tier] = [tier for tier in range(5) if group in ready[tier]]
        assert tiers[group] == tier, f"{group!r} is in tier {tier}, not {tiers[group]}"
        assert group not in locked or ready[tier][group] > now_ms, f"{group!r} is leased and due"
        backlog[tier] += len(elements)
    assert set(tiers) == set(groups) | set(dump.read("wide"))
    assert locked <= set(groups)
    assert sum(map(len, ready)) == len(groups)
    counted = {int(tier): int(count) for tier, count in dump.read("backlog").items()}
    assert dict.fromkeys(range(5), 0) | counted == backlog
    data, held_ids = dump.read("scheduled:data"), dump.read("scheduled:held")
    assert set(dump.read("scheduled")) == set(data) | set(held_ids)
    assert not set(data) & set(held_ids)
    _audit_concurrent_groups(dump, set(groups), locked)


def _audit_concurrent_groups(dump: KeyDump, groups: set[bytes], locked: set[bytes]) -> None:
    """Assert that every subgroup has a slot, and that no concurrent group is empty."""
    started, widths = (
        {group for group in groups if split_subgroup(group)[1]},
        set(dump.read("wide")),
    )
    all_slots: dict[bytes, float] = {}
    for group, slots in dump.named("places:").items():
        assert group in widths
        all_slots |= slots
    assert set(all_slots) == started
    assert all(all_slots[group] == 1 for group in started & locked), "leased without a slot"
    assert widths <= {split_subgroup(group)[0] for group in groups}
    flags = dump.read("paused").get(b"", b"").split()
    assert (b"wide" in flags) == bool(widths)


class KeyDump:
    """A snapshot of a shard's keys."""

    def __init__(self, shard: Shard) -> None:
        start = f"{shard.prefix}:"
        dump = shard.dump().items()
        self._content = {name.removeprefix(start): content for name, (_, content, _) in dump}

    def read(self, name: str) -> dict[bytes, Any]:
        """Return a hash or sorted set, or an empty dict if the key doesn't exist."""
        return self._content.get(name, {})

    def named(self, kind: str) -> dict[bytes, Any]:
        """Return the values of all keys with the prefix `kind`, keyed by group name."""
        return {
            name.removeprefix(kind).encode(errors="surrogateescape"): content
            for name, content in self._content.items()
            if name.startswith(kind)
        }
