"""Is a message with a dedup key stored once within its window, or its whole call refused?"""

from __future__ import annotations

import pytest

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.exceptions import DedupConflict, WrongKeyType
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
from tests.transport.proxy import Proxy
from tests.transport.shards import Shard, envelope

KEYS = ("a:b", "*", "{x}", "ключ", "k" * 512, "a b\n\0")


def forget_key(shard: Shard, key: str) -> None:
    """Do what the end of the window does."""
    assert shard.redis.delete(shard.named(f"dedup:{key}"))


# Duplicates ------------------------------------------------------------------------------------


async def test_a_duplicate_is_left_out_of_its_call_and_the_first_id_returned(shard: Shard):
    first, new = keyed("key", body=b"first"), keyed("new", body=b"c")
    assert await shard.transport.publish_envelopes([first]) == {}

    left_out = await shard.transport.publish_envelopes(
        [
            envelope("group", b"a"),
            keyed("key", body=b"first"),
            envelope("other", b"b"),
            new,
            keyed("new", body=b"c"),
        ]
    )

    assert left_out == {1: first.id, 4: new.id}
    audit(shard)
    assert bodies(await handle_all(shard, want=1)) == [b"first", b"b", b"a", b"c"]
    assert (stat(shard, "published"), stat(shard, "duplicates")) == (4, 2)


async def test_a_call_of_duplicates_alone_changes_no_group(shard: Shard):
    first = keyed("key")
    await send(shard, first)
    lease = await shard.claim()
    place = shard.place("group")
    duplicates = dict.fromkeys(range(3), first.id)

    assert await shard.transport.publish_envelopes([keyed("key")] * 3) == duplicates
    assert (shard.place("group"), shard.depth("group")) == (place, 1)

    # Nor once the first was handled, or set aside and put back.
    await shard.transport.settle(Settlement.dead(lease, "why"))
    assert await shard.redrive() == 1
    assert [lease.id for lease in await handle_all(shard)] == [first.id]
    assert await shard.transport.publish_envelopes([keyed("key")] * 3) == duplicates
    assert await handle_all(shard) == []


async def test_a_key_is_remembered_for_its_window_and_no_longer(shard: Shard):
    await send(shard, keyed("key", window_ms=5_000_000))
    ends = shard.expiry(shard.named("dedup:key"))
    assert 4_000_000 < ends - shard.now_ms() <= 5_000_000

    await send(shard, keyed("key", window_ms=500_000_000))

    # A duplicate does not prolong it.
    assert shard.expiry(shard.named("dedup:key")) == ends
    forget_key(shard, "key")
    assert await shard.transport.publish_envelopes([keyed("key", body=b"other")]) == {}
    assert shard.depth("group") == 2


async def test_any_text_is_a_key_and_a_call_takes_five_hundred(shard: Shard):
    keys = [*KEYS, *(f"key-{number}" for number in range(494))]
    firsts = [keyed(key, f"g{len(key)}") for key in keys]
    assert await shard.transport.publish_envelopes(firsts) == {}

    left_out = await shard.transport.publish_envelopes([keyed(key, f"g{len(key)}") for key in keys])

    assert left_out == {place: first.id for place, first in enumerate(firsts)}
    audit(shard)


async def test_a_scheduled_messages_key_counts_from_its_publishing(shard: Shard):
    first = keyed("key", due=f"+{SOON_MS}")
    await send(shard, first)
    assert await shard.transport.publish_envelopes([keyed("key")]) == {0: first.id}
    assert (await agenda(shard)).total == 1
    set_due(shard, first.id)
    await promote(shard)
    assert shard.depth("group") == 1

    assert len(await handle_all(shard)) == 1

    # Of a drained queue the key alone stays, until its window ends.
    assert await shard.transport.publish_envelopes([keyed("key")]) == {0: first.id}
    assert leftover_keys(shard) == {"dedup:key"}
    assert shard.redis.pttl(shard.named("dedup:key")) > 0


async def test_a_cancelled_messages_key_is_free_again(shard: Shard):
    for hold in (False, True):
        with shard.row(hold):
            first = keyed("key", due=f"+{SOON_MS}")
            first = first._replace(options=first.options._replace(hold=hold))
            await send(shard, first)
            assert await cancel(shard, first.id) == "ok"
            assert leftover_keys(shard) == set()

            assert await shard.transport.publish_envelopes([keyed("key", body=b"other")]) == {}
            assert bodies(await handle_all(shard)) == [b"other"]


async def test_cancelling_leaves_a_key_alone_that_is_anothers_by_now(shard: Shard):
    first, second = keyed("key", due=f"+{SOON_MS}"), keyed("key", body=b"other")
    await send(shard, first)
    forget_key(shard, "key")
    await send(shard, second)

    assert await cancel(shard, first.id) == "ok"

    assert await shard.transport.publish_envelopes([keyed("key", body=b"other")]) == {0: second.id}


async def test_with_the_key_alone_other_content_and_other_groups_are_duplicates(shard: Shard):
    first, new = keyed("key", body=b"first"), by_key("new", body=b"1")
    await send(shard, first)

    left_out = await shard.transport.publish_envelopes(
        [by_key("key", body=b"other"), by_key("key", "elsewhere"), new, by_key("new", body=b"2")]
    )

    assert left_out == {0: first.id, 1: first.id, 3: new.id}
    assert bodies(await handle_all(shard, want=1)) == [b"first", b"1"]


async def test_what_the_key_alone_decided_is_noted_as_ever(shard: Shard):
    # A publisher of an earlier release, and one that compares, read the note.
    await send(shard, keyed("compared"), by_key("alone"))
    noted = [shard.redis.get(shard.named(f"dedup:{key}"))[32:] for key in ("compared", "alone")]
    assert noted == [b"group/1"] * 2

    [first] = (await shard.transport.publish_envelopes([keyed("alone")])).values()
    with pytest.raises(DedupConflict) as refusal:
        await send(shard, keyed("alone", body=b"other"))
    assert refusal.value.first_id == first


# Conflicts -------------------------------------------------------------------------------------


async def test_a_key_used_for_other_content_refuses_the_whole_call(shard: Shard):
    first, fresh = keyed("key"), keyed("new", body=b"1")
    for name, first_id, envelopes in (
        ("another body", first.id, [keyed("new"), keyed("key", body=b"other")]),
        ("another group", first.id, [keyed("new"), keyed("key", "elsewhere")]),
        ("another body in one call", fresh.id, [fresh, keyed("new", body=b"2")]),
    ):
        with shard.row(name):
            await send(shard, first)
            before = shard.dump()

            with pytest.raises(DedupConflict) as refusal:
                await send(shard, envelope("group"), *envelopes, envelope("other"))

            key = envelopes[1].options.dedup_key
            assert (refusal.value.dedup_key, refusal.value.first_id) == (key, first_id)
            assert shard.dump() == before


async def test_a_key_of_a_wrong_type_is_an_error_and_nothing_is_written(sync_shard: Shard):
    shard = sync_shard
    for name in ("dedup:key", "publisher:me", "q:group", "scheduled"):
        with shard.row(name):
            await shard.publish("other")
            shard.redis.sadd(shard.named(name), "foreign")
            before = shard.dump()
            envelopes = [envelope("other"), keyed("new"), keyed("key")]

            with pytest.raises(WrongKeyType) as refusal:
                await shard.perform(calls.publish, envelopes, publisher="me", sequence=1)

            assert shard.dump() == before
            assert shard.named(name) in str(refusal.value)


async def test_foreign_notes_of_keys_conflict_and_stop_no_message_that_is_due(shard: Shard):
    for noted in (b"\xff", b""):
        shard.redis.set(shard.named("dedup:key"), noted, px=60_000)
        with pytest.raises(DedupConflict):
            await send(shard, keyed("key"))

    [identifier] = await send(shard, keyed("due", due=f"+{SOON_MS}"))
    set_due(shard, identifier)
    shard.redis.set(shard.named("scheduled:dedup"), "foreign")
    assert len(await handle_all(shard)) == 1


# Lost replies ----------------------------------------------------------------------------------


async def test_a_repeated_call_names_the_same_duplicates_and_none_of_its_own(
    proxied_shard: Shard, proxy: Proxy
):
    first, new = keyed("key"), keyed("new")
    await send(proxied_shard, first)
    proxy.lose_reply(times=2)

    left_out = await proxied_shard.transport.publish_envelopes([keyed("key"), new, keyed("new")])

    assert left_out == {0: first.id, 2: new.id}
    assert proxied_shard.depth("group") == 2
    assert stat(proxied_shard, "duplicates") == 2


async def test_a_repeated_call_names_the_duplicates_that_the_key_alone_made(
    proxied_shard: Shard, proxy: Proxy
):
    first = keyed("key")
    await send(proxied_shard, first)
    proxy.lose_reply()

    left_out = await proxied_shard.transport.publish_envelopes([by_key("key", body=b"other")])

    assert left_out == {0: first.id}


async def test_a_conflict_whose_reply_was_lost_is_a_conflict_when_repeated(
    proxied_shard: Shard, proxy: Proxy
):
    await send(proxied_shard, keyed("key"))
    before = proxied_shard.dump()
    proxy.lose_reply()

    with pytest.raises(DedupConflict):
        await send(proxied_shard, envelope("group"), keyed("key", body=b"other"))

    # Its number is used up, so that the first attempt has no effect, should it still arrive.
    after = proxied_shard.dump()
    [changed] = [key for key in before.keys() | after.keys() if before.get(key) != after.get(key)]
    assert ":publisher:" in changed


async def test_a_repeated_call_is_no_conflict_though_its_key_is_anothers_by_now(shard: Shard):
    envelopes = [keyed("key"), keyed("scheduled", due="+5000000"), keyed("other", "elsewhere")]
    call = calls.publish(shard.prefix, envelopes, publisher="me", sequence=1)
    await shard.transport.perform(call)
    forget_key(shard, "key")
    await send(shard, keyed("key", body=b"other"))
    before = shard.dump()

    assert await shard.transport.perform(call) == {}
    assert shard.dump() == before
