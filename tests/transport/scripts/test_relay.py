"""Tests that outbox messages are stored exactly once."""

from __future__ import annotations

from groupqueue.core import calls
from groupqueue.core.identifiers import new_id
from groupqueue.core.messages import Envelope, EnvelopeOptions
from tests.transport.envelopes import audit
from tests.transport.shards import Shard

MINUTE_MS = 60_000


def envelope(group: str, body: bytes = b"1", **options: object) -> Envelope:
    return Envelope(new_id(), group, 0, body, EnvelopeOptions(**options) if options else None)  # type: ignore[arg-type]


async def send(
    shard: Shard, *envelopes: Envelope, age_ms: int = 0, depth: int = 0
) -> calls.publish.RelayResult:
    """Send outbox messages as if their rows had been read `age_ms` milliseconds ago."""
    call = calls.publish.publish_rows(
        shard.prefix,
        envelopes,
        database="db",
        read_ms=shard.now_ms() - age_ms,
        max_group_depth=depth,
    )
    return await shard.transport.perform(call)


async def elect(
    shard: Shard, worker: str, *deleted: str, database: str = "db"
) -> calls.publish.RelayElection:
    return await shard.transport.perform(
        calls.publish.relay(shard.prefix, database, worker, deleted)
    )


def get_ids(shard: Shard, group: str) -> list[str]:
    return [
        element[:32].decode() for element in shard.redis.lrange(shard.named(f"q:{group}"), 0, -1)
    ]


async def test_relaying_the_same_messages_again_stores_only_the_new_ones(shard: Shard):
    first, second, third = (envelope("group") for _ in range(3))
    await send(shard, first, second)

    await send(shard, first, second, third)

    assert get_ids(shard, "group") == [first.id, second.id, third.id]
    audit(shard)


async def test_id_of_relayed_message_is_remembered_until_its_outbox_row_is_deleted(shard: Shard):
    message = envelope("group")
    await send(shard, message)
    assert shard.redis.lpop(shard.named("q:group"))  # Simulate handling the message.
    relayed = shard.named("relayed:db")
    shard.redis.zincrby(relayed, 30 * 24 * 60 * MINUTE_MS, message.id)  # days later
    await send(shard, message)
    assert get_ids(shard, "group") == []

    assert (await elect(shard, "anna")).remembered == [message.id]
    assert (await elect(shard, "anna", database="another")).remembered == []
    assert (await elect(shard, "anna", message.id)).remembered == []
    assert not (await send(shard, message)).is_late
    assert (await send(shard, message, age_ms=MINUTE_MS + 1)).is_late
    shard.redis.zincrby(relayed, -MINUTE_MS - 1000, message.id)
    await elect(shard, "anna")

    assert shard.redis.zcard(relayed) == 0
    assert get_ids(shard, "group") == []


async def test_rejected_messages_do_not_block_others(shard: Shard):
    known = envelope("group", b"1", dedup_key="key", dedup_ms=MINUTE_MS, digest="a")
    other = envelope("group", b"2", dedup_key="key", dedup_ms=MINUTE_MS, digest="b")
    several = [envelope("full") for _ in range(3)]
    delayed = envelope("full", due="+1000")
    last = envelope("group")

    relayed = await send(shard, known, other, *several, delayed, last, depth=2)

    assert (relayed.conflicts, relayed.full) == ({1: known.id}, [4, 5])
    assert get_ids(shard, "group") == [known.id, last.id]
    assert get_ids(shard, "full") == [message.id for message in several[:2]]
    assert (await send(shard, several[2], delayed)).full == []
    assert get_ids(shard, "full") == [message.id for message in several]
    audit(shard)


async def test_each_database_has_one_relay_leader(shard: Shard):
    replies = [await elect(shard, name) for name in ("anna", "ben", "anna")]
    assert [reply.is_elected for reply in replies] == [True, False, True]
    assert (await elect(shard, "ben", database="another")).is_elected

    shard.redis.delete(shard.named("relay:db"))
    assert (await elect(shard, "ben")).is_elected
