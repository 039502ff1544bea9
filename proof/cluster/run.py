"""Inject slot migrations and failovers under load, drain the queue and check the history."""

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

from groupqueue.core.shard_router import Shards
from groupqueue.transport.redis import RedisTransport
from proof import history, script_tracing
from proof.checker import Limits, check
from proof.cluster.replication_loss import exclude_losses
from proof.cluster.topologies import PrimaryFault, Topology, cluster_topology, sentinel_topology
from proof.event_log import LogEvent, has_succeeded, read_records
from proof.soak import settings, verify
from proof.soak.config import RunConfig
from proof.soak.processes import PUBLISHERS, Processes
from proof.soak.run import MAX_REPORTED_FINDINGS, RATE
from support.servers import KINDS, guardian, wait_until

TOPOLOGIES = {"cluster": cluster_topology, "sentinel": sentinel_topology}
WORKERS = (("--processes=1", "--concurrency=4"), ("--processes=1", "--concurrency=8", "--batch=20"))
TIMEOUT_SECONDS = 180.0
# ServerUnavailable is not expected, because every fault ends within FAILOVER_TIMEOUT.
EXPECTED_ERRORS = ("DedupConflict", "GroupFull", "NotConfirmed")


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the selected scenarios, print one line of JSON for each and return the exit code."""
    options = _parser().parse_args(arguments)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    script_tracing.install()
    folder, is_ok = Path(tempfile.mkdtemp(prefix="groupqueue-cluster-")), False
    try:
        scenarios = list(itertools.product(options.server, options.on, options.confirm))
        is_ok = sum(_run_scenario(*scenario, options, folder) for scenario in scenarios) == len(
            scenarios
        )
    finally:
        guardian.stop()
        if is_ok and not options.keep:
            shutil.rmtree(folder)
        else:
            _log(f"records, logs and data are in {folder}")
    return 0 if is_ok else 1


class Scenario:
    """Runs publishers and workers against one server topology."""

    def __init__(self, topology: Topology, config: RunConfig) -> None:
        self._topology = topology
        self._config = config
        self._prefixes = Shards(config.queue, config.shards).prefixes
        self._processes = Processes(config, workers=WORKERS, operators=0)
        self._spans: dict[PrimaryFault, range] = {}
        """The `at_ns` range from the start of each fault until all clients had recovered."""

    def run(self, interval_seconds: float) -> dict[str, Any]:
        """Inject each fault under load and return the report."""
        self._config.write()
        try:
            self._processes.start()
            self._wait_for_activity()
            for fault, prefix in zip(self._topology.faults, itertools.cycle(self._prefixes)):
                time.sleep(interval_seconds)
                _log(f"injecting {fault.name} on {prefix}")
                started_ns = time.monotonic_ns()
                fault.inject(prefix)
                self._wait_for_activity()
                self._spans[fault] = range(started_ns, time.monotonic_ns())
            stuck = self._processes.stop("publisher")
            for prefix in self._prefixes:  # The checker reports any remaining messages.
                verify.drain_shard(RedisTransport(self._topology.client, prefix), TIMEOUT_SECONDS)
            stuck += self._processes.stop("worker")
        finally:
            self._processes.close()
        problems = [f"{name} did not exit" for name in stuck]
        if self._processes.restarts:
            problems.append(f"{self._processes.restarts} processes exited unexpectedly")
        return self._build_report(problems)

    def _wait_for_activity(self) -> None:
        """Wait until every publisher has published and every worker has fetched from each shard."""
        since_ns = time.time_ns()

        def is_active() -> bool:
            time.sleep(verify.POLL_SECONDS)
            publishers = self._processes.with_role("publisher")
            active_workers = (
                history.get_active_workers(transport.client_of(prefix), prefix, since_ns // 1000)
                for prefix in self._prefixes
            )
            return all(
                has_succeeded(self._config.records, actor.name, since_ns) for actor in publishers
            ) and all(len(workers) >= len(WORKERS) for workers in active_workers)

        with closing(RedisTransport(self._topology.client, self._prefixes[0])) as transport:
            wait_until(is_active, "all clients to be active", seconds=TIMEOUT_SECONDS)

    def _build_report(self, problems: list[str]) -> dict[str, Any]:
        with closing(RedisTransport(self._topology.client, self._prefixes[0])) as transport:
            clients = {prefix: transport.client_of(prefix) for prefix in self._prefixes}
            operations = {prefix: history.read(clients[prefix], prefix) for prefix in clients}
            final = {prefix: history.read_state(clients[prefix], prefix) for prefix in clients}
        records, losses = exclude_losses(
            read_records(self._config.records),
            list(itertools.chain(*operations.values())),
            {fault.name: span for fault, span in self._spans.items() if fault.loses_writes},
            is_confirmed=self._config.with_replica,
        )
        limits = Limits(
            max_attempts=settings.MAX_ATTEMPTS, max_crashes=settings.MAX_CRASHES, drained=True
        )
        audit = verify.audit(self._config, with_failovers=True)
        verdict = check(operations, records, final, limits, audit=audit)
        errors = Counter(r.fields["error"].split(":")[0] for r in records if "error" in r.fields)
        problems += [f"publishers got {name}" for name in errors if name not in EXPECTED_ERRORS]
        faults = {
            fault.name: {"longest_publish_seconds": _longest_publish(records, span)}
            | {kind: number for (name, kind), number in losses.items() if name == fault.name}
            for fault, span in self._spans.items()
        }
        findings = [*problems, *verify.find_coverage_gaps(records), *verdict.findings][
            :MAX_REPORTED_FINDINGS
        ]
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
        " ordering and leases, and count the writes lost by replication. Requires Linux.",
    )
    parser.add_argument("--server", nargs="+", choices=KINDS, default=["valkey", "redis"])
    parser.add_argument("--on", nargs="+", choices=list(TOPOLOGIES), default=list(TOPOLOGIES))
    parser.add_argument("--confirm", nargs="+", type=int, choices=(0, 1), default=[0, 1])
    parser.add_argument("--shards", type=int, default=6)
    parser.add_argument("--calm", type=float, default=3, help="seconds between faults (default: 3)")
    parser.add_argument("--seed", type=int, default=1, help="random seed (default: 1)")
    parser.add_argument("--keep", action="store_true", help="keep records, logs and data")
    return parser


def _run_scenario(
    kind: Any, topology_name: str, confirm: int, options: argparse.Namespace, folder: Path
) -> bool:
    folder /= f"{kind}-{topology_name}-confirm-{confirm}"
    _log(folder.name)
    with TOPOLOGIES[topology_name](kind, folder) as topology:
        config = RunConfig(
            folder=str(folder),
            queue="proof",
            seed=options.seed,
            url=topology.connection,
            sentinel_port=topology.sentinel_port,
            shards=options.shards,
            rate=RATE / PUBLISHERS,
            with_replica=bool(confirm),
            is_steady=True,
        )
        report = Scenario(topology, config).run(options.calm)
    parameters = {"server": kind, "on": topology_name, "confirm": confirm, "shards": options.shards}
    print(json.dumps({"ok": not report["findings"]} | parameters | report), flush=True)
    return not report["findings"]


def _longest_publish(records: Sequence[LogEvent], span: range) -> float:
    """Return the duration in seconds of the slowest publish that finished within `span`."""
    publishes = [record for record in records if record.event == "publish"]
    started = {r.fields["id"]: r.at_ns for r in publishes if r.phase == "invoke"}
    return round(
        max(r.at_ns - started[r.fields["id"]] for r in publishes if r.at_ns in span) / 1e9, 2
    )


def _log(text: str) -> None:
    print(f"cluster: {text}", file=sys.stderr, flush=True)
