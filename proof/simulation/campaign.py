"""Run many plans, keep the evidence of their failures, and report the totals."""

from __future__ import annotations

import hashlib
import textwrap
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from django.template.defaultfilters import pluralize

from proof.simulation.audit_exemptions import AUDIT_EXEMPTIONS
from proof.simulation.exemptions import EXEMPTIONS
from proof.simulation.saved_plans import to_file_name
from proof.simulation.shrinking import shrink
from proof.simulation.simulator import Outcome, Simulator
from proof.simulation.steps import Plan

MAX_SHRUNK_PER_KIND = 3
MAX_SHRINK_CALLS = 60_000
PRINTED_TRACE_LINES = 400
PRINTED_CALL_WIDTH = 110
PRINTED_REPLY_WIDTH = 70


class Campaign:
    """The runs of one command."""

    def __init__(
        self,
        simulator: Simulator,
        evidence: Path | None,
        *,
        shrinks: bool,
        with_digest: bool,
        should_stop: Callable[[], bool],
    ) -> None:
        self.simulator = simulator
        self.failures: list[str] = []
        self._should_stop = should_stop
        self._evidence = evidence
        self._shrinks = shrinks
        self._digests: dict[str, str] | None = {} if with_digest else None
        self._started_at = time.monotonic()
        self.runs = 0
        self._virtual_seconds = 0.0
        self._counts = Counter[str]()
        self._exemptions = Counter[str]()
        self._kinds = Counter[str]()

    @property
    def seconds(self) -> float:
        """The real time since the campaign began."""
        return time.monotonic() - self._started_at

    def run(
        self, label: str, plan: Plan, *, path: Path | None = None, prints_trace: bool = False
    ) -> Outcome:
        """Run a plan, and report it if it fails. One with a `path` must also reach its points."""
        try:
            outcome = self.simulator.run(plan, is_traced=prints_trace or self._digests is not None)
        except BaseException as error:
            error.add_note(f"The simulator itself has failed in {label}:\n{plan}")
            raise
        if prints_trace:
            print(plan, *_omit_warmup(outcome.trace), sep="\n")
        self.runs += 1
        self._virtual_seconds += outcome.seconds
        self._counts += outcome.counts
        self._exemptions.update(outcome.verdict.exemptions)
        if self._digests is not None:
            self._digests[label] = hashlib.sha256("\n".join(outcome.trace).encode()).hexdigest()

        problems = [str(violation) for violation in outcome.verdict.violations]
        if path:
            problems += [f"outdated plan: {text}" for text in outcome.missed]
        if problems:
            self.failures.append(label)
            for problem in problems:
                print(f"FAILED {label}: {problem}", flush=True)
            if self._evidence:
                reduced = plan if path else self._reduce(plan, outcome)
                self._keep_evidence(self._evidence, label, reduced, path, is_shown=prints_trace)
        return outcome

    def print_report(self) -> None:
        """Print the totals."""
        print("Events: " + ", ".join(f"{n:,} {name}" for name, n in sorted(self._counts.items())))
        print("Runs in which an exemption applied:")
        names = [exemption.name for exemption in EXEMPTIONS]
        names += [exemption.name for exemption in AUDIT_EXEMPTIONS]
        for name in names:
            print(f"{self._exemptions[name]:8,}  {name}")
        for label, digest in sorted((self._digests or {}).items()):
            print(f"Digest of {label}: {digest[:16]}")
        print(
            f"{self.runs:,} run{pluralize(self.runs)} in {self.seconds:.0f} s"
            f" ({self.runs / self.seconds:.1f} per second)"
            f" simulated {self._virtual_seconds / 3600:.1f} hours."
            f" {len(self.failures):,} failed."
        )

    def _reduce(self, plan: Plan, outcome: Outcome) -> Plan:
        kind = outcome.verdict.violations[0].kind
        self._kinds[kind] += 1
        if not self._shrinks or self._kinds[kind] > MAX_SHRUNK_PER_KIND:
            return plan
        spent = Counter[str]()

        def still_fails(candidate: Plan) -> bool:
            if spent["calls"] > MAX_SHRINK_CALLS or self._should_stop():
                return False
            attempt = self.simulator.run(candidate)
            spent.update(attempt.counts)
            return kind in attempt.verdict.kinds

        shrunk = shrink(outcome.played if still_fails(outcome.played) else plan, still_fails)
        played = self.simulator.run(shrunk).played
        return played if kind in self.simulator.run(played).verdict.kinds else shrunk

    def _keep_evidence(
        self, folder: Path, label: str, plan: Plan, path: Path | None, *, is_shown: bool
    ) -> None:
        """Write a plan's trace, and also the plan unless it has been read from `path`."""
        outcome = self.simulator.run(plan, is_traced=True)
        folder.mkdir(parents=True, exist_ok=True)
        trace_path = folder / f"{to_file_name(label)}.trace"
        trace_path.write_text("".join(f"{line}\n" for line in outcome.trace))
        if path is None:
            path = trace_path.with_suffix(".plan")
            comments = "\n".join([label, *map(str, outcome.verdict.violations)])
            path.write_text(f"{textwrap.indent(comments, '# ')}\n{plan}")
        if self._shrinks and not is_shown:
            print(textwrap.indent(str(plan), "    "), end="")
            if len(self.failures) == 1:
                print(*map(_shorten, _omit_warmup(outcome.trace)[:PRINTED_TRACE_LINES]), sep="\n")
        print(f"The trace is in {trace_path}. To replay: make simulate PLAN={path}", flush=True)


def _omit_warmup(lines: list[str]) -> list[str]:
    first = next((index for index, line in enumerate(lines) if " --- " in line), 0)
    return lines[first:]


def _shorten(line: str) -> str:
    call, arrow, reply = line.partition(" -> ")
    return call[:PRINTED_CALL_WIDTH] + arrow + reply[:PRINTED_REPLY_WIDTH] if arrow else line
