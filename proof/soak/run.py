"""How does a soak go? Actors and faults at once, then health, an empty queue, and a verdict."""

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
from proof.soak.config import Plan
from proof.soak.faults import EVERYDAY, Breaker, plan
from proof.soak.processes import PUBLISHERS
from proof.soak.system import System
from proof.soak.workload import FATES
from tests.servers import guardian

EXIT_BROKEN = 1
EXIT_INTERRUPTED = 128 + signal.SIGINT
STRICT = ("lost", "out_of_order", "double_leases", "audit_findings")
COUNTS = ("published", "confirmed", "delivered", "redelivered", "stale_settles", *STRICT)
RATE = 200
"""Messages a second."""
# The second part of a run, with a replica that takes over.
FAILOVER_SHARE, LONGEST_FAILOVER_SECONDS = 0.25, 300.0
FAILOVER_FAULTS = ("failover", "kill_worker", "cut_connections")
# What comes after may take that long where it has to, on a slow machine for instance: to empty the
# queue, to have all processes at work again, and to have handlers do all that is bad.
SHORTEST_DRAIN_SECONDS = BACK_SECONDS = FATES_SECONDS = 180.0
MOST_SHOWN = 20


@dataclass(frozen=True, kw_only=True)
class Part:
    """One part of a run: which faults, for how long, and whether a replica takes over."""

    name: str
    seconds: float
    faults: tuple[str, ...]
    with_replica: bool = False


@dataclass(kw_only=True)
class Outcome:
    """What a part came to."""

    part: Part
    faults: Counter[str] = field(default_factory=Counter)
    verdict: Verdict = field(default_factory=Verdict)
    audit_findings: int = 0
    operator: Counter[str] = field(default_factory=Counter)
    """What the operator did meanwhile."""
    restarts: int = 0
    left: list[str] = field(default_factory=list)
    """What was not handled in the end."""
    would_not_end: list[str] = field(default_factory=list)
    """Actors that had to be killed, when all was well."""
    stayed_away: list[str] = field(default_factory=list)
    """Actors that did nothing any more, when all was well."""
    unproven: list[str] = field(default_factory=list)
    """Of what nothing has been seen, so that nothing wrong could be seen of it either."""

    @property
    def broken(self) -> list[str]:
        """Why the part has failed; nothing when it has not."""
        wanted = list(self.part.faults)
        if not self.part.with_replica:
            wanted += [f"handler_{fate.name}" for fate in FATES]
        reasons = [
            f"the fault {fault} did not happen" for fault in wanted if not self.faults[fault]
        ]
        reasons += [f"not handled in the end: {told}" for told in self.left]
        reasons += [f"{name} did not end" for name in self.would_not_end]
        reasons += [f"{told} did not come back" for told in self.stayed_away]
        reasons += self.unproven
        reasons += [f"{name}: {self.counts[name]}" for name in STRICT if self.counts[name]]
        return [*reasons, *self.verdict.findings]

    @property
    def counts(self) -> dict[str, int]:
        """The figures of the verdict."""
        told = {**asdict(self.verdict), "audit_findings": self.audit_findings}
        return {name: told[name] for name in COUNTS}

    def document(self) -> dict[str, Any]:
        """Return it for the line that a run ends with."""
        return {
            "seconds": round(self.part.seconds, 1),
            "faults": dict(sorted(self.faults.items())),
            **self.counts,
            "findings": len(self.verdict.findings),
            "operator": dict(sorted(self.operator.items())),
            "restarts": self.restarts,
            "drained": not self.left,
        }


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the soak that the command line asks for; return the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m proof.soak",
        description="Run publishers and workers against a server while everything around it"
        " breaks; then let it heal, and check that nothing was lost or out of order. Needs Linux.",
    )
    parser.add_argument("--seconds", type=float, default=60, help="how long things break (60)")
    parser.add_argument("--seed", type=int, default=1, help="what breaks, and when (1)")
    parser.add_argument("--server", choices=("valkey", "redis"), default="valkey")
    parser.add_argument("--keep", action="store_true", help="keep records, logs and data")
    options = parser.parse_args(arguments)
    parts = parts_of(options.seconds)
    for part in parts:
        try:
            plan(options.seed, part.seconds, part.faults)
        except ValueError as error:
            parser.error(f"--seconds {options.seconds:g} does not do: {error}")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    # What is resumed from here while the queue drains belongs to its history as well.
    script_tracing.install()
    folder = Path(tempfile.mkdtemp(prefix="groupqueue-soak-"))
    exit_code = EXIT_BROKEN
    try:
        outcomes = [run_part(part, options, folder / part.name) for part in parts]
        exit_code = EXIT_BROKEN if any(outcome.broken for outcome in outcomes) else 0
        for outcome in outcomes:
            for reason in outcome.broken[:MOST_SHOWN]:
                tell(f"{outcome.part.name}: {reason}")
        everyday, failover = outcomes
        asked = {"ok": not exit_code, "seed": options.seed, "server": options.server}
        print(json.dumps(asked | everyday.document() | {"failover": failover.document()}))
    except KeyboardInterrupt:
        exit_code = EXIT_INTERRUPTED
    finally:
        guardian.stop()
        if exit_code == 0 and not options.keep:
            shutil.rmtree(folder)
        else:
            tell(f"records, logs and data are in {folder}")
    return exit_code


def parts_of(seconds: float) -> list[Part]:
    """Return the parts of a run: everything else first, then failovers."""
    last = min(seconds * FAILOVER_SHARE, LONGEST_FAILOVER_SECONDS)
    return [
        Part(name="everyday", seconds=seconds - last, faults=EVERYDAY),
        Part(name="failover", seconds=last, faults=FAILOVER_FAULTS, with_replica=True),
    ]


def run_part(part: Part, options: argparse.Namespace, folder: Path) -> Outcome:
    """Run one part on servers of its own; return what it came to."""
    told = Plan(
        folder=str(folder),
        queue=f"soak-{part.name}",
        seed=options.seed,
        rate=RATE / PUBLISHERS,
        with_replica=part.with_replica,
    )
    outcome = Outcome(part=part)
    with contextlib.closing(System(options.server, told)) as system:
        steps = plan(options.seed, part.seconds, part.faults)
        breaker = Breaker(system, steps, options.seed, Recorder(told.records / "faults.jsonl"))
        tell(f"{part.name}: {part.seconds:.0f} s, {len(steps)} faults, seed {options.seed}")
        system.processes.start()
        breaker.run(part.seconds)
        _bring_to_rest(system, outcome)
        outcome.restarts = system.processes.restarts
        tell(f"{part.name}: checking")
        outcome.audit_findings = len(found := verify.audit(system.plan))
        outcome.verdict, records = verify.judge(system, is_drained=not outcome.left, audit=found)
        outcome.unproven = verify.unproven(records, with_failovers=part.with_replica)
        outcome.faults = breaker.fired + verify.treatment(records)
        outcome.operator = verify.acts(records)
    return outcome


def _bring_to_rest(system: System, outcome: Outcome) -> None:
    """Publish no more, break nothing more, let everything be handled, and end the workers."""
    system.heal()
    healed_ns = time.time_ns()
    if not outcome.part.with_replica:
        verify.wait_for_fates(system, FATES_SECONDS)
    outcome.stayed_away = verify.wait_for_all(system, healed_ns, BACK_SECONDS)
    outcome.would_not_end += system.processes.dismiss("publisher", "operator")
    tell(f"{outcome.part.name}: draining")
    drain_seconds = max(SHORTEST_DRAIN_SECONDS, outcome.part.seconds / 4)
    outcome.left = verify.drain(system, drain_seconds)
    outcome.would_not_end += system.processes.dismiss("worker")


def tell(text: str) -> None:
    """Tell how it goes; stdout is for the result."""
    print(f"soak: {text}", file=sys.stderr, flush=True)
