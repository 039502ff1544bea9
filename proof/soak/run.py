"""Run the soak test: inject faults under load, recover, drain the queue and check the history."""

from __future__ import annotations

import argparse
import contextlib
import json
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from proof import script_tracing
from proof.checker import Verdict
from proof.event_log import Recorder
from proof.soak import verify
from proof.soak.config import RunConfig
from proof.soak.faults import LOSSLESS_FAULTS, FaultInjector, schedule_faults
from proof.soak.processes import PUBLISHERS
from proof.soak.system import System
from proof.soak.workload import HANDLER_FAULTS
from support.servers import guardian

EXIT_FAILED = 1
EXIT_INTERRUPTED = 128 + signal.SIGINT
MUST_BE_ZERO = ("lost", "out_of_order", "double_leases", "audit_findings")
COUNTS = ("published", "confirmed", "delivered", "redelivered", "stale_settles", *MUST_BE_ZERO)
RATE = 200
"""Messages per second across all publishers."""
# The second phase of a run tests failovers to a replica.
FAILOVER_SHARE, MAX_FAILOVER_SECONDS = 0.25, 300.0
FAILOVER_FAULTS = ("failover", "kill_worker", "cut_connections")
# These timeouts are generous so that the run also passes on slow machines.
MIN_DRAIN_SECONDS = RECOVERY_TIMEOUT_SECONDS = COVERAGE_TIMEOUT_SECONDS = 180.0
MAX_REPORTED_FINDINGS = 20


@dataclass(frozen=True, kw_only=True)
class Phase:
    """A phase of the run, with its own servers and faults."""

    name: str
    seconds: float
    faults: tuple[str, ...]
    with_replica: bool = False


@dataclass(kw_only=True)
class Outcome:
    """The results of a phase."""

    phase: Phase
    faults: Counter[str] = field(default_factory=Counter)
    verdict: Verdict = field(default_factory=Verdict)
    audit_findings: int = 0
    operator: Counter[str] = field(default_factory=Counter)
    """Number of operator actions, by name."""
    restarts: int = 0
    undrained: list[str] = field(default_factory=list)
    """Descriptions of the groups that did not drain."""
    hung: list[str] = field(default_factory=list)
    """Actors that did not exit on SIGTERM and had to be killed."""
    inactive: list[str] = field(default_factory=list)
    """Actors that did not resume work after the faults ended."""
    coverage_gaps: list[str] = field(default_factory=list)
    """Required events that never occurred, and therefore could not be checked."""

    @property
    def failures(self) -> list[str]:
        """The reasons why the phase failed. Empty if it passed."""
        required = list(self.phase.faults)
        if not self.phase.with_replica:
            required += [f"handler_{fault.name}" for fault in HANDLER_FAULTS]
        reasons = [
            f"fault {fault} was never injected" for fault in required if not self.faults[fault]
        ]
        reasons += [f"not drained: {group}" for group in self.undrained]
        reasons += [f"{name} did not exit" for name in self.hung]
        reasons += [f"{name} did not recover" for name in self.inactive]
        reasons += self.coverage_gaps
        reasons += [f"{name}: {self.counts[name]}" for name in MUST_BE_ZERO if self.counts[name]]
        return [*reasons, *self.verdict.findings]

    @property
    def counts(self) -> dict[str, int]:
        """The counters to include in the report."""
        values = {**asdict(self.verdict), "audit_findings": self.audit_findings}
        return {name: values[name] for name in COUNTS}

    def to_dict(self) -> dict[str, Any]:
        """Return the phase's fields for the JSON report."""
        return {
            "seconds": round(self.phase.seconds, 1),
            "faults": dict(sorted(self.faults.items())),
            **self.counts,
            "findings": len(self.verdict.findings),
            "exemptions": self.verdict.exemptions,
            "operator": dict(sorted(self.operator.items())),
            "restarts": self.restarts,
            "drained": not self.undrained,
        }


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the soak test and return the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m proof.soak",
        description="Run publishers and workers under process, network and server faults, then"
        " check that no message was lost or reordered. Requires Linux.",
    )
    parser.add_argument("--seconds", type=float, default=60, help="run duration (default: 60)")
    parser.add_argument("--seed", type=int, default=1, help="random seed (default: 1)")
    parser.add_argument("--server", choices=("valkey", "redis"), default="valkey")
    parser.add_argument("--keep", action="store_true", help="keep records, logs and data")
    options = parser.parse_args(arguments)
    phases = split_into_phases(options.seconds)
    for phase in phases:
        try:
            schedule_faults(options.seed, phase.seconds, phase.faults)
        except ValueError as error:
            parser.error(f"--seconds {options.seconds:g} is too short: {error}")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    # This process resumes groups while draining, and those calls must be in the history too.
    script_tracing.install()
    folder = Path(tempfile.mkdtemp(prefix="groupqueue-soak-"))
    exit_code = EXIT_FAILED
    try:
        outcomes = [run_phase(phase, options, folder / phase.name) for phase in phases]
        exit_code = EXIT_FAILED if any(outcome.failures for outcome in outcomes) else 0
        for outcome in outcomes:
            for reason in outcome.failures[:MAX_REPORTED_FINDINGS]:
                _log(f"{outcome.phase.name}: {reason}")
        everyday, failover = outcomes
        parameters = {"ok": not exit_code, "seed": options.seed, "server": options.server}
        print(json.dumps(parameters | everyday.to_dict() | {"failover": failover.to_dict()}))
    except KeyboardInterrupt:
        exit_code = EXIT_INTERRUPTED
    finally:
        guardian.stop()
        if exit_code == 0 and not options.keep:
            shutil.rmtree(folder)
        else:
            _log(f"records, logs and data are in {folder}")
    return exit_code


def split_into_phases(seconds: float) -> list[Phase]:
    """Split the duration into a phase without failovers and a phase with them."""
    failover_seconds = min(seconds * FAILOVER_SHARE, MAX_FAILOVER_SECONDS)
    return [
        Phase(name="everyday", seconds=seconds - failover_seconds, faults=LOSSLESS_FAULTS),
        Phase(name="failover", seconds=failover_seconds, faults=FAILOVER_FAULTS, with_replica=True),
    ]


def run_phase(phase: Phase, options: argparse.Namespace, folder: Path) -> Outcome:
    """Run a phase on new servers and return its results."""
    config = RunConfig(
        folder=str(folder),
        queue=f"soak-{phase.name}",
        seed=options.seed,
        rate=RATE / PUBLISHERS,
        with_replica=phase.with_replica,
    )
    outcome = Outcome(phase=phase)
    with contextlib.closing(System(options.server, config)) as system:
        steps = schedule_faults(options.seed, phase.seconds, phase.faults)
        injector = FaultInjector(
            system, steps, options.seed, Recorder(config.records / "faults.jsonl")
        )
        _log(f"{phase.name}: {phase.seconds:.0f} s, {len(steps)} faults, seed {options.seed}")
        system.processes.start()
        injector.run(phase.seconds)
        _recover_and_drain(system, outcome)
        outcome.restarts = system.processes.restarts
        _log(f"{phase.name}: checking")
        problems = verify.audit(system.config, with_failovers=phase.with_replica)
        outcome.audit_findings = len(problems)
        outcome.verdict, records = verify.check_history(
            system, is_drained=not outcome.undrained, audit=problems
        )
        outcome.coverage_gaps = verify.find_coverage_gaps(
            records, with_failovers=phase.with_replica
        )
        outcome.faults = injector.injected + verify.count_handler_faults(records)
        outcome.operator = verify.count_operator_actions(records)
    return outcome


def _recover_and_drain(system: System, outcome: Outcome) -> None:
    """Remove all faults, stop publishing, drain the queue and stop the workers."""
    system.heal()
    healed_ns = time.time_ns()
    if not outcome.phase.with_replica:
        verify.wait_for_handler_faults(system, COVERAGE_TIMEOUT_SECONDS)
    outcome.inactive = verify.wait_for_recovery(system, healed_ns, RECOVERY_TIMEOUT_SECONDS)
    outcome.hung += system.processes.stop("publisher", "operator")
    _log(f"{outcome.phase.name}: draining")
    drain_seconds = max(MIN_DRAIN_SECONDS, outcome.phase.seconds / 4)
    outcome.undrained = verify.drain(system, drain_seconds)
    outcome.hung += system.processes.stop("worker")


def _log(text: str) -> None:
    """Print progress to stderr, because stdout is reserved for the report."""
    print(f"soak: {text}", file=sys.stderr, flush=True)
