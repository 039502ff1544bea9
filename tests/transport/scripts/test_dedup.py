"""Tests for message deduplication."""

from __future__ import annotations

import pytest

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.exceptions import DedupConflict, WrongKeyType
from support.proxy import Proxy
from tests.transport.envelopes import (
    SOON_MS,
    agenda,
    audit,
    bodies,
    by_key,
    cancel,
    handle_all,
    keyed,
    leftover_keys,
    promote,
    send,
    set_due,
    stat,
)
from tests.transport.shards import Shard, envelope

KEYS = ("a:b", "*", "{x}", "ключ", "k" * 512, "a b\n\0")


def expire_key(shard: Shard, key: str) -> None:
    """Simulate the end of the key's deduplication window."""
    assert shard.redis.delete(shard.named(f"dedup:{key}"))


# Duplicates ------------------------------------------------------------------------------------


async def test_duplicate_is_skipped_and_original_id_returned(shard: Shard):
    first, new = keyed("key", body=b"first"), keyed("new", body=b"c")
    assert await shard.transport.publish_envelopes([first]) == {}

    duplicates = await shard.transport.publish_envelopes(
        [
            envelope("group", b"a"),
            keyed("key", body=b"first"),
            envelope("other", b"b"),
            new,
            keyed("new", body=b"c"),
        ]
    )

    assert duplicates == {1: first.id, 4: new.id}
    audit(shard)
    assert bodies(await handle_all(shard, want=1)) == [b"first", b"b", b"a", b"c"]
    assert (stat(shard, "published"), stat(shard, "duplicates")) == (4, 2)


async def test_publishing_only_duplicates_changes_no_group(shard: Shard):
    first = keyed("key")
    await send(shard, first)
    lease = await shard.claim()
    position = shard.place("group")
    duplicates = dict.fromkeys(range(3), first.id)

    assert await shard.transport.publish_envelopes([keyed("key")] * 3) == duplicates
    assert (shard.place("group"), shard.depth("group")) == (position, 1)

    # The same applies after the original has been redriven and handled.
    await shard.transport.settle(Settlement.dead(lease, "why"))
    assert await shard.redrive() == 1
    assert [lease.id for lease in await handle_all(shard)] == [first.id]
    assert await shard.transport.publish_envelopes([keyed("key")] * 3) == duplicates
    assert await handle_all(shard) == []


async def test_key_expires_after_window(shard: Shard):
    await send(shard, keyed("key", window_ms=5_000_000))
    expiry = shard.expiry(shard.named("dedup:key"))
    assert 4_000_000 < expiry - shard.now_ms() <= 5_000_000

    await send(shard, keyed("key", window_ms=500_000_000))

    # A duplicate does not extend the window.
    assert shard.expiry(shard.named("dedup:key")) == expiry
    expire_key(shard, "key")
    assert await shard.transport.publish_envelopes([keyed("key", body=b"other")]) == {}
    assert shard.depth("group") == 2


async def test_one_call_accepts_500_arbitrary_dedup_keys(shard: Shard):
    keys = [*KEYS, *(f"key-{number}" for number in range(494))]
    originals = [keyed(key, f"g{len(key)}") for key in keys]
    assert await shard.transport.publish_envelopes(originals) == {}

    duplicates = await shard.transport.publish_envelopes(
        [keyed(key, f"g{len(key)}") for key in keys]
    )

    assert duplicates == {index: first.id for index, first in enumerate(originals)}
    audit(shard)


async def test_dedup_window_of_scheduled_message_starts_at_publish_time(shard: Shard):
    first = keyed("key", due=f"+{SOON_MS}")
    await send(shard, first)
    assert await shard.transport.publish_envelopes([keyed("key")]) == {0: first.id}
    assert (await agenda(shard)).total == 1
    set_due(shard, first.id)
    await promote(shard)
    assert shard.depth("group") == 1

    assert len(await handle_all(shard)) == 1

    # Only the dedup key remains, until its window ends.
    assert await shard.transport.publish_envelopes([keyed("key")]) == {0: first.id}
    assert leftover_keys(shard) == {"dedup:key"}
    assert shard.redis.pttl(shard.named("dedup:key")) > 0


async def test_cancel_releases_dedup_key(shard: Shard):
    for hold in (False, True):
        with shard.row(hold):
            first = keyed("key", due=f"+{SOON_MS}")
            first = first._replace(options=first.options._replace(hold=hold))
            await send(shard, first)
            assert await cancel(shard, first.id) == "ok"
            assert leftover_keys(shard) == set()

            assert await shard.transport.publish_envelopes([keyed("key", body=b"other")]) == {}
            assert bodies(await handle_all(shard)) == [b"other"]


async def test_cancel_keeps_dedup_key_reused_by_another_message(shard: Shard):
    first, second = keyed("key", due=f"+{SOON_MS}"), keyed("key", body=b"other")
    await send(shard, first)
    expire_key(shard, "key")
    await send(shard, second)

    assert await cancel(shard, first.id) == "ok"

    assert await shard.transport.publish_envelopes([keyed("key", body=b"other")]) == {0: second.id}


async def test_key_only_dedup_ignores_content_and_group(shard: Shard):
    first, new = keyed("key", body=b"first"), by_key("new", body=b"1")
    await send(shard, first)

    duplicates = await shard.transport.publish_envelopes(
        [by_key("key", body=b"other"), by_key("key", "elsewhere"), new, by_key("new", body=b"2")]
    )

    assert duplicates == {0: first.id, 1: first.id, 3: new.id}
    assert bodies(await handle_all(shard, want=1)) == [b"first", b"1"]


async def test_content_digest_is_stored_even_when_deduplicating_by_key_only(shard: Shard):
    # Older publishers and those that compare content need the digest.
    await send(shard, keyed("compared"), by_key("alone"))
    stored = [shard.redis.get(shard.named(f"dedup:{key}"))[32:] for key in ("compared", "alone")]
    assert stored == [b"group/1"] * 2

    [first] = (await shard.transport.publish_envelopes([keyed("alone")])).values()
    with pytest.raises(DedupConflict) as excinfo:
        await send(shard, keyed("alone", body=b"other"))
    assert excinfo.value.first_id == first


# Conflicts -------------------------------------------------------------------------------------


async def test_dedup_conflict_rejects_every_message_in_the_call(shard: Shard):
    first, fresh = keyed("key"), keyed("new", body=b"1")
    for name, first_id, envelopes in (
        ("another body", first.id, [keyed("new"), keyed("key", body=b"other")]),
        ("another group", first.id, [keyed("new"), keyed("key", "elsewhere")]),
        ("another body in one call", fresh.id, [fresh, keyed("new", body=b"2")]),
    ):
        with shard.row(name):
            await send(shard, first)
            before = shard.dump()

            with pytest.raises(DedupConflict) as excinfo:
                await send(shard, envelope("group"), *envelopes, envelope("other"))

            key = envelopes[1].options.dedup_key
            assert (excinfo.value.dedup_key, excinfo.value.first_id) == (key, first_id)
            assert shard.dump() == before


async def test_publish_writes_nothing_if_a_key_has_the_wrong_type(sync_shard: Shard):
    shard = sync_shard
    for name in ("dedup:key", "publisher:me", "q:group", "scheduled"):
        with shard.row(name):
            await shard.publish("other")
            shard.redis.sadd(shard.named(name), "foreign")
            before = shard.dump()
            envelopes = [envelope("other"), keyed("new"), keyed("key")]

            with pytest.raises(WrongKeyType) as excinfo:
                await shard.perform(calls.publish.publish, envelopes, publisher="me", sequence=1)

            assert shard.dump() == before
            assert shard.named(name) in str(excinfo.value)


async def test_corrupt_dedup_records_cause_conflicts_but_do_not_block_delivery(shard: Shard):
    for stored in (b"\xff", b""):
        shard.redis.set(shard.named("dedup:key"), stored, px=60_000)
        with pytest.raises(DedupConflict):
            await send(shard, keyed("key"))

    [identifier] = await send(shard, keyed("due", due=f"+{SOON_MS}"))
    set_due(shard, identifier)
    shard.redis.set(shard.named("scheduled:dedup"), "foreign")
    assert len(await handle_all(shard)) == 1


# Lost replies ----------------------------------------------------------------------------------


async def test_retried_publish_reports_the_same_duplicates(proxied_shard: Shard, proxy: Proxy):
    first, new = keyed("key"), keyed("new")
    await send(proxied_shard, first)
    proxy.lose_reply(times=2)

    duplicates = await proxied_shard.transport.publish_envelopes([keyed("key"), new, keyed("new")])

    assert duplicates == {0: first.id, 2: new.id}
    assert proxied_shard.depth("group") == 2
    assert stat(proxied_shard, "duplicates") == 2


async def test_resent_publish_reports_duplicates_when_deduplicating_by_key_only(
    proxied_shard: Shard, proxy: Proxy
):
    first = keyed("key")
    await send(proxied_shard, first)
    proxy.lose_reply()

    duplicates = await proxied_shard.transport.publish_envelopes([by_key("key", body=b"other")])

    assert duplicates == {0: first.id}


async def test_retried_publish_reports_the_same_conflict(proxied_shard: Shard, proxy: Proxy):
    await send(proxied_shard, keyed("key"))
    before = proxied_shard.dump()
    proxy.lose_reply()

    with pytest.raises(DedupConflict):
        await send(proxied_shard, envelope("group"), keyed("key", body=b"other"))

    # The sequence number is consumed, so a delayed first attempt has no effect.
    after = proxied_shard.dump()
    [changed] = [key for key in before.keys() | after.keys() if before.get(key) != after.get(key)]
    assert ":publisher:" in changed


async def test_retried_publish_succeeds_even_if_another_message_has_reused_its_dedup_key(
    shard: Shard,
):
    envelopes = [keyed("key"), keyed("scheduled", due="+5000000"), keyed("other", "elsewhere")]
    call = calls.publish.publish(shard.prefix, envelopes, publisher="me", sequence=1)
    await shard.transport.perform(call)
    expire_key(shard, "key")
    await send(shard, keyed("key", body=b"other"))
    before = shard.dump()

    assert await shard.transport.perform(call) == {}
    assert shard.dump() == before
