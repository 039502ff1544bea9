"""Does an audit find what was broken by hand, and nothing else, and does repair mend it?"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

import pytest

from groupqueue.core import calls
from groupqueue.core.calls import Flow, Settlement
from groupqueue.core.operations import integrity
from groupqueue.core.operations.integrity import (
    FAULT_KINDS,
    Audit,
    Fault,
    audit_queue,
    repair_queue,
)
from groupqueue.transport import scripts
from tests.transport import lua_files
from tests.transport.corruptions import (
    CORRUPTIONS,
    ELEMENT,
    ID,
    NEVER,
    Corruption,
    concurrent_leased,
    holding,
    leased,
    waiting,
)
from tests.transport.envelopes import (
    bodies,
    cancel,
    concurrent,
    handle_all,
    held,
    scheduled,
    send,
    set_due,
    stat,
)
from tests.transport.group_states import STATES, check, create_group_in_state
from tests.transport.operations import OPERATIONS
from tests.transport.shards import Shard
from tests.transport.table_cases import collect_failures


async def go_through(
    shard: Shard, flow: Flow[Audit], between: Callable[[], Awaitable[None]] | None = None
) -> Audit:
    """Perform the calls that a flow asks for, and something else between any two."""
    try:
        call = next(flow)
        while True:
            call = flow.send(shard.transport.unwrapped.perform(call))
            if between:
                await between()
    except StopIteration as end:
        return end.value


async def audit(shard: Shard, limit: int = 1000) -> Audit:
    """Audit the shard."""
    return await go_through(shard, audit_queue(shard.prefix, limit=limit))


async def repair(shard: Shard) -> Audit:
    """Mend the shard."""
    return await go_through(shard, repair_queue(shard.prefix, limit=1000))


async def found(shard: Shard) -> list[tuple[str, str]]:
    """Return what an audit finds, as pairs of what is broken and how."""
    return sorted((fault.name, fault.word) for fault in (await audit(shard)).faults)


# What can be broken, and is mended --------------------------------------------------------

each_table = pytest.mark.parametrize("breaks", CORRUPTIONS.values(), ids=CORRUPTIONS)


def described(fault: Fault) -> str:
    """Return a fault as the tables of breaks write it."""
    name = re.sub(r"^stats:\d{8}$", "minute", fault.name)
    name = re.sub(r"^[0-9a-f]{32}$", "id", name)
    name = re.sub("^.*\udcff.*$", "started", name)
    return f"{name} {fault.word}".strip()


async def handle_what_waits(shard: Shard) -> str:
    """Let every group go on and every moment come; return the messages that are handled."""
    is_wide = shard.redis.exists(shard.named("wide"))
    await shard.transport.perform(calls.resume(shard.prefix, "group"))
    await shard.transport.perform(calls.start(shard.prefix))
    set_due(shard, *(i.decode() for i in shard.redis.zrange(shard.named("scheduled"), 0, -1)))
    for tier in range(5):
        for group, due in shard.redis.zrange(shard.keys.ready(tier), 0, -1, withscores=True):
            shard.redis.delete(shard.named("lock:").encode() + group)
            shard.redis.zadd(shard.keys.ready(tier), {group: min(due, shard.now_ms() - 1000)})
    handled = b"".join(bodies(await handle_all(shard))).decode()
    # A wide group's messages are only started in order.
    return "".join(sorted(handled)) if is_wide else handled


@each_table
async def test_failure_32_what_is_broken_by_hand_is_named_and_mended_and_nothing_is_lost(
    sync_shard: Shard, breaks: list[Corruption]
):
    shard = sync_shard
    with collect_failures() as row:
        for broken in breaks:
            with row(broken.commands):
                await broken.apply(shard)

                named = sorted(map(described, (await audit(shard)).faults))
                mended = {fault.word for fault in (await repair(shard)).faults}

                assert named == sorted(broken.faults.split(", "))
                # A backlog may be right again once its groups are.
                assert mended >= {name.split()[-1] for name in named} - {"wrong-backlog"}
                assert await found(shard) == []
                if not shard.redis.exists(shard.named("wide")):
                    check(shard)
                assert await handle_what_waits(shard) == broken.handled
                await shard.publish("group", b"9")
                assert bodies(await handle_all(shard)) == [b"9"]


@each_table
async def test_failure_32_nothing_spins_on_what_is_broken(
    sync_shard: Shard, breaks: list[Corruption]
):
    with collect_failures() as row:
        for broken in breaks:
            with row(broken.commands):
                await broken.apply(sync_shard)
                for _ in range(10):
                    turned = await sync_shard.transport.turn("worker", [], 5, visibility=60)
                    if turned.wait_ms != 0:
                        break
                assert turned.wait_ms != 0


# What is sound -----------------------------------------------------------------------------


async def test_groups_in_any_state_are_sound(sync_shard: Shard):
    shard = sync_shard
    with collect_failures() as row:
        for state in STATES:
            with row(state):
                shard.redis.flushdb()
                await create_group_in_state(shard, state, messages=3, tier=3)
                assert await audit(shard) == Audit((), 0, 1, is_complete=True)


async def test_failure_03_no_operation_leaves_anything_to_find(sync_shard: Shard):
    shard = sync_shard
    with collect_failures() as row:
        for name, prepare in OPERATIONS.items():
            with row(name):
                shard.redis.flushdb()
                operation = await prepare(shard)
                await operation(shard)

                assert await found(shard) == []
                before = shard.redis.execute_command("DEBUG", "DIGEST")
                assert (await repair(shard)).total == 0
                assert shard.redis.execute_command("DEBUG", "DIGEST") == before


async def test_a_lease_that_ran_out_is_sound(sync_shard: Shard):
    await leased(sync_shard)
    sync_shard.expire_lease("group")

    assert await found(sync_shard) == []


async def test_a_pause_of_a_group_without_messages_is_sound(sync_shard: Shard):
    await sync_shard.transport.perform(calls.pause(sync_shard.prefix, "group", "why"))

    assert await found(sync_shard) == []


async def test_a_group_that_waits_for_its_rate_after_a_crash_is_sound(sync_shard: Shard):
    await sync_shard.transport.perform(calls.rate(sync_shard.prefix, "group", "60000000 1"))
    await leased(sync_shard)
    sync_shard.expire_lease("group")
    assert await sync_shard.transport.claim("worker", 60) is None

    assert await found(sync_shard) == []


async def test_group_ids_of_any_kind_are_audited_by_their_names(sync_shard: Shard):
    names = ["a:b", "q:x\n{y}", " ", "*[?]", "größe", "x" * 512]
    for name in names:
        await sync_shard.publish(name)
    sync_shard.redis.rpush(sync_shard.named("q:").encode() + b"\xff\xfe", ELEMENT)
    sync_shard.redis.delete(sync_shard.named("prio"))

    assert {name for name, word in await found(sync_shard) if word == "no-tier"} == {
        *names,
        b"\xff\xfe".decode(errors="surrogateescape"),
    }
    await repair(sync_shard)
    assert await found(sync_shard) == []


async def test_another_queues_keys_are_not_looked_at(sync_shard: Shard):
    sync_shard.redis.mset({"gq:{other:0}:strange": 1, "strange": 1})

    assert await found(sync_shard) == []


# What is named, and left to people ------------------------------------------------------------


async def is_left_alone(shard: Shard, *expected: tuple[str, str]) -> None:
    """Expect an audit to name what is expected, and repair not to touch it."""
    before = shard.dump()
    assert await found(shard) == sorted(expected)
    assert (await repair(shard)).total == 0
    assert shard.dump() == before


async def test_what_is_no_message_is_named_with_its_place(sync_shard: Shard):
    shard = sync_shard
    no_messages = ["nonsense", ELEMENT.replace("0", "G"), f"{ID}179600762712x{NEVER}"]
    no_messages += [f"{ID}1796007627120never........", ""]
    await waiting(shard)
    shard.redis.hset(shard.named("backlog"), "2", 3)
    with collect_failures() as row:
        for element in no_messages:
            with row(element):
                shard.redis.rpush(shard.keys.fifo("group"), element)
                await is_left_alone(shard, ("group", "bad-message"))
                assert "entry 2 " in (await audit(shard)).faults[0].text
            shard.redis.rpop(shard.keys.fifo("group"))


async def test_a_message_twice_in_its_group_is_named(sync_shard: Shard):
    await waiting(sync_shard)
    list_key = sync_shard.keys.fifo("group")
    sync_shard.redis.rpush(list_key, sync_shard.redis.lindex(list_key, 0))
    sync_shard.redis.hset(sync_shard.named("backlog"), "2", 3)

    await is_left_alone(sync_shard, ("group", "twice-in-group"))


async def test_a_message_that_waits_and_is_a_dead_letter_is_named(sync_shard: Shard):
    shard = sync_shard
    await waiting(shard)
    element = shard.redis.lindex(shard.keys.fifo("group"), 0)
    await shard.transport.settle(Settlement.dead(await shard.transport.claim("w", 60), "why"))
    shard.redis.lpush(shard.keys.fifo("group"), element)
    shard.redis.hset(shard.named("backlog"), "2", 2)
    [(entry, _)] = shard.redis.xrange(shard.named("dead"))

    await is_left_alone(shard, (entry.decode(), "dead-and-alive"))


async def test_a_dead_letter_that_cannot_be_put_back_or_is_of_a_moment_to_come_is_named(
    sync_shard: Shard,
):
    shard = sync_shard
    good = {"tier": "1", "group": "group", "element": ELEMENT}
    no_letters = [{"some": "thing"}, good | {"tier": ""}, good | {"group": ""}]
    no_letters += [{"tier": "1", "group": "group"}]
    entries = [shard.redis.xadd(shard.named("dead"), fields).decode() for fields in no_letters]
    late = f"{int(shard.now_ms()) + 2 * 86_400_000}-0"
    shard.redis.xadd(shard.named("dead"), good, late)

    await is_left_alone(shard, *((entry, "bad-letter") for entry in entries), (late, "late-letter"))
    assert await shard.transport.perform(calls.redrive(shard.prefix, entries)) == 0


async def test_what_is_scheduled_for_no_moment_and_no_message_is_set_aside(sync_shard: Shard):
    """Else it would be taken for the data of the held one, which would be held no more."""
    shard = sync_shard
    await holding(shard)
    shard.redis.hset(shard.named("scheduled:data"), "a" * 32, "junk")
    assert await found(shard) == [("a" * 32, "data-alone")]

    assert [fault.word for fault in (await repair(shard)).faults] == ["data-alone"]

    [(entry, letter)] = shard.redis.xrange(shard.named("dead"))
    assert letter[b"element"] == b"junk"
    assert await found(shard) == [(entry.decode(), "bad-letter")]
    await shard.transport.perform(calls.pause(shard.prefix, "group", "why"))
    await shard.transport.perform(calls.resume(shard.prefix, "group"))
    assert await shard.transport.claim("worker", 60) is None


async def test_what_is_scheduled_and_no_message_is_named(sync_shard: Shard):
    [identifier] = await send(sync_shard, scheduled("group"))
    sync_shard.redis.hset(sync_shard.named("scheduled:data"), identifier, "M900000005groupx")

    await is_left_alone(sync_shard, (identifier, "bad-schedule"))


async def test_a_key_that_is_none_of_ours_is_named(sync_shard: Shard):
    names = ("strange", "q:", "stats:today", "strange:group", "ready:5")
    sync_shard.redis.mset({sync_shard.named(name): 1 for name in names})

    await is_left_alone(sync_shard, *((name, "unknown-key") for name in names))


async def test_what_waits_for_a_place_is_given_the_next_one_after_a_repair_too(sync_shard: Shard):
    shard = sync_shard
    await send(shard, *(concurrent("group", b"%d" % number, width=2) for number in range(3)))
    first, second = (await shard.transport.turn("worker", [], 2, visibility=60)).leases
    parked = Settlement.retry(first, 3600, "boom")
    await shard.transport.turn("worker", [parked], 1, visibility=60)
    shard.redis.zadd(shard.keys.ready(0), {first.key: 1})
    assert (await shard.transport.turn("worker", [], 1, visibility=60)).leases == []
    shard.redis.hdel(shard.named("prio"), first.key)
    assert [fault.word for fault in (await repair(shard)).faults] == ["no-tier"]

    turned = await shard.transport.turn("worker", [Settlement.ack(second)], 1, visibility=60)

    assert [lease.id for lease in turned.leases] == [first.id]


async def test_a_groups_key_of_another_type_is_named_and_stops_nothing(sync_shard: Shard):
    shard = sync_shard
    with collect_failures() as row:
        for name in ("q:group", "lock:group", "batch:group", "places:group", "worker:w"):
            with row(name):
                shard.redis.flushdb()
                await (concurrent_leased if name == "places:group" else waiting)(shard)
                await shard.publish("other")
                shard.redis.hdel(shard.named("prio"), "other")
                shard.redis.delete(shard.named(name))
                shard.redis.sadd(shard.named(name), "foreign")

                looked = await audit(shard)

                words = {(fault.name, fault.word) for fault in looked.faults}
                assert words >= {(name, "wrong-type"), ("other", "no-tier")}
                assert not {word for of, word in words if of == "group"}
                assert looked.is_complete
                mended = {(fault.name, fault.word) for fault in (await repair(shard)).faults}
                assert ("other", "no-tier") in mended


async def test_a_key_of_the_whole_queue_of_another_type_is_named_and_nothing_is_judged(
    sync_shard: Shard,
):
    shard = sync_shard
    await waiting(shard)
    with collect_failures() as row:
        for name in ("prio", "ready:2", "paused", "scheduled", "scheduled:held", "dead", "fence"):
            with row(name):
                kept = shard.redis.dump(shard.named(name))
                shard.redis.delete(shard.named(name))
                shard.redis.sadd(shard.named(name), "foreign")
                before = shard.dump()

                looked = await audit(shard)

                assert looked.faults == (Fault("key", name, "wrong-type", "set"),)
                assert not looked.is_complete
                assert not (await repair(shard)).is_complete
                assert shard.dump() == before
            shard.redis.delete(shard.named(name))
            if kept:
                shard.redis.restore(shard.named(name), 0, kept)


# While the queue works, and how much at once --------------------------------------------------


async def test_an_audit_of_a_queue_at_work_finds_nothing(sync_shard: Shard):
    """Publish, claim and settle between any two steps of an audit."""
    shard = sync_shard
    finished: list[Settlement] = []
    number = 0

    async def work() -> None:
        nonlocal finished, number
        number += 1
        turned = await shard.transport.turn("worker", finished, 20, visibility=60, batch=3)
        ends = (
            Settlement.ack,
            lambda lease: Settlement.retry(lease, 0, "boom"),
            lambda lease: Settlement.dead(lease, "why"),
            Settlement.release,
        )
        finished = [ends[n % 4](lease) for n, lease in enumerate(turned.leases)]
        await shard.publish_many(
            [(f"group-{n % 70}", b"1", n % 5) for n in range(number, number + 40)]
        )
        [later] = await send(shard, scheduled(f"later-{number}"))
        await send(shard, held(f"group-{number % 70}"))
        await send(shard, *(concurrent(f"wide-{number % 7}", width=3) for _ in range(4)))
        if number % 3:
            await cancel(shard, later)
        await shard.transport.perform(calls.purge(shard.prefix, [f"group-{number % 70}"]))

    for _ in range(2):
        looked = await go_through(shard, audit_queue(shard.prefix, limit=1000), work)

        assert looked.faults == ()
        assert looked.groups > 20
    assert stat(shard, "delivered") > 100


async def test_a_step_reads_a_bounded_part_of_long_groups(sync_shard: Shard, monkeypatch):
    shard = sync_shard
    big = b"x" * 100_000
    for name in ("one", "two", "three"):
        await shard.publish_many([(name, big, 0) for _ in range(60)])
    await shard.publish_many([("long", b"1", 0) for _ in range(3000)])
    done: list[int] = []
    ask = calls.audit

    def counting(prefix: str, kind: str, names: Any) -> Any:
        call = ask(prefix, kind, names)
        if kind != "list":
            return call

        def decode(reply: Any) -> Any:
            done.append(reply[0])
            return call.decode(reply)

        return calls.ScriptCall(call.script, call.prefix, call.arguments, decode, repeatable=True)

    monkeypatch.setattr(calls, "audit", counting)

    assert await found(shard) == []
    assert sum(done) == 4
    assert len(done) >= 3, "4 MB at once, and the rest in the next call"


async def test_an_audit_ends_at_its_limit_and_a_repair_lists_no_more(sync_shard: Shard):
    shard = sync_shard
    await shard.publish_many([(f"group-{number}", b"1", 0) for number in range(300)])
    shard.redis.delete(shard.named("prio"))

    looked = await audit(shard, limit=10)
    mended = await go_through(shard, repair_queue(shard.prefix, limit=100))

    assert (len(looked.faults), looked.is_complete) == (10, False)
    assert looked.total >= 10
    assert (len(mended.faults), mended.total, mended.is_complete) == (100, 300, True)
    assert await found(shard) == []


@pytest.fixture
def _ten_thousand_are_a_hundred() -> Iterator[None]:
    """Have the scripts not count the messages of more than 100 groups, instead of 10,000."""
    old, new = "MAX_GROUPS_COUNTED = 10000\n", "MAX_GROUPS_COUNTED = 100\n"
    assert old in lua_files.read("@count_messages")
    files = {path: text.replace(old, new) for path, text in scripts._read_files().items()}
    with lua_files.override(files):
        yield


@pytest.mark.usefixtures("_ten_thousand_are_a_hundred")
async def test_a_backlog_of_too_many_groups_is_counted_roughly_and_left(sync_shard: Shard):
    shard = sync_shard
    await shard.publish_many([(f"group-{n}", b"1", n % 2) for n in range(1100)])
    await shard.transport.turn("worker", [], 400, visibility=600)
    assert await audit(shard) == Audit((), 0, 1100, is_complete=True)
    shard.redis.hset(shard.named("backlog"), "1", 5)

    assert [fault.text for fault in (await audit(shard)).faults] == [
        "tier, messages noted and roughly counted differ: 1, 5, 550"
    ]
    assert (await repair(shard)).total == 0


@pytest.mark.usefixtures("_ten_thousand_are_a_hundred")
async def test_messages_of_too_many_groups_are_counted_once_these_are_in_order(sync_shard: Shard):
    shard = sync_shard
    await shard.publish_many([(f"group-{n}", b"1", n % 2) for n in range(130)])
    noted = shard.redis.hgetall(shard.named("backlog"))
    shard.redis.delete(shard.named("prio"), shard.keys.ready(0), shard.keys.ready(1))

    await repair(shard)

    # The tiers are not known any more; the sum is.
    assert {fault.word for fault in (await audit(shard)).faults} <= {"backlog-apart"}
    assert shard.redis.hgetall(shard.named("backlog")) == noted


@pytest.mark.usefixtures("_ten_thousand_are_a_hundred")
async def test_a_backlog_of_too_many_groups_that_is_no_number_is_what_was_counted(
    sync_shard: Shard,
):
    shard = sync_shard
    await shard.publish_many([(f"group-{n}", b"1", n % 2) for n in range(130)])
    for junk in ("abc", "9" * 30):
        shard.redis.hset(shard.named("backlog"), "1", junk)
        assert await found(shard) == [("", "wrong-backlog")]

        assert [fault.detail for fault in (await repair(shard)).faults] == [f"1, {junk}, 65"]
        assert await found(shard) == []


def test_a_rough_count_allows_for_what_came_and_went():
    close = [(5, {5}), (5, set()), (1000, {990, 1010}), (1000, {1020, 1060})]
    apart = [(5, {6}), (1000, {1200, 1210})]

    assert [row for row in close + apart if integrity._Count(*row).is_apart] == apart


# What is written down -------------------------------------------------------------------------


def test_every_word_of_the_scripts_has_its_row_and_no_other():
    code = "\n".join(map(lua_files.read_code, lua_files.parts()))
    words = set(re.findall(r'(?:fault\(|\{ |name, )"([a-z]+(?:-[a-z]+)+|uncounted)"', code))

    assert words == {*FAULT_KINDS, integrity.UNCOUNTED} - {"backlog-apart", "wrong-shard"}


def test_every_kind_that_is_mendable_is_tried():
    faults = [
        fault
        for breaks in CORRUPTIONS.values()
        for broken in breaks
        for fault in broken.faults.split(", ")
    ]
    tried = {fault.split()[-1] for fault in faults}

    assert tried == {word for word, kind in FAULT_KINDS.items() if kind.is_mendable}


def test_every_key_of_the_table_is_known_with_its_type_and_no_other():
    code = lua_files.read_code("@classify_key")
    own, per = code.split("KEY_FAMILIES")[:2]
    known = {
        name or quoted: kind
        for name, quoted, kind in re.findall(r'(?:(\w+)|\["([\w:]+)"\]) = "(\w+)"', own)
    }
    known |= {f"{name}:": kind for name, kind in re.findall(r'(\w+) = \{ "(\w+)"', per)}
    listed: dict[str, str] = {}
    for row in lua_files.table("Keys"):
        name = re.sub(r"<.*", "", row[0].strip("`"))
        for each in [f"ready:{n}" for n in range(5)] if name == "ready:" else [name]:
            listed[each] = row[1]

    # Left by release 0.1, and not used any more.
    assert known.pop("wake:high") == "list"
    assert known == listed
