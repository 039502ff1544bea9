"""Run the scripts as a Redis user with the documented ACL rule."""

from __future__ import annotations

import uuid

import redis

from groupqueue import RedisTransport
from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.messages import Envelope, EnvelopeOptions
from groupqueue.transport.diagnostics import doctor, preflight
from support.servers import Server
from tests.markdown import DOCS, blocks


def test_acl_rule_permits_all_scripts(redis_client: redis.Redis, server: Server):
    [rule] = blocks((DOCS / "operations/security.md").read_text(), "text")
    user = f"user-{uuid.uuid4().hex}"
    arguments = rule.text.replace("SETUSER groupqueue", f"SETUSER {user}").split()
    redis_client.execute_command(*arguments)
    redis_client.acl_log_reset()
    url = server.url.replace("redis://", f"redis://{user}:password@")
    transport = RedisTransport(redis.Redis.from_url(url), "gq:{default:0}")
    try:
        _run_all_scripts(transport)
        assert not preflight.check_transport(transport)

        assert not redis_client.acl_log()
    finally:
        transport.close()
        redis_client.acl_deluser(user)


def _run_all_scripts(transport: RedisTransport) -> None:
    prefix = transport.prefix
    for group in ("a", "b", "c"):
        transport.publish(group, b"payload")
    lease = transport.claim("worker", 30)
    assert lease is not None
    transport.renew([lease], 30)
    transport.perform(calls.tasks.record_task(prefix, lease, "RUNNING", retention_ms=1000))
    assert transport.perform(calls.tasks.result(prefix, lease.id))
    transport.nack(lease)
    for _ in range(2):
        result = transport.fetch("worker", [], 1, visibility=30)
        transport.settle(Settlement.halt(result.leases[0], "reason"))
    transport.recover("worker", 0)
    transport.ack(transport.fetch("worker", [], 1, visibility=30).leases[0])
    transport.publish("d", b"payload")
    lease = transport.claim("worker", 30)
    assert lease is not None
    transport.settle(Settlement.dead(lease, "reason"))
    message_id = transport.publish("e", b"payload")
    transport.perform(calls.operations.pause(prefix, "e", "reason"))
    transport.perform(calls.dead_letters.skip(prefix, "e", message_id))
    transport.perform(calls.operations.resume(prefix, "e"))
    _run_integrity_scripts(transport)
    _run_operator_scripts(transport)
    _run_flow_control_scripts(transport)
    later = EnvelopeOptions(due="+60000", hold=True, dedup_key="key", dedup_ms=1000)
    scheduled = Envelope("0" * 32, "f", 0, b"payload", later)
    transport.publish_envelopes([scheduled, scheduled._replace(options=None)])
    transport.perform(calls.scheduling.list_scheduled(prefix, 0, 10, lambda reply: reply))
    transport.perform(calls.scheduling.reschedule(prefix, scheduled.id, "+70000"))
    transport.perform(calls.scheduling.cancel(prefix, scheduled.id))
    transport.perform(calls.worker.heartbeat(prefix, "worker", {"pid": 1}, retention_ms=1000))
    transport.perform(calls.inspection.inspect(prefix, 10, lambda reply: reply))
    transport.perform(calls.inspection.errors(prefix, "0", 10))
    transport.perform(
        calls.inspection.find(prefix, "prio", "0", 10, pattern=b"*", text="a", limit=10)
    )
    transport.perform(calls.inspection.rank(prefix, "messages", "0", 10, 10))
    transport.perform(calls.inspection.describe(prefix, ["a"]))
    for source in ("moment", "prio"):
        transport.perform(
            calls.inspection.locate(prefix, source, "0", 10, message_id="0", since_ms=0)
        )
    transport.perform(calls.inspection.running(prefix, ["worker"], max_bytes=99))
    transport.perform(calls.worker.unregister(prefix, "worker"))
    transport.wait_for_wakeup(0.01)


def _run_flow_control_scripts(transport: RedisTransport) -> None:
    prefix = transport.prefix
    for group in ("", "slow"):
        transport.perform(calls.operations.rate(prefix, group, "1000 2"))
    for _ in range(3):
        transport.publish("slow", b"payload")
    result = transport.fetch("worker", [], 9, visibility=30)
    [slow] = [lease for lease in result.leases if lease.group == "slow"]
    transport.settle(Settlement.dead_group(slow, "reason"))
    while transport.client.exists(f"{prefix}:doomed"):
        transport.fetch("worker", [], 1, visibility=30)
    transport.perform(calls.operations.rate(prefix, "slow", ""))
    transport.perform(calls.operations.rate(prefix, "", ""))
    transport.perform(calls.operations.stop(prefix, "reason"))
    transport.perform(calls.operations.start(prefix))
    transport.perform(calls.dead_letters.trim(prefix, max_age_ms=1, max_count=1))
    transport.perform(calls.dead_letters.trim(prefix, max_age_ms=1, max_count=None))


def _run_integrity_scripts(transport: RedisTransport) -> None:
    """Run the integrity scripts on deliberately corrupted data."""
    prefix = transport.prefix
    transport.client.hset(f"{prefix}:prio", "d", "high")
    for source in ("own", "keys", "prio", "ready:0", "scheduled", "dead"):
        transport.perform(calls.integrity.survey(prefix, source))
    for kind in ("group", "list", "message", "letter", "queue"):
        transport.perform(calls.integrity.check_integrity(prefix, kind, ["0-1"]))
    for kind in ("group", "message", "key", "queue"):
        transport.perform(calls.integrity.repair(prefix, kind, ["d"]))
    assert not doctor.check_transport(transport)


def _run_operator_scripts(transport: RedisTransport) -> None:
    """Run the operator scripts. The queue must have two dead letters."""
    prefix = transport.prefix
    for newest_first in (True, False):
        first, last = ("+", "-") if newest_first else ("-", "+")
        call = calls.dead_letters.letters(
            prefix, first, last, 9, newest_first=newest_first, decode=list
        )
        entries = [entry.decode() for entry, _ in transport.perform(call)[1]]
    assert len(entries) == 2
    assert transport.perform(calls.dead_letters.redrive(prefix, entries[:1])) == 1
    assert transport.perform(calls.dead_letters.drop(prefix, entries[1:])) == 1
    assert transport.perform(calls.operations.set_tier(prefix, "d", 3)).is_known
    transport.perform(calls.inspection.peek(prefix, "d", 0, 9, list))
    assert transport.claim("worker", 30, 3) is not None
    transport.perform(calls.inspection.explain(prefix, "d", list))
    transport.perform(calls.inspection.scan_ids(prefix, "groups", [("d", "")]))
    transport.perform(calls.history.move_history(prefix, b"9 60000 1", [(1, b"0")]))
    transport.perform(calls.inspection.lookup(prefix, calls.inspection.FIRST_CURSORS))
    for source in ("queued", "dead"):
        transport.perform(
            calls.inspection.scan_messages(prefix, source, 9, calls.inspection.ScanPosition())
        )
    transport.perform(calls.history.read_history(prefix, 1, until_us=1, text=b"", max_bytes=1))
    transport.perform(calls.history.read_bodies(prefix, ["0" * 32]))
    transport.perform(calls.dead_letters.were_redriven(prefix, ["0" * 32]))
    transport.perform(calls.dead_letters.find_steps(prefix, "+", ["a"], newest_first=True))
    transport.perform(calls.inspection.late(prefix, 0))
    transport.perform(calls.inspection.sample(prefix, 20))
    transport.perform(calls.history.open_receipts(prefix, [("d", "0" * 32)]))
    transport.perform(calls.inspection.message_status(prefix, [("d", "0" * 32)]))
    assert transport.perform(calls.operations.release(prefix, "d"))
    assert transport.perform(calls.operations.purge(prefix, ["d"])).messages == 1
    transport.perform(calls.operations.claim_request(prefix, "r", 7))
    transport.perform(calls.operations.log_action(prefix, {"verb": "purge", "target": "d"}))
    transport.perform(calls.operations.submit_job(prefix, "id", "to do"))
    transport.perform(calls.operations.update_job(prefix, "id", "w", messages=[("d", "1")]))
    transport.perform(calls.operations.jobs(prefix, "id", "0", list))
    transport.perform(calls.operations.stop_job(prefix, "id"))
    transport.perform(calls.operations.audit_log(prefix, "d", "+", 9))
