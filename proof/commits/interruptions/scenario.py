"""Inject the faults under load, wait for every message, and check the result."""

from __future__ import annotations

import contextlib
import signal
import time
from collections import Counter
from typing import Any

from django.db import connection

from proof.commits.interruptions import checker
from proof.commits.interruptions.faults import QUICK, Faults, read_writes
from proof.commits.interruptions.handlers import SCHEMA, WRITES
from proof.commits.interruptions.traffic import CONCURRENCY, Traffic
from proof.commits.state import CONFIG, DRAINING, record, seeded_random
from proof.commits.verdict import summarize
from proof.event_log import read_records
from proof.soak.processes import EXIT_TIMEOUT_SECONDS, WORKER_COMMAND, Actor
from support.databases import PostgreSQL

WORKER = (*WORKER_COMMAND, f"--concurrency={CONCURRENCY}", "--shutdown-timeout=1")
MAX_EXTRA_ROUNDS = 2


def run_scenario(database: PostgreSQL, seconds: float, *, is_quick: bool) -> dict[str, Any]:
    """Inject faults until the time is up and each has taken effect, then return the report."""
    WRITES.mkdir()
    with connection.cursor() as cursor:
        cursor.execute(SCHEMA)
    worker = Actor("worker", "worker", WORKER, CONFIG)
    traffic = Traffic(worker)
    faults = Faults(worker, traffic, database)
    names = QUICK if is_quick else tuple(faults.all)
    with contextlib.ExitStack() as stack:
        stack.callback(_stop, worker)
        traffic.start()
        stack.callback(traffic.stop)
        _inject(faults, names, time.monotonic() + seconds)
        # The load must continue, because an idle worker would eventually run a starved message.
        traffic.is_recording = False
        for message in list(traffic.messages):
            traffic.wait_within_bound(message)
    return _build_report(traffic, faults, names)


def _inject(faults: Faults, names: tuple[str, ...], deadline: float) -> None:
    rng, missing, extra_rounds = seeded_random("faults"), set(names), 0
    while extra_rounds <= MAX_EXTRA_ROUNDS:
        extra_rounds += time.monotonic() > deadline
        for name in rng.sample(names, len(names)):
            if (time.monotonic() < deadline or name in missing) and faults.all[name]():
                record(f"faults.{name}")
                missing.discard(name)


def _stop(worker: Actor) -> None:
    worker.signal(signal.SIGTERM)
    if not worker.join(time.monotonic() + EXIT_TIMEOUT_SECONDS):
        record("violation", check="hung", text="the worker did not exit on SIGTERM")
    DRAINING.touch()  # Ends any subprocesses that have survived.


def _build_report(traffic: Traffic, faults: Faults, names: tuple[str, ...]) -> dict[str, Any]:
    records = read_records(CONFIG.records)

    def events(name: str) -> list[Any]:
        return [entry.fields for entry in records if entry.event == name]

    with connection.cursor() as cursor:
        cursor.execute("SELECT name FROM incidents")
        incidents = {name for (name,) in cursor.fetchall()}
    history = checker.History(
        messages=traffic.messages,
        finished_at={event["number"]: event["at"] for event in reversed(events("finish"))},
        starts=[checker.Start(**event) for event in events("start")],
        writes=read_writes(),
        exhausted=faults.exhausted,
        incidents=incidents,
        deployments=traffic.deployments,
    )
    violations = checker.find_violations(history)
    for event in events("violation"):
        violations.setdefault(event["check"], []).append(event["text"])
    counts = Counter(entry.event for entry in records)
    keys = [*(f"faults.{name}" for name in names), "receivers.raise"]
    finished = [message for message in history.messages if message.number in history.finished_at]
    return {
        "published": len(history.messages),
        "longest_wait_seconds": round(max(map(history.get_wait, finished), default=0), 1),
        "exemptions": checker.count_exemptions(history),
        **summarize({key: counts[key] for key in keys}, violations),
    }
