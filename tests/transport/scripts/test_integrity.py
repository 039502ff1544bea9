"""Tests for detecting and repairing corrupt data."""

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
    Fault,
    IntegrityReport,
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


async def run_flow(
    shard: Shard, flow: Flow[IntegrityReport], between: Callable[[], Awaitable[None]] | None = None
) -> IntegrityReport:
    """Run a flow, calling `between` after each script call."""
    try:
        call = next(flow)
        while True:
            call = flow.send(shard.transport.unwrapped.perform(call))
            if between:
                await between()
    except StopIteration as stop:
        return stop.value


async def audit(shard: Shard, limit: int = 1000) -> IntegrityReport:
    return await run_flow(shard, audit_queue(shard.prefix, limit=limit))


async def repair(shard: Shard) -> IntegrityReport:
    return await run_flow(shard, repair_queue(shard.prefix, limit=1000))


async def get_faults(shard: Shard) -> list[tuple[str, str]]:
    """Audit the shard and return its faults as (name, code) pairs."""
    return sorted((fault.name, fault.code) for fault in (await audit(shard)).faults)


# Repairable faults ------------------------------------------------------------------------

parametrize_corruptions = pytest.mark.parametrize(
    "corruptions", CORRUPTIONS.values(), ids=CORRUPTIONS
)


def format_fault(fault: Fault) -> str:
    """Format a fault in the notation used by CORRUPTIONS."""
    name = re.sub(r"^stats:\d{8}$", "minute", fault.name)
    name = re.sub(r"^[0-9a-f]{32}$", "id", name)
    name = re.sub("^.*\udcff.*$", "started", name)
    return f"{name} {fault.code}".strip()


async def drain(shard: Shard) -> str:
    """Make every message deliverable, drain the queue and return the concatenated bodies."""
    is_concurrent = shard.redis.exists(shard.named("wide"))
    await shard.transport.perform(calls.operations.resume(shard.prefix, "group"))
    await shard.transport.perform(calls.operations.start(shard.prefix))
    set_due(shard, *(i.decode() for i in shard.redis.zrange(shard.named("scheduled"), 0, -1)))
    for tier in range(5):
        for group, due in shard.redis.zrange(shard.keys.ready(tier), 0, -1, withscores=True):
            shard.redis.delete(shard.named("lock:").encode() + group)
            shard.redis.zadd(shard.keys.ready(tier), {group: min(due, shard.now_ms() - 1000)})
    handled = b"".join(bodies(await handle_all(shard))).decode()
    # A concurrent group's messages start in order but may finish in any order.
    return "".join(sorted(handled)) if is_concurrent else handled


@pytest.mark.long
@parametrize_corruptions
@pytest.mark.failure_mode(row=32)
async def test_corruption_is_detected_and_repaired(
    sync_shard: Shard, corruptions: list[Corruption]
):
    shard = sync_shard
    with collect_failures() as row:
        for corruption in corruptions:
            with row(corruption.commands):
                await corruption.apply(shard)

                reported = sorted(map(format_fault, (await audit(shard)).faults))
                repaired = {fault.code for fault in (await repair(shard)).faults}

                assert reported == sorted(corruption.faults.split(", "))
                # Repairing the groups may also correct the backlog.
                assert repaired >= {name.split()[-1] for name in reported} - {"wrong-backlog"}
                assert await get_faults(shard) == []
                if not shard.redis.exists(shard.named("wide")):
                    check(shard)
                assert await drain(shard) == corruption.handled
                await shard.publish("group", b"9")
                assert bodies(await handle_all(shard)) == [b"9"]


@parametrize_corruptions
@pytest.mark.failure_mode(row=32)
async def test_corruption_does_not_cause_busy_loop(
    sync_shard: Shard, corruptions: list[Corruption]
):
    with collect_failures() as row:
        for corruption in corruptions:
            with row(corruption.commands):
                await corruption.apply(sync_shard)
                for _ in range(10):
                    result = await sync_shard.transport.fetch("worker", [], 5, visibility=60)
                    if result.wait_ms != 0:
                        break
                assert result.wait_ms != 0


@pytest.mark.parametrize("operation", ["skip", "purge", "resume"])
async def test_repair_replaces_a_malformed_halt_record_of_a_concurrent_message(
    sync_shard: Shard, operation: str
):
    shard = sync_shard
    await send(shard, concurrent("group", width=2))
    lease = await shard.claim()
    await shard.transport.settle(Settlement.halt(lease, "max_attempts"))
    paused = shard.named("paused")
    shard.redis.hset(paused, lease.key, "junk")

    await repair(shard)

    assert re.fullmatch(rb"halted \d+ junk", shard.redis.hget(paused, lease.key))
    arguments = {"skip": ("group", lease.id), "purge": (["group"],), "resume": ("group",)}
    module = calls.dead_letters if operation == "skip" else calls.operations
    await shard.perform(getattr(module, operation), *arguments[operation])
    assert not shard.redis.hexists(paused, lease.key)
    assert await get_faults(shard) == []


# Valid states -----------------------------------------------------------------------------


async def test_all_group_states_pass_audit(sync_shard: Shard):
    shard = sync_shard
    with collect_failures() as row:
        for state in STATES:
            with row(state):
                shard.redis.flushdb()
                await create_group_in_state(shard, state, messages=3, tier=3)
                assert await audit(shard) == IntegrityReport((), 0, 1, is_complete=True)


@pytest.mark.long
@pytest.mark.failure_mode(row=3)
async def test_audit_finds_no_faults_after_any_operation(sync_shard: Shard):
    shard = sync_shard
    with collect_failures() as row:
        for name, prepare in OPERATIONS.items():
            with row(name):
                shard.redis.flushdb()
                operation = await prepare(shard)
                await operation(shard)

                assert await get_faults(shard) == []
                before = shard.redis.execute_command("DEBUG", "DIGEST")
                assert (await repair(shard)).total == 0
                assert shard.redis.execute_command("DEBUG", "DIGEST") == before


async def test_expired_lease_passes_audit(sync_shard: Shard):
    await leased(sync_shard)
    sync_shard.expire_lease("group")

    assert await get_faults(sync_shard) == []


async def test_paused_empty_group_passes_audit(sync_shard: Shard):
    await sync_shard.transport.perform(calls.operations.pause(sync_shard.prefix, "group", "why"))

    assert await get_faults(sync_shard) == []


async def test_rate_limited_group_passes_audit_after_crash(sync_shard: Shard):
    await sync_shard.transport.perform(
        calls.operations.rate(sync_shard.prefix, "group", "60000000 1")
    )
    await leased(sync_shard)
    sync_shard.expire_lease("group")
    assert await sync_shard.transport.claim("worker", 60) is None

    assert await get_faults(sync_shard) == []


async def test_audit_handles_unusual_group_names(sync_shard: Shard):
    names = ["a:b", "q:x\n{y}", " ", "*[?]", "größe", "x" * 512]
    for name in names:
        await sync_shard.publish(name)
    sync_shard.redis.rpush(sync_shard.named("q:").encode() + b"\xff\xfe", ELEMENT)
    sync_shard.redis.delete(sync_shard.named("prio"))

    assert {
        name for name, fault_code in await get_faults(sync_shard) if fault_code == "no-tier"
    } == {
        *names,
        b"\xff\xfe".decode(errors="surrogateescape"),
    }
    await repair(sync_shard)
    assert await get_faults(sync_shard) == []


async def test_audit_ignores_other_queues(sync_shard: Shard):
    sync_shard.redis.mset({"gq:{other:0}:strange": 1, "strange": 1})

    assert await get_faults(sync_shard) == []


# Faults that need an operator -------------------------------------------------------------


async def assert_reported_only(shard: Shard, *expected: tuple[str, str]) -> None:
    """Assert that the audit reports these faults and that repair changes nothing."""
    before = shard.dump()
    assert await get_faults(shard) == sorted(expected)
    assert (await repair(shard)).total == 0
    assert shard.dump() == before


async def test_corrupt_message_is_reported_with_its_position(sync_shard: Shard):
    shard = sync_shard
    invalid_elements = ["nonsense", ELEMENT.replace("0", "G"), f"{ID}179600762712x{NEVER}"]
    invalid_elements += [f"{ID}1796007627120never........", ""]
    await waiting(shard)
    shard.redis.hset(shard.named("backlog"), "2", 3)
    with collect_failures() as row:
        for element in invalid_elements:
            with row(element):
                shard.redis.rpush(shard.keys.fifo("group"), element)
                await assert_reported_only(shard, ("group", "bad-message"))
                assert (await audit(shard)).faults[0].detail == "2"
            shard.redis.rpop(shard.keys.fifo("group"))


async def test_duplicate_message_is_reported(sync_shard: Shard):
    await waiting(sync_shard)
    list_key = sync_shard.keys.fifo("group")
    sync_shard.redis.rpush(list_key, sync_shard.redis.lindex(list_key, 0))
    sync_shard.redis.hset(sync_shard.named("backlog"), "2", 3)

    await assert_reported_only(sync_shard, ("group", "twice-in-group"))


async def test_message_both_queued_and_dead_lettered_is_reported(sync_shard: Shard):
    shard = sync_shard
    await waiting(shard)
    element = shard.redis.lindex(shard.keys.fifo("group"), 0)
    await shard.transport.settle(Settlement.dead(await shard.transport.claim("w", 60), "why"))
    shard.redis.lpush(shard.keys.fifo("group"), element)
    shard.redis.hset(shard.named("backlog"), "2", 2)
    [(entry, _)] = shard.redis.xrange(shard.named("dead"))

    await assert_reported_only(shard, (entry.decode(), "dead-and-alive"))


async def test_malformed_and_future_dated_dead_letters_are_reported(sync_shard: Shard):
    shard = sync_shard
    good = {"tier": "1", "group": "group", "element": ELEMENT}
    invalid_entries = [{"some": "thing"}, good | {"tier": ""}, good | {"group": ""}]
    invalid_entries += [{"tier": "1", "group": "group"}]
    entries = [shard.redis.xadd(shard.named("dead"), fields).decode() for fields in invalid_entries]
    late = f"{int(shard.now_ms()) + 2 * 86_400_000}-0"
    shard.redis.xadd(shard.named("dead"), good, late)

    await assert_reported_only(
        shard, *((entry, "bad-letter") for entry in entries), (late, "late-letter")
    )
    assert await shard.transport.perform(calls.dead_letters.redrive(shard.prefix, entries)) == 0


async def test_orphaned_corrupt_scheduled_message_is_dead_lettered_by_repair(sync_shard: Shard):
    """Check that repair removes orphaned data from `scheduled:data`.

    If the data remained, the size check would miss the message that was published with `hold`.
    """
    shard = sync_shard
    await holding(shard)
    shard.redis.hset(shard.named("scheduled:data"), "a" * 32, "junk")
    assert await get_faults(shard) == [("a" * 32, "data-alone")]

    assert [fault.code for fault in (await repair(shard)).faults] == ["data-alone"]

    [(entry, dead_letter)] = shard.redis.xrange(shard.named("dead"))
    assert dead_letter[b"element"] == b"junk"
    assert await get_faults(shard) == [(entry.decode(), "bad-letter")]
    await shard.transport.perform(calls.operations.pause(shard.prefix, "group", "why"))
    await shard.transport.perform(calls.operations.resume(shard.prefix, "group"))
    assert await shard.transport.claim("worker", 60) is None


async def test_corrupt_scheduled_message_is_reported(sync_shard: Shard):
    [identifier] = await send(sync_shard, scheduled("group"))
    sync_shard.redis.hset(sync_shard.named("scheduled:data"), identifier, "M900000005groupx")

    await assert_reported_only(sync_shard, (identifier, "bad-schedule"))


async def test_unknown_key_is_reported(sync_shard: Shard):
    names = ("strange", "q:", "stats:today", "strange:group", "ready:5")
    sync_shard.redis.mset({sync_shard.named(name): 1 for name in names})

    await assert_reported_only(sync_shard, *((name, "unknown-key") for name in names))


async def test_message_of_a_concurrent_group_is_redelivered_after_its_tier_is_repaired(
    sync_shard: Shard,
):
    shard = sync_shard
    await send(shard, *(concurrent("group", b"%d" % number, width=2) for number in range(3)))
    first, second = (await shard.transport.fetch("worker", [], 2, visibility=60)).leases
    parked = Settlement.retry(first, 3600, "boom")
    await shard.transport.fetch("worker", [parked], 1, visibility=60)
    shard.redis.zadd(shard.keys.ready(0), {first.key: 1})
    assert (await shard.transport.fetch("worker", [], 1, visibility=60)).leases == []
    shard.redis.hdel(shard.named("prio"), first.key)
    assert [fault.code for fault in (await repair(shard)).faults] == ["no-tier"]

    result = await shard.transport.fetch("worker", [Settlement.ack(second)], 1, visibility=60)

    assert [lease.id for lease in result.leases] == [first.id]


async def test_audit_continues_if_a_group_key_has_the_wrong_type(sync_shard: Shard):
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

                report = await audit(shard)

                codes = {(fault.name, fault.code) for fault in report.faults}
                assert codes >= {(name, "wrong-type"), ("other", "no-tier")}
                assert not {fault_code for subject, fault_code in codes if subject == "group"}
                assert report.is_complete
                repaired = {(fault.name, fault.code) for fault in (await repair(shard)).faults}
                assert ("other", "no-tier") in repaired


async def test_audit_stops_if_a_queue_key_has_the_wrong_type(sync_shard: Shard):
    shard = sync_shard
    await waiting(shard)
    with collect_failures() as row:
        for name in ("prio", "ready:2", "paused", "scheduled", "scheduled:held", "dead", "fence"):
            with row(name):
                backup = shard.redis.dump(shard.named(name))
                shard.redis.delete(shard.named(name))
                shard.redis.sadd(shard.named(name), "foreign")
                before = shard.dump()

                report = await audit(shard)

                assert report.faults == (Fault("key", name, "wrong-type", "set"),)
                assert not report.is_complete
                assert not (await repair(shard)).is_complete
                assert shard.dump() == before
            shard.redis.delete(shard.named(name))
            if backup:
                shard.redis.restore(shard.named(name), 0, backup)


@pytest.mark.parametrize("name", ["quarantine", "tasks", "links", "snoozed:logged"])
async def test_auxiliary_key_of_the_wrong_type_does_not_prevent_repairs(
    sync_shard: Shard, name: str
):
    shard = sync_shard
    await waiting(shard)
    shard.redis.hdel(shard.named("prio"), "group")
    shard.redis.sadd(shard.named(name), "foreign")

    assert (await repair(shard)).is_complete
    assert await get_faults(shard) == [(name, "wrong-type")]


# Concurrency and limits -------------------------------------------------------------------


@pytest.mark.long
async def test_busy_queue_passes_audit(sync_shard: Shard):
    """The audit finds no faults when messages are published and handled between its steps."""
    shard = sync_shard
    finished: list[Settlement] = []
    number = 0

    async def work() -> None:
        nonlocal finished, number
        number += 1
        result = await shard.transport.fetch("worker", finished, 20, visibility=60, batch=3)
        outcomes = (
            Settlement.ack,
            lambda lease: Settlement.retry(lease, 0, "boom"),
            lambda lease: Settlement.dead(lease, "why"),
            Settlement.release,
        )
        finished = [outcomes[n % 4](lease) for n, lease in enumerate(result.leases)]
        await shard.publish_many(
            [(f"group-{n % 70}", b"1", n % 5) for n in range(number, number + 40)]
        )
        [later] = await send(shard, scheduled(f"later-{number}"))
        await send(shard, held(f"group-{number % 70}"))
        await send(shard, *(concurrent(f"wide-{number % 7}", width=3) for _ in range(4)))
        if number % 3:
            await cancel(shard, later)
        await shard.transport.perform(
            calls.operations.purge(shard.prefix, [f"group-{number % 70}"])
        )

    for _ in range(2):
        report = await run_flow(shard, audit_queue(shard.prefix, limit=1000), work)

        assert report.faults == ()
        assert report.groups > 20
    assert stat(shard, "delivered") > 100


async def test_audit_reads_bounded_data_per_call(sync_shard: Shard, monkeypatch):
    shard = sync_shard
    big = b"x" * 100_000
    for name in ("one", "two", "three"):
        await shard.publish_many([(name, big, 0) for _ in range(60)])
    await shard.publish_many([("long", b"1", 0) for _ in range(3000)])
    done: list[int] = []
    original = calls.integrity.check_integrity

    def counting_audit(prefix: str, kind: str, names: Any) -> Any:
        call = original(prefix, kind, names)
        if kind != "list":
            return call

        def decode(reply: Any) -> Any:
            done.append(reply[0])
            return call.decode(reply)

        return calls.ScriptCall(call.script, call.prefix, call.arguments, decode, repeatable=True)

    monkeypatch.setattr(calls.integrity, "check_integrity", counting_audit)

    assert await get_faults(shard) == []
    assert sum(done) == 4
    assert len(done) >= 3, "each call should stop after 4 MB"


async def test_audit_and_repair_list_no_more_faults_than_the_limit(sync_shard: Shard):
    shard = sync_shard
    await shard.publish_many([(f"group-{number}", b"1", 0) for number in range(300)])
    shard.redis.delete(shard.named("prio"))

    report = await audit(shard, limit=10)
    repaired = await run_flow(shard, repair_queue(shard.prefix, limit=100))

    assert (len(report.faults), report.is_complete) == (10, False)
    assert report.total >= 10
    assert (len(repaired.faults), repaired.total, repaired.is_complete) == (100, 300, True)
    assert await get_faults(shard) == []


@pytest.fixture
def _low_count_limit() -> Iterator[None]:
    """Lower the limit for exact message counts from 10,000 groups to 100."""
    old, new = "MAX_GROUPS_COUNTED = 10000\n", "MAX_GROUPS_COUNTED = 100\n"
    assert old in lua_files.read("@count_messages")
    files = {path: text.replace(old, new) for path, text in scripts._read_files().items()}
    with lua_files.override(files):
        yield


@pytest.mark.long
@pytest.mark.usefixtures("_low_count_limit")
async def test_backlog_counter_is_not_repaired_from_an_approximate_count(sync_shard: Shard):
    shard = sync_shard
    await shard.publish_many([(f"group-{n}", b"1", n % 2) for n in range(1100)])
    await shard.transport.fetch("worker", [], 400, visibility=600)
    assert await audit(shard) == IntegrityReport((), 0, 1100, is_complete=True)
    shard.redis.hset(shard.named("backlog"), "1", 5)

    [fault] = (await audit(shard)).faults
    assert (fault.code, fault.detail) == ("backlog-apart", "1, 5, 550")
    assert (await repair(shard)).total == 0


@pytest.mark.usefixtures("_low_count_limit")
async def test_repairing_many_groups_leaves_correct_backlog_counters_unchanged(sync_shard: Shard):
    shard = sync_shard
    await shard.publish_many([(f"group-{n}", b"1", n % 2) for n in range(130)])
    stored = shard.redis.hgetall(shard.named("backlog"))
    shard.redis.delete(shard.named("prio"), shard.keys.ready(0), shard.keys.ready(1))

    await repair(shard)

    # The tiers are lost, but the total is still correct.
    assert {fault.code for fault in (await audit(shard)).faults} <= {"backlog-apart"}
    assert shard.redis.hgetall(shard.named("backlog")) == stored


@pytest.mark.usefixtures("_low_count_limit")
async def test_repair_recalculates_a_non_numeric_backlog_counter(sync_shard: Shard):
    shard = sync_shard
    await shard.publish_many([(f"group-{n}", b"1", n % 2) for n in range(130)])
    for junk in ("abc", "9" * 30):
        shard.redis.hset(shard.named("backlog"), "1", junk)
        assert await get_faults(shard) == [("", "wrong-backlog")]

        assert [fault.detail for fault in (await repair(shard)).faults] == [f"1, {junk}, 65"]
        assert await get_faults(shard) == []


@pytest.mark.parametrize("field", ["a,b", "2,b", "x" * 51])
async def test_repair_deletes_a_stray_backlog_field_with_any_name(sync_shard: Shard, field: str):
    shard = sync_shard
    await waiting(shard)
    backlog = shard.redis.hgetall(shard.named("backlog"))
    shard.redis.hset(shard.named("backlog"), field, "1")

    assert [fault.code for fault in (await repair(shard)).faults] == ["wrong-backlog"]
    assert shard.redis.hgetall(shard.named("backlog")) == backlog


def test_approximate_backlog_count_tolerates_concurrent_changes():
    close = [(5, {5}), (5, set()), (1000, {990, 1010}), (1000, {1020, 1060})]
    apart = [(5, {6}), (1000, {1200, 1210})]

    assert [row for row in close + apart if integrity._TierCount(*row).is_inconsistent] == apart


# Consistency of scripts, Python and documentation -----------------------------------------


def test_fault_codes_match_scripts():
    code = "\n".join(map(lua_files.read_code, lua_files.parts()))
    codes = set(re.findall(r'(?:fault\(|\{ |name, )"([a-z]+(?:-[a-z]+)+|uncounted)"', code))

    assert codes == {*FAULT_KINDS, integrity.UNCOUNTED} - {"backlog-apart", "wrong-shard"}


def test_all_repairable_faults_are_tested():
    faults = [
        fault
        for corruptions in CORRUPTIONS.values()
        for corruption in corruptions
        for fault in corruption.faults.split(", ")
    ]
    tested = {fault.split()[-1] for fault in faults}

    assert tested == {fault_code for fault_code, kind in FAULT_KINDS.items() if kind.is_repairable}


def test_key_types_match_readme():
    code = lua_files.read_code("@classify_key")
    known: dict[str, str] = {}
    for table, entries in re.findall(r"(KEY|FAMILY)_TYPES = \{(.*?)\}", code, re.DOTALL):
        suffix = ":" if table == "FAMILY" else ""
        for key, kind in re.findall(r'([\w:]+)(?:"\])? = "(\w+)"', entries):
            known[key + suffix] = kind
    listed: dict[str, str] = {}
    for row in lua_files.table("Keys"):
        name = re.sub(r"<.*", "", row[0].strip("`"))
        for key in [f"ready:{n}" for n in range(5)] if name == "ready:" else [name]:
            listed[key] = row[1]

    # Only used by version 0.1.
    assert known.pop("wake:high") == "list"
    assert known == listed
