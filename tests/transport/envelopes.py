"""How does a test send messages with options, let their moments come, and audit the shard?"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.codec import JSONCodec
from groupqueue.core.identifiers import new_id
from groupqueue.core.inspection.details import Agenda, agenda_decoder
from groupqueue.core.messages import Envelope, EnvelopeOptions, Lease, split_slot
from tests.transport.shards import Shard, until

SOON_MS = 60_000


def scheduled(
    group: str, body: bytes = b"1", *, tier: int = 0, due: str = f"+{SOON_MS}"
) -> Envelope:
    """Return a message that joins its group when it is due."""
    return Envelope(new_id(), group, tier, body, EnvelopeOptions(due=due))


def held(group: str, body: bytes = b"1", *, tier: int = 0, due: str = f"+{SOON_MS}") -> Envelope:
    """Return a message that takes its place now and holds its group until it is due."""
    return Envelope(new_id(), group, tier, body, EnvelopeOptions(due=due, hold=True))


def keyed(
    key: str, group: str = "group", body: bytes = b"1", *, due: str = "", window_ms: int = 300_000
) -> Envelope:
    """Return a message with a dedup key; its body stands for its content."""
    digest = f"{group}/{body.decode()}"
    options = EnvelopeOptions(due=due, dedup_key=key, dedup_ms=window_ms, digest=digest)
    return Envelope(new_id(), group, 0, body, options)


def by_key(key: str, group: str = "group", body: bytes = b"1") -> Envelope:
    """Return a message that is a duplicate by its dedup key alone."""
    message = keyed(key, group, body)
    options = message.options or EnvelopeOptions()
    return message._replace(options=options._replace(digest=f"*{options.digest}"))


def expiring(group: str, body: bytes = b"1", *, tier: int = 0, expires_ms: int = 1) -> Envelope:
    """Return a message that is too old to be delivered in a moment."""
    return Envelope(new_id(), group, tier, body, EnvelopeOptions(expires_ms=expires_ms))


def concurrent(group: str, body: bytes = b"1", *, width: int = 3) -> Envelope:
    """Return a message of a wide group."""
    return Envelope(new_id(), group, 0, body, EnvelopeOptions(width=width))


# What a shard that has worked and is drained may keep, however much went through it.
PERMANENT_KEYS = {"backlog", "fence", "stats", "wake"}


async def send(shard: Shard, *envelopes: Envelope) -> list[str]:
    """Publish by five hundred; return the ids."""
    for chunk in calls.chunked(envelopes, calls.MAX_MESSAGES_WITH_OPTIONS_PER_CALL):
        await shard.transport.publish_envelopes(chunk)
    return [sent.id for sent in envelopes]


async def send_expired(shard: Shard, *envelopes: Envelope) -> list[str]:
    """Publish messages that expire in a moment; return their ids once that has passed."""
    ids = await send(shard, *envelopes)
    await let_pass(shard, max(sent.options.expires_ms or 0 for sent in envelopes if sent.options))
    return ids


def expire_head(shard: Shard, group: str = "group") -> None:
    """Have the head of a group be too old from now on."""
    key = shard.keys.fifo(group)
    head, past = shard.redis.lindex(key, 0), b"%013d" % (shard.now_ms() - 1000)
    shard.redis.lset(key, 0, head[:45] + past + head[58:])


async def let_pass(shard: Shard, milliseconds: int) -> None:
    """Return once so much time has passed on the server."""
    ends = shard.now_ms() + milliseconds + 1

    async def is_over() -> bool:
        return shard.now_ms() > ends

    await until(is_over)


def set_due(shard: Shard, *ids: str, in_ms: int = -10_000) -> None:
    """Move scheduled messages' moments, and those of the groups they hold, so close to now.

    By default they are past; the first given is the earliest.
    """
    groups = shard.redis.hgetall(shard.named("scheduled:held"))
    now = int(shard.now_ms())
    for number, identifier in enumerate(ids):
        due = now + in_ms + number
        shard.redis.zadd(shard.named("scheduled"), {identifier: due})
        group = groups.get(identifier.encode(), b"").decode()
        if group and _waits_at_the_head(shard, group, identifier):
            tier, score = shard.place(group)
            if score != float("inf"):
                shard.redis.zadd(shard.keys.ready(tier), {group: due})


def _waits_at_the_head(shard: Shard, group: str, identifier: str) -> bool:
    head = shard.redis.lindex(shard.keys.fifo(group), 0) or b""
    return head.startswith(identifier.encode()) and not shard.redis.exists(shard.keys.lock(group))


async def cancel(shard: Shard, identifier: str) -> str:
    """Take a scheduled message back; return the script's word."""
    return await shard.transport.perform(calls.cancel(shard.prefix, identifier))


async def reschedule(shard: Shard, identifier: str, due: str) -> bool:
    """Change when a scheduled message is due."""
    return await shard.transport.perform(calls.reschedule(shard.prefix, identifier, due))


async def agenda(shard: Shard, start: int = 0, limit: int = 100) -> Agenda:
    """Read what is scheduled."""
    decode = agenda_decoder(JSONCodec())
    return await shard.transport.perform(calls.agenda(shard.prefix, start, limit, decode))


async def promote(shard: Shard) -> calls.Turned:
    """Take a turn that claims nothing."""
    return await shard.transport.turn("promoter", [], 0, visibility=30)


async def handle_all(shard: Shard, want: int = 50) -> list[Lease]:
    """Claim and ack until nothing is due, however many turns it takes; return the leases."""
    handled: list[Lease] = []
    finished: list[Settlement] = []
    while True:
        turned = await shard.transport.turn("worker", finished, want, visibility=60)
        handled += turned.leases
        finished = [Settlement.ack(lease) for lease in turned.leases]
        if not finished and turned.wait_ms != 0:
            return handled


def bodies(leases: Sequence[Lease]) -> list[bytes]:
    """Return what the leased messages say."""
    return [lease.payload for lease in leases]


def get_due_ms(shard: Shard, identifier: str) -> float | None:
    """Return the moment at which a scheduled message is due."""
    return shard.redis.zscore(shard.named("scheduled"), identifier)


def stat(shard: Shard, name: str) -> int:
    """Return a counter."""
    return int(shard.redis.hget(shard.named("stats"), name) or 0)


def leftover_keys(shard: Shard) -> set[str]:
    """Return the keys that are neither of the fixed few nor about to expire."""
    expiring = {name for name in shard.names() if name.startswith(("publisher:", "stats:", "deep"))}
    assert all(shard.redis.pttl(shard.named(name)) > 0 for name in expiring)
    return shard.names() - expiring - PERMANENT_KEYS


def audit(shard: Shard, found: KeyDump | None = None) -> None:
    """Fail unless each group stands in one tier, and all counts and records agree."""
    found = found or KeyDump(shard)
    groups, locked = found.named("q:"), set(found.named("lock:"))
    ready = [found.read(f"ready:{tier}") for tier in range(5)]
    now_ms, backlog = shard.now_ms(), dict.fromkeys(range(5), 0)
    tiers = {group: int(tier) for group, tier in found.read("prio").items()}
    for group, elements in groups.items():
        [tier] = [tier for tier in range(5) if group in ready[tier]]
        assert tiers[group] == tier, f"{group!r} stands in {tier}, not {tiers[group]}"
        assert group not in locked or ready[tier][group] > now_ms, f"{group!r} is leased and due"
        backlog[tier] += len(elements)
    assert set(tiers) == set(groups) | set(found.read("wide"))
    assert locked <= set(groups)
    assert sum(map(len, ready)) == len(groups)
    counted = {int(tier): int(count) for tier, count in found.read("backlog").items()}
    assert dict.fromkeys(range(5), 0) | counted == backlog
    data, in_place = found.read("scheduled:data"), found.read("scheduled:held")
    assert set(found.read("scheduled")) == set(data) | set(in_place)
    assert not set(data) & set(in_place)
    _audit_wide_groups(found, set(groups), locked)


def _audit_wide_groups(found: KeyDump, groups: set[bytes], locked: set[bytes]) -> None:
    """Fail unless what was started of wide groups has a place, and they all have messages."""
    started, widths = {group for group in groups if split_slot(group)[1]}, set(found.read("wide"))
    placed: dict[bytes, float] = {}
    for group, places in found.named("places:").items():
        assert group in widths
        placed |= places
    assert set(placed) == started
    assert all(placed[group] == 1 for group in started & locked), "leased without a place"
    assert widths <= {split_slot(group)[0] for group in groups}
    flags = found.read("paused").get(b"", b"").split()
    assert (b"wide" in flags) == bool(widths)


class KeyDump:
    """What a shard's keys held at one moment."""

    def __init__(self, shard: Shard) -> None:
        start = f"{shard.prefix}:"
        dump = shard.dump().items()
        self._content = {name.removeprefix(start): content for name, (_, content, _) in dump}

    def read(self, name: str) -> dict[bytes, Any]:
        """Return a hash or a sorted set, empty where there is none."""
        return self._content.get(name, {})

    def named(self, kind: str) -> dict[bytes, Any]:
        """Return the content of all keys of one kind, by group."""
        return {
            name.removeprefix(kind).encode(errors="surrogateescape"): content
            for name, content in self._content.items()
            if name.startswith(kind)
        }
