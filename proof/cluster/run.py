"""How does the proof go? Load, one fault after the other, an empty queue, and a verdict."""

from __future__ import annotations

import argparse
import itertools
import json
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import closing
from dataclasses import asdict
from pathlib import Path
from typing import Any

from groupqueue.core.router import Shards
from groupqueue.transport.redis import RedisTransport
from proof import history, script_tracing
from proof.checker import Limits, check
from proof.cluster.replication_loss import without_losses
from proof.cluster.topologies import Fault, Stage, behind_sentinel, on_cluster
from proof.event_log import Record, has_succeeded, read_records
from proof.soak import settings, verify
from proof.soak.config import Plan
from proof.soak.processes import PUBLISHERS, Processes
from proof.soak.run import MOST_SHOWN, RATE
from tests.servers import KINDS, guardian, wait_until

STAGES = {"cluster": on_cluster, "sentinel": behind_sentinel}
WORKERS = (("--processes=1", "--concurrency=4"), ("--processes=1", "--concurrency=8", "--batch=20"))
LONGEST_WAIT_SECONDS = 180.0
# What publishers may be told. ServerUnavailable is not among it: each fault is within the patience.
EXPECTED_ERRORS = ("DedupConflict", "GroupFull", "NotConfirmed")


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the parts that the command line asks for, a line of JSON each; return the exit code."""
    options = _parser().parse_args(arguments)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    script_tracing.install()
    folder, is_ok = Path(tempfile.mkdtemp(prefix="groupqueue-cluster-")), False
    try:
        parts = list(itertools.product(options.server, options.on, options.confirm))
        is_ok = sum(_run_part(*part, options, folder) for part in parts) == len(parts)
    finally:
        guardian.stop()
        if is_ok and not options.keep:
            shutil.rmtree(folder)
        else:
            _tell(f"records, logs and data are in {folder}")
    return 0 if is_ok else 1


class Part:
    """Publishers and workers on one stage."""

    def __init__(self, stage: Stage, plan: Plan) -> None:
        self._stage = stage
        self._plan = plan
        self._prefixes = Shards(plan.queue, plan.shards).prefixes
        self._processes = Processes(plan, workers=WORKERS, operators=0)
        self._spans: dict[Fault, range] = {}
        """From each fault's beginning until all were at work again, as `at_ns` of records."""

    def run(self, calm_seconds: float) -> dict[str, Any]:
        """Let each fault happen under load; return the figures, and `findings`."""
        self._plan.write()
        try:
            self._processes.start()
            self._wait_for_work()
            for fault, prefix in zip(self._stage.faults, itertools.cycle(self._prefixes)):
                time.sleep(calm_seconds)
                _tell(f"{fault.name} of {prefix}")
                began_ns = time.monotonic_ns()
                fault.happen(prefix)
                self._wait_for_work()
                self._spans[fault] = range(began_ns, time.monotonic_ns())
            stuck = self._processes.dismiss("publisher")
            for prefix in self._prefixes:  # What is left then is the checker's finding.
                verify.drain_shard(RedisTransport(self._stage.client, prefix), LONGEST_WAIT_SECONDS)
            stuck += self._processes.dismiss("worker")
        finally:
            self._processes.end()
        wrong = [f"{name} did not end" for name in stuck]
        if self._processes.restarts:
            wrong.append(f"{self._processes.restarts} actors ended by themselves")
        return self._judged(wrong)

    def _wait_for_work(self) -> None:
        """Return once each publisher has had an answer, and each worker a turn in each shard."""
        since_ns = time.time_ns()

        def is_at_work() -> bool:
            time.sleep(verify.LOOK_SECONDS)
            publishers = self._processes.of("publisher")
            turned = (
                history.workers_since(transport.client_of(prefix), prefix, since_ns // 1000)
                for prefix in self._prefixes
            )
            return all(
                has_succeeded(self._plan.records, actor.name, since_ns) for actor in publishers
            ) and all(len(workers) >= len(WORKERS) for workers in turned)

        with closing(RedisTransport(self._stage.client, self._prefixes[0])) as transport:
            wait_until(is_at_work, "all to be at work", seconds=LONGEST_WAIT_SECONDS)

    def _judged(self, wrong: list[str]) -> dict[str, Any]:
        with closing(RedisTransport(self._stage.client, self._prefixes[0])) as transport:
            clients = {prefix: transport.client_of(prefix) for prefix in self._prefixes}
            operations = {prefix: history.read(clients[prefix], prefix) for prefix in clients}
            final = {prefix: history.read_state(clients[prefix], prefix) for prefix in clients}
        records, losses = without_losses(
            read_records(self._plan.records),
            list(itertools.chain(*operations.values())),
            {fault.name: span for fault, span in self._spans.items() if fault.loses_writes},
            is_confirmed=self._plan.with_replica,
        )
        limits = Limits(
            max_attempts=settings.MAX_ATTEMPTS, max_crashes=settings.MAX_CRASHES, drained=True
        )
        verdict = check(operations, records, final, limits, audit=verify.audit(self._plan))
        errors = Counter(r.fields["error"].split(":")[0] for r in records if "error" in r.fields)
        wrong += [f"publishers got {name}" for name in errors if name not in EXPECTED_ERRORS]
        faults = {
            fault.name: {"longest_publish_seconds": _longest_publish(records, span)}
            | {kind: number for (name, kind), number in losses.items() if name == fault.name}
            for fault, span in self._spans.items()
        }
        findings = [*wrong, *verify.unproven(records), *verdict.findings][:MOST_SHOWN]
        handled = [r.fields["id"] for r in records if (r.event, r.phase) == ("handle", "ok")]
        return asdict(verdict) | {
            "handled_again": len(handled) - len(set(handled)),
            "faults": faults,
            "errors": errors,
            "findings": findings,
        }


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m proof.cluster",
        description="Run publishers and workers while slots move and primaries fail; then check"
        " order and leases, and count what replication has lost. Needs Linux.",
    )
    parser.add_argument("--server", nargs="+", choices=KINDS, default=["valkey", "redis"])
    parser.add_argument("--on", nargs="+", choices=list(STAGES), default=list(STAGES))
    parser.add_argument("--confirm", nargs="+", type=int, choices=(0, 1), default=[0, 1])
    parser.add_argument("--shards", type=int, default=6)
    parser.add_argument("--calm", type=float, default=3, help="seconds before each fault (3)")
    parser.add_argument("--seed", type=int, default=1, help="what is published (1)")
    parser.add_argument("--keep", action="store_true", help="keep records, logs and data")
    return parser


def _run_part(kind: Any, on: str, confirm: int, options: argparse.Namespace, folder: Path) -> bool:
    folder /= f"{kind}-{on}-confirm-{confirm}"
    _tell(folder.name)
    with STAGES[on](kind, folder) as stage:
        plan = Plan(
            folder=str(folder),
            queue="proof",
            seed=options.seed,
            url=stage.connection,
            sentinel_port=stage.sentinel_port,
            shards=options.shards,
            rate=RATE / PUBLISHERS,
            with_replica=bool(confirm),
            is_steady=True,
        )
        found = Part(stage, plan).run(options.calm)
    asked = {"server": kind, "on": on, "confirm": confirm, "shards": options.shards}
    print(json.dumps({"ok": not found["findings"]} | asked | found), flush=True)
    return not found["findings"]


def _longest_publish(records: Sequence[Record], span: range) -> float:
    """Return the seconds that the slowest publish took of those that ended in a span of time."""
    publishes = [record for record in records if record.event == "publish"]
    began = {r.fields["id"]: r.at_ns for r in publishes if r.phase == "invoke"}
    return round(
        max(r.at_ns - began[r.fields["id"]] for r in publishes if r.at_ns in span) / 1e9, 2
    )


def _tell(text: str) -> None:
    print(f"cluster: {text}", file=sys.stderr, flush=True)
