"""Drain the queue after the faults have ended, and verify the run."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from groupqueue.core import calls
from groupqueue.core.codec import JSONCodec
from groupqueue.core.inspection.explanations import decode_explanation
from groupqueue.core.inspection.snapshot import Snapshot, decode_held_groups, snapshot_decoder
from groupqueue.core.inspection.stored_messages import agenda_decoder
from groupqueue.transport.redis import RedisTransport
from proof import history
from proof.checker import Limits, Verdict, check
from proof.event_log import LogEvent, has_succeeded, read_records
from proof.soak import settings
from proof.soak.config import RunConfig
from proof.soak.processes import REPOSITORY, environment
from proof.soak.system import System
from proof.soak.workload import HANDLER_FAULTS

POLL_SECONDS, AUDIT_SECONDS = 0.25, 300.0
MAX_REPORTED_GROUPS = 20
PAGE_SIZE = 200
HANDLER_FAULT_MARKER = b'"event":"handler_fault"'


def wait_for_handler_faults(system: System, seconds: float) -> None:
    """Wait up to `seconds` until every handler fault has been injected."""
    required = {fault.name for fault in HANDLER_FAULTS}
    deadline = time.monotonic() + seconds
    while (
        not required <= _read_handler_faults(system.config.records) and time.monotonic() < deadline
    ):
        time.sleep(POLL_SECONDS)


def drain(system: System, seconds: float) -> list[str]:
    """Resume all groups and wait for the queue to drain. On timeout, describe what remains."""
    return drain_shard(system.transport(), seconds)


def drain_shard(transport: RedisTransport, seconds: float) -> list[str]:
    """Drain one shard as `drain` does, then close the transport."""
    deadline = time.monotonic() + seconds
    try:
        while not _is_empty(transport):
            if time.monotonic() > deadline:
                return _describe_remaining(transport)
            _resume_all(transport)
            time.sleep(POLL_SECONDS)
        return []
    finally:
        transport.close()


def wait_for_recovery(system: System, since_ns: int, seconds: float) -> list[str]:
    """Wait until every actor has been active since `since_ns`.

    Publishers and operators must have completed a call, and each worker process must have made a
    fetch. On timeout, list the actors that were inactive.
    """
    deadline = time.monotonic() + seconds
    while inactive := _find_inactive(system, since_ns):
        if time.monotonic() > deadline:
            break
        time.sleep(POLL_SECONDS)
    return inactive


def check_history(
    system: System, *, is_drained: bool, audit: Sequence[str]
) -> tuple[Verdict, Sequence[LogEvent]]:
    """Check the run and return the verdict with the event log records.

    The workers must have exited. A failover loses writes together with their history records, so
    with a replica, workers may have logged leases that are missing from the history.
    """
    records = read_records(system.config.records)
    with system.client() as client:
        verdict = check(
            {system.prefix: history.read(client, system.prefix)},
            records,
            {system.prefix: history.read_state(client, system.prefix)},
            Limits(
                max_attempts=settings.MAX_ATTEMPTS,
                max_crashes=settings.MAX_CRASHES,
                drained=is_drained,
            ),
            audit=audit,
        )
    return verdict, records


def audit(config: RunConfig, *, with_failovers: bool = False) -> list[str]:
    """Run `group_queues doctor` and return one line per problem.

    Failovers lose writes, so with them a report of lost data is not a problem.
    """
    process = subprocess.run(
        [sys.executable, "manage.py", "group_queues", "doctor", config.queue, "--json"],
        cwd=REPOSITORY,
        env=environment(config),
        capture_output=True,
        text=True,
        timeout=AUDIT_SECONDS,
        check=False,
    )
    try:
        [report] = json.loads(process.stdout)["queues"]
    except ValueError:
        return [f"doctor returned no report: {process.stderr.strip()[-500:]}"]
    problems = [f"doctor: {fault}" for fault in report["faults"]]
    problems += [
        f"doctor: {finding}"
        for finding in report["server"]
        if finding["level"] == "error" and not (with_failovers and finding["id"] == "data-lost")
    ]
    if report["trouble"] or not report["complete"]:
        problems.append(f"doctor: the audit is incomplete: {report['trouble']}")
    return problems


def find_coverage_gaps(records: Sequence[LogEvent], *, with_failovers: bool = False) -> list[str]:
    """Return the required events that never occurred during the run."""
    gaps = []
    if not any(r.event == "publish" and r.phase == "ok" for r in records):
        gaps.append("no publish was confirmed")
    if not any(r.event == "handle" and r.phase == "ok" for r in records):
        gaps.append("no message was handled")
    # At least one failover must follow a publish that was confirmed since the previous failover.
    since_ns, confirmed = 0, [r.at_ns for r in records if r.event == "publish" and r.phase == "ok"]
    failovers = [
        r.at_ns for r in records if r.fields.get("fault") == "failover" and r.phase == "ok"
    ]
    is_covered = False
    for at_ns in failovers:
        is_covered = is_covered or any(
            since_ns < confirmed_ns < at_ns for confirmed_ns in confirmed
        )
        since_ns = at_ns
    if with_failovers and not is_covered:
        gaps.append("no publish was confirmed before a failover")
    return gaps


def count_handler_faults(records: Sequence[LogEvent]) -> Counter[str]:
    return Counter(f"handler_{r.fields['fault']}" for r in records if r.event == "handler_fault")


def count_operator_actions(records: Sequence[LogEvent]) -> Counter[str]:
    return Counter(r.fields["act"] for r in records if r.event == "operator" and r.phase == "ok")


def _find_inactive(system: System, since_ns: int) -> list[str]:
    inactive = [
        actor.name
        for actor in system.processes.with_role("publisher", "operator")
        if not has_succeeded(system.config.records, actor.name, since_ns)
    ]
    with system.client() as client:
        active_workers = history.get_active_workers(client, system.prefix, since_ns // 1000)
    for actor in system.processes.with_role("worker"):
        count = sum(worker.startswith(f"{actor.name}:".encode()) for worker in active_workers)
        if count < actor.processes:
            inactive.append(
                f"{actor.processes - count} of {actor.processes} processes of {actor.name}"
            )
    return inactive


def _read_handler_faults(folder: Path) -> set[str]:
    """Return the handler faults logged so far, without parsing the other events."""
    faults: set[str] = set()
    for path in folder.glob("worker-*.jsonl"):
        with path.open("rb") as lines:
            faults |= {
                str(json.loads(line)["fault"])
                for line in lines
                if HANDLER_FAULT_MARKER in line and line.endswith(b"\n")
            }
    return faults


def _is_empty(transport: RedisTransport) -> bool:
    # Read the schedule first, so that a message promoted between the two reads isn't missed.
    scheduled = transport.perform(
        calls.scheduling.list_scheduled(transport.prefix, 0, 1, agenda_decoder(JSONCodec()))
    )
    snapshot = _snapshot(transport)
    return not (sum(tier.groups + tier.messages for tier in snapshot.tiers) or scheduled.total)


def _snapshot(transport: RedisTransport) -> Snapshot:
    snapshot: Snapshot = transport.perform(
        calls.inspection.inspect(transport.prefix, PAGE_SIZE, snapshot_decoder(PAGE_SIZE))
    )
    return snapshot


def _resume_all(transport: RedisTransport) -> None:
    """Start the queue and resume all paused and halted groups."""
    transport.perform(calls.operations.start(transport.prefix))
    cursor = "0"
    while cursor:
        page = transport.perform(
            calls.inspection.held(transport.prefix, cursor, PAGE_SIZE, decode_held_groups)
        )
        for view in page.groups:
            transport.perform(calls.operations.resume(transport.prefix, view.group))
        cursor = page.cursor


def _describe_remaining(transport: RedisTransport) -> list[str]:
    """Explain why each remaining group has not drained."""
    snapshot = _snapshot(transport)
    groups = dict.fromkeys(
        view.group
        for views in (snapshot.leased, snapshot.waiting, snapshot.parked, snapshot.held)
        for view in views
    )
    lines = [f"tiers: {[tier for tier in snapshot.tiers if tier.groups or tier.messages]}"]
    for group in list(groups)[:MAX_REPORTED_GROUPS]:
        details = transport.perform(
            calls.inspection.explain(transport.prefix, group, decode_explanation)
        )
        lines.append(f"{group}: {details.state}, {details.reason}; {details.group}")
    if len(groups) > MAX_REPORTED_GROUPS:
        lines.append(f"and {len(groups) - MAX_REPORTED_GROUPS} more groups")
    return lines
