"""Tests that the Lua scripts match their headers and do a bounded amount of work."""

from __future__ import annotations

import hashlib
import re
from collections import Counter
from collections.abc import Sequence

import pytest
import redis

from groupqueue.core import calls
from groupqueue.core.calls import ScriptCall, Settlement
from groupqueue.core.calls.worker import Preference
from groupqueue.core.inspection.snapshot import snapshot_decoder
from groupqueue.core.messages import Envelope, EnvelopeOptions, Lease, Leased, from_epoch_ms
from groupqueue.core.rate_limits import Rate, Rates
from groupqueue.core.settlements import TaskSuccess
from groupqueue.core.task_results import TaskEvent
from groupqueue.core.topic_statistics import TopicStats
from groupqueue.transport import scripts
from tests.transport import lua_files
from tests.transport.shards import Shard, envelope
from tests.transport.table_cases import collect_failures

SCRIPTS, SECTIONS, PARTS = lua_files.script_names(), lua_files.section_names(), lua_files.parts()

# Script headers and call builders ---------------------------------------------------


def new_marker() -> calls.durable.Marker:
    return calls.durable.Marker("marker-1")


FIRST_STEP = {"marker": "marker-1", "step": 1}
KEPT = calls.durable.KeptEnvelope(Envelope("a" * 32, "g", 2, b"body"), 7000, 5, 9, b"fields")
CONTROLS = calls.durable.Controls("db", "old", 8, {b"Pg": "paused"})
LEASES = [Lease(f"group-{n}", 7000 + n, f"{n:032x}", b"", 0, 1, 0, 0, 0) for n in range(2)]
BATCH_REST = (Leased(b"a" * 32 + b"0" * 26), Leased(b"b" * 32 + b"0" * 26))
LEASE_OF_THREE = LEASES[1]._replace(rest=BATCH_REST)
ENVELOPES = [Envelope(f"{n:032x}", f"group-{n}", n, b"body-%d" % n) for n in range(3)]
OPTIONS = EnvelopeOptions(
    7, "+60000", hold=True, dedup_key="key", dedup_ms=8, digest="digest", width=6
)
ENVELOPES_WITH_OPTIONS = [Envelope(f"{9:032x}", "group-0", 3, b"body", OPTIONS), ENVELOPES[1]]

# For each script: a call built with distinctive values, the expected fixed arguments by their name
# in the header, and the expected per-item arguments.
CALLS: dict[str, tuple[ScriptCall[object], dict[str, object], Sequence[dict[str, object]]]] = {
    "publish": (
        calls.publish.publish("prefix", ENVELOPES, publisher="me", sequence=5, arrival="front"),
        {"publisher": "me", "sequence": 5, "arrival": "front", "tiers": "012"},
        [{"group": e.group, "id": e.id, "body": e.body} for e in ENVELOPES],
    ),
    "publish_with": (
        calls.publish.publish(
            "prefix",
            ENVELOPES_WITH_OPTIONS,
            publisher="me",
            sequence=5,
            arrival="front",
            max_group_depth=9,
        ),
        {"publisher": "me", "sequence": 5, "arrival": "front", "max_depth": 9, "count": 2},
        [
            {
                "group": "group-0",
                "options": f"{ENVELOPES_WITH_OPTIONS[0].id} 3 7 +60000 1",
                "body": b"body",
                "dedup_key": "key",
                "dedup_ms": 8,
                "digest": "digest",
                "width": 6,
            },
            {
                "group": "group-1",
                "options": f"{ENVELOPES[1].id} 1   0",
                "body": b"body-1",
                "dedup_key": "",
                "dedup_ms": "",
                "digest": "",
                "width": "",
            },
        ],
    ),
    "tick": (
        calls.scheduling.tick(
            "prefix",
            "every 1h",
            ENVELOPES[1]._replace(topic="reports", result_ms=7000),
            tick_ms=7200000,
            since_ms=8,
            late_ms=60000,
            overlap="skip",
            arrival="front",
            max_group_depth=9,
            operation="a" * 32,
        ),
        {
            "topic": "reports",
            "times": "every 1h",
            "tick_ms": 7200000,
            "since_ms": 8,
            "late_ms": 60000,
            "overlap": "skip",
            "arrival": "front",
            "max_depth": 9,
            "group": "group-1",
            "tier": 1,
            "id": ENVELOPES[1].id,
            "body": b"body-1",
            "operation": "a" * 32,
            "expires_ms": 0,
            "result_ms": 7000,
            "message_topic": "reports",
            "width": 0,
        },
        [],
    ),
    "note_unloaded": (
        calls.scheduling.note_unloaded("prefix", ["reports every 1d"]),
        {"count": 1},
        [{"version": "reports every 1d"}],
    ),
    "ticks": (
        calls.scheduling.ticks("prefix", ["reports", "mails"]),
        {"count": 2},
        [{"topic": "reports"}, {"topic": "mails"}],
    ),
    "cancel": (
        calls.scheduling.cancel("prefix", "an id", operation="once"),
        {"id": "an id", "operation": "once"},
        [],
    ),
    "reschedule": (
        calls.scheduling.reschedule("prefix", "an id", "+60000"),
        {"id": "an id", "due": "+60000", "replaces": ""},
        [],
    ),
    "list_scheduled": (
        calls.scheduling.list_scheduled("prefix", 40, 20, len),
        {"from": 40, "limit": 20},
        [],
    ),
    "fetch": (
        calls.worker.fetch(
            "prefix",
            "worker-1",
            [
                Settlement.retry(LEASES[0], 1.5, "boom").with_details("topic", "line\nline"),
                Settlement.ack(LEASES[1]),
                Settlement.dead(LEASE_OF_THREE, "why", "bang", done=2),
                Settlement.ack(LEASE_OF_THREE, 3),
                Settlement.unclaim(LEASES[0], b"17.5")._replace(unused=1),
                Settlement.ack(LEASES[1])._replace(result=TaskSuccess(LEASES[1], b"value", 9000)),
                Settlement.ack(LEASE_OF_THREE, 2)._replace(
                    unused=1, result=TaskSuccess(LEASE_OF_THREE.of(BATCH_REST[0]), b"value", 9000)
                ),
            ],
            17,
            visibility_ms=30_000,
            free_threads=11,
            preference=Preference(min_tier=1, preferred=9, threshold=3),
            batch=12,
            number=5,
            rates=Rates(queue=Rate(1000), group=Rate(6_000_000, 4)),
            with_places=True,
        ),
        {
            "worker": "worker-1",
            "number": 5,
            "visibility_ms": 30_000,
            "max_groups": 17,
            "free_threads": 11,
            "batch": 12,
            "min_tier": 1,
            "preferred": 9,
            "threshold": 3,
            "queue_rate": "1000 1",
            "group_rate": "6000000 4",
            "settlements": 7,
            "turns": "all",
        },
        [
            {
                "outcome": outcome,
                "group": lease.group,
                "token": lease.token,
                "id": lease.id,
            }
            | extra
            for lease, outcome, extra in (
                (
                    LEASES[0],
                    "retry",
                    {"value": "1500", "error": "boom", "details": "topic\nline\nline"},
                ),
                (LEASES[1], "ack", {}),
                (LEASE_OF_THREE, "dead 2 3", {"value": "why", "error": "bang", "details": ""}),
                (LEASE_OF_THREE, "ack 3 3", {}),
                (LEASES[0], "release   1", {"value": "at 17.5", "error": "", "details": ""}),
                (LEASES[1], "ack    9000 0", {"task_id": LEASES[1].id, "task_detail": b"value"}),
                (
                    LEASE_OF_THREE,
                    "ack 2 3 1 9000 1",
                    {"task_id": "a" * 32, "task_detail": b"value"},
                ),
            )
        ],
    ),
    "claim": (
        calls.worker.claim("prefix", "worker-1", visibility_ms=30_000, min_tier=2),
        {"worker": "worker-1", "visibility_ms": 30_000, "min_tier": 2},
        [],
    ),
    "ack": (
        calls.worker.ack("prefix", LEASES[1]),
        {"group": "group-1", "token": 7001, "id": LEASES[1].id},
        [],
    ),
    "nack": (
        calls.worker.nack("prefix", LEASES[1], delay_ms=250, error="boom"),
        {
            "group": "group-1",
            "token": 7001,
            "id": LEASES[1].id,
            "delay_ms": 250,
            "error": "boom",
        },
        [],
    ),
    "blame": (
        calls.worker.blame(
            "prefix",
            b"group-1",
            7001,
            "an id",
            "run",
            error="boom",
            details="topic",
            ending="proven",
            interruptions=2,
        ),
        {"group": b"group-1", "token": 7001, "id": "an id"}
        | {"stage": "run", "error": "boom", "details": b"topic"}
        | {"ending": "proven", "count": 2},
        [],
    ),
    "extend": (
        calls.worker.extend(
            "prefix",
            [(lease, 9) for lease in LEASES],
            visibility_ms=30,
            max_messages=7,
            max_bytes=8,
        ),
        {
            "visibility_ms": 30,
            "max_messages": 7,
            "max_bytes": 8,
            "queue_rate": "",
            "group_rate": "",
            "count": 2,
        },
        [
            {"group": lease.group, "token": lease.token, "size": 1, "max_size": 9}
            for lease in LEASES
        ],
    ),
    "supersede": (
        calls.worker.supersede(
            "prefix", [calls.worker.Survivor(LEASES[1]._replace(deliveries=5), 2, 3, 4)]
        ),
        {"queue_rate": "", "group_rate": "", "count": 1},
        [
            {"group": b"group-1", "token": 7001, "id": LEASES[1].id}
            | {"position": 2, "limit": 3, "window_ms": 4, "deliveries": 5}
            | {"kind": "message", "any_order": 0, "tracks_ids": 0}
        ],
    ),
    "open_windows": (
        calls.worker.open_windows("prefix", calls.worker.Window("t", 5, 6), LEASES),
        {"topic": "t", "window_ms": 5, "size": 6, "is_shared": 0}
        | {"queue_rate": "", "group_rate": "", "count": 2},
        [{"group": lease.key, "token": lease.token} for lease in LEASES],
    ),
    "sweep_windows": (
        calls.worker.sweep_windows(
            "prefix", calls.worker.Window("t", 5, 6, is_shared=True), interval_ms=7
        ),
        {"topic": "t", "window_ms": 5, "size": 6, "is_shared": 1, "interval_ms": 7},
        [],
    ),
    "renew": (
        calls.worker.renew("prefix", LEASES, visibility_ms=30_000),
        {"visibility_ms": 30_000, "count": 2},
        [{"group": lease.group, "token": lease.token} for lease in LEASES],
    ),
    "adopt": (
        calls.worker.adopt("prefix", ["orders.paid", "orders.shipped"], "42"),
        {"cursor": "42", "count": 2},
        [{"name": "orders.paid"}, {"name": "orders.shipped"}],
    ),
    "recover": (
        calls.worker.recover(
            "prefix",
            "worker-1",
            after_token=7,
            fetch_number=12,
            cursor="42",
            is_dead=True,
            started=[8, 9],
            rates=Rates(queue=Rate(1000), group=Rate(6_000_000, 4)),
        ),
        {"worker": "worker-1", "after_token": 7, "last_fetch": 12, "cursor": "42", "is_dead": 1}
        | {"started": "8 9", "queue_rate": "1000 1", "group_rate": "6000000 4"},
        [],
    ),
    "stop": (
        calls.operations.stop("prefix", "x", operation="me"),
        {"reason": "x", "operation": "me"},
        [],
    ),
    "start": (calls.operations.start("prefix", operation="me"), {"operation": "me"}, []),
    "pause_topic": (
        calls.operations.pause_topic("prefix", "crm", "down", "eve", operation="me"),
        {"topic": "crm", "user": "eve", "reason": "down", "operation": "me"},
        [],
    ),
    "resume_topic": (
        calls.operations.resume_topic("prefix", "crm", operation="me"),
        {"topic": "crm", "operation": "me"},
        [],
    ),
    "rate": (
        calls.operations.rate("prefix", "group-1", "6000000 4", "42", operation="once"),
        {"group": "group-1", "rate": "6000000 4", "cursor": "42", "operation": "once"},
        [],
    ),
    "trim": (
        calls.dead_letters.trim("prefix", max_age_ms=None, max_count=7),
        {"max_age_ms": "", "max_count": 7},
        [],
    ),
    "pause": (
        calls.operations.pause("prefix", "group-1", "x", operation="once"),
        {"group": "group-1", "reason": "x", "operation": "once"},
        [],
    ),
    "resume": (
        calls.operations.resume(
            "prefix", "group-1", halted_at=from_epoch_ms(1796007990123), operation="once"
        ),
        {"group": "group-1", "operation": "once", "halted_ms": 1796007990123},
        [],
    ),
    "skip": (
        calls.dead_letters.skip("prefix", "group-1", "an id", operation="once"),
        {"group": "group-1", "id": "an id", "operation": "once"},
        [],
    ),
    "retry": (
        calls.operations.retry("prefix", "g", operation="once", failed_ms=7, message_id="an id"),
        {"group": "g", "operation": "once", "failed_ms": 7, "id": "an id"},
        [],
    ),
    "edit": (
        calls.operations.edit("prefix", "g", "an id", b"old", b"new", operation="once"),
        {"group": "g", "id": "an id", "old_body": b"old", "new_body": b"new", "operation": "once"},
        [],
    ),
    "purge_to_cutoff": (
        calls.operations.purge_to_cutoff("prefix", "g", "1:2:3:4:5", operation="once"),
        {"group": "g", "cutoff": "1:2:3:4:5", "operation": "once", "leased": "delete"},
        [],
    ),
    "withdraw": (
        calls.publish.withdraw("prefix", "g", "an id", "db", operation="once"),
        {"group": "g", "id": "an id", "database": "db", "operation": "once"},
        [],
    ),
    "set_tier": (
        calls.operations.set_tier("prefix", "group-1", 3, "17"),
        {"group": "group-1", "tier": 3, "cursor": "17"},
        [],
    ),
    "relay": (
        calls.publish.relay("prefix", "database", "worker", ["an id"]),
        {"database": "database", "worker": "worker", "deleted": "an id", "resign": 0},
        [],
    ),
    "release": (
        calls.operations.release("prefix", "group-1", 7001, max_token=9, operation="once"),
        {"group": "group-1", "token": 7001, "max_token": 9, "operation": "once"},
        [],
    ),
    "purge": (
        calls.operations.purge("prefix", ["group-1", "group-2"], kept_ids=set(), operation="op"),
        {"leased": "keep", "operation": "op", "count": 2},
        [{"group": "group-1"}, {"group": "group-2"}],
    ),
    "explain": (
        calls.inspection.explain("prefix", "group-1", len),
        {"group": "group-1", "holder": ""},
        [],
    ),
    "peek": (
        calls.inspection.peek("prefix", "group-1", 40, 20, len),
        {"group": "group-1", "from": 40, "limit": 20},
        [],
    ),
    "letters": (
        calls.dead_letters.letters("prefix", "+", "7-0", 100, newest_first=True, decode=len),
        {"from": "+", "to": "7-0", "limit": 100, "order": "newest", "tracebacks": 1},
        [],
    ),
    "find_steps": (
        calls.dead_letters.find_steps("prefix", "+", ["a", "b"], newest_first=True),
        {"from": "+", "order": "newest", "limit": 400, "count": 2},
        [{"group": "a"}, {"group": "b"}],
    ),
    "were_redriven": (
        calls.dead_letters.were_redriven("prefix", ["an id", "another"]),
        {"count": 2},
        [{"id": "an id"}, {"id": "another"}],
    ),
    "lookup": (
        calls.inspection.lookup(
            "prefix", {"dead": b"+", "history": b"7"}, group=b"A", text=b"a", max_bytes=9
        ),
        {
            "group": b"A",
            "text": b"a",
            "limit": 1,
            "max_bytes": 9,
            "scheduled": b"",
            "dead": b"+",
            "history": b"7",
        },
        [],
    ),
    "expired": (calls.inspection.expired("prefix", list), {}, []),
    "late": (
        calls.inspection.late("prefix", 60, "groups", groups=[b"a"]),
        {"age_ms": 60, "part": "groups", "cursor": b"0"},
        [{"group": b"a"}],
    ),
    "sample": (calls.inspection.sample("prefix", 20, 1), {"size": 20, "seed": 1}, []),
    "read_history": (
        calls.history.read_history("prefix", 7, until_us=8, text=b"a", max_bytes=9),
        {"start": 7, "until_us": 8, "text": b"a", "max_bytes": 9},
        [],
    ),
    "read_bodies": (
        calls.history.read_bodies("prefix", ["an id", "another"]),
        {"count": 2, "part": "body"},
        [{"id": "an id"}, {"id": "another"}],
    ),
    "move_history": (
        calls.history.move_history("prefix", b"9 9 1", [(7, b"new")], [b"old"]),
        {"limits": b"9 9 1"},
        [{"score": "", "page": b"old"}, {"score": 7, "page": b"new"}],
    ),
    "open_receipts": (
        calls.history.open_receipts("prefix", [("group-1", "an id"), ("group-2", "another")]),
        {"count": 2},
        [{"group": "group-1", "id": "an id"}, {"group": "group-2", "id": "another"}],
    ),
    "message_status": (
        calls.inspection.message_status("prefix", [("group-1", "an id"), ("group-2", "another")]),
        {"count": 2},
        [{"group": "group-1", "id": "an id"}, {"group": "group-2", "id": "another"}],
    ),
    "scan_messages": (
        calls.inspection.scan_messages(
            "prefix", "queued", 20, calls.inspection.ScanPosition("4", "6", b"group", 9)
        ),
        {
            "source": "queued",
            "limit": 20,
            "cursor": "4",
            "following": "6",
            "name": b"group",
            "unread": 9,
        },
        [],
    ),
    "scan_ids": (
        calls.inspection.scan_ids("prefix", "groups", [("group-1", "64"), ("group-2", "")]),
        {"source": "groups", "count": 2},
        [{"group": "group-1", "cursor": "64"}, {"group": "group-2", "cursor": ""}],
    ),
    "submit_job": (
        calls.operations.submit_job("prefix", "a job", "to do"),
        {"job": "a job", "request": "to do", "cutoff": ""},
        [],
    ),
    "jobs": (
        calls.operations.jobs("prefix", "a job", "17", len),
        {"job": "a job", "cursor": "17", "only_open": 0},
        [],
    ),
    "update_job": (
        calls.operations.update_job(
            "prefix",
            "a job",
            "worker-1",
            state="running",
            progress="7 1 0 0 0 1",
            error="boom",
            messages=[("group-1", "an id"), ("group-2", "another")],
        ),
        {
            "job": "a job",
            "worker": "worker-1",
            "state": "running",
            "progress": "7 1 0 0 0 1",
            "claim_ms": "",
            "error": "boom",
        },
        [{"id": "an id", "group": "group-1"}, {"id": "another", "group": "group-2"}],
    ),
    "claim_request": (
        calls.operations.claim_request("prefix", "r", 7),
        {"request": "r", "claim": 7},
        [],
    ),
    "log_action": (
        calls.operations.log_action("prefix", {"verb": "pause", "who": "me"}, operation="once"),
        {"operation": "once"},
        [{"name": "verb", "value": "pause"}, {"name": "who", "value": "me"}],
    ),
    "audit_log": (
        calls.operations.audit_log("prefix", "group-1", "(7-0", 100),
        {
            "target": "group-1",
            "from": "(7-0",
            "limit": 100,
            "digest": "6f0a4c7e01",
            "is_message": 0,
            "since_ms": 0,
        },
        [],
    ),
    "redrive": (
        calls.dead_letters.redrive("prefix", ["7-0", "8-0", "9-0"], to_tail=True, last_seen="9-1"),
        {"position": "tail", "last_seen": "9-1", "count": 3},
        [{"entry": entry} for entry in ("7-0", "8-0", "9-0")],
    ),
    "drop": (
        calls.dead_letters.drop("prefix", ["7-0", "8-0"]),
        {"count": 2},
        [{"entry": "7-0"}, {"entry": "8-0"}],
    ),
    "record_task": (
        calls.tasks.record_task("prefix", LEASES[1], "FAILED", b"boom", retention_ms=9000),
        {
            "id": LEASES[1].id,
            "group": "group-1",
            "body": b"",
            "ttl_ms": 9000,
            "token": 7001,
            "status": "FAILED",
            "read": 1,
            "detail": b"boom",
            "missing": "",
        },
        [],
    ),
    "progress": (
        calls.tasks.progress("prefix", LEASES[1], [TaskSuccess(LEASES[1], b"value", 9000)]),
        {
            "group": b"group-1",
            "token": LEASES[1].token,
            "id": LEASES[1].id,
            "ttl_ms": 9000,
            "index": 0,
            "tasks": LEASES[1].id,
            "detail": b"value",
        },
        [],
    ),
    "replace_errors": (
        calls.tasks.replace_errors("prefix", "an id", [TaskEvent(7, "READY", 9, b"short")]),
        {"id": "an id", "count": 1},
        [{"entry": b"7 READY 9 short"}],
    ),
    "link_task": (
        calls.tasks.link_task("prefix", LEASES[0], "a survivor"),
        {"id": LEASES[0].id, "group": LEASES[0].group, "survivor_id": "a survivor"},
        [],
    ),
    "scan_results": (
        calls.eviction.scan_results("prefix", "7", 9),
        {"cursor": "7", "cutoff_ms": 9},
        [],
    ),
    "drop_results": (
        calls.eviction.drop_results("prefix", ["a", "b"], 9, is_eviction=True),
        {"ids": "a b", "cutoff_ms": 9, "is_eviction": 1},
        [],
    ),
    "measure_results": (calls.eviction.measure_results("prefix", ["a", "b"]), {"names": "a b"}, []),
    "elect_evictor": (
        calls.eviction.elect_evictor("prefix", "w", 9),
        {"worker": "w", "ttl_ms": 9},
        [],
    ),
    "probe_memory": (calls.eviction.probe_memory("prefix"), {}, []),
    "shrink_history": (calls.eviction.shrink_history("prefix", 9), {"max_bytes": 9}, []),
    "drop_metrics": (calls.eviction.drop_metrics("prefix"), {}, []),
    "report_task": (
        calls.tasks.report_task("prefix", LEASES[1], 3, b"half", retention_ms=10**9),
        {
            "id": LEASES[1].id,
            "group": "group-1",
            "ttl_ms": 10**9,
            "token": 7001,
            "number": 3,
            "progress": b"half",
        },
        [],
    ),
    "cancel_message": (
        calls.tasks.cancel_message(
            "prefix",
            calls.tasks.Cancellation("g", "an id", 9, True, "outbox", "db", b"b"),
            "7 v",
            operation="once",
        ),
        {
            "group": "g",
            "id": "an id",
            "retention_ms": 9,
            "may_stop": 1,
            "keeps_merged": 0,
            "may_be_merged": 0,
            "asks_only": 0,
            "topic": "",
            "dedup_ms": 0,
            "source": "outbox",
            "database": "db",
            "body": b"b",
            "cursor": "7 v",
            "operation": "once",
        },
        [],
    ),
    "result": (calls.tasks.result("prefix", "an id"), {"id": "an id"}, []),
    "heartbeat": (
        calls.worker.heartbeat(
            "prefix",
            "worker-1",
            {"pid": 7, "host": "here"},
            retention_ms=9000,
            evidence="0",
            report=(3, "x"),
            tasks="a b",
        ),
        {
            "worker": "worker-1",
            "ttl_ms": 9000,
            "schema": 1,
            "evidence": "0",
            "calls": 3,
            "report": "x",
            "tasks": "a b",
            "fields": 2,
        },
        [{"name": "pid", "value": 7}, {"name": "host", "value": "here"}],
    ),
    "layout": (
        calls.sharding.layout("prefix", "7 4", if_unused="1 2"),
        {"newer": "7 4", "if_unused": "1 2"},
        [],
    ),
    "lagging": (calls.sharding.lagging("prefix", 4), {"shards": 4}, []),
    "mark_migrating": (calls.sharding.mark_migrating("prefix", "42"), {"cursor": "42"}, []),
    "seal": (calls.sharding.seal("prefix", commit=True), {"commit": 1}, []),
    "replicated": (calls.sharding.replicated("prefix", [0, 2]), {"shards": "0 2", "clear": 0}, []),
    "move_status": (calls.sharding.move_status("prefix", "42"), {"cursor": "42"}, []),
    "clear_retired": (
        calls.sharding.clear_retired("prefix", "7 4"),
        {"layout": "7 4", "cursor": ""},
        [],
    ),
    "pack": (
        calls.sharding.pack("prefix", 7, 3, replicated=True),
        {"delivered": 7, "offset": 3, "pause_leased": 0, "replicated": 1},
        [],
    ),
    "unpack": (
        calls.sharding.unpack("prefix", [2, "token", 9], 3, 7),
        {"sender": 3, "number": 7},
        [{"value": word} for word in (2, "token", 9)],
    ),
    "mark": (calls.durable.mark("prefix", new_marker()), FIRST_STEP, []),
    "restore": (
        calls.durable.restore(
            "prefix", new_marker(), "db", [KEPT], arrival="fair", rest="wait", controls=CONTROLS
        ),
        FIRST_STEP
        | {"database": "db", "arrival": "fair", "rest": "wait", "count": 1}
        | {"controls": b"db old 8 2 Pg6 paused"},
        [
            {
                "group": "g",
                "options": "7000 2 9 0 0 5 0  ",
                "element": b"a" * 32 + b"%013d%013dbody" % (5, 0),
                "dedup_key": "",
                "dead": b"fields",
            }
        ],
    ),
    "check_kept": (
        calls.durable.check_kept("prefix", "db", ["a", "b:7"], required="old", new_token="new"),
        {"database": "db", "required": "old", "new_token": "new", "rows": "a b:7"},
        [],
    ),
    "changes": (
        calls.durable.changes(
            "prefix", "db", [calls.durable.Change(b"F1"), calls.durable.Change(b"F2")], ["a"]
        ),
        {"database": "db", "count": 2, "headers": b"F1F2", "deferred": "a", "keep": 0},
        [],
    ),
    "scan_stored": (
        calls.durable.scan_stored(
            new_marker(), calls.inspection.scan_ids("prefix", "groups", [("group-1", "64")])
        ),
        FIRST_STEP | {"source": "groups", "count": 1},
        [{"group": "group-1", "cursor": "64"}],
    ),
    "scan_kept": (
        calls.durable.scan_kept("prefix", new_marker(), "db", cursor="7", ids=["a", "b"]),
        FIRST_STEP | {"database": "db", "cursor": "7", "ids": "a b"},
        [],
    ),
    "finish_kept": (
        calls.durable.finish_kept("prefix", new_marker(), "db", b"3 ", ["a"], swept="+1"),
        FIRST_STEP | {"database": "db", "version": b"3 ", "ids": "a", "swept": "+1"},
        [],
    ),
    "discard_pending": (
        calls.durable.discard_pending("prefix", "db", "g", ["a", "b"]),
        {"database": "db", "group": "g", "ids": "a b"},
        [],
    ),
    "keep_sent": (
        calls.durable.keep_sent(calls.ScriptCall("", "prefix", ["@d", 7, "fair", 0, 0], len, True)),
        {"publisher": "@d", "sequence": 7, "arrival": "fair", "max_depth": 0, "count": 0},
        [],
    ),
    "forget_lost": (
        calls.durable.forget_lost("prefix", "db", ["a", "b"]),
        {"database": "db", "ids": "a b"},
        [],
    ),
    "read_controls": (
        calls.durable.read_controls("prefix", new_marker(), "db", "old", "P7"),
        FIRST_STEP | {"database": "db", "mirror_token": "old", "cursor": "P7"},
        [],
    ),
    "write_controls": (
        calls.durable.write_controls("prefix", new_marker(), "db", saved="old", new_token="new"),
        FIRST_STEP | {"database": "db", "controls": "", "saved": "old", "new_token": "new"},
        [],
    ),
    "drop_kept": (
        calls.durable.drop_kept("prefix", "db", ["a"]),
        {"database": "db", "ids": "a"},
        [],
    ),
    "running": (
        calls.inspection.running("prefix", ["a", "b"], max_bytes=99),
        {"max_bytes": 99, "count": 2},
        [{"id": "a"}, {"id": "b"}],
    ),
    "unregister": (
        calls.worker.unregister(
            "prefix", "worker-1", is_lost=True, evidence="5 0 9", report=(3, "x")
        ),
        {"worker": "worker-1", "is_lost": 1, "evidence": "5 0 9", "calls": 3, "report": "x"},
        [],
    ),
    "report_metrics": (
        calls.worker.report_metrics(
            "prefix", [("a", TopicStats({"handled": 2, 31: 1})), ("b", TopicStats(failed=1))]
        ),
        {"count": 2},
        [{"topic": "a", "metrics": "handled=2 31=1"}, {"topic": "b", "metrics": "failed=1"}],
    ),
    "trend": (
        calls.inspection.trend("prefix", 60, 0, len, labels=["a", "b"]),
        {"minutes": 60, "last": 0, "step": 1, "halted": "", "topics": 1},
        [{"label": "a"}, {"label": "b"}],
    ),
    "errors": (calls.inspection.errors("prefix", "42", 20), {"cursor": "42", "limit": 20}, []),
    "find": (
        calls.inspection.find("prefix", "prio", "42", 50, pattern=b"[xX]*", text="x", limit=20),
        {
            "source": "prio",
            "cursor": "42",
            "names": 50,
            "pattern": b"[xX]*",
            "text": "x",
            "limit": 20,
        },
        [],
    ),
    "locate": (
        calls.inspection.locate("prefix", "prio", "42", 50, message_id="01a2", since_ms=7),
        {"source": "prio", "cursor": "42", "limit": 50, "id": "01a2", "since_ms": 7, "group": ""},
        [],
    ),
    "rank": (
        calls.inspection.rank("prefix", "messages", "42", 50, 20),
        {"order": "messages", "cursor": "42", "names": 50, "limit": 20},
        [],
    ),
    "leased": (
        calls.inspection.leased("prefix", ["group-1", "group-2"]),
        {"count": 2},
        [{"group": "group-1"}, {"group": "group-2"}],
    ),
    "describe": (
        calls.inspection.describe("prefix", ["group-1", "group-2"]),
        {"count": 2},
        [{"group": "group-1"}, {"group": "group-2"}],
    ),
    "held": (calls.inspection.held("prefix", "42", 20, len), {"cursor": "42", "limit": 20}, []),
    "inspect": (
        calls.inspection.inspect("prefix", 20, snapshot_decoder(20)),
        {"limit": 20, "workers": 200, "only": ""},
        [],
    ),
    "survey": (
        calls.integrity.survey("prefix", "prio", "42", 50),
        {"source": "prio", "cursor": "42", "limit": 50},
        [],
    ),
    "check_integrity": (
        calls.integrity.check_integrity("prefix", "list", ["group-1", "group-2"]),
        {"kind": "list", "count": 2},
        [{"name": "group-1"}, {"name": "group-2"}],
    ),
    "repair": (
        calls.integrity.repair("prefix", "key", ["batch:group-1", "tat:"]),
        {"kind": "key", "count": 2},
        [{"name": "batch:group-1"}, {"name": "tat:"}],
    ),
}


def test_every_script_has_a_builder():
    assert sorted(CALLS) == SCRIPTS


def test_script_calls_pass_the_arguments_listed_in_the_script_header():
    with collect_failures() as row:
        for name, (call, fixed, items) in CALLS.items():
            with row(name):
                header = lua_files.header(name)

                assert (call.script, call.prefix) == (name, "prefix")
                assert set(header.fixed) == set(fixed)
                assert set(header.repeated) == set().union(*items)
                expected = [fixed[argument] for argument in header.fixed]
                expected += [
                    item[field] for item in items for field in header.repeated if field in item
                ]
                assert list(call.arguments) == expected


def test_scripts_use_only_declared_keys_and_arguments():
    with collect_failures() as row:
        for name in SCRIPTS:
            with row(name):
                header, text = lua_files.header(name), lua_files.read(name)

                assert re.search(r"^KEYS\[1\] prefix ", header.text, re.MULTILINE)
                assert "KEYS[2]" not in text
                numbers = {int(number) for number in re.findall(r"ARGV\[(\d+)\]", text)}
                assert numbers <= set(range(1, len(header.fixed) + 1))


def test_only_scripts_that_add_messages_are_rejected_when_redis_is_out_of_memory():
    flags = {name: lua_files.header(name).flags for name in SCRIPTS}
    denied = {"probe_memory", "publish", "publish_with", "redrive", "restore", "tick", "unpack"}
    read_only = {
        *(
            "audit_log",
            "list_scheduled",
            "check_integrity",
            "describe",
            "leased",
            "errors",
            "explain",
            "find",
            "message_status",
            "held",
        ),
        *(
            "inspect",
            "jobs",
            "lagging",
            "letters",
            "find_steps",
            "were_redriven",
            "locate",
            "lookup",
            "late",
            "expired",
            "sample",
            "scan_messages",
            "move_status",
            "scan_ids",
            "scan_results",
            "measure_results",
            "peek",
            "rank",
            "read_bodies",
            "read_history",
            "result",
            "running",
            "survey",
            "ticks",
            "trend",
        ),
    }

    assert {name for name, declared in flags.items() if declared == ""} == denied
    assert {name for name, declared in flags.items() if declared == "no-writes"} == read_only
    assert set(flags.values()) == {"", "no-writes", "allow-oom"}


# Rules for the code ---------------------------------------------------------------------


def test_scripts_avoid_tostring_and_use_only_the_server_clock():
    with collect_failures() as row:
        for part in PARTS:
            with row(part):
                code = lua_files.read_code(part)

                assert "tostring" not in code, "tostring rounds large numbers"
                assert not re.search(r"\bos\.|math\.random", code)
                assert code.count('"TIME"') == (part == "@init_shard")


def test_scripts_use_only_commands_with_bounded_cost():
    sent = {part: lua_files.get_commands(part) for part in PARTS}
    senders = {
        command: {part for part in PARTS if command in sent[part]}
        for command in set().union(*sent.values())
    }

    assert not senders.keys() & {"KEYS", "SSCAN", "SMEMBERS", "HKEYS", "HVALS"}
    assert senders["SCAN"] | senders["ZSCAN"] <= {
        "clear_retired",
        "scan_results",
        "mark_migrating",
        "locate",
        "survey",
        "set_tier",
        "rate",
    }
    # LRANGE always has an explicit end index.
    ranges = {
        "measure_results",
        "purge_to_cutoff",
        "cancel",
        "cancel_message",
        "locate",
        "pack",
        "peek",
        "scan_messages",
        "@append_batch",
        "@delete_behind_lease",
        "@read_id_page",
        "@read_task_record",
        "@read_window",
        "@record_acks",
        "changes",
    }
    assert senders["LRANGE"] <= ranges
    assert not any(re.search(r'"LRANGE".*, -1', lua_files.read_code(part)) for part in ranges)
    assert senders["HSCAN"] <= {
        "@count_runnable",
        "expired",
        "read_controls",
        "scan_messages",
        "scan_kept",
        *("adopt", "errors", "find", "held", "inspect", "jobs", "locate", "purge", "rank"),
        *("mark_migrating", "late", "lookup", "move_status", "recover", "survey", "trend"),
        *("@count_messages", "@get_unhandled_topics", "@may_adopt", "@prune_watermarks"),
        "relay",
    }
    # read_hash is only used for the small counter hashes.
    assert senders["HGETALL"] <= {
        "measure_results",
        *("report_metrics", "inspect", "explain", "trend", "@read_hash", "@get_counter_total"),
    }


@pytest.mark.failure_mode(row=3)
def test_only_expected_lua_code_modifies_locks():
    touched = {
        (command, part)
        for part in PARTS
        for command, locks in re.findall(
            r'"([A-Z]+)", (prefix \.\. ":lock:"|shard\.prefix \.\. ":lock:"|unpack\(locks\))',
            lua_files.read_code(part),
        )
    }
    read_only = {"EXISTS", "GET", "MGET", "PTTL"}

    assert {(command, part) for command, part in touched if command not in read_only} == {
        ("SET", "@claim"),
        ("PEXPIRE", "renew"),
        # Ending a lease, and deleting a whole group.
        ("DEL", "@end_leases"),
        ("DEL", "@clear_group_state"),
        ("DEL", "purge_to_cutoff"),
        # Repairing a lock that has no expiry or an invalid token.
        ("PEXPIRE", "@repair_group"),
        ("DEL", "@repair_group"),
    }


def test_every_lazy_section_defines_a_function_of_the_same_name():
    """Check that each lazy section defines the function that its wrapper calls.

    Otherwise, the wrapper would recurse forever and block the server.
    """
    text = "\n".join(map(lua_files.read, PARTS))
    lazy = set(re.findall(r"^--@lazy (\w+)$", text, re.MULTILINE))

    assert lazy
    for name in lazy:
        assert f"local function {name}(" in lua_files.read_code(f"@{name}")


def test_lua_scripts_include_exactly_the_sections_they_call():
    all_included = set()
    with collect_failures() as row:
        for part in PARTS:
            text, code = lua_files.read(part), lua_files.read_code(part)
            included = set(re.findall(r"^--@(?:include|lazy) (\w+)$", text, re.MULTILINE))
            all_included |= included
            others = {name for name in SECTIONS if f"@{name}" != part}
            words = set(re.findall(r"(?<![\w.])(\w+)(?:\(|$)", code, re.MULTILINE))
            words |= set(re.findall(r"pcall\((\w+),", code))
            with row(part):
                assert words & others == included
    # The loader adds these two itself.
    assert all_included == set(SECTIONS) - {"validate_publish", "wide_integers"}


# Loading ---------------------------------------------------------------------------------


def test_assembled_scripts_are_valid(
    redis_client: redis.Redis,
):
    with collect_failures() as row:
        for name in SCRIPTS:
            with row(name):
                script, flags = scripts.load(name), lua_files.header(name).flags
                source, bare = script.source, scripts.load(name, shebang=False).source

                assert redis_client.script_load(source) == script.sha
                assert source.splitlines()[0] == f"#!lua flags={flags}".removesuffix(" flags=")
                assert not bare.startswith("#!")
                assert bare.endswith(source.partition("\n")[2])
                assert "--@" not in source
                for function in re.findall(r"^local function (\w+)", source, re.MULTILINE):
                    first = re.search(rf"\b{function}\(", source)
                    assert source[: first.start()].endswith("local function ")
                assert find_duplicate_locals(source) == []


def find_duplicate_locals(source: str) -> list[str]:
    """Return top-level locals that are declared twice, so that one shadows the other."""
    locals_ = re.findall(r"^local (?:function )?([\w, ]+?)(?:\(| =|$)", source, re.MULTILINE)
    names = Counter(part.strip() for declaration in locals_ for part in declaration.split(","))
    return [word for word, times in names.items() if times > 1]


# Limits at the maximum call size ------------------------------------

GUARDED_UNPACK = """
local unbounded = unpack
local function unpack(values, from, to)
  from, to = from or 1, to or #values
  if to - from + 1 > 1000 then error("unpack of " .. (to - from + 1)) end
  return unbounded(values, from, to)
end
"""


@pytest.fixture
def _guarded(monkeypatch: pytest.MonkeyPatch):
    """Make scripts fail if they unpack more than 1,000 values at once."""
    load = scripts.load

    def guarded(name: str, *, shebang: bool = True) -> scripts.Script:
        first, _, rest = load(name, shebang=True).source.partition("\n")
        source = f"{first}{GUARDED_UNPACK}{rest}"
        return scripts.Script(name, source, hashlib.sha1(source.encode()).hexdigest())

    monkeypatch.setattr(scripts, "load", guarded)


@pytest.mark.usefixtures("_guarded")
async def test_no_script_unpacks_more_than_a_thousand_values(real_shard: Shard):
    shard = real_shard
    perform = shard.transport.perform
    await shard.transport.publish_envelopes([envelope("one") for _ in range(1000)])
    for number in range(3):
        many = [envelope(f"group-{n}", tier=n % 5) for n in range(1000)]
        await shard.transport.publish_envelopes(many)
        assert shard.depth("group-0") == number + 1
    finished: list[Settlement] = []
    for make_settlement in (
        Settlement.ack,
        lambda lease: Settlement.retry(lease, 0, "boom"),
        lambda lease: Settlement.dead(lease, "why"),
        Settlement.release,
        lambda lease: Settlement.halt(lease, "why"),
    ):
        result = await shard.transport.fetch("worker", finished, 400, visibility=60)
        assert {settled.word for settled in result.settled} <= {"ok"}
        assert len(result.leases) == 400
        assert await shard.transport.renew(result.leases, 60) == []
        finished = [make_settlement(lease) for lease in result.leases]
    await shard.transport.fetch("worker", finished, 0, visibility=60)
    await shard.transport.fetch("worker", [], 400, visibility=60)
    assert await shard.transport.recover("worker", 0) == 400
    await perform(calls.inspection.inspect(shard.prefix, 200, snapshot_decoder(200)))


@pytest.mark.usefixtures("_guarded")
async def test_unpacking_more_than_a_thousand_values_is_detected(real_shard: Shard, monkeypatch):
    call = calls.publish.publish(
        real_shard.prefix, [envelope("one")] * 1000, publisher="p", sequence=1
    )
    arguments = [*call.arguments, *call.arguments[-3:]]
    too_many = ScriptCall("publish", call.prefix, arguments, call.decode, repeatable=False)

    with pytest.raises(Exception, match="unpack of 1001"):
        await real_shard.transport.perform(too_many)


def test_every_script_that_changes_stored_messages_is_an_action_or_is_run_by_workers():
    # A durable queue's relay records what workers do. An action is recorded before it returns.
    change = re.compile(r'(?<!function )\brecord_changes\(|increment_stat\(shard, "purged"')
    changing = {name for name in SCRIPTS if change.search(scripts.load(name).source)}
    actions = {name for name, (call, _, _) in CALLS.items() if call.action is not None}

    assert actions <= changing
    changing.remove("release")  # It only removes a task whose cancellation is already recorded.
    assert changing - actions == {"ack", "claim", "nack", "supersede", "trim", "fetch", "unpack"}
