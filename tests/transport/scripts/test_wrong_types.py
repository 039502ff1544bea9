"""Tests that a key of the wrong type causes a clear error before any write."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

import pytest

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.inspection.explanations import decode_explanation
from groupqueue.core.inspection.snapshot import decode_held_groups, snapshot_decoder
from groupqueue.core.messages import Lease
from groupqueue.core.settlements import TaskSuccess
from groupqueue.core.task_results import TaskEvent
from groupqueue.core.topic_statistics import TopicStats
from groupqueue.exceptions import WrongKeyType
from groupqueue.transport import scripts
from tests.transport.envelopes import concurrent, held, keyed, scheduled, send
from tests.transport.lua_files import eviction_script_names, own_keys
from tests.transport.shards import Shard, envelope
from tests.transport.table_cases import collect_failures

Operation = Callable[[], Awaitable[object]]
STRING_KEYS = ("fence", "lock:", "publisher:", "dedup:", "relay:", "layout")


class Case(NamedTuple):
    """An operation to test.

    `extra_keys` lists the keys that it uses in addition to those its script passes to `open_shard`.
    """

    script: str
    prepare: Callable[[Shard], Awaitable[Operation]]
    extra_keys: tuple[str, ...] = ()


async def _two_leases(shard: Shard):
    await shard.publish_many([("first", b"1", 0), ("second", b"1", 3), ("second", b"2", 3)])
    return (await shard.transport.fetch("worker", [], 2, visibility=60)).leases


async def _publish(shard: Shard) -> Operation:
    await shard.publish("first")
    call = calls.publish.publish(
        shard.prefix, [envelope("first"), envelope("second")], publisher="p", sequence=7
    )
    return lambda: shard.transport.perform(call)


async def _publish_with(shard: Shard) -> Operation:
    await send(shard, scheduled("first"))
    messages = [keyed("key", "first"), held("second")]
    call = calls.publish.publish(shard.prefix, messages, publisher="p", sequence=7)
    return lambda: shard.transport.perform(call)


async def _tick(shard: Shard) -> Operation:
    """Prepare a `tick` call that must check whether the previous tick's message is still queued."""
    first, second = (envelope("second")._replace(topic="reports") for _ in range(2))
    await shard.transport.perform(calls.scheduling.tick(shard.prefix, "every 1s", first, tick_ms=1))
    call = calls.scheduling.tick(
        shard.prefix, "every 1s", second, tick_ms=2, overlap="skip", max_group_depth=9
    )
    return lambda: shard.transport.perform(call)


async def _layout(shard: Shard) -> Operation:
    return lambda: shard.transport.perform(calls.sharding.layout(shard.prefix, "1 1"))


async def _note_unloaded(shard: Shard) -> Operation:
    call = calls.scheduling.note_unloaded(shard.prefix, ["mails", "reports"])
    return lambda: shard.transport.perform(call)


async def _ticks(shard: Shard) -> Operation:
    return lambda: shard.transport.perform(calls.scheduling.ticks(shard.prefix, ["reports"]))


async def _publish_rows(shard: Shard) -> Operation:
    messages, now_ms = [keyed("key", "first"), held("second")], int(shard.now_ms())
    call = calls.publish.publish_rows(shard.prefix, messages, database="db", read_ms=now_ms)
    return lambda: shard.transport.perform(call)


async def _relay(shard: Shard) -> Operation:
    await (await _publish_rows(shard))()
    return lambda: shard.transport.perform(calls.publish.relay(shard.prefix, "db", "worker"))


async def _cancel(shard: Shard) -> Operation:
    [identifier] = await send(shard, held("second"))
    return lambda: shard.transport.perform(
        calls.scheduling.cancel(shard.prefix, identifier, operation="p")
    )


async def _reschedule(shard: Shard) -> Operation:
    [identifier] = await send(shard, held("second"))
    return lambda: shard.transport.perform(
        calls.scheduling.reschedule(shard.prefix, identifier, "+5")
    )


async def _agenda(shard: Shard) -> Operation:
    await send(shard, scheduled("first"))
    return lambda: shard.transport.perform(
        calls.scheduling.list_scheduled(shard.prefix, 0, 20, len)
    )


async def _claim(shard: Shard) -> Operation:
    await shard.publish("second")
    return lambda: shard.transport.claim("worker", 30)


async def _fetch_with_claims(shard: Shard) -> Operation:
    await shard.publish_many([("first", b"1", 0), ("second", b"1", 3)])
    return lambda: shard.transport.fetch("worker", [], 5, visibility=30)


async def _fetch_with_settlements(shard: Shard) -> Operation:
    first, second = await _two_leases(shard)
    settlements = [Settlement.retry(first, 5, "boom"), Settlement.dead(second, "why")]
    return lambda: shard.transport.fetch("worker", settlements, 0, visibility=30)


async def _ack(shard: Shard) -> Operation:
    _, second = await _two_leases(shard)
    return lambda: shard.transport.ack(second)


async def _nack(shard: Shard) -> Operation:
    _, second = await _two_leases(shard)
    return lambda: shard.transport.nack(second, 5, error="boom")


async def _extend(shard: Shard) -> Operation:
    requests = [(lease, 5) for lease in await _two_leases(shard)]
    return lambda: shard.transport.perform(
        calls.worker.extend(shard.prefix, requests, visibility_ms=300)
    )


async def _supersede(shard: Shard) -> Operation:
    lease, _ = await _two_leases(shard)
    newest = lease._replace(id=(await shard.publish(lease.group))[-1])
    survivor = calls.worker.Survivor(newest, shard.depth(lease.group) - 1, 5, 3_600_000)
    return lambda: shard.transport.perform(calls.worker.supersede(shard.prefix, [survivor]))


async def _open_windows(shard: Shard) -> Operation:
    call = calls.worker.open_windows(
        shard.prefix, calls.worker.Window("t", 3_600_000), await _two_leases(shard)
    )
    return lambda: shard.transport.perform(call)


async def _sweep_windows(shard: Shard) -> Operation:
    await (await _open_windows(shard))()
    call = calls.worker.sweep_windows(shard.prefix, calls.worker.Window("t", 3_600_000, size=1))
    return lambda: shard.transport.perform(call)


async def _renew(shard: Shard) -> Operation:
    leases = await _two_leases(shard)
    return lambda: shard.transport.renew(leases, 300)


async def _blame(shard: Shard) -> Operation:
    _, lease = await _two_leases(shard)
    call = calls.worker.blame(shard.prefix, lease.key, lease.token, lease.id, "run", error="boom")
    return lambda: shard.transport.perform(call)


async def _fetch_with_task_result(shard: Shard) -> Operation:
    first, second = await _two_leases(shard)
    result = TaskSuccess(first, b"value", 9000)
    settlements = [Settlement.ack(first)._replace(result=result), Settlement.dead(second, "why")]
    return lambda: shard.transport.fetch("worker", settlements, 0, visibility=30)


async def _recover(shard: Shard) -> Operation:
    await _two_leases(shard)
    return lambda: shard.transport.recover("worker", 0)


async def _adopt(shard: Shard) -> Operation:
    await shard.publish("second")
    [lease] = (await shard.transport.fetch("worker", [], 1, visibility=60)).leases
    await shard.transport.settle(Settlement.unhandled(lease, 60, "gone"))
    return lambda: shard.transport.perform(calls.worker.adopt(shard.prefix, ["gone"]))


async def _pause(shard: Shard) -> Operation:
    await shard.publish("second")
    return lambda: shard.transport.perform(
        calls.operations.pause(shard.prefix, "second", "why", operation="p")
    )


async def _resume(shard: Shard) -> Operation:
    await shard.publish("second")
    await shard.transport.perform(calls.operations.pause(shard.prefix, "second", "why"))
    return lambda: shard.transport.perform(
        calls.operations.resume(shard.prefix, "second", operation="p")
    )


async def _stop(shard: Shard) -> Operation:
    return lambda: shard.transport.perform(
        calls.operations.stop(shard.prefix, "why", operation="p")
    )


async def _start(shard: Shard) -> Operation:
    await shard.transport.perform(calls.operations.stop(shard.prefix, "why"))
    return lambda: shard.transport.perform(calls.operations.start(shard.prefix, operation="p"))


async def _pause_topic(shard: Shard) -> Operation:
    call = calls.operations.pause_topic(shard.prefix, "t", "", "", operation="p")
    return lambda: shard.transport.perform(call)


async def _resume_topic(shard: Shard) -> Operation:
    await shard.transport.perform(calls.operations.pause_topic(shard.prefix, "t", "", ""))
    call = calls.operations.resume_topic(shard.prefix, "t", operation="p")
    return lambda: shard.transport.perform(call)


async def _rate(shard: Shard) -> Operation:
    return lambda: shard.transport.perform(
        calls.operations.rate(shard.prefix, "second", "6000000 1")
    )


async def _trim(shard: Shard) -> Operation:
    await _two_dead_letters(shard)
    call = calls.dead_letters.trim(shard.prefix, max_age_ms=None, max_count=1)
    return lambda: shard.transport.perform(call)


async def _fetch_with_dead_group(shard: Shard) -> Operation:
    _, second = await _two_leases(shard)
    settlements = [Settlement.dead_group(second, "why")]
    return lambda: shard.transport.fetch("worker", settlements, 0, visibility=30)


async def _fetch_with_flags(shard: Shard) -> Operation:
    await shard.publish_many([("first", b"1", 0), ("first", b"2", 0), ("second", b"1", 3)])
    await shard.transport.perform(calls.operations.rate(shard.prefix, "other", "6000000 1"))
    [lease] = (await shard.transport.fetch("worker", [], 1, visibility=60)).leases
    await shard.transport.settle(Settlement.dead_group(lease, "why"))
    await send(shard, concurrent("wide"))
    return lambda: shard.transport.fetch("worker", [], 5, visibility=30)


async def _skip(shard: Shard) -> Operation:
    head, _ = await shard.publish("second", b"1", b"2")
    return lambda: shard.transport.perform(
        calls.dead_letters.skip(shard.prefix, "second", head, operation="p")
    )


async def _halt_second(shard: Shard) -> str:
    head, _ = await shard.publish("second", b"1", b"2")
    await shard.transport.settle(Settlement.halt(await shard.transport.claim("w", 60), "why"))
    return head


async def _retry(shard: Shard) -> Operation:
    await _halt_second(shard)
    return lambda: shard.transport.perform(
        calls.operations.retry(shard.prefix, "second", operation="p")
    )


async def _edit(shard: Shard) -> Operation:
    call = calls.operations.edit(
        shard.prefix, "second", await _halt_second(shard), b"1", b"3", operation="p"
    )
    return lambda: shard.transport.perform(call)


async def _purge_upto(shard: Shard) -> Operation:
    await _halt_second(shard)
    shown = await shard.transport.perform(
        calls.inspection.explain(shard.prefix, "second", decode_explanation)
    )
    await shard.publish("second")
    call = calls.operations.purge_to_cutoff(shard.prefix, "second", shown.cutoff, operation="p")
    return lambda: shard.transport.perform(call)


async def _withdraw(shard: Shard) -> Operation:
    call = calls.publish.withdraw(shard.prefix, "second", "0" * 32, "db", operation="p")
    return lambda: shard.transport.perform(call)


async def _set_tier(shard: Shard) -> Operation:
    await shard.publish("second")
    return lambda: shard.transport.perform(calls.operations.set_tier(shard.prefix, "second", 4))


async def _release(shard: Shard) -> Operation:
    await _two_leases(shard)
    return lambda: shard.transport.perform(
        calls.operations.release(shard.prefix, "second", operation="p")
    )


async def _purge(shard: Shard) -> Operation:
    await _two_leases(shard)
    return lambda: shard.transport.perform(
        calls.operations.purge(shard.prefix, ["first", "second"], operation="p")
    )


async def _explain(shard: Shard) -> Operation:
    await _two_leases(shard)
    return lambda: shard.transport.perform(
        calls.inspection.explain(shard.prefix, "second", decode_explanation)
    )


async def _peek(shard: Shard) -> Operation:
    await shard.publish("second")
    return lambda: shard.transport.perform(
        calls.inspection.peek(shard.prefix, "second", 0, 20, len)
    )


async def _two_dead_letters(shard: Shard) -> list[str]:
    """Dead-letter one message per group and lease the second group's remaining message."""
    settlements = [Settlement.dead(lease, "why") for lease in await _two_leases(shard)]
    await shard.transport.fetch("worker", settlements, 1, visibility=60)
    return [entry.decode() for entry, _ in shard.redis.xrange(shard.named("dead"))]


async def _letters(shard: Shard) -> Operation:
    await _two_dead_letters(shard)
    call = calls.dead_letters.letters(shard.prefix, "-", "+", 100, newest_first=False, decode=len)
    return lambda: shard.transport.perform(call)


async def _redrive_to_the_front(shard: Shard) -> Operation:
    call = calls.dead_letters.redrive(shard.prefix, await _two_dead_letters(shard))
    return lambda: shard.transport.perform(call)


async def _redrive_to_the_tail(shard: Shard) -> Operation:
    call = calls.dead_letters.redrive(shard.prefix, await _two_dead_letters(shard), to_tail=True)
    return lambda: shard.transport.perform(call)


async def _drop(shard: Shard) -> Operation:
    call = calls.dead_letters.drop(shard.prefix, await _two_dead_letters(shard))
    return lambda: shard.transport.perform(call)


async def _lookup(shard: Shard) -> Operation:
    return lambda: shard.transport.perform(
        calls.inspection.lookup(shard.prefix, calls.inspection.FIRST_CURSORS)
    )


async def _read_history(shard: Shard) -> Operation:
    call = calls.history.read_history(shard.prefix, 1, until_us=1, text=b"", max_bytes=1)
    return lambda: shard.transport.perform(call)


async def _read_bodies(shard: Shard) -> Operation:
    return lambda: shard.transport.perform(calls.history.read_bodies(shard.prefix, ["0" * 32]))


async def _scan_messages(shard: Shard) -> Operation:
    await _two_leases(shard)
    call = calls.inspection.scan_messages(
        shard.prefix, "queued", 9, calls.inspection.ScanPosition()
    )
    return lambda: shard.transport.perform(call)


async def _find_steps(shard: Shard) -> Operation:
    await _letters(shard)
    return lambda: shard.perform(calls.dead_letters.find_steps, "+", ["second"], newest_first=True)


async def _were_redriven(shard: Shard) -> Operation:
    await _two_leases(shard)
    return lambda: shard.perform(calls.dead_letters.were_redriven, ["0" * 32])


async def _expired(shard: Shard) -> Operation:
    await _two_leases(shard)
    return lambda: shard.transport.perform(calls.inspection.expired(shard.prefix, list))


async def _late(shard: Shard) -> Operation:
    await _two_leases(shard)
    return lambda: shard.transport.perform(calls.inspection.late(shard.prefix, 0))


async def _sample(shard: Shard) -> Operation:
    await _two_leases(shard)
    return lambda: shard.transport.perform(calls.inspection.sample(shard.prefix, 20))


async def _move_history(shard: Shard) -> Operation:
    return lambda: shard.transport.perform(
        calls.history.move_history(shard.prefix, b"9 9 1", [(1, b"0")])
    )


async def _watch(shard: Shard) -> Operation:
    _, second = await _two_leases(shard)
    return lambda: shard.transport.perform(
        calls.history.open_receipts(shard.prefix, [("second", second.id)])
    )


async def _follow(shard: Shard) -> Operation:
    _, second = await _two_leases(shard)
    call = calls.inspection.message_status(shard.prefix, [("second", second.id)])
    return lambda: shard.transport.perform(call)


async def _scan_ids(shard: Shard) -> Operation:
    await _two_leases(shard)
    call = calls.inspection.scan_ids(shard.prefix, "groups", [("second", "")])
    return lambda: shard.transport.perform(call)


async def _submit(shard: Shard) -> Operation:
    call = calls.operations.submit_job(shard.prefix, "id", "to do")
    return lambda: shard.transport.perform(call)


async def _jobs(shard: Shard) -> Operation:
    await (await _submit(shard))()
    return lambda: shard.transport.perform(calls.operations.jobs(shard.prefix, "id", "0", len))


async def _advance(shard: Shard) -> Operation:
    await (await _submit(shard))()
    call = calls.operations.update_job(
        shard.prefix, "id", "w", state="running", messages=[("first", "1")]
    )
    return lambda: shard.transport.perform(call)


async def _progress(shard: Shard) -> Operation:
    lease, _ = await _two_leases(shard)
    call = calls.tasks.progress(shard.prefix, lease, [TaskSuccess(lease, b"value", 9000)])
    return lambda: shard.transport.perform(call)


async def _report_task(shard: Shard) -> Operation:
    lease, _ = await _two_leases(shard)
    call = calls.tasks.report_task(
        shard.prefix, lease._replace(id="0" * 32), 1, b"", retention_ms=9
    )
    return lambda: shard.transport.perform(call)


async def _cancel_message(shard: Shard) -> Operation:
    await shard.publish("second", b"1", b"2")
    message_id = shard.redis.lindex(shard.named("q:second"), 0)[:32].decode()
    request = calls.tasks.Cancellation("second", message_id, 9000, True, "durable", "db")
    return lambda: shard.transport.perform(calls.tasks.cancel_message(shard.prefix, request))


async def _record(shard: Shard) -> Operation:
    ended = Lease("second", 1, "0" * 32, b"body", 0, 1, 0, 0, 0)
    call = calls.tasks.record_task(shard.prefix, ended, "FAILED", b"error", retention_ms=9000)
    return lambda: shard.transport.perform(call)


async def _replace_errors(shard: Shard) -> Operation:
    call = calls.tasks.replace_errors(shard.prefix, "0" * 32, [TaskEvent(7, "READY", 9, b"")])
    return lambda: shard.transport.perform(call)


async def _link_task(shard: Shard) -> Operation:
    superseded = Lease("second", 1, "0" * 32, b"body", 0, 1, 0, 0, 0)
    call = calls.tasks.link_task(shard.prefix, superseded, "1" * 32)
    return lambda: shard.transport.perform(call)


async def _result(shard: Shard) -> Operation:
    await (await _record(shard))()
    return lambda: shard.transport.perform(calls.tasks.result(shard.prefix, "0" * 32))


async def _claim_request(shard: Shard) -> Operation:
    return lambda: shard.transport.perform(calls.operations.claim_request(shard.prefix, "p", 7))


async def _note(shard: Shard) -> Operation:
    call = calls.operations.log_action(shard.prefix, {"verb": "pause"}, operation="p")
    return lambda: shard.transport.perform(call)


async def _actions(shard: Shard) -> Operation:
    await (await _note(shard))()
    return lambda: shard.transport.perform(calls.operations.audit_log(shard.prefix, "", "+", 20))


async def _heartbeat(shard: Shard) -> Operation:
    call = calls.worker.heartbeat(shard.prefix, "w", {"pid": 1, "host": "h"}, retention_ms=60_000)
    return lambda: shard.transport.perform(call)


async def _running(shard: Shard) -> Operation:
    call = calls.inspection.running(shard.prefix, ["w"], max_bytes=99)
    return lambda: shard.transport.perform(call)


async def _depart(shard: Shard) -> Operation:
    await (await _heartbeat(shard))()
    return lambda: shard.transport.perform(calls.worker.unregister(shard.prefix, "w"))


async def _report(shard: Shard) -> Operation:
    call = calls.worker.report_metrics(shard.prefix, [("topic", TopicStats(handled=1))])
    return lambda: shard.transport.perform(call)


async def _trend(shard: Shard) -> Operation:
    await (await _report(shard))()
    return lambda: shard.transport.perform(calls.inspection.trend(shard.prefix, 2, 0, len))


async def _held(shard: Shard) -> Operation:
    await shard.publish("second")
    await shard.transport.perform(calls.operations.pause(shard.prefix, "second", "why"))
    return lambda: shard.transport.perform(
        calls.inspection.held(shard.prefix, "0", 20, decode_held_groups)
    )


async def _errors(shard: Shard) -> Operation:
    operation = await _nack(shard)
    await operation()
    return lambda: shard.transport.perform(calls.inspection.errors(shard.prefix, "0", 20))


async def _find(shard: Shard) -> Operation:
    await shard.publish("second")
    call = calls.inspection.find(
        shard.prefix, "prio", "0", 50, pattern=b"*", text="second", limit=20
    )
    return lambda: shard.transport.perform(call)


async def _locate(shard: Shard) -> Operation:
    await _two_dead_letters(shard)
    call = calls.inspection.locate(shard.prefix, "moment", "0", 50, message_id="0" * 32, since_ms=0)
    return lambda: shard.transport.perform(call)


async def _rank(shard: Shard) -> Operation:
    await shard.publish("second")
    return lambda: shard.transport.perform(
        calls.inspection.rank(shard.prefix, "messages", "0", 50, 20)
    )


async def _leased(shard: Shard) -> Operation:
    await shard.publish("second")
    return lambda: shard.transport.perform(calls.inspection.leased(shard.prefix, ["second"]))


async def _describe(shard: Shard) -> Operation:
    await shard.publish("second")
    return lambda: shard.transport.perform(calls.inspection.describe(shard.prefix, ["second"]))


async def _inspect(shard: Shard) -> Operation:
    await _two_leases(shard)
    await (await _heartbeat(shard))()
    return lambda: shard.transport.perform(
        calls.inspection.inspect(shard.prefix, 20, snapshot_decoder(20))
    )


async def _survey(shard: Shard) -> Operation:
    await shard.publish("second")
    return lambda: shard.transport.perform(calls.integrity.survey(shard.prefix, "prio"))


async def _survey_dead_letters(shard: Shard) -> Operation:
    await _two_dead_letters(shard)
    return lambda: shard.transport.perform(calls.integrity.survey(shard.prefix, "dead"))


async def _audit(shard: Shard) -> Operation:
    await _two_leases(shard)
    return lambda: shard.transport.perform(
        calls.integrity.check_integrity(shard.prefix, "group", ["second"])
    )


async def _repair(shard: Shard) -> Operation:
    await _two_leases(shard)
    shard.redis.persist(shard.keys.lock("second"))
    return lambda: shard.transport.perform(
        calls.integrity.repair(shard.prefix, "group", ["second"])
    )


CASES = {
    "publish": Case("publish", _publish, ("q:second", "publisher:p")),
    "publish with options": Case(
        "publish_with", _publish_with, ("q:second", "publisher:p", "dedup:key")
    ),
    "publish from the outbox": Case("publish_with", _publish_rows, ("q:second", "relayed:db")),
    "relay": Case("relay", _relay, ("relay:db", "relayed:db")),
    "cancel": Case("cancel", _cancel, ("q:second", "publisher:p")),
    "reschedule": Case("reschedule", _reschedule, ("q:second",)),
    "list_scheduled": Case("list_scheduled", _agenda),
    "tick": Case("tick", _tick, ("schedule:reports",)),
    "note_unloaded": Case("note_unloaded", _note_unloaded, ("schedule:reports",)),
    "ticks": Case("ticks", _ticks, ("schedule:reports",)),
    "claim": Case("claim", _claim),
    "fetch with claims": Case("fetch", _fetch_with_claims),
    "fetch with settlements": Case("fetch", _fetch_with_settlements),
    "fetch with dead_group": Case("fetch", _fetch_with_dead_group, ("doomed", "dead")),
    "fetch with a task result": Case("fetch", _fetch_with_task_result, ("prio", "dead")),
    "fetch with flags": Case("fetch", _fetch_with_flags, ("rates", "doomed", "wide")),
    "stop": Case("stop", _stop, ("publisher:p",)),
    "start": Case("start", _start, ("publisher:p",)),
    "pause_topic": Case("pause_topic", _pause_topic, ("publisher:p",)),
    "resume_topic": Case("resume_topic", _resume_topic, ("publisher:p",)),
    "rate": Case("rate", _rate),
    "trim": Case("trim", _trim),
    "ack": Case("ack", _ack, ("q:second", "lock:second")),
    "nack": Case("nack", _nack, ("q:second", "lock:second")),
    "blame": Case("blame", _blame),
    "extend": Case("extend", _extend),
    "supersede": Case("supersede", _supersede),
    "open_windows": Case("open_windows", _open_windows),
    "sweep_windows": Case("sweep_windows", _sweep_windows),
    "renew": Case("renew", _renew),
    "adopt": Case("adopt", _adopt),
    "recover": Case("recover", _recover),
    "pause": Case("pause", _pause, ("publisher:p",)),
    "resume": Case("resume", _resume, ("publisher:p",)),
    "skip": Case("skip", _skip, ("q:second", "publisher:p")),
    "retry": Case("retry", _retry, ("q:second", "publisher:p")),
    "edit": Case("edit", _edit, ("q:second", "publisher:p")),
    "purge_to_cutoff": Case("purge_to_cutoff", _purge_upto, ("q:second", "publisher:p")),
    "withdraw": Case("withdraw", _withdraw, ("relayed:db", "publisher:p")),
    "set_tier": Case("set_tier", _set_tier, ("q:second",)),
    "release": Case("release", _release, ("q:second", "lock:second", "publisher:p")),
    "purge": Case("purge", _purge, ("q:second", "publisher:p")),
    "explain": Case("explain", _explain, ("q:second", "lock:second")),
    "peek": Case("peek", _peek, ("q:second",)),
    "letters": Case("letters", _letters),
    "find_steps": Case("find_steps", _find_steps),
    "were_redriven": Case("were_redriven", _were_redriven),
    "redrive to the front": Case("redrive", _redrive_to_the_front, ("q:second", "lock:second")),
    "redrive to the tail": Case("redrive", _redrive_to_the_tail, ("q:second", "lock:second")),
    "drop": Case("drop", _drop),
    "scan_ids": Case("scan_ids", _scan_ids),
    "lookup": Case("lookup", _lookup, ("history",)),
    "scan_messages": Case("scan_messages", _scan_messages),
    "read_history": Case("read_history", _read_history, ("history",)),
    "read_bodies": Case("read_bodies", _read_bodies),
    "expired": Case("expired", _expired),
    "late": Case("late", _late),
    "sample": Case("sample", _sample),
    "move_history": Case("move_history", _move_history, ("history",)),
    "open_receipts": Case("open_receipts", _watch),
    "message_status": Case("message_status", _follow),
    "submit_job": Case("submit_job", _submit, ("job:id",)),
    "jobs": Case("jobs", _jobs, ("job:id", "followed:id")),
    "update_job": Case("update_job", _advance, ("job:id", "followed:id")),
    "claim_request": Case("claim_request", _claim_request, ("publisher:p",)),
    "log_action": Case("log_action", _note, ("publisher:p",)),
    "audit_log": Case("audit_log", _actions),
    "record_task": Case("record_task", _record, ("result:" + "0" * 32,)),
    "progress": Case("progress", _progress, ("holders", "lock:first", "q:first")),
    "replace_errors": Case("replace_errors", _replace_errors, ("result:" + "0" * 32,)),
    "link_task": Case("link_task", _link_task),
    "report_task": Case("report_task", _report_task, ("task:" + "0" * 32,)),
    "cancel_message": Case(
        "cancel_message", _cancel_message, ("q:second", "relayed:db", "kept:db")
    ),
    "result": Case("result", _result, ("result:" + "0" * 32,)),
    "heartbeat": Case("heartbeat", _heartbeat, ("worker:w",)),
    "layout": Case("layout", _layout, ("layout",)),
    "running": Case("running", _running, ()),
    "unregister": Case("unregister", _depart, ("workers",)),
    "report_metrics": Case("report_metrics", _report),
    "trend": Case("trend", _trend),
    "errors": Case("errors", _errors),
    "find": Case("find", _find, ("q:second", "lock:second")),
    "locate": Case("locate", _locate),
    "rank": Case("rank", _rank),
    "leased": Case("leased", _leased),
    "describe": Case("describe", _describe, ("q:second", "lock:second")),
    "held": Case("held", _held, ("q:second", "lock:second")),
    "inspect": Case("inspect", _inspect, ("q:second", "lock:second", "worker:w")),
    "survey": Case("survey", _survey, ("prio",)),
    "survey of dead letters": Case("survey", _survey_dead_letters, ("dead",)),
    "check_integrity": Case("check_integrity", _audit),
    "repair": Case("repair", _repair),
}


# These scripts read the counters, so they cannot ignore a wrong type.
COUNTER_READERS = {"inspect", "survey", "check_integrity", "repair", "layout"}


def get_minute_keys(shard: Shard) -> list[str]:
    """Return the metric keys for the current and the next minute."""
    minute = int(shard.now_ms() // 60_000)
    return [f"{kind}:{number}" for kind in ("stats", "work") for number in (minute, minute + 1)]


def break_key(shard: Shard, name: str) -> str:
    """Replace a key with a value of the wrong type and return its full name."""
    key = shard.named(name)
    shard.redis.delete(key)
    if name.startswith(STRING_KEYS):
        shard.redis.rpush(key, "foreign")
    else:
        shard.redis.set(key, "foreign")
    return key


@contextmanager
def broken_key(shard: Shard, name: str) -> Iterator[str]:
    """Temporarily replace a key with a value of the wrong type."""
    key = shard.named(name)
    backup, ttl_ms = shard.redis.dump(key), max(shard.redis.pttl(key), 0)
    yield break_key(shard, name)
    shard.redis.delete(key)
    if backup:
        shard.redis.restore(key, ttl_ms, backup)


def digest(shard: Shard) -> bytes:
    """Return a checksum of all data on the server."""
    return shard.redis.execute_command("DEBUG", "DIGEST")


def test_all_scripts_are_covered():
    resharding = {"lagging", "mark_migrating", "pack", "unpack"}  # in tests/shards
    resharding |= {"clear_retired", "move_status", "replicated", "seal"}
    # in tests/durable
    durable = {"changes", "forget_lost", "mark", "read_controls", "restore", "write_controls"}
    durable |= {"check_kept", "drop_kept", "finish_kept", "scan_kept", "scan_stored"}
    durable |= {"discard_pending", "keep_sent"}
    elsewhere = resharding | durable | eviction_script_names()
    assert {case.script for case in CASES.values()} | elsewhere == set(scripts.names())


@pytest.mark.long
@pytest.mark.failure_mode(row=23)
async def test_wrong_key_type_error_names_the_key_and_nothing_is_written(sync_shard: Shard):
    shard = sync_shard
    with collect_failures() as row:
        for title, case in CASES.items():
            shard.redis.flushdb()
            operation = await case.prepare(shard)
            for name in (*own_keys(case.script), *case.extra_keys):
                with row(f"{title}, {name}"), broken_key(shard, name) as key:
                    before = digest(shard)

                    pattern = f"{re.escape(key)}.*rename"
                    with pytest.raises(WrongKeyType, match=pattern):
                        await operation()

                    assert digest(shard) == before


@pytest.mark.failure_mode(row=23)
async def test_counter_and_wakeup_keys_of_wrong_type_are_tolerated(sync_shard: Shard):
    shard = sync_shard
    with collect_failures() as row:
        for title, case in CASES.items():
            if case.script in COUNTER_READERS:
                continue
            with row(title):
                shard.redis.flushdb()
                operation = await case.prepare(shard)
                broken = {"stats", *get_minute_keys(shard), "backlog", "wake"}
                for name in broken:
                    break_key(shard, name)

                await operation()

                surveyed = await shard.transport.perform(
                    calls.integrity.survey(shard.prefix, "keys")
                )
                wrong = {fault.name for fault in surveyed.faults if fault.code == "wrong-type"}
                assert wrong == broken


def corrupt_counters(shard: Shard, junk: str) -> None:
    """Overwrite all counters with an invalid value."""
    counters = ("published", "delivered", "acked", "retried", "released", "dead", "purged")
    for name in ("stats", *get_minute_keys(shard)):
        shard.redis.hset(shard.named(name), mapping=dict.fromkeys(counters, junk))
    shard.redis.hset(shard.named("backlog"), mapping=dict.fromkeys("01234", junk))
    groups = shard.redis.hkeys(shard.named("prio"))
    for name in ("attempts", "failures"):
        if groups:
            shard.redis.hset(shard.named(name), mapping=dict.fromkeys(groups, junk))


@pytest.mark.long
async def test_non_numeric_counters_are_tolerated(sync_shard: Shard):
    shard = sync_shard
    perform = shard.transport.perform
    with collect_failures() as row:
        for title, case in CASES.items():
            # HINCRBY rejects numbers with leading zeros.
            for junk, untouched in (("many", set()), ("007", {7})):
                with row(f"{title}, {junk}"):
                    shard.redis.flushdb()
                    operation = await case.prepare(shard)
                    corrupt_counters(shard, junk)

                    await operation()

                    snapshot = await perform(
                        calls.inspection.inspect(shard.prefix, 50, snapshot_decoder(50))
                    )
                    messages = {tier.messages for tier in snapshot.tiers}
                    assert messages - untouched <= {-2, -1, 0, 1, 2, 3}
                    for group in ("first", "second"):
                        await perform(
                            calls.inspection.explain(shard.prefix, group, decode_explanation)
                        )
                    for lease in await shard.claim_all():
                        await shard.transport.ack(lease)


async def test_group_with_invalid_score_can_be_inspected(shard: Shard):
    await shard.publish("group")
    for score in ("-inf", "1e18", "-1e18"):
        shard.redis.execute_command("ZADD", shard.keys.ready(0), score, "group")

        call = calls.inspection.inspect(shard.prefix, 50, snapshot_decoder(50))
        snapshot = await shard.transport.perform(call)
        explained = await shard.transport.perform(
            calls.inspection.explain(shard.prefix, "group", decode_explanation)
        )

        [view] = [*snapshot.waiting, *snapshot.parked]
        assert (view.group, view.state) == ("group", explained.state)
        assert explained.group.wait_seconds < 1e12


async def test_recover_skips_lease_with_invalid_token(shard: Shard):
    first, second = await _two_leases(shard)
    shard.redis.set(shard.keys.lock(first.group), "mine", keepttl=True)

    recovered = await shard.transport.recover("worker", 0)

    assert recovered == 1
    assert [lease.group for lease in await shard.claim_all()] == [second.group]


async def test_wait_raises_error_if_wakeup_key_has_wrong_type(shard: Shard):
    break_key(shard, "wake")

    with pytest.raises(WrongKeyType):
        await shard.transport.wait_for_wakeup(0.01)


async def test_claim_postpones_a_group_whose_message_list_has_the_wrong_type(shard: Shard):
    await shard.publish_many([("broken", b"1", 0), ("held", b"1", 0), ("live", b"1", 0)])
    [held] = (await shard.transport.fetch("worker", [], 2, visibility=60)).leases[1:]
    shard.expire_lease("broken")
    key = break_key(shard, "q:broken")

    # A bad key among the claimed groups must not affect the fetch's settlements.
    result = await shard.transport.fetch("worker", [Settlement.ack(held)], 5, visibility=30)

    assert [settled.word for settled in result.settled] == ["ok"]
    assert [lease.group for lease in result.leases] == ["live"]
    assert shard.place("broken")[1] > shard.now_ms()
    assert not shard.redis.exists(shard.keys.lock("broken"))
    assert key in shard.redis.hget(shard.named("errors"), "broken").decode()


async def test_lock_of_wrong_type_blocks_only_its_group(shard: Shard):
    await shard.publish_many([("locked", b"1", 0), ("live", b"1", 0)])
    break_key(shard, "lock:locked")

    assert [lease.group for lease in await shard.claim_all()] == ["live"]
    assert shard.place("locked")[1] > shard.now_ms()


async def test_wrong_key_type_does_not_affect_other_leases(shard: Shard):
    """Other leases can still be renewed, recovered and settled."""
    for name, status in (("q:second", "moved"), ("lock:second", "stale")):
        shard.redis.flushdb()
        first, second = await _two_leases(shard)
        key = break_key(shard, name)
        before = shard.place("first")[1]

        lost = await shard.transport.renew([first, second], 300)

        assert lost == ([second] if name == "lock:second" else [])
        assert shard.place("first")[1] > before
        assert await shard.transport.recover("worker", 0) == 1
        assert not shard.redis.exists(shard.keys.lock("first"))
        assert shard.redis.type(key) in (b"string", b"list")
        [first] = await shard.claim_all()
        settlements = [Settlement.ack(second), Settlement.ack(first)]
        result = await shard.transport.fetch("worker", settlements, 5, visibility=30)
        assert [settled.word for settled in result.settled] == [status, "ok"]
        assert shard.depth("first") == 0
