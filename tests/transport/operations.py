"""Every transport operation with the setup it needs, for table-driven tests."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.calls.worker import Preference
from groupqueue.core.identifiers import new_id
from groupqueue.core.inspection.explanations import decode_explanation
from groupqueue.core.inspection.snapshot import decode_held_groups, snapshot_decoder
from groupqueue.core.messages import Envelope, EnvelopeOptions, Lease
from groupqueue.core.rate_limits import Rate, Rates
from groupqueue.core.settlements import TaskSuccess
from groupqueue.core.task_results import TaskEvent
from groupqueue.core.topic_statistics import TopicStats
from tests.transport.envelopes import expiring, held, keyed, scheduled, send
from tests.transport.shards import Shard, envelope

Operation = Callable[[Shard], Awaitable[object]]
Prepare = Callable[[Shard], Awaitable[Operation]]
PERIODIC_MESSAGE = envelope("group")._replace(topic="reports")


async def _leased(shard: Shard) -> Lease:
    await shard.publish("group", b"1", b"2")
    return await shard.transport.claim("worker", 30)


async def _ack(shard: Shard) -> Operation:
    lease = await _leased(shard)
    return lambda shard: shard.transport.ack(lease)


async def _nack(shard: Shard) -> Operation:
    lease = await _leased(shard)
    return lambda shard: shard.transport.nack(lease, 5, error="boom")


async def _settle(shard: Shard) -> Operation:
    lease = await _leased(shard)
    return lambda shard: shard.transport.settle(Settlement.dead(lease, "why"))


async def _blame(shard: Shard) -> Operation:
    lease = await _leased(shard)
    call = calls.worker.blame(shard.prefix, lease.key, lease.token, lease.id, "run", error="boom")
    return lambda shard: shard.transport.perform(call)


async def _fetch_task_result(shard: Shard) -> Operation:
    lease = await _leased(shard)
    settlement = Settlement.ack(lease)._replace(result=TaskSuccess(lease, b"value", 9000))
    return lambda shard: shard.transport.fetch("worker", [settlement], 0, visibility=30)


async def _extend(shard: Shard) -> Operation:
    call = calls.worker.extend(shard.prefix, [(await _leased(shard), 5)], visibility_ms=30_000)
    return lambda shard: shard.transport.perform(call)


async def _supersede(shard: Shard) -> Operation:
    call = calls.worker.supersede(shard.prefix, [calls.worker.Survivor(await _leased(shard), 0, 5)])
    return lambda shard: shard.transport.perform(call)


async def _open_windows(shard: Shard) -> Operation:
    call = calls.worker.open_windows(
        shard.prefix, calls.worker.Window("t", 3_600_000), [await _leased(shard)]
    )
    return lambda shard: shard.transport.perform(call)


async def _sweep_windows(shard: Shard) -> Operation:
    await (await _open_windows(shard))(shard)
    call = calls.worker.sweep_windows(shard.prefix, calls.worker.Window("t", 3_600_000))
    return lambda shard: shard.transport.perform(call)


async def _renew(shard: Shard) -> Operation:
    lease = await _leased(shard)
    return lambda shard: shard.transport.renew([lease], 60)


async def _fetch(shard: Shard) -> Operation:
    await shard.publish_many([(f"group-{number}", b"1", number % 5) for number in range(100)])
    result = await shard.transport.fetch("worker", [], 50, visibility=30)
    finished = [Settlement.ack(lease) for lease in result.leases]
    return lambda shard: shard.transport.fetch("worker", finished, 50, visibility=30)


async def _fetch_batch(shard: Shard) -> Operation:
    await shard.publish("batch", b"1", b"2", priority=4)
    urgent = Preference(min_tier=4)
    return lambda shard: shard.transport.fetch(
        "worker", [], 50, visibility=30, preference=urgent, batch=2
    )


async def _fetch_dead_letter_group(shard: Shard) -> Operation:
    await shard.publish("doomed", b"1", b"2", b"3", priority=4)
    urgent = Preference(min_tier=4)
    result = await shard.transport.fetch("worker", [], 50, visibility=30, preference=urgent)
    [lease] = [lease for lease in result.leases if lease.group == "doomed"]
    settlements = [Settlement.dead_group(lease, "why")]
    return lambda shard: shard.transport.fetch("worker", settlements, 0, visibility=30)


async def _fetch_rate_limited(shard: Shard) -> Operation:
    await shard.publish("rated", priority=4)
    rates = Rates(group=Rate(60_000_000))
    return lambda shard: shard.transport.fetch(
        "worker", [], 1, visibility=30, preference=Preference(min_tier=4), rates=rates
    )


def _concurrent_envelopes() -> list[Envelope]:
    return [Envelope(new_id(), "wide", 4, b"1", EnvelopeOptions(width=2)) for _ in range(3)]


async def _claim_concurrent(shard: Shard) -> Operation:
    await shard.transport.publish_envelopes(_concurrent_envelopes())
    return lambda shard: shard.transport.fetch(
        "worker", [], 50, visibility=30, preference=Preference(min_tier=4)
    )


async def _cancel(shard: Shard) -> Operation:
    [message_id] = await send(shard, held("held"))
    return lambda shard: shard.transport.perform(calls.scheduling.cancel(shard.prefix, message_id))


async def _reschedule(shard: Shard) -> Operation:
    [message_id] = await send(shard, held("held"))
    call = calls.scheduling.reschedule(shard.prefix, message_id, "+5000")
    return lambda shard: shard.transport.perform(call)


async def _recover(shard: Shard) -> Operation:
    await _leased(shard)
    return lambda shard: shard.transport.recover("worker", 0, 5)


async def _release(shard: Shard) -> Operation:
    await _leased(shard)
    return lambda shard: shard.transport.perform(calls.operations.release(shard.prefix, "group"))


async def _dead_letters(shard: Shard) -> list[str]:
    """Dead-letter two messages and return their entry ids."""
    for _ in range(2):
        await shard.transport.settle(Settlement.dead(await _leased(shard), "why"))
    return [entry.decode() for entry, _ in shard.redis.xrange(shard.named("dead"))]


async def _letters(shard: Shard) -> Operation:
    await _dead_letters(shard)
    call = calls.dead_letters.letters(shard.prefix, "-", "+", 100, newest_first=False, decode=len)
    return lambda shard: shard.transport.perform(call)


async def _redrive(shard: Shard) -> Operation:
    call = calls.dead_letters.redrive(shard.prefix, await _dead_letters(shard))
    return lambda shard: shard.transport.perform(call)


async def _drop(shard: Shard) -> Operation:
    call = calls.dead_letters.drop(shard.prefix, await _dead_letters(shard))
    return lambda shard: shard.transport.perform(call)


async def _progress(shard: Shard) -> Operation:
    lease = await _leased(shard)
    call = calls.tasks.progress(shard.prefix, lease, [TaskSuccess(lease, b"value", 9000)])
    return lambda shard: shard.transport.perform(call)


async def _report(shard: Shard) -> Operation:
    call = calls.tasks.report_task(shard.prefix, await _leased(shard), 1, b"half", retention_ms=9)
    return lambda shard: shard.transport.perform(call)


async def _cancel_message(shard: Shard) -> Operation:
    lease = await _leased(shard)
    request = calls.tasks.Cancellation(lease.group, lease.id, 9000, may_stop=True)
    call = calls.tasks.cancel_message(shard.prefix, request)
    return lambda shard: shard.transport.perform(call)


async def _record(shard: Shard) -> Operation:
    call = calls.tasks.record_task(shard.prefix, await _leased(shard), "RUNNING", retention_ms=9000)
    return lambda shard: shard.transport.perform(call)


async def _advance(shard: Shard) -> Operation:
    await shard.transport.perform(calls.operations.submit_job(shard.prefix, "id", "to do"))
    call = calls.operations.update_job(
        shard.prefix, "id", "w", state="running", messages=[("group", "1")]
    )
    return lambda shard: shard.transport.perform(call)


def _simple(operation: Operation) -> Prepare:
    async def prepare(shard: Shard) -> Operation:
        await shard.publish("group")
        return operation

    return prepare


def _script_call(build: Callable[[str], calls.ScriptCall[object]]) -> Prepare:
    return _simple(lambda shard: shard.transport.perform(build(shard.prefix)))


async def _relay(shard: Shard) -> Operation:
    messages, now_ms = [envelope("group"), keyed("key", "group")], int(shard.now_ms())
    call = calls.publish.publish_rows(shard.prefix, messages, database="db", read_ms=now_ms)
    await shard.transport.perform(call)
    return lambda shard: shard.transport.perform(calls.publish.relay(shard.prefix, "db", "worker"))


OPERATIONS: dict[str, Prepare] = {
    "publish one": _simple(lambda shard: shard.transport.publish("group", b"1")),
    "publish a thousand": _simple(
        lambda shard: shard.transport.publish_envelopes([envelope(f"g{n}") for n in range(1000)])
    ),
    "publish with options": _simple(
        lambda shard: shard.transport.publish_envelopes(
            [
                scheduled("group"),
                held("held"),
                keyed("key"),
                keyed("later", due="+60000"),
                expiring("brief"),
            ]
        )
    ),
    "cancel": _cancel,
    "reschedule": _reschedule,
    "list_scheduled": _script_call(
        lambda prefix: calls.scheduling.list_scheduled(prefix, 0, 20, len)
    ),
    "claim": _simple(lambda shard: shard.transport.claim("worker", 30)),
    "ack": _ack,
    "nack": _nack,
    "settle": _settle,
    "blame": _blame,
    "extend": _extend,
    "supersede": _supersede,
    "open_windows": _open_windows,
    "sweep_windows": _sweep_windows,
    "renew": _renew,
    "fetch": _fetch,
    "fetch with a task result": _fetch_task_result,
    "fetch with a batch": _fetch_batch,
    "fetch that dead-letters a group": _fetch_dead_letter_group,
    "fetch with a rate limit": _fetch_rate_limited,
    "publish to a concurrent group": _simple(
        lambda shard: shard.transport.publish_envelopes(_concurrent_envelopes())
    ),
    "claim from a concurrent group": _claim_concurrent,
    "recover": _recover,
    "rate": _script_call(lambda prefix: calls.operations.rate(prefix, "group", "6000000 1")),
    "stop": _script_call(lambda prefix: calls.operations.stop(prefix, "why")),
    "start": _script_call(calls.operations.start),
    "trim": _script_call(
        lambda prefix: calls.dead_letters.trim(prefix, max_age_ms=1, max_count=None)
    ),
    "tick": _script_call(
        lambda prefix: calls.scheduling.tick(prefix, "every 1s", PERIODIC_MESSAGE, tick_ms=1)
    ),
    "note_unloaded": _script_call(lambda prefix: calls.scheduling.note_unloaded(prefix, ["a"])),
    "ticks": _script_call(lambda prefix: calls.scheduling.ticks(prefix, ["reports"])),
    "pause": _script_call(lambda prefix: calls.operations.pause(prefix, "group", "why")),
    "resume": _script_call(lambda prefix: calls.operations.resume(prefix, "group")),
    "skip": _script_call(lambda prefix: calls.dead_letters.skip(prefix, "group", "0" * 32)),
    "set_tier": _script_call(lambda prefix: calls.operations.set_tier(prefix, "group", 3)),
    "release": _release,
    "retry": _script_call(lambda prefix: calls.operations.retry(prefix, "group")),
    "edit": _script_call(
        lambda prefix: calls.operations.edit(prefix, "group", "0" * 32, b"1", b"2")
    ),
    "purge_to_cutoff": _script_call(
        lambda prefix: calls.operations.purge_to_cutoff(prefix, "group", "0:0:0:0:0")
    ),
    "purge": _script_call(lambda prefix: calls.operations.purge(prefix, ["group", "unknown"])),
    "explain": _script_call(
        lambda prefix: calls.inspection.explain(prefix, "group", decode_explanation)
    ),
    "peek": _script_call(lambda prefix: calls.inspection.peek(prefix, "group", 0, 20, len)),
    "letters": _letters,
    "find_steps": _script_call(
        lambda prefix: calls.dead_letters.find_steps(prefix, "+", ["group"], newest_first=True)
    ),
    "were_redriven": _script_call(
        lambda prefix: calls.dead_letters.were_redriven(prefix, ["0" * 32])
    ),
    "leased": _script_call(lambda prefix: calls.inspection.leased(prefix, ["group"])),
    "redrive": _redrive,
    "drop": _drop,
    "relay": _relay,
    "scan_messages": _script_call(
        lambda prefix: calls.inspection.scan_messages(
            prefix, "queued", 9, calls.inspection.ScanPosition()
        )
    ),
    "scan_ids": _script_call(
        lambda prefix: calls.inspection.scan_ids(prefix, "groups", [("group", "")])
    ),
    "lookup": _script_call(
        lambda prefix: calls.inspection.lookup(prefix, calls.inspection.FIRST_CURSORS)
    ),
    "read_history": _script_call(
        lambda prefix: calls.history.read_history(prefix, 1, until_us=1, text=b"", max_bytes=1)
    ),
    "read_bodies": _script_call(lambda prefix: calls.history.read_bodies(prefix, ["0" * 32])),
    "expired": _script_call(lambda prefix: calls.inspection.expired(prefix, list)),
    "late": _script_call(lambda prefix: calls.inspection.late(prefix, 0)),
    "sample": _script_call(lambda prefix: calls.inspection.sample(prefix, 20)),
    "move_history": _script_call(
        lambda prefix: calls.history.move_history(prefix, b"9 60000 1", [(1, b"0")])
    ),
    "open_receipts": _script_call(
        lambda prefix: calls.history.open_receipts(prefix, [("group", "0" * 32)])
    ),
    "message_status": _script_call(
        lambda prefix: calls.inspection.message_status(prefix, [("group", "0" * 32)])
    ),
    "submit_job": _script_call(lambda prefix: calls.operations.submit_job(prefix, "id", "to do")),
    "jobs": _script_call(lambda prefix: calls.operations.jobs(prefix, "", "0", len)),
    "update_job": _advance,
    "claim_request": _script_call(lambda prefix: calls.operations.claim_request(prefix, "r", 7)),
    "log_action": _script_call(
        lambda prefix: calls.operations.log_action(prefix, {"verb": "pause"})
    ),
    "audit_log": _script_call(lambda prefix: calls.operations.audit_log(prefix, "", "+", 20)),
    "record_task": _record,
    "progress": _progress,
    "replace_errors": _script_call(
        lambda prefix: calls.tasks.replace_errors(prefix, "0" * 32, [TaskEvent(7, "READY", 9, b"")])
    ),
    "link_task": _script_call(
        lambda prefix: calls.tasks.link_task(
            prefix, Lease("group", 1, "2" * 32, b"", 0, 1, 0, 0, 0), "3" * 32
        )
    ),
    "report_task": _report,
    "cancel_message": _cancel_message,
    "result": _script_call(lambda prefix: calls.tasks.result(prefix, "0" * 32)),
    "heartbeat": _script_call(
        lambda prefix: calls.worker.heartbeat(
            prefix, "worker", {"pid": 1}, tasks="a", retention_ms=9000
        )
    ),
    "layout": _script_call(lambda prefix: calls.sharding.layout(prefix, "1 1")),
    "running": _script_call(lambda prefix: calls.inspection.running(prefix, ["w"], max_bytes=99)),
    "unregister": _script_call(lambda prefix: calls.worker.unregister(prefix, "worker")),
    "report_metrics": _script_call(
        lambda prefix: calls.worker.report_metrics(prefix, [("topic", TopicStats(handled=1))])
    ),
    "trend": _script_call(lambda prefix: calls.inspection.trend(prefix, 60, 0, len)),
    "held": _script_call(lambda prefix: calls.inspection.held(prefix, "0", 20, decode_held_groups)),
    "inspect": _script_call(
        lambda prefix: calls.inspection.inspect(prefix, 20, snapshot_decoder(20))
    ),
    "survey": _script_call(lambda prefix: calls.integrity.survey(prefix, "keys")),
    "check_integrity": _script_call(
        lambda prefix: calls.integrity.check_integrity(prefix, "list", ["group"])
    ),
    "repair": _script_call(lambda prefix: calls.integrity.repair(prefix, "group", ["group"])),
}
